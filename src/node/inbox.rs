//! What peers say: changes to join, acknowledgements, requests to run, questions to answer.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tracing::{debug, error};

use crate::anti_entropy::debts::Debts;
use crate::base::hash::Digest;
use crate::base::id::{Actor, Boot, NodeId, VnodeId};
use crate::base::limits::COLLECTION_SIZE_MAX;
use crate::base::time::Hlc;
use crate::base::wire::Cursor;
use crate::command::row::does::{Mending, Own, Script};
use crate::command::row::spec::Run;
use crate::command::table::named_by;
use crate::command::unit::rows::on_its_way;
use crate::coordinator::admission::Refused;
use crate::coordinator::contract::Override;
use crate::coordinator::doubt;
use crate::coordinator::handover::Belief;
use crate::membership::lives::{Lives, Met};
use crate::peer::frame;
use crate::peer::identity::Remote;
use crate::peer::inbox::{Inbox, Introduced, Rejection, Settling};
use crate::peer::incoming::But;
use crate::peer::message::{
    CHECK_ALL, FWD_READONLY, FWD_RESP3, FwdStatus, Message, PUT_EXCHANGED, PUT_UNASKED, Verdict,
};
use crate::peer::outbox::Outbox;
use crate::peer::state::DownReason;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::scanner::{Limits, Scanner};
use crate::ring::database::Database;
use crate::ring::topology::{Epoch, MEMBERS_MAX};
use crate::value::entry::Entry;
use crate::value::record::{self, encode_whole};

use super::Node;
use super::channels::watching::Hearer;
use super::cluster::greeting::Greeting;
use super::cluster::handover::Word;
use super::engine::damaged::Losses;
use super::links::questions::Asked;
use super::request::apart::Coming;
use super::request::execute::{FWD_ASKED_R, FWD_ASKED_W, FWD_PART, FWD_UNTOUCHED, FWD_VNODES};
use super::request::unit::HELD;
use super::task::batch::{Batch, PeerIndex, ReplyTo};
use super::task::{DONE, Outcome, Request, Task, refuse};

/// The node's side of its links.
#[derive(Debug)]
pub(super) struct NodeInbox {
    node: Arc<Node>,
    /// By seats.
    readers: Arc<[Mutex<Option<Reader>>]>,
}

/// The buffers of one link's reader task.
#[derive(Debug)]
struct Reader {
    batch: Batch,
    scanner: Scanner,
    reply: Reply,
    /// Whether the peer was told at this link's start that this node counts in nothing.
    told_lossy: bool,
    /// Whether the batch must be acknowledged although no change is in it.
    must_ack: bool,
    /// Long changes that have not come whole, in order.
    coming: VecDeque<Coming>,
    /// The peer's life, and what it knows of others', until it speaks.
    greeted: Option<(Met, Lives)>,
}

impl NodeInbox {
    pub(super) fn new(node: Arc<Node>) -> NodeInbox {
        let readers = (0..MEMBERS_MAX).map(|_| Mutex::default()).collect();
        NodeInbox { node, readers }
    }
}

/// Messages that are read before the first of them is handled, so that the memory they touch is
/// fetched together.
const LOOK_AHEAD: usize = 16;

/// The key that a message is about, if it is cheap to say.
fn key_of<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    match *message {
        Message::Rep { record, .. } => record::decode_key(record).ok(),
        Message::Check { key, .. } => Some(key),
        Message::Fwd { request, .. } => {
            // `*3\r\n$3\r\nSET\r\n$5\r\nmykey\r\n…`: our own encoder wrote it.
            let mut lines = request.split(|&byte| byte == b'\n').skip(3);
            let length: usize =
                std::str::from_utf8(lines.next()?.get(1..)?).ok()?.trim_end().parse().ok()?;
            lines.next()?.get(..length)
        }
        _ => None,
    }
}

/// A forwarded request's fixed fields.
struct Forward<'a> {
    id: u64,
    flags: u8,
    r: u8,
    w: u8,
    request: &'a [u8],
}

