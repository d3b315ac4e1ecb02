//! Whether this node was started with what its peers were started with.
//!
//! Nodes that hold to different contracts, or that place keys differently, would each answer what the
//! other does not know of. So there is no link between them, and both say why. That alone would leave
//! the odd one out answering from what it holds: a read at R=1 asks nobody. So it also counts in
//! nothing until they agree. Which of two is the odd one is a matter of numbers and of who was there
//! first: see [`may_count`].
//!
//! Invariant: a node that has not counted yet does not begin to while a peer that counts disagrees with
//! it.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{error, info};

use crate::anti_entropy::debts::Debts;
use crate::base::id::NodeId;
use crate::node::task::batch::PeerIndex;
use crate::peer::inbox::Rejection;
use crate::ring::contract::Contract;
use crate::ring::topology::{Epoch, MEMBERS_MAX};
use crate::storage::life::Life;

use super::Cluster;
use super::greeting::Greeting;
use super::terms::Terms;

/// What a peer said when it was last met in this process.
#[derive(Clone, Debug, Default)]
enum Said {
    #[default]
    Nothing,
    /// It agrees, with these terms; an earlier release has none.
    Agrees(Option<Terms>),
    Differs,
}

/// What the node keeps for this file.
#[derive(Debug)]
pub(in crate::node) struct Agreement {
    /// By seats.
    said: [Mutex<Said>; MEMBERS_MAX],
    any_differs: AtomicBool,
    /// Whether any peer has ever agreed in this process.
    was_joined: AtomicBool,
    /// Whether this node may count, as far as its peers' terms go.
    fits: AtomicBool,
    /// Whether the log was told that it may not.
    told: AtomicBool,
    /// Whether the others have gone on without this node.
    has_left: AtomicBool,
    /// Peers that say that it is no member.
    disowned_by: [AtomicBool; MEMBERS_MAX],
    /// Told when this process has to end and another to begin in its place.
    begin_anew: Notify,
}

/// Whether a node may count that has met `with` nodes that agree, itself among them, and `against`
/// that do not. One that counts already goes on unless it is outvoted: somebody else's mistake shall
/// not stop it. But where as many are for it as against, one that `was_joined` by nobody yet may itself
/// be the mistake: it began to count before it heard the others. One that does not count gives way, and
/// to any that counts.
const fn may_count(
    counts: bool,
    was_joined: bool,
    with: usize,
    against: usize,
    against_counts: bool,
) -> bool {
    match counts {
        true => against < with || against == with && (was_joined || !against_counts),
        false => against < with && !against_counts,
    }
}

impl Agreement {
    pub(in crate::node) fn new(members: usize) -> Agreement {
        Agreement {
            said: std::array::from_fn(|_| Mutex::default()),
            any_differs: AtomicBool::new(false),
            was_joined: AtomicBool::new(false),
            fits: AtomicBool::new(members < 2),
            told: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            disowned_by: std::array::from_fn(|_| AtomicBool::new(false)),
            begin_anew: Notify::new(),
        }
    }

    /// `peer` is no member any more.
    pub(super) fn forget(&self, peer: PeerIndex) {
        *self.said[usize::from(peer)].lock() = Said::Nothing;
        self.disowned_by[usize::from(peer)].store(false, Ordering::Release);
    }

    /// Whether this node may count.
    pub(in crate::node) fn fits(&self) -> bool {
        self.fits.load(Ordering::Acquire) && !self.has_left()
    }

    /// This node is no member any more, and counts in nothing from now on. Returns whether that is new.
    pub(in crate::node) fn leave(&self) -> bool {
        !self.has_left.swap(true, Ordering::AcqRel)
    }

    /// Whether this node is no member any more.
    pub(in crate::node) fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Acquire)
    }
}

/// Whose hash seed two nodes take that have different ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Seeds {
    Mine,
    Theirs,
    /// Both have data that others know of.
    Neither,
}

/// A node that has met nobody yet is new in the cluster, and takes the cluster's. Each end: who it is,
/// and whether it has met anybody.
fn whose_seed((me, has_met): (NodeId, bool), (peer, peer_has_met): (NodeId, bool)) -> Seeds {
    match (has_met, peer_has_met) {
        (true, true) => Seeds::Neither,
        (true, false) => Seeds::Mine,
        (false, true) => Seeds::Theirs,
        (false, false) if me < peer => Seeds::Mine,
        (false, false) => Seeds::Theirs,
    }
}

impl Cluster {
    /// Notes whether `peer` says that this node is no member; whether that is news.
    pub(in crate::node) fn note_disowned(&self, peer: PeerIndex, is_so: bool) -> bool {
        self.agreement.disowned_by[usize::from(peer)].swap(is_so, Ordering::AcqRel) != is_so
    }

