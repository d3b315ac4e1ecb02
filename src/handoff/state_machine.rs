//! The hinted handoff state machine: delivers the hints that a fallback replica stores (Dynamo
//! §4.6).
//!
//! A hint is sent to each of its replicas, and deleted once all of them have it. One is not enough,
//! because it could lose the entry before passing it on.
//!
//! ```text
//!  scanned ──► sent to each reachable replica ──► acked by all ──► durable ──► deleted
//!     ▲              │ no ack, link lost            │ a replica left  │ it has changed
//!     └──────────────┴──────────────────────────────┴─────────────────┘
//! ```
//!
//! An acknowledgement means that the entry is in the replica's WAL; it survives a machine crash
//! only after the next sync. So deletion is delayed ([`Options::delete_after_ms`]), and a replica
//! that disconnected in the meantime is sent the entry again.
//!
//! Hints are found by scanning the vnodes stored for other nodes, one *page* at a time. Each
//! replica works through the page at its own rate: the driver reports its allowance
//! ([`HintedHandoff::set_allowance`]), and nothing is scanned while no replica has any. A progress
//! table records which state each replica acknowledged, at about 50 bytes per hint. It is kept in
//! memory only. After a restart everything is sent again, which is safe because delivery is
//! idempotent.
//!
//! Invariant: a hint is deleted only if every replica of its vnode stores it, in exactly the state
//! that the driver finds at deletion.

use std::collections::BTreeMap;
use std::ops::Range;

use smallvec::SmallVec;

use kvorum_base::hash::Digest;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::limits::REPLICAS_MAX;
use kvorum_base::time::{Hlc, MonotonicMs};

use super::rate_control;

/// Once full, the hints must shrink by one part in this many of the limit before more are accepted.
const FULL_HYSTERESIS_DIVISOR: u64 = 10;

/// The number of tags per vnode. A tag is the first byte of a key's hash.
const TAGS: u16 = 256;

/// Hints sent per batch.
const BATCH_MAX: usize = 64;

/// Hints deleted per batch. Deletion is not urgent, and each one is a WAL record.
const DELETE_BATCH_MAX: usize = 16;

/// A page is abandoned after this long without allowance for its remainder, because other replicas
/// are waiting for the next page.
const PAGE_STALL_TIMEOUT_MS: u64 = 250;

/// The pause between two scans of a vnode.
const RESCAN_DELAY_MS: u64 = 250;

const _: () = assert!(REPLICAS_MAX <= u16::BITS as usize);

/// Tuning parameters of hinted handoff.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Milliseconds after which an entry in a replica's WAL survives a machine crash.
    pub delete_after_ms: u64,
    /// Milliseconds after which an unacknowledged hint is sent again.
    pub retry_after_ms: u64,
    /// Approximate number of hints per page. Clients wait while a page is scanned.
    pub page_keys: usize,
}

impl Default for Options {
    fn default() -> Options {
        // The WAL is synced every second, and a sync can be slow.
        Options { delete_after_ms: 2_000, retry_after_ms: 5_000, page_keys: 64 }
    }
}

/// The current state of one hint.
#[derive(Clone, Copy, Debug)]
pub struct HintInfo {
    /// The hash of its key.
    pub hash: u64,
    /// The digest of its whole state.
    pub state: Digest,
    /// The approximate size of its frame in bytes.
    pub bytes: usize,
}

impl HintInfo {
    fn cost(&self) -> usize {
        rate_control::hint_cost(self.bytes)
    }
}

/// An action that the state machine requests from the driver, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Scan the vnode's hints with these tags, and report them through
    /// [`HintedHandoff::on_scanned`]. The previous page is finished.
    Scan {
        /// The vnode.
        vnode: VnodeId,
        /// First bytes of hashes.
        tags: Range<u16>,
    },
    /// Send the current state of the page's `nth` hint, and report the response.
    Send {
        /// Its index in the last scanned page.
        nth: usize,
        /// The replica.
        to: NodeId,
    },
    /// Delete the page's `nth` hint, unless its state has changed.
    Delete {
        /// Its index in the last scanned page.
        nth: usize,
    },
}

