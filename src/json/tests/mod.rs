//! Tests of the crate. The replies of the commands are in `tests/scenarios/json`.

mod codecs;
mod fuzz;
mod index;
mod model;
