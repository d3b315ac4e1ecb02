//! The replication stream to one peer, with its resend backlog. Sans-I/O.
//!
//! Every change that this node coordinates for a peer is a `Rep` in one stream, numbered from 1 for
//! the life of the process, across all links. Unacknowledged changes are retained, so a broken link
//! is resumed instead of repaired by a full comparison. This is the common case of hinted handoff
//! (Dynamo §4.6): the coordinator keeps the hints, in order.
//!
//! ```text
//!                  resume: nothing to resend
//!                ┌───────────────────────────────────────────┐
//!                │   resume            backlog is sent       ▼
//!  Disconnected ─┴──────────► Resuming ───────────────────► Live
//!    ▲ changes are retained,   changes queue behind the     all frames in
//!    │ the rest is dropped     backlog, the rest go at once append order
//!    └────────── link down ───────┴──────────────────────────┘
//!
//!  retained: | acked │ sent, not acked ──── │ resent up to here │ to be resent | open
//! ```
//!
//! **No overhead while a link is up.** Frames are appended in place to an open chunk. The writer
//! gets a reference-counted slice of what it sends, and the same slice is retained until it is
//! acknowledged. No byte is copied again, and the only allocation is one chunk per [`CHUNK_SIZE`]
//! bytes. Frames other than changes share these chunks and are skipped when resending: a request
//! must never run twice.
//!
//! **Large changes** cause no head-of-line blocking. One that is slow to merge is sent in parts,
//! interleaved with other frames, and a placeholder takes its position in the stream. Resent
//! changes are always sent whole. So are transactions, since later changes may build on them.
//!
//! **A stream to another region falls behind** when its [window](super::send_window) is full: it
//! goes back to resuming on the same link. So does a stream that is
//! [held](ReplicationStream::hold).
//!
//! Invariant: every change is acknowledged by the peer, or retained, or the stream has a *gap*. A
//! gap persists across links and peer restarts, until the peer reports that it has run anti-entropy
//! with this node since learning of it. Changes dropped from a backlog are thus never lost
//! unnoticed.

use std::collections::VecDeque;
use std::mem;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use kvorum_base::time::MonotonicMs;
use kvorum_handoff::rate_control;
use kvorum_value::record::{is_slow_to_merge, is_txn};

use super::frame::FrameIter;
use super::message::{Message, decode_rep, is_rep};
use super::send_window::SendWindow;

/// Chunk size: large enough to amortize its allocation, small enough that the current chunk stays
/// in the CPU cache.
pub const CHUNK_SIZE: usize = 64 << 10;

/// Maximum unacknowledged bytes of resent changes or of parts, regardless of the rate limit.
pub(crate) const RESUME_WINDOW_BYTES: usize = 512 << 10;

/// The buffers that the writer gets at a time.
pub type SendBuffers = SmallVec<Bytes, 4>;

/// Limits on the backlog for a peer that does not acknowledge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BacklogLimits {
    /// Maximum bytes of retained changes that were sent or cannot be. The outbox limits those
    /// waiting to be sent for the first time.
    pub bytes_max: usize,
    /// Maximum age of the oldest change while there is no link, in milliseconds.
    pub age_ms_max: u64,
}

impl Default for BacklogLimits {
    fn default() -> BacklogLimits {
        BacklogLimits { bytes_max: 64 << 20, age_ms_max: 600_000 }
    }
}

/// Contiguous whole frames, some of which are changes.
#[derive(Debug)]
struct StreamPiece {
    bytes: Bytes,
    /// The sequence number of the last change before them.
    before: u64,
    /// The sequence number of the last change among them.
    last: u64,
    /// Whether this is a single change that the peer may merge after later ones.
    is_large: bool,
}

/// The position of the next frame to consider for resending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ResendCursor {
    /// The piece, counted since the stream began.
    piece: u64,
    /// The byte offset in it.
    offset: usize,
    /// The sequence number of the last change before that frame.
    before: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StreamPhase {
    Disconnected,
    Resuming {
        next: ResendCursor,
        /// Changes up to this number are not resent: the peer has them.
        peer_seq: u64,
    },
    Live,
}

/// How a stream resumes on a new link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResumeInfo {
    /// The sequence number after which sending resumes.
    pub after: u64,
    /// Whether the peer may lack earlier changes.
    pub gap: bool,
    /// Number of changes to resend.
    pub changes: u64,
    /// Their approximate size in bytes.
    pub bytes: usize,
}

