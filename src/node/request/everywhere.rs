//! Commands over every vnode of the cluster: DBSIZE, KEYS, SCAN, RANDOMKEY, FLUSHALL, FLUSHDB.
//!
//! A node answers for the vnodes it holds and asks peers for the others, so a client sees the
//! whole keyspace through any node. Deletes go through each vnode's coordinator.
//!
//! All but FLUSHALL are about one database.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::base::wire::Put;
use crate::command::args::scan::Scan;
use crate::command::row::does::Whole;
use crate::command::row::spec::Merge;
use crate::coordinator::contract::Override;
use crate::coordinator::route::admit;
use crate::coordinator::stand_in::Ask;
use crate::node::task::batch::{Batch, PeerIndex, Records, ReplyTo};
use crate::node::task::gather::{Gathering, Rule};
use crate::node::task::replies::ReplyBytes;
use crate::node::task::{DONE, Outcome, Request, refuse};
use crate::resp::reply::Reply;
use crate::ring::database::Database;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::change::Change;
use crate::value::view::Views;

use super::Requests;
use super::execute::FWD_VNODES;
use super::walk::{self, OneByOne};

/// Keys whose histories are brought into memory together before they are deleted.
const DELETES_AT_ONCE: usize = 256;

/// Why a request for another database than the first is refused.
pub const ONE_DATABASE: &str = "ERR a node of the cluster runs an earlier release, which has only database 0: upgrade it \
     first, nothing was done";

impl Requests {
    pub(super) fn execute_everywhere(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        whole: Whole,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        if request.database != Database::FIRST && !self.links.all_know_databases() {
            return refuse(out, ONE_DATABASE);
        }
        let rule = match whole {
            Whole::Scan => return self.scan(batch, request, out, reply_to),
            Whole::DbSize => Rule::Merge(Merge::Sum),
            Whole::Keys => Rule::Concat,
            Whole::RandomKey => Rule::Any,
            Whole::Flush | Whole::FlushDb if !is_flush(request.args) => {
                return refuse(out, "ERR syntax error");
            }
            Whole::Flush | Whole::FlushDb => Rule::Merge(Merge::Ok),
        };
        let mut parts: Vec<(PeerIndex, Vec<VnodeId>)> = Vec::new();
        for vnode in self.cluster.used_vnodes() {
            let Some(peer) = self.serves(vnode, request.writes()) else {
                let text = "CLUSTERDOWN some vnodes have no reachable replica, nothing was done";
                return self.cluster_down(out, text);
            };
            match parts.iter_mut().find(|(at, _)| *at == peer) {
                Some((_, vnodes)) => vnodes.push(vnode),
                None => parts.push((peer, vec![vnode])),
            }
        }
        let me = self.cluster.routes.me();
        if let [(peer, vnodes)] = &parts[..]
            && *peer == me
        {
            return self.vnodes_here(batch, request, whole, vnodes, out, reply_to);
        }
        let (protocol, writes) = (request.protocol, request.writes());
        let gathering = Arc::new(Gathering::new(rule, protocol, writes, parts.len(), reply_to()));
        for (index, (peer, vnodes)) in parts.iter().enumerate() {
            let mut part = Reply::new(protocol);
            let reply_to = || ReplyTo::Part { gathering: gathering.clone(), index };
            let outcome = if *peer == me {
                self.vnodes_here(batch, request, whole, vnodes, &mut part, reply_to)
            } else {
                self.ask_vnodes(batch, request, *peer, vnodes, reply_to)
            };
            if let Outcome::Replied(status) = outcome {
                batch.settle(reply_to(), status, ReplyBytes::from_slice(&part.bytes));
            }
        }
        Outcome::Pending
    }

    /// Who answers for a vnode: its coordinator for a write, for a read this node if it can. A read does not wait for a
    /// coordinator whose link is lost: it goes to another replica.
    fn serves(&self, vnode: VnodeId, writes: bool) -> Option<PeerIndex> {
        let routes = &self.cluster.routes;
        let (me, coordinator) = (routes.me(), routes.standing(vnode).coordinator);
        if writes {
            return coordinator;
        }
        let counts = |peer: &PeerIndex| routes.reach(*peer).counts();
        let here = routes.answers(vnode, me) && counts(&me);
        if here && !self.cluster.unsettled.contains(vnode) || self.cluster.homes().is_idle(vnode) {
            return Some(me);
        }
        let others = routes.replicas(vnode).iter().copied().filter(|&peer| peer != me);
        coordinator.into_iter().chain(others).chain(here.then_some(me)).find(counts).or(coordinator)
    }

