//! What this node's log lost, or cannot take: which vnodes that concerns, and what follows.
//!
//! * After a restart, a vnode of which something may be lost counts in nothing until enough peers
//!   have restored it ([`crate::anti_entropy::recovery`]). Where no other replica exists and the
//!   loss is certain, the vnode is not served at all unless the operator says so: an old value
//!   in a lost one's place would be a lie.
//! * A node that comes back with all that it had missed what happened meanwhile. It counts when it
//!   has compared itself with every replica that it can reach. (It could count at once, for reads
//!   would ask others; but it would take over as coordinator while the one before it still has
//!   writes on their way.)
//! * While the log takes nothing (a full disk), peers' changes are not kept either. They are told
//!   that this node counts in nothing, and it recovers from them when the log works again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tracing::{error, info, warn};

use crate::base::id::VnodeId;
use crate::node::engine::damaged::Losses;

use super::Mend;

impl Mend {
    /// Takes note of damaged vnodes that no other replica can restore.
    pub(in crate::node) fn note_damage(&self, losses: &Losses) {
        for &vnode in losses.damaged.range(..VnodeId(self.cluster.routes.vnodes())) {
            let alone = self.cluster.routes.replicas(vnode).len() == 1;
            if !alone {
                warn!(vnode = vnode.0, "records are lost: restoring the vnode from its replicas");
            } else if self.accept_damage {
                warn!(vnode = vnode.0, "records are lost for good, served all the same as asked");
            } else {
                error!(
                    vnode = vnode.0,
                    "records are lost and no replica can restore them: the vnode is not served; \
                     --accept-damage serves what is left"
                );
                self.engine.damaged.add(vnode);
            }
        }
    }

    /// Whether this node has others, and has met none of them since its folder was made. For all it
    /// knows that was wiped: it must not count, nor write under a name that it may have used.
    pub(in crate::node) fn is_unmet(&self) -> bool {
        self.cluster.routes.members() > 1 && !self.engine.life.has_met_anybody()
    }

    /// Notes in the folder that all that was lost is here again, once it is durable. Until then
    /// another process would have to bring it from the peers once more. What nobody can restore, and
    /// is not served for that, stays lost.
    pub(in crate::node) fn watch_recovery(self: &Arc<Mend>) {
        // While it is being noted, whoever asked for the life would have to wait for the disk.
        let is_noted =
            || self.engine.mending.load(Ordering::Acquire) || self.engine.life.is_whole();
        let Some(log) = self.engine.log.clone().filter(|_| !is_noted()) else { return };
        let is_over = |mend: &Mend| {
            let restored = mend.cluster.unsettled.look(|debts| debts.recovery().is_whole());
            restored && !mend.engine.ignores_changes() && mend.engine.vnodes_damaged() == 0
        };
        if !is_over(self) || self.engine.mending.swap(true, Ordering::AcqRel) {
            return;
        }
        let mend = self.clone();
        tokio::task::spawn_blocking(move || {
            let durable = log.sync().map_err(std::io::Error::other);
            // Nobody reminds this node of another life meanwhile.
            let links = mend.links.coming_up.lock();
            let noted = durable.and_then(|()| mend.engine.life.mend(|| is_over(&mend)));
            drop(links);
            if let Err(error) = noted {
                warn!(%error, "not noted that this node is whole again");
            }
            mend.engine.mending.store(false, Ordering::Release);
        });
    }

    /// Looks whether the log takes writes, and tells the peers when that has changed.
    pub(in crate::node) fn watch_log(&self) {
        let Some(log) = &self.engine.log else { return };
        match (log.refusal(), self.engine.ignores_changes()) {
            (Some(why), false) => {
                error!(why, "the log takes nothing: writes are refused, reads go on");
                self.engine.ignoring.store(true, Ordering::Release);
                self.tell_debts(|debts, out| debts.on_log(false, out));
                self.cluster.steer_own(&self.engine);
                // A link on which a change was dropped must acknowledge nothing any more; the
                // next one begins with saying that this node counts in nothing.
                for peer in self.cluster.others() {
                    self.links.missed(peer);
                }
            }
            (None, true) => {
                info!("the log takes writes again");
                // Recovering first: in between it would count with all that it missed.
                self.begin_recovery(&Losses::missed());
                self.engine.ignoring.store(false, Ordering::Release);
                self.tell_debts(|debts, out| debts.on_log(true, out));
                self.cluster.steer_own(&self.engine);
                self.links.tell_status(&self.engine);
            }
            _ => {}
        }
    }
}
