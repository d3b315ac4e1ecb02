//! Checks the table in docs/merge-rules.md row by row: two replicas start from the same state, each
//! writes once, and the merged result must match the row. The algebraic laws of the merge are
//! tested elsewhere.

use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::watermark::Watermark;

use crate::apply::Delta;
use crate::entry::Entry;
use crate::mutation::{Amount, Edit, Expire, Mutation};
use crate::record::Record;
use crate::view::ValueKind;

const NOW: UnixMs = UnixMs(1_000_000);
const LATER: UnixMs = UnixMs(2_000_000);

type Write = Mutation<'static>;

fn set(value: &'static str) -> Write {
    Mutation::Put { value: value.as_bytes().into(), expire: Expire::Clear }
}

fn incr(by: i128) -> Write {
    Mutation::Increment(Amount::Int(by))
}

fn hset(name: &'static str, value: &'static str) -> Write {
    Mutation::edit(ValueKind::Hash, [Edit::field(name.as_bytes(), value.as_bytes())])
}

/// Like HEXPIRE, rewrites the value that it has read.
fn hexpire(name: &'static str, value: &'static str) -> Write {
    let (name, value) = (name.as_bytes().into(), value.as_bytes().into());
    Mutation::edit(ValueKind::Hash, [Edit::Set { name, value, expire_at: Some(LATER) }])
}

fn hincrby(name: &'static str, by: i128) -> Write {
    let amount = Amount::Int(by);
    Mutation::edit(ValueKind::Hash, [Edit::Add { name: name.as_bytes().into(), amount }])
}

fn remove(kind: ValueKind, name: &'static str) -> Write {
    Mutation::edit(kind, [Edit::remove(name.as_bytes())])
}

fn sadd(name: &'static str) -> Write {
    Mutation::edit(ValueKind::Set, [Edit::member(name.as_bytes())])
}

fn zadd(name: &'static str, score: f64) -> Write {
    Mutation::edit(ValueKind::Zset, [Edit::score(name.as_bytes(), score)])
}

fn zincrby(name: &'static str, by: f64) -> Write {
    let amount = Amount::Float(by, 0.0);
    Mutation::edit(ValueKind::Zset, [Edit::Add { name: name.as_bytes().into(), amount }])
}

fn push(values: &[&'static str]) -> Write {
    let edits: Vec<_> =
        values.iter().map(|value| Edit::PushRight(value.as_bytes().into())).collect();
    Mutation::edit(ValueKind::List, edits)
}

fn lpush(value: &'static str) -> Write {
    Mutation::edit(ValueKind::List, [Edit::PushLeft(value.as_bytes().into())])
}

fn lpop() -> Write {
    Mutation::edit(ValueKind::List, [Edit::RemoveRange { index: 0, count: 1 }])
}

fn lset(index: usize, value: &'static str) -> Write {
    Mutation::edit(ValueKind::List, [Edit::SetAt { index, value: value.as_bytes().into() }])
}

fn write(entry: &mut Entry, node: u32, change: &Write) {
    let dot = Dot::new(entry.hlc_max().next(NOW), Actor(node));
    entry.apply(change, dot, NOW).expect("few siblings");
}

/// The merged state after `known` on both replicas, then `left` on one and the later `right` on the
/// other. The merge order must not matter.
fn merged(known: &[Write], left: &[Write], right: &[Write]) -> Entry {
    let mut a = Entry::new();
    known.iter().for_each(|change| write(&mut a, 1, change));
    let mut b = a.clone();
    left.iter().for_each(|change| write(&mut a, 2, change));
    right.iter().for_each(|change| write(&mut b, 3, change));
    let (mut ab, mut ba) = (a.clone(), b.clone());
    ab.merge(&b);
    ba.merge(&a);
    assert_eq!(ab, ba);
    ab
}

fn describe_at(entry: &Entry, now: UnixMs) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let Some(view) = entry.view(now) else { return "nothing".to_owned() };
    let body = match view.kind {
        ValueKind::String => text(&view.string().expect("a string")),
        kind => {
            let fields = view.collection(kind).expect("that kind");
            let mut elements: Vec<String> = fields
                .iter()
                .map(|element| match kind {
                    ValueKind::Hash => format!("{}={}", text(&element.name), text(&element.value)),
                    ValueKind::Zset => format!("{}={}", text(&element.name), element.score),
                    ValueKind::List => text(&element.value),
                    _ => text(&element.name),
                })
                .collect();
            if kind == ValueKind::Hash || kind == ValueKind::Set {
                elements.sort();
            }
            elements.join(" ")
        }
    };
    match view.expire_at {
        Some(_) => format!("{}: {body}, ends", view.kind.name()),
        None => format!("{}: {body}", view.kind.name()),
    }
}

