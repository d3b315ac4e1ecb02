//! Property and scenario tests of entries, fragments, records and plain strings.

use std::borrow::Cow;

use proptest::collection::vec;
use proptest::prelude::*;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::{Actor, Boot, NodeId};
use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_base::rng::SplitMix64;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{WireError, WireWrite};
use kvorum_causality::tests::laws::violated_law;

use super::simulation::{Mutant, Simulation};
use crate::apply::{ApplyError, Delta};
use crate::compressed::{PackedBytes, pack};
use crate::entry::Entry;
use crate::fragment::Fragment;
use crate::mutation::{Amount, Expire, Mutation};
use crate::number::parse_float;
use crate::plain_string::{
    PLAIN_OVERHEAD, PlainMerge, PlainString, expire_after, merge_plain, write_count_after_set,
};
use crate::record::{Record, decode, decode_key, encode_delta, encode_full_state, encode_plain};
use crate::view::ValueKind;

pub(crate) const NOW: UnixMs = UnixMs(1_000);
const SEED: HashSeed = HashSeed(42);

pub(crate) fn dot(hlc: u64, node: u16) -> Dot {
    Dot::new(Hlc(hlc), Actor::new(NodeId(node), Boot(0)))
}

pub(crate) fn set(value: &str) -> Mutation<'_> {
    Mutation::Put { value: Cow::Borrowed(value.as_bytes()), expire: Expire::Clear }
}

fn set_until(value: &str, at: u64) -> Mutation<'_> {
    Mutation::Put { value: Cow::Borrowed(value.as_bytes()), expire: Expire::At(UnixMs(at)) }
}

const fn add(amount: i128) -> Mutation<'static> {
    Mutation::Increment(Amount::Int(amount))
}

pub(crate) fn apply(entry: &mut Entry, change: &Mutation<'_>, dot: Dot) -> Delta {
    entry.apply(change, dot, NOW).expect("room")
}

/// Applies a mutation and returns the fragment it is replicated as.
fn fragment(entry: &mut Entry, change: &Mutation<'_>, dot: Dot) -> Fragment {
    match apply(entry, change, dot) {
        Delta::Fragment(fragment) => fragment,
        other => panic!("{change:?} is replicated as {other:?}"),
    }
}

