//! Statistics and events that INFO, LATENCY, SLOWLOG and KV.REPORT show.

mod data_events;
pub(super) mod events;
pub(super) mod history;
pub(super) mod hot_keys;
pub(super) mod latency;
pub(super) mod process;
pub(super) mod rates;
pub(super) mod slowlog;