/// The holds and changes of a stream up to one instant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HoldMark {
    holds: u64,
    appended: u64,
}

/// How far a peer is behind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicationLag {
    /// Changes that the peer has not acknowledged.
    pub changes: u64,
    /// Bytes retained for the peer.
    pub bytes: usize,
    /// Milliseconds that the oldest of those changes has waited.
    pub ms: u64,
}

/// The numbered, resumable stream of changes to one peer.
#[derive(Debug)]
pub struct ReplicationStream {
    limits: BacklogLimits,
    /// The sequence number of the last change appended.
    appended: u64,
    /// The sequence number up to which the peer has acknowledged everything.
    acked: u64,
    /// All changes after this number are retained.
    retained_from: u64,
    /// The sequence number at which a gap was last recorded.
    gap: Option<u64>,
    /// The last change dropped during the current link; 0 if none.
    skipped: u64,
    /// Sent on this link or an earlier one, and not acknowledged.
    retained: VecDeque<StreamPiece>,
    retained_bytes: usize,
    /// Pieces that were acknowledged or dropped since the stream began.
    pieces_released: u64,
    /// Closed and not yet sent; only in the live phase.
    ready: VecDeque<StreamPiece>,
    ready_bytes: usize,
    /// The chunk being appended to, and the sequence number of the last change before it.
    open: BytesMut,
    open_before: u64,
    /// This link's frames that bypass the backlog.
    control_frames: BytesMut,
    /// Bytes that the writer has taken and may still be sending.
    sending: usize,
    /// Whether the peer supports parts, and the unsent remainders of large records.
    sends_parts: bool,
    parts: VecDeque<Bytes>,
    part_bytes: usize,
    /// Bytes of parts sent since the peer's last acknowledgement.
    part_bytes_in_flight: usize,
    phase: StreamPhase,
    /// The sequence number that the peer must acknowledge to be caught up.
    catch_up_seq: u64,
    backlogs_dropped: u64,
    /// Resent, unacknowledged batches: (last sequence number, bytes).
    in_flight: VecDeque<(u64, usize)>,
    in_flight_bytes: usize,
    /// The total cost of everything ever resent.
    resent: u64,
    /// Samples of (last sequence number, time) for measuring lag; a few hundred at most.
    time_samples: VecDeque<(u64, MonotonicMs)>,
    /// The time of the oldest change that the peer may lack, even if a gap has skipped it.
    behind_since: MonotonicMs,
    /// Only for a peer in another region.
    window: Option<SendWindow>,
    /// The changes after this number are not sent yet.
    held_after: Option<u64>,
    holds: u64,
}

impl ReplicationStream {
    /// The stream of a newly started process. What an earlier process left unsent is unknown, so it
    /// starts with a gap, and without a link.
    pub fn new(limits: BacklogLimits) -> ReplicationStream {
        ReplicationStream {
            limits,
            appended: 0,
            acked: 0,
            retained_from: 0,
            gap: Some(0),
            skipped: 0,
            retained: VecDeque::new(),
            retained_bytes: 0,
            pieces_released: 0,
            ready: VecDeque::new(),
            ready_bytes: 0,
            open: BytesMut::new(),
            open_before: 0,
            control_frames: BytesMut::new(),
            sending: 0,
            sends_parts: false,
            parts: VecDeque::new(),
            part_bytes: 0,
            part_bytes_in_flight: 0,
            phase: StreamPhase::Disconnected,
            catch_up_seq: 0,
            backlogs_dropped: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            resent: 0,
            time_samples: VecDeque::new(),
            behind_since: MonotonicMs(0),
            window: None,
            held_after: None,
            holds: 0,
        }
    }

    /// A stream that is live at once and sends no `Resume`, for a link that is driven without a
    /// node.
    pub fn live(limits: BacklogLimits) -> ReplicationStream {
        ReplicationStream { phase: StreamPhase::Live, gap: None, ..ReplicationStream::new(limits) }
    }

    /// The sequence number of the last change appended.
    pub const fn appended(&self) -> u64 {
        self.appended
    }

    /// The sequence number up to which the peer has acknowledged everything.
    pub const fn acked(&self) -> u64 {
        self.acked
    }

