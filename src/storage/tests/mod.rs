//! Tests that span several modules of the storage engine.

mod crash;
mod gc_watermark;
mod io_errors;
mod overflow;
mod point_in_time;
mod recovery;
mod spill;
mod tiers;
