//! Commands (sans-I/O): each one is a command spec and a pure handler function.
//!
//! Routing, arity, quorum, ACL categories, `COMMAND` and `COMMAND DOCS` all derive from the spec.
//!
//! To add a command, write its handler and its spec in its family's directory. The test of
//! docs/commands.md then prints the line to add to that page.
//!
//! ```text
//! acl                      users, and the check of a request against their rules
//! table                    spec lookup; COMMAND, HELP, lookup errors
//! string … zset, key, kv   one directory per family: handlers and their specs
//! txn                      transactions and scripts: several commands as one atomic step
//! server_specs             specs of the commands that the server layer handles itself
//! args                     argument parsing shared between families
//! spec                     the command spec, and the context that a handler receives
//! ```

pub mod acl;
pub mod args;
mod geo;
pub mod hash;
pub mod json;
pub mod key;
pub mod kv;
pub mod list;
pub mod server_specs;
pub mod set;
pub mod spec;
pub mod stream;
pub mod string;
pub mod table;
pub mod txn;
pub mod zset;

#[doc(hidden)]
#[deprecated(note = "renamed to `spec`")]
pub mod row {
    pub mod does {
        pub use crate::spec::handler::SessionCommand as Own;
    }
    pub mod spec {
        pub use crate::spec::ExecKind as Run;
    }
}

#[cfg(test)]
mod tests;