    /// The sequence number of the last unacknowledged change that later frames may overtake; 0 if
    /// there is none.
    pub fn last_overtaken(&self) -> u64 {
        if !self.is_live() {
            return self.appended;
        }
        let mut pieces = self.retained.iter().chain(&self.ready);
        pieces.rfind(|piece| piece.is_large).map_or(0, |piece| piece.last)
    }

    /// Whether the peer must run anti-entropy with this node.
    pub const fn has_gap(&self) -> bool {
        self.gap.is_some()
    }

    /// How often a backlog was dropped for exceeding a limit.
    pub const fn backlogs_dropped(&self) -> u64 {
        self.backlogs_dropped
    }

    /// Whether the peer has acknowledged the whole backlog resent on this link.
    pub fn is_caught_up(&self) -> bool {
        self.phase == StreamPhase::Live && self.acked >= self.catch_up_seq
    }

    /// Bytes queued for the socket, excluding the backlog to resend.
    pub fn queued_bytes(&self) -> usize {
        let open = if self.phase == StreamPhase::Live { self.open.len() } else { 0 };
        self.ready_bytes + open + self.control_frames.len() + self.sending
    }

    /// Whether anything is waiting to be sent for the first time.
    pub(crate) fn has_unsent(&self) -> bool {
        let is_any = !self.ready.is_empty() || !self.open.is_empty();
        is_any || !self.control_frames.is_empty() || !self.parts.is_empty()
    }

    /// Bytes of the buffers that contain unacknowledged changes.
    pub(crate) fn unacked_bytes(&self) -> usize {
        // Unsent parts are retained too, unless the backlog is too small for them.
        self.retained_bytes.max(self.part_bytes) + self.ready_bytes + self.open.len()
    }

    /// The buffer for appending frames in place while [`ReplicationStream::is_live`], with room for
    /// `size` bytes. Afterwards, report the number of changes with
    /// [`ReplicationStream::commit_appended`].
    pub(crate) fn append_buffer(&mut self, size: usize) -> &mut BytesMut {
        self.reserve(size);
        &mut self.open
    }

    /// Whether an acknowledgement would allow more to be sent.
    pub(crate) fn waits_for_acknowledgement(&self) -> bool {
        !self.is_live() || !self.parts.is_empty()
    }

    /// Whether the stream is live: linked, with no backlog left to resend.
    pub fn is_live(&self) -> bool {
        self.phase == StreamPhase::Live
    }

    /// Records that `change_count` of the frames appended through
    /// [`ReplicationStream::append_buffer`] are changes.
    pub(crate) fn commit_appended(&mut self, change_count: u64) -> u64 {
        self.appended += change_count;
        self.enforce_size_limit();
        self.appended
    }

    /// Sets whether the changes in flight are limited to what the link can deliver soon.
    pub fn set_windowed(&mut self, is_windowed: bool, now: MonotonicMs) {
        self.window = is_windowed.then(|| self.window.unwrap_or(SendWindow::new(now)));
    }

    fn window_bytes(&self) -> usize {
        self.window.map_or(RESUME_WINDOW_BYTES, |window| window.bytes())
    }

    /// Keeps back the changes that are appended from now on, until [`ReplicationStream::release`].
    pub fn hold(&mut self) {
        self.held_after.get_or_insert(self.appended);
        self.holds += 1;
    }

    /// What a later [`ReplicationStream::release`] is about.
    pub const fn hold_mark(&self) -> HoldMark {
        HoldMark { holds: self.holds, appended: self.appended }
    }

    /// Ends the holds up to `mark`. A later one keeps back only the changes after it, so frequent
    /// holds cannot stop the stream.
    pub fn release(&mut self, mark: HoldMark) {
        let still_held = self.held_after.filter(|_| self.holds > mark.holds);
        self.held_after = still_held.map(|after| after.max(mark.appended));
    }

    fn is_held_after(&self, change: u64) -> bool {
        self.held_after.is_some_and(|after| change >= after)
    }

    /// Call before appending changes. If the window is full or the stream is held, they will queue,
    /// and later frames of other kinds will overtake them.
    #[inline]
    pub(crate) fn check_window(&mut self) {
        let is_full =
            |window: SendWindow| self.unacked_bytes() + self.in_flight_bytes > window.bytes();
        if (self.held_after.is_some() || self.window.is_some_and(is_full)) && self.is_live() {
            self.fall_behind();
        }
    }

