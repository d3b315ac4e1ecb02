//! One batch of a connection's input: what is whole in it is scanned ahead, and run.
//!
//! ```text
//!  input: | GET a | SET b … | GET c | GE        nothing is awaited here
//!         └─ scanned together ──────┘
//!         └─ run ──┘ └ why the rest is not: Pause
//! ```

use std::sync::atomic::Ordering;

use bytes::{Buf, BytesMut};
use smallvec::SmallVec;
use tracing::warn;

use crate::base::id::Slot;
use crate::command::row::flags::Flag;
use crate::command::table::resolve;
use crate::resp::reply::Reply;
use crate::resp::scanner::{Limits, ProtocolError, Scanner};
use crate::ring::database::{Database, Stored};

use super::Server;
use super::session::Session;
use super::subscribers::speaks;
use super::window::Expected;

/// Requests that are scanned before the first of them is run.
const LOOK_AHEAD: usize = 16;

/// Replies beyond this many bytes are written before the batch goes on: it bounds what one
/// client's pipeline may hold in memory.
pub(super) const WRITE_EARLY: usize = 256 << 10;

/// Why a batch stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Pause {
    /// All complete requests were run.
    Drained,
    /// Input has come that was not looked at.
    Fresh,
    /// Replies are to be written before more is run.
    Write,
    /// A link to another node has too much to send for a request of that size.
    Jammed(usize),
    /// Enough is under way: some replies must come before more is run.
    Full,
    /// All earlier replies must come before more is run.
    Settle,
    /// The last request may wait for long.
    Blocked,
    /// CLIENT PAUSE.
    Held,
    /// The connection closes.
    Close,
}

/// The arguments of one request, in the connection's input.
pub(super) type Arguments<'b> = SmallVec<[&'b [u8]; 8]>;

/// Whether two names, of commands or keys, are the same bytes. Most are too short to pay for a call.
#[inline]
pub(super) fn is_same(one: &[u8], other: &[u8]) -> bool {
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

/// The next requests of a batch, scanned before the first of them is run, so that the memory
/// they touch is fetched together.
struct Ahead<'b> {
    /// Arguments, and the bytes from the end of the request before.
    requests: SmallVec<[(Arguments<'b>, usize); LOOK_AHEAD]>,
    /// Bytes of blank lines behind the last request.
    blank: usize,
}

/// How the scan of the next requests ended.
enum End {
    /// Enough for now.
    More,
    /// One inline request of so many bytes, behind the blank ones.
    Inline(usize),
    /// The rest is no whole request.
    Partial,
    Error(ProtocolError),
}

impl<'b> Ahead<'b> {
    fn new() -> Ahead<'b> {
        Ahead { requests: SmallVec::new(), blank: 0 }
    }

    fn scan(
        &mut self,
        input: &'b [u8],
        scanner: &mut Scanner,
        limits: &Limits,
        most: usize,
    ) -> End {
        let mut at = 0;
        while self.requests.len() < most {
            let rest = &input[at..];
            match scanner.scan(rest, limits) {
                // A blank line or an empty array: nothing is asked, nothing answered.
                Ok(Some(length)) if scanner.arguments().is_empty() => {
                    self.blank += length;
                    at += length;
                }
                Ok(Some(length)) => {
                    // Inline arguments lie in the scanner, which must not scan on before they
                    // are used.
                    if rest.first() != Some(&b'*') {
                        if self.requests.is_empty() {
                            return End::Inline(length);
                        }
                        *scanner = Scanner::new();
                        return End::More;
                    }
                    at += length;
                    let length = length + std::mem::take(&mut self.blank);
                    self.requests.push((SmallVec::new(), length));
                    let (args, _) = self.requests.last_mut().expect("pushed above");
                    args.extend(scanner.arguments().ranges().map(|range| &rest[range]));
                }
                Ok(None) => return End::Partial,
                Err(error) => return End::Error(error),
            }
        }
        End::More
    }

    /// Whether these are several that seem to write, by the first and the last.
    fn writes(&self) -> bool {
        let writes = |args: &[&[u8]]| resolve(args).is_ok_and(|spec| spec.flags.has(Flag::Write));
        matches!(&self.requests[..], [(first, _), .., (last, _)] if writes(first) || writes(last))
    }

    /// The first argument of each request, where most have their key; nothing if there is none.
    fn keys(&self) -> impl Iterator<Item = &'b [u8]> {
        self.requests.iter().map(|(args, _)| args.get(1).copied().unwrap_or_default())
    }
}