/// Shared history, left write, right write, expected result.
type Case = (Vec<Write>, Write, Write, &'static str);

fn check(cases: Vec<Case>) {
    for (known, left, right, expected) in cases {
        let description = format!("{known:?}, then {left:?} concurrent with {right:?}");
        let shown = describe_at(&merged(&known, &[left], &[right]), NOW);
        assert_eq!(shown, expected, "{description}");
    }
}

#[test]
fn concurrent_string_writes_follow_merge_rules() {
    check(vec![
        (vec![set("a")], set("b"), set("c"), "string: c"),
        (vec![set("a")], set("b"), Mutation::Delete, "string: b"),
        (vec![], set("b"), set("c"), "string: c"),
    ]);
    let both = merged(&[set("a")], &[set("b")], &[set("c")]);
    let values: Vec<_> = both.values(NOW).iter().map(|value| value.string().into_owned()).collect();
    assert_eq!(values, [b"b", b"c"], "the loser is kept until a write has seen it");
}

#[test]
fn concurrent_counter_writes_follow_merge_rules() {
    check(vec![
        (vec![set("10")], incr(1), incr(2), "string: 13"),
        (vec![], incr(1), incr(2), "string: 3"),
        (vec![set("10")], incr(1), set("100"), "string: 100"),
        (vec![set("10")], set("100"), incr(1), "string: 100"),
        (vec![set("10")], incr(1), Mutation::Delete, "nothing"),
        (vec![], incr(1), set("100"), "string: 101"),
        (vec![], set("100"), incr(1), "string: 101"),
        (vec![], set("text"), incr(1), "string: 1"),
    ]);
}

#[test]
fn concurrent_hash_writes_follow_merge_rules() {
    check(vec![
        (vec![hset("f", "1")], hset("g", "2"), hset("h", "3"), "hash: f=1 g=2 h=3"),
        (vec![hset("f", "1")], hset("f", "2"), hset("f", "3"), "hash: f=3"),
        (vec![hset("f", "1")], hset("f", "2"), remove(ValueKind::Hash, "f"), "hash: f=2"),
        (vec![hset("f", "1"), hset("g", "1")], hset("f", "2"), Mutation::Delete, "hash: f=2"),
        (vec![hset("f", "1")], hset("f", "2"), hexpire("f", "1"), "hash: f=1"),
        (vec![hset("f", "1")], hincrby("f", 1), hincrby("f", 2), "hash: f=4"),
        (vec![], hincrby("f", 1), hincrby("f", 2), "hash: f=3"),
        (vec![hset("f", "1")], hincrby("f", 1), hset("f", "9"), "hash: f=9"),
        (
            vec![hset("f", "1"), hset("g", "1")],
            hincrby("f", 1),
            remove(ValueKind::Hash, "f"),
            "hash: g=1",
        ),
        (vec![], hset("f", "1"), hset("g", "2"), "hash: f=1 g=2"),
    ]);
}

#[test]
fn concurrent_set_and_zset_writes_follow_merge_rules() {
    check(vec![
        (vec![sadd("a")], sadd("b"), sadd("c"), "set: a b c"),
        (vec![sadd("a")], sadd("a"), remove(ValueKind::Set, "a"), "set: a"),
        (vec![sadd("a")], sadd("b"), remove(ValueKind::Set, "a"), "set: b"),
        (vec![sadd("a")], sadd("b"), Mutation::Delete, "set: b"),
        (vec![zadd("m", 1.0)], zadd("m", 2.0), zadd("m", 3.0), "zset: m=3"),
        (vec![zadd("m", 1.0)], zincrby("m", 2.0), zincrby("m", 3.0), "zset: m=6"),
        (vec![], zincrby("m", 2.0), zincrby("m", 3.0), "zset: m=5"),
        (vec![zadd("m", 1.0)], zincrby("m", 2.0), zadd("m", 10.0), "zset: m=10"),
        (vec![zadd("m", 1.0)], zadd("m", 2.0), remove(ValueKind::Zset, "m"), "zset: m=2"),
        (vec![zadd("m", 1.0)], zincrby("m", 2.0), remove(ValueKind::Zset, "m"), "nothing"),
    ]);
}

#[test]
fn concurrent_list_writes_follow_merge_rules() {
    check(vec![
        (vec![push(&["x"])], lpush("a"), lpush("b"), "list: a b x"),
        (vec![push(&["x"])], push(&["a", "b"]), push(&["c", "d"]), "list: x a c b d"),
        (vec![push(&["x", "y"])], lpop(), lpop(), "list: y"),
        (vec![push(&["x", "y"])], lpop(), lpush("a"), "list: a y"),
        (vec![push(&["x", "y"])], lset(0, "z"), lpop(), "list: z y"),
        (vec![push(&["x"])], lset(0, "a"), lset(0, "b"), "list: b"),
        (vec![push(&["x"])], push(&["a"]), Mutation::Delete, "list: a"),
    ]);
}

#[test]
fn concurrent_ttl_changes_follow_merge_rules() {
    let expire = |at| Mutation::Expire(Some(at));
    check(vec![
        (vec![set("a")], expire(LATER), set("b"), "string: b"),
        (vec![set("a")], set("b"), expire(LATER), "string: b, ends"),
        (vec![set("a"), expire(LATER)], Mutation::Expire(None), expire(LATER), "string: a, ends"),
        (vec![set("a"), expire(LATER)], expire(LATER), Mutation::Expire(None), "string: a"),
        (vec![hset("f", "1"), expire(LATER)], hset("g", "2"), Mutation::Delete, "hash: g=2"),
        (vec![hset("f", "1")], hset("g", "2"), expire(LATER), "hash: f=1 g=2, ends"),
    ]);
    // A fallback replica that never saw the key preserves its TTL, unless that has elapsed.
    for (kept, written) in [(hset("f", "1"), hset("g", "2")), (incr(1), incr(2))] {
        let mut known = Entry::new();
        write(&mut known, 1, &kept);
        write(&mut known, 1, &expire(LATER));
        for (at, expires) in [(NOW, true), (UnixMs(LATER.0 + 1), false)] {
            for forgotten in [None, Some(Hlc(3))] {
                let mut hint = Entry::new();
                let dot = Dot::new(Hlc::at(at).next(at), Actor(9));
                hint.apply_as_fallback(&written, dot, at, forgotten).expect("few dots");
                assert_eq!(hint.view(at).expect("there").expire_at, None);
                hint.merge(&known);
                let shown = describe_at(&hint, at);
                assert_eq!(shown.ends_with(", ends"), expires, "{shown}");
                assert!(
                    expires == (describe_at(&hint, LATER) == "nothing"),
                    "the original TTL applies"
                );
            }
        }
    }
    // One replica has expired and deleted the key before it receives the other's PERSIST.
    let mut kept = Entry::new();
    write(&mut kept, 1, &set("a"));
    write(&mut kept, 1, &expire(LATER));
    let mut expired = kept.clone();
    write(&mut kept, 2, &Mutation::Expire(None));
    assert_eq!(describe_at(&expired, LATER), "nothing");
    write(&mut expired, 3, &Mutation::Delete);
    kept.merge(&expired);
    assert_eq!(describe_at(&kept, LATER), "nothing");
}

#[test]
fn type_conflicts_follow_merge_rules() {
    check(vec![
        (vec![], set("a"), push(&["b"]), "list: b"),
        (vec![], push(&["b"]), set("a"), "string: a"),
        (vec![], sadd("m"), hset("f", "1"), "hash: f=1"),
    ]);
    let mut both = merged(&[], &[set("a")], &[push(&["b"])]);
    assert_eq!(both.kinds(NOW), [ValueKind::String, ValueKind::List], "the invisible type is kept");
    write(&mut both, 1, &push(&["c"]));
    assert_eq!(
        (both.kinds(NOW), &describe_at(&both, NOW)[..]),
        (vec![ValueKind::List], "list: b c")
    );
}

/// One replica has set a TTL that the other has not seen. The other extends the key's life before that
/// TTL ends, and again afterwards, so its first extension is gone when they merge.
#[test]
fn replaced_extension_still_outlives_a_concurrent_ttl() {
    let (after, end) = (UnixMs(LATER.0 + 1), UnixMs(2 * LATER.0));
    let append = Mutation::Put { value: b"ab"[..].into(), expire: Expire::Keep };
    let expire = Mutation::Expire(Some(LATER));
    for (begun, unseen, edit, expected) in [
        (set("a"), &expire, None, "string: a"),
        (set("a"), &append, None, "string: ab"),
        (incr(1), &expire, Some(incr(2)), "string: 3"),
        (hset("f", "1"), &expire, None, "hash: f=1"),
        (hset("f", "1"), &expire, Some(hset("g", "2")), "hash: f=1 g=2"),
    ] {
        for last in [Some(end), None] {
            let mut stale = Entry::new();
            write(&mut stale, 1, &begun);
            write(&mut stale, 1, &expire);
            let mut extended = stale.clone();
            write(&mut stale, 1, unseen);
            extended.apply(&Mutation::Expire(Some(end)), dot_at(NOW, 9), NOW).expect("room");
            extended.apply(&Mutation::Expire(last), dot_at(after, 0), after).expect("room");
            if let Some(edit) = &edit {
                extended.apply(edit, dot_at(after, 9), after).expect("room");
            }
            extended.merge(&stale);
            extended.drop_expired(Hlc::at(after));
            let ends = if last.is_some() { ", ends" } else { "" };
            assert_eq!(describe_at(&extended, after), format!("{expected}{ends}"), "{unseen:?}");
        }
    }
}

/// The coordinator has freed the expired key, and this replica has not yet.
#[test]
fn creation_removes_what_had_expired_on_the_replica() {
    let (after, end) = (UnixMs(LATER.0 + 1), Some(UnixMs(2 * LATER.0)));
    for (old, new, expected) in [
        (incr(100), incr(1), "string: 1, ends"),
        (incr(100), set("1"), "string: 1, ends"),
        (hset("old", "1"), hset("new", "1"), "hash: new=1, ends"),
    ] {
        let (mut replica, mut coordinator) = (Entry::new(), Entry::new());
        write(&mut replica, 1, &old);
        write(&mut replica, 1, &Mutation::Expire(Some(LATER)));
        for (ticks, change) in [(0, new), (9, Mutation::Expire(end))] {
            let record = match coordinator.apply(&change, dot_at(after, ticks), after) {
                Ok(Delta::Fragment(fragment)) => Record::Delta(fragment),
                _ => Record::FullState(coordinator.clone()),
            };
            let none = &Watermark::NONE;
            record.merge_with_watermarks(&mut replica, none, none, Hlc::ZERO);
        }
        assert_eq!(describe_at(&replica, after), expected);
    }
}

fn dot_at(time: UnixMs, ticks: u64) -> Dot {
    Dot::new(Hlc(Hlc::at(time).0 + ticks), Actor(2))
}

/// A replica that is unaware of a hash's TTL writes to it after the expiry. Later commands see only
/// what was written since, as garbage collection will leave it, and extend the lifetime of nothing
/// else.
#[test]
fn expired_data_is_not_resurrected() {
    let begun = [hset("a", "1"), hset("b", "2")];
    let expires = Mutation::Expire(Some(LATER));
    let after = UnixMs(LATER.0 + 1);
    let expired = |since: Write| {
        let mut one = Entry::new();
        begun.iter().for_each(|change| write(&mut one, 1, change));
        write(&mut one, 1, &expires);
        let (mut other, dot) = (Entry::new(), Dot::new(Hlc::at(after), Actor(2)));
        other.apply(&since, dot, after).expect("room");
        one.merge(&other);
        one
    };
    let touches = [
        Mutation::Expire(None),
        Mutation::Expire(Some(UnixMs(after.0 + 9_000))),
        hset("d", "4"),
        hincrby("d", 4),
        remove(ValueKind::Hash, "a"),
    ];
    for touch in touches {
        let mut entry = expired(hset("c", "3"));
        assert_eq!(describe_at(&entry, after), "hash: c=3");
        let mut replica = entry.clone();
        let dot = Dot::new(entry.hlc_max().next(after), Actor(1));
        let delta = entry.apply(&touch, dot, after).expect("room");
        let crate::apply::Delta::Fragment(fragment) = delta else { panic!("{touch:?} is small") };
        replica.merge_delta(&fragment);
        assert_eq!(replica, entry, "{touch:?} replicates the removal");
        let shown = describe_at(&entry, after);
        assert!(shown.starts_with("hash: c=3") && !shown.contains("a="), "{touch:?}: {shown}");
        let before = entry.clone();
        assert!(!entry.drop_expired(Hlc::at(after)) && entry == before, "{touch:?}");
    }
    // An increment of an absent key, concurrent with an expired value.
    let counted = |by| Mutation::Increment(Amount::Int(by));
    let mut one = Entry::new();
    write(&mut one, 1, &Mutation::Put { value: b"100"[..].into(), expire: Expire::At(LATER) });
    let mut other = Entry::new();
    let dot = Dot::new(Hlc::at(after), Actor(2));
    other.apply(&counted(1), dot, after).expect("room");
    one.merge(&other);
    assert_eq!(describe_at(&one, after), "string: 1");
    let dot = Dot::new(one.hlc_max().next(after), Actor(1));
    let keep = Mutation::Put { value: b"x"[..].into(), expire: Expire::Keep };
    one.clone().apply(&keep, dot, after).expect("room");
    one.apply(&counted(1), dot, after).expect("room");
    assert_eq!(describe_at(&one, after), "string: 2");
}