    #[cold]
    fn fall_behind(&mut self) {
        self.close_open();
        self.ready_bytes = 0;
        for piece in mem::take(&mut self.ready) {
            let frames = self.frames_of(&piece);
            self.control_frames.extend_from_slice(&frames);
            self.retain_piece(piece);
        }
        Message::FallenBehind.encode(&mut self.control_frames);
        let counted = self.in_flight.back().map_or(0, |&(last, _)| last);
        for piece in self.retained.iter().filter(|piece| piece.last > counted) {
            self.in_flight.push_back((piece.last, piece.bytes.len()));
            self.in_flight_bytes += piece.bytes.len();
        }
        let piece = self.pieces_released + self.retained.len() as u64;
        let next = ResendCursor { piece, offset: 0, before: self.appended };
        self.phase = StreamPhase::Resuming { next, peer_seq: self.appended };
        self.catch_up_seq = u64::MAX;
    }

    /// Sends large changes in parts for the rest of this link.
    pub fn enable_parts(&mut self) {
        self.sends_parts = true;
    }

    /// Appends frames like [`ReplicationStream::append_buffer`], but without copying large changes.
    pub(crate) fn append_owned(&mut self, frames: impl Into<Bytes>) -> u64 {
        let frames: Bytes = frames.into();
        // A slice keeps all of `frames` in memory, so slices pay only if they are most of them.
        let long_bytes: usize =
            FrameIter::new(&mut &frames[..]).map(<[u8]>::len).filter(|&len| len > CHUNK_SIZE).sum();
        let mut rest = &frames[..];
        for frame in FrameIter::new(&mut rest) {
            let change = decode_rep(frame);
            let is_large =
                self.sends_parts && change.is_some_and(|(_, record)| is_slow_to_merge(record));
            let is_sliced = is_large || frame.len() > CHUNK_SIZE && long_bytes > frames.len() / 2;
            if !is_sliced {
                self.append_buffer(frame.len()).extend_from_slice(frame);
                self.appended += u64::from(change.is_some());
                continue;
            }
            self.close_open();
            let (bytes, before) = (frames.slice_ref(frame), self.appended);
            self.appended += u64::from(change.is_some());
            self.open_before = self.appended;
            self.ready_bytes += bytes.len();
            self.ready.push_back(StreamPiece { bytes, before, last: self.appended, is_large });
        }
        self.enforce_size_limit();
        self.appended
    }

    /// Appends whole `frames` when the stream is not live, or when the link is down but the stream
    /// has not been notified yet. Changes are retained; other frames are sent at once if `linked`.
    pub fn append_by_kind(&mut self, mut frames: &[u8], linked: bool) -> u64 {
        for frame in FrameIter::new(&mut frames) {
            if is_rep(frame) {
                if self.is_dropping() {
                    self.appended += 1;
                    self.retained_from = self.appended;
                    self.open_before = self.appended;
                } else {
                    // Count the change only after appending it: reserving may close a piece, which
                    // must end before it.
                    self.reserve(frame.len());
                    self.open.extend_from_slice(frame);
                    self.appended += 1;
                }
            } else if linked {
                let out = if self.is_live() { &mut self.open } else { &mut self.control_frames };
                out.extend_from_slice(frame);
            }
        }
        self.enforce_size_limit();
        self.appended
    }

    /// Whether retaining changes is pointless, because the peer will run anti-entropy anyway.
    fn is_dropping(&self) -> bool {
        self.phase == StreamPhase::Disconnected && self.gap.is_some()
    }

    fn reserve(&mut self, size: usize) {
        if self.open.capacity() - self.open.len() >= size {
            return;
        }
        self.close_open();
        self.open = BytesMut::with_capacity(size.max(CHUNK_SIZE));
    }

    /// Turns the appended frames into a piece.
    fn close_open(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let bytes = self.open.split().freeze();
        let (before, last) = (self.open_before, self.appended);
        let piece = StreamPiece { bytes, before, last, is_large: false };
        self.open_before = self.appended;
        if self.phase == StreamPhase::Live {
            self.ready_bytes += piece.bytes.len();
            self.ready.push_back(piece);
        } else {
            self.retain_piece(piece);
        }
    }

    fn retain_piece(&mut self, piece: StreamPiece) {
        if piece.last > piece.before && piece.last > self.acked {
            self.retained_bytes += piece.bytes.len();
            self.retained.push_back(piece);
        }
    }

    fn release_first(&mut self) {
        if let Some(piece) = self.retained.pop_front() {
            self.retained_bytes -= piece.bytes.len();
            self.pieces_released += 1;
        }
    }