pub(crate) fn entry(changes: &[(Mutation<'_>, Dot)]) -> Entry {
    let mut entry = Entry::new();
    for (change, dot) in changes {
        apply(&mut entry, change, *dot);
    }
    entry
}

pub(crate) fn merged(a: &Entry, b: &Entry) -> Entry {
    let mut out = a.clone();
    out.merge(b);
    out
}

fn visible_string(entry: &Entry) -> Option<String> {
    let view = entry.view(NOW)?;
    assert_eq!(view.string_len().unwrap(), view.string().unwrap().len());
    Some(String::from_utf8(view.string().unwrap().into_owned()).unwrap())
}

// ---- laws -------------------------------------------------------------------------------------

/// States that three replicas reach from `seed`.
pub(crate) fn reachable_states(seed: u64) -> Vec<Entry> {
    let mut simulation = Simulation::new(seed, Mutant::None);
    simulation.run(120).expect("the unmutated simulation passes");
    simulation.reached_states.push(Entry::new());
    simulation.reached_states
}

/// States of a two-field hash, reached by merging full states only.
fn reachable_hash_states(rng: &mut SplitMix64) -> Vec<Entry> {
    let mut replicas = [const { None }; 3].map(|_: Option<()>| Entry::new());
    let mut seen = vec![Entry::new()];
    for hlc in 1..12 {
        let at = rng.below(3) as usize;
        let name = if rng.below(2) == 0 { &b"f"[..] } else { b"g" };
        match rng.below(100) {
            0..45 => replicas[at].put_field(name, b"value", dot(hlc, at as u16)),
            45..65 => replicas[at].remove_field(name, dot(hlc, at as u16)),
            _ => {
                let from = replicas[rng.below(3) as usize].clone();
                replicas[at].merge(&from);
            }
        }
        seen.push(replicas[at].clone());
    }
    seen
}

fn pick_three<'a>(rng: &mut SplitMix64, states: &'a [Entry]) -> (&'a Entry, &'a Entry, &'a Entry) {
    let mut one = || &states[rng.below(states.len() as u64) as usize];
    (one(), one(), one())
}

#[test]
fn merge_obeys_semilattice_laws() {
    for seed in 0..12 {
        let states = reachable_states(seed);
        let mut rng = SplitMix64::new(seed);
        for _ in 0..60 {
            assert_eq!(
                violated_law(pick_three(&mut rng, &states), Entry::merge),
                None,
                "seed {seed}"
            );
        }
    }
}

#[test]
fn pruning_inside_merge_breaks_associativity() {
    let pruned = |a: &mut Entry, b: &Entry| {
        a.merge(b);
        a.prune_losers();
    };
    let mut rng = SplitMix64::new(7);
    let mut broken = 0;
    for _ in 0..20_000 {
        let states = reachable_hash_states(&mut rng);
        let three = pick_three(&mut rng, &states);
        assert_eq!(violated_law(three, Entry::merge), None);
        broken += usize::from(violated_law(three, pruned) == Some("associative"));
    }
    assert!(broken > 0, "pruning inside the merge went unnoticed");
}

#[test]
fn pruning_inside_merge_makes_loser_depend_on_order() {
    let (mut a, mut b) = (Entry::new(), Entry::new());
    a.put_field(b"f", b"loser", dot(1, 1));
    b.put_field(b"f", b"winner", dot(2, 2));
    let mut c = b.clone();
    c.remove_field(b"f", dot(3, 3));
    let mut one_way = merged(&a, &b);
    one_way.prune_losers();
    assert!(!merged(&one_way, &c).is_live());
    assert!(merged(&a, &merged(&b, &c)).is_live());
}

#[test]
fn pruning_only_removes_losers() {
    let (mut a, mut b) = (Entry::new(), Entry::new());
    a.put_field(b"f", b"1", dot(1, 1));
    b.put_field(b"f", b"2", dot(2, 2));
    let mut both = merged(&a, &b);
    both.prune_losers();
    assert_eq!(both.named_registers(), b.named_registers());
    // String siblings are left for the client to resolve.
    let mut strings = merged(&entry(&[(set("a"), dot(1, 1))]), &entry(&[(set("b"), dot(1, 2))]));
    strings.prune_losers();
    assert_eq!(strings.siblings().count(), 2);
}

/// Fragments from three writers, each of which saw all earlier ones, converge in any arrival order.
#[test]
fn reordered_and_duplicated_deltas_converge() {
    for seed in 0..60 {
        let mut rng = SplitMix64::new(seed);
        let mut writer = entry(&[(set_until("10", 2_000), dot(1, 0))]);
        let mut deltas = vec![Record::FullState(writer.clone())];
        for hlc in 2..12 {
            let dot = dot(hlc, rng.below(3) as u16);
            let change = match rng.below(10) {
                0 => set("20"),
                1 => Mutation::Delete,
                2..5 => Mutation::Expire(Some(UnixMs(2_000 + hlc))),
                _ => add(1 << hlc),
            };
            deltas.push(match apply(&mut writer, &change, dot) {
                Delta::FullState => Record::FullState(writer.clone()),
                Delta::Fragment(fragment) => Record::Delta(fragment),
            });
        }
        for _ in 0..20 {
            let mut order: Vec<usize> = (0..deltas.len()).chain(0..deltas.len()).collect();
            for at in (1..order.len()).rev() {
                order.swap(at, rng.below(at as u64 + 1) as usize);
            }
            let mut replica = Entry::new();
            for at in order {
                deltas[at].merge_into(&mut replica);
            }
            assert_eq!(replica.meta(), writer.meta(), "seed {seed}");
            assert_eq!(replica.named_registers(), writer.named_registers(), "seed {seed}");
            assert!((1..12).all(|hlc| (0..3).all(|node| {
                let dot = dot(hlc, node);
                writer.context().contains(dot) == replica.context().contains(dot)
                    || !deltas
                        .iter()
                        .any(|delta| matches!(delta, Record::Delta(f) if f.dot() == dot))
            })));
            replica.merge(&writer);
            assert_eq!(replica, writer);
        }
    }
}

// ---- strings ------------------------------------------------------------------------------------

#[test]
fn write_that_saw_siblings_resolves_them() {
    let start = entry(&[(set("x"), dot(1, 1))]);
    let mut left = start.clone();
    apply(&mut left, &set("left"), dot(2, 1));
    let mut right = start.clone();
    apply(&mut right, &set("right"), dot(3, 2));
    let mut both = merged(&left, &right);
    assert_eq!(both.context().to_string(), "D([n1,2],[n2,1])");
    assert_eq!(visible_string(&both).as_deref(), Some("right"));
    let siblings: Vec<_> = both.siblings().map(|(dot, _)| dot).collect();
    assert_eq!(siblings, [dot(2, 1), dot(3, 2)]);
    apply(&mut both, &set("resolved"), dot(4, 3));
    assert_eq!(both.siblings().count(), 1);
    assert_eq!(both.context().to_string(), "D([n1,2],[n2,1],[n3,1])");
    assert_eq!(merged(&both, &left), both);
}

#[test]
fn delete_is_observed_remove() {
    let start = entry(&[(set("x"), dot(1, 1))]);
    let mut deleted = start.clone();
    assert_eq!(apply(&mut deleted, &Mutation::Delete, dot(2, 1)), Delta::FullState);
    assert!(deleted.is_tombstone() && deleted.view(NOW).is_none());
    assert_eq!(merged(&deleted, &start), deleted);
    let mut concurrent = start.clone();
    apply(&mut concurrent, &set("y"), dot(2, 2));
    assert_eq!(visible_string(&merged(&deleted, &concurrent)).as_deref(), Some("y"));
    assert!(!Entry::new().is_tombstone());
}

#[test]
fn expired_value_is_invisible_and_cleared_by_next_write() {
    let expired = entry(&[(set_until("5", 500), dot(1, 1))]);
    assert!(expired.is_live() && expired.view(NOW).is_none());
    assert!(expired.view(UnixMs(499)).is_some() && expired.view(UnixMs(500)).is_none());

    let mut counted = expired.clone();
    let delta = fragment(&mut counted, &add(3), dot(2, 2));
    assert_eq!(visible_string(&counted).as_deref(), Some("3"));
    let mut replica = expired.clone();
    replica.merge_delta(&delta);
    assert_eq!(
        (replica.meta(), replica.named_registers()),
        (counted.meta(), counted.named_registers())
    );

    let mut touched = expired.clone();
    let at = Some(UnixMs(9_999));
    assert_eq!(apply(&mut touched, &Mutation::Expire(at), dot(2, 1)), Delta::FullState);
    assert!(touched.is_tombstone());

    let keep = Mutation::Put { value: Cow::Borrowed(b"v"), expire: Expire::Keep };
    let mut kept = expired;
    apply(&mut kept, &keep, dot(2, 1));
    assert_eq!(kept.view(NOW).unwrap().expire_at, None);
}

#[test]
fn expiry_is_kept_set_and_cleared() {
    let mut key = entry(&[(set_until("v", 2_000), dot(1, 1))]);
    let keep = Mutation::Put { value: Cow::Borrowed(b"w"), expire: Expire::Keep };
    apply(&mut key, &keep, dot(2, 1));
    assert_eq!(key.view(NOW).unwrap().expire_at, Some(UnixMs(2_000)));
    apply(&mut key, &Mutation::Expire(None), dot(3, 1));
    assert_eq!(key.view(NOW).unwrap().expire_at, None);
    assert_eq!(key.view(NOW).unwrap().kind, ValueKind::String);
    assert_eq!(visible_string(&key).as_deref(), Some("w"));
}

#[test]
fn expire_arriving_before_its_set_converges() {
    let mut writer = Entry::new();
    apply(&mut writer, &set("v"), dot(1, 1));
    let whole = writer.clone();
    let first = fragment(&mut writer, &Mutation::Expire(Some(UnixMs(5_000))), dot(2, 1));
    let second = fragment(&mut writer, &Mutation::Expire(Some(UnixMs(6_000))), dot(3, 1));
    // Only the first has to carry the value.
    assert_eq!(first.entry().named_registers().len(), 1);
    assert_eq!(second.entry().named_registers().len(), 0);
    let mut replica = Entry::new();
    replica.merge_delta(&second);
    assert!(replica.is_live() && replica.view(NOW).is_none());
    replica.merge(&whole);
    replica.merge_delta(&first);
    assert_eq!(replica.view(NOW).unwrap().expire_at, Some(UnixMs(6_000)));
    assert_eq!(replica.meta(), writer.meta());
}

#[test]
#[should_panic(expected = "above every dot")]
fn non_increasing_dot_panics() {
    let mut key = entry(&[(set("v"), dot(5, 1))]);
    apply(&mut key, &set("w"), dot(5, 2));
}

/// Increments as a fallback replica that has dropped its writes up to timestamp 3.
fn increment_as_fallback(hint: &mut Entry, amount: i128, at: Dot) -> Fragment {
    match hint.apply_as_fallback(&add(amount), at, NOW, Some(Hlc(3))) {
        Ok(Delta::Fragment(counted)) => counted,
        other => panic!("increments are replicated as fragments: {other:?}"),
    }
}

#[test]
fn fallback_increment_claims_single_dot_only() {
    let mut hint = Entry::new();
    hint.apply_as_fallback(&set("7"), dot(4, 9), NOW, Some(Hlc(3))).unwrap();
    let counted = increment_as_fallback(&mut hint, 1, dot(5, 9));
    assert_eq!(counted.prev(), None);
    assert_eq!(hint.context().to_string(), "D([n9,1])+[n9,2]");
    // It knows the value it has set since then, so there is only one base.
    assert_eq!((visible_string(&hint).as_deref(), hint.siblings().count()), (Some("8"), 1));
}

#[test]
fn fallback_never_extends_sum_it_may_have_dropped() {
    let base = entry(&[(set("100"), dot(1, 1))]);
    let mut first = base.clone();
    increment_as_fallback(&mut first, 5, dot(2, 9));
    let replica = merged(&base, &first);
    assert_eq!(visible_string(&replica).as_deref(), Some("105"));
    // It hands off and drops that write, then receives the base from another node.
    let mut second = base;
    increment_as_fallback(&mut second, 20, dot(6, 9));
    increment_as_fallback(&mut second, 1, dot(7, 9));
    assert_eq!(second.siblings().count(), 2, "its increments share one zero base");
    assert_eq!(visible_string(&merged(&replica, &second)).as_deref(), Some("126"));
}

#[test]
fn fallback_set_overwrites_its_earlier_writes() {
    let mut replica = Entry::new();
    replica.apply_as_fallback(&set("old"), dot(2, 9), NOW, Some(Hlc::ZERO)).unwrap();
    let mut hint = Entry::new();
    hint.apply_as_fallback(&set("new"), dot(6, 9), NOW, Some(Hlc(3))).unwrap();
    replica.merge(&hint);
    assert_eq!((visible_string(&replica).as_deref(), replica.siblings().count()), (Some("new"), 1));
}

#[test]
fn fallback_single_dots_are_bounded() {
    let mut hint = Entry::new();
    let mut counts =
        (4..).map(|hlc| hint.apply_as_fallback(&add(1), dot(hlc, 9), NOW, Some(Hlc(3))));
    assert_eq!(counts.position(|done| done == Err(ApplyError::TooManySingleDots)), Some(256));
    hint.apply_as_fallback(&set("0"), dot(999, 9), NOW, Some(Hlc(3))).unwrap();
    assert_eq!(hint.context().to_string(), "D([n9,257])");
}

// ---- counters -----------------------------------------------------------------------------------

#[test]
fn counters_add_up_across_partition() {
    let start = entry(&[(set("10"), dot(1, 1))]);
    let (mut left, mut right) = (start.clone(), start);
    for hlc in 2..5 {
        apply(&mut left, &add(1), dot(hlc, 1));
        apply(&mut right, &add(100), dot(hlc, 2));
    }
    assert_eq!(visible_string(&merged(&left, &right)).as_deref(), Some("313"));
}

#[test]
fn concurrent_increments_of_absent_key_add_up() {
    let left = entry(&[(add(2), dot(1, 1)), (add(2), dot(2, 1))]);
    let right = entry(&[(add(-7), dot(1, 2))]);
    let both = merged(&left, &right);
    assert_eq!(visible_string(&both).as_deref(), Some("-3"));
    let mut further = both;
    apply(&mut further, &add(10), dot(3, 3));
    assert_eq!(visible_string(&further).as_deref(), Some("7"));
}

#[test]
fn increment_of_absent_key_adds_to_concurrent_set() {
    // The result matches the serial order SET, INCR; no serial order gives 1.
    let counted = entry(&[(add(1), dot(9, 1))]);
    let number = entry(&[(set("100"), dot(1, 2)), (add(5), dot(2, 2))]);
    assert_eq!(visible_string(&merged(&counted, &number)).as_deref(), Some("106"));
    // Nothing can be added to a non-numeric string: the last writer wins.
    let early = entry(&[(set("word"), dot(1, 2))]);
    assert_eq!(visible_string(&merged(&counted, &early)).as_deref(), Some("1"));
    let late = entry(&[(set("word"), dot(10, 2))]);
    assert_eq!(visible_string(&merged(&counted, &late)).as_deref(), Some("word"));
}

#[test]
fn reset_removes_increments_of_its_base() {
    let mut a = Entry::new();
    for hlc in 1..6 {
        apply(&mut a, &add(1), dot(hlc, 1));
    }
    let mut reset = a.clone();
    apply(&mut reset, &set("100"), dot(6, 3));
    apply(&mut a, &add(1), dot(7, 1));
    assert_eq!(visible_string(&merged(&reset, &a)).as_deref(), Some("100"));
}

/// The scenario above with the usual embedded counter (one dot per actor, in a store shared with
/// SET).
#[test]
fn embedded_counter_resurrects_reset_increments() {
    // Values under dots (actor, count), and contexts (actor → count), as in riak_dt_emcntr.
    type State = (Vec<((char, u32), i64)>, Vec<(char, u32)>);
    let reset: State = (vec![(('C', 1), 100)], vec![('A', 5), ('C', 1)]);
    let sixth: State = (vec![(('A', 6), 6)], vec![('A', 6)]);
    let covers = |state: &State, (actor, count): (char, u32)| {
        state.1.iter().any(|(held, upto)| *held == actor && *upto >= count)
    };
    let of = |ours: &State, theirs: &State| -> i64 {
        ours.0.iter().filter(|(dot, _)| !covers(theirs, *dot)).map(|(_, value)| value).sum()
    };
    assert_eq!(of(&reset, &sixth) + of(&sixth, &reset), 106);
}

#[test]
fn increment_arriving_before_its_base_converges() {
    let mut writer = entry(&[(set_until("5", 9_000), dot(1, 1))]);
    let whole = writer.clone();
    let one = fragment(&mut writer, &add(1), dot(2, 2));
    let mut replica = Entry::new();
    replica.merge_delta(&one);
    assert_eq!(visible_string(&replica).as_deref(), Some("6"));
    assert_eq!(replica.view(NOW).unwrap().expire_at, Some(UnixMs(9_000)));
    replica.merge(&whole);
    assert_eq!(replica, writer);
}

#[test]
fn float_counters_print_like_redis() {
    let float = |text: &str| Mutation::Increment(parse_float(text.as_bytes()).unwrap());
    let mut key = entry(&[(set("10.50"), dot(1, 1)), (float("0.1"), dot(2, 1))]);
    assert_eq!(visible_string(&key).as_deref(), Some("10.6"));
    apply(&mut key, &float("-5.6"), dot(3, 2));
    assert_eq!(visible_string(&key).as_deref(), Some("5"));
    apply(&mut key, &add(2), dot(4, 2));
    assert_eq!(visible_string(&key).as_deref(), Some("7"));
    assert_eq!(visible_string(&entry(&[(float("3.0e3"), dot(1, 1))])).as_deref(), Some("3000"));
}

#[test]
fn base_without_increments_reads_verbatim() {
    assert_eq!(visible_string(&entry(&[(set("007"), dot(1, 1))])).as_deref(), Some("007"));
}

// ---- plain strings ------------------------------------------------------------------------------

/// Generates the fields of a plain string.
fn plains() -> impl Strategy<Value = (u64, u16, u32, Option<u64>, Vec<u8>)> {
    let value = prop_oneof![vec(any::<u8>(), 0..20), vec(0u8..3, 200..600)];
    (1u64..8, 0u16..2, 1u32..4, prop::option::of(500u64..1_500), value)
}

fn plain<'a>(
    (hlc, node, n, expire_at, raw): &'a (u64, u16, u32, Option<u64>, Vec<u8>),
    scratch: &'a mut Vec<u8>,
) -> PlainString<'a> {
    let value = pack(raw, scratch);
    PlainString { dot: dot(*hlc, *node), n: *n, expire_at: expire_at.map(UnixMs), value }
}

