//! A connection's client-side caching state, and the tracking of its reads.

use std::sync::Arc;

use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_node::pubsub::tracking::Tracker;

use super::Session;
use crate::Server;

/// Which of a client's reads are tracked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TrackingMode {
    All,
    /// Only those after CACHING YES.
    OptIn,
    /// All except those after CACHING NO.
    OptOut,
}

/// The tracking state of a connection.
#[derive(Debug)]
pub(crate) struct TrackingState {
    pub(crate) tracker: Arc<Tracker>,
    pub(crate) mode: TrackingMode,
    /// What CLIENT CACHING has set for the next command.
    pub(crate) caching_override: Option<bool>,
    /// Whether the reads of the current command are tracked.
    pub(crate) is_command_tracked: bool,
}

impl Session {
    /// Turns tracking off.
    pub(crate) fn stop_tracking(&mut self, server: &Server) {
        if let Some(caching) = self.tracking.take() {
            server.node.pubsub.untrack(&caching.tracker);
            self.client.attributes.lock().tracking = None;
        }
    }

    /// Called before each command. CLIENT CACHING applies to the next command or to a whole
    /// transaction; CLIENT subcommands do not count.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn reset_caching_override(&mut self) {
        if let Some(caching) = &mut self.tracking
            && !self.multi.is_open()
            && !self.last_command.starts_with("client|")
        {
            caching.caching_override = None;
        }
    }

    /// Called after each command. A key can be invalidated after it was tracked and before the
    /// reply has its position. The client would keep that value for good if the push came first.
    #[inline(never)] // Common requests skip it.
    pub(super) fn order_invalidations(&mut self) {
        if let Some(caching) = &mut self.tracking
            && std::mem::take(&mut caching.is_command_tracked)
            && self.pending > 0
        {
            self.replies.move_pushes_behind_last();
        }
    }

    /// Tracks the reads of a command queued in a transaction, given client-visible key names.
    pub(crate) fn track_queued_reads(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
    ) {
        if let Ok(renamed) = self.renamed(server, spec, args) {
            self.track_reads(server, spec, &renamed.apply(args));
        }
    }

    /// Tracks the keys that a command is about to read, given stored key names.
    pub(crate) fn track_reads(&mut self, server: &Server, spec: &Spec, args: &[&[u8]]) {
        let Some(caching) = &mut self.tracking else { return };
        let is_cached = match caching.mode {
            TrackingMode::All => true,
            TrackingMode::OptIn => caching.caching_override == Some(true),
            TrackingMode::OptOut => caching.caching_override != Some(false),
        };
        let is_cached = is_cached && !caching.tracker.is_broadcast();
        if matches!(spec.run, ExecKind::Atomic(_)) {
            caching.is_command_tracked |= is_cached;
            server.node.pubsub.track_script(&caching.tracker, is_cached);
        } else if is_cached && spec.flags.has(Flag::Readonly) {
            caching.is_command_tracked = true;
            for index in spec.key_positions(args).into_iter().flatten() {
                server.node.pubsub.track_key(&caching.tracker, args[index]);
            }
        }
    }
}