    /// Enforces the backlog's byte limit.
    fn enforce_size_limit(&mut self) {
        if self.retained_bytes + self.ready_bytes + self.open.len() < self.limits.bytes_max {
            return;
        }
        if self.phase != StreamPhase::Live {
            self.drop_backlog();
            return;
        }
        // Sent data is still in flight. There is a gap only if this link breaks before it is
        // acknowledged.
        while let Some(first) = self.retained.front()
            && self.retained_bytes + self.ready_bytes + self.open.len() >= self.limits.bytes_max
        {
            self.retained_from = first.last;
            self.release_first();
        }
    }

    /// Drops a backlog that is being resent, if more than a window of it is left. New changes are
    /// then acknowledged ahead of its repair.
    pub fn skip_long_backlog(&mut self) {
        let is_resending = matches!(self.phase, StreamPhase::Resuming { .. });
        if is_resending && self.retained_bytes > 2 * RESUME_WINDOW_BYTES {
            self.drop_backlog();
        }
    }

    fn drop_backlog(&mut self) {
        self.backlogs_dropped += 1;
        self.record_gap();
        if matches!(self.phase, StreamPhase::Resuming { .. }) {
            self.skipped = self.appended;
            self.send_resume();
            self.send_caught_up();
        }
    }

    /// Records a gap. The peer is missing some changes, so the rest are not worth retaining.
    fn record_gap(&mut self) {
        while !self.retained.is_empty() {
            self.release_first();
        }
        if self.phase != StreamPhase::Live {
            self.open.clear();
            self.open_before = self.appended;
        }
        self.retained_from = self.appended;
        self.gap = Some(self.appended);
    }

    /// Records a gap because a change was never appended, so the peer must run anti-entropy. The
    /// caller should close the link, so that the peer learns of it.
    pub fn force_gap(&mut self) {
        if self.phase == StreamPhase::Disconnected {
            self.record_gap();
        }
        self.gap = Some(self.appended);
    }

    /// Resumes the stream on a new link. `peer_seq` is the position that the peer reports for this
    /// very stream, if it knows it. `lossy` means that the peer may have lost data.
    ///
    /// # Panics
    /// If the stream already has a link.
    pub fn resume(&mut self, peer_seq: Option<u64>, lossy: bool) -> ResumeInfo {
        assert_eq!(self.phase, StreamPhase::Disconnected, "one link at a time");
        // A position beyond the end must refer to another stream.
        let is_impossible = peer_seq.is_some_and(|peer_seq| peer_seq > self.appended);
        if !is_impossible {
            self.acknowledge(peer_seq.unwrap_or(0));
        }
        if lossy || is_impossible || self.gap.is_some() || self.acked < self.retained_from {
            self.record_gap();
        }
        self.close_open();
        self.skipped = 0;
        let gap = self.gap.is_some();
        let after = if gap { self.appended } else { self.acked };
        // Acknowledgements on this link count from here.
        self.acknowledge(after);
        let info =
            ResumeInfo { after, gap, changes: self.appended - after, bytes: self.retained_bytes };
        self.send_resume();
        match self.retained.front() {
            Some(first) => {
                let next =
                    ResendCursor { piece: self.pieces_released, offset: 0, before: first.before };
                self.phase = StreamPhase::Resuming { next, peer_seq: after };
                self.catch_up_seq = u64::MAX;
            }
            None => self.send_caught_up(),
        }
        info
    }

    fn send_resume(&mut self) {
        let (after, gap) = match self.gap {
            Some(_) => (self.appended, true),
            None => (self.acked, false),
        };
        Message::Resume { after, gap }.encode(&mut self.control_frames);
    }

    /// The whole backlog is in flight: switch to the live phase.
    fn send_caught_up(&mut self) {
        self.catch_up_seq = self.appended;
        Message::CaughtUp { upto: self.appended }.encode(&mut self.control_frames);
        self.phase = StreamPhase::Live;
        // The frames that bypassed the backlog come first, in their original order.
        let control = mem::take(&mut self.control_frames);
        self.reserve(control.len());
        self.open.extend_from_slice(&control);
    }

