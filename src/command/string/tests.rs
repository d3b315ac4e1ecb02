//! Tests of HyperLogLog: encodings, estimates, and that no concurrent write is lost.

use std::collections::{BTreeSet, HashMap};

use proptest::prelude::*;

use crate::key::dump;
use crate::spec::CommandFn;
use crate::tests::model::invoke;
use crate::{key, string};
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId};
use kvorum_base::time::{Dot, UnixMs};
use kvorum_resp::reply::Protocol;
use kvorum_value::context_token::TokenSigner;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::view::{KeyReader, KeyView};

use super::hyperloglog::{pfadd, pfcount, pfmerge};
use super::hyperloglog_sketch::{
    HllRegisters, HllSketch, RegisterUpdate, SketchEncoding, SketchError,
};

/// A new sketch of these numbers.
fn sketch_of(elements: impl IntoIterator<Item = u32>) -> HllRegisters {
    let mut registers = HllRegisters::new();
    for element in elements {
        registers.update(RegisterUpdate::of(element.to_string().as_bytes()));
    }
    registers
}

fn decode(string: &[u8]) -> HllRegisters {
    let mut registers = HllRegisters::new();
    registers.merge(&HllSketch::parse(string).expect("a sketch"));
    registers
}

proptest! {
    #[test]
    fn registers_round_trip_in_both_encodings(count in 0..2_000u32, first: u16) {
        let first = u32::from(first);
        let registers = sketch_of(first..first + count);
        for encoding in [SketchEncoding::Sparse, SketchEncoding::Dense] {
            let string = registers.encode(encoding);
            prop_assert_eq!(&decode(&string), &registers);
            prop_assert!(HllSketch::parse(&string).unwrap().cached_estimate().is_none());
            prop_assert!(string.len() <= 3_016 || string.len() == 12_304);
        }
    }

    /// An element updates the same register in either encoding.
    #[test]
    fn updates_agree_in_both_encodings(count in 0..1_500u32, more in prop::collection::vec(0..3_000u32, 1..5)) {
        let before = sketch_of(0..count);
        let mut after = before.clone();
        let updates: Vec<RegisterUpdate> = more.iter().map(|n| RegisterUpdate::of(n.to_string().as_bytes())).collect();
        updates.iter().for_each(|update| { after.update(*update); });
        for encoding in [SketchEncoding::Sparse, SketchEncoding::Dense] {
            let string = before.encode(encoding);
            let updated = HllSketch::parse(&string).unwrap().with_updates(updates.iter().copied());
            prop_assert_eq!(updated.is_some(), before != after);
            let updated = updated.unwrap_or(string);
            prop_assert_eq!(&updated, &after.encode(encoding));
            prop_assert_eq!(HllSketch::parse(&updated).unwrap().estimate(), after.estimate());
        }
    }

    #[test]
    fn parse_does_not_panic_on_arbitrary_bytes(mut bytes: Vec<u8>, sparse: bool) {
        if sparse {
            bytes.splice(0..0, *b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\0");
        }
        if let Ok(sketch) = HllSketch::parse(&bytes) {
            let mut registers = HllRegisters::new();
            registers.merge(&sketch);
            registers.estimate();
        }
    }
}

#[test]
fn encodings_match_golden_bytes() {
    let sparse = sketch_of([1]).encode(SketchEncoding::Sparse);
    // Redis's own bytes: 7,527 zeros, a one, 8,856 zeros.
    assert_eq!(sparse, b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x5d\x66\x80\x62\x97");
    let dense = sketch_of([1]).encode(SketchEncoding::Dense);
    let set: Vec<(usize, u8)> =
        dense.iter().copied().enumerate().filter(|(_, byte)| *byte != 0).collect();
    assert_eq!(&dense[..16], b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80");
    // 7,527 * 6 bits are 5,645 bytes and two bits.
    assert_eq!(set[5..], [(16 + 5_645, 1 << 2)]);
}

#[test]
fn estimates_are_within_error_bound() {
    for count in [0, 1, 2, 10, 100, 1_000, 10_000, 100_000] {
        let estimate = sketch_of(0..count).estimate() as f64;
        let error = (estimate - f64::from(count)).abs();
        assert!(error <= (0.025 * f64::from(count)).ceil(), "{count}: {estimate}");
    }
}

#[test]
fn corrupt_sketch_is_distinguished_from_other_strings() {
    let mut string = sketch_of(0..100).encode(SketchEncoding::Sparse);
    string.pop();
    assert_eq!(HllSketch::parse(&string).unwrap_err(), SketchError::Corrupted);
    assert_eq!(
        HllSketch::parse(b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\0\x40").unwrap_err(),
        SketchError::Corrupted
    );
    assert_eq!(HllSketch::parse(b"text").unwrap_err(), SketchError::NotASketch);
}

/// One replica's keys.
#[derive(Clone)]
struct Replica {
    node: u16,
    now: UnixMs,
    keys: HashMap<Vec<u8>, Entry>,
}

impl KeyReader for Replica {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        self.keys.get(key)?.view(self.now)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.keys.get(key).cloned()
    }

    fn token_signer(&self) -> TokenSigner {
        TokenSigner::new(HashSeed(11))
    }
}

impl Replica {
    fn new(node: u16) -> Replica {
        Replica { node, now: UnixMs(1_000_000), keys: HashMap::new() }
    }

    /// Runs a space-separated command line and applies its mutations.
    fn execute(&mut self, words: &str) -> String {
        let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
        let handler: CommandFn = match words.split(' ').next().expect("a name") {
            "PFADD" => pfadd,
            "PFCOUNT" => pfcount,
            "PFMERGE" => pfmerge,
            "SET" => string::set,
            "COPY" => key::copy,
            "RENAME" => key::rename,
            name => panic!("no {name}"),
        };
        let (reply, changes) = invoke(self, self.now, Protocol::Resp2, handler, &args);
        for (key, change) in changes {
            let entry = self.keys.entry(key.to_vec()).or_default();
            let dot =
                Dot::new(entry.hlc_max().next(self.now), Actor::new(NodeId(self.node), Boot(1)));
            entry.apply(&change, dot, self.now).expect("few siblings");
        }
        String::from_utf8(reply).expect("text").trim_end().to_owned()
    }

    fn merge_from(&mut self, other: &Replica) {
        for (key, entry) in &other.keys {
            self.keys.entry(key.clone()).or_default().merge(entry);
        }
    }

    fn siblings(&self, key: &str) -> usize {
        self.keys.get(key.as_bytes()).map_or(0, |entry| entry.values(self.now).len())
    }
}

/// A replica that has merged two concurrent PFADDs and so holds two siblings.
fn replica_with_siblings() -> Replica {
    let (mut left, mut right) = (Replica::new(1), Replica::new(2));
    left.execute("PFADD k a b");
    right.execute("PFADD k b c");
    left.merge_from(&right);
    assert_eq!(left.siblings("k"), 2);
    left
}

#[test]
fn sibling_sketches_count_as_union_and_merge_on_write() {
    let mut node = replica_with_siblings();
    assert_eq!(node.execute("PFCOUNT k"), ":3");
    assert_eq!(node.siblings("k"), 2, "PFCOUNT must not write");
    assert_eq!(node.execute("PFADD k a"), ":0", "nothing new");
    assert_eq!((node.siblings("k"), node.execute("PFCOUNT k")), (1, ":3".to_owned()));
    let mut node = replica_with_siblings();
    assert_eq!(node.execute("PFADD k d"), ":1");
    assert_eq!((node.siblings("k"), node.execute("PFCOUNT k")), (1, ":4".to_owned()));
    let mut node = replica_with_siblings();
    assert_eq!(node.execute("PFMERGE k"), "+OK");
    assert_eq!((node.siblings("k"), node.execute("PFCOUNT k")), (1, ":3".to_owned()));
    let mut node = replica_with_siblings();
    assert_eq!(node.execute("PFMERGE other k"), "+OK");
    assert_eq!(
        (node.execute("PFCOUNT other"), node.execute("PFCOUNT other k")),
        (":3".into(), ":3".into())
    );
}

#[test]
fn copy_rename_and_dump_include_all_siblings() {
    let mut node = replica_with_siblings();
    node.execute("COPY k copied");
    node.execute("RENAME k moved");
    assert_eq!(
        (node.execute("PFCOUNT copied"), node.execute("PFCOUNT moved")),
        (":3".into(), ":3".into())
    );
    assert_eq!(node.execute("PFCOUNT k"), ":0");
    let node = replica_with_siblings();
    let request: [&[u8]; 2] = [b"DUMP", b"k"];
    let (payload, _) = invoke(&node, node.now, Protocol::Resp2, dump::dump_key, &request);
    let start = payload.iter().position(|&byte| byte == b'\n').expect("a length") + 1;
    let restore: [&[u8]; 4] = [b"RESTORE", b"r", b"0", &payload[start..payload.len() - 2]];
    let (_, changes) = invoke(&node, node.now, Protocol::Resp2, dump::restore, &restore);
    let [(_, Mutation::Put { value, .. })] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!(decode(value).estimate(), 3);
}

#[test]
fn non_sketch_sibling_is_ignored_unless_visible() {
    let (mut left, mut right) = (Replica::new(1), Replica::new(2));
    left.execute("SET k text");
    right.now.0 += 1;
    right.execute("PFADD k a");
    left.merge_from(&right);
    right.now.0 += 1;
    assert_eq!((left.siblings("k"), left.execute("PFCOUNT k")), (2, ":1".to_owned()));
    let mut shown = Replica::new(3);
    shown.now.0 += 9;
    shown.execute("SET k text");
    left.merge_from(&shown);
    let error = "-WRONGTYPE Key is not a valid HyperLogLog string value.";
    assert_eq!(
        (left.execute("PFCOUNT k"), left.execute("PFADD k a")),
        (error.into(), error.into())
    );
}

#[test]
fn no_op_commands_do_not_write() {
    let mut node = Replica::new(1);
    node.execute("PFADD k a b");
    node.execute("PFADD part a");
    for line in ["PFADD k a", "PFADD k", "PFCOUNT k", "PFMERGE k part", "PFMERGE k none"] {
        let before = node.keys.clone();
        node.execute(line);
        assert_eq!(node.keys, before, "{line}");
    }
    let request: [&[u8]; 3] = [b"PFADD", b"k", b"c"];
    let (_, changes) = invoke(&node, node.now, Protocol::Resp2, pfadd, &request);
    assert!(matches!(changes[..], [(b"k", Mutation::Put { expire: Expire::Keep, .. })]));
}

/// One step of a random history.
#[derive(Clone, Debug)]
enum HistoryStep {
    Add { node: usize, key: usize, first: u16, count: u8 },
    Merge { node: usize, from: usize, to: usize },
    Sync { node: usize, from: usize },
}

fn any_step() -> impl Strategy<Value = HistoryStep> {
    let node = || 0..3usize;
    let key = || 0..2usize;
    prop_oneof![
        4 => (node(), key(), 0..2_000u16, 1..40u8)
            .prop_map(|(node, key, first, count)| HistoryStep::Add { node, key, first, count }),
        1 => (node(), key(), key()).prop_map(|(node, from, to)| HistoryStep::Merge { node, from, to }),
        2 => (node(), node()).prop_map(|(node, from)| HistoryStep::Sync { node, from }),
    ]
}

proptest! {
    /// Property: once the replicas have merged, each counts exactly the elements that were added on
    /// any of them.
    #[test]
    fn no_element_is_ever_lost(steps in prop::collection::vec(any_step(), 1..40)) {
        let mut nodes = [1, 2, 3].map(Replica::new);
        // The elements that each node has observed in each key.
        let mut known = vec![vec![BTreeSet::<u32>::new(); 2]; 3];
        for step in steps {
            match step {
                HistoryStep::Add { node, key, first, count } => {
                    let elements = u32::from(first)..u32::from(first) + u32::from(count);
                    let words: Vec<String> = elements.clone().map(|n| n.to_string()).collect();
                    nodes[node].execute(&format!("PFADD k{key} {}", words.join(" ")));
                    known[node][key].extend(elements);
                }
                HistoryStep::Merge { node, from, to } => {
                    nodes[node].execute(&format!("PFMERGE k{to} k{from}"));
                    let more = known[node][from].clone();
                    known[node][to].extend(more);
                }
                HistoryStep::Sync { node, from } => {
                    let other = nodes[from].clone();
                    nodes[node].merge_from(&other);
                    let more = known[from].clone();
                    known[node].iter_mut().zip(more).for_each(|(keys, more)| keys.extend(more));
                }
            }
            for (node, known) in nodes.iter_mut().zip(&known) {
                for (key, elements) in known.iter().enumerate() {
                    let estimate = sketch_of(elements.iter().copied()).estimate();
                    prop_assert_eq!(node.execute(&format!("PFCOUNT k{key}")), format!(":{estimate}"));
                }
            }
        }
    }
}
