//! Who holds each vnode, who coordinates it now, and how many of its replicas count.
//!
//! The answer is needed for every command and changes only when a link comes or goes, so it is
//! worked out then, for all vnodes, and read as one atomic word a vnode.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use crate::base::id::{NodeId, VnodeId};
use crate::ring::layout::Layout;
use crate::ring::slot::room_for;
use crate::ring::topology::{MEMBERS_MAX, Placement, Stage, Topology};

use super::contract::Quorum;
use super::gather::Also;
use super::route::{self, Reach};
use super::rows::Rows;
use super::seats::{Seat, Seats};
use super::stand_in::StandIn;
use super::tally::Tally;

/// A member by its seat.
pub type PeerIndex = Seat;

/// No member at all.
const NOBODY: PeerIndex = PeerIndex::MAX;

/// The replicas of one vnode, by their seats, in order of preference.
pub type Replicas = SmallVec<[PeerIndex; 8]>;

/// Who holds one vnode.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Holders {
    /// Who answers for it, in order of preference.
    replicas: Replicas,
    /// Others that are sent what changes, while vnodes move: places follow on those of the replicas.
    beside: Replicas,
    /// So many of them have it, or are to have it. The rest only takes what changes together with other vnodes.
    keeping: u8,
    /// Places of the other list, of which as many must hold a write as of the replicas; 0: the vnode does not move.
    joint: u16,
}

/// What is known of one vnode's replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Standing {
    /// Who coordinates; `None`: nobody can.
    pub coordinator: Option<PeerIndex>,
    /// Replicas that count now, this node included if it is one and counts.
    pub counting: u8,
}

/// A node that is sent a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Recipient {
    /// The place that it takes in the vnode's list of replicas.
    pub place: u8,
    /// Who it is.
    pub peer: PeerIndex,
    /// Whether its copy is one of the W.
    pub counts: bool,
}

/// What is believed of a member.
#[derive(Debug)]
struct Believed {
    reach: AtomicU8,
    /// Whether it takes no more hints.
    full: AtomicBool,
    /// Whether it keeps somebody waiting.
    late: AtomicBool,
    /// Whether it lets all vnodes be together.
    joins: AtomicBool,
}

/// See the head of this file.
#[derive(Debug)]
pub struct Routes {
    me: PeerIndex,
    seats: Seats,
    /// By seats.
    members: [Believed; MEMBERS_MAX],
    rows: Rows<Holders>,
    /// How many vnodes the main ring has, and how many all rings.
    main: u16,
    vnodes: AtomicU16,
    /// The number of each vnode's row; nobody holds those that there is only room for.
    holders: Box<[AtomicU32]>,
    /// Whether any vnode moves.
    moves: AtomicBool,
    /// Who stands in for them, in order.
    fallbacks: RwLock<Box<[Replicas]>>,
    standings: Box<[AtomicU32]>,
    /// The list of who coordinates all vnodes while they are together, in order; an empty one if they cannot be.
    common: AtomicU32,
    /// The same while none of them moves, else an empty one.
    resting: AtomicU32,
    is_together: AtomicBool,
    /// The layout that the topology records; it overrides what the members agree to.
    layout: Mutex<Option<Layout>>,
    /// How often all that follows from what is believed was worked out.
    worked_out: AtomicU64,
    /// Held while what is believed of a member changes, or who holds what.
    steering: Mutex<()>,
}

impl Believed {
    fn new() -> Believed {
        Believed {
            reach: AtomicU8::new(code(Reach::Down)),
            full: AtomicBool::new(false),
            late: AtomicBool::new(false),
            joins: AtomicBool::new(true),
        }
    }

    /// Nothing is believed of who takes its seat next.
    fn leave(&self) {
        let Believed { reach, full, late, joins } = self;
        reach.store(code(Reach::Down), Ordering::Release);
        full.store(false, Ordering::Release);
        late.store(false, Ordering::Release);
        joins.store(true, Ordering::Release);
    }
}

const fn code(reach: Reach) -> u8 {
    match reach {
        Reach::Down => 0,
        Reach::Recovering => 1,
        Reach::Up => 2,
        Reach::Awaited => 3,
        Reach::Skewed => 4,
    }
}

