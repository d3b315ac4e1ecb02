//! Configuration: turns flags, environment variables and the file into validated settings.
//!
//! - settings.rs defines every setting once, as a field and a descriptor.
//! - descriptor.rs derives the flags, the help and the variable names from the descriptors.
//! - source.rs picks each setting's text: a flag overrides `KVORUM_*`, which overrides the file.
//! - file.rs reads a TOML file, and redis_conf/ a file in Redis's form.
//! - parse.rs parses a text, at startup and for CONFIG SET.
//! - resolve.rs resolves the defaults and builds the `Settings`.

pub mod acl;
pub mod bind;
pub mod descriptor;
mod encoding;
pub mod environment;
pub mod error;
mod file;
pub mod given;
pub mod keywords;
pub mod members;
pub mod memory_limit;
pub mod node_contact;
pub mod output_limit;
pub mod parse;
pub mod redaction;
pub mod redis_conf;
mod replace_file;
pub mod resolve;
pub mod rewrite;
pub mod runtime_changes;
pub mod secret;
pub mod settings;
pub mod source;
mod suggest;
pub mod tls;
pub mod tuning;
pub mod warnings;

#[doc(hidden)]
#[deprecated(note = "renamed to `descriptor`")]
pub use descriptor as row;
