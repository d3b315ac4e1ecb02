//! Handles link events and messages from peers: replicated writes, acknowledgements, forwarded
//! requests and RPCs.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;

use smallvec::SmallVec;

use super::common::reply_queue::ReplyBytes;
use crate::access::script_denial::ScriptDenial;
use crate::pubsub::monitor::SCRIPT_DENIAL;
use crate::pubsub::monitor::SLOW_COMMAND;
use crate::request::permit::Permits;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{Boot, MemberIndex, NodeId, VnodeId};
use kvorum_base::limits::WHOLE_COLLECTION_SIZE_MAX;
use kvorum_causality::watermark::Watermark;
use kvorum_command::spec::handler::AdminCommand;
use kvorum_coordinator::handover::DeathVote;
use kvorum_linear::receipts::SessionId;
use kvorum_membership::incarnation::{Incarnation, IncarnationTable};
use kvorum_peer::frame;
use kvorum_peer::identity::RemoteIdentity;
use kvorum_peer::inbox::{GossipHelloOutcome, LinkRejection, PeerHandler, PersistFuture};
use kvorum_peer::message::{Message, PUT_FROM_EXCHANGE, PUT_NO_ACK};
use kvorum_peer::outbox::Outbox;
use kvorum_peer::state::DownReason;
use kvorum_peer::stream_receiver::PendingSeqs;
use kvorum_raft::log::Term;
use kvorum_ring::topology::MEMBERS_MAX;
use kvorum_ring::topology::groups::GroupId;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{block_in_place, spawn};
use kvorum_runtime::{busy_period, debug, error};
use kvorum_value::record;
use kvorum_value::state_part::{PartAssembly, StatePart};

use super::Node;
use super::cluster::capabilities::Capability;
use super::cluster::handover::StatusMessage;
use super::cluster::handshake::HandshakeInfo;
use super::common::batch::Batch;
use super::engine::data_loss::LogOutage;
use super::read_reports::record_report;
use super::repair::check_reply::IncomingCheck;
use super::replication::pending_rpc::PendingRpc;
use super::request::forward::{ForwardReader, IncomingForward, peek_key};
use super::request::replica::dependent_record::SharedWaitingRecords;
use super::request::replica::large_record::PartialRecord;
use super::request::replica::merge::MergeResult;
use super::request::replica::screening::StateSender;

/// The node's handler for its peer links.
#[derive(Debug)]
pub(super) struct NodePeerHandler {
    node: Arc<Node>,
    /// Indexed by member index.
    readers: Arc<[Mutex<Option<LinkReader>>]>,
}

/// The buffers of one link's reader task.
#[derive(Debug)]
struct LinkReader {
    batch: Batch,
    forwards: ForwardReader,
    /// The outage of the WAL during which the link came up. Its handshake has then announced that
    /// this node is not quorum-eligible.
    announced_outage: Option<LogOutage>,
    /// Whether the batch must be acknowledged at once, even if it contains no write.
    must_ack: bool,
    /// Whether the peer's stream has no backlog that other messages could overtake.
    is_stream_live: bool,
    /// Whether the rest of the link's messages must be ignored, and not acknowledged.
    is_void: bool,
    /// Partially received large records, in order.
    partial_records: VecDeque<PartialRecord>,
    /// Dependent records that cannot be merged yet.
    waiting: SharedWaitingRecords,
    /// The entry that is arriving in parts.
    arriving_state: Option<Box<PartAssembly>>,
    /// The peer's incarnation and its record of other nodes' incarnations, until its first message.
    pending_handshake: Option<(Incarnation, IncarnationTable)>,
}

impl LinkReader {
    /// Call between two messages.
    fn free_large_buffers(&mut self) {
        self.batch.records.free_if_large();
        self.forwards.free_large_buffers();
    }
}

impl NodePeerHandler {
    pub(super) fn new(node: Arc<Node>) -> NodePeerHandler {
        let readers = (0..MEMBERS_MAX).map(|_| Mutex::default()).collect();
        NodePeerHandler { node, readers }
    }
}

/// Number of messages decoded ahead of handling, so that the memory they touch is prefetched
/// together.
const PREFETCH_WINDOW: usize = 16;

/// Returns the key of a message if it is cheap to extract.
fn key_of<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    match *message {
        Message::Rep { record, .. } => record::decode_key(record).ok(),
        Message::Check { key, .. } => Some(key),
        Message::Fwd { request, .. } | Message::SessionFwd { request, .. } => peek_key(request),
        _ => None,
    }
}

impl PeerHandler for NodePeerHandler {
    /// Builds the handshake: this node's incarnation, the incarnations it has seen of other nodes,
    /// and its position in the peer's stream. A peer that does not recognize the incarnation
    /// recorded for it has lost its state.
    fn handshake_payload(&self, to: NodeId) -> Vec<u8> {
        let node = &self.node;
        node.replication.handshake_for(to, &node.engine, node.linear.keyspace_summary()).encode()
    }