/// The delivery progress of one hint.
#[derive(Clone, Copy, Debug)]
struct HintProgress {
    /// [`short_digest`] of the state that this progress refers to.
    state: u64,
    /// Bit set of the replica positions that acknowledged this state.
    acked: u16,
    /// Bit set of those that were sent it and have not responded.
    in_flight: u16,
    bytes: u32,
    /// The last time it was sent or acknowledged.
    updated_at: MonotonicMs,
}

#[derive(Clone, Copy, Default, Debug)]
struct HintTotals {
    keys: usize,
    bytes: usize,
}

/// The hints of one vnode.
#[derive(Debug, Default)]
struct VnodeHints {
    replicas: SmallVec<NodeId, 4>,
    stored: HintTotals,
    last_write: Hlc,
    /// What each replica has acknowledged, by position.
    acked_totals: SmallVec<HintTotals, 4>,
    progress: BTreeMap<u64, HintProgress>,
    /// The next tag to scan; `None` between scans.
    scan_cursor: Option<u16>,
    scan_ended_at: MonotonicMs,
    /// Whether anything may have changed since the last scan began.
    is_dirty: bool,
    /// When the first fully acknowledged hint may be deleted.
    deletable_at: Option<MonotonicMs>,
}

impl VnodeHints {
    fn all_mask(&self) -> u16 {
        ((1u32 << self.replicas.len()) - 1) as u16
    }

    fn position_of(&self, node: NodeId) -> Option<usize> {
        self.replicas.iter().position(|&replica| replica == node)
    }

    /// Drops the recorded progress of a hint.
    fn clear_progress(&mut self, hash: u64) {
        let Some(progress) = self.progress.remove(&hash) else { return };
        for position in positions(progress.acked) {
            self.subtract_acked(position, &progress);
        }
    }

    fn set_deletable_at(&mut self, at: MonotonicMs) {
        self.deletable_at = Some(self.deletable_at.map_or(at, |deletable_at| deletable_at.min(at)));
    }

    fn subtract_acked(&mut self, position: usize, progress: &HintProgress) {
        let done = &mut self.acked_totals[position];
        done.keys = done.keys.saturating_sub(1);
        done.bytes = done.bytes.saturating_sub(progress.bytes as usize);
    }

    /// Whether to scan the vnode now. `up` tells which replicas are reachable, and
    /// `has_allowance` which of those have allowance.
    fn is_due(
        &self,
        up: impl Fn(NodeId) -> bool,
        has_allowance: impl Fn(NodeId) -> bool,
        now: MonotonicMs,
    ) -> bool {
        if self.scan_cursor.is_some() {
            // Scanning is wasted while no replica can be sent anything.
            return self.replicas.iter().any(|&node| has_allowance(node))
                || !self.replicas.iter().any(|&node| up(node));
        }
        let lacks = |(position, node): (usize, &NodeId)| {
            has_allowance(*node)
                && (self.is_dirty || self.acked_totals[position].keys < self.stored.keys)
        };
        now.since(self.scan_ended_at) >= RESCAN_DELAY_MS
            && self.stored.keys > 0
            && (self.replicas.iter().enumerate().any(lacks)
                || self.deletable_at.is_some_and(|deletable_at| deletable_at <= now))
    }

    /// Whether the replica at `position` has neither acknowledged the hint nor has it in flight.
    fn needs_send(&self, position: usize, entry: &HintInfo) -> bool {
        let progress = self
            .progress
            .get(&entry.hash)
            .filter(|progress| progress.state == short_digest(entry.state));
        progress.is_none_or(|progress| (progress.acked | progress.in_flight) >> position & 1 == 0)
    }

    /// Records that a hint is sent to the replica at `position`.
    fn record_sent(&mut self, position: usize, entry: &HintInfo, now: MonotonicMs) {
        let (state, bytes) = (short_digest(entry.state), entry.bytes.min(u32::MAX as usize) as u32);
        let fresh = HintProgress { state, acked: 0, in_flight: 0, bytes, updated_at: now };
        let progress = self.progress.entry(entry.hash).or_insert(fresh);
        progress.in_flight |= 1 << position;
        progress.updated_at = now;
    }

