//! What follows from what a peer says where a connection for gossip begins: where members are by now, and whether this
//! node is one still.
//!
//! Several nodes may be removed while they are away, and then come back together. None of them could be told by the
//! others, but this tells each, before it counts.

use std::net::IpAddr;

use tracing::{debug, error, warn};

use crate::node::cluster::whereabouts::Introduction;
use crate::peer::address_book::Hint;
use crate::peer::identity::Remote;
use crate::peer::inbox::Introduced;
use crate::ring::member::Member;
use crate::ring::topology::{Epoch, Topology};

use super::Node;

impl Node {
    /// `peer` has proved itself, and said that; `from`: whence it came, if it has dialed.
    pub(super) fn introduced(
        &self,
        peer: &Remote,
        from: Option<IpAddr>,
        said: &[u8],
    ) -> Introduced {
        if said.is_empty() {
            // An earlier build, which may have moved all the same.
            let hints = self.cluster.hear_silent(peer, from).into_iter().collect();
            return Introduced { hints, ..Introduced::default() };
        }
        let introduction = match Introduction::decode(said) {
            Ok(introduction) => introduction,
            Err(why) => {
                debug!(peer = %peer.node, %why, "an unreadable introduction");
                return Introduced::default();
            }
        };
        let (epoch, is_disowned) = (introduction.epoch, !introduction.knows);
        // One that knows an older topology has not heard of this node yet.
        if is_disowned
            && epoch > self.cluster.topology().epoch()
            && !self.cluster.agreement.has_left()
        {
            self.go();
            self.meta_left(epoch);
        }
        let hints = self.cluster.hear_introduction(peer, from, introduction);
        Introduced { is_disowned, hints }
    }

    /// This node is no member any more.
    pub(super) fn go(&self) {
        if !self.cluster.agreement.leave() {
            return;
        }
        error!("the cluster has gone on without this node: it counts in nothing any more");
        self.cluster.steer_own(&self.engine);
        self.links.tell_status(&self.engine);
    }

    /// The folder shall say so, too. Call it on the runtime.
    pub(super) fn note_left(&self, epoch: Epoch) {
        // It is written to disk. The runtime's other tasks go on on another thread meanwhile.
        let noted = tokio::task::block_in_place(|| self.engine.life.note_left(epoch));
        if let Err(why) = noted {
            warn!(%why, "it is not noted that this node has left");
        }
    }

    /// Whom to ask where members are: all others, if there was no link to some of them since this node began. `None`:
    /// it does not look for them yet.
    pub fn whom_to_ask(&self) -> Option<Vec<Member>> {
        self.links.running()?;
        let is_missed = |peer| self.links.links_so_far(peer) == 0;
        if self.cluster.agreement.has_left() || !self.cluster.others().any(is_missed) {
            return Some(Vec::new());
        }
        let (me, topology) = (self.cluster.id(), self.cluster.topology());
        Some(topology.members().iter().filter(|member| member.node != me).cloned().collect())
    }

    /// Somebody says that the members are there.
    pub fn hear_whereabouts(&self, topology: &Topology) {
        let Some(links) = self.links.running() else { return };
        for member in topology.members() {
            let at = member.whereabouts().for_peers().to_string();
            links.hint(Hint { node: member.node, at, run: None });
        }
    }

    /// Keeps for the next process who has moved, if that is news.
    pub(super) fn keep_moved(&self) {
        if let Some(moved) = self.cluster.take_moved() {
            let life = self.engine.life.clone();
            tokio::task::spawn_blocking(move || {
                if let Err(why) = life.keep_moved(&moved) {
                    warn!(%why, "it is not noted who has moved");
                }
            });
        }
    }
}
