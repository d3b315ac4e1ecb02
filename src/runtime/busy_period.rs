//! Estimates whether a thread has several connections to serve before it parks. Tokio does not show
//! its run queue, so the thread's recent busy periods stand in for it.
//!
//! A wrong estimate costs one write(2) or one wake-up.

use std::cell::Cell;

/// A burst of clients is followed by periods with only a link's acknowledgements, and then by the
/// next burst. So a shared period counts for this many.
const SHARED_PERIODS: u8 = 8;

/// What a thread has served.
#[derive(Clone, Copy, Debug)]
struct BusyPeriods {
    /// The first connection since it last parked; 0 if there was none.
    first: usize,
    /// For how many more periods with a batch it counts as shared.
    shared_for: u8,
}

thread_local! {
    static RECENT: Cell<BusyPeriods> = const { Cell::new(BusyPeriods { first: 0, shared_for: 0 }) };
}

/// Records that this thread runs a batch of the client or link that owns `connection`.
#[inline]
pub fn record_batch<T>(connection: &T) {
    let (mut recent, address) = (RECENT.get(), std::ptr::from_ref(connection).addr());
    match recent.first {
        0 => recent.first = address,
        first if first != address => recent.shared_for = SHARED_PERIODS,
        _ => {}
    }
    RECENT.set(recent);
}

/// Records that this thread parks.
pub fn end() {
    let BusyPeriods { first, shared_for } = RECENT.get();
    if first != 0 {
        RECENT.set(BusyPeriods { first: 0, shared_for: shared_for.saturating_sub(1) });
    }
}

/// Whether other connections may be ready on this thread.
pub(crate) fn is_shared() -> bool {
    RECENT.get().shared_for > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_is_shared_from_a_second_connection_until_several_periods_have_only_one() {
        let connections = [0u8; 3];
        let period = |owners: &[usize]| {
            let shared = Vec::from_iter(owners.iter().map(|&owner| {
                record_batch(&connections[owner]);
                is_shared()
            }));
            end();
            shared
        };
        assert_eq!(period(&[0, 0]), [false, false]);
        assert_eq!(period(&[1, 2, 1]), [false, true, true]);
        for _ in 1..SHARED_PERIODS {
            assert_eq!([period(&[]), period(&[0])].concat(), [true]);
        }
        assert_eq!(period(&[0]), [false]);
    }
}
