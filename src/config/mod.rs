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
pub(crate) mod environment;
pub(crate) mod error;
mod file;
pub(crate) mod given;
pub(crate) mod keywords;
pub mod members;
pub(crate) mod memory_limit;
pub(crate) mod node_contact;
pub(crate) mod output_limit;
pub(crate) mod parse;
pub(crate) mod redaction;
pub mod redis_conf;
mod replace_file;
pub(crate) mod resolve;
pub(crate) mod rewrite;
pub(crate) mod secret;
pub mod settings;
pub mod source;
mod suggest;
pub mod tls;
pub(crate) mod tuning;
pub(crate) mod warnings;

#[doc(hidden)]
#[deprecated(note = "renamed to `descriptor`")]
pub use descriptor as row;