impl Inbox for NodeInbox {
    /// This node's life, and the lives of others that it has met: a peer that does not know the one
    /// met of its own has forgotten it, and whatever else it knew. And up to where this node holds
    /// the peer's stream.
    fn greeting(&self, to: NodeId) -> Vec<u8> {
        let node = &self.node;
        node.links.greeting_to(node.cluster.routes.index(to), &node.engine).encode()
    }

    fn link_up(
        &self,
        peer: NodeId,
        boot: Boot,
        greeting: &[u8],
        link: &Arc<Outbox>,
    ) -> Result<(), Rejection> {
        let node = &self.node;
        let index = node.cluster.routes.index(peer).ok_or("not a member")?;
        let greeting = Greeting::decode(greeting).map_err(|error| error.to_string())?;
        node.cluster.agree(&node.engine.life, index, &greeting)?;
        node.cluster.routes.set_joins(index, greeting.joins);
        let _one = node.links.coming_up.lock();
        if let Some(met) = greeting.lives.of(node.cluster.id()) {
            node.remember(met).map_err(|error| error.to_string())?;
        }
        let (told_start, told_lossy) = node.links.told(index);
        if told_start != node.engine.life.own().start {
            return Err("this node had lost a life that others remember; it comes again".into());
        }
        if node.engine.ignores_changes() && !told_lossy {
            return Err("the log has stopped taking changes; the peer must be told first".into());
        }
        *self.readers[usize::from(index)].lock() = Some(Reader {
            batch: node.requests.batch(),
            scanner: Scanner::new(),
            reply: Reply::default(),
            told_lossy,
            must_ack: false,
            coming: VecDeque::new(),
            greeted: Some((greeting.own, greeting.lives.clone())),
        });
        // A start is one process, and so is a boot; another one may have missed anything.
        let life = u64::from(greeting.own.start) << 16 | u64::from(boot.0);
        // A recovering node may have lost keyspaces too, and must not count before it has them.
        let is_recovering = node.cluster.vnodes_recovering() > 0;
        let required = if is_recovering { greeting.epoch } else { greeting.fenced };
        let is_behind = node.cluster.meet_fence(index, required);
        if node.cluster.note_disowned(index, false) || is_behind {
            node.cluster.steer_own(&node.engine);
        }
        node.links.note_link_up(index);
        node.peer_linked(peer, index, life, greeting.lossy);
        node.mend.begin_stream(index, &greeting, link);
        node.cluster.note_steps_back(index, greeting.steps_back);
        node.cluster.hear_clients_at(peer, greeting.clients_at.as_ref());
        if greeting.replaces {
            node.cluster.hear_replaced(index, &node.engine);
        }
        let word = node.cluster.word_to(index, &node.engine);
        let _ = link.send(&Message::Status { body: &word.encode() });
        node.hear_epoch(index, greeting.epoch);
        node.meta_linked(index, greeting.epoch > Epoch(0));
        node.mend.floors_linked(index, greeting.has_floors);
        node.channels.link_up(index, greeting.has_channels);
        node.metrics.connected_peers.add(1);
        debug!(%peer, boot = boot.0, "a peer is there");
        Ok(())
    }

    fn link_down(&self, peer: NodeId, reason: &DownReason) {
        let node = &self.node;
        let Some(index) = node.cluster.routes.index(peer) else { return };
        debug!(%peer, %reason, "a peer is gone");
        node.metrics.connected_peers.sub(1);
        node.metrics.peer_links_lost.bump();
        node.channels.link_down(index);
        node.mend.end_stream(index);
        node.mend.end_rounds(index);
        let goodbye = *reason == DownReason::Goodbye;
        node.mend.steer(index, |peer, now| match goodbye {
            true => peer.on_goodbye(now),
            false => peer.on_link_lost(now),
        });
        if node.cluster.has_given_up(index) {
            node.mend.pass_by(index);
        }
        node.look_whether_fenced();
        let mut batch = node.requests.batch();
        node.requests.begin(&mut batch);
        node.requests.waits_lost(index);
        node.requests.stream_lost(&mut batch, index);
        node.requests.operations_lost(&mut batch, index);
        node.requests.hear_stepped_back(&mut batch, index);
        node.requests.hear_unfollowed(&mut batch, index, node.cluster.others());
        node.mend.hints_lost(index);
        node.requests.conclude_later(batch);
    }