impl Holders {
    /// The other list.
    fn other(&self) -> impl Iterator<Item = PeerIndex> + '_ {
        let holders = (0u8..).zip(self.replicas.iter().chain(&self.beside));
        holders.filter(|(place, _)| self.joint >> place & 1 == 1).map(|(_, &peer)| peer)
    }

    fn has(&self, peer: PeerIndex) -> bool {
        self.replicas.contains(&peer) || self.beside.contains(&peer)
    }

    fn keep(&self, peer: PeerIndex) -> bool {
        self.replicas.contains(&peer) || self.beside[..self.keeping.into()].contains(&peer)
    }
}

/// Who holds what a row of the topology says.
fn holders_of(row: &Placement, list: impl Fn(&[NodeId]) -> Replicas) -> Holders {
    let (replicas, other) = match row.stage {
        Stage::Stable => return Holders { replicas: list(&row.replicas), ..Holders::default() },
        Stage::BothReadOld => (list(&row.replicas), list(&row.pending)),
        Stage::BothReadNew => (list(&row.pending), list(&row.replicas)),
    };
    let beside: Replicas = other.iter().copied().filter(|peer| !replicas.contains(peer)).collect();
    let places = (0u8..).zip(replicas.iter().chain(&beside));
    let joint = places.filter(|(_, peer)| other.contains(peer));
    let joint = joint.fold(0, |joint, (place, _)| joint | 1 << place);
    let keeping = beside.len() as u8;
    Holders { replicas, beside, keeping, joint }
}

/// Who can coordinate all vnodes while some move: where all will hold everything, those who answer for all already.
fn common_while_moving(
    topology: &Topology,
    rows: &[Holders],
    list: impl Fn(&[NodeId]) -> Replicas,
) -> Replicas {
    let holders = topology.strongest_first();
    let holds_all = |vnode: u16| {
        let row = topology.placement(VnodeId(vnode));
        row.pending.len().max(row.replicas.len()) == holders.len()
    };
    let mut common = list(&holders);
    if !(0..topology.main_vnodes()).all(holds_all) {
        common.clear();
    }
    common.retain(|peer| rows.iter().all(|row| row.replicas.contains(peer)));
    common
}

impl Routes {
    /// Everybody but this node is down at first; this node is recovering until told otherwise.
    pub fn new(topology: &Topology, me: NodeId) -> Routes {
        let seats = Seats::new(topology.members().iter().map(|member| member.node));
        let vnodes = room_for(topology.main_vnodes());
        let routes = Routes {
            me: seats.seat(me).expect("a node is a member of its own topology"),
            seats,
            members: std::array::from_fn(|_| Believed::new()),
            rows: Rows::default(),
            main: topology.main_vnodes(),
            vnodes: AtomicU16::new(0),
            moves: AtomicBool::new(false),
            holders: (0..vnodes).map(|_| AtomicU32::new(0)).collect(),
            fallbacks: RwLock::default(),
            standings: (0..vnodes).map(|_| AtomicU32::new(0)).collect(),
            common: AtomicU32::new(0),
            resting: AtomicU32::new(0),
            is_together: AtomicBool::new(false),
            layout: Mutex::new(None),
            worked_out: AtomicU64::new(0),
            steering: Mutex::new(()),
        };
        routes.place(topology);
        routes.set_reach(routes.me, Reach::Recovering);
        routes
    }

    /// Others are members from now on, or hold something else: who is new is down at first. This node stays a
    /// member. Nothing may be left of who was a member and is none now.
    pub fn adopt(&self, topology: &Topology) {
        let _one = self.steering.lock();
        let members: Vec<NodeId> = topology.members().iter().map(|member| member.node).collect();
        for peer in self.every().filter(|&peer| !members.contains(&self.node(peer))) {
            self.member(peer).leave();
        }
        self.seats.change(&members);
        self.place(topology);
        self.work_out();
    }

