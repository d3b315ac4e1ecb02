//! Redis commands, on one node and across a cluster. `tests/blackbox/commands` has the tests that need
//! real threads, real clients or the product's size thresholds.

mod blocking;
mod cluster_clients;
mod databases;
mod functions;
mod keyspace_events;
mod remote_clients;
mod streams;
mod tracking;
