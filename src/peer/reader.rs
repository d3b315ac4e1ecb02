//! The receiving half of a link: reads all available bytes and delivers complete envelopes.
//!
//! The reader also runs the link's keepalive: it requests a ping when nothing was sent for a while,
//! and closes the link when nothing arrives for too long. Idle time counts only while the reader is
//! waiting, so a slow handler does not close its own link.

use std::mem;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::AsyncReadExt;

use kvorum_base::id::NodeId;
use kvorum_net::stream::StreamReader;
use kvorum_runtime::host::is_free_of_faults;
use kvorum_runtime::task::yield_now;
use kvorum_runtime::time::{Instant, Ticker};

use super::counters::PeerCounters;
use super::frame::{self, MessageBatch};
use super::inbox::{PeerHandler, PersistFuture};
use super::message::Message;
use super::outbox::Outbox;
use super::state::DownReason;

/// Initial size of the read buffer: a busy link's batch fits in one read.
const BUFFER_SIZE: usize = 256 << 10;

/// Minimum free space for a read.
const READ_SIZE_MIN: usize = 64 << 10;

/// A buffer that has grown beyond this size is freed after its next delivery.
const RETAINED_SIZE_MAX: usize = 4 << 20;

/// So many frames take milliseconds. A read aims at no more, and clients are served after them.
const FRAMES_PER_TURN: u64 = 512;

/// The receiving half of one link.
pub struct LinkReadHalf<'a> {
    /// The other end.
    pub peer: NodeId,
    /// The handler for received messages.
    pub inbox: &'a dyn PeerHandler,
    /// The link's outbox: it takes the replies to pings and signals when to stop.
    pub outbox: &'a Outbox,
    /// The peer's statistics.
    pub counters: &'a PeerCounters,
    /// Maximum frame size to accept.
    pub frame_size_max: usize,
    /// Send a ping after this long without sending.
    pub ping_interval: Duration,
    /// Close the link after this long without receiving.
    pub idle_timeout: Duration,
}

impl LinkReadHalf<'_> {
    /// Reads until the link is down, and returns the reason.
    pub async fn read_all(self, socket: &mut StreamReader) -> DownReason {
        let started_at = Instant::now();
        let mut buffer = BytesMut::with_capacity(BUFFER_SIZE);
        let mut stream_seq = 0;
        let mut idle = IdleTracker::new(self.counters);
        let mut tick = Ticker::new(self.ping_interval);
        let closed = self.outbox.wait_for_close();
        tokio::pin!(closed);
        let (mut read_max, mut frames_in_turn) = (READ_SIZE_MIN, 0);
        loop {
            let mut space = (&mut buffer).limit(read_max);
            let read = tokio::select! {
                biased;
                () = &mut closed => return self.outbox.close_reason().unwrap_or(DownReason::ClosedLocally),
                _ = tick.tick() => {
                    let silence = self.ping_interval * idle.silent_ticks(self.counters);
                    if silence > self.idle_timeout && !is_free_of_faults() {
                        return DownReason::IdleTimeout;
                    }
                    if idle.sent_nothing(self.counters) {
                        self.outbox.ping(started_at.elapsed().as_micros() as u64);
                    }
                    continue;
                }
                read = socket.read_buf(&mut space) => read,
            };
            let size = match read {
                Ok(0) => return DownReason::Closed,
                Ok(size) => size,
                Err(error) => return DownReason::Broken(error.kind()),
            };
            self.count_read(size);
            let frames_before = self.counters.frames_in.read();
            match self.deliver(&mut buffer, stream_seq, started_at) {
                Ok(DeliveryOutcome { stream_seq: upto, persist, close_reason }) => {
                    stream_seq = upto;
                    if let Some(persist) = persist {
                        persist.await;
                    }
                    if let Some(close_reason) = close_reason {
                        return close_reason;
                    }
                }
                Err(reason) => return reason,
            }
            let frames = self.counters.frames_in.read() - frames_before;
            read_max = next_read_size(size, frames);
            frames_in_turn += frames;
            if frames_in_turn >= FRAMES_PER_TURN {
                frames_in_turn = 0;
                yield_now().await;
            }
        }
    }

    fn count_read(&self, bytes: usize) {
        self.counters.reads.add(1);
        self.counters.bytes_in.add(bytes as u64);
    }

    /// Delivers the complete envelopes and reserves space for the rest.
    fn deliver(
        &self,
        buffer: &mut BytesMut,
        stream_seq: u64,
        started_at: Instant,
    ) -> Result<DeliveryOutcome, DownReason> {
        let found = frame::scan(buffer, self.frame_size_max).map_err(DownReason::Malformed)?;
        if found.complete == 0 {
            if buffer.len() > BUFFER_SIZE {
                self.inbox.on_partial_frame(self.peer);
            }
            reserve_for_read(buffer, found.missing);
            return Ok(DeliveryOutcome { stream_seq, persist: None, close_reason: None });
        }
        let mut batch = MessageBatch::from_envelopes(
            &buffer[..found.complete],
            stream_seq,
            self.frame_size_max,
        );
        let persist = self.inbox.on_messages(self.peer, &mut batch);
        // Count the messages that the handler left too, or the two ends' sequence numbers would
        // diverge.
        batch.by_ref().for_each(drop);
        self.counters.frames_in.add(batch.count);
        if let Some(close_reason) = batch.error {
            let close_reason = Some(DownReason::Malformed(close_reason));
            return Ok(DeliveryOutcome { stream_seq, persist, close_reason });
        }
        if let Some(sent_at_us) = batch.pong
            && let Some(took_us) = (started_at.elapsed().as_micros() as u64).checked_sub(sent_at_us)
        {
            self.counters.round_trip_us.set(took_us);
        }
        let (ping, stream_seq, goodbye) = (batch.ping, batch.stream_seq(), batch.goodbye);
        if let Some(sent_at_us) = ping {
            // A closed or full outbox cannot send the pong, which is the lesser problem.
            let _ = self.outbox.send(&Message::Pong { sent_at_us });
        }
        consume(buffer, found.complete);
        reserve_for_read(buffer, found.missing);
        Ok(DeliveryOutcome {
            stream_seq,
            persist,
            close_reason: goodbye.then_some(DownReason::Goodbye),
        })
    }
}

