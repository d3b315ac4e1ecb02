//! Pipelining: scans the complete requests in a connection's input ahead, and runs them as one
//! batch without awaiting anything.
//!
//! ```text
//!  input: | GET a | SET b … | GET c | GE
//!         └─ scanned together ──────┘
//!         └─ run ──┘ └ the rest waits, for a stop reason
//! ```

use std::sync::atomic::Ordering;

use bytes::{Buf, BytesMut};
use smallvec::SmallVec;
use tracing::warn;

use crate::base::id::{Slot, VnodeId};
use crate::command::spec::flags::Flag;
use crate::command::table::resolve;
use crate::resp::reply::Reply;
use crate::resp::scanner::{ProtocolError, RequestLimits, RequestScanner};
use crate::ring::database::{Database, StoredKey};

use super::Session;
use super::flow_control::ExpectedReply;
use super::subscriptions::is_publish;
use crate::server::Server;
use crate::server::client_pause::PauseMode;

/// Requests that are scanned before the first of them is run.
const LOOK_AHEAD: usize = 16;

/// With more than this many bytes of replies, the batch stops to write them. This bounds the memory
/// of one client's pipeline.
pub(in crate::server) const WRITE_EARLY: usize = 256 << 10;

/// Why a batch stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::server) enum StopReason {
    /// All complete requests were run.
    Drained,
    /// Input has arrived that has not been scanned.
    NewInput,
    /// Replies must be written first.
    FlushReplies,
    /// A peer link has too much queued to take a request of this size.
    Backpressure(usize),
    /// The flow control window is full: some replies must arrive first.
    WindowFull,
    /// All earlier replies must arrive first.
    AwaitReplies,
    /// The last request is a blocking command that is waiting.
    Blocked,
    /// CLIENT PAUSE.
    ClientPause,
    /// The connection closes.
    Close,
}

/// The arguments of one request, borrowed from the connection's input.
pub(in crate::server) type Arguments<'b> = SmallVec<[&'b [u8]; 8]>;

/// Compares two command names or keys. Most are too short to be worth a call to `memcmp`.
#[inline]
pub(in crate::server) fn is_same(one: &[u8], other: &[u8]) -> bool {
    match one.len() {
        length if length != other.len() => false,
        0..4 => one.iter().zip(other).all(|(one, other)| one == other),
        4..=8 => {
            one.first_chunk::<4>() == other.first_chunk()
                && one.last_chunk::<4>() == other.last_chunk()
        }
        _ => one == other,
    }
}

/// The next requests of a batch, scanned before the first of them runs so that their memory can be
/// prefetched together.
struct LookAhead<'b> {
    /// Each request's arguments, and its length from the end of the previous request.
    requests: SmallVec<[(Arguments<'b>, usize); LOOK_AHEAD]>,
    /// Bytes of blank lines after the last request.
    blank: usize,
}

/// How the scan of the next requests ended.
enum ScanEnd {
    /// The look-ahead has stopped, but more input may follow.
    More,
    /// One inline request of this length, after the blank lines.
    Inline(usize),
    /// The rest is an incomplete request.
    Partial,
    Error(ProtocolError),
}

impl<'b> LookAhead<'b> {
    fn new() -> LookAhead<'b> {
        LookAhead { requests: SmallVec::new(), blank: 0 }
    }

    fn scan(
        &mut self,
        input: &'b [u8],
        scanner: &mut RequestScanner,
        limits: &RequestLimits,
        most: usize,
    ) -> ScanEnd {
        let mut at = 0;
        while self.requests.len() < most {
            let rest = &input[at..];
            match scanner.scan(rest, limits) {
                // A blank line or an empty array gets no reply.
                Ok(Some(length)) if scanner.arguments().is_empty() => {
                    self.blank += length;
                    at += length;
                }
                Ok(Some(length)) => {
                    // Inline arguments live in the scanner, which must not advance before they are
                    // used.
                    if rest.first() != Some(&b'*') {
                        if self.requests.is_empty() {
                            return ScanEnd::Inline(length);
                        }
                        *scanner = RequestScanner::new();
                        return ScanEnd::More;
                    }
                    at += length;
                    let length = length + std::mem::take(&mut self.blank);
                    self.requests.push((SmallVec::new(), length));
                    let (args, _) = self.requests.last_mut().expect("pushed above");
                    args.extend(scanner.arguments().ranges().map(|range| &rest[range]));
                }
                Ok(None) => return ScanEnd::Partial,
                Err(error) => return ScanEnd::Error(error),
            }
        }
        ScanEnd::More
    }

    /// Whether there are several requests and the first or the last one writes.
    fn writes(&self) -> bool {
        let writes = |args: &[&[u8]]| resolve(args).is_ok_and(|spec| spec.flags.has(Flag::Write));
        matches!(&self.requests[..], [(first, _), .., (last, _)] if writes(first) || writes(last))
    }

    /// The first argument of each request, which is usually its key; empty if there is none.
    fn keys(&self) -> impl Iterator<Item = &'b [u8]> {
        self.requests.iter().map(|(args, _)| args.get(1).copied().unwrap_or_default())
    }
}

