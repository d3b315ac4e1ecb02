//! Joins and addresses, which need real processes; `src/simulation/topology` has the rest.

pub(crate) mod address_changes;
pub(crate) mod admission;
pub(crate) mod bootstrap;
pub(crate) mod member_status;
