//! The settings by which a node deletes data, and the values that the members agree on (sans-I/O).
//!
//! | setting | in force |
//! |---|---|
//! | `maxmemory-policy` | that of more than half of the members, or else `noeviction` |
//! | `maxmemory`, `maxdisk` | the median, or a lower limit that CONFIG SET has given any member |
//! | `remove-lost-after` | the median |
//!
//! Invariant: of two values in the middle, the one that deletes less applies. So a node that knows
//! the settings of any other member follows no value that only one settings file has.

use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// A limit that is lower than the others' by less than this part is no difference: `60%` of two
/// like machines is not the same number.
const TOLERANCE_DIVISOR: u64 = 8;

/// `maxmemory` or `maxdisk`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SizeLimit {
    /// 0 means no limit.
    pub bytes: u64,
    /// Whether it comes from CONFIG SET.
    pub is_set_at_runtime: bool,
}

/// One member's own values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemberSettings {
    /// `maxmemory`.
    pub maxmemory: SizeLimit,
    /// `maxdisk`.
    pub maxdisk: SizeLimit,
    /// `maxmemory-policy` as it was started with.
    pub policy: EvictionPolicy,
    /// `remove-lost-after`; 0 means never.
    pub remove_lost_after_ms: u64,
}

impl MemberSettings {
    /// How they count while the member is down. Nobody could undo its CONFIG SET then, so each limit
    /// is only one vote.
    #[must_use]
    pub fn in_absence(self) -> MemberSettings {
        let vote = |limit| SizeLimit { is_set_at_runtime: false, ..limit };
        MemberSettings { maxmemory: vote(self.maxmemory), maxdisk: vote(self.maxdisk), ..self }
    }
}

/// The policy that CONFIG SET has given the cluster, as a last-writer-wins register.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PolicyOverride {
    /// Orders the changes.
    pub version: u64,
    /// `None` if the members' settings decide.
    pub policy: Option<EvictionPolicy>,
    /// The policy of the members' settings at that time. The override ends when that changes, or a
    /// rolling restart could never replace it.
    pub replaces: EvictionPolicy,
}

impl PolicyOverride {
    /// Takes `other` if it is later. The end of an override is later than its beginning.
    pub fn merge(&mut self, other: PolicyOverride) {
        let order = |it: &PolicyOverride| {
            (it.version, it.policy.map_or(u8::MAX, |policy| policy as u8), it.replaces as u8)
        };
        if order(&other) > order(self) {
            *self = other;
        }
    }
}

/// What a node sends on each new link, and after each change.
///
/// ```text
///  2 × (limit u64 │ is set at runtime u8) │ policy u8 │ remove-lost-after u64
///  │ override: version u64 │ policy u8, 255 for none │ replaces u8
/// ```
///
/// Further bytes are ignored, so that a later release can append fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SettingsMessage {
    /// The sender's own values.
    pub own: MemberSettings,
    /// The latest override that it knows.
    pub policy_override: PolicyOverride,
}

impl SettingsMessage {
    /// The encoded message.
    pub fn to_bytes(&self) -> Vec<u8> {
        let (mut out, SettingsMessage { own, policy_override }) = (Vec::new(), self);
        for limit in [own.maxmemory, own.maxdisk] {
            out.put_u64(limit.bytes);
            out.put_u8(limit.is_set_at_runtime.into());
        }
        out.put_u8(own.policy as u8);
        out.put_u64(own.remove_lost_after_ms);
        out.put_u64(policy_override.version);
        out.put_u8(policy_override.policy.map_or(u8::MAX, |policy| policy as u8));
        out.put_u8(policy_override.replaces as u8);
        out
    }

    /// Decodes a message. A policy that this release does not know evicts nothing.
    ///
    /// # Errors
    /// The input is truncated.
    pub fn decode(bytes: &[u8]) -> Result<SettingsMessage, WireError> {
        let mut at = Cursor::new(bytes);
        let policy = |number| EvictionPolicy::from_number(number).unwrap_or_default();
        let own = MemberSettings {
            maxmemory: SizeLimit { bytes: at.u64()?, is_set_at_runtime: at.u8()? != 0 },
            maxdisk: SizeLimit { bytes: at.u64()?, is_set_at_runtime: at.u8()? != 0 },
            policy: policy(at.u8()?),
            remove_lost_after_ms: at.u64()?,
        };
        let policy_override = PolicyOverride {
            version: at.u64()?,
            policy: Some(at.u8()?).filter(|number| *number != u8::MAX).map(policy),
            replaces: policy(at.u8()?),
        };
        Ok(SettingsMessage { own, policy_override })
    }
}