    fn messages(&self, peer: NodeId, messages: &mut frame::Batch<'_>) -> Option<Settling> {
        let node = &self.node;
        let index = node.cluster.routes.index(peer)?;
        let mut seat = self.readers[usize::from(index)].lock();
        let reader = seat.as_mut()?;
        if !node.meet(reader, index) {
            return None;
        }
        node.requests.begin(&mut reader.batch);
        let mut ahead: SmallVec<[(Message<'_>, u64); LOOK_AHEAD]> = SmallVec::new();
        loop {
            ahead.clear();
            while ahead.len() < LOOK_AHEAD
                && let Some(message) = messages.next()
            {
                ahead.push((message, messages.reps()));
            }
            if ahead.is_empty() {
                break;
            }
            node.approach(ahead.iter().map(|(message, _)| message));
            for (message, number) in &ahead {
                node.message(reader, index, message, *number);
                node.requests.serve_ready(&mut reader.batch);
            }
        }
        if messages.miscounted() {
            node.mend.stream_miscounted(index);
        }
        let upto = messages.reps();
        node.metrics.deltas_received.add(messages.heard());
        let keeps = !node.engine.ignores_changes();
        let must_ack = std::mem::take(&mut reader.must_ack) || messages.heard() > 0;
        if must_ack && (keeps || reader.told_lossy) {
            node.links.acknowledge_to(index, upto, reader.batch.to(index));
        }
        if node.engine.is_held(&reader.batch) {
            if must_ack && keeps {
                node.links.held(index, upto);
            }
            node.requests.flush(&mut reader.batch);
            return None;
        }
        let mut reader = seat.take()?;
        let (node, readers) = (node.clone(), self.readers.clone());
        Some(Box::pin(async move {
            match node.requests.conclude(&mut reader.batch).await {
                Ok(()) if must_ack && keeps => node.links.held(index, upto),
                Ok(()) => {}
                // A peer that was told so waits for nothing that this node should keep, and without
                // links it would believe itself alone and answer what is old.
                Err(_) if reader.told_lossy && node.engine.ignores_changes() => {}
                Err(_) => node.links.cut(index),
            }
            *readers[usize::from(index)].lock() = Some(reader);
        }))
    }

    fn unreachable(&self, peer: NodeId, reason: &DownReason) {
        debug!(%peer, %reason, "cannot reach");
        if let Some(index) = self.node.cluster.routes.index(peer)
            && matches!(reason, DownReason::ConnectionRefused)
        {
            self.node.cluster.note_heard(index);
            self.node.peer_refused(peer);
        }
    }

    fn introduction(&self, to: NodeId, at: Option<&str>) -> Vec<u8> {
        self.node.cluster.introduction(to, at).encode()
    }

    fn introduced(&self, peer: &Remote, from: Option<IpAddr>, said: &[u8]) -> Introduced {
        self.node.introduced(peer, from, said)
    }

    fn moved(&self, peer: NodeId, at: &str) {
        if let Ok(at) = at.parse() {
            self.node.cluster.note_moved(peer, &at);
        }
    }

    fn gossip(&self, peer: NodeId, body: &[u8]) {
        self.node.gossip_heard(peer, body);
    }

    fn disowned(&self, peer: NodeId) {
        let node = &self.node;
        if let Some(index) = node.cluster.routes.index(peer)
            && node.cluster.note_disowned(index, true)
        {
            node.cluster.steer_own(&node.engine);
        }
    }

    fn refused(&self, peer: NodeId) {
        self.unreachable(peer, &DownReason::ConnectionRefused);
    }
}

impl Node {
    /// A peer has met this node in the life `met`. If this folder knows nothing of it, it was wiped or
    /// replaced by an older one: the node takes a life that nobody has seen, and counts in nothing
    /// until it has recovered. All links begin anew and are told.
    fn remember(&self, met: &Met) -> std::io::Result<()> {
        if !self.engine.life.remind(met)? {
            return Ok(());
        }
        let boot = self.engine.life.boot();
        error!(boot = boot.0, "a peer remembers a life that this folder does not: recovering");
        self.engine.actor.store(Actor::new(self.cluster.id(), boot).0, Ordering::Release);
        if let Some(links) = self.links.running() {
            links.set_boot(boot);
        }
        self.mend.begin_recovery(&Losses::everything());
        self.cluster.others().for_each(|peer| self.links.cut(peer));
        Ok(())
    }

    /// Fetches what these messages will touch. Most say the vnode of their key.
    fn approach<'m>(&self, messages: impl Iterator<Item = &'m Message<'m>>) {
        let store = &self.engine.store;
        let mut places: SmallVec<[(VnodeId, u64); LOOK_AHEAD]> = SmallVec::new();
        let mut writes = false;
        for message in messages {
            let Some(key) = key_of(message) else { continue };
            let vnode = match *message {
                Message::Rep { vnode, .. } | Message::Check { vnode, .. } => vnode,
                _ => self.cluster.vnode_of(key),
            };
            writes |= !matches!(message, Message::Check { .. });
            let place = (vnode, store.seed().key(key));
            if vnode.0 < store.vnode_count() && places.last() != Some(&place) {
                places.push(place);
            }
        }
        if places.len() > 1 {
            store.approach(&places, writes);
        }
    }

    /// The peer speaks, so it has seen what this node knew of its life, and stays: it is met. `false`:
    /// that could not be noted, so nothing it says must be heard.
    fn meet(&self, reader: &mut Reader, peer: PeerIndex) -> bool {
        let Some((life, heard)) = &reader.greeted else { return true };
        let note = || {
            let node = self.cluster.routes.node(peer);
            self.mend.hear_absent(node, heard)?;
            self.engine.life.meet(self.cluster.id(), node, *life, heard)
        };
        // It may have to be written. The runtime's other tasks go on on another thread meanwhile.
        if let Err(why) = tokio::task::block_in_place(note) {
            error!(%why, "not noted that a peer was met: the link is closed");
            self.links.cut(peer);
            return false;
        }
        reader.greeted = None;
        self.mend.tell_debts(Debts::on_met);
        true
    }

    /// `number`: of the last change of the peer's stream, this one among them.
    fn message(
        self: &Arc<Node>,
        reader: &mut Reader,
        peer: PeerIndex,
        message: &Message<'_>,
        number: u64,
    ) {
        let batch = &mut reader.batch;
        if message.is_answer() {
            self.links.heard_answer(peer, batch.now);
        }
        match *message {
            Message::Rep { vnode, record } => {
                self.requests.join(batch, (peer, number), vnode, record)
            }
            Message::RepLater { vnode, size } => {
                let size = size as usize;
                let record = Vec::with_capacity(size.min(COLLECTION_SIZE_MAX));
                let apart = self.links.begin_apart(peer, number);
                reader.coming.push_back(Coming { apart, vnode, size, record });
            }
            Message::Part { bytes } => self.part(reader, peer, bytes),
            Message::RepAck { upto } => self.acknowledged(batch, peer, upto, &[]),
            Message::RepAckBut { upto, but } => {
                let numbers = but.chunks_exact(8).filter_map(|bytes| Cursor::new(bytes).u64().ok());
                self.acknowledged(batch, peer, upto, &numbers.collect::<But>());
            }
            Message::Fwd { id, flags, r, w, request, .. } => {
                self.run_forwarded(reader, peer, &Forward { id, flags, r, w, request });
            }
            Message::FwdReply { id, status, reply } => {
                self.cluster.routes.set_late(peer, false);
                self.requests.forward_answered(batch, id, status, reply);
            }
            Message::FwdEnd { id, ending } => self.requests.forward_ended(batch, peer, id, ending),
            Message::Check { id, vnode, flags, digest, key } => {
                self.answer_check(batch, peer, id, vnode, flags, digest, key);
            }
            Message::CheckReply { id, verdict } => {
                self.requests.check_answered(batch, peer, id, verdict)
            }
            Message::Put { id, vnode, record } => {
                self.take_aside(batch, peer, id, vnode, record, Hlc::ZERO);
            }
            Message::PutOn { id, vnode, floor, record } => {
                self.take_aside(batch, peer, id, vnode, record, floor);
            }
            Message::Floors { body } => self.mend.floors_heard(peer, body),
            Message::PutAck { id, ok } => match self.links.stored(peer, id) {
                Some(Asked::Hint(sent)) => self.mend.hint_answered(&sent, ok),
                Some(Asked::Shipped(shipped)) => self.mend.shipped_answered(&shipped),
                Some(Asked::Question(_)) | None => {
                    self.requests.put_answered(batch, peer, id, ok);
                }
            },
            Message::Tree { vnode, body, .. } => self.mend.tree_message(peer, vnode, body),
            Message::Status { body } => {
                let word = Word::decode(body);
                self.cluster.routes.set_full(peer, word.is_full);
                self.cluster.set_log_failing(peer, word.is_log_failing);
                if word.step_back {
                    self.cluster.owe_step(peer);
                }
                self.mend.steer(peer, |peer, now| peer.on_status(word.counts, now));
                self.hear_topologies(peer, &word);
                self.cluster.note_heard(peer);
                if word.counts {
                    self.mend.exchanges.with(peer).wake();
                }
                if word.stepped_back {
                    self.requests.hear_stepped_back(batch, peer);
                }
                if let Some((lost, belief)) = word.of_lost
                    && let Some(lost) = self.cluster.routes.index(lost)
                {
                    self.hear_of_lost(batch, peer, lost, belief);
                }
            }
            Message::Resume { after, gap } => self.mend.stream_resumes(peer, after, gap),
            Message::CaughtUp { .. } => {
                reader.must_ack = true;
                self.mend.stream_caught_up(peer);
            }
            Message::Settled { after } => {
                self.links.settled(peer, after);
                self.mend.look_whether_caught_up(peer);
            }
            Message::Listeners { upto, body } => {
                self.channels.hear_listeners(batch, peer, upto, body);
            }
            Message::ListenersKnown { upto } => self.channels.confirmed(peer, upto),
            Message::Topology { body } => self.topology_heard(peer, body),
            Message::Meta { body } => self.meta_heard(peer, body),
            Message::Posted { kind, channel, text } => {
                let by = self.requests.asker_of(batch, text);
                self.channels.hear(batch, (kind, channel, text), by.as_ref());
            }
            // The links keep these to themselves.
            Message::Ping { .. }
            | Message::Pong { .. }
            | Message::Gossip { .. }
            | Message::Goodbye => {}
        }
    }

    /// `peer` believes something of a third member that was lost.
    fn hear_of_lost(&self, batch: &mut Batch, peer: PeerIndex, lost: PeerIndex, belief: Belief) {
        if lost == self.cluster.routes.me() {
            return;
        }
        if belief != Belief::Hears {
            self.mend.unfollowed(peer, lost, belief == Belief::GaveUpToo);
        }
        if belief != Belief::GaveUp {
            self.requests.hear_unfollowed(batch, peer, std::iter::once(lost));
        } else {
            let doubts = self.cluster.doubts(lost);
            self.mend.steer(lost, |lost, now| lost.on_given_up_elsewhere(doubts, now));
            if !self.cluster.has_given_up(lost) {
                self.links.tell_of_lost(peer, lost, Belief::Hears, &self.engine);
            } else {
                self.cluster.note_asker(peer, lost);
                // Else something may still come from it: the end of its link answers.
                if self.links.is_gone(lost) {
                    self.mend.answer_askers(lost);
                }
            }
        }
    }

    /// Some of the first record that has not come whole.
    fn part(&self, reader: &mut Reader, peer: PeerIndex, bytes: &[u8]) {
        // The next ones wait for that.
        reader.must_ack = true;
        let Some(coming) = reader.coming.front_mut() else { return };
        coming.record.extend_from_slice(bytes);
        if coming.record.len() >= coming.size
            && let Some(came) = reader.coming.pop_front()
        {
            let mend = self.mend.clone();
            let pass_on = move |vnode| mend.pass_on(vnode);
            self.requests.join_apart(peer, came, reader.told_lossy, pass_on);
        }
    }

    fn acknowledged(&self, batch: &mut Batch, peer: PeerIndex, upto: u64, but: &[u64]) {
        if self.requests.acknowledged(batch, peer, upto, but) {
            self.mend.look_whether_caught_up(peer);
            self.mend.exchanges.with(peer).wake();
        }
    }

    /// A record came beside the stream, from who stands on the floor `told`.
    fn take_aside(
        &self,
        batch: &mut Batch,
        peer: PeerIndex,
        id: u64,
        vnode: VnodeId,
        record: &[u8],
        told: Hlc,
    ) {
        let joined = self.requests.join_told(batch, vnode, record, told);
        if joined.is_orphan {
            self.mend.pass_on(vnode);
        }
        if id & PUT_EXCHANGED != 0 {
            self.mend.entry_came(peer, record.len());
        }
        if id != PUT_UNASKED {
            let counts = self.cluster.routes.reach(self.cluster.routes.me()).counts();
            batch.to(peer).send(&Message::PutAck { id, ok: joined.is_held && counts });
        }
    }

    #[expect(clippy::too_many_arguments, reason = "a message and where it came from")]
    fn answer_check(
        &self,
        batch: &mut Batch,
        peer: PeerIndex,
        id: u64,
        vnode: VnodeId,
        flags: u8,
        digest: Digest,
        key: &[u8],
    ) {
        let counts = self.cluster.routes.reach(self.cluster.routes.me()).counts();
        if !counts || vnode.0 >= self.cluster.routes.vnodes() {
            let verdict = Verdict::NotCounting;
            return batch.to(peer).send(&Message::CheckReply { id, verdict });
        }
        let mut held = BytesMut::new();
        let seen = self.engine.store.read(vnode, batch.now, |keys| keys.seen(key));
        // What changes between the two looks is no older than what was asked for.
        let verdict = match doubt::reply(seen, digest, flags & CHECK_ALL != 0) {
            doubt::Reply::Same => Verdict::Same,
            doubt::Reply::Knows(known) => {
                self.metrics.checks_known.bump();
                known.encode(&mut held);
                Verdict::Knows(&held)
            }
            doubt::Reply::All => match self.engine.record_of(batch, vnode, key, &mut held) {
                Ok(false) => {
                    // Whoever has not heard of it holds what was cleared.
                    if let Some(seen) = self.engine.store.cleared_of(vnode, key) {
                        encode_whole(&mut held, key, &Entry::knowing(seen));
                    }
                    Verdict::Differs(&held)
                }
                Ok(true) => Verdict::Differs(&held),
                Err(_) => Verdict::NotCounting,
            },
        };
        // After the look: what it saw must be in the log before the peer hears of it.
        self.engine.note(batch, vnode);
        batch.to(peer).send(&Message::CheckReply { id, verdict });
    }

    fn run_forwarded(&self, reader: &mut Reader, peer: PeerIndex, forward: &Forward<'_>) {
        self.metrics.forwarded_here.bump();
        let Reader { batch, scanner, reply, .. } = reader;
        reply.bytes.clear();
        reply.protocol =
            if forward.flags & FWD_RESP3 != 0 { Protocol::Resp3 } else { Protocol::Resp2 };
        // The peer checked the request; what cannot be read now is a peer gone mad.
        let limits = Limits::default();
        let outcome = match scanner.scan(forward.request, &limits) {
            Ok(Some(_)) => {
                let mut args: SmallVec<[&[u8]; 8]> = SmallVec::new();
                scanner.arguments().fill(forward.request, &mut args);
                batch.notices.forwarded = Some((peer, forward.id));
                let outcome = self.run_arguments(batch, peer, forward, &args, reply);
                batch.notices.forwarded = None;
                outcome
            }
            _ => {
                *scanner = Scanner::new();
                refuse(reply, "ERR a peer forwarded what cannot be read")
            }
        };
        if let Outcome::Replied(status) = outcome {
            let id = forward.id;
            batch.to(peer).send(&Message::FwdReply { id, status, reply: &reply.bytes });
        }
    }

    /// Runs what a peer forwarded.
    fn run_arguments(
        &self,
        batch: &mut Batch,
        peer: PeerIndex,
        forward: &Forward<'_>,
        args: &[&[u8]],
        reply: &mut Reply,
    ) -> Outcome {
        // A part has fewer arguments than the row wants; its sender checked the whole.
        let spec = match on_its_way(args[0]).map_or_else(|| named_by(args), Ok) {
            Ok(spec) => spec,
            Err(refusal) => {
                refusal.write(args, reply);
                return Outcome::Replied(FwdStatus::NotRun);
            }
        };
        let asked = Override {
            r: (forward.flags & FWD_ASKED_R != 0).then_some(forward.r & !FWD_UNTOUCHED),
            w: (forward.flags & FWD_ASKED_W != 0).then_some(forward.w),
        };
        let readonly = forward.flags & FWD_READONLY != 0;
        let request = Request {
            spec,
            args,
            database: Database::FIRST,
            slot: None,
            protocol: reply.protocol,
            asked,
            readonly,
            touches: forward.r & FWD_UNTOUCHED == 0,
        };
        let reply_to = || ReplyTo::Peer { peer, id: forward.id };
        let run = match spec.run {
            Run::Session(Own::Script(Script::Kill)) => {
                self.requests.obey_peer(args, reply);
                return DONE;
            }
            Run::Session(Own::Script(_)) => {
                self.requests.tell_script(args, reply);
                return DONE;
            }
            Run::Session(Own::Connection(_)) => {
                self.requests.tell_disks(args, reply_to());
                return Outcome::Pending;
            }
            Run::Everywhere(_) | Run::Mend(_) if forward.flags & FWD_VNODES != 0 => {
                return self.everywhere_part(batch, &request, reply, reply_to);
            }
            Run::Slot(run) => run,
            Run::Together(_) => HELD,
            Run::Each { part, .. } if forward.flags & FWD_PART != 0 => part,
            _ => return refuse(reply, "ERR a peer forwarded what it must run itself"),
        };
        let vnode = match spec.run {
            Run::Together(_) => self.requests.home_of(&request).ok().flatten(),
            _ => request.args.get(request.first_key()).map(|key| self.cluster.vnode_of(key)),
        };
        let Some(vnode) = vnode else {
            return refuse(reply, Refused::Changing.to_string());
        };
        let (task, who) = (Task { request: &request, vnode, run }, Hearer::Peer(peer, forward.id));
        self.requests.run_for(batch, Some(&who), &request, |batch| {
            self.requests.execute_for_peer(batch, task, forward.flags, reply, reply_to())
        })
    }

    /// Runs a peer's part of what all nodes do: the vnodes are the last argument.
    fn everywhere_part(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let Some((list, args)) = request.args.split_last() else {
            return refuse(out, "ERR a peer forwarded no vnodes");
        };
        if !request.spec.accepts(args.len()) {
            return refuse(out, "ERR a peer forwarded too few arguments or too many");
        }
        if let Run::Mend(Mending::GiveUp) = request.spec.run {
            // Those who count in nothing are whom it is about.
            return self.mend.give_up_part(args, out);
        }
        let mut cursor = Cursor::new(list);
        let mut vnodes = Vec::new();
        while let Ok(vnode) = cursor.u16() {
            vnodes.push(VnodeId(vnode));
        }
        let database = cursor.u8().map_or(Database::FIRST, Database);
        let me = self.cluster.routes.me();
        let known = |vnode: &VnodeId| {
            vnode.0 < self.cluster.routes.vnodes() && self.cluster.routes.answers(*vnode, me)
        };
        if !vnodes.iter().all(known) || !self.cluster.routes.reach(me).counts() {
            return refuse(out, "TRYAGAIN the vnodes' owner is changing, nothing was done");
        }
        let request = Request { args, database, ..*request };
        match request.spec.run {
            Run::Mend(what) => self.mend.mend_part(batch, &request, what, &vnodes, out, reply_to),
            Run::Everywhere(whole) => {
                self.requests.vnodes_here(batch, &request, whole, &vnodes, out, reply_to)
            }
            _ => refuse(out, "ERR a peer forwarded what it must run itself"),
        }
    }
}