proptest! {
    #[test]
    fn plain_string_equals_full_entry(parts in plains(), now in 400u64..1_600) {
        let mut scratch = Vec::new();
        let plain = plain(&parts, &mut scratch);
        let full = Entry::from_plain(&plain);
        prop_assert_eq!(full.as_plain(), Some(plain));
        prop_assert_eq!(full.hlc_max(), plain.hlc_max());
        prop_assert_eq!(full.digest(SEED, 9), plain.digest(SEED, 9));
        prop_assert_eq!(full.state_digest(SEED, 9), plain.state_digest(SEED, 9));
        let (one, other) = (full.view(UnixMs(now)), plain.view(UnixMs(now)));
        prop_assert_eq!(one.is_some(), other.is_some());
        if let (Some(one), Some(other)) = (one, other) {
            prop_assert_eq!(&one.value, &other.value);
            prop_assert_eq!(one.expire_at, other.expire_at);
            prop_assert_eq!(&*one.string().unwrap(), &parts.4[..]);
        }
    }

    #[test]
    fn plain_merge_matches_entry_merge(a in plains(), mut b in plains()) {
        if (a.0, a.1) == (b.0, b.1) {
            b = a.clone();
        }
        let (mut scratch_a, mut scratch_b) = (Vec::new(), Vec::new());
        let (a, b) = (plain(&a, &mut scratch_a), plain(&b, &mut scratch_b));
        let both = merged(&Entry::from_plain(&a), &Entry::from_plain(&b));
        let expected = match merge_plain(&a, &b) {
            PlainMerge::Keep => Some(a),
            PlainMerge::Replace => Some(b),
            PlainMerge::NeedsEntry => None,
        };
        prop_assert_eq!(both.as_plain(), expected);
    }

    #[test]
    fn plain_set_matches_entry_set(
        old in prop::option::of(plains()),
        node in 0u16..2,
        choice in 0u8..3,
        value in plains(),
    ) {
        let mut scratch = Vec::new();
        let old = old.as_ref().map(|parts| plain(parts, &mut scratch));
        let expire = [Expire::Clear, Expire::Keep, Expire::At(UnixMs(7_777))][choice as usize];
        let raw = &value.4;
        let mut full = old.as_ref().map_or_else(Entry::new, Entry::from_plain);
        let change = Mutation::Put { value: Cow::Borrowed(raw), expire };
        prop_assert_eq!(apply(&mut full, &change, dot(20, node)), Delta::FullState);
        let mut packed = Vec::new();
        let fast = write_count_after_set(old.as_ref(), dot(20, node)).map(|n| PlainString {
            dot: dot(20, node),
            n,
            expire_at: expire_after(old.as_ref(), expire, NOW),
            value: pack(raw, &mut packed),
        });
        prop_assert_eq!(full.as_plain(), fast);
    }
}

