//! Statistics that sessions record, and that INFO, LATENCY and SLOWLOG report.

pub(super) mod hot_keys;
pub(super) mod latency;
pub(super) mod process;
pub(super) mod rates;
pub(super) mod slowlog;
