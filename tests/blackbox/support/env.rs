//! Variables that make a test longer, or select a part of it.

use std::env;

/// A number from an environment variable, or the default.
pub(crate) fn env_or(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().expect("a number"))
}