#[test]
fn as_plain_rejects_other_entries() {
    assert!(Entry::new().as_plain().is_none());
    assert!(entry(&[(add(1), dot(1, 1))]).as_plain().is_none());
    let set_once = (set("1"), dot(1, 1));
    assert!(entry(std::slice::from_ref(&set_once)).as_plain().is_some());
    assert!(entry(&[set_once.clone(), (add(1), dot(2, 1))]).as_plain().is_none());
    assert!(entry(&[set_once.clone(), (Mutation::Delete, dot(2, 1))]).as_plain().is_none());
    assert!(entry(&[set_once.clone(), (set("2"), dot(2, 2))]).as_plain().is_none());
    assert!(entry(&[set_once.clone(), (Mutation::Expire(None), dot(2, 1))]).as_plain().is_none());
    let again = entry(&[set_once, (Mutation::Delete, dot(2, 1)), (set("3"), dot(3, 1))]);
    assert_eq!(again.as_plain().map(|plain| plain.n), Some(3));
}

// ---- digests ------------------------------------------------------------------------------------

#[test]
fn digests_are_equal_iff_live_data_is() {
    for seed in 0..6 {
        let states = reachable_states(seed);
        for a in &states {
            assert!(a.is_live() || a.digest(SEED, 1) == Digest::NONE);
            for b in &states {
                let same = a.meta() == b.meta() && a.named_registers() == b.named_registers();
                assert_eq!(same, a.digest(SEED, 1) == b.digest(SEED, 1), "seed {seed}");
                let known = |x: &Entry| {
                    let marks = x.context().vector().iter().chain(x.context().cloud());
                    marks.map(|mark| mark.dot).collect::<Vec<_>>()
                };
                let equal = same && known(a) == known(b);
                let digests = a.state_digest(SEED, 1) == b.state_digest(SEED, 1);
                assert_eq!(equal, digests, "seed {seed}");
            }
        }
    }
}