impl Session {
    /// Runs every complete request of `input`; nothing is awaited.
    pub(in crate::server) fn run_batch(
        &mut self,
        server: &Server,
        input: &mut BytesMut,
        scanner: &mut RequestScanner,
        out: &mut Reply,
    ) -> StopReason {
        let generation = server.settings_generation.load(Ordering::Acquire);
        if generation != self.settings_generation {
            self.settings_generation = generation;
            self.settings = server.settings();
            self.replies.set_closes_if_lost(self.settings.uncertain_closes);
        }
        server.node.executor.begin(&mut self.batch);
        self.begin_measuring();
        self.pause_mode = server.pauses.mode();
        // Replies still unwritten from earlier batches do not count against this one.
        self.write_at = out.bytes.len() + WRITE_EARLY;
        let (mut consumed, mut requests) = (0, 0);
        let reason = loop {
            let mut ahead = LookAhead::new();
            let end = ahead.scan(&input[consumed..], scanner, &self.limits(), self.look_ahead());
            let slots = match ahead.requests.is_empty() {
                true => SmallVec::new(),
                false => self.prefetch(server, ahead.keys(), ahead.writes()),
            };
            let is_single_node = server.node.executor.is_single_node();
            let (mut permit, mut may_group) = (None, !is_single_node);
            let mut stopped = None;
            let mut left = &ahead.requests[..];
            while let [(args, _), ..] = left {
                let at = ahead.requests.len() - left.len();
                let mut run = match is_single_node && self.pending == 0 {
                    true => self.dispatch_single_node(server, &mut permit, left, &slots[at..], out),
                    false => 0,
                };
                if run == 0 {
                    stopped = self.stop_reason(server, args, out);
                    if stopped.is_some() {
                        break;
                    }
                    run = match server.node.executor.groups.contains(VnodeId(0)) {
                        true => self.dispatch_leader_run(server, left, &slots[at..], out),
                        false => self.dispatch_same_key(server, left, &slots[at..], out),
                    };
                }
                if run == 0 && may_group {
                    let next = (left, &input[consumed..]);
                    match self.dispatch_write_group(server, next, &slots[at..], out) {
                        Ok(count) => run = count,
                        Err(reason) => {
                            stopped = Some(reason);
                            break;
                        }
                    }
                    // If one write group is not possible, the next one rarely is.
                    may_group = run > 0;
                }
                if run == 0 {
                    self.dispatch(server, args, Some(slots[at]), out);
                    self.account(left[0].1);
                    permit = None;
                    run = 1;
                }
                let next = left.get(run).map(|(next, _)| &next[..]);
                self.measure(server, args, run, next);
                self.prechecked.advance(run);
                requests += run as u64;
                consumed += left[..run].iter().map(|(_, length)| length).sum::<usize>();
                left = &left[run..];
            }
            if stopped.is_none() && self.closing {
                stopped = Some(StopReason::Close);
            }
            if stopped.is_none() && self.blocked.is_some() {
                stopped = Some(StopReason::Blocked);
            }
            if stopped.is_none() {
                consumed += ahead.blank;
            }
            match end {
                _ if stopped.is_some() => {}
                ScanEnd::More => {}
                ScanEnd::Inline(length) => {
                    let rest = &input[consumed..];
                    let mut args: SmallVec<[&[u8]; 8]> = SmallVec::new();
                    scanner.arguments().fill(rest, &mut args);
                    stopped = self.stop_reason(server, &args, out);
                    if stopped.is_none() {
                        self.dispatch(server, &args, None, out);
                        let is_repeated = rest[length..].starts_with(&rest[..length]);
                        self.measure(server, &args, 1, is_repeated.then_some(&args));
                        self.account(length);
                        requests += 1;
                        consumed += length;
                        continue;
                    }
                }
                ScanEnd::Partial => break StopReason::Drained,
                ScanEnd::Error(error) => {
                    let mark = out.bytes.len();
                    error.reply(out);
                    self.queue_reply(out, mark);
                    break StopReason::Close;
                }
            }
            if let Some(reason) = stopped {
                // Requests that were scanned but not run are scanned again.
                *scanner = RequestScanner::new();
                break reason;
            }
        };
        input.advance(consumed);
        self.end_measuring(server);
        debug_assert!(
            self.pending > 0 || self.order.is_empty(),
            "no request is ordered without a pending reply"
        );
        if requests > 0 {
            self.client.last_active_ms.store(self.batch.now().0, Ordering::Relaxed);
            self.client.requests.fetch_add(requests, Ordering::Relaxed);
            self.set_last_command(self.last_command);
            server.node.metrics().total_commands_processed.add(requests);
        }
        self.client.input.store(input.len() as u64, Ordering::Relaxed);
        self.client.input_free.store((input.capacity() - input.len()) as u64, Ordering::Relaxed);
        reason
    }

