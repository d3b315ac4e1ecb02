//! The row of a command: what it says of itself, and what its function is given.

pub mod docs;
pub mod does;
pub mod event;
pub mod fault;
pub mod flags;
pub mod keyspec;
pub mod number;
pub mod shortcut;
pub mod spec;
pub mod words;