    /// Looks up who holds what.
    fn place(&self, topology: &Topology) {
        let seat = |node: NodeId| self.index(node).expect("replicas are members");
        let list = |nodes: &[NodeId]| nodes.iter().map(|&node| seat(node)).collect::<Replicas>();
        let vnodes = || (0..room_for(self.main)).map(VnodeId);
        let mut rows: Vec<Holders> =
            vnodes().map(|vnode| holders_of(topology.placement(vnode), list)).collect();
        let moves = rows.iter().any(|row| row.joint != 0);
        let main = &mut rows[..self.main.into()];
        let main_moves = main.iter().any(|row| row.joint != 0);
        let mut common = match main_moves {
            false => list(&topology.common_order()),
            true => common_while_moving(topology, main, list),
        };
        let is_aligned = topology.aligned_row().is_some();
        if is_aligned {
            // Earlier releases go by `common` where there is one and else by the row. Keeping that
            // precedence makes all releases pick the same coordinator.
            let rest = main[0].replicas.iter().copied().filter(|peer| !common.contains(peer));
            common.extend(rest.collect::<Replicas>());
        }
        *self.layout.lock() = topology.layout();
        if main_moves && !common.is_empty() {
            // A unit of several vnodes goes where one of them does.
            let all: Replicas =
                self.every().filter(|&peer| main.iter().any(|row| row.has(peer))).collect();
            for row in main {
                let others = all.iter().copied().filter(|&peer| !row.has(peer));
                let others: Replicas = others.collect();
                row.beside.extend(others);
                if row.joint == 0 {
                    row.joint =
                        (0..row.replicas.len() + row.beside.len()).fold(0, |all, at| all | 1 << at);
                }
            }
        }
        let fallbacks = vnodes().zip(&rows).map(|(vnode, row)| {
            if row.replicas.is_empty() {
                return Replicas::new();
            }
            // A transaction over several vnodes goes to the fallbacks of one of them, so reads of
            // the others must look there too.
            let vnode = if is_aligned && vnode.0 < self.main { VnodeId(0) } else { vnode };
            let mut fallbacks = list(&topology.fallbacks(vnode));
            fallbacks.retain(|peer| !row.has(*peer));
            fallbacks
        });
        *self.fallbacks.write() = fallbacks.collect();
        let common = Holders { replicas: common, ..Holders::default() };
        let resting = if main_moves { Holders::default() } else { common.clone() };
        self.resting.store(self.rows.number(resting), Ordering::Release);
        self.common.store(self.rows.number(common), Ordering::Release);
        for (row, number) in rows.into_iter().zip(&self.holders) {
            number.store(self.rows.number(row), Ordering::Release);
        }
        self.moves.store(moves, Ordering::Release);
        self.vnodes.store(topology.vnodes(), Ordering::Release);
    }

    /// Who holds a vnode. What stands in it goes together: ask once where more than one thing of it matters.
    pub fn holders(&self, vnode: VnodeId) -> &Holders {
        self.rows.row(self.holders[vnode.index()].load(Ordering::Acquire))
    }

    /// Who holds all vnodes of the main ring, if they are together and none moves.
    pub fn holders_of_all(&self) -> Option<&Holders> {
        let holders = self.rows.row(self.resting.load(Ordering::Acquire));
        (self.is_together() && !holders.replicas.is_empty()).then_some(holders)
    }

    fn member(&self, peer: PeerIndex) -> &Believed {
        &self.members[usize::from(peer)]
    }

    /// This node.
    pub fn me(&self) -> PeerIndex {
        self.me
    }

    /// How many members there are.
    pub fn members(&self) -> usize {
        self.seats.count()
    }

    /// The seats of all members, this node's too.
    pub fn every(&self) -> impl Iterator<Item = PeerIndex> + Clone + use<> {
        self.seats.every()
    }

    /// The same in the order of ids: where members must be called by short numbers among nodes, these are their
    /// places here.
    pub fn ranked(&self) -> SmallVec<[PeerIndex; 8]> {
        let mut ranked: SmallVec<[PeerIndex; 8]> = self.every().collect();
        ranked.sort_unstable_by_key(|&peer| self.node(peer));
        ranked
    }

    /// The id of a member.
    pub fn node(&self, peer: PeerIndex) -> NodeId {
        self.seats.node(peer)
    }

    /// The seat of a node, if it is a member.
    pub fn index(&self, node: NodeId) -> Option<PeerIndex> {
        self.seats.seat(node)
    }

    /// How many vnodes there are.
    pub fn vnodes(&self) -> u16 {
        self.vnodes.load(Ordering::Acquire)
    }

    /// How many of them the main ring has.
    pub fn main_vnodes(&self) -> u16 {
        self.main
    }

    /// Who holds a vnode and answers for it, in order of preference.
    pub fn replicas(&self, vnode: VnodeId) -> &Replicas {
        &self.holders(vnode).replicas
    }

    /// The same as they would coordinate it now.
    pub fn order(&self, vnode: VnodeId) -> &Replicas {
        if self.is_together() && vnode.0 < self.main { self.common() } else { self.replicas(vnode) }
    }

    fn common(&self) -> &Replicas {
        &self.rows.row(self.common.load(Ordering::Acquire)).replicas
    }

