//! Configuration: turns flags, environment variables and the file into validated settings.
//!
//! - settings.rs defines every setting once, as a field and a descriptor.
//! - descriptor.rs derives the flags, the help and the variable names from the descriptors.
//! - source.rs picks each setting's text: a flag overrides `KVORUM_*`, which overrides the file.
//! - parse.rs parses a text, at startup and for CONFIG SET.
//! - resolve.rs resolves the defaults and builds the `Settings`.

pub mod child;
pub mod environment;
mod file;
pub mod members;
mod nearest;
pub mod output_limit;
pub mod redaction;
pub mod remarks;
pub mod row;
pub mod secret;
pub mod settings;
pub mod source;
pub mod start;
mod text;
pub mod value;
pub mod word;
