//! Hinted handoff (Dynamo §4.6), sans-I/O: tracks the hints that a fallback replica stores for
//! unreachable replicas, and delivers them without slowing down those replicas' clients.

pub mod rate_control;
pub mod state_machine;

#[cfg(test)]
mod tests;
