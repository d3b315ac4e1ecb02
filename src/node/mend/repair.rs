//! `KV.REPAIR` compares and mends vnodes now; `KV.DIVERGENCE` tells how far replicas are apart.
//!
//! Both are for the whole cluster. Each vnode's part is done by its coordinator, which compares the
//! vnode with every other replica:
//!
//! ```text
//!  asked here ──► a part to each coordinator ──► exchanges with the other replicas
//!                     (its vnodes)                 repair: whole ones, in the background
//!  the whole  ◄── numbers, which add up     ◄──    divergence: looks, waited for
//! ```
//!
//! Invariant: a look is told of exactly once, by its end or by the end of its link, so that who
//! waits for a divergence is answered.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::anti_entropy::exchange::Outcome;
use crate::base::id::{NodeId, VnodeId};
use crate::base::time::{Hlc, UnixMs};
use crate::command::row::does::Mending;
use crate::node::task::batch::{Batch, PeerIndex, ReplyTo};
use crate::node::task::columns::Columns;
use crate::node::task::gather::{Gathering, Rule};
use crate::node::task::replies::ReplyBytes;
use crate::node::task::{DONE, Outcome as Fate, Request, refuse};
use crate::peer::message::FwdStatus;
use crate::resp::reply::{Protocol, Reply};

use super::Mend;
use super::floors::Remembered;

/// What has become of what an operator asked for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Repair {
    /// Comparisons that are through.
    pub(super) done: u64,
    /// Comparisons that cannot be done because a link broke.
    pub(super) given_up: u64,
    /// The node's counters when it was asked.
    before: [u64; 5],
}

/// What KV.REPAIR and KV.DIVERGENCE are asked to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wish {
    Repair,
    Progress,
    Divergence,
}

/// A wish, and the one vnode that it is about, if not all.
fn wish(
    request: &Request<'_>,
    what: Mending,
    vnodes: u16,
) -> Result<(Wish, Option<VnodeId>), String> {
    let repairs = what == Mending::Repair;
    let wish = if repairs { Wish::Repair } else { Wish::Divergence };
    match request.args[1..] {
        [] => Ok((wish, None)),
        [word] if word.eq_ignore_ascii_case(b"all") => Ok((wish, None)),
        [word] if repairs && word.eq_ignore_ascii_case(b"status") => Ok((Wish::Progress, None)),
        [word] => {
            let number = std::str::from_utf8(word).ok().and_then(|text| text.parse().ok());
            let vnode = number.filter(|&vnode: &u16| vnode < vnodes).ok_or_else(|| {
                format!("ERR there is no such vnode, they are 0 to {}", vnodes - 1)
            })?;
            Ok((wish, Some(VnodeId(vnode))))
        }
        _ => Err("ERR syntax error".to_owned()),
    }
}

const fn columns_of(wish: Wish) -> Columns {
    match wish {
        Wish::Repair => Columns::Begun,
        Wish::Progress => Columns::Progress,
        Wish::Divergence => Columns::Divergence,
    }
}

fn part_of(numbers: &[i64]) -> ReplyBytes {
    let mut reply = Reply::new(Protocol::Resp2);
    reply.array(numbers.len());
    numbers.iter().for_each(|&number| reply.integer(number));
    ReplyBytes::from_slice(&reply.bytes)
}

/// One part of a divergence: the looks that it waits for, and what they have found.
#[derive(Debug)]
pub(in crate::node) struct Looking(Mutex<Found>);

#[derive(Debug, Default)]
struct Found {
    pub(in crate::node) reply_to: Option<ReplyTo>,
    left: usize,
    compared: BTreeSet<VnodeId>,
    differing: BTreeSet<VnodeId>,
    keys: u64,
    /// The oldest write that any replica lacks, and that replica.
    worst: Option<(Hlc, NodeId)>,
    unreachable: BTreeSet<NodeId>,
}

impl Found {
    fn note(&mut self, lacking: NodeId, oldest: Option<Hlc>) {
        if let Some(oldest) = oldest {
            let found = (oldest, lacking);
            self.worst = Some(self.worst.map_or(found, |worst| worst.min(found)));
        }
    }

    fn numbers(&self, now: UnixMs) -> Vec<i64> {
        let (node, stale) = self.worst.map_or((0, 0), |(oldest, node)| {
            (i64::from(node.0), now.0.saturating_sub(oldest.ms().0) as i64)
        });
        let (compared, differing) = (self.compared.len() as i64, self.differing.len() as i64);
        let mut numbers = vec![compared, differing, self.keys as i64, node, stale];
        numbers.extend(self.unreachable.iter().map(|node| i64::from(node.0)));
        numbers
    }
}