    /// A member takes no more hints, or takes some again.
    pub fn set_full(&self, peer: PeerIndex, full: bool) {
        self.member(peer).full.store(full, Ordering::Release);
    }

    /// Whether a member takes no more hints.
    pub fn is_full(&self, peer: PeerIndex) -> bool {
        self.member(peer).full.load(Ordering::Acquire)
    }

    /// A member keeps somebody waiting, or does not any more.
    pub fn set_late(&self, peer: PeerIndex, late: bool) {
        if self.is_late(peer) != late {
            self.member(peer).late.store(late, Ordering::Relaxed);
        }
    }

    /// Whether a member keeps somebody waiting.
    pub fn is_late(&self, peer: PeerIndex) -> bool {
        self.member(peer).late.load(Ordering::Relaxed)
    }

    /// Who coordinates a blind write of a vnode none of whose replicas counts. If all of them are
    /// full, one that will say so.
    pub fn stand_in(&self, vnode: VnodeId) -> Option<PeerIndex> {
        let fallbacks = self.fallbacks.read();
        let mut there =
            fallbacks[vnode.index()].iter().copied().filter(|&peer| self.reach(peer).counts());
        let first = there.clone().next();
        there.find(|&peer| !self.is_full(peer)).or(first)
    }

    /// Others that may be given something of a vnode that is not theirs, in order.
    pub fn fallbacks(&self, vnode: VnodeId) -> SmallVec<[NodeId; 8]> {
        let fits = |&&peer: &&PeerIndex| {
            peer != self.me && self.reach(peer).counts() && !self.is_full(peer)
        };
        let fallbacks = self.fallbacks.read();
        fallbacks[vnode.index()].iter().filter(fits).map(|&peer| self.node(peer)).collect()
    }

    /// What is believed of each replica of a vnode, in order of preference.
    pub fn reaches(&self, vnode: VnodeId) -> SmallVec<[Reach; 8]> {
        self.replicas(vnode).iter().map(|&peer| self.reach(peer)).collect()
    }

    /// Whether a member holds a vnode, or takes it over.
    pub fn holds(&self, vnode: VnodeId, peer: PeerIndex) -> bool {
        self.holders(vnode).has(peer)
    }

    /// Whether a member has all of a vnode, or is to have it.
    pub fn keeps(&self, vnode: VnodeId, peer: PeerIndex) -> bool {
        self.holders(vnode).keep(peer)
    }

