//! Tests of the set commands: their mutations, and random histories checked against a reference
//! model.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use crate::tests::model::{Model, handler_for, invoke, invoke_with_random, run, split_args};
use kvorum_resp::reply::Protocol;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::view::ValueKind;

/// `p` = {a, b}, `q` = {b, c}, `o` = {z}, and the string `s`.
fn populated_model() -> Model {
    let mut model = Model::new();
    for line in ["SADD p a b", "SADD q b c", "SADD o z", "SET s text"] {
        run(&mut model, line);
    }
    model
}

fn edit(list: impl IntoIterator<Item = Edit<'static>>) -> Mutation<'static> {
    Mutation::edit(ValueKind::Set, list)
}

fn member(name: &'static str) -> Edit<'static> {
    Edit::member(name.as_bytes())
}

fn remove(name: &'static str) -> Edit<'static> {
    Edit::remove(name.as_bytes())
}

fn new_set(name: &'static str) -> Mutation<'static> {
    Mutation::create(ValueKind::Set, None, vec![Element::member(name.as_bytes())])
}

#[test]
fn removal_of_many_names_counts_each_member_once() {
    let names =
        |range: std::ops::Range<u32>| String::from_iter(range.map(|nth| format!(" m{nth}")));
    let mut model = Model::new();
    run(&mut model, &format!("SADD p{}", names(0..60)));
    assert_eq!(run(&mut model, &format!("SREM p{}{}", names(20..70), names(30..40))), ":40\r\n");
    assert_eq!(run(&mut model, "SCARD p"), ":20\r\n");
}

/// A request, its exact reply and its mutations.
type Case = (&'static str, &'static str, Vec<(&'static str, Mutation<'static>)>);

#[test]
fn commands_produce_expected_mutations() {
    let model = populated_model();
    let cases: Vec<Case> = vec![
        ("SADD p a z z", ":1\r\n", vec![("p", edit([member("a"), member("z")]))]),
        ("SADD p a", ":0\r\n", vec![("p", edit([member("a")]))]),
        ("SREM p a none a", ":1\r\n", vec![("p", edit([remove("a")]))]),
        ("SREM p b a", ":2\r\n", vec![("p", edit([remove("b"), remove("a")]))]),
        ("SREM p none", ":0\r\n", vec![]),
        ("SREM none a", ":0\r\n", vec![]),
        ("SMOVE p q a", ":1\r\n", vec![("p", edit([remove("a")])), ("q", edit([member("a")]))]),
        ("SMOVE p q b", ":1\r\n", vec![("p", edit([remove("b")])), ("q", edit([member("b")]))]),
        ("SMOVE p q c", ":0\r\n", vec![]),
        ("SMOVE p p a", ":1\r\n", vec![]),
        ("SPOP o", "$1\r\nz\r\n", vec![("o", edit([remove("z")]))]),
        ("SPOP o 1", "*1\r\n$1\r\nz\r\n", vec![("o", Mutation::Delete)]),
        ("SPOP o 0", "*0\r\n", vec![]),
        ("SPOP none 3", "*0\r\n", vec![]),
        ("SRANDMEMBER o", "$1\r\nz\r\n", vec![]),
        ("SINTERSTORE none p q", ":1\r\n", vec![("none", new_set("b"))]),
        ("SINTERSTORE s p q", ":1\r\n", vec![("s", new_set("b"))]),
        ("SINTERSTORE s p none", ":0\r\n", vec![("s", Mutation::Delete)]),
        ("SINTERSTORE none p other", ":0\r\n", vec![]),
        ("SDIFFSTORE p p q", ":1\r\n", vec![("p", new_set("a"))]),
        ("SDIFFSTORE p p p", ":0\r\n", vec![("p", Mutation::Delete)]),
        ("SUNIONSTORE none o o", ":1\r\n", vec![("none", new_set("z"))]),
        ("SINTERCARD 2 p q", ":1\r\n", vec![]),
    ];
    for (line, reply, changes) in cases {
        let request = split_args(line);
        let request: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let (actual, changed) =
            invoke(&model, model.now, model.protocol, handler_for(line), &request);
        assert_eq!(String::from_utf8_lossy(&actual), reply, "{line}");
        let expected: Vec<(&[u8], Mutation<'_>)> =
            changes.into_iter().map(|(key, change)| (key.as_bytes(), change)).collect();
        assert_eq!(changed, expected, "{line}");
    }
}

/// Runs a request with the given random number. Returns the reply's strings and the number of
/// removals.
fn run_with_seed(model: &Model, line: &str, random: u64) -> (Vec<String>, usize) {
    let request = split_args(line);
    let request: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
    let (reply, changes) =
        invoke_with_random(model, model.now, random, Protocol::Resp2, handler_for(line), &request);
    let removed = changes.iter().map(|(_, change)| match change {
        Mutation::Edit(edits) => edits.iter().count(),
        change => panic!("{change:?}"),
    });
    (texts(&String::from_utf8(reply).expect("text")), removed.sum())
}

#[test]
fn random_members_are_uniformly_distributed() {
    let mut model = Model::new();
    run(&mut model, "SADD p a b c d");
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    for random in 0..1_000 {
        let (one, removed) = run_with_seed(&model, "SPOP p", random);
        assert_eq!((one.len(), removed), (1, 1));
        let (several, removed) = run_with_seed(&model, "SPOP p 3", random);
        assert_eq!((several.iter().collect::<BTreeSet<_>>().len(), removed), (3, 3));
        let (shown, removed) = run_with_seed(&model, "SRANDMEMBER p -2", random);
        assert_eq!((shown.len(), removed), (2, 0));
        let (distinct, _) = run_with_seed(&model, "SRANDMEMBER p 2", random);
        assert_ne!(distinct[0], distinct[1]);
        for name in one.into_iter().chain(several).chain(shown).chain(distinct) {
            *counts.entry(name).or_default() += 1;
        }
    }
    // 8,000 samples of four members: five standard deviations are less than 200.
    assert!(
        counts.len() == 4 && counts.values().all(|counts| counts.abs_diff(2_000) < 200),
        "{counts:?}"
    );
}

/// The strings of a RESP2 reply, without array headers and lengths.
fn texts(reply: &str) -> Vec<String> {
    let lines = reply.split_terminator("\r\n").filter(|line| !line.starts_with(['*', '$']));
    lines.map(str::to_owned).collect()
}

/// One operation of a random history, on three keys with one-letter members.
#[derive(Clone, Debug)]
enum SetOp {
    Add(u8, Vec<char>),
    Rem(u8, Vec<char>),
    Move(u8, u8, char),
    Pop(u8),
    PopSeveral(u8, u8),
    Members(u8),
    Card(u8),
    Has(u8, Vec<char>),
    Combine(&'static str, Vec<u8>),
    Store(&'static str, u8, Vec<u8>),
    InterCard(Vec<u8>, u8),
}

fn joined<T: ToString>(words: &[T]) -> String {
    words.iter().map(T::to_string).collect::<Vec<_>>().join(" ")
}

impl SetOp {
    fn line(&self) -> String {
        match self {
            SetOp::Add(k, members) => format!("SADD {k} {}", joined(members)),
            SetOp::Rem(k, members) => format!("SREM {k} {}", joined(members)),
            SetOp::Move(from, to, member) => format!("SMOVE {from} {to} {member}"),
            SetOp::Pop(k) => format!("SPOP {k}"),
            SetOp::PopSeveral(k, count) => format!("SPOP {k} {count}"),
            SetOp::Members(k) => format!("SMEMBERS {k}"),
            SetOp::Card(k) => format!("SCARD {k}"),
            SetOp::Has(k, members) => format!("SMISMEMBER {k} {}", joined(members)),
            SetOp::Combine(name, keys) => format!("S{name} {}", joined(keys)),
            SetOp::Store(name, to, keys) => format!("S{name}STORE {to} {}", joined(keys)),
            SetOp::InterCard(keys, limit) => {
                format!("SINTERCARD {} {} LIMIT {limit}", keys.len(), joined(keys))
            }
        }
    }
}

fn any_op() -> impl Strategy<Value = SetOp> {
    let k = || 0u8..3;
    let keys = || prop::collection::vec(0u8..3, 1..4);
    let member = || prop::char::range('a', 'e');
    let members = || prop::collection::vec(prop::char::range('a', 'e'), 1..5);
    let name = || prop::sample::select(vec!["INTER", "UNION", "DIFF"]);
    prop_oneof![
        3 => (k(), members()).prop_map(|(k, members)| SetOp::Add(k, members)),
        1 => (k(), members()).prop_map(|(k, members)| SetOp::Rem(k, members)),
        1 => (k(), k(), member()).prop_map(|(from, to, member)| SetOp::Move(from, to, member)),
        1 => k().prop_map(SetOp::Pop),
        1 => (k(), 0..4u8).prop_map(|(k, count)| SetOp::PopSeveral(k, count)),
        1 => k().prop_map(SetOp::Members),
        1 => k().prop_map(SetOp::Card),
        1 => (k(), members()).prop_map(|(k, members)| SetOp::Has(k, members)),
        2 => (name(), keys()).prop_map(|(name, keys)| SetOp::Combine(name, keys)),
        2 => (name(), k(), keys()).prop_map(|(name, to, keys)| SetOp::Store(name, to, keys)),
        1 => (keys(), 0..4u8).prop_map(|(keys, limit)| SetOp::InterCard(keys, limit)),
    ]
}

#[derive(Default)]
struct ReferenceSets {
    keys: BTreeMap<u8, BTreeSet<String>>,
}

/// An integer reply, in the form that the reference model returns.
fn number(number: usize) -> Vec<String> {
    vec![format!(":{number}")]
}

impl ReferenceSets {
    fn members(&self, key: u8) -> BTreeSet<String> {
        self.keys.get(&key).cloned().unwrap_or_default()
    }

    fn combine(&self, name: &str, keys: &[u8]) -> BTreeSet<String> {
        let mut sets = keys.iter().map(|key| self.members(*key));
        let first = sets.next().expect("a key");
        sets.fold(first, |made, set| match name {
            "INTER" => &made & &set,
            "UNION" => &made | &set,
            _ => &made - &set,
        })
    }

    /// `actual` is the actual reply, which reveals the random choice.
    fn run(&mut self, ask: &SetOp, actual: &[String]) -> Vec<String> {
        match ask {
            SetOp::Add(k, members) => {
                let set = self.keys.entry(*k).or_default();
                number(members.iter().filter(|member| set.insert(member.to_string())).count())
            }
            SetOp::Rem(k, members) => {
                let set = self.keys.entry(*k).or_default();
                number(members.iter().filter(|member| set.remove(&member.to_string())).count())
            }
            SetOp::Move(from, to, member) => {
                let moved = self.keys.entry(*from).or_default().remove(&member.to_string());
                if moved {
                    self.keys.entry(*to).or_default().insert(member.to_string());
                }
                number(usize::from(moved))
            }
            SetOp::Pop(k) => self.check_popped(*k, 1, actual),
            SetOp::PopSeveral(k, count) => self.check_popped(*k, usize::from(*count), actual),
            SetOp::Members(k) => self.members(*k).into_iter().collect(),
            SetOp::Card(k) => number(self.members(*k).len()),
            SetOp::Has(k, members) => {
                let set = self.members(*k);
                let has =
                    |member: &char| format!(":{}", u8::from(set.contains(&member.to_string())));
                members.iter().map(has).collect()
            }
            SetOp::Combine(name, keys) => self.combine(name, keys).into_iter().collect(),
            SetOp::Store(name, to, keys) => {
                let made = self.combine(name, keys);
                let count = made.len();
                self.keys.insert(*to, made);
                number(count)
            }
            SetOp::InterCard(keys, limit) => {
                let count = self.combine("INTER", keys).len();
                number(if *limit == 0 { count } else { count.min(usize::from(*limit)) })
            }
        }
    }

    /// Accepts any members of the set, provided that their number is right.
    fn check_popped(&mut self, key: u8, count: usize, actual: &[String]) -> Vec<String> {
        let set = self.keys.entry(key).or_default();
        let wanted = count.min(set.len());
        let popped: Vec<String> = actual.iter().filter(|name| set.remove(*name)).cloned().collect();
        if popped.len() == wanted { popped } else { vec![format!("{wanted} of {set:?}")] }
    }
}

proptest! {
    #[test]
    fn random_histories_match_reference_model(asks in prop::collection::vec(any_op(), 1..80)) {
        let (mut model, mut reference) = (Model::new(), ReferenceSets::default());
        for ask in &asks {
            let mut actual = texts(&run(&mut model, &ask.line()));
            let mut expected = reference.run(ask, &actual);
            if !matches!(ask, SetOp::Has(..)) {
                actual.sort_unstable();
                expected.sort_unstable();
            }
            prop_assert_eq!(actual, expected, "{:?}", ask);
        }
        for key in 0..3u8 {
            let exists = run(&mut model, &format!("EXISTS {key}")) == ":1\r\n";
            prop_assert_eq!(exists, !reference.members(key).is_empty());
        }
    }
}