impl Session {
    /// Runs every complete request of `input`; nothing is awaited.
    pub(super) fn run_batch(
        &mut self,
        server: &Server,
        input: &mut BytesMut,
        scanner: &mut Scanner,
        out: &mut Reply,
    ) -> Pause {
        let generation = server.generation.load(Ordering::Acquire);
        if generation != self.generation {
            self.generation = generation;
            self.settings = server.settings();
            self.replies.set_closes_if_lost(self.settings.uncertain_closes);
        }
        server.node.requests.begin(&mut self.batch);
        self.begin_measuring();
        self.held = server.pauses.held();
        // Replies that the client has not fetched yet do not count against what it asks now.
        self.write_at = out.bytes.len() + WRITE_EARLY;
        let (mut consumed, mut requests) = (0, 0);
        let pause = loop {
            let mut ahead = Ahead::new();
            let end = ahead.scan(&input[consumed..], scanner, &self.limits(), self.look_ahead());
            let (slots, mut is_direct) = match ahead.requests.is_empty() {
                true => (SmallVec::new(), false),
                false => {
                    (self.approach(server, ahead.keys(), ahead.writes()), self.is_direct(server))
                }
            };
            let mut may_convoy = !is_direct;
            let mut stopped = None;
            let mut left = &ahead.requests[..];
            while let [(args, _), ..] = left {
                let at = ahead.requests.len() - left.len();
                let mut run = match is_direct {
                    true => self.answer_directly(server, left, &slots[at..], out),
                    false => 0,
                };
                if run == 0 {
                    stopped = self.must_pause(server, args, out);
                    if stopped.is_some() {
                        break;
                    }
                    run = self.dispatch_row(server, left, &slots[at..], out);
                }
                if run == 0 && may_convoy {
                    run = self.dispatch_convoy(server, left, &slots[at..], out);
                    // What stands against one mostly stands against the next, too.
                    may_convoy = run > 0;
                }
                if run == 0 {
                    self.dispatch(server, args, Some(slots[at]), out);
                    self.weigh(left[0].1);
                    is_direct = self.is_direct(server);
                    may_convoy &= !is_direct;
                    run = 1;
                }
                let next = left.get(run).map(|(next, _)| &next[..]);
                self.measure(server, args, run, next);
                requests += run as u64;
                consumed += left[..run].iter().map(|(_, length)| length).sum::<usize>();
                left = &left[run..];
            }
            if stopped.is_none() && self.closing {
                stopped = Some(Pause::Close);
            }
            if stopped.is_none() && self.blocked.is_some() {
                stopped = Some(Pause::Blocked);
            }
            if stopped.is_none() {
                consumed += ahead.blank;
            }
            match end {
                _ if stopped.is_some() => {}
                End::More => {}
                End::Inline(length) => {
                    let rest = &input[consumed..];
                    let mut args: SmallVec<[&[u8]; 8]> = SmallVec::new();
                    scanner.arguments().fill(rest, &mut args);
                    stopped = self.must_pause(server, &args, out);
                    if stopped.is_none() {
                        self.dispatch(server, &args, None, out);
                        let is_repeated = rest[length..].starts_with(&rest[..length]);
                        self.measure(server, &args, 1, is_repeated.then_some(&args));
                        self.weigh(length);
                        requests += 1;
                        consumed += length;
                        continue;
                    }
                }
                End::Partial => break Pause::Drained,
                End::Error(error) => {
                    let mark = out.bytes.len();
                    error.reply(out);
                    self.place(out, mark);
                    break Pause::Close;
                }
            }
            if let Some(pause) = stopped {
                // What was scanned and not run is scanned again.
                *scanner = Scanner::new();
                break pause;
            }
        };
        input.advance(consumed);
        self.end_measuring(server);
        debug_assert!(self.pending > 0 || self.order.is_empty(), "what is done is not waited for");
        if requests > 0 {
            self.client.active.store(self.batch.now().0, Ordering::Relaxed);
            self.client.requests.fetch_add(requests, Ordering::Relaxed);
            self.show(self.last);
            server.node.metrics().total_commands_processed.add(requests);
        }
        self.client.input.store(input.len() as u64, Ordering::Relaxed);
        self.client.room.store((input.capacity() - input.len()) as u64, Ordering::Relaxed);
        pause
    }

