//! Keyspaces: key prefixes with contracts of their own. Of several that a key begins with, the longest counts. Keys
//! without one are in the default keyspace, which the flags describe.
//!
//! Whoever makes or drops one changes what was promised of keys that are there already. So what was promised before
//! counts, too, until every member knows the new contract and has compared its copies since:
//!
//! ```text
//!  created: the new one and the one before ──► settled: the new one
//!  dropped: the keyspace around it and its own ──► settled: gone
//! ```
//!
//! That is for keys which stay in their ring. Another N or layout takes a [shift](super::shift).
//!
//! Invariant: they stand in the order of their prefixes, each once, so one stands before all that lie in it.

use std::fmt;

use crate::base::wire::{Cursor, Put, WireError};

use super::contract::Contract;
use super::shift::Shift;
use super::side::{Ring, SideRing, ring};

/// Most keyspaces beside the default one: each node knows them all, and every version tells them anew.
pub const KEYSPACES_MAX: usize = 64;

/// Longest prefix, in bytes.
pub const PREFIX_SIZE_MAX: usize = 128;

/// Most contracts from before that may still count in one keyspace.
const BEFORE_MAX: usize = 8;

/// One of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keyspace {
    /// What its keys begin with.
    pub prefix: Vec<u8>,
    /// Its contract; `None`: it was dropped, and goes by that of the keyspace around it.
    pub contract: Option<Contract>,
    /// What was promised before, and counts, too.
    pub before: Vec<Contract>,
    /// The epoch of the topology that has changed it last.
    pub since: u64,
    /// Where its keys lie.
    pub ring: Ring,
}

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Keyspaces(Vec<Keyspace>);

/// Why there is no such keyspace. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refused {
    /// The prefix is empty: that is the default keyspace.
    Default,
    /// The prefix has so many bytes.
    Long(usize),
    /// There are as many as there can be.
    Many,
    /// There is one with this contract.
    There(Contract),
    /// There is none with this prefix.
    Missing,
    /// Side rings have all the vnodes that there is room for.
    NoRoom,
    /// Too much has just changed, and is not settled yet.
    Unsettled,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refused::Default => f.write_str(
                "the empty prefix is the default keyspace: its R and W are those of --r and --w",
            ),
            Refused::Long(size) => {
                write!(f, "a prefix has at most {PREFIX_SIZE_MAX} bytes, not {size}")
            }
            Refused::Many => write!(f, "a cluster has at most {KEYSPACES_MAX} keyspaces"),
            Refused::There(contract) => {
                write!(f, "there is such a keyspace with {contract}: drop it first")
            }
            Refused::Missing => f.write_str("there is no keyspace with this prefix"),
            Refused::NoRoom => f.write_str(
                "no vnodes are left for another N or LAYOUT: take an N that a spread keyspace has, or had",
            ),
            Refused::Unsettled => f.write_str(
                "TRYAGAIN earlier changes of keyspaces are not settled yet, nothing was done",
            ),
        }
    }
}

impl std::error::Error for Refused {}

impl Keyspaces {
    /// All, in the order of their prefixes.
    pub fn all(&self) -> &[Keyspace] {
        &self.0
    }

    /// The keyspace of a key; `None`: the default one.
    pub fn of(&self, key: &[u8]) -> Option<&Keyspace> {
        self.0.iter().rev().find(|one| key.starts_with(&one.prefix))
    }

    /// Where a key lies.
    pub fn ring_of(&self, key: &[u8]) -> Ring {
        self.of(key)?.ring
    }

    /// Whether any lies in this side ring.
    pub fn uses(&self, side: SideRing) -> bool {
        self.0.iter().any(|one| one.ring == Some(side))
    }