    /// Whether this node may have been removed while it was away, or nobody has heard of it yet: a peer does not know
    /// it, and it has a link to none that does. Where the topology was never changed, that peer is wrong.
    pub(in crate::node) fn is_stranger(&self) -> bool {
        let says_so = |peer| self.agreement.disowned_by[usize::from(peer)].load(Ordering::Acquire);
        self.others().any(says_so)
            && !self.others().any(|peer| self.has_link(peer))
            && self.topology().epoch() > Epoch(1)
    }

    /// What this node says of what it was told.
    pub(in crate::node) fn terms(&self) -> Terms {
        let topology = self.topology();
        Terms::new(&topology, self.contracts_told(), &self.secrets, self.seed, fastrand::u64(..))
    }

    /// Whether `peer` was told the same as this node, which lives `life`.
    ///
    /// # Errors
    /// It was not, and what.
    pub(in crate::node) fn agree(
        &self,
        life: &Life,
        peer: PeerIndex,
        greeting: &Greeting,
    ) -> Result<(), Rejection> {
        let (me, node) = (self.id, self.routes.node(peer));
        let terms = self.terms();
        let said = &self.agreement.said[usize::from(peer)];
        let topology = self.topology();
        let placed_apart = greeting.placement != topology.placement_hash();
        let difference = match &greeting.terms {
            // One of the two has yet to hear of a change. It does so on the link.
            Some(theirs) if ![Epoch(0), topology.epoch()].contains(&greeting.epoch) => {
                terms.cut_apart(me, theirs, node)
            }
            _ if placed_apart => Some(self.placed_apart(&terms, greeting.terms.as_ref(), node)),
            Some(theirs) => terms.bound_apart(me, theirs, node),
            None => None,
        };
        let seeds = match &greeting.terms {
            Some(theirs) if !theirs.is_by(self.seed) => {
                let has_met = life.has_met_anybody();
                Some((whose_seed((me, has_met), (node, !greeting.lives.is_empty())), theirs))
            }
            _ => None,
        };
        let difference = difference.or_else(|| match seeds {
            Some((Seeds::Neither, _)) => Some(format!(
                "the data of {} and of {} were begun with different secrets; one of them has to begin \
                 with an empty folder",
                me.min(node),
                me.max(node)
            )),
            _ => None,
        });
        if let Some(how) = difference {
            *said.lock() = Said::Differs;
            self.agreement.any_differs.store(true, Ordering::Release);
            // Nothing more will be heard of it.
            self.note_heard(peer);
            return Err(Rejection::Differ(how));
        }
        match seeds {
            Some((Seeds::Theirs, theirs)) => return Err(self.take_seed(life, theirs, node)),
            Some(_) => {
                return Err(Rejection::Differ(format!("{node} is new, and has to start again")));
            }
            None => {}
        }
        if greeting.terms.is_none() {
            let contract = self.topology().contract();
            info!(peer = %node, "an earlier release, which does not say its R and W: they must be {contract}");
        }
        self.agreement.was_joined.store(true, Ordering::Release);
        *said.lock() = Said::Agrees(greeting.terms.clone());
        Ok(())
    }

    fn placed_apart(&self, terms: &Terms, theirs: Option<&Terms>, node: NodeId) -> String {
        let how = theirs.and_then(|theirs| terms.placed_apart(self.id, theirs, node));
        how.unwrap_or_else(|| {
            let (one, other) = (self.id.min(node), self.id.max(node));
            format!(
                "{one} and {other} were started with other members, zones, weights, vnodes or N"
            )
        })
    }

    /// This node is new, and was only told a secret that the cluster did not begin with: it takes the
    /// cluster's hash seed, and there is no link until it has started again.
    fn take_seed(&self, life: &Life, theirs: &Terms, peer: NodeId) -> Rejection {
        let Some(seed) = theirs.seed(&self.secrets) else {
            return Rejection::Later(format!(
                "{peer} tells its hash seed under no secret known here"
            ));
        };
        if let Err(why) = life.take_seed(seed) {
            return Rejection::Later(why.to_string());
        }
        info!(%peer, "this node is new, and takes the cluster's hash seed: it starts again");
        self.agreement.begin_anew.notify_one();
        Rejection::Later("this node starts again with the cluster's hash seed".to_owned())
    }

    /// Waits until this node has to start again, because it joins a cluster with another hash seed.
    pub async fn must_begin_anew(&self) {
        self.agreement.begin_anew.notified().await;
    }

