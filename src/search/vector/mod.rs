//! Exact nearest-neighbour search.
//!
//! A scan reads an 8-bit copy of each vector (`quantize`), which gives a lower bound of its
//! distance from the query. Only where that bound cannot rule a vector out is the distance itself
//! computed (`distance`). So the result is that of a brute force, for far less memory traffic.

pub(crate) mod column;
pub(crate) mod distance;
mod quantize;
mod scan;
pub(crate) mod spec;
