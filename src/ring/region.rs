//! Regions: sets of members that are far from each other, and how each ring uses them.
//!
//! ```text
//!                       eu          us
//!  N for each region    a b c       d e f     level eventual: R and W count within one region
//!  N in total           a b         d         levels quorum and linear: quorums span regions
//! ```
//!
//! Invariant: a cluster either has no regions, or names the region of every member that stays.
//!
//! ```text
//!  names v × s │ scopes v × (first vnode u16 │ per region u8 │ home s, empty: any │ only v × s)
//! ```

use std::collections::BTreeMap;
use std::fmt;

use kvorum_base::limits::{REPLICAS_MAX, VNODES_MAX};
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::member::{DEFAULT_REGION, Member};
use super::planner::Assignment;
use super::topology::decode_text;

/// Most replicas of a key in all regions together. One more must fit while a vnode moves.
pub(crate) const COPIES_MAX: usize = REPLICAS_MAX - 1;

/// Most regions of a cluster.
pub(crate) const REGIONS_MAX: usize = COPIES_MAX;

/// The name of [`Home::Any`], which no region may have.
pub const ANY_REGION: &str = "any";

/// Where the keys of a ring are coordinated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Home {
    /// In this region, while it is reachable.
    Region(String),
    /// In every region. Their writes merge.
    Any,
}

/// How one ring uses the regions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RingScope {
    /// Where it is coordinated.
    pub home: Home,
    /// The only regions that may store it, sorted. Empty: all.
    pub only: Vec<String>,
    /// Whether N, R and W count within each region.
    pub is_per_region: bool,
}

/// The options `HOME` and `REGIONS` of a new keyspace. What is not given is inherited.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScopeOptions {
    /// `HOME`.
    pub home: Option<Home>,
    /// `REGIONS`, sorted.
    pub only: Vec<String>,
}

/// The regions of a cluster, and the scope of each ring. Both are empty without regions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Regions {
    /// In the order in which they take over from a home region.
    names: Vec<String>,
    /// By the ring's first vnode.
    scopes: BTreeMap<u16, RingScope>,
}

/// Why a set-up of regions cannot work. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegionError {
    /// The first is not among the second, the cluster's regions.
    Unknown(String, Vec<String>),
    /// A region has this name already.
    Exists(String),
    /// There would be more than [`REGIONS_MAX`].
    TooManyRegions,
    /// So many replicas in so many regions exceed [`COPIES_MAX`].
    TooManyReplicas(usize, usize),
    /// No member of this region has a weight above 0.
    Empty(String),
    /// `HOME any` was requested for keys that need a single coordinator.
    AnyNeedsEventual,
    /// Level `quorum` was requested with N=1, which is one replica in each region.
    SingleReplica,
    /// `HOME any` was requested in a cluster without regions.
    NoRegions,
    /// The home region is not among the keyspace's `REGIONS`.
    HomeExcluded(String),
    /// The keyspace with this prefix may be stored only in regions that would have no member.
    Stranded(Vec<u8>),
    /// The keyspace with this prefix shares its replicas with keys that were not named.
    SharedRing(Vec<u8>),
    /// The ring has keys of level `quorum` whose quorums are those of this region.
    QuorumAtHome(String),
    /// Level `quorum` was requested for keys whose quorums count within each region.
    QuorumPerRegion,
}