    /// Handles the loss of the link.
    pub fn on_link_down(&mut self) {
        if self.phase == StreamPhase::Disconnected {
            return;
        }
        self.close_open();
        self.phase = StreamPhase::Disconnected;
        self.ready_bytes = 0;
        for piece in mem::take(&mut self.ready) {
            self.retain_piece(piece);
        }
        self.control_frames = BytesMut::new();
        self.sending = 0;
        self.sends_parts = false;
        self.parts.clear();
        self.part_bytes = 0;
        self.part_bytes_in_flight = 0;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        if self.gap.is_some() {
            self.record_gap();
        }
    }

    /// The peer has every change up to `upto`, except those dropped during this link, which it
    /// counts past. Returns the sequence number up to which it may lack previously unacknowledged
    /// changes; usually 0.
    pub fn acknowledge(&mut self, upto: u64) -> u64 {
        self.part_bytes_in_flight = 0;
        // An acknowledgement before the last drop may still count past an earlier one.
        let skipped = if self.acked < self.skipped { self.skipped.min(upto) } else { 0 };
        self.acked = self.acked.max(upto.min(self.appended));
        let before = (self.retained_bytes, self.in_flight_bytes);
        while self.retained.front().is_some_and(|first| first.last <= self.acked) {
            self.release_first();
        }
        while self.time_samples.front().is_some_and(|&(upto, _)| upto <= self.acked) {
            self.time_samples.pop_front();
        }
        while let Some(&(last, bytes)) = self.in_flight.front()
            && last <= self.acked
        {
            self.in_flight.pop_front();
            self.in_flight_bytes -= bytes;
        }
        if let Some(window) = &mut self.window {
            window.on_acked((before.0 - self.retained_bytes).max(before.1 - self.in_flight_bytes));
        }
        if let StreamPhase::Resuming { next, .. } = &mut self.phase
            && next.piece < self.pieces_released
        {
            let before = self.retained.front().map_or(self.acked, |first| first.before);
            *next = ResendCursor { piece: self.pieces_released, offset: 0, before };
        }
        skipped
    }

    /// The peer has run anti-entropy with this node since it received a `Resume` at `after`.
    /// Returns whether that closes the gap.
    pub fn on_gap_repaired(&mut self, after: u64) -> bool {
        let closes = self.gap.is_some_and(|at| after >= at);
        if closes {
            self.gap = None;
        }
        closes
    }

    /// Drops a backlog whose oldest change is too old, and samples the time.
    pub fn tick(&mut self, now: MonotonicMs) {
        let oldest = self.time_samples.front().map_or(now, |&(_, at)| at);
        if self.gap.is_none() {
            self.behind_since = oldest;
        }
        // A held backlog says nothing about the link.
        let backlog =
            if self.is_resending() { self.unacked_bytes().max(self.in_flight_bytes) } else { 0 };
        if self.window.as_mut().is_some_and(|window| window.on_tick(now, backlog)) {
            self.drop_backlog();
        }
        if self.phase == StreamPhase::Disconnected
            && self.gap.is_none()
            && now.since(oldest) > self.limits.age_ms_max
        {
            self.drop_backlog();
        }
        if self.appended > self.acked
            && self.time_samples.back().is_none_or(|&(upto, at)| {
                // The further behind the peer is, the coarser the samples may be.
                upto < self.appended && now.since(at) > now.since(oldest) / 32
            })
        {
            self.time_samples.push_back((self.appended, now));
        }
    }

    /// How far the peer is behind.
    pub fn lag(&self, now: MonotonicMs) -> ReplicationLag {
        let oldest = self.time_samples.front().map_or(now, |&(_, at)| at);
        ReplicationLag {
            changes: self.appended - self.acked,
            bytes: self.unacked_bytes(),
            ms: now.since(oldest),
        }
    }

    /// The age of the oldest change that the peer may lack, as of the last tick. Unlike the lag, it
    /// keeps growing until a gap is repaired.
    pub fn staleness_ms(&self, now: MonotonicMs) -> u64 {
        if self.has_gap() { now.since(self.behind_since) } else { self.lag(now).ms }
    }

    /// Takes what to send now. The resent part costs at most `allowance`, but one change always
    /// fits. Whatever was taken before counts as sent.
    pub fn take(&mut self, allowance: usize, out: &mut SendBuffers) {
        out.clear();
        self.resend(allowance, out);
        if self.phase == StreamPhase::Live {
            self.close_open();
            self.ready_bytes = 0;
            for piece in mem::take(&mut self.ready) {
                out.push(self.frames_of(&piece));
                self.retain_piece(piece);
            }
        }
        out.extend(self.next_part());
        self.sending = out.iter().map(Bytes::len).sum();
    }

