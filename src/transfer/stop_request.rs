//! How an operator asks a tool that follows changes to end in good order.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The request for a cut-over, or for a last round.
#[derive(Default, Debug)]
pub struct StopRequest {
    is_possible: AtomicBool,
    is_requested: AtomicBool,
}

impl StopRequest {
    /// Asks for it. Returns `false` if the tool has no complete copy, or if it was asked before.
    pub fn request(&self) -> bool {
        self.is_possible.load(SeqCst) && !self.is_requested.swap(true, SeqCst)
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.is_requested.load(SeqCst)
    }

    /// Returns whether it was possible before.
    pub(crate) fn set_possible(&self, is_possible: bool) -> bool {
        self.is_possible.swap(is_possible, SeqCst)
    }
}
