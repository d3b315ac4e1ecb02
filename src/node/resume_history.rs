//! This node's copy of the [resume points](kvorum_membership::resume_points).
//!
//! A node with a full disk must start and stay linked, so a failed write is only retried. Such a
//! node confirms no watermark, and its peers send it their points on each link.

use std::io;

use kvorum_base::id::NodeId;
use kvorum_base::time::Hlc;
use kvorum_membership::resume_points::{DirectoryEnd, ResumeKind, ResumePoint, ResumePoints};
use kvorum_runtime::debug;
use kvorum_runtime::lock::Mutex;
use kvorum_storage::node_state::{NodeState, resume_points};

use super::common::clock;

/// The resume points that this node knows. They change only under the `link_up_lock`.
#[derive(Debug, Default)]
pub(super) struct ResumeHistory(Mutex<HistoryState>);

#[derive(Debug, Default)]
struct HistoryState {
    points: ResumePoints,
    is_dirty: bool,
    /// The end of the log at this start, until a peer has sent its points. No write has come from
    /// a peer until then, although the store's clock may have advanced.
    log_end: Option<Hlc>,
}

impl ResumeHistory {
    /// Loads the points, and adds this start of `me`.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn record_start(
        &self,
        node_state: &NodeState,
        me: NodeId,
        log_end: Hlc,
    ) -> io::Result<()> {
        let kind = match (node_state.is_resumed(), node_state.last_shutdown().clean) {
            (false, _) => ResumeKind::Empty,
            (true, false) => ResumeKind::Unclean,
            (true, true) => ResumeKind::Clean,
        };
        let (started_at, nonce) = (clock::now(), node_state.incarnation().nonce);
        let mut points = resume_points::read(node_state.dir())?;
        points.record_start(me, ResumePoint { started_at, nonce, log_end, kind });
        *self.0.lock() = HistoryState { points, is_dirty: true, log_end: Some(log_end) };
        Ok(())
    }

    pub(super) fn points(&self) -> ResumePoints {
        self.0.lock().points.clone()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        self.0.lock().points.encode()
    }

    /// As [`ResumePoints::has_diverged_from`], with the store's clock as the last write.
    pub(super) fn has_diverged_from(&self, theirs: &ResumePoints, own: DirectoryEnd) -> bool {
        let state = self.0.lock();
        let last_write = state.log_end.unwrap_or(own.last_write);
        state.points.has_diverged_from(theirs, DirectoryEnd { last_write, ..own })
    }

    /// Adds and persists a peer's points. Returns the nodes of which any was new.
    pub(super) fn merge(&self, node_state: &NodeState, theirs: &ResumePoints) -> Vec<NodeId> {
        let mut state = self.0.lock();
        let nodes = state.points.merge(theirs);
        (state.is_dirty, state.log_end) = (state.is_dirty || !nodes.is_empty(), None);
        drop(state);
        self.persist(node_state);
        nodes
    }

    pub(super) fn is_persisted(&self) -> bool {
        !self.0.lock().is_dirty
    }

    /// Writes the points if they have changed.
    pub(super) fn persist(&self, node_state: &NodeState) {
        if self.is_persisted() {
            return;
        }
        let points = self.0.lock().points.clone();
        match resume_points::write(node_state.dir(), &points) {
            Ok(()) => self.0.lock().is_dirty = false,
            Err(why) => debug!(%why, "cannot persist the members' starts; retrying"),
        }
    }
}