impl fmt::Display for RegionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RegionError::Unknown(name, known) if name == DEFAULT_REGION && !known.is_empty() => {
                write!(f, "every member needs a region; this cluster has {}", known.join(", "))
            }
            RegionError::Unknown(name, known) => write!(
                f,
                "there is no region {name}; this cluster has {}. If the name is right, add the \
                 region first: kvorum cluster commit region add {name}",
                if known.is_empty() { "none".to_owned() } else { known.join(", ") }
            ),
            RegionError::Exists(name) => write!(f, "there is a region {name} already"),
            RegionError::TooManyRegions => write!(f, "a cluster has at most {REGIONS_MAX} regions"),
            RegionError::TooManyReplicas(n, regions) => write!(
                f,
                "N={n} in each of {regions} regions is more than {COPIES_MAX} replicas of a key"
            ),
            RegionError::Empty(name) => write!(f, "no member in region {name} holds data"),
            RegionError::AnyNeedsEventual => f.write_str(
                "HOME any needs level eventual for all keys on the same replicas; levels quorum \
                 and linear have one home region",
            ),
            RegionError::SingleReplica => f.write_str(
                "N=1 is one replica in each region, which is level eventual: level quorum needs a \
                 greater N",
            ),
            RegionError::NoRegions => f.write_str("HOME any needs a cluster with regions"),
            RegionError::HomeExcluded(name) => {
                write!(f, "the home region {name} is not among the keyspace's REGIONS")
            }
            RegionError::Stranded(prefix) => write!(
                f,
                "no member would be left in the REGIONS of keyspace \"{}\": delete its keys and \
                 drop it first",
                prefix.escape_ascii()
            ),
            RegionError::SharedRing(prefix) => write!(
                f,
                "\"{}\" is no keyspace with replicas of its own, so its HOME cannot change alone",
                prefix.escape_ascii()
            ),
            RegionError::QuorumAtHome(name) => write!(
                f,
                "keys of level quorum are on the same replicas, and only region {name} is sure \
                 to have their last writes: drop their keyspace first"
            ),
            RegionError::QuorumPerRegion => f.write_str(
                "R and W of this keyspace count within each region, so it cannot get level \
                 quorum: create a new keyspace with LEVEL quorum, and move the keys",
            ),
        }
    }
}

impl Home {
    /// Its name, as users see it.
    pub fn name(&self) -> &str {
        self.region().unwrap_or(ANY_REGION)
    }

    /// The home region, if there is one.
    pub fn region(&self) -> Option<&str> {
        match self {
            Home::Region(name) => Some(name),
            Home::Any => None,
        }
    }

    /// Appends the encoded home.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_bytes(self.region().unwrap_or_default().as_bytes());
    }

    /// Decodes a home.
    pub fn decode(at: &mut Cursor<'_>) -> Result<Home, WireError> {
        let name = decode_text(at)?;
        Ok(if name.is_empty() { Home::Any } else { Home::Region(name) })
    }
}

impl RingScope {
    /// Whether `region` may store the ring.
    pub fn allows(&self, region: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == region)
    }

    /// Whether `member` can be one of the ring's replicas.
    pub fn can_use(&self, member: &Member) -> bool {
        member.weight > 0 && self.allows(&member.region)
    }
}

impl ScopeOptions {
    /// Appends the encoded options.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_u8(self.home.is_some().into());
        self.home.iter().for_each(|home| home.encode(out));
        put_names(&self.only, out);
    }

    /// Decodes the options.
    pub fn decode(at: &mut Cursor<'_>) -> Result<ScopeOptions, WireError> {
        let home = (at.u8()? != 0).then(|| Home::decode(at)).transpose()?;
        Ok(ScopeOptions { home, only: decode_names(at)? })
    }
}

impl Regions {
    /// The regions of a new cluster, in the order of their first members. The main ring's home is
    /// the first of them by default.
    pub(crate) fn of_founders(
        members: &[Member],
        home: Option<Home>,
        (n, is_per_region): (usize, bool),
    ) -> Result<Regions, RegionError> {
        let mut regions = Regions::default();
        if members.iter().all(|member| member.region == DEFAULT_REGION) {
            return match home {
                None => Ok(regions),
                Some(Home::Any) => Err(RegionError::NoRegions),
                Some(Home::Region(name)) => Err(RegionError::Unknown(name, Vec::new())),
            };
        }
        for member in members {
            if !regions.names.contains(&member.region) {
                regions.add(&member.region)?;
            }
        }
        let first = members.iter().find(|member| member.weight > 0).unwrap_or(&members[0]);
        let home = home.unwrap_or_else(|| Home::Region(first.region.clone()));
        let scope = RingScope { home, only: Vec::new(), is_per_region };
        regions.check(&scope, n, members)?;
        Ok(regions.with_scope(0, scope))
    }