/// How much to read after `size` bytes have completed so many `frames`.
fn next_read_size(size: usize, frames: u64) -> usize {
    let turn_size = (size as u64 * FRAMES_PER_TURN / frames.max(1)) as usize;
    (2 * size).clamp(READ_SIZE_MIN, BUFFER_SIZE).min(turn_size.max(READ_SIZE_MIN / 4))
}

/// The outcome of delivering one read.
struct DeliveryOutcome {
    /// The stream sequence number of the last change delivered.
    stream_seq: u64,
    /// Must complete before the reader continues.
    persist: Option<PersistFuture>,
    /// Why the link closes after that, if it does.
    close_reason: Option<DownReason>,
}

fn consume(buffer: &mut BytesMut, whole: usize) {
    if buffer.capacity() > RETAINED_SIZE_MAX {
        let large = mem::replace(buffer, BytesMut::with_capacity(BUFFER_SIZE));
        buffer.extend_from_slice(&large[whole..]);
    } else if whole < buffer.len() {
        buffer.advance(whole);
    } else {
        buffer.clear();
    }
}

/// Reserves space for a read: the missing bytes, but no more than are already buffered, so that a
/// declared size alone allocates nothing.
fn reserve_for_read(buffer: &mut BytesMut, missing: usize) {
    buffer.reserve(missing.min(buffer.len()).max(READ_SIZE_MIN));
}

/// The byte counts at the last tick, for idle detection.
struct IdleTracker {
    bytes_in: u64,
    bytes_out: u64,
    busy_reports: u64,
    /// Consecutive ticks without received data. Counted rather than timed, so that a process that
    /// was paused reads pending data before it times out.
    silent: u32,
}

impl IdleTracker {
    fn new(counters: &PeerCounters) -> IdleTracker {
        let (bytes_in, bytes_out) = (counters.bytes_in.read(), counters.bytes_out.read());
        IdleTracker { bytes_in, bytes_out, busy_reports: 0, silent: 0 }
    }

    /// The number of consecutive idle ticks, including this one.
    fn silent_ticks(&mut self, counters: &PeerCounters) -> u32 {
        let before = mem::replace(&mut self.bytes_in, counters.bytes_in.read());
        let reports = mem::replace(&mut self.busy_reports, counters.busy_reports.read());
        let is_silent = before == self.bytes_in && reports == self.busy_reports;
        self.silent = if is_silent { self.silent + 1 } else { 0 };
        self.silent
    }

    fn sent_nothing(&mut self, counters: &PeerCounters) -> bool {
        let before = mem::replace(&mut self.bytes_out, counters.bytes_out.read());
        before == self.bytes_out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_grows_with_received_bytes_not_declared_size() {
        let mut buffer = BytesMut::with_capacity(BUFFER_SIZE);
        buffer.extend_from_slice(&[0; 100]);
        reserve_for_read(&mut buffer, 700 << 20);
        assert!(buffer.capacity() <= 2 * BUFFER_SIZE);
        buffer.resize(1 << 20, 0);
        reserve_for_read(&mut buffer, 700 << 20);
        assert!(buffer.capacity() >= 2 << 20);
        assert!(buffer.capacity() <= 4 << 20);
    }

    #[test]
    fn silence_does_not_count_while_the_peer_reports_that_it_is_busy() {
        let counters = PeerCounters::default();
        let mut idle = IdleTracker::new(&counters);
        let tick = |reports| {
            counters.busy_reports.add(reports);
            idle.silent_ticks(&counters)
        };
        assert_eq!([0, 0, 2, 3, 0].map(tick), [1, 2, 0, 0, 1]);
    }

    #[test]
    fn oversized_buffer_is_released() {
        let mut buffer = BytesMut::zeroed(RETAINED_SIZE_MAX + 1);
        consume(&mut buffer, RETAINED_SIZE_MAX + 1);
        assert!(buffer.is_empty() && buffer.capacity() <= BUFFER_SIZE);
    }
}
