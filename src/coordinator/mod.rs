//! The quorum coordinator (Dynamo §4.5), sans-I/O: decides which node runs a request, which
//! replicas it contacts, and when the client gets its reply.

pub mod admission;
pub mod contract;
pub mod contracts;
pub mod doubt;
pub mod gather;
pub mod handover;
mod machine;
pub mod operation;
pub mod patience;
pub mod read;
pub mod route;
pub mod routes;
mod rows;
pub mod seat_set;
pub mod seats;
pub mod stand_in;
pub mod survey;
pub mod tally;
pub mod waiting;
pub mod write;

#[cfg(test)]
pub(crate) mod linearizable;
#[cfg(test)]
mod machine_tests;
#[cfg(test)]
mod operation_tests;
#[cfg(test)]
mod sim_tests;
