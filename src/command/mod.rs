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

pub(crate) mod acl;
pub(crate) mod args;
pub(crate) mod geo;
pub(crate) mod hash;
pub(crate) mod key;
pub(crate) mod kv;
pub(crate) mod list;
pub(crate) mod server_specs;
pub(crate) mod set;
pub mod spec;
pub(crate) mod stream;
pub(crate) mod string;
pub mod table;
pub(crate) mod txn;
pub(crate) mod zset;

#[doc(hidden)]
#[deprecated(note = "renamed to `spec`")]
pub mod row {
    pub mod does {
        pub use crate::command::spec::handler::SessionCommand as Own;
    }
    pub mod spec {
        pub use crate::command::spec::ExecKind as Run;
    }
}

#[cfg(test)]
mod tests;
