//! The messages of an anti-entropy exchange.
//!
//! Layout, little-endian: kind u8, exchange u32, then by kind:
//!
//! ```text
//!    1 Root          scope u8, root u128
//!    2 Same
//!    3 Buckets       256 × u64
//!    4 Keys          scope u8, span, then for each key
//!                    hash u64, digest u64 [, hlc u64 if the scope is 2]
//!    5 Differ        upto u64, then hash u64 for each key that differs
//!    6 DryRunResult  upto u64, keys u32, hlc u64, hlc u64
//!    7 Busy
//!    8 Finished
//!    9 Deferred      hash u64 for each key that is synced by ranges
//!   10 RangeSync     hash u64, then a range sync message: see `parts`
//!   11 Collected     watermark u64, then hash u64 for each key
//!   12 Collected     a watermark with authors, varint-prefixed, then the same
//!   13 LastWritesRequest  a watermark, varint-prefixed, then node u16 for each ignored author
//!   14 LastWritesSent
//!
//!   scope  0 Live · 1 Full · 2 DryRun        span  4 × u64 buckets, from u64, upto u64
//! ```
//!
//! Invariant: a decoded message has at most [`KEYS_MAX`] keys (or twice as many hashes), and they
//! are sorted.

use kvorum_base::hash::Digest;
use kvorum_base::id::NodeId;
use kvorum_base::time::Hlc;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::watermark::Watermark;

use super::key_list::{KEYS_MAX, KeyDigest, KeyList, KeySpan};
use super::merkle::{BUCKETS, BucketSet, BucketSums};
use super::range_sync::RangeSyncMessage;

/// What an exchange compares, and whether it repairs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ExchangeScope {
    /// Compares live values and repairs the differences.
    Live,
    /// Compares everything, including removals, and repairs the differences.
    Full,
    /// Compares live values and only reports the differences.
    DryRun,
}

impl ExchangeScope {
    /// Whether digests cover the whole state rather than only live values.
    pub const fn compares_states(self) -> bool {
        matches!(self, ExchangeScope::Full)
    }

    /// Whether lists include keys with digest 0. In a dry run they show which side knows of a
    /// removal.
    const fn lists_tombstones(self) -> bool {
        matches!(self, ExchangeScope::DryRun)
    }
}

/// One message of an exchange.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The initiator's number for this exchange.
    pub exchange: u32,
    /// The payload.
    pub body: ExchangeBody,
}

/// How two replicas differ, and which is behind as far as timestamps show.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Divergence {
    /// The number of keys that differ.
    pub keys: u32,
    /// The oldest timestamp that the initiator is missing.
    pub initiator: Option<Hlc>,
    /// The oldest timestamp that the responder is missing.
    pub responder: Option<Hlc>,
}

impl Divergence {
    /// Records one differing key.
    pub fn record(&mut self, initiator: Hlc, responder: Hlc) {
        let older = |kept: &mut Option<Hlc>, hlc: Hlc| {
            *kept = Some(kept.map_or(hlc, |kept| kept.min(hlc)));
        };
        self.keys = self.keys.saturating_add(1);
        if responder >= initiator {
            older(&mut self.initiator, responder);
        }
        if initiator >= responder {
            older(&mut self.responder, initiator);
        }
    }

    /// Adds another result.
    pub fn add(&mut self, other: &Divergence) {
        let older = |a: Option<Hlc>, b: Option<Hlc>| a.into_iter().chain(b).min();
        self.keys = self.keys.saturating_add(other.keys);
        self.initiator = older(self.initiator, other.initiator);
        self.responder = older(self.responder, other.responder);
    }
}

