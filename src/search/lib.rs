//! Secondary indexes of hashes and JSON documents, and the queries of `FT.*` (sans-I/O).

pub mod aggregate;
mod arguments;
mod content;
pub mod definition;
pub mod document;
pub mod error;
mod geo;
mod hits;
pub mod index;
pub mod info;
mod number;
mod order;
mod query;
pub mod request;
pub mod scope;
mod search;
mod statistics;
mod tag_values;
mod text;
mod vector;
mod work_meter;

#[cfg(test)]
mod tests;