    /// Every contract that counts in those of a ring.
    pub(super) fn contracts_in(&self, ring: Ring) -> impl Iterator<Item = Contract> + '_ {
        let there = self.0.iter().filter(move |one| one.ring == ring);
        there.flat_map(|one| one.contract.iter().chain(&one.before).copied())
    }

    /// Since which epoch the latest of them waits to be settled; `None`: nothing does.
    pub fn unsettled(&self) -> Option<u64> {
        self.0.iter().filter(|one| !one.before.is_empty()).map(|one| one.since).max()
    }

    /// The keyspace around the one at `place`, or around a prefix that would stand there.
    fn around(&self, place: usize, prefix: &[u8]) -> Option<usize> {
        self.0[..place].iter().rposition(|one| prefix.starts_with(&one.prefix))
    }

    /// What counts for keys of the one at `place`; `None`: of the default one.
    fn counting(&self, place: Option<usize>, default: Contract) -> Vec<Contract> {
        let Some(place) = place else { return vec![default] };
        let one = &self.0[place];
        let mut all = match one.contract {
            Some(contract) => vec![contract],
            None => self.counting(self.around(place, &one.prefix), default),
        };
        all.extend(&one.before);
        all
    }

    fn place(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.0.binary_search_by(|one| one.prefix[..].cmp(prefix))
    }

    /// These and one more whose keys stay where they lie, from the epoch `since` on. `default`: the contract of the default keyspace.
    ///
    /// # Errors
    /// There can be none such.
    pub fn with(
        &self,
        prefix: &[u8],
        contract: Contract,
        default: Contract,
        since: u64,
    ) -> Result<Keyspaces, Refused> {
        self.check_new(prefix)?;
        let ring = self.ring_of(prefix);
        if contract.n() != ring.map_or(default.n(), SideRing::n) {
            // Who asks has not heard yet that the keyspace around it has changed.
            return Err(Refused::Unsettled);
        }
        let mut all = self.clone();
        let (place, before) = match self.place(prefix) {
            Ok(place) => {
                all.0.remove(place);
                (place, self.counting(Some(place), default))
            }
            Err(place) => (place, self.counting(self.around(place, prefix), default)),
        };
        let before = others(before, &[contract])?;
        all.0.insert(
            place,
            Keyspace { prefix: prefix.to_vec(), contract: Some(contract), before, since, ring },
        );
        Ok(all)
    }

    /// Whether there can be one more with this prefix.
    ///
    /// # Errors
    /// There cannot.
    pub fn check_new(&self, prefix: &[u8]) -> Result<(), Refused> {
        match self.place(prefix) {
            _ if prefix.is_empty() => Err(Refused::Default),
            _ if prefix.len() > PREFIX_SIZE_MAX => Err(Refused::Long(prefix.len())),
            Ok(place) => self.0[place].contract.map_or(Ok(()), |there| Err(Refused::There(there))),
            Err(_) if self.0.len() >= KEYSPACES_MAX => Err(Refused::Many),
            Err(_) => Ok(()),
        }
    }

    /// These when a shift is done, from the epoch `since` on. It found no keys, so nothing was promised before.
    pub(super) fn shifted(&self, shift: &Shift, since: u64) -> Keyspaces {
        let Shift { ref prefix, contract, to: ring, .. } = *shift;
        let mut all = self.clone();
        all.0.retain(|one| one.prefix != *prefix);
        if let (Some(_), Err(place)) = (contract, all.place(prefix)) {
            let (prefix, before) = (prefix.clone(), Vec::new());
            all.0.insert(place, Keyspace { prefix, contract, before, since, ring });
        }
        all
    }

    /// These without that one, from the epoch `since` on.
    ///
    /// # Errors
    /// There is none such.
    pub fn without(
        &self,
        prefix: &[u8],
        default: Contract,
        since: u64,
    ) -> Result<Keyspaces, Refused> {
        let place = self.place(prefix).map_err(|_| Refused::Missing)?;
        if self.0[place].contract.is_none() {
            return Err(Refused::Missing);
        }
        let around = self.counting(self.around(place, prefix), default);
        let before = others(self.counting(Some(place), default), &around)?;
        let mut all = self.clone();
        if before.is_empty() {
            all.0.remove(place);
        } else {
            let one = &mut all.0[place];
            (one.contract, one.before, one.since) = (None, before, since);
        }
        Ok(all)
    }

    /// The same, where all members have compared their copies since the epochs for which `is_compared`. `None`: nothing
    /// is settled by that.
    pub fn settled(&self, is_compared: impl Fn(u64) -> bool) -> Option<Keyspaces> {
        let is_due = |one: &Keyspace| !one.before.is_empty() && is_compared(one.since);
        if !self.0.iter().any(is_due) {
            return None;
        }
        let mut all = self.clone();
        all.0.retain(|one| one.contract.is_some() || !is_due(one));
        for one in all.0.iter_mut().filter(|one| is_due(one)) {
            one.before.clear();
        }
        Some(all)
    }

    /// Reads where each lies.
    pub(super) fn decode_rings(&mut self, cursor: &mut Cursor<'_>) -> Result<(), WireError> {
        self.0.iter_mut().try_for_each(|one| ring(cursor).map(|ring| one.ring = ring))
    }

    /// Appends them, without their rings; equal ones have equal bytes.
    pub fn encode(&self, out: &mut impl Put) {
        out.put_varint(self.0.len() as u64);
        for one in &self.0 {
            out.put_bytes(&one.prefix);
            out.put_varint(one.since);
            out.put_u8(u8::from(one.contract.is_some()));
            one.contract.iter().for_each(|contract| put_contract(*contract, out));
            out.put_varint(one.before.len() as u64);
            one.before.iter().for_each(|contract| put_contract(*contract, out));
        }
    }

    /// Reads them and checks everything that this file promises.
    ///
    /// # Errors
    /// There are none.
    pub fn decode(cursor: &mut Cursor<'_>) -> Result<Keyspaces, WireError> {
        let count = bounded(cursor, KEYSPACES_MAX)?;
        let all = (0..count).map(|_| keyspace(cursor)).collect::<Result<Vec<_>, _>>()?;
        match all.is_sorted_by(|a, b| a.prefix < b.prefix) {
            true => Ok(Keyspaces(all)),
            false => Err(WireError::Malformed("order of keyspaces")),
        }
    }
}

