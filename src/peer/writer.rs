//! The sending half of a link: drains the outbox into the socket, with one write(2) per flush.

use std::io::{self, IoSlice};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::io::AsyncWriteExt;

use kvorum_net::stream::StreamWriter;
use kvorum_runtime::task::yield_now;
use kvorum_runtime::time::{Instant, timeout};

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
            OutboxPoll::Delayed(wait) => {
                if timeout(wait, outbox.wait_for_frames()).await.is_ok() {
                    wait_for_batch(outbox).await;
                }
            }
            OutboxPoll::Closed => return Ok(()),
        }
    }
}

/// Yields so that other runnable tasks can append first, and one write carries all their frames. A
/// write costs both ends more than running dozens of requests, so the writer keeps yielding while
/// frames keep coming.
async fn wait_for_batch(outbox: &Outbox) {
    let (started_at, mut before) = (Instant::now(), outbox.runs());
    loop {
        yield_now().await;
        let runs = outbox.runs();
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
        let group: SmallVec<[&[u8]; ENVELOPES_PER_WRITE]> =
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
    let headers: SmallVec<[[u8; HEADER_SIZE]; ENVELOPES_PER_WRITE]> =
        runs.iter().map(|run| frame::envelope_header(run)).collect();
    let mut slices: SmallVec<[IoSlice<'_>; 2 * ENVELOPES_PER_WRITE]> = headers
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