    /// The replicas of a vnode and, while it moves, those of its other list.
    pub fn keepers(&self, vnode: VnodeId) -> impl Iterator<Item = PeerIndex> + '_ {
        let holders = self.holders(vnode);
        holders.replicas.iter().chain(&holders.beside[..holders.keeping.into()]).copied()
    }

    /// Whether this node holds it, and nobody else does or takes it over.
    pub fn is_alone(&self, vnode: VnodeId) -> bool {
        let holders = self.holders(vnode);
        holders.replicas[..] == [self.me] && holders.beside.is_empty()
    }

    /// Whether it answers for it.
    pub fn answers(&self, vnode: VnodeId, peer: PeerIndex) -> bool {
        self.replicas(vnode).contains(&peer)
    }

    /// Whether any vnode moves: then no copy may be enough for a write.
    pub fn moves(&self) -> bool {
        self.moves.load(Ordering::Acquire)
    }

    /// Who of these must have a write of `w` copies beside this node, which has it: `candidates` can. `None`: nobody.
    /// `usual`: the contract's W.
    pub fn tally(&self, holders: &Holders, candidates: u16, w: u8, usual: u8) -> Option<Tally> {
        let own = w.saturating_sub(1);
        if holders.joint == 0 {
            return (own > 0).then(|| Tally::new(candidates, own));
        }
        let replicas = (1u32 << holders.replicas.len()) - 1;
        let also = self.needed_also(holders, w, usual);
        (own > 0 || also > 0)
            .then(|| Tally::joint(candidates, (replicas as u16, own), (holders.joint, also)))
    }

    /// How many others of the other list must have a write of `w` copies; the contract asks for `usual`.
    fn needed_also(&self, holders: &Holders, w: u8, usual: u8) -> u8 {
        // Where there are no more replicas, `w` is not all that was asked for.
        let (asked, replicas) = (usize::from(w), holders.replicas.len());
        // Nor is a majority of the shorter list one of the longer list.
        let is_scaled = 2 * asked > replicas && holders.joint.count_ones() as usize > replicas;
        let is_capped = asked >= replicas || is_scaled;
        let w = if is_capped { w.max(usual) } else { w };
        let needed = w.min(holders.joint.count_ones() as u8);
        let has_own = holders.other().any(|peer| peer == self.me);
        needed - u8::from(has_own && needed > 0)
    }

    /// The same for a write that counts nodes by their ids: those that can have it, and how many must. None and 0
    /// while the vnode does not move.
    pub fn also(&self, holders: &Holders, w: u8, usual: u8) -> (SmallVec<[NodeId; 8]>, u8) {
        if holders.joint == 0 {
            return (SmallVec::new(), 0);
        }
        let others = holders.other().filter(|&peer| peer != self.me && self.reach(peer).counts());
        (others.map(|peer| self.node(peer)).collect(), self.needed_also(holders, w, usual))
    }

    /// Who of the other list must hold what is answered, while the vnode moves.
    pub fn hold_also(&self, vnode: VnodeId, quorum: Quorum) -> Also {
        let holders = self.holders(vnode);
        if holders.joint == 0 {
            return Also::default();
        }
        let hold = quorum.usual(holders.joint.count_ones() as usize).hold;
        let has_own = holders.other().any(|peer| peer == self.me);
        let others = holders.other().filter(|&peer| peer != self.me && self.reach(peer).counts());
        let nodes = others.map(|peer| self.node(peer)).collect();
        Also { nodes, hold: hold - u8::from(has_own) }
    }

    /// What is believed of a member.
    pub fn reach(&self, peer: PeerIndex) -> Reach {
        match self.member(peer).reach.load(Ordering::Acquire) {
            0 => Reach::Down,
            1 => Reach::Recovering,
            3 => Reach::Awaited,
            4 => Reach::Skewed,
            _ => Reach::Up,
        }
    }

    /// Believes something else of a member, and works every vnode out anew.
    pub fn set_reach(&self, peer: PeerIndex, reach: Reach) {
        // Of two that crossed the later could leave what it had read before the other.
        let _one = self.steering.lock();
        self.member(peer).reach.store(code(reach), Ordering::Release);
        self.work_out();
    }

    /// A member lets one node coordinate all vnodes, or does not.
    pub fn set_joins(&self, peer: PeerIndex, joins: bool) {
        let _one = self.steering.lock();
        self.member(peer).joins.store(joins, Ordering::Release);
        self.work_out();
    }

    /// Whether one node coordinates all vnodes of the main ring, which all that are there agree to: any keys of it
    /// can be changed as one unit.
    pub fn is_together(&self) -> bool {
        self.is_together.load(Ordering::Acquire)
    }

    fn work_out(&self) {
        let agrees = |peer: PeerIndex| {
            self.member(peer).joins.load(Ordering::Acquire) || self.reach(peer) == Reach::Down
        };
        let common = self.common();
        let is_wanted = match *self.layout.lock() {
            Some(layout) => layout == Layout::Together || self.members() == 1,
            None => self.every().all(agrees),
        };
        let is_together = !common.is_empty() && is_wanted;
        for (vnode, standing) in (0..).map(VnodeId).zip(&self.standings) {
            let order =
                if is_together && vnode.0 < self.main { common } else { self.replicas(vnode) };
            let reaches: SmallVec<[Reach; 8]> = order.iter().map(|&p| self.reach(p)).collect();
            let coordinator = route::coordinator(&reaches).map_or(NOBODY, |place| order[place]);
            let counting = reaches.iter().filter(|reach| reach.counts()).count();
            standing.store(u32::from(coordinator) << 8 | counting as u32, Ordering::Release);
        }
        self.is_together.store(is_together, Ordering::Release);
        self.worked_out.fetch_add(1, Ordering::Release);
    }

    /// Another number whenever anything may have changed of who holds what, coordinates it or is there. What was
    /// looked up after it is as new, or newer.
    pub fn version(&self) -> u64 {
        self.worked_out.load(Ordering::Acquire)
    }

    /// Who coordinates a vnode now, and how many of its replicas count.
    pub fn standing(&self, vnode: VnodeId) -> Standing {
        let word = self.standings[vnode.index()].load(Ordering::Acquire);
        let coordinator = (word >> 8) as PeerIndex;
        Standing {
            coordinator: (coordinator != NOBODY).then_some(coordinator),
            counting: word as u8,
        }
    }

    /// The other replicas that count now, in the order in which to ask them: who keeps somebody waiting
    /// is asked last.
    pub fn others(&self, vnode: VnodeId) -> SmallVec<[NodeId; 8]> {
        self.others_by_seat(vnode).iter().map(|&peer| self.node(peer)).collect()
    }

    /// Where one node coordinates all vnodes, it asks the same one first for all of them: what goes there
    /// together costs less.
    fn others_by_seat(&self, vnode: VnodeId) -> Replicas {
        let counts = |&&peer: &&PeerIndex| peer != self.me && self.reach(peer).counts();
        let mut others: Replicas = self.replicas(vnode).iter().filter(counts).copied().collect();
        if others.len() > 1 {
            let order = self.order(vnode);
            let rank = |peer| order.iter().position(|&other| other == peer).unwrap_or(usize::MAX);
            others.sort_by_key(|&peer| (self.is_late(peer), rank(peer)));
        }
        others
    }

    /// The first of [`Routes::others`].
    pub fn first_to_ask(&self, vnode: VnodeId) -> Option<PeerIndex> {
        self.others_by_seat(vnode).first().copied()
    }

    /// So many of the others are to have a change of a vnode first; while any moves, all.
    pub fn first_to_hold(&self, vnode: VnodeId, count: usize) -> Replicas {
        let mut others = self.others_by_seat(vnode);
        if !self.moves() {
            others.truncate(count);
        }
        others
    }

    /// Who is sent a change that this node has made: every other replica, or its backlog while there is no
    /// link, and the stand-ins.
    pub fn recipients<'a>(
        &'a self,
        holders: &'a Holders,
        stand_ins: &'a [StandIn],
    ) -> impl Iterator<Item = Recipient> + 'a {
        let is_replica = holders.has(self.me);
        let all = holders.replicas.iter().chain(&holders.beside);
        let replicas = (0u8..).zip(all).filter_map(move |(place, &peer)| {
            let reach = self.reach(peer);
            // What a stand-in writes, it holds until all have it: no need for a backlog, too.
            let is_sent = peer != self.me && (is_replica || reach.is_linked());
            is_sent.then_some(Recipient { place, peer, counts: reach.counts() })
        });
        let beside = stand_ins.iter().filter_map(|&StandIn { place, node }| {
            Some(Recipient { place, peer: self.index(node)?, counts: true })
        });
        replicas.chain(beside)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::contract::Contract;
    use crate::ring::member::Member;

    #[test]
    fn majority_of_a_short_list_needs_a_majority_of_the_longer_one() {
        let members: Vec<Member> = (1..=5).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let contract = Contract::new(5, 3, 3).unwrap();
        let first = Topology::from_members("t", members.clone(), 1, contract).unwrap();
        let growing = Placement {
            replicas: (1..=3).map(NodeId).collect(),
            pending: (1..=5).map(NodeId).collect(),
            stage: Stage::BothReadOld,
            epoch: first.epoch(),
        };
        let routes =
            Routes::new(&first.after(members, contract, vec![growing]).unwrap(), NodeId(1));
        assert_eq!(routes.needed_also(routes.holders(VnodeId(0)), 2, 3), 2, "besides this node");
    }

    /// n2 leaves, and only the first vnode is still on its way.
    #[test]
    fn who_only_takes_changes_along_keeps_nothing() {
        let members: Vec<Member> = (1..=4).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let first = Topology::from_members("t", members.clone(), 2, Contract::default()).unwrap();
        let lists = |ids: &[u16]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let (old, new) = (lists(&[1, 2, 3]), lists(&[1, 3, 4]));
        let moving = Placement {
            replicas: old,
            pending: new.clone(),
            stage: Stage::BothReadNew,
            epoch: first.epoch(),
        };
        let there = Placement { replicas: new, ..Placement::default() };
        let leaving = |member: Member| match member.node {
            NodeId(2) => Member { weight: 0, ..member },
            _ => member,
        };
        let members = members.into_iter().map(leaving).collect();
        let second = first.after(members, Contract::default(), vec![moving, there]).unwrap();
        let routes = Routes::new(&second, NodeId(2));
        let told = |vnode| {
            let (vnode, me) = (VnodeId(vnode), routes.me());
            [routes.answers(vnode, me), routes.keeps(vnode, me), routes.holds(vnode, me)]
        };
        assert_eq!([told(0), told(1)], [[false, true, true], [false, false, true]]);
    }
}
