//! FT.AGGREGATE.

pub mod cursor;