/// The policy that more than half of `all` have, or else `noeviction`.
pub fn majority_policy(all: &[MemberSettings]) -> EvictionPolicy {
    let has_majority = |policy: &EvictionPolicy| {
        2 * all.iter().filter(|member| member.policy == *policy).count() > all.len()
    };
    EvictionPolicy::ALL.into_iter().find(has_majority).unwrap_or_default()
}

/// The median of `values`, in which 0 stands for infinity; of two in the middle, the greater.
pub fn lenient_median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable_by_key(|value| or_infinite(*value));
    values.get(values.len() / 2).copied().unwrap_or(0)
}

fn or_infinite(limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit }
}

/// The lower of two limits, of which 0 means none.
fn lower(one: u64, other: u64) -> u64 {
    if or_infinite(one) <= or_infinite(other) { one } else { other }
}

/// The higher of two limits, of which 0 means none.
pub fn higher_limit(one: u64, other: u64) -> u64 {
    if lower(one, other) == one { other } else { one }
}

/// Whether the limit `own` leaves much less room than `agreed`.
pub fn is_clearly_lower(own: u64, agreed: u64) -> bool {
    or_infinite(own) < or_infinite(agreed - agreed / TOLERANCE_DIVISOR)
}

/// A member's limit, and the number of vnodes that it stores within it.
#[derive(Clone, Copy, Debug)]
pub struct LimitVote {
    /// Its limit.
    pub limit: SizeLimit,
    /// Its vnodes.
    pub vnodes: usize,
}

impl LimitVote {
    /// The limit that leaves each of so many `vnodes` the same room.
    fn scaled_to(self, vnodes: usize) -> u64 {
        let scaled = u128::from(self.limit.bytes) * vnodes as u128 / self.vnodes.max(1) as u128;
        u64::try_from(scaled).unwrap_or(u64::MAX).max(self.limit.bytes.min(1))
    }

    /// The same, but fewer vnodes do not lower it: a few, as on a joining node, say little about the
    /// size of the others.
    fn at_least_scaled_to(self, vnodes: usize) -> u64 {
        self.scaled_to(vnodes.max(self.vnodes))
    }

    /// The median of the limits of `all`, for this member. Its own limit counts as the median if it
    /// is in proportion to its vnodes, or simply equal.
    pub fn median(self, all: &[LimitVote]) -> u64 {
        let storing = || all.iter().filter(|vote| vote.vnodes > 0);
        let equal = lenient_median(storing().map(|vote| vote.limit.bytes));
        let scaled = lenient_median(storing().map(|vote| vote.scaled_to(self.vnodes)));
        let most = lenient_median(storing().map(|vote| vote.at_least_scaled_to(self.vnodes)));
        lower(higher_limit(self.limit.bytes, lower(equal, scaled)), most)
    }

    /// The limit in force on this member, which is one of `all`.
    pub fn in_force(self, all: &[LimitVote]) -> u64 {
        let decisions = all.iter().filter(|vote| vote.limit.is_set_at_runtime && vote.vnodes > 0);
        decisions.map(|vote| vote.at_least_scaled_to(self.vnodes)).fold(self.median(all), lower)
    }

    /// The same for `maxdisk`. Without that limit, a cache evicts at `maxmemory`, which leaves as
    /// much room as a limit of `in_memory`. So 0 wins a tie only against a limit below that.
    pub fn disk_in_force(self, all: &[LimitVote], in_memory: u64) -> u64 {
        let storing = all.iter().copied().filter(|vote| vote.vnodes > 0);
        let (with, without): (Vec<_>, Vec<_>) = storing.partition(|vote| vote.limit.bytes > 0);
        match self.in_force(all) {
            0 if with.len() >= without.len() && self.in_force(&with) > or_infinite(in_memory) => {
                self.in_force(&with)
            }
            limit => limit,
        }
    }

