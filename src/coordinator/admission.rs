//! Whether a node runs a request, hands it on or refuses it; and what a request that it runs asks of
//! others.
//!
//! ```text
//!  a client's ──► of_client ─┬─► Here ──► ask ──► this R, this W, these stand-ins ──► it runs
//!                            ├─► Read: from what this node holds
//!                            ├─► Forward ──► the other node: of_peer ─┬─► Here …
//!                            └─► Refused ◄────────────────────────────┴─► Forward, once
//! ```
//!
//! Nodes hear at different moments that another one coordinates from now on. Who is asked and knows of a better
//! one passes the request on: two that coordinate a key at a time would each do what only one may.
//!
//! Invariant: what is refused was not begun, and a request crosses at most two links.

use std::fmt;

use crate::base::id::VnodeId;

use super::contract::{self, Effective, Override, Quorum};
use super::gather::Also;
use super::route::NoQuorum;
use super::routes::{PeerIndex, Routes};
use super::stand_in::{Ask, read_beside, recruit};

/// What matters here of a request.
#[derive(Clone, Copy, Debug)]
pub struct Wish<B> {
    /// Whether it may change something.
    pub writes: bool,
    /// R and W that the client asked for.
    pub asked: Override,
    /// Whether any replica may answer it from what it holds.
    pub readonly: bool,
    /// Whether it asks nothing of the key's past; only looked at if no replica counts.
    pub is_blind: B,
}

/// Why a peer sends a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Asked {
    /// It takes this node for the coordinator.
    Coordinates,
    /// The same, and it was itself taken for the coordinator.
    PassedOn,
    /// No replica counts.
    StandsIn,
}

/// What becomes of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// This node coordinates it.
    Here,
    /// This node answers it from what it holds.
    Read,
    /// Another one coordinates it.
    Forward {
        /// Who.
        to: PeerIndex,
        /// It is no replica: none counts.
        stands_in: bool,
    },
    /// Nothing was done.
    Refused(Refused),
}

/// Why nothing was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refused {
    /// The link to the coordinator is lost, and it is still waited for.
    Awaited,
    /// No replica counts, and nobody may stand in.
    Nobody,
    /// A peer takes this node for the coordinator; it is not, and knows of none.
    Changing,
    /// The key is to lie in another ring.
    Shifting,
    /// This node stands in, and holds as much for others as it may.
    Full,
    /// The contract does not allow what the client asked for.
    Contract(contract::Refusal),
    /// Too few replicas count.
    NoQuorum(NoQuorum),
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refused::Awaited => {
                "TRYAGAIN the link to the key's coordinator is lost, nothing was done"
            }
            Refused::Nobody => "CLUSTERDOWN no replica of the key is reachable, nothing was done",
            Refused::Changing => "TRYAGAIN the key's coordinator is changing, nothing was done",
            Refused::Shifting => {
                "TRYAGAIN the key's keyspace is just made or dropped, nothing was done"
            }
            Refused::Full => {
                "NOQUORUM the key's stand-in holds as much for others as it may, nothing was done"
            }
            Refused::Contract(refusal) => return refusal.fmt(f),
            Refused::NoQuorum(refusal) => return refusal.fmt(f),
        })
    }
}

/// By what a node admits requests: the keyspace's contract, and what it believes of the others.
#[derive(Clone, Copy, Debug)]
pub struct Admission<'a> {
    /// The contract.
    pub quorum: Quorum,
    /// Who is there.
    pub routes: &'a Routes,
}