    /// What is sent for a piece that goes out for the first time.
    fn frames_of(&mut self, piece: &StreamPiece) -> Bytes {
        let is_in_parts =
            piece.is_large && decode_rep(&piece.bytes).is_some_and(|(_, record)| !is_txn(record));
        if is_in_parts { self.begin_parts(piece) } else { piece.bytes.clone() }
    }

    /// Returns the placeholder for a large change, and queues its record to be sent in parts.
    fn begin_parts(&mut self, piece: &StreamPiece) -> Bytes {
        let (vnode, record) = decode_rep(&piece.bytes).expect("a long piece is a change");
        self.parts.push_back(piece.bytes.slice_ref(record));
        self.part_bytes += record.len();
        let mut frame = BytesMut::new();
        // A frame's size fits in 32 bits, so the record's does too.
        Message::RepDeferred { vnode, size: record.len() as u32 }.encode(&mut frame);
        frame.freeze()
    }

    fn next_part(&mut self) -> Option<Bytes> {
        if self.part_bytes_in_flight >= RESUME_WINDOW_BYTES {
            // Otherwise new frames would queue behind the parts in the kernel's buffers.
            return None;
        }
        let rest = self.parts.front_mut()?;
        let bytes = rest.split_to(rest.len().min(CHUNK_SIZE));
        self.part_bytes -= bytes.len();
        self.part_bytes_in_flight += bytes.len();
        if rest.is_empty() {
            self.parts.pop_front();
        }
        let mut frame = BytesMut::new();
        Message::RepPart { bytes: &bytes }.encode(&mut frame);
        Some(frame.freeze())
    }

    /// The last unacknowledged change resent on this link (0 if none), and the total cost of
    /// everything ever resent.
    pub(crate) fn resent(&self) -> (u64, u64) {
        (self.in_flight.back().map_or(0, |&(last, _)| last), self.resent)
    }

    /// Whether a larger allowance would release more data at once.
    pub(crate) fn waits_for_allowance(&self) -> bool {
        self.is_resending() && self.in_flight_bytes < self.window_bytes()
    }

    fn is_resending(&self) -> bool {
        matches!(self.phase, StreamPhase::Resuming { next, .. } if !self.is_held_after(next.before))
    }

    fn resend(&mut self, allowance: usize, out: &mut SendBuffers) {
        if !self.control_frames.is_empty() {
            out.push(self.control_frames.split().freeze());
        }
        let StreamPhase::Resuming { mut next, peer_seq } = self.phase else { return };
        let window_left = self.window_bytes().saturating_sub(self.in_flight_bytes);
        let limit = CHUNK_SIZE.min(window_left);
        let (mut resend, mut spent) = (BytesMut::new(), 0);
        let mut has_room = limit > 0 && allowance > 0 && !self.is_held_after(next.before);
        while has_room && self.ensure_piece(next.piece) {
            let piece = &self.retained[(next.piece - self.pieces_released) as usize];
            let mut rest = &piece.bytes[next.offset..];
            for frame in FrameIter::new(&mut rest).filter(|frame| is_rep(frame)) {
                next.before += 1;
                if next.before > peer_seq {
                    resend.extend_from_slice(frame);
                    spent += rate_control::cost(1, frame.len());
                }
                has_room =
                    resend.len() < limit && spent < allowance && !self.is_held_after(next.before);
                if !has_room {
                    break;
                }
            }
            next.offset = piece.bytes.len() - rest.len();
            if rest.is_empty() {
                next = ResendCursor { piece: next.piece + 1, offset: 0, before: piece.last };
            }
        }
        self.phase = StreamPhase::Resuming { next, peer_seq };
        if !resend.is_empty() {
            self.in_flight_bytes += resend.len();
            self.in_flight.push_back((next.before, resend.len()));
            self.resent += spent as u64;
            out.push(resend.freeze());
        }
        let at_end = (next.piece - self.pieces_released) as usize == self.retained.len();
        if at_end && self.open.is_empty() {
            self.send_caught_up();
        }
    }

    /// Whether this piece exists, closing the open chunk to create it if necessary.
    fn ensure_piece(&mut self, piece: u64) -> bool {
        let index = (piece - self.pieces_released) as usize;
        if index == self.retained.len() {
            self.close_open();
        }
        index < self.retained.len()
    }
}

#[cfg(test)]
mod tests;
