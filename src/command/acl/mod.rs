//! Access control lists as in Redis 7: users, their rules, and the check of a request.
//!
//! ```text
//!  user ─┬─ on or off, password hashes
//!        ├─ root selector: commands, key patterns, channel patterns
//!        └─ further selectors; a request is allowed if one selector allows all of it
//! ```
//!
//! Keys are checked by the names that the client gives, before any database prefix is added.

mod command_rule;
pub mod denial;
pub mod file;
pub(crate) mod rule_error;
pub mod selector;
pub mod user;

#[cfg(test)]
mod tests;
