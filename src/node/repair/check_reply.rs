//! Replica side of a quorum round: answers a peer's check of one key.
//!
//! The peer merges a differing entry by itself, so its readers could see a part of a transaction.
//! A coordinator that may lack transactions therefore asks to be answered
//! [behind the streams](super::stream_barrier), like an exchange.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::sync::Arc;
use std::{io, mem};

use bytes::BytesMut;

use crate::common::batch::Batch;
use kvorum_base::hash::Digest;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_causality::watermark::Watermark;
use kvorum_coordinator::context_check;
use kvorum_peer::message::{
    CHECK_BEHIND_STREAMS, CHECK_FULL_RECORD, CheckResponse, Message, PUT_NO_ACK,
};
use kvorum_peer::outbox::Outbox;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn;
use kvorum_value::entry::Entry;
use kvorum_value::record::encode_full_state;

use super::RepairService;

/// A [`Message::Check`] and its sender.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IncomingCheck<'a> {
    pub(crate) peer: MemberIndex,
    pub(crate) id: u64,
    pub(crate) vnode: VnodeId,
    pub(crate) flags: u8,
    pub(crate) digest: Digest,
    pub(crate) key: &'a [u8],
}

impl IncomingCheck<'_> {
    pub(crate) fn answer(self, repair: &Arc<RepairService>, batch: &mut Batch) {
        let IncomingCheck { peer, id, vnode, flags, digest, key } = self;
        let (engine, routes) = (&repair.engine, &repair.cluster.routes);
        if !routes.reachability(routes.me()).is_quorum_eligible() || vnode.0 >= routes.vnodes() {
            let verdict = CheckResponse::NotQuorumEligible;
            return batch.to(peer).send(&Message::CheckReply { id, verdict });
        }
        let mut payload = BytesMut::new();
        let seen = engine.store.read(vnode, batch.now, |keys| {
            // The coordinator evicts, and a peer of an earlier release does not report its reads.
            keys.record_remote_read(key, || repair.executor.router.scheduler.evicts_from(vnode));
            keys.read_summary(key)
        });
        let has_purged =
            seen.digest != digest && repair.engine.store.watermark(vnode).has_authors();
        let all = flags & CHECK_FULL_RECORD != 0;
        let must_hold =
            || flags & CHECK_BEHIND_STREAMS != 0 && repair.replication.may_lack_txns(peer, engine);
        // A write between the two reads only makes the result newer than required.
        let verdict = match context_check::answer_check(seen, digest, all, has_purged) {
            context_check::CheckReply::Same => CheckResponse::Same,
            context_check::CheckReply::Summary(known) => {
                repair.metrics.checks_known.bump();
                known.encode(&mut payload);
                CheckResponse::Summary(&payload)
            }
            context_check::CheckReply::FullEntry => match self.read_entry(repair, batch) {
                Ok(reply) if must_hold() => return HeldCheckReplies::push(repair, peer, reply),
                Ok(reply) => return reply.send(repair, batch, peer),
                Err(_) => CheckResponse::NotQuorumEligible,
            },
        };
        // After the read: what it saw must be in the WAL before the reply is sent.
        engine.require_key_commit(batch, vnode, Some(key));
        batch.to(peer).send(&Message::CheckReply { id, verdict });
    }

    fn read_entry(self, repair: &RepairService, batch: &mut Batch) -> io::Result<EntryReply> {
        let (IncomingCheck { id, vnode, key, .. }, mut record) = (self, BytesMut::new());
        // An older watermark may not cover a purged tombstone, and a newer one may cover a write
        // that the entry lacks.
        let (is_stored, watermark) = loop {
            let watermark = repair.engine.store.watermark(vnode);
            let is_stored = repair.engine.encode_record(batch, vnode, key, &mut record)?;
            let after = repair.engine.store.watermark(vnode);
            if !after.has_authors() || after == watermark {
                break (is_stored, after);
            }
            record.clear();
        };
        // A replica that has missed the flush still stores the cleared value.
        if !is_stored && let Some(seen) = repair.engine.store.flushed_context(vnode, key) {
            encode_full_state(&mut record, key, &Entry::from_context(seen));
        }
        let mut absent = None;
        if !is_stored {
            encode_full_state(absent.insert(Vec::new()), key, &Entry::new());
        }
        Ok(EntryReply { id, vnode, record, absent, watermark })
    }
}

/// The reply to a check whose digest differs.
#[derive(Debug)]
struct EntryReply {
    id: u64,
    vnode: VnodeId,
    record: BytesMut,
    /// An empty entry of the key, if it is not stored.
    absent: Option<Vec<u8>>,
    watermark: Watermark,
}

impl EntryReply {
    /// If `peer` may have missed removals that are purged here, it is first sent the entry with the
    /// watermark, as in an exchange.
    fn send(&self, repair: &RepairService, batch: &mut Batch, peer: MemberIndex) {
        let vnode = self.vnode;
        repair.engine.require_commit(batch, vnode);
        if self.watermark.has_authors() {
            let (id, gc_watermark) = (PUT_NO_ACK, &self.watermark.encode()[..]);
            let record = self.absent.as_deref().unwrap_or(&self.record);
            batch.to(peer).send(&Message::PutWithWatermark { id, vnode, gc_watermark, record });
        }
        let verdict = CheckResponse::Differs(&self.record);
        batch.to(peer).send(&Message::CheckReply { id: self.id, verdict });
    }
}

/// The replies that wait for a peer's next barrier. A peer is listed while a task runs for it.
#[derive(Debug, Default)]
pub(super) struct HeldCheckReplies(Mutex<BTreeMap<MemberIndex, Vec<HeldReply>>>);

#[derive(Debug)]
struct HeldReply {
    link: Arc<Outbox>,
    reply: EntryReply,
}

impl HeldCheckReplies {
    fn push(repair: &Arc<RepairService>, peer: MemberIndex, reply: EntryReply) {
        let Some(link) = repair.replication.outbox(peer) else { return };
        match repair.check_replies.0.lock().entry(peer) {
            MapEntry::Occupied(held) => held.into_mut().push(HeldReply { link, reply }),
            MapEntry::Vacant(none) => {
                none.insert(vec![HeldReply { link, reply }]);
                spawn(HeldCheckReplies::send_all(repair.clone(), peer));
            }
        }
    }

    fn take(&self, peer: MemberIndex) -> Option<Vec<HeldReply>> {
        let mut all = self.0.lock();
        let held = all.get_mut(&peer).map(mem::take).filter(|held| !held.is_empty());
        if held.is_none() {
            all.remove(&peer);
        }
        held
    }

    async fn send_all(repair: Arc<RepairService>, peer: MemberIndex) {
        let is_awaited = |held: &HeldReply| !held.link.is_closed();
        while let Some(held) = repair.check_replies.take(peer) {
            let vnodes = Vec::from_iter(held.iter().map(|it| it.reply.vnode));
            repair
                .barriers
                .wait_for_streams(peer, &vnodes, || held.last().is_some_and(is_awaited))
                .await;
            let mut batch = repair.executor.batch();
            repair.executor.begin(&mut batch);
            for HeldReply { reply, .. } in held.into_iter().filter(is_awaited) {
                reply.send(&repair, &mut batch, peer);
            }
            // On failure, the peer's deadline completes its requests.
            let _ = repair.executor.commit_batch(&mut batch).await;
        }
    }
}