/// The body of a [`Message`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExchangeBody {
    /// Initiator: the root of its tree.
    Root {
        /// What is compared.
        scope: ExchangeScope,
        /// The root for that scope.
        root: Digest,
    },
    /// Responder: the roots match.
    Same,
    /// Responder: the roots differ; these are its bucket sums.
    Buckets(BucketSums),
    /// Initiator: one page of its keys.
    Keys {
        /// What is compared.
        scope: ExchangeScope,
        /// The keys.
        list: KeyList,
    },
    /// Responder: the keys that differ up to a hash. It has already sent its entries for them.
    Differ {
        /// The last hash compared.
        upto: u64,
        /// The hashes of the differing keys.
        hashes: Vec<u64>,
    },
    /// Responder, in a dry run: the divergence up to a hash.
    DryRunResult {
        /// The last hash compared.
        upto: u64,
        /// What differs.
        divergence: Divergence,
    },
    /// Responder: it is running its own exchange of this vnode, which takes precedence.
    Busy,
    /// Initiator: all differing entries have been sent.
    Finished,
    /// Responder: these entries differ, but were not sent because they are large.
    Deferred(Vec<u64>),
    /// Either side: a range sync message for the large entry with this hash.
    RangeSync(u64, RangeSyncMessage),
    /// Either side: the sender has no entries for these hashes, so the receiver's values of them up
    /// to this GC watermark are removed.
    Collected(Watermark, Vec<u64>),
    /// Outside an exchange: requests the [last writes](super::pending_sync::last_writes).
    LastWritesRequest {
        /// The writes that the sender is sure to have.
        known: Watermark,
        /// The nodes whose writes it does not need.
        ignored_authors: Vec<NodeId>,
    },
    /// Follows the entries of those writes.
    LastWritesSent,
}

/// More than a vnode has replicas, even while it moves.
const AUTHORS_MAX: usize = 64;

const ROOT: u8 = 1;
const SAME: u8 = 2;
const BUCKET_SUMS: u8 = 3;
const KEYS: u8 = 4;
const DIFFER: u8 = 5;
const DRY_RUN_RESULT: u8 = 6;
const BUSY: u8 = 7;
const FINISHED: u8 = 8;
const DEFERRED: u8 = 9;
const RANGE_SYNC: u8 = 10;
const COLLECTED: u8 = 11;
const COLLECTED_WITH_AUTHORS: u8 = 12;
const LAST_WRITES_REQUEST: u8 = 13;
const LAST_WRITES_SENT: u8 = 14;

impl Message {
    /// Whether it is for the responder's side.
    #[cfg(test)]
    pub const fn is_request(&self) -> bool {
        match &self.body {
            ExchangeBody::Root { .. } | ExchangeBody::Keys { .. } | ExchangeBody::Finished => true,
            ExchangeBody::RangeSync(_, range_message) => range_message.is_request(),
            _ => false,
        }
    }

    /// Whether its bytes count toward the rate limit, like entries. That applies to lists that lead
    /// to entries; dry runs, however frequent, must not delay entries.
    pub const fn is_rate_limited(&self) -> bool {
        match self.body {
            ExchangeBody::Keys { scope, .. } => !matches!(scope, ExchangeScope::DryRun),
            ExchangeBody::Differ { .. } | ExchangeBody::RangeSync(..) => true,
            _ => false,
        }
    }

    /// Whether it removes keys whose deletes may still be on their way to the receiver. Those below
    /// the common watermark have arrived everywhere.
    pub fn may_overtake_deletes(&self) -> bool {
        matches!(&self.body, ExchangeBody::Collected(watermark, hashes)
            if watermark.has_authors() && !hashes.is_empty())
    }

    /// For a key list, its scope and span.
    pub fn listed_span(&self) -> Option<(ExchangeScope, KeySpan)> {
        match &self.body {
            ExchangeBody::Keys { scope, list } => Some((*scope, *list.span())),
            _ => None,
        }
    }