    pub(in crate::node) fn ask_vnodes(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        peer: PeerIndex,
        vnodes: &[VnodeId],
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let mut list = Vec::new();
        vnodes.iter().for_each(|vnode| list.put_u16(vnode.0));
        if request.database != Database::FIRST {
            list.put_u8(request.database.0);
        }
        let mut args: SmallVec<[&[u8]; 8]> = SmallVec::from_slice(request.args);
        args.push(&list);
        let request = Request { args: &args, ..*request };
        self.forward(batch, &request, None, peer, FWD_VNODES, reply_to)
    }

    /// Runs the part of this node, which answers for `vnodes`.
    pub(in crate::node) fn vnodes_here(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        whole: Whole,
        vnodes: &[VnodeId],
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let mut reply_to = Some(reply_to);
        let mut take = || reply_to.take().expect("who asked is named once")();
        if let Some(later) = self.after_scripts(request, whole, vnodes, out, &mut take) {
            return later;
        }
        let database = request.database;
        let all = OneByOne { store: &self.engine.store, now: batch.now };
        match whole {
            Whole::DbSize => walk::count(&all, database, vnodes, out),
            Whole::Keys => walk::list(&all, (database, request.args[1]), vnodes, out),
            Whole::RandomKey => walk::draw(&all, &mut batch.random, database, vnodes, out),
            Whole::Scan => match Scan::parse(request.args) {
                Ok(scan) => {
                    let count = self.cluster.routes.vnodes();
                    walk::scan(&all, (database, &scan), vnodes, count, out);
                }
                Err(error) => return refuse(out, error.to_string()),
            },
            Whole::Flush => return self.flush_vnodes(batch, request, None, vnodes, out, take),
            Whole::FlushDb => {
                return self.flush_vnodes(batch, request, Some(database), vnodes, out, take);
            }
        }
        DONE
    }

    /// Deletes every key of `vnodes`, which this node coordinates, or those of one database.
    fn flush_vnodes(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        only: Option<Database>,
        vnodes: &[VnodeId],
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        if let Some(refusal) = self.engine.write_refusal(request.spec.flags, batch.now) {
            return refuse(out, refusal.to_string());
        }
        let asks = vnodes.iter().map(|&vnode| self.ask_for_flush(vnode, request.asked));
        let asks = match asks.collect::<Result<Vec<Ask>, String>>() {
            Ok(asks) => asks,
            Err(why) => return refuse(out, why),
        };
        let mut waiting: Vec<(VnodeId, Ask, Records)> = Vec::new();
        // The runtime's other tasks go on on another thread meanwhile.
        tokio::task::block_in_place(|| {
            for (&vnode, ask) in vnodes.iter().zip(asks) {
                self.flush_vnode(batch, vnode, only);
                if !batch.records.ends.is_empty() {
                    waiting.push((vnode, ask, std::mem::take(&mut batch.records)));
                }
            }
        });
        batch.notices.cleared();
        if waiting.iter().all(|(_, ask, _)| ask.effective.w <= 1) {
            for (vnode, _, records) in waiting {
                batch.records = records;
                self.replicate(batch, vnode, &[], None, 1);
            }
            out.ok();
            return DONE;
        }
        let rule = Rule::Merge(Merge::Ok);
        let whole = Gathering::new(rule, request.protocol, true, waiting.len(), reply_to());
        let whole = Arc::new(whole);
        for (index, (vnode, ask, records)) in waiting.into_iter().enumerate() {
            batch.records = records;
            let reply_to = ReplyTo::Part { gathering: whole.clone(), index };
            let ok: ReplyBytes = SmallVec::from_slice(b"+OK\r\n");
            self.await_nodes(batch, vnode, &ask, reply_to, ok);
        }
        Outcome::Pending
    }

