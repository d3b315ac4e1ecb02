//! Replication where it needs real processes; `src/simulation` has the rest.

pub(crate) mod large_values;