    /// Appends the message's bytes.
    pub fn encode(&self, out: &mut impl WireWrite) {
        let kind = match &self.body {
            ExchangeBody::Root { .. } => ROOT,
            ExchangeBody::Same => SAME,
            ExchangeBody::Buckets(_) => BUCKET_SUMS,
            ExchangeBody::Keys { .. } => KEYS,
            ExchangeBody::Differ { .. } => DIFFER,
            ExchangeBody::DryRunResult { .. } => DRY_RUN_RESULT,
            ExchangeBody::Busy => BUSY,
            ExchangeBody::Finished => FINISHED,
            ExchangeBody::Deferred(_) => DEFERRED,
            ExchangeBody::RangeSync(..) => RANGE_SYNC,
            ExchangeBody::Collected(watermark, _) if watermark.has_authors() => {
                COLLECTED_WITH_AUTHORS
            }
            ExchangeBody::Collected(..) => COLLECTED,
            ExchangeBody::LastWritesRequest { .. } => LAST_WRITES_REQUEST,
            ExchangeBody::LastWritesSent => LAST_WRITES_SENT,
        };
        out.put_u8(kind);
        out.put_u32(self.exchange);
        match &self.body {
            ExchangeBody::Same
            | ExchangeBody::Busy
            | ExchangeBody::Finished
            | ExchangeBody::LastWritesSent => {}
            ExchangeBody::LastWritesRequest { known, ignored_authors } => {
                out.put_bytes(&known.encode());
                ignored_authors.iter().for_each(|node| out.put_u16(node.0));
            }
            ExchangeBody::Root { scope, root } => {
                out.put_u8(scope_code(*scope));
                out.put_u128(root.0);
            }
            ExchangeBody::Buckets(sums) => sums.iter().for_each(|sum| out.put_u64(*sum)),
            ExchangeBody::Keys { scope, list } => {
                out.put_u8(scope_code(*scope));
                encode_list(*scope, list, out);
            }
            ExchangeBody::Differ { upto, hashes } => {
                out.put_u64(*upto);
                hashes.iter().for_each(|hash| out.put_u64(*hash));
            }
            ExchangeBody::Deferred(hashes) => hashes.iter().for_each(|hash| out.put_u64(*hash)),
            ExchangeBody::Collected(watermark, hashes) => {
                match watermark.has_authors() {
                    true => out.put_bytes(&watermark.encode()),
                    false => out.put_u64(watermark.common().0),
                }
                hashes.iter().for_each(|hash| out.put_u64(*hash));
            }
            ExchangeBody::RangeSync(hash, range_message) => {
                out.put_u64(*hash);
                range_message.encode(out);
            }
            ExchangeBody::DryRunResult { upto, divergence } => {
                out.put_u64(*upto);
                out.put_u32(divergence.keys);
                out.put_u64(divergence.initiator.unwrap_or(Hlc::ZERO).0);
                out.put_u64(divergence.responder.unwrap_or(Hlc::ZERO).0);
            }
        }
    }

    /// Decodes exactly one message, and rejects anything else.
    pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
        let mut cursor = Cursor::new(bytes);
        let kind = cursor.u8()?;
        let exchange = cursor.u32()?;
        let body = match kind {
            ROOT => ExchangeBody::Root { scope: scope(&mut cursor)?, root: Digest(cursor.u128()?) },
            SAME => ExchangeBody::Same,
            BUCKET_SUMS => {
                let mut sums: BucketSums = Box::new([0; BUCKETS]);
                for sum in sums.iter_mut() {
                    *sum = cursor.u64()?;
                }
                ExchangeBody::Buckets(sums)
            }
            KEYS => {
                let scope = scope(&mut cursor)?;
                ExchangeBody::Keys { scope, list: decode_list(&mut cursor, scope)? }
            }
            DIFFER => {
                ExchangeBody::Differ { upto: cursor.u64()?, hashes: decode_hashes(&mut cursor)? }
            }
            DRY_RUN_RESULT => {
                let (upto, keys) = (cursor.u64()?, cursor.u32()?);
                let (initiator, responder) = (decode_hlc(&mut cursor)?, decode_hlc(&mut cursor)?);
                ExchangeBody::DryRunResult {
                    upto,
                    divergence: Divergence { keys, initiator, responder },
                }
            }
            BUSY => ExchangeBody::Busy,
            FINISHED => ExchangeBody::Finished,
            DEFERRED => ExchangeBody::Deferred(decode_hashes(&mut cursor)?),
            RANGE_SYNC => {
                ExchangeBody::RangeSync(cursor.u64()?, RangeSyncMessage::decode(&mut cursor)?)
            }
            COLLECTED => {
                ExchangeBody::Collected(Hlc(cursor.u64()?).into(), decode_hashes(&mut cursor)?)
            }
            COLLECTED_WITH_AUTHORS => ExchangeBody::Collected(
                Watermark::decode(cursor.bytes()?)?,
                decode_hashes(&mut cursor)?,
            ),
            LAST_WRITES_REQUEST => {
                let (known, mut ignored_authors) =
                    (Watermark::decode(cursor.bytes()?)?, Vec::new());
                while !cursor.is_empty() && ignored_authors.len() < AUTHORS_MAX {
                    ignored_authors.push(NodeId(cursor.u16()?));
                }
                ExchangeBody::LastWritesRequest { known, ignored_authors }
            }
            LAST_WRITES_SENT => ExchangeBody::LastWritesSent,
            _ => return Err(WireError::Malformed("exchange message")),
        };
        cursor.end()?;
        Ok(Message { exchange, body })
    }
}

fn decode_hlc(cursor: &mut Cursor<'_>) -> Result<Option<Hlc>, WireError> {
    Ok(Some(Hlc(cursor.u64()?)).filter(|hlc| *hlc != Hlc::ZERO))
}

