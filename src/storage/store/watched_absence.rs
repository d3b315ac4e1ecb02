//! WATCH of missing keys. A key that is created and deleted again may leave no trace in the store,
//! so its absence gets a random *ticket*, which is dropped when the key gets a value.
//!
//! Invariant: while a key has the same ticket, it has had no value in this store, and the store has
//! missed no write. Tickets are in memory only. Losing one, or asking another replica, can only abort a
//! transaction.

use std::sync::atomic::Ordering::Relaxed;

use kvorum_base::hash::PrehashedMap;
use kvorum_base::time::UnixMs;

use super::Store;
use super::vnode_write::VnodeWrite;

/// Clients do not report the end of a WATCH. So a vnode with this many tickets drops the old ones.
const PRUNE_LEN_MIN: usize = 1_024;

/// A ticket is old this long after the last WATCH of its key.
const KEEP_MS: u64 = 10_000;

/// Identifies an absence, and says when the key was last watched.
pub(super) type Ticket = (u64, UnixMs);

/// The tickets of one vnode.
#[derive(Debug, Default)]
pub(super) struct AbsenceTickets {
    by_hash: PrehashedMap<Ticket>,
    /// Twice the number that the last pruning kept, which makes its cost constant per WATCH.
    prune_len: usize,
}

impl AbsenceTickets {
    fn issue(&mut self, hash: u64, random: u64, now: UnixMs) -> u64 {
        if self.by_hash.len() >= self.prune_len.max(PRUNE_LEN_MIN) {
            self.by_hash.retain(|_, (_, watched_at)| watched_at.0 + KEEP_MS > now.0);
            self.prune_len = 2 * self.by_hash.len();
            self.by_hash.shrink_to(self.prune_len);
        }
        let (ticket, watched_at) = self.by_hash.entry(hash).or_insert((random, now));
        *watched_at = now;
        *ticket
    }

    fn ticket(&self, hash: u64) -> Option<u64> {
        self.by_hash.get(&hash).map(|(ticket, _)| *ticket)
    }

    /// Records that a key has got a value.
    pub(super) fn revoke(&mut self, hash: u64) -> Option<Ticket> {
        self.by_hash.remove(&hash)
    }

    /// Undoes that.
    pub(super) fn restore(&mut self, hash: u64, ticket: Ticket) {
        self.by_hash.insert(hash, ticket);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_hash.is_empty()
    }
}

impl Store {
    /// Changes all tickets, since a key may have been created and deleted in writes that were missed.
    pub fn revoke_absence_tickets(&self) {
        self.ticket_offset.fetch_add(1, Relaxed);
    }

    fn current_ticket(&self, stored: u64) -> u64 {
        stored.wrapping_add(self.ticket_offset.load(Relaxed))
    }
}

impl VnodeWrite<'_> {
    /// The ticket for the absence of `key`; `random` becomes it if there is none.
    pub fn watch_absence(&mut self, key: &[u8], random: u64) -> u64 {
        let hash = self.seed().hash_key(key);
        let stored = self.vnode.observer.update(|all| all.absences.issue(hash, random, self.now));
        self.store.current_ticket(stored)
    }

    /// The ticket of `key`, if it has been missing since it was watched.
    pub fn absence_ticket(&self, key: &[u8]) -> Option<u64> {
        let stored = self.vnode.observer.get()?.absences.ticket(self.seed().hash_key(key))?;
        Some(self.store.current_ticket(stored))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_tickets_are_dropped_only_when_there_are_many() {
        let mut tickets = AbsenceTickets::default();
        assert_eq!(tickets.issue(0, 7, UnixMs(0)), 7);
        let (later, many) = (UnixMs(KEEP_MS), 3 * PRUNE_LEN_MIN as u64);
        tickets.issue(1, 8, later);
        assert_eq!(tickets.issue(1, 9, later), 8, "watchers share a ticket");
        assert_eq!(tickets.ticket(0), Some(7));
        (2..many).for_each(|hash| _ = tickets.issue(hash, hash, later));
        assert_eq!(tickets.ticket(0), None);
        assert!((1..many).all(|hash| tickets.ticket(hash).is_some()));
    }
}
