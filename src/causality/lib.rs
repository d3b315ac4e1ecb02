//! Causality tracking (Dynamo §4.4): dots, version vectors and causal contexts. Sans-I/O.

mod clock_text;
pub mod context;
pub mod summary;
pub mod watermark;

#[cfg(any(test, feature = "simulation"))]
pub mod tests;
