//! Ids and entries in replies.

use std::ops::RangeInclusive;

use kvorum_base::wire::{StackBuffer, WireWrite};
use kvorum_resp::reply::Reply;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::{ScanOrder, StreamEntry, StreamView};

pub(super) fn reply_id(id: StreamId, reply: &mut Reply) {
    let (mut text, mut digits) = (StackBuffer::new(), itoa::Buffer::new());
    text.put(digits.format(id.ms).as_bytes());
    text.put_u8(b'-');
    text.put(digits.format(id.seq).as_bytes());
    reply.bulk(text.bytes());
}

/// Writes an entry's id, and an array of its fields and values.
pub(super) fn reply_entry(entry: &StreamEntry<'_>, reply: &mut Reply) {
    reply.array(2);
    reply_id_and_fields(entry, reply);
}

/// The same with the time since the entry's last delivery, and the number of its deliveries.
pub(super) fn reply_entry_with_deliveries(
    entry: &StreamEntry<'_>,
    (idle_ms, count): (i64, i64),
    reply: &mut Reply,
) {
    reply.array(4);
    reply_id_and_fields(entry, reply);
    reply.integer(idle_ms);
    reply.integer(count);
}

#[inline]
fn reply_id_and_fields(entry: &StreamEntry<'_>, reply: &mut Reply) {
    let fields = entry.fields();
    reply_id(entry.id, reply);
    reply.array(fields.iter().count());
    fields.iter().for_each(|field| reply.bulk(field));
}

/// The items of an array whose length is known only at its end.
#[derive(Debug)]
pub(super) struct ArrayBuilder {
    items: Reply,
    pub(super) len: usize,
}

impl ArrayBuilder {
    /// An empty array in the protocol of `reply`.
    pub(super) fn for_reply(reply: &Reply) -> ArrayBuilder {
        ArrayBuilder { items: Reply::new(reply.protocol), len: 0 }
    }

    /// Counts an item, which the caller writes to the result.
    pub(super) fn item(&mut self) -> &mut Reply {
        self.len += 1;
        &mut self.items
    }

    /// Adds up to `count` entries of a range.
    pub(super) fn add_range(
        &mut self,
        stream: StreamView<'_>,
        (ids, order): (RangeInclusive<StreamId>, ScanOrder),
        count: usize,
    ) {
        stream.scan_entries(ids, order, |entry| {
            reply_entry(&entry, self.item());
            self.len < count
        });
    }

    pub(super) fn finish(self, reply: &mut Reply) {
        reply.array(self.len);
        reply.bytes.extend_from_slice(&self.items.bytes);
    }
}

/// Writes an array of up to `count` entries of a range. `count` is not zero.
pub(super) fn reply_range(
    stream: StreamView<'_>,
    range: (RangeInclusive<StreamId>, ScanOrder),
    count: usize,
    reply: &mut Reply,
) {
    let mut entries = ArrayBuilder::for_reply(reply);
    entries.add_range(stream, range, count);
    entries.finish(reply);
}

/// Writes an array of all entries.
pub(crate) fn reply_all_entries(stream: StreamView<'_>, reply: &mut Reply) {
    reply_range(stream, (StreamId::MIN..=StreamId::MAX, ScanOrder::Ascending), usize::MAX, reply);
}
