//! Configuration: turns flags, environment variables and the file into validated settings.
//!
//! - settings.rs defines every setting once, as a field and a descriptor.
//! - descriptor.rs derives the flags, the help and the variable names from the descriptors.
//! - source.rs picks each setting's text: a flag overrides `KVORUM_*`, which overrides the file.
//! - parse.rs parses a text, at startup and for CONFIG SET.
//! - resolve.rs resolves the defaults and builds the `Settings`.

pub mod child_args;
pub mod descriptor;
mod encoding;
pub mod environment;
pub mod error;
mod file;
pub mod keywords;
pub mod members;
pub mod output_limit;
pub mod parse;
pub mod redaction;
pub mod resolve;
pub mod secret;
pub mod settings;
pub mod source;
mod suggest;
pub mod warnings;
