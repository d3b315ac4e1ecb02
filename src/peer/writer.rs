//! The sending half of a link: drains the outbox into the socket, with one write(2) per flush.

use std::io::{self, IoSlice};
use std::pin::pin;
use std::time::Duration;

use smallvec::SmallVec;
use tokio::io::AsyncWriteExt;

use kvorum_net::stream::StreamWriter;
use kvorum_runtime::task::{yield_now, yield_to_connections};
use kvorum_runtime::time::{Instant, sleep_until};

use super::counters::PeerCounters;
use super::frame::{self, EnvelopeSplitter, HEADER_SIZE};
use super::outbox::{Outbox, OutboxPoll};
use super::stream::SendBuffers;

/// Maximum envelopes per write. Their checksums are computed before the first byte is sent, so this
/// bounds the latency that a long queue adds.
const ENVELOPES_PER_WRITE: usize = 8;

/// Maximum time that frames wait for those of other runnable requests.
const BATCH_DELAY_MAX: Duration = Duration::from_micros(200);

/// Sends what is appended to `outbox` until it is closed or the connection breaks.
pub async fn write_all(
    socket: &mut StreamWriter,
    outbox: &Outbox,
    counters: &PeerCounters,
) -> io::Result<()> {
    let mut sending = SendBuffers::new();
    // Setting a timer can cost a system call, so one is kept for as long as its deadline holds.
    let (mut timer, mut due) = (pin!(sleep_until(Instant::now())), None);
    loop {
        match outbox.take(&mut sending) {
            OutboxPoll::Frames => {
                for frames in &sending {
                    flush(socket, frames, counters).await?;
                }
            }
            OutboxPoll::Empty => {
                outbox.wait_for_frames().await;
                wait_for_batch(outbox).await;
            }
            // Rate-limited in favour of the receiver's clients, or coalescing changes that no
            // client waits for.
            OutboxPoll::Delayed(deadline) => {
                if due.replace(deadline) != Some(deadline) {
                    timer.set(sleep_until(deadline));
                }
                tokio::select! {
                    biased;
                    () = outbox.wait_for_frames() => wait_for_batch(outbox).await,
                    () = &mut timer => due = None,
                }
            }
            OutboxPoll::Closed => return Ok(()),
        }
    }
}

/// Yields so that other runnable tasks can append first, and one write carries all their frames. A
/// write costs both ends more than running dozens of requests, so the writer keeps yielding while
/// frames keep coming. For a lone request it does not poll the system for more.
async fn wait_for_batch(outbox: &Outbox) {
    yield_to_connections().await;
    let mut before = outbox.urgent_runs();
    let Some(started_at) = (before > 1).then(Instant::now) else { return };
    loop {
        yield_now().await;
        let runs = outbox.urgent_runs();
        if runs == before || started_at.elapsed() >= BATCH_DELAY_MAX {
            return;
        }
        before = runs;
    }
}

async fn flush(
    socket: &mut StreamWriter,
    frames: &[u8],
    counters: &PeerCounters,
) -> io::Result<()> {
    let mut runs = EnvelopeSplitter::new(frames);
    loop {
        let group: SmallVec<&[u8], ENVELOPES_PER_WRITE> =
            runs.by_ref().take(ENVELOPES_PER_WRITE).collect();
        if group.is_empty() {
            counters.frames_out.add(runs.frames);
            return Ok(());
        }
        write_envelopes(socket, &group, counters).await?;
    }
}

async fn write_envelopes(
    socket: &mut StreamWriter,
    runs: &[&[u8]],
    counters: &PeerCounters,
) -> io::Result<()> {
    let headers: SmallVec<[u8; HEADER_SIZE], ENVELOPES_PER_WRITE> =
        runs.iter().map(|run| frame::envelope_header(run)).collect();
    let mut slices: SmallVec<IoSlice<'_>, { 2 * ENVELOPES_PER_WRITE }> = headers
        .iter()
        .zip(runs)
        .flat_map(|(header, run)| [IoSlice::new(header), IoSlice::new(run)])
        .collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        let written = socket.write_vectored(rest).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        counters.bytes_out.add(written as u64);
        counters.flushes.add(1);
        IoSlice::advance_slices(&mut rest, written);
    }
    Ok(())
}