    /// Looks whether this node may count, as far as its peers' terms go; whether that has changed.
    pub(in crate::node) fn agrees_anew(&self) -> bool {
        let agreement = &self.agreement;
        let fitted = agreement.fits.load(Ordering::Acquire);
        if fitted && !agreement.any_differs.load(Ordering::Acquire)
            || !self.unsettled.look(Debts::is_greeted)
        {
            return false;
        }
        let (mut with, mut against) = (1, Vec::new());
        for peer in self.routes.every() {
            match *agreement.said[usize::from(peer)].lock() {
                Said::Nothing => {}
                Said::Agrees(_) => with += 1,
                Said::Differs => against.push(self.routes.node(peer)),
            }
        }
        agreement.any_differs.store(!against.is_empty(), Ordering::Release);
        let was_joined = agreement.was_joined.load(Ordering::Acquire);
        let any_counts = against.iter().any(|&node| self.says_that_it_counts(node));
        let fits = may_count(fitted, was_joined, with, against.len(), any_counts);
        match agreement.told.swap(!fits, Ordering::AcqRel) {
            true if fits => info!("this node's settings are its peers' again: it may count"),
            false if !fits => {
                let peers: Vec<String> = against.iter().map(NodeId::to_string).collect();
                let peers = peers.join(", ");
                error!("started with other settings than {peers}: this node counts in nothing");
            }
            _ => {}
        }
        if fits != fitted {
            agreement.fits.store(fits, Ordering::Release);
        }
        fits != fitted
    }

    /// Peers that were started with something else that must be the same.
    pub fn differing_peers(&self) -> Vec<NodeId> {
        self.peers_that(|said| matches!(said, Said::Differs))
    }

    /// Whether this node takes another secret, too.
    pub fn knows_secret_also(&self) -> bool {
        self.secrets.len() > 1
    }

    /// Peers that are not known to take this node's other secret, too.
    pub fn peers_without_secret_also(&self) -> Vec<NodeId> {
        let Some(also) = self.secrets.get(1) else { return Vec::new() };
        self.peers_that(|said| !terms_of(said).is_some_and(|terms| terms.takes(also)))
    }

    /// Peers that prove themselves by this node's other secret, or may do so.
    pub fn peers_on_secret_also(&self) -> Vec<NodeId> {
        let Some(also) = self.secrets.get(1) else { return Vec::new() };
        self.peers_that(|said| terms_of(said).is_none_or(|terms| terms.uses(also)))
    }

    /// Peers that are not known to hold to this node's other contract, too.
    pub fn peers_without_contract_also(&self) -> Vec<NodeId> {
        let Some(also) = self.contract_also() else { return Vec::new() };
        self.peers_that(|said| !terms_of(said).is_some_and(|terms| terms.contracts.contains(&also)))
    }

    /// Peers that are not known to have been told just these contracts.
    pub(super) fn peers_told_otherwise(&self, told: &[Contract]) -> Vec<NodeId> {
        self.peers_that(|said| terms_of(said).is_none_or(|terms| terms.contracts[..] != *told))
    }

    fn peers_that(&self, is_so: impl Fn(&Said) -> bool) -> Vec<NodeId> {
        let found =
            self.others().filter(|&peer| is_so(&self.agreement.said[usize::from(peer)].lock()));
        found.map(|peer| self.routes.node(peer)).collect()
    }
}

fn terms_of(said: &Said) -> Option<&Terms> {
    match said {
        Said::Agrees(terms) => terms.as_ref(),
        Said::Nothing | Said::Differs => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_odd_one_out_gives_way() {
        let begins =
            |with, against, against_counts| may_count(false, false, with, against, against_counts);
        let goes_on =
            |with, against, against_counts| may_count(true, true, with, against, against_counts);
        // One of three is restarted with other settings than the two that run.
        assert!(!begins(1, 2, true) && goes_on(2, 1, false));
        // The same while the third is away, and in a cluster of two.
        assert!(!begins(1, 1, true) && goes_on(1, 1, false));
        // It counted before it heard the other, which had been there.
        assert!(!may_count(true, false, 1, 1, true) && goes_on(1, 1, true));
        // All begin at once, one of them wrongly.
        assert!(!begins(1, 2, false) && begins(2, 1, false));
        // It was there first, alone, and one comes, and then the other.
        assert!(may_count(true, false, 1, 1, false) && !may_count(true, false, 1, 2, false));
        // A change whose first step is not finished: one has the new contract alone, most have both.
        assert!(!begins(4, 1, true) && goes_on(4, 1, false));
        assert!(begins(1, 0, false), "nobody else is there");
    }

    #[test]
    fn a_new_node_takes_the_clusters_seed() {
        let (one, two) = (NodeId(1), NodeId(2));
        for (one_met, two_met, one_says, two_says) in [
            (true, false, Seeds::Mine, Seeds::Theirs),
            (false, true, Seeds::Theirs, Seeds::Mine),
            (false, false, Seeds::Mine, Seeds::Theirs),
            (true, true, Seeds::Neither, Seeds::Neither),
        ] {
            assert_eq!(whose_seed((one, one_met), (two, two_met)), one_says);
            assert_eq!(whose_seed((two, two_met), (one, one_met)), two_says);
        }
    }
}