/// Those of `all` that are none of `known`, each once.
fn others(all: Vec<Contract>, known: &[Contract]) -> Result<Vec<Contract>, Refused> {
    let mut others: Vec<Contract> = Vec::new();
    for contract in all {
        if !known.contains(&contract) && !others.contains(&contract) {
            others.push(contract);
        }
    }
    if others.len() > BEFORE_MAX { Err(Refused::Unsettled) } else { Ok(others) }
}

fn bounded(cursor: &mut Cursor<'_>, most: usize) -> Result<usize, WireError> {
    match usize::try_from(cursor.varint()?) {
        Ok(count) if count <= most => Ok(count),
        _ => Err(WireError::Malformed("count of keyspaces")),
    }
}

fn keyspace(cursor: &mut Cursor<'_>) -> Result<Keyspace, WireError> {
    let prefix = cursor.bytes()?.to_vec();
    let since = cursor.varint()?;
    let contract = match cursor.u8()? {
        0 => None,
        1 => Some(contract(cursor)?),
        _ => return Err(WireError::Malformed("contract of a keyspace")),
    };
    let count = bounded(cursor, BEFORE_MAX)?;
    let before = (0..count).map(|_| self::contract(cursor)).collect::<Result<Vec<_>, _>>()?;
    let is_sound = !prefix.is_empty()
        && prefix.len() <= PREFIX_SIZE_MAX
        && (contract.is_some() || !before.is_empty());
    match is_sound {
        true => Ok(Keyspace { prefix, contract, before, since, ring: None }),
        false => Err(WireError::Malformed("keyspace")),
    }
}

/// Appends a contract.
pub fn put_contract(contract: Contract, out: &mut impl Put) {
    for part in [contract.n(), contract.r(), contract.w()] {
        out.put_u8(part as u8);
    }
}

/// Reads a contract.
///
/// # Errors
/// There is none.
pub fn contract(cursor: &mut Cursor<'_>) -> Result<Contract, WireError> {
    let (n, r, w) = (cursor.u8()?, cursor.u8()?, cursor.u8()?);
    Contract::new(n.into(), r.into(), w.into()).map_err(|_| WireError::Malformed("contract"))
}

#[cfg(test)]
#[path = "keyspaces_tests.rs"]
mod tests;
