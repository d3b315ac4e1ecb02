//! The guarantees that a change of members lowers. N, R and W are capped by the number of members,
//! so removing one can change them without any keyspace being named.

use std::fmt;

use kvorum_ring::contract::Contract;
use kvorum_ring::keyspace_ring::{Ring, first_vnode};
use kvorum_ring::member::Member;
use kvorum_ring::region::Regions;

use super::document::TopologyDocument;

/// A keyspace whose effective N, R and W fall.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Weakening {
    prefix: Vec<u8>,
    /// The region in which they fall, unless they do in all.
    region: Option<String>,
    before: [usize; 3],
    after: [usize; 3],
}

/// The members and regions of one side of a change.
pub type Membership<'a> = (&'a [Member], &'a Regions);

impl TopologyDocument {
    /// The members and regions at the end of the running change, or else the present ones.
    pub fn target(&self) -> Membership<'_> {
        match &self.change {
            Some(change) => (&change.to.members, &change.to.regions),
            None => (self.topology.members(), self.topology.regions()),
        }
    }

    /// What is lowered if the cluster heads for `next` instead of its [target](Self::target).
    pub fn weakenings(&self, next: Membership<'_>) -> Vec<Weakening> {
        let keyspaces = self.topology.keyspaces().all().iter();
        let keyspaces =
            keyspaces.filter_map(|one| Some((&one.prefix[..], one.ring, one.contract?)));
        let mut all = Vec::new();
        for (prefix, ring, contract) in
            [(&[][..], None, self.contract)].into_iter().chain(keyspaces)
        {
            let scope = next.1.scope(first_vnode(ring)).filter(|scope| scope.is_per_region);
            let regions = next.1.names().iter().filter(|_| scope.is_some());
            let in_region = |region: Option<&String>| {
                let [before, after] = [self.target(), next]
                    .map(|side| effective(contract, prefix.is_empty(), ring, side, region));
                let (prefix, region) = (prefix.to_vec(), region.cloned());
                (after[0] < before[0]).then_some(Weakening { prefix, region, before, after })
            };
            let overall = in_region(None);
            let lowest = overall.as_ref().map_or(usize::MAX, |overall| overall.after[0]);
            all.extend(overall);
            // A region that is left without members has no clients to be weaker for.
            let partial = regions.filter_map(|region| in_region(Some(region)));
            all.extend(partial.filter(|one| (1..lowest).contains(&one.after[0])));
        }
        all
    }
}

/// N, R and W of a keyspace on these members, or on those of one region.
fn effective(
    contract: Contract,
    is_default: bool,
    ring: Ring,
    (members, regions): Membership<'_>,
    region: Option<&String>,
) -> [usize; 3] {
    let capacity = regions.capacity(first_vnode(ring), members);
    let contract = if is_default { contract.capped(capacity) } else { contract.scaled(capacity) };
    let size = match (region, regions.scope(first_vnode(ring))) {
        (Some(region), Some(scope)) => {
            members.iter().filter(|one| one.region == *region && scope.can_use(one)).count()
        }
        _ => capacity,
    };
    [contract.n(), contract.r(), contract.w()].map(|count| count.min(size))
}

impl fmt::Display for Weakening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.prefix[..] {
            [] => f.write_str("the default keyspace")?,
            prefix => write!(f, "keyspace \"{}\"", prefix.escape_ascii())?,
        }
        if let Some(region) = &self.region {
            write!(f, " in region {region}")?;
        }
        let [before, after] =
            [self.before, self.after].map(|[n, r, w]| format!("N={n} R={r} W={w}"));
        match self.after {
            [0, ..] => f.write_str(" has no member left in its REGIONS: its keys are lost"),
            [n, _, w] => {
                let consequence = match w {
                    1 => "an acknowledged write may be on one disk only",
                    _ if w == n => "writes stop while any replica is down",
                    _ => "fewer replicas may fail",
                };
                write!(f, " falls from {before} to {after}: {consequence}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change_plan::{TopologyOp, plan};
    use kvorum_base::id::NodeId;
    use kvorum_ring::topology::Topology;

    fn warnings(regions: &str, ops: &[TopologyOp]) -> Vec<String> {
        let member = |(id, region): (u16, &str)| Member {
            region: region.to_owned(),
            ..Member::new(NodeId(id), "h", id)
        };
        let members = (1..).zip(regions.split(' ')).map(member).collect();
        let topology = Topology::from_members("test", members, 16, Contract::default()).unwrap();
        let document = TopologyDocument::initial(topology, Contract::default());
        let to = plan(&document, ops).unwrap().to;
        document.weakenings((&to.members, &to.regions)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn fewer_than_n_weighted_members_lower_the_contract() {
        let lowered = "the default keyspace falls from N=3 R=1 W=2 to N=2 R=1 W=1: an acknowledged \
                       write may be on one disk only";
        for op in [TopologyOp::Remove(NodeId(3)), TopologyOp::Weight(NodeId(3), 0)] {
            let ops = [op];
            assert_eq!(warnings("default default default", &ops), [lowered]);
            assert!(warnings("default default default default", &ops).is_empty());
        }
    }

    #[test]
    fn shrinking_one_region_lowers_the_contract_there() {
        let shown = warnings("eu eu eu us us us", &[4, 5].map(NodeId).map(TopologyOp::Remove));
        let start = "the default keyspace in region us falls from N=3 R=1 W=2 to N=1 R=1 W=1";
        assert!(shown.len() == 1 && shown[0].starts_with(start), "{shown:?}");
    }
}
