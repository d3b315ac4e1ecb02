//! A vnode's access to the WAL, directly or through the buffer of a transaction.

use bytes::BytesMut;

use crate::log::frame::{self, FrameKind};
use crate::log::position::LogPosition;
use crate::log::{Log, prewrite};
use kvorum_base::id::VnodeId;
use kvorum_base::unlikely;
use kvorum_base::wire::WireWrite;

use super::Store;
use super::txn::StagedFrames;

/// Appends one vnode's frames to the log. The vnode's lock is held, so frames are in the order of
/// the changes.
#[derive(Clone, Copy)]
pub(crate) struct VnodeLog<'a> {
    pub(crate) store: &'a Store,
    pub(crate) vnode: VnodeId,
    /// Within a transaction, the buffer in which frames wait for the commit.
    pub(super) staged: Option<&'a StagedFrames>,
}

impl<'a> VnodeLog<'a> {
    pub(crate) fn log(self) -> Option<&'a Log> {
        self.store.log.as_deref()
    }

    /// Appends a frame whose payload `write` produces, and returns its position (the default
    /// without a log).
    pub(crate) fn append(self, kind: FrameKind, write: impl FnOnce(&mut BytesMut)) -> LogPosition {
        self.store.set_replaying(false);
        if let Some(staged) = self.staged {
            return staged.append(self.vnode, kind, write);
        }
        self.log().map_or(LogPosition::default(), |log| log.append(self.vnode, kind, write))
    }

    /// The same for a frame that repeats what the log already says, so that an older one is dead.
    pub(crate) fn append_copy(
        self,
        kind: FrameKind,
        write: impl FnOnce(&mut BytesMut),
    ) -> LogPosition {
        let Some(log) = self.log().filter(|_| self.staged.is_none()) else {
            return self.append(kind, write);
        };
        self.store.set_replaying(false);
        log.append_copy(self.vnode, |out| frame::append(out, kind, self.vnode, write))
    }

    /// Appends a frame with this payload.
    #[inline(never)] // One copy for several hot callers.
    pub(crate) fn append_bytes(self, kind: FrameKind, payload: &[u8]) -> LogPosition {
        if let Some(staged) = self.staged
            && unlikely!(payload.len() >= prewrite::size_min())
            && let Some(position) = staged.append_prewritten(self, kind, payload)
        {
            return position;
        }
        self.append(kind, |out| out.put(payload))
    }
}
