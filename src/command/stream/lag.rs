//! A group's count of read entries and its lag, by the rules of Redis 8. Both are unknown while a
//! deleted entry lies ahead of the group. After concurrent writes they are estimates.

use kvorum_value::stream::StreamView;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::record::StreamHeader;

/// The figures of a stream that those rules use.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamCounts {
    pub(super) header: StreamHeader,
    pub(super) length: u64,
    /// `0-0` if there is no entry.
    pub(super) first_id: StreamId,
}

impl StreamCounts {
    pub(super) fn of(stream: StreamView<'_>) -> StreamCounts {
        let first_id = stream.first_entry_id().unwrap_or_default();
        StreamCounts { header: stream.header(), length: stream.length() as u64, first_id }
    }

    /// The number of entries ever added.
    pub(super) const fn added(&self) -> u64 {
        self.header.removed.saturating_add(self.length)
    }

    fn has_deletion_from(&self, id: StreamId) -> bool {
        let deleted = self.header.max_deleted_id;
        self.length > 0 && deleted > StreamId::MIN && deleted >= id
    }

    /// The number of entries ever added up to `id`, where it follows from the stream's ends.
    fn added_up_to(&self, id: StreamId) -> Option<u64> {
        let StreamHeader { last_id, max_deleted_id, removed } = self.header;
        if self.added() == 0 || self.length == 0 && id <= last_id {
            return Some(self.added());
        }
        if id > StreamId::MIN && id < max_deleted_id {
            return None;
        }
        let has_no_gap = max_deleted_id == StreamId::MIN || max_deleted_id < self.first_id;
        match id {
            _ if id >= last_id => (id == last_id).then_some(self.added()),
            _ if id <= self.first_id && has_no_gap => {
                Some(removed + u64::from(id == self.first_id))
            }
            _ => None,
        }
    }

    /// The count of a group that was at `from` with the count `read`, after it has read `id`.
    pub(super) fn after_reading(
        &self,
        (from, read): (StreamId, Option<u64>),
        id: StreamId,
    ) -> Option<u64> {
        match read {
            Some(read) if from >= self.first_id && !self.has_deletion_from(from) => {
                Some(read.saturating_add(1))
            }
            _ => self.added_up_to(id),
        }
    }

    /// The number of entries that a group at `id` with the count `read` has yet to deliver.
    pub(super) fn lag(&self, id: StreamId, read: Option<u64>) -> Option<u64> {
        if self.length == 0 || id.max(self.header.max_deleted_id) < self.first_id {
            return Some(self.length);
        }
        let read = read.filter(|_| !self.has_deletion_from(id)).or_else(|| self.added_up_to(id));
        read.map(|read| self.added().saturating_sub(read))
    }
}
