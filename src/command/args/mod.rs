//! Argument handling shared between command families: glob patterns, random sampling, cursors,
//! timeouts and expiry times.

pub mod blocking;
pub mod collection;
pub(crate) mod element_scan;
pub mod glob;
pub mod scan;
pub(crate) mod time_unit;
