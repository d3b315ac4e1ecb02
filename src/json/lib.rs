//! JSON documents (sans-I/O): parsing, printing, paths and edits.
//!
//! ```text
//!  text ─ parse ─┐                ┌─ path::select ─► matches ─┐
//!                ├─► value::Json ─┤                           ├─ print ─► text
//!  CBOR ─ cbor ──┘                └─ edit ────────────────────┘
//! ```
//!
//! Invariants: no tree is deeper than [`limits`] allows, so recursion over one is safe. Work that a
//! path can multiply is charged to the request's [budget](limits::WorkBudget).

pub mod cbor;
pub mod compact;
pub mod edit;
pub mod error;
pub mod limits;
pub mod parse;
pub mod path;
pub mod precision;
pub mod print;
pub mod value;

#[cfg(test)]
mod tests;