    fn on_link_up(
        &self,
        peer: NodeId,
        boot: Boot,
        handshake: &[u8],
        link: &Arc<Outbox>,
    ) -> Result<(), LinkRejection> {
        let node = &self.node;
        let index = node.cluster.routes.index(peer).ok_or("not a member")?;
        let handshake = HandshakeInfo::decode(handshake).map_err(|error| error.to_string())?;
        let keyspaces = || node.linear.keyspace_summary();
        node.cluster.check_peer_config(&node.engine.node_state, index, &handshake, &keyspaces)?;
        node.cluster
            .routes
            .set_allows_together(index, handshake.capabilities.has(Capability::LayoutTogether));
        let _one = node.replication.link_up_lock.lock();
        node.directory_check.on_handshake(index, &handshake).map_err(|error| error.to_string())?;
        let announced = node.replication.announced(index);
        if announced.start != node.engine.node_state.incarnation().start {
            return Err(
                "handshake rejected: local incarnation changed during the handshake; reconnecting"
                    .into(),
            );
        }
        let announced_outage = node.engine.log_outages.current();
        if announced_outage.is_some() && !announced.is_lossy {
            return Err(
                "handshake rejected: the WAL became unwritable during the handshake; reconnecting"
                    .into(),
            );
        }
        *self.readers[usize::from(index)].lock() = Some(LinkReader {
            batch: node.executor.batch(),
            forwards: ForwardReader::default(),
            announced_outage,
            must_ack: false,
            is_stream_live: false,
            is_void: false,
            partial_records: VecDeque::new(),
            waiting: SharedWaitingRecords::default(),
            arriving_state: None,
            pending_handshake: Some((handshake.incarnation, handshake.incarnations.clone())),
        });
        // Start and boot number together identify a process; a new process may have missed any
        // write.
        let life = u64::from(handshake.incarnation.start) << 16 | u64::from(boot.0);
        // A recovering node may have lost keyspaces too, and must not be quorum-eligible before it
        // has them.
        let is_recovering = node.cluster.vnodes_recovering() > 0;
        let required = if is_recovering { handshake.epoch } else { handshake.fenced };
        let is_behind = node.cluster.check_peer_fence(index, required);
        if node.cluster.set_disowned(index, false) || is_behind {
            node.cluster.update_local_state(&node.engine);
        }
        let was_linked = node.replication.link_count(index) > 0;
        if handshake.has_replaced_peer && was_linked && !node.cluster.has_declared_dead(index) {
            node.on_unnoticed_absence();
        }
        node.topology.expect_users(peer);
        node.repair.expiry.on_link_up(peer);
        node.replication.record_link_up(index);
        node.on_peer_linked(peer, index, life, handshake.is_lossy);
        node.repair.begin_stream(index, &handshake, link);
        node.directory_check.on_link_up(index);
        node.limiter.settings.on_link_up(index);
        if !handshake.capabilities.has(Capability::MemberSettings) {
            let (node, link) = (node.clone(), link.clone());
            spawn(async move { node.limiter.poll_reported_settings(index, link).await });
        }
        node.cluster.set_client_address(peer, handshake.client_address.as_ref());
        node.cluster.set_listener_ports(peer, handshake.listener_ports);
        if handshake.has_replaced_peer {
            node.cluster.on_replaced(index, &node.engine);
        }
        node.replication.send_status(index, &node.engine);
        node.topology.on_peer_epoch(index, handshake.epoch);
        node.linear.on_link_up(peer);
        node.topology.on_meta_link_up(index);
        node.topology.send_users(peer);
        node.repair.gc.on_gc_link_up(index);
        node.regions.on_link_up(peer);
        node.executor.forwarder.served_pops.on_link_up(index, handshake.run);
        node.pubsub.link_up(index);
        node.metrics.connected_peers.add(1);
        debug!(%peer, boot = boot.0, "peer connected");
        Ok(())
    }

    fn on_link_down(&self, peer: NodeId, reason: &DownReason) {
        let node = &self.node;
        node.topology.on_users_link_down(peer);
        let Some(index) = node.cluster.routes.index(peer) else { return };
        debug!(%peer, %reason, "peer disconnected");
        node.metrics.connected_peers.sub(1);
        node.metrics.peer_links_lost.bump();
        node.pubsub.link_down(index);
        node.repair.end_stream(index);
        node.repair.exchanges.stop_exchanges_with(index);
        let goodbye = *reason == DownReason::Goodbye;
        node.repair.update_peer_state(index, |peer, now| match goodbye {
            true => peer.on_goodbye(now),
            false => peer.on_link_lost(now),
        });
        node.limiter.update_unseen_evictions();
        if node.cluster.has_declared_dead(index) {
            node.repair.on_peer_dead(index);
        }
        node.regions.on_link_down(peer);
        node.topology.check_fenced();
        let mut batch = node.executor.batch();
        node.executor.begin(&mut batch);
        node.executor.drop_requests_of_peer(index);
        node.executor.on_stream_lost(&mut batch, index);
        node.executor.coordinator.on_operations_link_lost(&mut batch, index);
        node.executor.router.on_unfollowed(&mut batch, index, node.cluster.peers());
        node.repair.hints.on_hint_link_lost(index);
        node.executor.spawn_commit(batch);
    }