    /// The regions' names.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// The scope of the ring that begins at the vnode `ring`; `None` without regions.
    pub fn scope(&self, ring: u16) -> Option<&RingScope> {
        self.scopes.get(&ring)
    }

    /// Sets the scope of a ring.
    #[must_use]
    pub fn with_scope(mut self, ring: u16, scope: RingScope) -> Regions {
        self.scopes.insert(ring, scope);
        self
    }

    /// Checks that a member or a keyspace may name `region`.
    pub fn require(&self, region: &str) -> Result<(), RegionError> {
        let is_known = self.names.iter().any(|name| name == region);
        match is_known || self.names.is_empty() && region == DEFAULT_REGION {
            true => Ok(()),
            false => Err(RegionError::Unknown(region.to_owned(), self.names.clone())),
        }
    }

    /// Adds a region without members.
    pub fn add(&mut self, region: &str) -> Result<(), RegionError> {
        if self.names.iter().any(|name| name == region) {
            return Err(RegionError::Exists(region.to_owned()));
        }
        if self.names.len() == REGIONS_MAX {
            return Err(RegionError::TooManyRegions);
        }
        self.names.push(region.to_owned());
        Ok(())
    }

    /// Removes a region. The rings whose home it was get the next region that may store them.
    pub fn remove(&mut self, region: &str, members: &[Member]) -> Result<(), RegionError> {
        self.require(region)?;
        self.names.retain(|name| name != region);
        for scope in self.scopes.values_mut().filter(|scope| scope.home.name() == region) {
            let holds = |name: &&String| {
                members.iter().any(|member| member.region == **name && scope.can_use(member))
            };
            if let Some(next) = self.names.iter().find(holds) {
                scope.home = Home::Region(next.clone());
            }
        }
        Ok(())
    }

    /// Renames a region.
    pub fn rename(&mut self, old: &str, new: &str) -> Result<(), RegionError> {
        self.require(old)?;
        if self.require(new).is_ok() {
            return Err(RegionError::Exists(new.to_owned()));
        }
        let rename = |name: &mut String| {
            if name == old {
                new.clone_into(name);
            }
        };
        self.names.iter_mut().for_each(rename);
        for scope in self.scopes.values_mut() {
            scope.only.iter_mut().for_each(rename);
            scope.only.sort_unstable();
            if let Home::Region(name) = &mut scope.home {
                rename(name);
            }
        }
        Ok(())
    }

    /// Checks that a ring with `n` replicas can have this scope.
    pub fn check(
        &self,
        scope: &RingScope,
        n: usize,
        members: &[Member],
    ) -> Result<(), RegionError> {
        for region in scope.only.iter().map(String::as_str).chain(scope.home.region()) {
            self.require(region)?;
            if !scope.allows(region) {
                return Err(RegionError::HomeExcluded(region.to_owned()));
            }
            if !members.iter().any(|member| member.region == region && member.weight > 0) {
                return Err(RegionError::Empty(region.to_owned()));
            }
        }
        if scope.home == Home::Any && !scope.is_per_region {
            return Err(RegionError::AnyNeedsEventual);
        }
        self.check_copies(scope, n, members)
    }

    /// Checks that `n` replicas in each of the ring's regions are not too many. A region whose
    /// members only vote has none.
    pub fn check_copies(
        &self,
        scope: &RingScope,
        n: usize,
        members: &[Member],
    ) -> Result<(), RegionError> {
        let stores = |name: &&String| {
            let mut own = members.iter().filter(|member| member.region == **name).peekable();
            scope.allows(name) && (own.peek().is_none() || own.any(|member| member.weight > 0))
        };
        let regions = self.names.iter().filter(stores).count();
        match scope.is_per_region && regions > 1 && n * regions > COPIES_MAX {
            true => Err(RegionError::TooManyReplicas(n, regions)),
            false => Ok(()),
        }
    }

