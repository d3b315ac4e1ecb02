//! The value CRDT: what a key stores, and how two replicas' states of it merge (a
//! join-semilattice). Sans-I/O.

pub mod apply;
mod collection;
pub mod collection_view;
mod compact_delta;
pub mod compressed;
pub mod context_token;
pub mod digest;
pub mod document;
pub mod document_patch;
mod edit;
pub mod editor;
pub mod element;
pub mod encoded_view;
pub mod entry;
pub mod expiry;
pub mod fragment;
mod fragment_builder;
pub mod gc;
pub mod mutation;
pub mod number;
pub mod omission;
pub mod open_string;
pub mod outdated_increments;
pub mod packed_editor;
pub mod packed_entry;
mod packed_fragment;
mod packed_string;
pub mod packed_value;
mod packed_vector;
pub mod paging;
pub mod plain_string;
pub mod range_delta;
pub mod range_removal;
pub mod record;
mod record_writer;
pub mod register;
pub mod state_part;
mod stepwise_merge;
pub mod stream;
pub mod string_patch;
pub mod view;

#[cfg(any(test, feature = "simulation"))]
pub mod fixtures;
#[cfg(test)]
mod tests;