const fn scope_code(scope: ExchangeScope) -> u8 {
    match scope {
        ExchangeScope::Live => 0,
        ExchangeScope::Full => 1,
        ExchangeScope::DryRun => 2,
    }
}

fn scope(cursor: &mut Cursor<'_>) -> Result<ExchangeScope, WireError> {
    match cursor.u8()? {
        0 => Ok(ExchangeScope::Live),
        1 => Ok(ExchangeScope::Full),
        2 => Ok(ExchangeScope::DryRun),
        _ => Err(WireError::Malformed("exchange scope")),
    }
}

fn encode_list(scope: ExchangeScope, list: &KeyList, out: &mut impl WireWrite) {
    let span = list.span();
    span.buckets.words().iter().for_each(|word| out.put_u64(*word));
    out.put_u64(span.from);
    out.put_u64(span.upto);
    let is_sent = |key: &&KeyDigest| key.digest != 0 || scope.lists_tombstones();
    for key in list.keys().iter().filter(is_sent) {
        out.put_u64(key.hash);
        out.put_u64(key.digest);
        if scope == ExchangeScope::DryRun {
            out.put_u64(key.hlc.0);
        }
    }
}

fn decode_list(cursor: &mut Cursor<'_>, scope: ExchangeScope) -> Result<KeyList, WireError> {
    let mut words = [0; 4];
    for word in &mut words {
        *word = cursor.u64()?;
    }
    let buckets = BucketSet::from_words(words);
    let span = KeySpan { buckets, from: cursor.u64()?, upto: cursor.u64()? };
    let mut keys = Vec::new();
    while !cursor.is_empty() {
        let (hash, digest) = (cursor.u64()?, cursor.u64()?);
        let hlc = if scope == ExchangeScope::DryRun { Hlc(cursor.u64()?) } else { Hlc::ZERO };
        if keys.len() == KEYS_MAX {
            return Err(WireError::Malformed("number of keys"));
        }
        keys.push(KeyDigest { hash, digest, hlc });
    }
    KeyList::checked(span, keys).ok_or(WireError::Malformed("list of keys"))
}