    fn on_partial_frame(&self, peer: NodeId) {
        let Node { cluster, replication, .. } = &*self.node;
        // It may be a reply, or have replies behind it.
        if let Some(index) = cluster.routes.index(peer) {
            replication.record_reply(index, cluster.monotonic_now());
        }
    }

    fn on_messages(
        &self,
        peer: NodeId,
        messages: &mut frame::MessageBatch<'_>,
    ) -> Option<PersistFuture> {
        let node = &self.node;
        let index = node.cluster.routes.index(peer)?;
        let mut reader_slot = self.readers[usize::from(index)].lock();
        let reader = reader_slot.as_mut()?;
        if !node.record_peer_incarnation(reader, index) {
            return None;
        }
        busy_period::record_batch(reader);
        node.executor.begin(&mut reader.batch);
        let _handling = node.busy.begin_handling(index, reader.batch.monotonic);
        let mut numbered = std::iter::from_fn(|| Some((messages.next()?, messages.stream_seq())));
        let mut ahead: SmallVec<(Message<'_>, u64), PREFETCH_WINDOW> = SmallVec::new();
        loop {
            ahead.clear();
            ahead.extend(numbered.by_ref().take(PREFETCH_WINDOW));
            if ahead.is_empty() {
                break;
            }
            if node.executor.receiver.may_merge_in_parallel(index, ahead.len()) {
                ahead.extend(numbered.by_ref());
                node.handle_long_read(reader, index, &mut ahead);
            } else {
                node.handle_window(reader, index, &ahead);
            }
        }
        let waited =
            node.executor.receiver.retry_waiting_records(&mut reader.batch, index, &reader.waiting);
        if !waited.is_empty() {
            reader.must_ack = true;
            node.executor.router.scheduler.serve_blocked_clients(&mut reader.batch);
            if reader.waiting.lock().take_caught_up() {
                node.repair.on_stream_caught_up(index);
            }
        }
        reader.free_large_buffers();
        if messages.has_seq_mismatch() {
            node.repair.on_stream_miscounted(index);
        }
        let upto = messages.stream_seq();
        node.metrics.deltas_received.add(messages.change_count());
        let is_durable = !node.engine.is_ignoring_changes();
        let may_delay_ack = !reader.must_ack && !reader.batch.early_replies.is_empty();
        let must_ack = std::mem::take(&mut reader.must_ack) || messages.change_count() > 0;
        let must_ack = must_ack && !reader.is_void;
        // A peer that expects no durability from this node must not wait for it either.
        let may_ack =
            is_durable || node.engine.log_outages.may_drop_writes(reader.announced_outage);
        if must_ack && may_ack {
            let to = reader.batch.to(index);
            node.replication.acknowledge_to(index, upto, to);
            to.is_awaited |= !may_delay_ack;
        }
        let waited = if may_ack { waited } else { Vec::new() };
        // A commit also spills for what was loaded.
        if node.engine.is_committed(&reader.batch) && reader.batch.added_size == 0 {
            if must_ack && is_durable {
                node.replication.record_committed(index, upto);
            }
            node.replication.record_waiting_committed(index, &waited);
            node.executor.coordinator.flush(&mut reader.batch);
            return None;
        }
        let mut reader = reader_slot.take()?;
        let (node, readers) = (node.clone(), self.readers.clone());
        Some(Box::pin(async move {
            match node.executor.commit_batch(&mut reader.batch).await {
                Ok(()) => {
                    if must_ack && is_durable {
                        node.replication.record_committed(index, upto);
                    }
                    node.replication.record_waiting_committed(index, &waited);
                }
                // Keep the link: the peer expects no durability from this node, and without links
                // this node would consider itself alone and serve stale data.
                Err(_) if node.engine.log_outages.may_drop_writes(reader.announced_outage) => {
                    node.replication.record_waiting_committed(index, &waited);
                }
                Err(_) => node.replication.close_link(index),
            }
            *readers[usize::from(index)].lock() = Some(reader);
        }))
    }

    fn has_stepped_down(&self) -> bool {
        self.node.cluster.disk.status().verdict.must_step_down
    }

    fn on_unreachable(&self, peer: NodeId, reason: &DownReason) {
        debug!(%peer, %reason, "peer unreachable");
        if let Some(index) = self.node.cluster.routes.index(peer)
            && matches!(reason, DownReason::ConnectionRefused)
        {
            self.node.cluster.mark_contacted(index);
            self.node.on_peer_refused(peer);
        }
    }

    fn gossip_hello(&self, to: NodeId, at: Option<&str>) -> Vec<u8> {
        self.node.cluster.gossip_hello(to, at).encode()
    }

    fn on_gossip_hello(
        &self,
        peer: &RemoteIdentity,
        from: Option<IpAddr>,
        said: &[u8],
    ) -> GossipHelloOutcome {
        self.node.on_gossip_hello(peer, from, said)
    }

    fn on_unknown_node(&self, node: NodeId, payload: &[u8]) {
        self.node.on_unknown_node(node, payload);
    }

    fn on_peer_moved(&self, peer: NodeId, at: &str) {
        if let Ok(at) = at.parse() {
            self.node.cluster.record_address(peer, &at);
        }
    }

    fn on_gossip(&self, peer: NodeId, body: &[u8]) {
        self.node.on_gossip_message(peer, body);
    }

    fn on_not_member(&self, peer: NodeId) {
        let node = &self.node;
        if let Some(index) = node.cluster.routes.index(peer)
            && node.cluster.set_disowned(index, true)
        {
            node.cluster.update_local_state(&node.engine);
        }
    }

    fn on_connection_refused(&self, peer: NodeId) {
        self.on_unreachable(peer, &DownReason::ConnectionRefused);
    }
}

impl Node {
    /// Handles messages in order, each with its number in the stream.
    fn handle_window(
        self: &Arc<Node>,
        reader: &mut LinkReader,
        peer: MemberIndex,
        messages: &[(Message<'_>, u64)],
    ) {
        reader.forwards.permits = Permits::default();
        if messages.len() > 1 {
            self.prefetch(messages.iter().map(|(message, _)| message));
        }
        for (message, number) in messages {
            if reader.batch.is_full() {
                self.commit_early(reader, peer);
            }
            if reader.is_void {
                break;
            }
            self.handle_message(reader, peer, message, *number);
            self.executor.router.scheduler.serve_blocked_clients(&mut reader.batch);
        }
    }

    /// The same for any number, of which consecutive writes may be merged in parallel.
    #[inline(never)] // Keeps its hot caller short.
    fn handle_long_read(
        self: &Arc<Node>,
        reader: &mut LinkReader,
        peer: MemberIndex,
        messages: &mut SmallVec<(Message<'_>, u64), PREFETCH_WINDOW>,
    ) {
        // These need not keep their places, where they would divide the writes.
        messages.retain(|(message, number)| {
            let goes_first = matches!(message, Message::AckRequest | Message::Pop { .. });
            if goes_first {
                self.handle_message(reader, peer, message, *number);
            }
            !goes_first
        });
        let is_write = |(message, _): &(Message<'_>, u64)| matches!(message, Message::Rep { .. });
        for alike in messages.chunk_by(|one, next| is_write(one) == is_write(next)) {
            let LinkReader { batch, waiting, is_void, .. } = reader;
            if !*is_void && self.executor.receiver.merge_in_parallel(batch, peer, alike, waiting) {
                self.executor.router.scheduler.serve_blocked_clients(batch);
            } else {
                alike.chunks(PREFETCH_WINDOW).for_each(|it| self.handle_window(reader, peer, it));
            }
        }
    }

    /// Prefetches the keys of these messages. Most messages carry their key's vnode.
    fn prefetch<'m>(&self, messages: impl Iterator<Item = &'m Message<'m>>) {
        let store = &self.engine.store;
        let mut targets: SmallVec<(VnodeId, u64), PREFETCH_WINDOW> = SmallVec::new();
        let mut writes = false;
        for message in messages {
            let Some(key) = key_of(message) else { continue };
            let vnode = match *message {
                Message::Rep { vnode, .. } | Message::Check { vnode, .. } => vnode,
                _ => self.cluster.vnode_of(key),
            };
            writes |= !matches!(message, Message::Check { .. });
            let target = (vnode, store.seed().hash_key(key));
            if vnode.0 < store.vnode_count() && targets.last() != Some(&target) {
                targets.push(target);
            }
        }
        if targets.len() > 1 {
            store.prefetch(&targets, writes);
        }
    }

    /// Persists the peer's incarnation on its first message, which shows that it has accepted this
    /// node's record of it. Returns `false` if that fails; the peer's messages must then be
    /// ignored.
    fn record_peer_incarnation(&self, reader: &mut LinkReader, peer: MemberIndex) -> bool {
        let Some((incarnation, known_incarnations)) = &reader.pending_handshake else {
            return true;
        };
        let persist = || {
            let node = self.cluster.routes.node(peer);
            self.repair.on_peer_present(node, known_incarnations)?;
            self.engine.node_state.record_peer(
                self.cluster.id(),
                node,
                *incarnation,
                known_incarnations,
            )?;
            self.cluster.histories.on_peer_recorded();
            std::io::Result::Ok(())
        };
        // This may write to disk, so move the runtime's other tasks to another thread.
        if let Err(why) = block_in_place(persist) {
            error!(%why, "cannot persist a peer's incarnation; closing the link");
            self.replication.close_link(peer);
            return false;
        }
        reader.pending_handshake = None;
        self.repair.pending_sync.update(PendingSync::on_peer_met);
        true
    }

    /// Handles one message. `number` is the sequence number of the latest write in the peer's
    /// stream, including this message.
    fn handle_message(
        self: &Arc<Node>,
        reader: &mut LinkReader,
        peer: MemberIndex,
        message: &Message<'_>,
        number: u64,
    ) {
        let batch = &mut reader.batch;
        if message.is_response() {
            self.replication.record_reply(peer, batch.monotonic);
        }
        match *message {
            Message::Rep { vnode, record } => {
                let receiver = &self.executor.receiver;
                if record.len() > record::LARGE_RECORD_SIZE
                    && reader.is_stream_live
                    && let Some(txn) =
                        receiver.begin_large_txn((peer, number), vnode, record, &reader.waiting)
                {
                    return self.merge_in_background(reader, peer, txn);
                }
                receiver.merge_replicated(batch, (peer, number), vnode, record, &reader.waiting);
            }
            Message::RepDeferred { vnode, size } => {
                self.cluster.on_replicated_write(peer, vnode);
                self.on_record_start(reader, (peer, number), vnode, size as usize)
            }
            Message::RepPart { bytes } => self.on_record_part(reader, peer, bytes),
            Message::RepAck { upto } => self.on_replication_ack(batch, peer, upto, &[]),
            Message::RepAckExcept { upto, pending: except } => {
                let numbers = except.as_chunks().0.iter().map(|&bytes| u64::from_le_bytes(bytes));
                self.on_replication_ack(batch, peer, upto, &numbers.collect::<PendingSeqs>());
            }
            Message::Fwd { id, options, deadline_ms, request } => {
                self.on_forward(
                    reader,
                    &IncomingForward { peer, id, options, deadline_ms, session: None, request },
                );
            }
            Message::SessionFwd { id, options, deadline_ms, session, wants_receipt, request } => {
                let session = Some((SessionId(session), wants_receipt));
                self.on_forward(
                    reader,
                    &IncomingForward { peer, id, options, deadline_ms, session, request },
                );
            }
            Message::ChainStep { count } => reader.forwards.chains.on_step(count),
            Message::PinnedArgument { id, index, value } => {
                self.executor.inflight.pin_argument(id, index as usize, value)
            }
            Message::Pop { id, step } => {
                self.executor.forwarder.served_pops.on_message(&mut reader.batch, peer, id, step)
            }
            Message::OpenSession { group, session, term } => {
                if let Some(group) = self.executor.groups.by_id(GroupId(group)) {
                    group.served.lock().open(peer, SessionId(session), Term(term));
                }
            }
            Message::FwdReply { id, status, reply } => {
                self.cluster.routes.set_slow(peer, false);
                self.executor.on_forward_reply(batch, peer, id, status, reply);
            }
            Message::EarlyReply { id, reply } => {
                self.cluster.routes.set_slow(peer, false);
                let has_all_changes = reader.is_stream_live
                    && !self.engine.is_ignoring_changes()
                    && !self.replication.has_large_records_pending(std::iter::once(peer));
                match has_all_changes {
                    true => batch.early_replies.push((peer, id, ReplyBytes::from(reply))),
                    false => reader.must_ack = true,
                }
            }
            Message::AckRequest => reader.must_ack = true,
            Message::FwdCancel { id, reason } => {
                self.executor.router.on_forward_end(batch, peer, id, reason)
            }
            Message::Check { id, vnode, flags, digest, key } => {
                IncomingCheck { peer, id, vnode, flags, digest, key }.answer(&self.repair, batch);
            }
            Message::CheckReply { id, verdict } => {
                self.executor.coordinator.on_check_reply(batch, peer, id, verdict)
            }
            Message::Put { id, vnode, record } => {
                self.on_direct_put(batch, peer, id, vnode, record, &Watermark::NONE);
            }
            Message::PutWithWatermark { id, vnode, gc_watermark, record } => {
                self.on_put_with_watermark(reader, (peer, gc_watermark), id, vnode, record);
            }
            Message::EntryRequest { id, key } => {
                self.repair.exchanges.mailboxes.of(peer).post_entry_request(id, key);
            }
            Message::EntrySent { id } => reader.waiting.lock().on_answered(id),
            Message::AuthorProgress { body } => self.repair.gc.on_progress_report(peer, body),
            Message::ExpiryProof { body } => self.repair.expiry.on_message(peer, body),
            Message::MemberSettings { body } => self.limiter.settings.on_message(peer, body),
            Message::KeyCopy { body } => self.repair.on_key_copy(peer, body),
            Message::Poll { body } => self.repair.disputes.polls.on_poll(peer, body),
            Message::Votes { body } => self.repair.disputes.polls.on_votes(peer, body),
            Message::ReadReport { reads } => record_report(&self.executor, reads, batch.now),
            Message::Fork { fork, is_new } => {
                reader.is_void = !self.directory_check.on_fork(peer, fork, is_new);
            }
            Message::Upgrade { stance } => {
                reader.is_void = !self.directory_check.on_upgrade_stance(peer, stance);
            }
            Message::History { body } => {
                reader.is_void = !self.directory_check.on_history(peer, body);
            }
            Message::ResumePoints { body } => {
                reader.is_void = !self.directory_check.on_resume_points(peer, body);
            }
            Message::Barrier { id, target, is_link_new } => {
                self.repair.barriers.on_barrier(peer, id, target, is_link_new)
            }
            Message::BarrierPassed { id, is_cut_off } => {
                self.repair.barriers.on_barrier_passed(peer, id, is_cut_off)
            }
            Message::KnownWritesRequest => {
                let body = &self.repair.known_writes(peer).encode();
                batch.to(peer).send(&Message::KnownWrites { body });
            }
            Message::TxnsOmitted => self.repair.on_txns_omitted(peer),
            Message::KnownWrites { body } => self.repair.on_known_writes(peer, body),
            Message::GcWatermarks { body } => self.repair.gc.on_gc_watermarks(peer, body),
            Message::PutAck { id, ok } => match self.replication.take_put_rpc(peer, id) {
                Some(PendingRpc::Hint(sent)) => self.repair.hints.on_hint_ack(&sent, ok),
                Some(PendingRpc::Transfer(shipped)) => {
                    self.repair.exchanges.on_transfer_ack(&shipped)
                }
                Some(PendingRpc::Quorum(_)) | None => {
                    self.executor.coordinator.on_put_ack(batch, peer, id, ok);
                }
            },
            Message::Tree { vnode, body, .. } => {
                self.repair.exchanges.on_tree_message(peer, vnode, body)
            }
            Message::Status { body } => self.on_status(batch, peer, &StatusMessage::decode(body)),
            Message::Resume { after, gap } => {
                reader.is_stream_live = false;
                self.repair.on_stream_resumed(peer, after, gap)
            }
            Message::CaughtUp { .. } => {
                (reader.must_ack, reader.is_stream_live) = (true, true);
                if !reader.waiting.lock().delay_caught_up() {
                    self.repair.on_stream_caught_up(peer);
                }
            }
            Message::FallenBehind => {
                reader.is_stream_live = false;
                reader.waiting.lock().cancel_caught_up();
                self.repair
                    .pending_sync
                    .update(|pending, _| pending.on_fallen_behind(self.cluster.routes.node(peer)));
            }
            Message::GapRepaired { after } => {
                self.replication.on_settled(peer, after);
                self.repair.check_caught_up(peer);
            }
            Message::Subscriptions { upto, body } => {
                self.pubsub.on_peer_subscriptions(batch, peer, upto, body);
            }
            Message::SubscriptionsAck { upto } => self.pubsub.on_subscriptions_ack(peer, upto),
            Message::Topology { body } => self.topology.on_topology_message(peer, body),
            Message::Linear { body } => {
                self.linear.on_message(self.cluster.routes.node(peer), body)
            }
            Message::Meta { body } => self.topology.on_meta_message(peer, body),
            Message::Region { body } => self.regions.on_message(peer, body),
            Message::Publish { kind: SCRIPT_DENIAL, channel, text } => {
                let by = self.executor.inflight.client_of_forward(batch, text);
                match ScriptDenial::decode(channel) {
                    Ok(denial) => {
                        self.access
                            .record_denial(denial.of_client(by.as_deref(), self.cluster.id()));
                    }
                    Err(why) => error!(%why, "invalid report of a denial from a peer"),
                }
            }
            Message::Publish { kind, channel, text }
                if self.pubsub.try_redirect(peer, (kind, channel, text)) => {}
            // The slow log lists whole commands.
            Message::Publish { kind: SLOW_COMMAND, text, .. }
                if self.executor.inflight.is_part(text) => {}
            Message::Publish { kind, channel, text }
                if self.cluster.routes.is_async(peer)
                    && self.regions.try_hold(peer, (kind, channel, text)) => {}
            Message::Publish { kind, channel, text } => {
                let by = self.executor.inflight.client_of_forward(batch, text);
                self.pubsub.on_peer_publish(batch, (kind, channel, text), by.as_ref());
            }
            // Handled inside the link layer.
            Message::Ping { .. }
            | Message::Pong { .. }
            | Message::Gossip { .. }
            | Message::GossipDelta { .. }
            | Message::Goodbye => {}
        }
    }

    /// Handles the view that `peer` has of a third member, `lost`.
    fn on_lost_member_report(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        lost: MemberIndex,
        belief: DeathVote,
    ) {
        if lost == self.cluster.routes.me() {
            return;
        }
        if belief != DeathVote::Alive {
            self.repair.on_declared_dead_by(peer, lost, belief == DeathVote::DeadAck);
        }
        if belief == DeathVote::Alive {
            // It yields before its failover ends, and so does not coordinate beside `lost`.
            self.cluster.on_reached_by_peer(lost);
            self.poll_cut_links();
        }
        if belief != DeathVote::Dead {
            self.executor.router.on_unfollowed(batch, peer, std::iter::once(lost));
        } else {
            if self.cluster.follows_verdict_of(peer, lost) {
                let doubts = self.cluster.may_have_paused(lost);
                self.repair.update_peer_state(lost, |lost, now| {
                    lost.on_declared_dead_elsewhere(doubts, now)
                });
            }
            if !self.cluster.has_declared_dead(lost) {
                self.replication.send_lost_member_report(
                    peer,
                    lost,
                    DeathVote::Alive,
                    &self.engine,
                );
            } else {
                self.cluster.record_death_query(peer, lost);
                // Otherwise messages may still arrive from it; the reply is sent when its link
                // closes.
                if self.replication.is_dead_and_unlinked(lost) {
                    self.repair.answer_death_queries(lost);
                }
            }
        }
    }

    /// Runs a request that a peer has forwarded.
    fn on_forward(&self, reader: &mut LinkReader, forward: &IncomingForward<'_>) {
        let repair = &self.repair;
        self.executor.on_forward(
            &mut reader.batch,
            forward,
            &mut reader.forwards,
            &|batch, request, what, vnodes, out, reply_to| match what {
                AdminCommand::GiveUp => repair.give_up_part(request.args, out),
                _ => repair.run_repair_part(batch, request, what, vnodes, out, || reply_to),
            },
        );
    }

    fn on_put_with_watermark(
        self: &Arc<Node>,
        reader: &mut LinkReader,
        (peer, gc_watermark): (MemberIndex, &[u8]),
        id: u64,
        vnode: VnodeId,
        record: &[u8],
    ) {
        match Watermark::decode(gc_watermark) {
            Ok(watermark) if StatePart::is_one(record) => {
                self.on_state_part(reader, (peer, watermark), id, vnode, record);
            }
            Ok(watermark) => {
                self.on_direct_put(&mut reader.batch, peer, id, vnode, record, &watermark)
            }
            Err(reason) => {
                error!(vnode = vnode.0, %reason, "a peer sent an unreadable GC watermark");
                self.replication.close_link(peer);
            }
        }
    }

    fn on_status(self: &Arc<Node>, batch: &mut Batch, peer: MemberIndex, status: &StatusMessage) {
        self.cluster.routes.set_hints_full(peer, status.is_full);
        self.cluster.routes.set_log_failing(peer, status.is_log_failing);
        self.cluster.routes.set_low_on_space(peer, status.is_low_on_space);
        self.cluster.routes.set_awaits_compaction(peer, status.awaits_compaction);
        if status.is_low_on_space {
            self.engine.space_changed.notify_one();
        }
        self.cluster.set_far_behind(peer, status.repair.is_far_behind);
        let node = self.cluster.routes.node(peer);
        self.repair.pending_sync.update_for(0..0, |pending, out| {
            pending.on_status(node, status.is_eligible);
            pending.on_repair_status(node, status.repair, out);
        });
        if status.step_back {
            self.cluster.on_step_back_request(peer);
        }
        self.repair.update_peer_state(peer, |peer, now| peer.on_status(status.is_eligible, now));
        if status.repair.is_far_behind {
            self.repair.check_caught_up(peer);
        }
        self.topology.on_topology_status(peer, status);
        self.cluster.mark_contacted(peer);
        if status.is_eligible {
            self.repair.exchanges.mailboxes.of(peer).wake();
        }
        if status.stepped_back {
            self.executor.router.on_stepped_back(batch, peer);
        }
        if let Some((lost, belief)) = status.lost_member
            && let Some(lost) = self.cluster.routes.index(lost)
        {
            self.on_lost_member_report(batch, peer, lost, belief);
        }
    }

    /// Commits a full batch between two messages of one read. Their acknowledgement follows later.
    fn commit_early(&self, reader: &mut LinkReader, peer: MemberIndex) {
        if self.engine.is_ignoring_changes() {
            return;
        }
        if block_in_place(|| self.executor.commit_batch_blocking(&mut reader.batch)).is_err() {
            reader.is_void = true;
            self.replication.close_link(peer);
        }
        self.executor.begin(&mut reader.batch);
    }

    /// Begins a large record, which arrives in fragments.
    fn on_record_start(
        &self,
        reader: &mut LinkReader,
        (peer, number): (MemberIndex, u64),
        vnode: VnodeId,
        size: usize,
    ) {
        let record = Vec::with_capacity(size.min(WHOLE_COLLECTION_SIZE_MAX));
        let position = self.replication.incoming(peer).defer(number);
        let partial = PartialRecord { position, vnode, size, record, is_holding: false };
        reader.partial_records.push_back(partial);
    }

    /// Appends a fragment to the oldest partially received record.
    fn on_record_part(&self, reader: &mut LinkReader, peer: MemberIndex, bytes: &[u8]) {
        // The sender waits for this acknowledgement before it sends more fragments.
        reader.must_ack = true;
        let Some(partial) = reader.partial_records.front_mut() else { return };
        partial.record.extend_from_slice(bytes);
        if partial.record.len() >= partial.size
            && let Some(complete) = reader.partial_records.pop_front()
        {
            self.merge_in_background(reader, peer, complete);
        }
    }

    fn merge_in_background(&self, reader: &LinkReader, peer: MemberIndex, complete: PartialRecord) {
        let repair = self.repair.clone();
        let pass_on = move |vnode| repair.gc.schedule_propagation(vnode);
        let link = (reader.announced_outage, reader.waiting.clone());
        self.executor.receiver.merge_large_record(peer, complete, link, pass_on);
    }

    /// Handles a part of an entry that a peer's exchange sends, with the peer's GC watermark.
    fn on_state_part(
        self: &Arc<Node>,
        reader: &mut LinkReader,
        (peer, peer_watermark): (MemberIndex, Watermark),
        id: u64,
        vnode: VnodeId,
        part: &[u8],
    ) {
        self.repair.exchanges.on_part_received(peer, vnode, part.len());
        match self.executor.receiver.add_state_part(&mut reader.arriving_state, part) {
            Ok(None) => reader.batch.to(peer).send(&Message::PutAck { id, ok: true }),
            Ok(Some(assembly)) => {
                let (node, link) = (self.clone(), self.replication.outbox(peer));
                let done = move |merged: MergeResult| {
                    if merged.is_orphan {
                        node.repair.gc.schedule_propagation(vnode);
                    }
                    node.repair.exchanges.on_entry_received(peer, 0);
                    let ack = Message::PutAck { id, ok: merged.is_stored };
                    link.into_iter().for_each(|link| _ = link.send(&ack));
                };
                self.executor.receiver.merge_assembled(
                    (peer, peer_watermark),
                    vnode,
                    assembly,
                    done,
                );
            }
            Err(reason) => {
                error!(vnode = vnode.0, %reason, "a peer sent an unreadable part of an entry");
                self.replication.close_link(peer);
            }
        }
    }

    fn on_replication_ack(&self, batch: &mut Batch, peer: MemberIndex, upto: u64, except: &[u64]) {
        if self.executor.coordinator.on_replication_ack(batch, peer, upto, except) {
            self.repair.check_caught_up(peer);
            self.repair.exchanges.mailboxes.of(peer).wake();
        }
    }

    /// Merges a record sent outside the replication stream. `peer_watermark` is the sender's GC
    /// watermark.
    fn on_direct_put(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        id: u64,
        vnode: VnodeId,
        record: &[u8],
        peer_watermark: &Watermark,
    ) {
        let sender = StateSender { peer, watermark: peer_watermark };
        let merged = self.executor.receiver.merge_direct(batch, vnode, record, sender);
        if merged.is_orphan {
            self.repair.gc.schedule_propagation(vnode);
        }
        if !merged.is_stored && !merged.lacks_base && !self.engine.is_ignoring_changes() {
            // Or the exchange that has sent it would count, and a watermark declare it deleted.
            let (node, vnodes) = (self.cluster.routes.node(peer), &[vnode].into());
            let pending_sync = &self.repair.pending_sync;
            pending_sync.update(|pending, out| pending.compare_in_background(node, vnodes, out));
        }
        if merged.is_new_txn {
            self.repair.on_txn_outside_stream(peer, vnode);
        }
        if id & PUT_FROM_EXCHANGE != 0 {
            self.repair.exchanges.on_entry_received(peer, record.len());
        }
        if id != PUT_NO_ACK {
            let is_eligible =
                self.cluster.routes.reachability(self.cluster.routes.me()).is_quorum_eligible();
            batch.to(peer).send(&Message::PutAck { id, ok: merged.is_stored && is_eligible });
        }
    }
}
