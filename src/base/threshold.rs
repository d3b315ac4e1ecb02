//! Thresholds that unit tests and simulations lower, so that little data reaches the rare paths.
//!
//! A release build has only the product's values, as constants. But Cargo unifies features, so the
//! binary of the end-to-end tests is built with `simulation` too, and has to choose at run time.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_PRODUCT: AtomicBool = AtomicBool::new(false);

/// Selects the product's values. The binary calls it first of all.
pub fn use_product_values() {
    IS_PRODUCT.store(true, Ordering::Relaxed);
}

/// A size or count that is different in tests.
#[derive(Clone, Copy, Debug)]
pub struct Threshold<T = usize> {
    /// Its value in the binary.
    pub product: T,
    /// Its value in unit tests and simulations.
    pub tests: T,
}

impl<T> Threshold<T> {
    /// The value that applies to this process.
    #[inline(always)]
    pub fn get(self) -> T {
        let is_test = cfg!(feature = "simulation") && !IS_PRODUCT.load(Ordering::Relaxed);
        if is_test { self.tests } else { self.product }
    }
}