fn decode_hashes(cursor: &mut Cursor<'_>) -> Result<Vec<u64>, WireError> {
    let mut hashes = Vec::new();
    while !cursor.is_empty() {
        let hash = cursor.u64()?;
        if hashes.len() == 2 * KEYS_MAX || hashes.last().is_some_and(|last| *last >= hash) {
            return Err(WireError::Malformed("list of hashes"));
        }
        hashes.push(hash);
    }
    Ok(hashes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::range_sync::RangeDigest;
    use kvorum_base::id::Actor;
    use kvorum_base::time::Dot;

    fn every_body() -> Vec<ExchangeBody> {
        let piece = |range| RangeDigest { range, sum: 5, count: 0 };
        let mut sums: BucketSums = Box::new([0; BUCKETS]);
        sums[255] = 7;
        let mut buckets = BucketSet::NONE;
        buckets.insert(64);
        let span = KeySpan { buckets, from: 64 << 56, upto: (64 << 56) + 9 };
        let keys = |hlc| {
            let key =
                |hash, hlc| KeyDigest { hash: (64u64 << 56) + hash, digest: 5, hlc: Hlc(hlc) };
            KeyList::checked(span, vec![key(1, hlc), key(9, 0)]).unwrap()
        };
        let divergence = Divergence { keys: 3, initiator: None, responder: Some(Hlc(8)) };
        vec![
            ExchangeBody::Root { scope: ExchangeScope::Full, root: Digest(0x0102) },
            ExchangeBody::Root { scope: ExchangeScope::Live, root: Digest(u128::MAX) },
            ExchangeBody::Same,
            ExchangeBody::Buckets(sums),
            ExchangeBody::Keys { scope: ExchangeScope::Full, list: keys(0) },
            ExchangeBody::Keys { scope: ExchangeScope::DryRun, list: keys(4) },
            ExchangeBody::Differ { upto: 9, hashes: vec![1, 2] },
            ExchangeBody::DryRunResult { upto: 9, divergence },
            ExchangeBody::Busy,
            ExchangeBody::Finished,
            ExchangeBody::LastWritesRequest {
                known: Hlc(7).into(),
                ignored_authors: vec![NodeId(3)],
            },
            ExchangeBody::LastWritesSent,
            ExchangeBody::Deferred(vec![4, 6]),
            ExchangeBody::Collected(Hlc(77).into(), vec![4, 6]),
            ExchangeBody::Collected(Watermark::new(Hlc(7), [Dot::new(Hlc(9), Actor(2))]), vec![4]),
            ExchangeBody::RangeSync(
                7,
                RangeSyncMessage::Sums { kind: 2, pieces: vec![piece(0..=4), piece(9..=u64::MAX)] },
            ),
            ExchangeBody::RangeSync(
                7,
                RangeSyncMessage::Differ { context: vec![1, 2], pieces: vec![true, false, true] },
            ),
            ExchangeBody::RangeSync(
                7,
                RangeSyncMessage::Request {
                    kind: 2,
                    responder_context: vec![3],
                    initiator_context: vec![],
                    ranges: vec![1..=2],
                },
            ),
            ExchangeBody::RangeSync(7, RangeSyncMessage::RequestAll),
            ExchangeBody::RangeSync(7, RangeSyncMessage::Sent),
            ExchangeBody::RangeSync(7, RangeSyncMessage::AllSent),
        ]
    }

    #[test]
    fn messages_round_trip() {
        for body in every_body() {
            let message = Message { exchange: 0xDEAD_BEEF, body };
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            assert_eq!(Message::decode(&bytes).as_ref(), Ok(&message));
            for cut in 0..bytes.len() {
                // A list may end anywhere between two of its items.
                assert_ne!(Message::decode(&bytes[..cut]).as_ref(), Ok(&message));
            }
            bytes.push(0);
            assert!(Message::decode(&bytes).is_err());
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let mut bytes = Vec::new();
        let root = ExchangeBody::Root { scope: ExchangeScope::Full, root: Digest(0x0102) };
        Message { exchange: 3, body: root }.encode(&mut bytes);
        let mut frozen = vec![1, 3, 0, 0, 0, 1, 2, 1];
        frozen.resize(22, 0);
        assert_eq!(bytes, frozen);
        assert!(Message::decode(&[1, 3, 0, 0, 0, 3]).is_err());
        assert_eq!(
            Message::decode(&[15, 0, 0, 0, 0]),
            Err(WireError::Malformed("exchange message"))
        );
    }

    #[test]
    fn oversized_lists_are_rejected() {
        let encoded = |body| {
            let mut bytes = Vec::new();
            Message { exchange: 1, body }.encode(&mut bytes);
            bytes
        };
        let keys = |count| {
            let key = |hash| KeyDigest { hash, digest: 1, hlc: Hlc::ZERO };
            let span = KeySpan::whole(BucketSet::ALL);
            KeyList::checked(span, (0..count).map(key).collect()).unwrap()
        };
        let of =
            |count| encoded(ExchangeBody::Keys { scope: ExchangeScope::Live, list: keys(count) });
        assert!(Message::decode(&of(KEYS_MAX as u64)).is_ok());
        assert!(Message::decode(&of(KEYS_MAX as u64 + 1)).is_err());
        let of = |count| encoded(ExchangeBody::Differ { upto: 0, hashes: (0..count).collect() });
        assert!(Message::decode(&of(2 * KEYS_MAX as u64)).is_ok());
        assert!(Message::decode(&of(2 * KEYS_MAX as u64 + 1)).is_err());
    }

    #[test]
    fn timestamps_show_which_side_is_behind() {
        let mut divergence = Divergence::default();
        divergence.record(Hlc(5), Hlc(0));
        divergence.record(Hlc(9), Hlc(7));
        assert_eq!(divergence, Divergence { keys: 2, initiator: None, responder: Some(Hlc(5)) });
        divergence.record(Hlc(3), Hlc(3));
        divergence.add(&Divergence { keys: 1, initiator: Some(Hlc(1)), responder: None });
        assert_eq!(
            divergence,
            Divergence { keys: 4, initiator: Some(Hlc(1)), responder: Some(Hlc(3)) }
        );
    }

    proptest! {
        #[test]
        fn only_canonical_bytes_decode(kind in 0u8..12, scope in 0u8..4, bytes: Vec<u8>) {
            for bytes in [bytes.clone(), [&[kind, 0, 0, 0, 0, scope], &bytes[..]].concat()] {
                if let Ok(message) = Message::decode(&bytes) {
                    let mut again = Vec::new();
                    message.encode(&mut again);
                    prop_assert_eq!(again, bytes);
                }
            }
        }
    }
}