    /// Sorts `members` by region in the order in which those coordinate a ring, and leaves out the
    /// regions that may not store it.
    pub fn rank(&self, scope: &RingScope, members: &mut Vec<&Member>) {
        members.retain(|member| scope.allows(&member.region));
        members.shared_sort_by_key(|&member| {
            let position = self.names.iter().position(|name| *name == member.region);
            (member.region != scope.home.name(), position.unwrap_or(usize::MAX), &member.region)
        });
    }

    /// The members that can hold a ring, by region in that order.
    fn holders(&self, scope: &RingScope, members: &[Member]) -> Vec<Vec<Member>> {
        let mut holders: Vec<&Member> = members.iter().filter(|one| one.weight > 0).collect();
        self.rank(scope, &mut holders);
        let regions = holders.chunk_by(|one, other| one.region == other.region);
        regions.map(|region| region.iter().copied().cloned().collect()).collect()
    }

    /// The number of members that caps the N of a ring: all that can hold it, or those of its
    /// largest region.
    pub fn capacity(&self, ring: u16, members: &[Member]) -> usize {
        let Some(scope) = self.scope(ring) else {
            return members.iter().filter(|member| member.weight > 0).count();
        };
        let sizes = self.holders(scope, members).into_iter().map(|region| region.len());
        if scope.is_per_region { sizes.max().unwrap_or(0) } else { sizes.sum() }
    }

    /// Plans a ring with `n` replicas. `plan_region` plans a number of replicas on some members.
    pub fn plan(
        &self,
        ring: u16,
        members: &[Member],
        n: usize,
        plan_region: impl Fn(&[Member], usize) -> Assignment,
    ) -> Assignment {
        let Some(scope) = self.scope(ring) else { return plan_region(members, n) };
        let regions = self.holders(scope, members);
        let mut counts = vec![if scope.is_per_region { n } else { 0 }; regions.len()];
        if !scope.is_per_region {
            // In turn, so that the home region gets a spare replica.
            let turns = (0..n).flat_map(|round| (0..regions.len()).map(move |at| (round, at)));
            let turns = turns.filter(|&(round, at)| round < regions[at].len());
            turns.take(n).for_each(|(_, at)| counts[at] += 1);
        }
        let used = regions.iter().zip(counts).filter(|(_, count)| *count > 0);
        let all = used.map(|(region, count)| plan_region(region, count)).reduce(|mut all, part| {
            all.lists.iter_mut().zip(part.lists).for_each(|(list, more)| list.extend(more));
            all
        });
        // A placement is never empty. A member that the scope excludes stores nothing of it.
        all.unwrap_or_else(|| plan_region(members, 1))
    }

    /// Appends the encoded regions.
    pub fn encode(&self, out: &mut impl WireWrite) {
        put_names(&self.names, out);
        out.put_varint(self.scopes.len() as u64);
        for (&ring, scope) in &self.scopes {
            out.put_u16(ring);
            out.put_u8(scope.is_per_region.into());
            scope.home.encode(out);
            put_names(&scope.only, out);
        }
    }

    /// Decodes the regions.
    pub fn decode(at: &mut Cursor<'_>) -> Result<Regions, WireError> {
        let (names, count) = (decode_names(at)?, at.varint()?);
        if count > VNODES_MAX.into() || names.is_empty() != (count == 0) {
            return Err(WireError::Malformed("scopes of regions"));
        }
        let scopes = (0..count).map(|_| {
            let (ring, is_per_region) = (at.u16()?, at.u8()? != 0);
            Ok((
                ring,
                RingScope { is_per_region, home: Home::decode(at)?, only: decode_names(at)? },
            ))
        });
        Ok(Regions { names, scopes: scopes.collect::<Result<_, WireError>>()? })
    }
}

fn put_names(names: &[String], out: &mut impl WireWrite) {
    out.put_varint(names.len() as u64);
    names.iter().for_each(|name| out.put_bytes(name.as_bytes()));
}

fn decode_names(at: &mut Cursor<'_>) -> Result<Vec<String>, WireError> {
    match at.varint()? {
        count if count > REGIONS_MAX as u64 => Err(WireError::Malformed("count of regions")),
        count => (0..count).map(|_| decode_text(at)).collect(),
    }
}

#[cfg(test)]
mod tests;
