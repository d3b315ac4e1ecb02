//! A connection's queue of out-of-band pushes, such as pub/sub messages.
//!
//! ```text
//!  replies:  1 ✓  2 …  3 …         a push waits for the replies to all earlier requests
//!  pushes:             ▲ a  b      an idle connection gets it at once
//! ```
//!
//! Short pushes are copied into a buffer that is written as it is; long ones are shared by all
//! receiving connections.
//!
//! Invariant: a connection that does not read its pushes never holds more than its limit.

use std::collections::VecDeque;
use std::mem;

use bytes::{Bytes, BytesMut};

use kvorum_base::wire::WireWrite;
use kvorum_resp::reply::Protocol;

/// Longer pushes are shared, and copied only when they are written.
const COPY_SIZE_MAX: usize = 16 << 10;

/// Approximate size of one buffer, which is sent in one write.
const CHUNK_SIZE: usize = 64 << 10;

#[derive(Debug)]
enum PushChunk {
    Copied(BytesMut),
    Shared(Bytes),
}

/// The pushes that one connection has not written yet.
#[derive(Debug, Default)]
pub(super) struct PushQueue {
    /// Each with the position of the reply that follows it.
    chunks: VecDeque<(u64, PushChunk)>,
    size: usize,
    /// The protocol in which they are encoded.
    pub(super) protocol: Protocol,
}

impl PushQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Queued bytes.
    pub(super) const fn size(&self) -> usize {
        self.size
    }

    /// Queues bytes that may be sent before the reply at `position`. Returns `false`, and drops all
    /// pushes, if that would exceed `size_max`.
    pub(super) fn push(&mut self, position: u64, bytes: &Bytes, size_max: usize) -> bool {
        if self.size + bytes.len() > size_max {
            *self = PushQueue { protocol: self.protocol, ..PushQueue::default() };
            return false;
        }
        self.size += bytes.len();
        match self.chunks.back_mut() {
            _ if bytes.len() > COPY_SIZE_MAX => {
                self.chunks.push_back((position, PushChunk::Shared(bytes.clone())));
            }
            Some((last, PushChunk::Copied(chunk)))
                if *last == position && chunk.len() < CHUNK_SIZE =>
            {
                chunk.put(bytes);
            }
            _ => self.chunks.push_back((position, PushChunk::Copied(BytesMut::from(&bytes[..])))),
        }
        true
    }

    /// Makes the pushes that directly precede the last reply, at `position`, follow it instead.
    pub(super) fn move_behind(&mut self, position: u64) {
        let last = self.chunks.iter_mut().rev().take_while(|(next, _)| *next >= position);
        last.for_each(|(next, _)| *next = position + 1);
    }

    /// Moves the pushes that may precede the reply at `position` to `out`, while that has fewer
    /// than `size_max` bytes.
    pub(super) fn drain(&mut self, position: u64, out: &mut BytesMut, size_max: usize) {
        while out.len() < size_max
            && self.chunks.front().is_some_and(|(behind, _)| *behind <= position)
            && let Some((_, chunk)) = self.chunks.pop_front()
        {
            match chunk {
                PushChunk::Copied(mut chunk) => {
                    self.size -= chunk.len();
                    if out.is_empty() {
                        mem::swap(out, &mut chunk);
                    } else {
                        out.put(&chunk);
                    }
                }
                PushChunk::Shared(chunk) => {
                    self.size -= chunk.len();
                    out.put(&chunk);
                }
            }
        }
    }
}