    /// Whether all replicas have had the hint for long enough to delete it. If so, drops its
    /// progress.
    fn take_if_deletable(&mut self, entry: &HintInfo, options: &Options, now: MonotonicMs) -> bool {
        let progress = self
            .progress
            .get(&entry.hash)
            .filter(|progress| progress.state == short_digest(entry.state));
        let Some(progress) = progress.filter(|progress| progress.acked == self.all_mask()) else {
            return false;
        };
        let deletable_at = MonotonicMs(progress.updated_at.0 + options.delete_after_ms);
        if now < deletable_at {
            self.set_deletable_at(deletable_at);
            return false;
        }
        self.clear_progress(entry.hash);
        true
    }
}

/// Half of a digest, which is enough to rule out accidental collisions.
fn short_digest(state: Digest) -> u64 {
    state.0 as u64
}

/// The positions whose bits are set.
fn positions(bits: u16) -> impl Iterator<Item = usize> {
    (0..REPLICAS_MAX).filter(move |position| bits >> position & 1 == 1)
}

#[derive(Clone, Copy, Default, Debug)]
struct HandoffPeer {
    is_up: bool,
    /// How much it may be sent now.
    allowance: usize,
    /// Since when every hint for it has failed.
    failing_since: Option<MonotonicMs>,
}

/// The last scanned page, and each replica's progress through it.
#[derive(Debug)]
struct ScannedPage {
    vnode: VnodeId,
    tags: Range<u16>,
    /// Deleted hints are `None`.
    hints: Vec<Option<HintInfo>>,
    /// The next index for each replica position, plus one more for deletion.
    next: SmallVec<usize, 5>,
    /// When the page last produced an effect.
    progress_at: MonotonicMs,
}

/// The delivery state of all hints on one node.
#[derive(Debug)]
pub struct HintedHandoff {
    options: Options,
    vnodes: BTreeMap<VnodeId, VnodeHints>,
    peers: BTreeMap<NodeId, HandoffPeer>,
    /// The vnode that was scanned last.
    last_scanned: Option<VnodeId>,
    page: Option<ScannedPage>,
}

impl HintedHandoff {
    /// The state of a node without hints.
    pub fn new(options: Options) -> HintedHandoff {
        let (vnodes, peers) = (BTreeMap::new(), BTreeMap::new());
        HintedHandoff { options, vnodes, peers, last_scanned: None, page: None }
    }

    /// Reports how many keys and bytes of `vnode` this node stores for `replicas`. `last_write`
    /// rises with every write to the vnode.
    pub fn set_stored(
        &mut self,
        vnode: VnodeId,
        replicas: &[NodeId],
        keys: usize,
        bytes: usize,
        last_write: Hlc,
    ) {
        let known = self.vnodes.get(&vnode);
        // Positions are meaningless once the replicas change.
        if keys == 0 || known.is_some_and(|hints| hints.replicas[..] != *replicas) {
            self.remove_vnode(vnode);
        }
        if keys == 0 {
            return;
        }
        assert!(
            matches!(replicas.len(), 1..=REPLICAS_MAX),
            "hints need between 1 and REPLICAS_MAX replicas"
        );
        let hints = self.vnodes.entry(vnode).or_insert_with(|| VnodeHints {
            replicas: replicas.iter().copied().collect(),
            acked_totals: replicas.iter().map(|_| HintTotals::default()).collect(),
            ..VnodeHints::default()
        });
        hints.is_dirty |= hints.last_write != last_write;
        hints.stored = HintTotals { keys, bytes };
        hints.last_write = last_write;
    }

    fn remove_vnode(&mut self, vnode: VnodeId) {
        self.vnodes.remove(&vnode);
        self.page.take_if(|page| page.vnode == vnode);
    }

    /// Sets whether `node` is reachable and quorum-eligible.
    pub fn set_reachable(&mut self, node: NodeId, up: bool, now: MonotonicMs) {
        let peer = self.peers.entry(node).or_default();
        peer.failing_since = peer.failing_since.filter(|_| up && peer.is_up);
        match (std::mem::replace(&mut peer.is_up, up), up) {
            (false, true) => self.vnodes.values_mut().for_each(|hints| hints.is_dirty = true),
            (true, false) => self.on_link_lost(node, now),
            _ => {}
        }
    }

    /// Sets how much `node` may be sent until the next call, in units of
    /// [`rate_control::hint_cost`].
    pub fn set_allowance(&mut self, node: NodeId, allowance: usize) {
        self.peers.entry(node).or_default().allowance = allowance;
    }