impl Admission<'_> {
    /// What becomes of a request that a client of this node sent.
    #[inline]
    pub fn of_client(&self, vnode: VnodeId, wish: &Wish<impl Fn() -> bool>) -> Fate {
        let me = self.routes.me();
        match self.runner(vnode, wish.writes) {
            Some(peer) if peer == me => Fate::Here,
            _ if self.may_read(vnode, wish) => Fate::Read,
            Some(peer) if !self.routes.reach(peer).is_linked() => Fate::Refused(Refused::Awaited),
            Some(to) => Fate::Forward { to, stands_in: false },
            None => match self.routes.stand_in(vnode).filter(|_| self.may_stand_in(wish)) {
                Some(peer) if peer == me => Fate::Here,
                Some(to) => Fate::Forward { to, stands_in: true },
                None => Fate::Refused(Refused::Nobody),
            },
        }
    }

    /// What becomes of a request that a peer forwarded.
    pub fn of_peer(&self, vnode: VnodeId, wish: &Wish<impl Fn() -> bool>, why: Asked) -> Fate {
        let (me, routes) = (self.routes.me(), self.routes);
        let counts = routes.reach(me).counts();
        // At level `quorum` any replica may run a read.
        if (wish.writes || !self.quorum.strict())
            && why != Asked::StandsIn
            && let Some(to) = routes.standing(vnode).coordinator
            && to != me
        {
            match routes.reach(to).is_linked() {
                true if why == Asked::Coordinates || !counts => {
                    return Fate::Forward { to, stands_in: false };
                }
                // Who asks has given that one up, and this node will soon have, too.
                false => return Fate::Refused(Refused::Awaited),
                true => {}
            }
        }
        let stands_in = why == Asked::StandsIn && self.may_stand_in(wish);
        match counts && (routes.answers(vnode, me) || stands_in) {
            true => Fate::Here,
            false => Fate::Refused(Refused::Changing),
        }
    }

    /// What becomes of a request that was to be run here and had to wait for something.
    pub fn again(&self, vnode: VnodeId, wish: &Wish<impl Fn() -> bool>) -> Fate {
        match self.routes.standing(vnode).coordinator {
            Some(peer) if peer == self.routes.me() => Fate::Here,
            _ if self.may_read(vnode, wish) => Fate::Read,
            Some(_) => self.of_peer(vnode, wish, Asked::Coordinates),
            None => self.of_peer(vnode, wish, Asked::StandsIn),
        }
    }

    /// Whether this node may keep what is written there: what it holds for others has a bound.
    pub fn may_keep(&self, vnode: VnodeId) -> bool {
        let me = self.routes.me();
        !self.routes.is_full(me) || self.routes.holds(vnode, me)
    }

    /// What a request that runs here asks of others. `may_lack`: whether this node may have missed what
    /// another coordinator acknowledged.
    ///
    /// # Errors
    /// The contract forbids it, or there are too few nodes: nothing was done.
    #[inline]
    pub fn ask(
        &self,
        vnode: VnodeId,
        wish: &Wish<impl Fn() -> bool>,
        may_lack: impl FnOnce() -> bool,
    ) -> Result<Ask, Refused> {
        let effective = self.effective(vnode, wish.asked, may_lack).map_err(Refused::Contract)?;
        let ask = self.with_stand_ins(vnode, wish.writes, effective).map_err(Refused::NoQuorum)?;
        match effective.strict && self.routes.moves() {
            true => Ok(Ask { also: self.routes.hold_also(vnode, self.quorum), ..ask }),
            false => Ok(ask),
        }
    }

    /// What it asks of the replicas, raised where this node `may_lack` something.
    ///
    /// # Errors
    /// The contract forbids it.
    #[inline]
    pub fn effective(
        &self,
        vnode: VnodeId,
        asked: Override,
        may_lack: impl FnOnce() -> bool,
    ) -> Result<Effective, contract::Refusal> {
        let replicas = self.routes.replicas(vnode).len();
        let mut effective = match asked == Override::default() {
            true => self.quorum.usual(replicas),
            false => self.quorum.effective(asked, replicas)?,
        };
        if effective.r == 1 && may_lack() {
            let counting = self.routes.standing(vnode).counting;
            let covering = effective.n - self.quorum.w_least().min(effective.n) + 1;
            effective.r = covering.min(counting).max(1);
        }
        Ok(effective)
    }

    /// Who runs a request for keys of a vnode: its coordinator. A read at level `quorum` asks others wherever it
    /// runs: this node runs it if it may, or another replica if the coordinator hangs.
    pub fn runner(&self, vnode: VnodeId, writes: bool) -> Option<PeerIndex> {
        let (me, coordinator) = (self.routes.me(), self.routes.standing(vnode).coordinator?);
        if writes || coordinator == me || !self.quorum.strict() {
            return Some(coordinator);
        }
        let around = self.around(vnode);
        let goes_around = around == Some(me) || self.routes.is_late(coordinator);
        Some(around.filter(|_| goes_around).unwrap_or(coordinator))
    }

    /// Whether who runs reads of a vnode is out of reach, and may still come back.
    pub fn awaits(&self, vnode: VnodeId) -> bool {
        let me = self.routes.me();
        let is_away = |peer| peer != me && !self.routes.reach(peer).is_linked();
        self.runner(vnode, false).is_some_and(is_away)
    }

    /// A replica that counts and does not hang: this node if it is one. At level `quorum` it may run a read
    /// in the coordinator's stead.
    pub fn around(&self, vnode: VnodeId) -> Option<PeerIndex> {
        let (me, routes) = (self.routes.me(), self.routes);
        let fits = |&peer: &PeerIndex| routes.reach(peer).counts() && !routes.is_late(peer);
        let mut replicas = routes.replicas(vnode).iter().copied().filter(fits);
        let first = replicas.next()?;
        let is_mine = first == me || replicas.any(|peer| peer == me);
        Some(if is_mine { me } else { first })
    }

    fn may_read<B>(&self, vnode: VnodeId, wish: &Wish<B>) -> bool {
        let me = self.routes.me();
        wish.readonly
            && !wish.writes
            && wish.asked.r.unwrap_or(self.quorum.r) <= 1
            && self.routes.answers(vnode, me)
            && self.routes.reach(me).counts()
    }

    fn may_stand_in(&self, wish: &Wish<impl Fn() -> bool>) -> bool {
        !self.quorum.strict() && wish.writes && (wish.is_blind)()
    }

    /// Who takes part beside the replicas that count. What a read asks rises with them.
    fn with_stand_ins(
        &self,
        vnode: VnodeId,
        writes: bool,
        effective: Effective,
    ) -> Result<Ask, NoQuorum> {
        let (counting, usual) = (self.routes.standing(vnode).counting, self.quorum.w);
        let stands_in = !self.routes.answers(vnode, self.routes.me());
        let needs = if writes { effective.write_needs() } else { effective.read_needs() };
        if !stands_in && counting >= needs.max(effective.w) {
            return Ok(Ask::of_replicas(effective, usual));
        }
        let (reaches, fallbacks) = (self.routes.reaches(vnode), self.routes.fallbacks(vnode));
        let with = |effective: Effective, needs| {
            let fallbacks = fallbacks.iter().copied();
            let stand_ins = recruit(&reaches, fallbacks, stands_in, needs, effective.strict)?;
            Ok(Ask { effective, stand_ins, usual, also: Also::default() })
        };
        if writes {
            return with(effective, needs);
        }
        let beside = read_beside(effective, effective.w.saturating_sub(counting));
        with(beside, beside.read_needs()).or_else(|_| with(effective, needs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::NodeId;
    use crate::coordinator::route::Reach;
    use crate::ring::contract::Contract;
    use crate::ring::member::Member;
    use crate::ring::topology::Topology;

    const MEMBERS: u16 = 5;
    const VNODE: VnodeId = VnodeId(0);

    /// What `me` of five nodes with three copies believes, who is sure of itself: the others' bits in `up`
    /// say whether they are.
    fn routes(me: u16, up: u16) -> Routes {
        let members = (1..=MEMBERS).map(|id| Member::new(NodeId(id), "h", 1_000 + id)).collect();
        let topology = Topology::from_members("t", members, 1, Contract::new(3, 1, 2).unwrap());
        let routes = Routes::new(&topology.unwrap(), NodeId(me + 1));
        for peer in routes.every() {
            let is_up = up >> peer & 1 == 1 || peer == routes.me();
            routes.set_reach(peer, if is_up { Reach::Up } else { Reach::Down });
        }
        routes
    }

    fn admission(routes: &Routes, r: u8, w: u8) -> Admission<'_> {
        Admission { quorum: Quorum::new(3, r, w).unwrap(), routes }
    }

    fn wish(writes: bool, blind: bool) -> Wish<impl Fn() -> bool> {
        Wish { writes, asked: Override::default(), readonly: false, is_blind: move || blind }
    }

    /// Whoever is up, and wherever it is asked: a request is run at the first or the second node. Only
    /// without any replica it is refused, unless it needs none.
    #[test]
    fn a_request_crosses_one_link_where_all_believe_the_same() {
        for (up, me) in (0..1 << MEMBERS).flat_map(|up| (0..MEMBERS).map(move |me| (up, me))) {
            let here = routes(me, up);
            let any_replica = here.replicas(VNODE).iter().any(|&peer| here.reach(peer).counts());
            for (writes, blind) in [(false, false), (true, false), (true, true)] {
                let wish = wish(writes, blind);
                match admission(&here, 1, 2).of_client(VNODE, &wish) {
                    Fate::Here => {}
                    Fate::Forward { to, stands_in } => {
                        let there = routes(to, up | 1 << me);
                        let why = if stands_in { Asked::StandsIn } else { Asked::Coordinates };
                        let taken = admission(&there, 1, 2).of_peer(VNODE, &wish, why);
                        assert_eq!((taken, stands_in), (Fate::Here, !any_replica));
                    }
                    fate => {
                        assert_eq!(fate, Fate::Refused(Refused::Nobody));
                        assert!(!any_replica && !blind, "{up:b} at {me}");
                    }
                }
                let strict = admission(&here, 2, 2).of_client(VNODE, &wish);
                assert_eq!(strict == Fate::Refused(Refused::Nobody), !any_replica);
            }
        }
    }

    #[test]
    fn who_knows_of_another_coordinator_passes_a_request_on_once() {
        let first = routes(0, 0b11111).replicas(VNODE)[0];
        let second = routes(0, 0b11111).replicas(VNODE)[1];
        let here = routes(second, 0b11111);
        let fate = |r, writes, why| admission(&here, r, 2).of_peer(VNODE, &wish(writes, true), why);
        let passed_on = Fate::Forward { to: first, stands_in: false };
        assert_eq!([false, true].map(|writes| fate(1, writes, Asked::Coordinates)), [passed_on; 2]);
        assert_eq!([false, true].map(|writes| fate(1, writes, Asked::PassedOn)), [Fate::Here; 2]);
        // A read of a quorum was sent here because the coordinator hangs.
        assert_eq!(fate(2, false, Asked::Coordinates), Fate::Here);
        assert_eq!(fate(2, true, Asked::Coordinates), passed_on);
        here.set_reach(second, Reach::Recovering);
        assert_eq!(fate(1, true, Asked::PassedOn), passed_on, "it cannot run it itself");
        here.set_reach(first, Reach::Awaited);
        assert_eq!(fate(1, true, Asked::Coordinates), Fate::Refused(Refused::Awaited));
        assert_eq!(fate(2, true, Asked::Coordinates), Fate::Refused(Refused::Awaited));
    }

    #[test]
    fn any_replica_answers_a_readonly_connection_that_asks_for_one() {
        let first = routes(0, 0b11111).replicas(VNODE)[0];
        let readonly = Wish { readonly: true, ..wish(false, false) };
        for me in 0..MEMBERS {
            let here = routes(me, 0b11111);
            let fate = admission(&here, 1, 2).of_client(VNODE, &readonly);
            let sent_on = Fate::Forward { to: first, stands_in: false };
            let expected = match here.holds(VNODE, here.me()) {
                true if here.me() == first => Fate::Here,
                true => Fate::Read,
                false => sent_on,
            };
            assert_eq!(fate, expected);
            let both = admission(&here, 2, 2).of_client(VNODE, &readonly);
            let runs = here.holds(VNODE, here.me());
            assert_eq!(both, if runs { Fate::Here } else { sent_on }, "it asks others");
        }
    }

    #[test]
    fn reads_of_a_quorum_go_around_who_keeps_them_waiting() {
        let stranger = routes(0, 0b11111).fallbacks(VNODE)[0];
        let here = routes(stranger.0 - 1, 0b11111);
        let [first, second, _] = here.replicas(VNODE)[..] else { unreachable!() };
        here.set_late(first, true);
        let runner = |r, writes| admission(&here, r, 2).runner(VNODE, writes);
        assert_eq!([runner(2, false), runner(2, true)], [Some(second), Some(first)]);
        assert_eq!(runner(1, false), Some(first));
        let asked: Vec<_> = here.others(VNODE).iter().map(|&node| here.index(node)).collect();
        assert_eq!((asked.len(), asked[2]), (3, Some(first)), "it is asked last");
    }

    #[test]
    fn a_link_that_is_waited_for_is_said_so() {
        let stranger = routes(0, 0b11111).fallbacks(VNODE)[0];
        let here = routes(stranger.0 - 1, 0b11111);
        here.set_reach(here.replicas(VNODE)[0], Reach::Awaited);
        let fate = admission(&here, 1, 2).of_client(VNODE, &wish(true, true));
        assert_eq!(fate, Fate::Refused(Refused::Awaited));
    }

    #[test]
    fn a_read_asks_more_where_something_may_be_lacking() {
        let first = routes(0, 0b11111).replicas(VNODE)[0];
        let here = routes(first, 0b11111);
        let asks = |may_lack, writes| {
            let ask = admission(&here, 1, 2).ask(VNODE, &wish(writes, true), || may_lack).unwrap();
            (ask.effective.r, ask.must_ask(writes))
        };
        assert_eq!([asks(false, false), asks(true, false)], [(1, false), (2, true)]);
        assert_eq!(
            asks(true, true),
            (2, false),
            "a write of an eventual keyspace asks nobody first"
        );
    }

    #[test]
    fn who_is_full_stands_in_only_to_say_so() {
        let all = routes(0, 0b11111);
        let replicas = all.replicas(VNODE).iter().fold(0, |bits, peer| bits | 1 << peer);
        let [one, two] = all.fallbacks(VNODE)[..] else { unreachable!() };
        let here = routes(two.0 - 1, 0b11111 & !replicas);
        let fate = || admission(&here, 1, 1).of_client(VNODE, &wish(true, true));
        let [one, two] = [one, two].map(|node| here.index(node).unwrap());
        assert_eq!(fate(), Fate::Forward { to: one, stands_in: true });
        here.set_full(one, true);
        assert_eq!((fate(), admission(&here, 1, 1).may_keep(VNODE)), (Fate::Here, true));
        here.set_full(two, true);
        assert_eq!(fate(), Fate::Forward { to: one, stands_in: true });
        assert!(!admission(&here, 1, 1).may_keep(VNODE));
        let refused = admission(&here, 1, 2).ask(VNODE, &wish(true, true), || false).unwrap_err();
        assert_eq!(refused, Refused::NoQuorum(NoQuorum { up: 1, needs: 2 }));
    }
}
