//! Tests that span all commands, and the reference models that they compare with.

mod key_specs;
mod keyed;
mod laws;
pub(super) mod model;
pub(super) mod transcripts;