    /// The link to `node` broke. It may have lost the unsynced part of its WAL.
    pub fn on_link_lost(&mut self, node: NodeId, now: MonotonicMs) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_up = false;
        }
        let durable_after = self.options.delete_after_ms;
        for hints in self.vnodes.values_mut() {
            let Some(position) = hints.position_of(node) else { continue };
            let bit = 1 << position;
            let mut lost = HintTotals::default();
            for progress in hints.progress.values_mut() {
                progress.in_flight &= !bit;
                if progress.acked & bit != 0 && now.since(progress.updated_at) < durable_after {
                    progress.acked &= !bit;
                    lost = HintTotals {
                        keys: lost.keys + 1,
                        bytes: lost.bytes + progress.bytes as usize,
                    };
                }
            }
            let done = &mut hints.acked_totals[position];
            done.keys = done.keys.saturating_sub(lost.keys);
            done.bytes = done.bytes.saturating_sub(lost.bytes);
        }
    }

    /// Sends and deletes some hints of the current page, or requests the next page if there is work
    /// to do.
    pub fn on_tick(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        if let Some(page) = self.page.take() {
            self.process_page(page, now, out);
            if !out.is_empty() || self.page.is_some() {
                return;
            }
        }
        let after = self.last_scanned.map_or(0, |vnode| vnode.0.saturating_add(1));
        let next = self.vnodes.range(VnodeId(after)..).chain(self.vnodes.range(..VnodeId(after)));
        let up = |node| self.peers.get(&node).is_some_and(|peer| peer.is_up);
        let has_allowance =
            |node| self.peers.get(&node).is_some_and(|peer| peer.is_up && peer.allowance > 0);
        let due = next.into_iter().find(|(_, hints)| hints.is_due(up, has_allowance, now));
        let Some((&vnode, _)) = due else { return };
        self.last_scanned = Some(vnode);
        let Some(hints) = self.vnodes.get_mut(&vnode) else { return };
        let first = hints.scan_cursor.unwrap_or(0);
        if hints.scan_cursor.is_none() {
            (hints.is_dirty, hints.deletable_at) = (false, None);
        }
        hints.scan_cursor = Some(first);
        let step = (usize::from(TAGS) * self.options.page_keys).div_ceil(hints.stored.keys.max(1));
        let end = first + step.clamp(1, usize::from(TAGS - first)) as u16;
        out.push(Effect::Scan { vnode, tags: first..end });
    }

    /// Delivers the hints with these tags that [`Effect::Scan`] requested.
    pub fn on_scanned(
        &mut self,
        vnode: VnodeId,
        tags: Range<u16>,
        scanned: &[HintInfo],
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        let Some(hints) = self.vnodes.get_mut(&vnode) else { return };
        for entry in scanned {
            let state = short_digest(entry.state);
            let known = hints.progress.get_mut(&entry.hash);
            match known {
                Some(progress) if progress.state != state => hints.clear_progress(entry.hash),
                // Not acknowledged in time: send it again.
                Some(progress) if now.since(progress.updated_at) >= self.options.retry_after_ms => {
                    progress.in_flight = 0
                }
                _ => {}
            }
        }
        let next = std::iter::repeat_n(0, hints.replicas.len() + 1).collect();
        let scanned = scanned.iter().copied().map(Some).collect();
        self.process_page(
            ScannedPage { vnode, tags, hints: scanned, next, progress_at: now },
            now,
            out,
        );
    }

    /// Processes one batch of a page, and keeps the page unless it is finished.
    fn process_page(&mut self, mut page: ScannedPage, now: MonotonicMs, out: &mut Vec<Effect>) {
        let HintedHandoff { options, vnodes, peers, .. } = self;
        let Some(hints) = vnodes.get_mut(&page.vnode) else { return };
        let mut is_blocked = false;
        for position in 0..hints.replicas.len() {
            let peer = peers.entry(hints.replicas[position]).or_default();
            let next = &mut page.next[position];
            while *next < page.hints.len() && out.len() < BATCH_MAX && peer.is_up {
                let lacked = page.hints[*next].filter(|entry| hints.needs_send(position, entry));
                if let Some(entry) = lacked {
                    if peer.allowance == 0 {
                        is_blocked = true;
                        break;
                    }
                    peer.allowance = peer.allowance.saturating_sub(entry.cost());
                    hints.record_sent(position, &entry, now);
                    out.push(Effect::Send { nth: *next, to: hints.replicas[position] });
                }
                *next += 1;
            }
        }
        let (next, sent) = (&mut page.next[hints.replicas.len()], out.len());
        let most = BATCH_MAX.min(sent + DELETE_BATCH_MAX);
        while *next < page.hints.len() && out.len() < most {
            let deleted =
                page.hints[*next].take_if(|entry| hints.take_if_deletable(entry, options, now));
            if deleted.is_some() {
                out.push(Effect::Delete { nth: *next });
            }
            *next += 1;
        }
        if !out.is_empty() {
            page.progress_at = now;
        }
        // A full batch may have left work for any replica.
        let is_finished = out.len() < most && !is_blocked;
        if !is_finished && now.since(page.progress_at) < PAGE_STALL_TIMEOUT_MS {
            self.page = Some(page);
            return;
        }
        hints.is_dirty |= !is_finished;
        hints.scan_cursor = (page.tags.end < TAGS).then_some(page.tags.end);
        if hints.scan_cursor.is_none() {
            hints.scan_ended_at = now;
        }
    }

    /// `from` has responded to a hint that was sent in `state`. `is_stored` tells whether the entry
    /// is in its WAL.
    pub fn on_ack(
        &mut self,
        vnode: VnodeId,
        (hash, state): (u64, Digest),
        from: NodeId,
        is_stored: bool,
        now: MonotonicMs,
    ) {
        let Some(hints) = self.vnodes.get_mut(&vnode) else { return };
        let Some(position) = hints.position_of(from) else { return };
        let (bit, all) = (1 << position, hints.all_mask());
        let Some(progress) = hints.progress.get_mut(&hash) else { return };
        // Ignore responses for another state, for an abandoned send, and duplicates.
        if progress.state != short_digest(state) || progress.in_flight & bit == 0 {
            return;
        }
        progress.in_flight &= !bit;
        let peer = self.peers.entry(from).or_default();
        peer.failing_since = (!is_stored).then(|| peer.failing_since.unwrap_or(now));
        if !is_stored {
            // Retry with the next scan rather than at once.
            hints.is_dirty = true;
            return;
        }
        progress.acked |= bit;
        progress.updated_at = now;
        let (bytes, all_acked) = (progress.bytes as usize, progress.acked == all);
        let done = &mut hints.acked_totals[position];
        *done = HintTotals { keys: done.keys + 1, bytes: done.bytes + bytes };
        if all_acked {
            hints.set_deletable_at(MonotonicMs(now.0 + self.options.delete_after_ms));
        }
    }

    /// The keys and bytes stored for `node` that it has not acknowledged.
    pub fn hints_for(&self, node: NodeId) -> (usize, usize) {
        let mut sum = HintTotals::default();
        for hints in self.vnodes.values() {
            let Some(position) = hints.position_of(node) else { continue };
            sum.keys += hints.stored.keys.saturating_sub(hints.acked_totals[position].keys);
            sum.bytes += hints.stored.bytes.saturating_sub(hints.acked_totals[position].bytes);
        }
        (sum.keys, sum.bytes)
    }

    /// Whether `node` can expect more hints. Those that keep failing, such as an unreadable one,
    /// are not worth waiting for.
    pub fn is_delivering_to(&self, node: NodeId, now: MonotonicMs) -> bool {
        let failing_since = self.peers.get(&node).and_then(|peer| peer.failing_since);
        failing_since.is_none_or(|since| now.since(since) < self.options.retry_after_ms)
            && self.hints_for(node).0 > 0
    }

    /// Whether the hints have reached the limit of `max` bytes. If the node `was_full` full, they
    /// must shrink by a margin first.
    pub fn is_full(&self, max: u64, was_full: bool) -> bool {
        let bytes = self.stored().1 as u64;
        match was_full {
            true => bytes > max - max / FULL_HYSTERESIS_DIVISOR,
            false => bytes >= max && bytes > 0,
        }
    }

    /// The total keys and bytes of all hints.
    pub fn stored(&self) -> (usize, usize) {
        let sums = self.vnodes.values().map(|hints| hints.stored);
        sums.fold((0, 0), |(keys, bytes), sum| (keys + sum.keys, bytes + sum.bytes))
    }
}