#[test]
fn digests_are_keyed() {
    let key = entry(&[(set("v"), dot(1, 1))]);
    assert_ne!(key.digest(SEED, 1), key.digest(SEED, 2));
    assert_ne!(key.digest(SEED, 1), key.digest(HashSeed(43), 1));
    assert_eq!(Entry::new().state_digest(SEED, 1), Digest::NONE);
    let gone = entry(&[(set("v"), dot(1, 1)), (Mutation::Delete, dot(2, 1))]);
    assert_eq!(gone.digest(SEED, 1), Digest::NONE);
    assert_ne!(gone.state_digest(SEED, 1), Digest::NONE);
}

// ---- encoding -----------------------------------------------------------------------------------

/// One record of each kind, as bytes.
fn samples() -> Vec<Vec<u8>> {
    let mut samples = Vec::new();
    let mut push = |encode: &dyn Fn(&mut Vec<u8>)| {
        let mut out = Vec::new();
        encode(&mut out);
        samples.push(out);
    };
    let value = PackedBytes::raw(b"abc");
    let plain = PlainString { dot: dot(0x1122, 1), n: 3, expire_at: Some(UnixMs(300)), value };
    push(&|out| encode_plain(out, b"key", &plain));
    let block = [0x1f, 7, 1, 0, 0xff, 0x77, 0x60, 7, 7, 7, 7, 7, 7];
    let packed =
        PlainString { value: PackedBytes { raw_len: 400, lz4: true, bytes: &block }, ..plain };
    assert_eq!(packed.value.unpack().as_deref(), Some(&[7; 400][..]));
    push(&|out| encode_plain(out, b"key", &packed));
    let mut whole = merged(
        &entry(&[(set_until("5", 3_000), dot(1, 1)), (add(2), dot(2, 1))]),
        &entry(&[(Mutation::Increment(Amount::Float(0.5, 0.0)), dot(1, 2))]),
    );
    // Sent by a node that does not know the author's previous write.
    let counted = fragment(&mut whole.clone(), &add(1 << 70), dot(9, 3));
    whole.merge_delta(&Fragment::new(counted.dot(), None, counted.entry().clone(), Vec::new()));
    push(&|out| encode_full_state(out, b"key", &whole));
    let mut counted = entry(&[(set("5"), dot(1, 1))]);
    let delta = fragment(&mut counted, &add(-1), dot(2, 1));
    push(&|out| encode_delta(out, b"key", &delta));
    samples
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn record_formats_match_golden_bytes() {
    let golden = [
        // Plain: tag (it expires), key, dot, n, expiry, value.
        "11 03 6b6579 2211000000000000 00000100 03 ac02 03 616263",
        // Plain with an LZ4 block, preceded by the raw length.
        "31 03 6b6579 2211000000000000 00000100 03 ac02 9003 0d 1f070100ff7760070707070707",
        // Full state: vector, cloud, metadata, no collection, and a string: a base "5" with +2, and
        // a zero base with +0.5 and 2^70.
        "02 03 6b6579 02 00000100 0200000000000000 02 00000200 0100000000000000 01
         01 0900000000000000 00000300 01
         02 0100000000000000 00000100 80 b817 0100000000000000 00000200 00
         80 02 0100000000000000 00000100 01 01 35
         01 00000100 0200000000000000 00 04
         0100000000000000 00000200 00
         02 00000200 0100000000000000 02 000000000000e03f 0000000000000000
         00000300 0900000000000000 01 00000000000000004000000000000000",
        // Delta: dot, n, previous dot, the other referenced dot, metadata, the base with its
        // increment, no removed element.
        "03 03 6b6579 0200000000000000 00000100 02 01 0100000000000000
         01 0100000000000000 00000100 00
         01 0100000000000000 00000100 00
         80 01 0100000000000000 00000100 01 01 35
         01 00000100 0200000000000000 00 01 00",
    ];
    for (sample, golden) in samples().iter().zip(golden) {
        let golden: String = golden.split_whitespace().collect();
        assert_eq!(hex(sample), golden);
    }
}

/// Decodes a record and encodes it again.
fn reencode(bytes: &[u8]) -> Result<Vec<u8>, WireError> {
    let (key, record) = decode(bytes)?;
    let mut out = Vec::new();
    match &record {
        Record::Plain(plain) => encode_plain(&mut out, key, plain),
        Record::FullState(entry) => encode_full_state(&mut out, key, entry),
        Record::Delta(fragment) => encode_delta(&mut out, key, fragment),
        Record::RangeDelta(part) => crate::record::encode_range_delta(&mut out, key, part),
        // Their own tests cover them.
        Record::Compact(_)
        | Record::Patch(_)
        | Record::RangeRemoval(_)
        | Record::DocumentPatch(_) => out.extend_from_slice(bytes),
    }
    // Whatever decodes can be verified, merged and viewed.
    let is_valid = record.verify();
    let mut target = entry(&[(set("1"), dot(1, 1)), (add(1), dot(2, 2))]);
    record.merge_into(&mut target);
    let is_part = matches!(record, Record::RangeDelta(_));
    assert!(is_part || target.hlc_max() >= record.hlc_max());
    if is_valid {
        let _ = target.view(NOW);
    }
    Ok(out)
}

#[test]
fn records_round_trip_and_corruption_does_not_panic() {
    for sample in samples() {
        assert_eq!(reencode(&sample).as_ref(), Ok(&sample));
        assert_eq!(decode_key(&sample), Ok(&b"key"[..]));
        for end in 0..sample.len() {
            assert!(reencode(&sample[..end]).is_err(), "a truncated record was read");
        }
        let mut longer = sample.clone();
        longer.push(0);
        assert!(reencode(&longer).is_err());
        for bit in 0..sample.len() * 8 {
            let mut flipped = sample.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            // Either rejected or another valid record, whose encoding is canonical.
            if let Ok(bytes) = reencode(&flipped) {
                assert_eq!(bytes, flipped, "non-canonical encoding accepted");
            }
        }
    }
}

proptest! {
    #[test]
    fn garbage_does_not_panic(tag in 0u8..64, bytes in vec(prop_oneof![0u8..4, any::<u8>()], 0..80)) {
        let mut record = vec![tag, 1, b'k'];
        record.extend(bytes);
        let _ = reencode(&record);
    }

    #[test]
    fn plain_records_round_trip(parts in plains(), key in vec(any::<u8>(), 0..40)) {
        let mut scratch = Vec::new();
        let plain = plain(&parts, &mut scratch);
        let mut out = Vec::new();
        encode_plain(&mut out, &key, &plain);
        let (read, record) = decode(&out).unwrap();
        prop_assert!(record.verify());
        prop_assert_eq!(read, &key[..]);
        prop_assert_eq!(record, Record::Plain(plain));
    }
}

#[test]
fn plain_records_are_small() {
    let size = |key: &[u8], plain: &PlainString<'_>| {
        let mut out = Vec::new();
        encode_plain(&mut out, key, plain);
        out.len()
    };
    let value = PackedBytes::raw(&[b'v'; 32]);
    let plain = PlainString { dot: dot(u64::MAX, 9), n: 100, expire_at: None, value };
    // Tag, two lengths, twelve bytes of dot and one of count.
    assert_eq!(size(&[b'k'; 16], &plain), 16 + 32 + 16);
    let expires = PlainString { expire_at: Some(UnixMs(1_800_000_000_000)), ..plain };
    assert_eq!(size(&[b'k'; 16], &expires), 16 + 32 + 16 + 6);
    assert!(size(&[b'k'; 16], &expires) <= 16 + 32 + PLAIN_OVERHEAD);
}

