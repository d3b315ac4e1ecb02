//! Simulated author watermarks, mirroring `node/repair/author_progress.rs`. They are used whether
//! or not the common watermark is stalled, since no rule may depend on that.

use std::rc::Rc;

use crate::anti_entropy::pending_sync::SyncSeq;
use crate::base::id::VnodeId;
use crate::causality::watermark::Watermark;
use crate::value::entry::Entry;
use crate::value::record::{self, Record, encode_full_state};

use super::coordinate::index_of;
use super::frame::{Frame, KeyRecord};
use super::mutants::Mutant;
use super::node::SimNode;
use super::oracle::{Facts, iter_writes};
use super::plan::VNODES;
use super::run::Simulation;

impl Simulation {
    /// Confirms the reports that `at` has received, and sends its own.
    pub(super) fn poll_author_progress(&mut self, at: usize) {
        let is_hasty = self.is_mutant(Mutant::ProgressDespiteGap);
        let actor = self.nodes[at].actor();
        let SimNode { progress, pending_sync, store, peers, wal_unwritable, .. } =
            &mut self.nodes[at];
        if !self.plan.uses_author_watermarks || *wal_unwritable {
            return;
        }
        let is_in_step = |vnode, peer| is_hasty || pending_sync.is_in_step(vnode, peer);
        if !peers.iter().any(|peer| peer.incoming.has_pending()) {
            progress.confirm(is_in_step);
        }
        let own =
            (0..VNODES).map(VnodeId).map(|one| pending_sync.own_progress(one, store.hlc(one)));
        for (peer, report) in progress.on_own_progress(actor, own) {
            self.send(at, index_of(peer), Frame::Progress(report));
        }
    }

    /// `at` has all live data of a peer whose watermark is `theirs`.
    pub(super) fn adopt_author_watermarks(
        &mut self,
        at: usize,
        vnode: VnodeId,
        started_at: SyncSeq,
        theirs: &Watermark,
    ) {
        let node = &self.nodes[at];
        let news = theirs.authors_above(&node.store.watermark(vnode));
        if news.is_none() || !node.pending_sync.has_all_since(started_at) {
            return;
        }
        node.store.write(vnode, node.wall(self.now), |keys| keys.raise_watermark(news.clone()));
        if news.authors().iter().any(|dot| node.disk.incarnations.has_ended(dot.actor)) {
            self.update_pending_sync(at, |sync, out| sync.on_orphan_writes(vnode, out));
        }
        self.log_watermark(at, vnode);
        self.schedule_watermark_poll(at);
    }

    /// Sends the entry with the watermark ahead of the reply to a check, if `peer` may have missed
    /// removals that are purged here.
    pub(super) fn send_purged_removals(&mut self, at: usize, peer: usize, key: usize) {
        let (name, vnode) = &self.placement.keys[key];
        let watermark = self.nodes[at].store.watermark(*vnode);
        if watermark.has_authors() && !self.is_mutant(Mutant::CheckWithoutWatermark) {
            let mut record = KeyRecord { watermark, ..self.full_record(at, key) };
            if record.bytes.is_empty() {
                let mut bytes = Vec::new();
                encode_full_state(&mut bytes, name, &Entry::new());
                record.bytes = Rc::from(bytes);
            }
            self.send(at, peer, Frame::Put { id: 0, record });
        }
    }

    /// The facts of a record, without the removals that its sender has purged.
    pub(super) fn conveyed_facts(&self, sent: &KeyRecord) -> Facts {
        let entry = match record::decode(&sent.bytes) {
            _ if !self.plan.uses_author_watermarks => return sent.facts,
            Ok((_, Record::FullState(entry))) => entry,
            Ok((_, Record::Plain(plain))) => Entry::from_plain(&plain),
            _ => return sent.facts,
        };
        let writes = &self.history.histories[sent.key].writes;
        let is_named = |write: usize| entry.context().contains(writes[write].dot);
        let subset = |set, keeps: &dyn Fn(usize) -> bool| {
            iter_writes(set).filter(|&write| keeps(write)).fold(0, |all, write| all | 1 << write)
        };
        let Facts { seen, metas, values, increments, metas_removed, values_removed } = sent.facts;
        let increments =
            subset(increments, &|write| is_named(write) && is_named(writes[write].base));
        let [metas, values, metas_removed, values_removed] =
            [metas, values, metas_removed, values_removed].map(|set| subset(set, &is_named));
        Facts { seen, metas, values, increments, metas_removed, values_removed }
    }
}
