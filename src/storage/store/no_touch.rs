//! Whether a command's key accesses count for eviction (`CLIENT NO-TOUCH`).
//!
//! Accesses are recorded far below the code that knows the client. A command runs on one thread
//! from its first access to its last, so the setting is thread-local. It is only read where
//! accesses are tracked at all.

use std::cell::Cell;

thread_local! {
    static TOUCHES: Cell<bool> = const { Cell::new(true) };
}

/// Overrides whether this thread's key accesses count, until dropped.
#[derive(Debug)]
pub struct TouchGuard(bool);

impl TouchGuard {
    /// Sets whether accesses count from now on.
    pub fn set(enabled: bool) -> TouchGuard {
        TouchGuard(TOUCHES.replace(enabled))
    }
}

impl Drop for TouchGuard {
    fn drop(&mut self) {
        TOUCHES.set(self.0);
    }
}

/// Whether accesses on this thread currently count.
pub(super) fn is_touch_enabled() -> bool {
    TOUCHES.get()
}
