//! Framing on an established link: checksummed envelopes of whole frames.
//!
//! ```text
//! | size u32 | crc32 of the frames u32 | crc32 of these eight bytes u32 | frames … |
//! ```
//!
//! One flush is one envelope, split where it exceeds [`ENVELOPE_SIZE`]; a larger single frame gets
//! a larger envelope of its own. The header has its own checksum, so a corrupt size is detected
//! immediately instead of after waiting for bytes that never come.
//!
//! Invariants: no byte of an envelope is interpreted before its checksum is verified, and no memory
//! is reserved on the basis of a declared size alone.

use std::fmt;

use kvorum_base::wire::{Cursor, WireError};

use super::message::{Message, SIZE_PREFIX};

/// Size of an envelope header in bytes.
pub const HEADER_SIZE: usize = 12;

/// The size in bytes at which a flush is split into several envelopes. The reader buffers an
/// envelope until it is complete, so large ones add latency.
pub(crate) const ENVELOPE_SIZE: usize = 256 << 10;

/// Why received bytes close the link. Messages delivered earlier stay delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameError {
    /// A checksum does not match.
    BadChecksum,
    /// An envelope or frame is larger than agreed.
    TooLarge {
        /// The declared size in bytes.
        size: usize,
    },
    /// A frame is malformed or of an unknown kind.
    Wire(WireError),
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FrameError::BadChecksum => f.write_str("checksum mismatch"),
            FrameError::TooLarge { size } => write!(f, "a frame of {size} bytes is over the limit"),
            FrameError::Wire(error) => write!(f, "malformed frame: {error}"),
        }
    }
}

impl std::error::Error for FrameError {}

/// The header of the envelope that carries `frames`.
pub(crate) fn envelope_header(frames: &[u8]) -> [u8; HEADER_SIZE] {
    let size = u32::try_from(frames.len()).expect("an envelope is smaller than 4 GiB");
    let mut header = [0; HEADER_SIZE];
    header[..4].copy_from_slice(&size.to_le_bytes());
    header[4..8].copy_from_slice(&crc32fast::hash(frames).to_le_bytes());
    let check = crc32fast::hash(&header[..8]);
    header[8..].copy_from_slice(&check.to_le_bytes());
    header
}

fn read_u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let word = bytes.get(at..at + 4)?;
    Some(u32::from_le_bytes(word.try_into().expect("four bytes were cut")))
}

/// The first frame in `frames`, including its size prefix; `None` if it is incomplete.
fn first_frame(frames: &[u8]) -> Option<&[u8]> {
    let size = read_u32_at(frames, 0)? as usize;
    frames.get(..SIZE_PREFIX.checked_add(size)?)
}

/// The size of the largest frame, without its prefix; `None` if the input is not whole frames.
pub(crate) fn largest_frame_size(mut frames: &[u8]) -> Option<usize> {
    let mut largest = 0;
    while !frames.is_empty() {
        let frame = first_frame(frames)?;
        largest = largest.max(frame.len() - SIZE_PREFIX);
        frames = &frames[frame.len()..];
    }
    Some(largest)
}

/// An iterator over whole frames. Unconsumed frames stay in the underlying slice.
#[derive(Debug)]
pub struct FrameIter<'a, 'b>(&'b mut &'a [u8]);

impl<'a, 'b> FrameIter<'a, 'b> {
    /// Iterates over `frames`. They are produced locally, so an incomplete frame is a bug.
    pub const fn new(frames: &'b mut &'a [u8]) -> FrameIter<'a, 'b> {
        FrameIter(frames)
    }
}

impl<'a> Iterator for FrameIter<'a, '_> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        if self.0.is_empty() {
            return None;
        }
        let frame = first_frame(self.0).expect("a stream holds whole frames");
        *self.0 = &self.0[frame.len()..];
        Some(frame)
    }
}

/// Splits whole frames into groups that each fill one envelope.
#[derive(Debug)]
pub struct EnvelopeSplitter<'a> {
    rest: &'a [u8],
    /// Frames yielded so far.
    pub frames: u64,
}