    /// What it asks of a vnode's replicas to delete all of its keys; `Err`: an error reply's text.
    fn ask_for_flush(&self, vnode: VnodeId, asked: Override) -> Result<Ask, String> {
        let (quorum, routes) = (self.cluster.strictest_at(vnode), &self.cluster.routes);
        let effective = quorum.effective(asked, routes.replicas(vnode).len());
        let effective = effective.map_err(|why| why.to_string())?;
        admit(routes.standing(vnode).counting, effective.w).map_err(|why| why.to_string())?;
        Ok(Ask::of_replicas(effective, quorum.w))
    }

    fn flush_vnode(&self, batch: &mut Batch, vnode: VnodeId, only: Option<Database>) {
        let is_meant = |key: &Vec<u8>| is_flushed(only, key);
        // At level `quorum` replicas compare what they know of each key.
        let marks = self.links.all_know_marks() && !self.cluster.strictest_at(vnode).strict();
        let cleared = self.engine.store.write(vnode, batch.now, |keys| {
            let records = &mut batch.records;
            records.clear();
            let is_done = !keys.is_sole()
                && marks
                && keys.clear_database(only, self.engine.actor(), &mut records.bytes);
            if !records.bytes.is_empty() {
                records.mark();
            }
            is_done
        });
        if cleared {
            return self.engine.note(batch, vnode);
        }
        if self.engine.store.counts(vnode).cold > 0 {
            let mut keys = self.engine.store.read(vnode, batch.now, |keys| keys.live_keys());
            keys.retain(is_meant);
            for keys in keys.chunks(DELETES_AT_ONCE) {
                self.warm_for_delete(batch, vnode, keys);
            }
        }
        let records = &mut batch.records;
        records.clear();
        let actor = self.engine.actor();
        self.engine.store.write(vnode, batch.now, |vnode| {
            if is_cleared(only, vnode) {
                return vnode.clear_sole();
            }
            for key in vnode.read().live_keys().into_iter().filter(is_meant) {
                // A delete of a single key cannot gather siblings.
                if !vnode.lacks(&key, &Change::Delete)
                    && vnode.apply(&key, &Change::Delete, actor, &mut records.bytes).is_ok()
                {
                    records.mark();
                }
            }
        });
        self.engine.note(batch, vnode);
    }

    fn scan(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let scan = match Scan::parse(request.args) {
            Ok(scan) => scan,
            Err(error) => return refuse(out, error.to_string()),
        };
        let vnodes = self.cluster.routes.vnodes();
        if !walk::is_cursor(scan.cursor, vnodes) {
            return refuse(out, "ERR invalid cursor");
        }
        let me = self.cluster.routes.me();
        let rest = (scan.cursor.vnode.0..vnodes).map(VnodeId);
        let here: Vec<VnodeId> =
            rest.take_while(|&vnode| self.serves(vnode, false) == Some(me)).collect();
        if !here.is_empty() {
            return self.vnodes_here(batch, request, Whole::Scan, &here, out, reply_to);
        }
        match self.serves(scan.cursor.vnode, false) {
            Some(peer) => {
                let vnodes = [scan.cursor.vnode];
                self.ask_vnodes(batch, request, peer, &vnodes, reply_to)
            }
            None => self.cluster_down(
                out,
                "CLUSTERDOWN a vnode has no reachable replica, nothing was done",
            ),
        }
    }
}

/// FLUSHALL and FLUSHDB take SYNC or ASYNC, and nothing else.
pub(super) fn is_flush(args: &[&[u8]]) -> bool {
    let is_word =
        |arg: &&[u8]| arg.eq_ignore_ascii_case(b"sync") || arg.eq_ignore_ascii_case(b"async");
    args.len() <= 2 && args[1..].iter().all(is_word)
}

/// Whether a key goes when all keys of a database do, or of all. Functions stay, as in Redis.
pub(super) fn is_flushed(only: Option<Database>, key: &[u8]) -> bool {
    match only {
        Some(only) => only == Database::of(key),
        None => Database::of(key) != Database::OWN,
    }
}

/// Whether every key of this vnode goes then, and no other node would bring one back.
pub(super) fn is_cleared(only: Option<Database>, vnode: &VnodeWrite<'_>) -> bool {
    let goes = match only {
        Some(only) => vnode.holds_only(only),
        None => vnode.live_in(Database::OWN) == 0,
    };
    vnode.is_sole() && goes
}