impl Mend {
    /// Runs KV.REPAIR, KV.DIVERGENCE or KV.GIVEUP.
    pub(in crate::node) fn execute(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        what: Mending,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Fate {
        match what {
            Mending::GiveUp => self.execute_give_up(batch, request, out, reply_to),
            // These are not for the replicas of a vnode: `node::changes` runs them.
            Mending::Cluster | Mending::Join | Mending::Keyspace => {
                refuse(out, "ERR this is not for here")
            }
            Mending::Repair | Mending::Divergence => {
                self.execute_repair(batch, request, what, out, reply_to)
            }
        }
    }

    fn execute_repair(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        what: Mending,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Fate {
        let (wish, one) = match wish(request, what, self.cluster.routes.vnodes()) {
            Ok(wish) => wish,
            Err(why) => return refuse(out, why),
        };
        let mut parts: Vec<(PeerIndex, Vec<VnodeId>)> = Vec::new();
        let mut alone = Found::default();
        let all = self.cluster.vnodes();
        for vnode in all.filter(|vnode| one.is_none_or(|one| one == *vnode)) {
            let Some(peer) = self.cluster.routes.standing(vnode).coordinator else {
                let replicas = self.cluster.routes.replicas(vnode).iter();
                alone.unreachable.extend(replicas.map(|&peer| self.cluster.routes.node(peer)));
                continue;
            };
            match parts.iter_mut().find(|(at, _)| *at == peer) {
                Some((_, vnodes)) => vnodes.push(vnode),
                None => parts.push((peer, vec![vnode])),
            }
        }
        if wish == Wish::Repair {
            // Nothing is asked of the others, but their counts begin anew, too.
            for peer in self.cluster.others().filter(|&peer| self.links.is_linked(peer)) {
                if parts.iter().all(|(at, _)| *at != peer) {
                    parts.push((peer, Vec::new()));
                }
            }
        }
        let rule = Rule::Columns(columns_of(wish));
        // One part more: of the vnodes that nobody coordinates.
        let more = if wish == Wish::Divergence { 2 } else { 1 };
        let count = parts.len() + more;
        let gathering = Gathering::new(rule, request.protocol, false, count, reply_to());
        let gathering = Arc::new(gathering);
        let nobody = match wish {
            Wish::Divergence => part_of(&alone.numbers(batch.now)),
            _ => part_of(&[]),
        };
        let of = |index| ReplyTo::Part { gathering: gathering.clone(), index };
        batch.settle(of(parts.len()), FwdStatus::Ok, nobody);
        if wish == Wish::Divergence {
            batch.settle(of(parts.len() + 1), FwdStatus::Ok, part_of(&self.remembers_for()));
        }
        for (index, (peer, vnodes)) in parts.iter().enumerate() {
            let mut part = Reply::new(Protocol::Resp2);
            let fate = if *peer == self.cluster.routes.me() {
                self.mend_part(batch, request, what, vnodes, &mut part, || of(index))
            } else {
                self.requests.ask_vnodes(batch, request, *peer, vnodes, || of(index))
            };
            if let Fate::Replied(status) = fate {
                batch.settle(of(index), status, ReplyBytes::from_slice(&part.bytes));
            }
        }
        Fate::Pending
    }

    /// How many deleted keys this node remembers, for how many milliseconds, and for whom.
    fn remembers_for(&self) -> Vec<i64> {
        let Some(Remembered { keys, ms, waits_for }) = self.remembered() else { return vec![0, 0] };
        let nodes = waits_for.iter().map(|node| i64::from(node.0));
        [keys as i64, ms as i64].into_iter().chain(nodes).collect()
    }

    /// The part of this node, which coordinates `vnodes`.
    pub(in crate::node) fn mend_part(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        what: Mending,
        vnodes: &[VnodeId],
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Fate {
        let numbers = match wish(request, what, self.cluster.routes.vnodes()) {
            Ok((Wish::Repair, _)) => vec![self.ask_for_repair(vnodes) as i64],
            Ok((Wish::Progress, _)) => self.progress(),
            Ok((Wish::Divergence, _)) => match self.look_over(batch, vnodes, reply_to) {
                Some(numbers) => numbers,
                None => return Fate::Pending,
            },
            Err(why) => return refuse(out, why),
        };
        out.bytes.extend_from_slice(&part_of(&numbers));
        DONE
    }

    /// Begins to compare `vnodes` with all their replicas in reach. Returns how many comparisons
    /// that makes.
    fn ask_for_repair(&self, vnodes: &[VnodeId]) -> usize {
        let mut schedule = self.exchanges.schedule.lock();
        if schedule.asked_left() == 0 {
            *self.exchanges.repair.lock() =
                Repair { before: self.exchange_counts(), ..Repair::default() };
        }
        let mut asked = 0;
        for (vnode, peer) in self.pairs(vnodes).filter(|&(_, peer)| self.links.is_linked(peer)) {
            asked += schedule.ask(self.cluster.routes.node(peer), vnode);
        }
        drop(schedule);
        self.exchanges.wake();
        asked
    }

    fn progress(&self) -> Vec<i64> {
        let left = self.exchanges.schedule.lock().asked_left();
        let repair = *self.exchanges.repair.lock();
        let mut numbers = vec![left as i64, repair.done as i64, repair.given_up as i64];
        let counts = self.exchange_counts().into_iter().zip(repair.before);
        numbers.extend(counts.map(|(now, before)| now.saturating_sub(before) as i64));
        numbers
    }

    fn exchange_counts(&self) -> [u64; 5] {
        let metrics = &self.metrics;
        [
            &metrics.exchange_keys_differing,
            &metrics.exchange_entries_sent,
            &metrics.exchange_entries_received,
            &metrics.exchange_bytes_sent,
            &metrics.exchange_bytes_received,
        ]
        .map(|counter| counter.value())
    }

    /// Looks at `vnodes` on all their replicas. What is found comes to `reply_to` later, or at once if
    /// there is nobody to ask.
    fn look_over(
        &self,
        batch: &Batch,
        vnodes: &[VnodeId],
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Option<Vec<i64>> {
        let mut found = Found::default();
        let mut looks = Vec::new();
        // A vnode with one replica agrees with itself.
        let sole = |vnode: &&VnodeId| self.cluster.routes.replicas(**vnode).len() == 1;
        found.compared.extend(vnodes.iter().filter(sole));
        for (vnode, peer) in self.pairs(vnodes) {
            if self.links.is_linked(peer) {
                looks.push((vnode, peer));
            } else {
                found.unreachable.insert(self.cluster.routes.node(peer));
            }
        }
        if looks.is_empty() {
            return Some(found.numbers(batch.now));
        }
        (found.left, found.reply_to) = (looks.len(), Some(reply_to()));
        let looking = Arc::new(Looking(Mutex::new(found)));
        for (vnode, peer) in looks {
            self.exchanges.with(peer).look(vnode, looking.clone());
        }
        None
    }

    /// A look has ended: with what was found, or because its link broke.
    pub(in crate::node) fn looked(
        self: &Arc<Mend>,
        looking: &Looking,
        peer: PeerIndex,
        vnode: VnodeId,
        outcome: Option<&Outcome>,
    ) {
        let peer = self.cluster.routes.node(peer);
        let mut found = looking.0.lock();
        found.left -= 1;
        match outcome {
            None => drop(found.unreachable.insert(peer)),
            Some(outcome) => {
                let lacks = &outcome.lacks;
                found.compared.insert(vnode);
                found.keys += u64::from(lacks.keys);
                if lacks.keys > 0 {
                    found.differing.insert(vnode);
                }
                found.note(self.cluster.id(), lacks.initiator);
                found.note(peer, lacks.responder);
            }
        }
        if found.left > 0 {
            return;
        }
        let Some(reply_to) = found.reply_to.take() else { return };
        let mut batch = self.requests.batch();
        self.requests.begin(&mut batch);
        let numbers = found.numbers(batch.now);
        drop(found);
        batch.settle(reply_to, FwdStatus::Ok, part_of(&numbers));
        self.requests.conclude_later(batch);
    }

    fn pairs(&self, vnodes: &[VnodeId]) -> impl Iterator<Item = (VnodeId, PeerIndex)> {
        let me = self.cluster.routes.me();
        vnodes.iter().flat_map(move |&vnode| {
            let replicas = self.cluster.routes.replicas(vnode).iter();
            replicas.filter(move |&&peer| peer != me).map(move |&peer| (vnode, peer))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(columns: Columns, parts: &[&[i64]]) -> String {
        let parts: Vec<ReplyBytes> = parts.iter().map(|part| part_of(part)).collect();
        let mut reply = Reply::new(Protocol::Resp2);
        columns.write(parts.iter().map(|part| &part[..]), &mut reply);
        String::from_utf8(reply.bytes.to_vec()).expect("text").replace("\r\n", " ")
    }

    #[test]
    fn numbers_of_parts_add_up() {
        assert_eq!(whole(Columns::Begun, &[&[], &[4], &[38]]), ":42 ");
        let progress = whole(Columns::Progress, &[&[1, 2], &[10, 20, 30]]);
        assert!(progress.starts_with("*16 $7 pending :11 $4 done :22 $8 given-up :30 "));
    }

    #[test]
    fn the_worst_replica_is_the_stalest_of_all_parts() {
        let parts: [&[i64]; 4] =
            [&[0, 0, 0, 0, 0, 7], &[5, 1, 9, 2, 30, 7, 4], &[6, 2, 3, 3, 80], &[12, 9_000, 3]];
        let told = whole(Columns::Divergence, &parts);
        assert!(told.contains("vnodes-compared :11 ") && told.contains("keys-differing :12 "));
        assert!(told.contains("worst-replica $2 n3 $8 stale-ms :80 "), "{told}");
        assert!(told.contains("unreachable *2 $2 n4 $2 n7 "), "{told}");
        assert!(told.contains("deletes-remembered :12 ") && told.ends_with("-for *1 $2 n3 "));
        let told = whole(Columns::Divergence, &[&[1, 0, 0, 0, 0], &[0, 0]]);
        assert!(told.contains("worst-replica $-1 $8 stale-ms :0 "), "{told}");
    }
}