    /// Prefetches the memory for these keys, and returns their slots.
    fn prefetch<'a>(
        &self,
        server: &Server,
        keys: impl Iterator<Item = &'a [u8]>,
        writes: bool,
    ) -> SmallVec<[Slot; 32]> {
        if self.database == Database::FIRST {
            return server.node.executor.prefetch(keys, writes);
        }
        // A key and its stored name have the same slot.
        let stored: SmallVec<[StoredKey; 1]> = keys.map(|key| self.database.stored(key)).collect();
        server.node.executor.prefetch(stored.iter().map(|key| &key[..]), writes)
    }

    /// Whether `input` exceeds `client-query-buffer-limit`. Logs a warning if so.
    pub(in crate::server) fn exceeds_query_buffer(&self, input: usize) -> bool {
        let limit = self.settings.client_query_buffer_limit;
        if input > limit {
            warn!(
                client = self.client.id,
                bytes = input,
                limit,
                "input over the limit: client-query-buffer-limit"
            );
        }
        input > limit
    }

    /// Charges the last request's size to the flow control window.
    fn account(&mut self, size: usize) {
        if self.pending > 0 {
            self.window.account(size);
        }
    }

    /// Publishes the last command's name for CLIENT LIST. It is usually unchanged.
    pub(in crate::server) fn set_last_command(&mut self, command: &'static str) {
        if !std::ptr::eq(self.published_command, command) {
            self.published_command = command;
            self.client.attributes.lock().command = command;
        }
    }

    /// How many requests to scan before the first is run. The limits change with AUTH.
    fn look_ahead(&self) -> usize {
        if self.is_authenticated() { LOOK_AHEAD } else { 1 }
    }

    /// Why the next request cannot run yet, if there is a reason.
    fn stop_reason(&mut self, server: &Server, args: &[&[u8]], out: &Reply) -> Option<StopReason> {
        if self.closing {
            return Some(StopReason::Close);
        }
        if self.blocked.is_some() {
            return Some(StopReason::Blocked);
        }
        if self.pause_mode == Some(PauseMode::All) && self.is_paused(server, PauseMode::All, args) {
            return Some(StopReason::ClientPause);
        }
        if out.bytes.len() >= self.write_at {
            return Some(StopReason::FlushReplies);
        }
        if self.window.is_full() {
            return Some(StopReason::WindowFull);
        }
        let size = args.iter().map(|arg| arg.len()).sum();
        if server.node.replication.has_backpressure(size) {
            return Some(StopReason::Backpressure(size));
        }
        if self.conflicts(server, args) {
            return Some(StopReason::AwaitReplies);
        }
        if self.must_fetch(server, args) {
            return Some(StopReason::AwaitReplies);
        }
        // After the fetch, because the flags of a script say whether it may write.
        if self.pause_mode.is_some_and(|mode| self.is_paused(server, mode, args)) {
            return Some(StopReason::ClientPause);
        }
        if self.may_publish && is_publish(args) {
            return Some(StopReason::AwaitReplies);
        }
        if self.publishes_remotely && server.node.replication.has_backpressure(usize::MAX) {
            // A publisher does not wait for replies, so nothing else would slow it down.
            return Some(StopReason::Backpressure(usize::MAX));
        }
        None
    }

    /// Moves the reply written to `out` since `mark` into the reply queue, if earlier replies are
    /// pending.
    pub(in crate::server) fn queue_reply(&mut self, out: &mut Reply, mark: usize) {
        if self.pending > 0 && out.bytes.len() > mark {
            self.replies.push(&out.bytes[mark..]);
            self.pending += 1;
            self.window.add(ExpectedReply::Ready);
            self.window.account(out.bytes.len() - mark);
            out.bytes.truncate(mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_differ_by_any_byte_or_by_their_length() {
        for length in 0..20 {
            let name = vec![b'a'; length];
            assert!(is_same(&name, &name.clone()));
            assert!(!is_same(&name, &vec![b'a'; length + 1]));
            for at in 0..length {
                let mut other = name.clone();
                other[at] = b'b';
                assert!(!is_same(&name, &other), "{at} of {length}");
            }
        }
    }
}