    /// Whether this member has less room than the `usual` limit, or is alone in having none.
    pub fn differs_from(self, usual: u64) -> bool {
        let own = self.limit.bytes;
        self.vnodes > 0 && (is_clearly_lower(own, usual) || own == 0 && usual > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use EvictionPolicy::{AllKeysLfu, AllKeysLru, NoEviction};

    fn votes(all: &[(u64, usize)]) -> Vec<LimitVote> {
        let limit = |bytes| SizeLimit { bytes, is_set_at_runtime: false };
        all.iter().map(|&(bytes, vnodes)| LimitVote { limit: limit(bytes), vnodes }).collect()
    }

    fn in_force(all: &[LimitVote]) -> Vec<u64> {
        all.iter().map(|vote| vote.in_force(all)).collect()
    }

    fn differing(all: &[LimitVote]) -> Vec<usize> {
        (0..all.len()).filter(|&index| all[index].differs_from(all[index].median(all))).collect()
    }

    #[test]
    fn policy_needs_more_than_half_of_the_members() {
        let of = |policies: &[EvictionPolicy]| {
            let member = |&policy| MemberSettings { policy, ..MemberSettings::default() };
            majority_policy(&Vec::from_iter(policies.iter().map(member)))
        };
        assert_eq!(of(&[AllKeysLru]), AllKeysLru);
        assert_eq!(of(&[AllKeysLru, NoEviction, AllKeysLru]), AllKeysLru);
        assert_eq!(of(&[AllKeysLru, NoEviction, NoEviction]), NoEviction);
        assert_eq!(of(&[AllKeysLru, AllKeysLfu]), NoEviction);
    }

    #[test]
    fn one_limit_in_a_settings_file_lowers_none() {
        for (all, expected, odd) in [
            (&[(800, 9), (8, 9), (800, 9)][..], 800, &[1][..]),
            (&[(0, 9), (8, 9), (0, 9)], 0, &[1]),
            (&[(800, 9), (0, 9), (800, 9)], 800, &[1]),
            (&[(800, 9), (8, 9)], 800, &[1]),
            (&[(800, 9), (790, 9), (9_000, 9)], 800, &[]),
        ] {
            assert_eq!(in_force(&votes(all)), vec![expected; all.len()], "{all:?}");
            assert_eq!(differing(&votes(all)), odd, "{all:?}");
        }
    }

    #[test]
    fn missing_maxdisk_wins_a_tie_only_if_it_leaves_more_room() {
        for (all, in_memory, expected) in [
            (&[(0, 9), (800, 9)][..], 30, 800),
            (&[(0, 9), (8, 9)], 30, 0),
            (&[(0, 9), (800, 9)], 0, 0),
            (&[(0, 9), (800, 9), (0, 9)], 30, 0),
        ] {
            let all = votes(all);
            assert!(all.iter().all(|it| it.disk_in_force(&all, in_memory) == expected), "{all:?}");
        }
    }

    #[test]
    fn equal_and_proportional_limits_stay_as_they_are() {
        for all in [
            &[(800, 10), (800, 12), (800, 9), (800, 1), (800, 10)][..],
            &[(800, 10), (1_600, 20), (400, 5), (800, 10), (800, 10)],
        ] {
            assert_eq!(in_force(&votes(all)), Vec::from_iter(all.iter().map(|vote| vote.0)));
            assert_eq!(differing(&votes(all)), []);
        }
    }

    #[test]
    fn limit_of_config_set_counts_alone() {
        let mut all = votes(&[(800, 9), (80, 9), (0, 9)]);
        all[1].limit.is_set_at_runtime = true;
        assert_eq!(in_force(&all), [80; 3]);
    }

    #[test]
    fn later_override_wins_and_its_end_is_final() {
        let set = |version, policy| PolicyOverride { version, policy, replaces: NoEviction };
        let mut known = set(5, Some(AllKeysLru));
        for (other, expected) in [
            (set(4, Some(AllKeysLfu)), Some(AllKeysLru)),
            (set(5, None), None),
            (set(5, Some(AllKeysLru)), None),
            (set(6, Some(AllKeysLfu)), Some(AllKeysLfu)),
        ] {
            known.merge(other);
            assert_eq!(known.policy, expected);
        }
    }

    #[test]
    fn message_round_trips_and_a_truncated_one_is_rejected() {
        let own = MemberSettings {
            maxmemory: SizeLimit { bytes: 1, is_set_at_runtime: true },
            maxdisk: SizeLimit { bytes: 2, is_set_at_runtime: false },
            policy: AllKeysLru,
            remove_lost_after_ms: 3,
        };
        for policy in [None, Some(AllKeysLfu)] {
            let policy_override = PolicyOverride { version: 4, policy, replaces: AllKeysLru };
            let message = SettingsMessage { own, policy_override };
            let bytes = message.to_bytes();
            assert_eq!(SettingsMessage::decode(&[&bytes[..], b"later"].concat()), Ok(message));
            assert!((0..bytes.len()).all(|end| SettingsMessage::decode(&bytes[..end]).is_err()));
        }
    }
}
