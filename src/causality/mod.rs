//! Causality tracking (Dynamo §4.4): dots, version vectors and causal contexts. Sans-I/O.

pub mod context;
pub mod summary;
pub mod watermark;

#[cfg(test)]
pub(crate) mod tests;
