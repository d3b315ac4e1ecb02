//! JSON documents (sans-I/O): parsing, printing, paths and edits.
//!
//! ```text
//!  a client's text ─ compact ─┐                 ┌─ read ─► matches ─ print ─► reply
//!                             ├─► stored text ──┤
//!  CBOR ─ cbor, print ────────┘   and its index └─ edit ─► splices
//! ```
//!
//! [`read`] and [`edit`] follow names and indexes in the text. For the other steps of a path, they
//! [`parse`] the value that they have reached into a [tree](value).
//!
//! Invariants: no tree is deeper than [`limits`] allows, so recursion over one is safe. Work that a
//! path can multiply is charged to the request's [budget](limits::WorkBudget).

pub mod bson;
pub mod cbor;
pub mod compact;
pub mod document;
pub mod edit;
pub mod error;
pub mod index;
pub mod limits;
pub mod new_value;
pub mod parse;
pub mod path;
pub mod precision;
pub mod print;
pub mod read;
pub mod rounding;
pub mod splice;
pub mod tree_edit;
pub mod value;

#[cfg(test)]
mod tests;