#[test]
fn invalid_lengths_are_rejected() {
    let value = PackedBytes::raw(b"v");
    let plain = PlainString { dot: dot(1, 1), n: 1, expire_at: None, value };
    let mut out = Vec::new();
    encode_plain(&mut out, &vec![0; KEY_SIZE_MAX + 1], &plain);
    assert_eq!(decode(&out), Err(WireError::Malformed("length of a key")));
    // Ten bytes that claim to be half a gigabyte.
    let bomb = PackedBytes { raw_len: 512 << 20, lz4: true, bytes: &[0; 10] };
    let mut out = Vec::new();
    encode_plain(&mut out, b"k", &PlainString { value: bomb, ..plain });
    assert_eq!(decode(&out), Err(WireError::Malformed("length of a value")));
    // An invalid LZ4 block decodes, but does not verify.
    let broken = PackedBytes { raw_len: 300, lz4: true, bytes: &[255; 10] };
    let mut out = Vec::new();
    encode_plain(&mut out, b"k", &PlainString { value: broken, ..plain });
    assert!(!decode(&out).unwrap().1.verify());
    // A count with no data behind it.
    let mut out = vec![2, 1, b'k'];
    out.put_varint(u64::MAX);
    assert_eq!(decode(&out), Err(WireError::Truncated));
}