    /// Fetches what requests for these keys will touch; the keys' slots.
    fn approach<'a>(
        &self,
        server: &Server,
        keys: impl Iterator<Item = &'a [u8]>,
        writes: bool,
    ) -> SmallVec<[Slot; 32]> {
        if self.database == Database::FIRST {
            return server.node.requests.approach(keys, writes);
        }
        // A key and what it is stored under lie in one slot.
        let stored: SmallVec<[Stored; 1]> = keys.map(|key| self.database.stored(key)).collect();
        server.node.requests.approach(stored.iter().map(|key| &key[..]), writes)
    }

    /// Whether the client has sent more than may wait; the log says so.
    pub(super) fn has_sent_too_much(&self, input: usize) -> bool {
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

    /// The last request had so many bytes.
    fn weigh(&mut self, size: usize) {
        if self.pending > 0 {
            self.window.weigh(size);
        }
    }

    /// Shows others the name of the last command. Most of the time it is that of the one before.
    pub(super) fn show(&mut self, command: &'static str) {
        if !std::ptr::eq(self.shown, command) {
            self.shown = command;
            self.client.words.lock().command = command;
        }
    }

    /// How many requests to scan before the first is run. The limits change with AUTH.
    fn look_ahead(&self) -> usize {
        if self.is_admitted() { LOOK_AHEAD } else { 1 }
    }

    /// Why the next request may not be run yet.
    fn must_pause(&mut self, server: &Server, args: &[&[u8]], out: &Reply) -> Option<Pause> {
        if self.closing {
            return Some(Pause::Close);
        }
        if self.blocked.is_some() {
            return Some(Pause::Blocked);
        }
        if self.held.is_some_and(|held| held.holds(args)) {
            return Some(Pause::Held);
        }
        if out.bytes.len() >= self.write_at {
            return Some(Pause::Write);
        }
        if self.window.is_full() {
            return Some(Pause::Full);
        }
        let size = args.iter().map(|arg| arg.len()).sum();
        if server.node.links.is_jammed(size) {
            return Some(Pause::Jammed(size));
        }
        if self.conflicts(server, args) {
            return Some(Pause::Settle);
        }
        if self.must_hear(server, args) {
            return Some(Pause::Settle);
        }
        if self.may_speak && speaks(args) {
            return Some(Pause::Settle);
        }
        if self.speaks_afar && server.node.links.is_jammed(usize::MAX) {
            // It need not wait for replies, so nothing else would slow it down.
            return Some(Pause::Jammed(usize::MAX));
        }
        None
    }

    /// Puts what was written to `out` since `mark` where its turn is.
    pub(super) fn place(&mut self, out: &mut Reply, mark: usize) {
        if self.pending > 0 && out.bytes.len() > mark {
            self.replies.push(&out.bytes[mark..]);
            self.pending += 1;
            self.window.enter(Expected::Known);
            self.window.weigh(out.bytes.len() - mark);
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