impl<'a> EnvelopeSplitter<'a> {
    /// Splits `frames`. They are produced locally, so an incomplete frame is a bug.
    pub const fn new(frames: &'a [u8]) -> EnvelopeSplitter<'a> {
        EnvelopeSplitter { rest: frames, frames: 0 }
    }
}

impl<'a> Iterator for EnvelopeSplitter<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let mut end = 0;
        while end < self.rest.len() {
            let frame = first_frame(&self.rest[end..]).expect("an outbox holds whole frames");
            if end > 0 && end + frame.len() > ENVELOPE_SIZE {
                break;
            }
            end += frame.len();
            self.frames += 1;
        }
        let (run, rest) = self.rest.split_at(end);
        self.rest = rest;
        (!run.is_empty()).then_some(run)
    }
}

/// The result of scanning the front of a read buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EnvelopeScan {
    /// Bytes of complete, verified envelopes.
    pub complete: usize,
    /// Bytes still missing from the next envelope, according to its untrusted header.
    pub missing: usize,
}

/// Finds and verifies the complete envelopes at the front of `buffer`. Frames may have up to
/// `frame_size_max` bytes, without their size prefix.
pub fn scan(buffer: &[u8], frame_size_max: usize) -> Result<EnvelopeScan, FrameError> {
    let size_max = ENVELOPE_SIZE.max(frame_size_max.saturating_add(SIZE_PREFIX));
    let mut complete = 0;
    loop {
        let rest = &buffer[complete..];
        let Some(envelope) = rest.split_first_chunk::<HEADER_SIZE>() else {
            return Ok(EnvelopeScan { complete, missing: HEADER_SIZE - rest.len() });
        };
        let (header, frames) = envelope;
        let [size, crc, check] = [0, 4, 8].map(|at| read_u32_at(header, at).expect("twelve bytes"));
        if crc32fast::hash(&header[..8]) != check {
            return Err(FrameError::BadChecksum);
        }
        let size = size as usize;
        if size > size_max {
            return Err(FrameError::TooLarge { size });
        }
        let Some(frames) = frames.get(..size) else {
            return Ok(EnvelopeScan { complete, missing: size - frames.len() });
        };
        if crc32fast::hash(frames) != crc {
            return Err(FrameError::BadChecksum);
        }
        complete += HEADER_SIZE + size;
    }
}

/// The messages of one read, in the order they were sent.
///
/// Pings, pongs and goodbyes are handled by the link and not yielded. A malformed frame ends the
/// batch, and the link is then closed.
#[derive(Debug)]
pub struct MessageBatch<'a> {
    /// Envelopes not opened yet, all verified by [`scan`].
    envelopes: &'a [u8],
    /// The rest of the current envelope.
    frames: Cursor<'a>,
    frame_size_max: usize,
    stream_seq: u64,
    /// Changes read so far.
    change_count: u64,
    has_seq_mismatch: bool,
    /// Frames read so far, pings included.
    pub count: u64,
    /// The payload of a ping among the frames.
    pub ping: Option<u64>,
    pub(crate) pong: Option<u64>,
    /// Whether the sender announced a graceful shutdown.
    pub goodbye: bool,
    /// Why decoding has stopped, if it has failed.
    pub error: Option<FrameError>,
}

impl<'a> MessageBatch<'a> {
    /// The messages of `envelopes`, which [`scan`] has verified. `stream_seq` is the stream
    /// sequence number so far.
    pub(crate) const fn from_envelopes(
        envelopes: &'a [u8],
        stream_seq: u64,
        frame_size_max: usize,
    ) -> MessageBatch<'a> {
        MessageBatch {
            envelopes,
            frames: Cursor::new(&[]),
            frame_size_max,
            stream_seq,
            change_count: 0,
            has_seq_mismatch: false,
            count: 0,
            ping: None,
            pong: None,
            goodbye: false,
            error: None,
        }
    }

    /// The messages of bare `frames` as produced by [`Message::encode`], after `stream_seq`
    /// replicated changes.
    pub const fn from_frames(frames: &'a [u8], stream_seq: u64) -> MessageBatch<'a> {
        let mut batch = MessageBatch::from_envelopes(&[], stream_seq, usize::MAX);
        batch.frames = Cursor::new(frames);
        batch
    }

    /// The stream sequence number of the last [`Message::Rep`] yielded by this batch or an earlier
    /// one; 0 before the first. [`Message::Resume`] sets where it continues, and
    /// [`Message::CaughtUp`] reports the sender's position.
    pub const fn stream_seq(&self) -> u64 {
        self.stream_seq
    }

    /// Number of changes that this batch has yielded so far.
    pub const fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Whether the sender's sequence number at the end of its backlog differed from the one counted
    /// here. Both ends agree from then on.
    pub const fn has_seq_mismatch(&self) -> bool {
        self.has_seq_mismatch
    }

    fn open_envelope(&mut self) -> Option<()> {
        let size = read_u32_at(self.envelopes, 0)? as usize;
        let (envelope, rest) = self.envelopes.split_at(HEADER_SIZE + size);
        self.envelopes = rest;
        self.frames = Cursor::new(&envelope[HEADER_SIZE..]);
        Some(())
    }

    fn read(&mut self) -> Result<Message<'a>, FrameError> {
        let size = self.frames.u32().map_err(FrameError::Wire)? as usize;
        if size > self.frame_size_max {
            return Err(FrameError::TooLarge { size });
        }
        let frame = self.frames.take(size).map_err(FrameError::Wire)?;
        Message::decode(frame).map_err(FrameError::Wire)
    }
}

