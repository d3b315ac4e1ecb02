//! The command spec (a command's static metadata) and the context that its handler receives.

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
