//! The pub/sub messages that a batch delivers to local subscribers.
//!
//! ```text
//!  buffer:    | message a 1 | message a 2 | message b 3 |   encoded once for all subscribers
//!  messages:  └──── to subscribers of a ──┘└─── of b ───┘   one push per run of recipients
//! ```
//!
//! Messages are delivered at the end of the batch, and each receiving connection is woken once.

use std::cell::OnceCell;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::lock::RwLock;

use super::reply_queue::ReplyQueue;
use kvorum_base::id::MemberIndex;

/// The kind of a subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChannelKind {
    /// A channel.
    Channel,
    /// All channels whose names match a pattern.
    Pattern,
    /// A shard channel (SSUBSCRIBE). These have their own namespace and no patterns.
    Shard,
}

impl ChannelKind {
    /// The wire code.
    pub(crate) const fn code(self) -> u8 {
        match self {
            ChannelKind::Channel => 0,
            ChannelKind::Pattern => 1,
            ChannelKind::Shard => 2,
        }
    }

    pub(crate) const fn of(code: u8) -> Option<ChannelKind> {
        match code {
            0 => Some(ChannelKind::Channel),
            1 => Some(ChannelKind::Pattern),
            2 => Some(ChannelKind::Shard),
            _ => None,
        }
    }
}

/// A message that has not been published yet, such as one that waits for its transaction to
/// succeed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PendingMessage {
    pub(crate) kind: ChannelKind,
    pub(crate) channel: Box<[u8]>,
    pub(crate) payload: Box<[u8]>,
}

/// The subscribers of one name.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    /// Local connections, each once, sorted by address in memory.
    pub(crate) local: Vec<Arc<ReplyQueue>>,
    /// The subscriber counts that other nodes have reported.
    pub(crate) remote: SmallVec<(MemberIndex, u32), 2>,
}

/// A channel or pattern that has subscribers.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: Bytes,
    pub(crate) subscribers: RwLock<Subscribers>,
}

/// One message. The ranges index the batch's buffer.
#[derive(Debug)]
struct EncodedMessage {
    all: Range<usize>,
    channel: Range<usize>,
    message: Range<usize>,
    to: Option<Arc<Topic>>,
    patterns: SmallVec<Arc<Topic>, 1>,
}

/// Encoded messages and their local recipients.
#[derive(Debug, Default)]
pub(crate) struct PublishBatch {
    buffer: BytesMut,
    messages: Vec<EncodedMessage>,
    wakes: Vec<Arc<ReplyQueue>>,
}

/// Consecutive pushes in both protocols, which differ only in each push's first byte.
struct PushRun {
    resp2: Bytes,
    resp3: OnceCell<Bytes>,
    heads: SmallVec<usize, 4>,
}

impl PushRun {
    fn encoded_in(&self, protocol: Protocol) -> &Bytes {
        match protocol {
            Protocol::Resp2 => &self.resp2,
            Protocol::Resp3 => self.resp3.get_or_init(|| {
                let mut bytes = BytesMut::from(&self.resp2[..]);
                self.heads.iter().for_each(|&head| bytes[head] = b'>');
                bytes.freeze()
            }),
        }
    }
}

impl PublishBatch {
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Drops all messages.
    pub(crate) fn clear(&mut self) {
        self.buffer.clear();
        self.messages.clear();
    }

    /// Adds a message for local subscribers.
    pub(crate) fn add(
        &mut self,
        kind: ChannelKind,
        channel: &[u8],
        message: &[u8],
        to: Option<Arc<Topic>>,
        patterns: SmallVec<Arc<Topic>, 1>,
    ) {
        let start = self.buffer.len();
        let mut text = Reply {
            bytes: std::mem::take(&mut self.buffer),
            protocol: Protocol::Resp2,
            size_max: None,
        };
        text.push(3);
        let write_bulk = |text: &mut Reply, write_bulk: &[u8]| {
            text.bulk(write_bulk);
            let end = text.bytes.len() - 2;
            end - write_bulk.len()..end
        };
        write_bulk(&mut text, if kind == ChannelKind::Shard { b"smessage" } else { b"message" });
        let (channel, message) = (write_bulk(&mut text, channel), write_bulk(&mut text, message));
        self.buffer = text.bytes;
        let all = start..self.buffer.len();
        self.messages.push(EncodedMessage { all, channel, message, to, patterns });
    }

    /// Delivers all messages to local subscribers. One with more than `size_max` unread bytes is
    /// disconnected.
    pub(crate) fn deliver(&mut self, size_max: usize) {
        let text = self.buffer.split().freeze();
        let messages = std::mem::take(&mut self.messages);
        let has_same_recipients = |one: &EncodedMessage, other: &EncodedMessage| {
            let same = match (&one.to, &other.to) {
                (Some(one), Some(other)) => Arc::ptr_eq(one, other),
                _ => false,
            };
            same && one.patterns.is_empty() && other.patterns.is_empty()
        };
        for messages in messages.chunk_by(has_same_recipients) {
            let (Some(first), Some(last)) = (messages.first(), messages.last()) else { continue };
            let start = first.all.start;
            if let Some(to) = &first.to {
                let resp2 = text.slice(start..last.all.end);
                let heads = messages.iter().map(|message| message.all.start - start).collect();
                self.push(to, &PushRun { resp2, resp3: OnceCell::new(), heads }, size_max);
            }
            for pattern in &first.patterns {
                let mut push = Reply::new(Protocol::Resp2);
                push.push(4);
                push.bulk(b"pmessage");
                push.bulk(&pattern.name);
                push.bulk(&text[first.channel.clone()]);
                push.bulk(&text[first.message.clone()]);
                let (resp2, heads) = (push.bytes.freeze(), SmallVec::from(&[0]));
                self.push(pattern, &PushRun { resp2, resp3: OnceCell::new(), heads }, size_max);
            }
        }
        self.messages = messages;
        self.messages.clear();
        self.wakes.drain(..).for_each(|subscriber| subscriber.wake());
    }

    fn push(&mut self, to: &Topic, run: &PushRun, size_max: usize) {
        for subscriber in &to.subscribers.read().local {
            if subscriber.enqueue_push(|protocol| run.encoded_in(protocol), size_max) {
                self.wakes.push(subscriber.clone());
            }
        }
    }
}