impl<'a> Iterator for MessageBatch<'a> {
    type Item = Message<'a>;

    #[inline]
    fn next(&mut self) -> Option<Message<'a>> {
        loop {
            if self.error.is_some() {
                return None;
            }
            if self.frames.is_empty() {
                self.open_envelope()?;
                continue;
            }
            let message = match self.read() {
                Ok(message) => message,
                Err(error) => {
                    self.error = Some(error);
                    return None;
                }
            };
            self.count += 1;
            match message {
                Message::Ping { sent_at_us } => self.ping = Some(sent_at_us),
                Message::Pong { sent_at_us } => self.pong = Some(sent_at_us),
                Message::Goodbye => self.goodbye = true,
                Message::Rep { .. } | Message::RepDeferred { .. } => {
                    // The number comes from the peer, so it may wrap.
                    self.stream_seq = self.stream_seq.wrapping_add(1);
                    self.change_count += 1;
                    return Some(message);
                }
                Message::Resume { after, .. } => {
                    self.stream_seq = after;
                    return Some(message);
                }
                Message::CaughtUp { upto } => {
                    self.has_seq_mismatch |= upto != self.stream_seq;
                    self.stream_seq = upto;
                    return Some(message);
                }
                _ => return Some(message),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;

    use crate::message::tests::{OwnedTestMessage, any_message};
    use kvorum_base::id::VnodeId;
    use kvorum_base::wire::WireWrite;

    use super::*;

    const MAX: usize = 1 << 20;

    fn frames_of(messages: &[OwnedTestMessage]) -> BytesMut {
        let mut frames = BytesMut::new();
        messages.iter().for_each(|messages| messages.message().encode(&mut frames));
        frames
    }

    fn to_envelopes(frames: &[u8]) -> Vec<u8> {
        let mut wire = Vec::new();
        for run in EnvelopeSplitter::new(frames) {
            wire.put(&envelope_header(run));
            wire.put(run);
        }
        wire
    }

    fn visible<'a>(messages: &'a [OwnedTestMessage]) -> Vec<Message<'a>> {
        let all = messages.iter().map(OwnedTestMessage::message);
        let hidden = |m: &Message<'_>| {
            matches!(m, Message::Ping { .. } | Message::Pong { .. } | Message::Goodbye)
        };
        all.filter(|m| !hidden(m)).collect()
    }

    proptest! {
        #[test]
        fn batch_yields_sent_messages(
            first in proptest::collection::vec(any_message(), 0..20),
            second in proptest::collection::vec(any_message(), 0..20),
            tail in 0usize..HEADER_SIZE,
        ) {
            let mut wire = to_envelopes(&frames_of(&first));
            wire.extend(to_envelopes(&frames_of(&second)));
            let end = wire.len();
            wire.extend(&envelope_header(b"more")[..tail]);
            let found = scan(&wire, MAX).expect("undamaged");
            prop_assert_eq!(found, EnvelopeScan { complete: end, missing: HEADER_SIZE - tail });
            let mut batch = MessageBatch::from_envelopes(&wire[..end], 5, MAX);
            let received: Vec<_> = batch.by_ref().collect();
            let mut sent = visible(&first);
            sent.extend(visible(&second));
            let (mut stream_seq, mut changes, mut miscounted) = (5u64, 0, false);
            for message in &sent {
                match message {
                    Message::Rep { .. } | Message::RepDeferred { .. } => {
                        (stream_seq, changes) = (stream_seq.wrapping_add(1), changes + 1)
                    }
                    Message::Resume { after, .. } => stream_seq = *after,
                    Message::CaughtUp { upto } => {
                        miscounted |= *upto != stream_seq;
                        stream_seq = *upto;
                    }
                    _ => {}
                }
            }
            prop_assert_eq!(received, sent);
            prop_assert_eq!(batch.has_seq_mismatch(), miscounted);
            prop_assert_eq!((batch.stream_seq(), batch.change_count()), (stream_seq, changes));
            prop_assert_eq!(batch.error, None);
            prop_assert_eq!(batch.count, (first.len() + second.len()) as u64);
        }

        #[test]
        fn truncated_envelope_reports_missing_bytes(
            messages in proptest::collection::vec(any_message(), 1..10),
            at in any::<proptest::sample::Index>(),
        ) {
            let wire = to_envelopes(&frames_of(&messages));
            let cut = at.index(wire.len());
            let found = scan(&wire[..cut], MAX).expect("undamaged");
            prop_assert_eq!(found.complete, 0);
            let missing = if cut < HEADER_SIZE { HEADER_SIZE } else { wire.len() } - cut;
            prop_assert_eq!(found.missing, missing);
        }

        #[test]
        fn every_flipped_bit_is_detected(
            messages in proptest::collection::vec(any_message(), 1..4),
            at in any::<proptest::sample::Index>(),
            bit in 0u32..8,
        ) {
            let mut wire = to_envelopes(&frames_of(&messages));
            let at = at.index(wire.len());
            wire[at] ^= 1 << bit;
            prop_assert_eq!(scan(&wire, MAX), Err(FrameError::BadChecksum));
        }

        #[test]
        fn garbage_with_valid_checksum_does_not_panic(garbage: Vec<u8>) {
            let mut wire = envelope_header(&garbage).to_vec();
            wire.put(&garbage);
            let found = scan(&wire, MAX).expect("the checksum is right");
            prop_assert_eq!(found.complete, wire.len());
            let mut batch = MessageBatch::from_envelopes(&wire, 0, MAX);
            while batch.next().is_some() {}
            prop_assert_eq!(batch.next(), None);
        }

        #[test]
        fn garbage_does_not_panic(garbage: Vec<u8>) {
            let _ = scan(&garbage, MAX);
            let _ = largest_frame_size(&garbage);
        }
    }

    #[test]
    fn large_flush_is_split_at_frame_boundaries() {
        let record = vec![7; 1000];
        let mut frames = BytesMut::new();
        for _ in 0..1000 {
            Message::Rep { vnode: VnodeId(1), record: &record }.encode(&mut frames);
        }
        let huge = vec![8; ENVELOPE_SIZE + 1];
        Message::Status { body: &huge }.encode(&mut frames);
        let mut runs = EnvelopeSplitter::new(&frames);
        let sizes: Vec<usize> = runs.by_ref().map(<[u8]>::len).collect();
        assert_eq!(runs.frames, 1001);
        assert_eq!(sizes.iter().sum::<usize>(), frames.len());
        assert!(sizes[..sizes.len() - 1].iter().all(|&size| size <= ENVELOPE_SIZE));
        assert_eq!(sizes.last(), Some(&(SIZE_PREFIX + 1 + huge.len())));
        assert_eq!(largest_frame_size(&frames), Some(1 + huge.len()));
        assert_eq!(largest_frame_size(&frames[1..]), None);
    }

    #[test]
    fn oversized_envelope_is_rejected_from_header() {
        let huge = vec![0; ENVELOPE_SIZE + 1];
        assert_eq!(
            scan(&envelope_header(&huge), 10),
            Err(FrameError::TooLarge { size: ENVELOPE_SIZE + 1 })
        );
        let mut frames = BytesMut::new();
        Message::Status { body: &[0; 20] }.encode(&mut frames);
        let wire = to_envelopes(&frames);
        let mut batch = MessageBatch::from_envelopes(&wire, 0, 10);
        assert_eq!(batch.next(), None);
        assert_eq!(batch.error, Some(FrameError::TooLarge { size: 21 }));
    }

    #[test]
    fn header_matches_golden_bytes() {
        let bytes = envelope_header(b"kvorum");
        assert_eq!(bytes[..4], [6, 0, 0, 0]);
        assert_eq!(bytes[4..8], crc32fast::hash(b"kvorum").to_le_bytes());
        assert_eq!(bytes[8..], crc32fast::hash(&bytes[..8]).to_le_bytes());
    }
}
