//! Tests of exchanges between two model replicas, over encoded messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::time::Hlc;

use super::*;
use crate::key_list::KeyDigest;
use crate::merkle::{BucketSet, fold};
use crate::range_sync::RangeSyncMessage;

/// A key's version, and whether it is a removal. The merge is the greater one.
type ModelEntry = (u64, bool);

/// A model replica: key hash → entry.
#[derive(Clone, Default, PartialEq, Debug)]
struct Replica {
    entries: BTreeMap<u64, ModelEntry>,
}

fn digest(scope: ExchangeScope, key: u64, (version, removed): ModelEntry) -> Digest {
    if removed && !scope.compares_states() {
        return Digest::NONE;
    }
    HashSeed(1).digest(&[key.to_le_bytes(), version.to_le_bytes(), [removed as u8; 8]].concat())
}

impl Replica {
    fn merge(&mut self, key: u64, held: ModelEntry) {
        let kept = self.entries.entry(key).or_insert(held);
        *kept = held.max(*kept);
    }

    fn merged(&self, other: &Replica) -> Replica {
        let mut merged = self.clone();
        other.entries.iter().for_each(|(key, held)| merged.merge(*key, *held));
        merged
    }

    fn tree(&self, scope: ExchangeScope) -> MerkleTree {
        let mut tree = MerkleTree::new();
        self.entries.iter().for_each(|(key, held)| tree.add(*key, digest(scope, *key, *held)));
        tree
    }

    fn list(&self, scope: ExchangeScope, span: KeySpan, limit: usize) -> KeyList {
        let key = |(key, held): (&u64, &ModelEntry)| KeyDigest {
            hash: *key,
            digest: fold(digest(scope, *key, *held)),
            hlc: Hlc(if scope == ExchangeScope::DryRun { held.0 } else { 0 }),
        };
        let mut found: Vec<_> = self.entries.iter().map(key).collect();
        found.retain(|key| span.contains(key.hash));
        let large = self.entries.keys().copied().filter(|key| key >> 50 & 1 == 1).collect();
        KeyList::new(span, found, limit).with_large(large)
    }

    fn digest(&self, scope: ExchangeScope, key: u64) -> Digest {
        self.entries.get(&key).map_or(Digest::NONE, |held| digest(scope, key, *held))
    }

    /// Hashes in which the two differ.
    fn differing(&self, other: &Replica, scope: ExchangeScope) -> BTreeSet<u64> {
        let all = self.entries.keys().chain(other.entries.keys());
        all.filter(|&&key| self.digest(scope, key) != other.digest(scope, key)).copied().collect()
    }
}

/// The GC watermark of every responder.
const WATERMARK: Hlc = Hlc(77);

enum Frame {
    Message(Vec<u8>),
    Put(u64, ModelEntry),
}

/// One side: its replica and its outgoing frames.
struct Side<'a> {
    replica: &'a mut Replica,
    limit: usize,
    shipped: BTreeSet<u64>,
    wire: VecDeque<Frame>,
    /// Whether it received the final message.
    saw_finish: bool,
}

impl Side<'_> {
    fn send(&mut self, message: &Message) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.wire.push_back(Frame::Message(bytes));
    }

    fn ship(&mut self, hashes: &[u64]) {
        for &hash in hashes {
            if let Some(held) = self.replica.entries.get(&hash) {
                self.shipped.insert(hash);
                self.wire.push_back(Frame::Put(hash, *held));
            }
        }
    }

    fn respond(&mut self, message: &Message) {
        if let ExchangeBody::RangeSync(hash, word) = &message.body {
            assert_eq!(*word, RangeSyncMessage::RequestAll);
            self.ship(&[*hash]);
            let body = ExchangeBody::RangeSync(*hash, RangeSyncMessage::Sent);
            return self.send(&Message { body, ..*message });
        }
        let mut out = Vec::new();
        match responder_input(message) {
            ResponderInput::Tree(scope) => {
                respond_to_root(message, &self.replica.tree(scope), WATERMARK.into(), &mut out)
            }
            ResponderInput::Keys(scope, span) => {
                respond_to_keys(
                    message,
                    &self.replica.list(scope, span, self.limit).with_watermark(WATERMARK.into()),
                    true,
                    &mut out,
                );
            }
            ResponderInput::Finished => self.saw_finish = true,
            ResponderInput::Nothing => panic!("an initiator sends only requests"),
        }
        for effect in out {
            match effect {
                Effect::Send(message) => self.send(&message),
                Effect::SendEntries(hashes) => self.ship(&hashes),
                _ => panic!("unexpected effect from a responder"),
            }
        }
    }

    fn apply_effects(
        &mut self,
        exchange: &mut Exchange,
        effects: Vec<Effect>,
    ) -> Option<ExchangeOutcome> {
        let mut effects = VecDeque::from(effects);
        let mut done = None;
        while let Some(effect) = effects.pop_front() {
            let mut more = Vec::new();
            match effect {
                Effect::Send(message) => self.send(&message),
                Effect::ListKeys { scope, span } => {
                    exchange.on_keys(self.replica.list(scope, span, self.limit), &mut more);
                }
                Effect::SendEntries(hashes) => {
                    self.ship(&hashes);
                    exchange.on_entries_sent(&mut more);
                }
                // Treats both copies as large in name only, and sends them whole.
                Effect::SyncRanges(hash) => {
                    self.ship(&[hash]);
                    let body = ExchangeBody::RangeSync(hash, RangeSyncMessage::RequestAll);
                    self.send(&Message { exchange: exchange.number(), body });
                }
                Effect::Done(outcome) => done = Some(outcome),
                Effect::Aborted => panic!("nothing was lost"),
            }
            effects.extend(more);
        }
        done
    }
}

struct RunResult {
    outcome: ExchangeOutcome,
    shipped: [BTreeSet<u64>; 2],
    messages: usize,
}

/// Runs an exchange to its end.
fn run(
    ours: &mut Replica,
    theirs: &mut Replica,
    scope: ExchangeScope,
    limits: (usize, usize),
) -> RunResult {
    let side = |replica, limit| Side {
        replica,
        limit,
        shipped: BTreeSet::new(),
        wire: VecDeque::new(),
        saw_finish: false,
    };
    let (mut us, mut them) = (side(ours, limits.0), side(theirs, limits.1));
    let mut out = Vec::new();
    let mut exchange = Exchange::start(9, scope, &us.replica.tree(scope), &mut out);
    let mut done = us.apply_effects(&mut exchange, out);
    let mut messages = 0;
    loop {
        while let Some(frame) = us.wire.pop_front() {
            match frame {
                Frame::Message(bytes) => {
                    let message = Message::decode(&bytes).unwrap();
                    assert!(message.is_request());
                    messages += 1;
                    them.respond(&message);
                }
                Frame::Put(key, held) => them.replica.merge(key, held),
            }
        }
        if let Some(outcome) = done {
            assert!(exchange.is_finished() && them.wire.is_empty());
            let watermark = if scope.compares_states() { WATERMARK } else { Hlc::ZERO };
            assert_eq!(
                outcome.min_watermark.common(),
                watermark,
                "a full exchange always reports the watermark"
            );
            assert_eq!(them.saw_finish, outcome.buckets > 0 && scope != ExchangeScope::DryRun);
            return RunResult { outcome, shipped: [us.shipped, them.shipped], messages };
        }
        while let Some(frame) = them.wire.pop_front() {
            match frame {
                Frame::Message(bytes) => {
                    let message = Message::decode(&bytes).unwrap();
                    assert!(!message.is_request());
                    let mut out = Vec::new();
                    if matches!(message.body, ExchangeBody::RangeSync(_, RangeSyncMessage::Sent)) {
                        exchange.on_entries_sent(&mut out);
                    }
                    exchange.on_message(&message, &us.replica.tree(scope), &mut out);
                    done = us.apply_effects(&mut exchange, out).or(done);
                }
                Frame::Put(key, held) => us.replica.merge(key, held),
            }
        }
    }
}

/// Each side sent exactly the differing entries that it had before.
fn check_shipped(result: &RunResult, sides: [&Replica; 2], differing: &BTreeSet<u64>) {
    for (shipped, side) in result.shipped.iter().zip(sides) {
        let held = |key: &&u64| side.entries.contains_key(*key);
        assert_eq!(*shipped, differing.iter().filter(held).copied().collect());
    }
}

fn replica() -> impl Strategy<Value = Replica> {
    let key = (0u64..5, 0u64..5).prop_map(|(bucket, key)| bucket << 56 | key << 50);
    let held = (1u64..5, prop::bool::weighted(0.3));
    prop::collection::vec((key, held), 0..16).prop_map(|all| {
        let mut replica = Replica::default();
        all.into_iter().for_each(|(key, held)| replica.merge(key, held));
        replica
    })
}

fn limits() -> impl Strategy<Value = (usize, usize)> {
    (1usize..6, 1usize..6)
}

proptest! {
    #[test]
    fn both_sides_converge_to_the_merge(a in replica(), b in replica(), limits in limits()) {
        let merged = a.merged(&b);
        let differing = a.differing(&b, ExchangeScope::Live);
        let (mut x, mut y) = (a.clone(), b.clone());
        let result = run(&mut x, &mut y, ExchangeScope::Live, limits);
        prop_assert_eq!(x.tree(ExchangeScope::Live), merged.tree(ExchangeScope::Live));
        prop_assert_eq!(y.tree(ExchangeScope::Live), merged.tree(ExchangeScope::Live));
        prop_assert_eq!(result.outcome.divergence.keys as usize, differing.len());
        for key in &differing {
            // Removals came along where the key was alive on the other side.
            prop_assert_eq!(x.entries.get(key), merged.entries.get(key));
            prop_assert_eq!(y.entries.get(key), merged.entries.get(key));
        }
        check_shipped(&result, [&a, &b], &differing);
    }

    #[test]
    fn full_exchange_sends_all_removals_and_only_differences(
        a in replica(), b in replica(), limits in limits(),
    ) {
        let merged = a.merged(&b);
        let differing = a.differing(&b, ExchangeScope::Full);
        let (mut x, mut y) = (a.clone(), b.clone());
        let result = run(&mut x, &mut y, ExchangeScope::Full, limits);
        prop_assert_eq!((&x, &y), (&merged, &merged));
        prop_assert_eq!(result.outcome.divergence.keys as usize, differing.len());
        check_shipped(&result, [&a, &b], &differing);
    }

    #[test]
    fn dry_run_counts_differences_and_changes_nothing(a in replica(), b in replica(), limits in limits()) {
        let differing = a.differing(&b, ExchangeScope::Live);
        let (mut x, mut y) = (a.clone(), b.clone());
        let result = run(&mut x, &mut y, ExchangeScope::DryRun, limits);
        prop_assert_eq!((&x, &y), (&a, &b));
        prop_assert!(result.shipped.iter().all(BTreeSet::is_empty));
        let divergence = result.outcome.divergence;
        prop_assert_eq!(divergence.keys as usize, differing.len());
        let version = |replica: &Replica, key| replica.entries.get(key).map_or(0, |held| held.0);
        let oldest = |one: &Replica, other: &Replica| {
            let lacked = differing.iter().filter(|key| version(one, key) <= version(other, key));
            lacked.map(|key| Hlc(version(other, key))).min()
        };
        prop_assert_eq!(divergence.initiator, oldest(&a, &b));
        prop_assert_eq!(divergence.responder, oldest(&b, &a));
    }

    /// A peer's messages are untrusted input.
    #[test]
    fn arbitrary_responses_cause_no_panic_or_hang(
        a in replica(), responses in prop::collection::vec((0u8..5, any::<u64>()), 0..30),
    ) {
        let tree = a.tree(ExchangeScope::Live);
        let mut out = Vec::new();
        let mut exchange = Exchange::start(9, ExchangeScope::Live, &tree, &mut out);
        for (kind, word) in responses {
            let body = match kind {
                0 => ExchangeBody::Same,
                1 => ExchangeBody::Buckets(Box::new([word; 256])),
                2 => ExchangeBody::Differ { upto: word, hashes: vec![word] },
                3 => ExchangeBody::Busy,
                _ => ExchangeBody::DryRunResult { upto: word, divergence: Divergence::default() },
            };
            out.clear();
            exchange.on_message(&Message { exchange: 9, body }, &tree, &mut out);
            for effect in std::mem::take(&mut out) {
                match effect {
                    Effect::ListKeys { scope, span } => exchange.on_keys(a.list(scope, span, 2), &mut out),
                    Effect::SendEntries(_) | Effect::SyncRanges(_) => {
                        exchange.on_entries_sent(&mut out);
                    }
                    _ => {}
                }
            }
        }
    }
}

#[test]
fn equal_replicas_need_one_message() {
    let mut a = Replica::default();
    (0..100u64).for_each(|key| a.merge(key << 55, (1, false)));
    for scope in [ExchangeScope::Live, ExchangeScope::Full, ExchangeScope::DryRun] {
        let result = run(&mut a.clone(), &mut a.clone(), scope, (9, 9));
        let ExchangeOutcome { min_watermark: watermark, max_watermark, .. } =
            result.outcome.clone();
        let same = ExchangeOutcome {
            min_watermark: watermark,
            max_watermark,
            ..ExchangeOutcome::default()
        };
        assert_eq!((result.messages, result.outcome), (1, same));
    }
}

#[test]
fn empty_replica_is_filled_page_by_page() {
    let mut a = Replica::default();
    (0..1000u64).for_each(|key| a.merge(key << 54, (1, key % 3 == 0)));
    for scope in [ExchangeScope::Live, ExchangeScope::Full] {
        let (mut empty, mut full) = (Replica::default(), a.clone());
        let result = run(&mut empty, &mut full, scope, (50, 50));
        assert_eq!(empty.tree(scope), a.tree(scope));
        assert!((10..30).contains(&result.messages), "{}", result.messages);
        let (mut empty, mut full) = (Replica::default(), a.clone());
        let result = run(&mut full, &mut empty, scope, (50, 50));
        assert_eq!(empty.tree(scope), a.tree(scope));
        assert!((10..30).contains(&result.messages), "{}", result.messages);
    }
}

#[test]
fn late_double_and_foreign_messages_change_nothing() {
    let tree = MerkleTree::new();
    let mut out = Vec::new();
    let mut exchange = Exchange::start(2, ExchangeScope::Live, &tree, &mut out);
    out.clear();
    let message_of = |number, body| Message { exchange: number, body };
    let differ = || ExchangeBody::Differ { upto: 0, hashes: vec![0] };
    exchange.on_message(&message_of(1, ExchangeBody::Same), &tree, &mut out);
    exchange.on_message(&message_of(2, differ()), &tree, &mut out);
    exchange.on_keys(KeyList::new(KeySpan::whole(BucketSet::ALL), Vec::new(), 1), &mut out);
    exchange.on_entries_sent(&mut out);
    assert!(out.is_empty() && !exchange.is_finished());
    exchange.on_message(&message_of(2, ExchangeBody::Same), &tree, &mut out);
    exchange.on_message(&message_of(2, ExchangeBody::Same), &tree, &mut out);
    exchange.on_link_lost(&mut out);
    assert_eq!(out, [Effect::Done(ExchangeOutcome::default())]);
    respond_to_root(&message_of(2, differ()), &tree, Watermark::NONE, &mut out);
    assert_eq!(responder_input(&message_of(2, differ())), ResponderInput::Nothing);
    assert_eq!(out.len(), 1);
}

#[test]
fn response_for_another_page_is_ignored() {
    let mut out = Vec::new();
    let mut tree = MerkleTree::new();
    tree.add(5 << 56, Digest(1));
    let mut exchange = Exchange::start(2, ExchangeScope::Live, &tree, &mut out);
    let message_of = |body| Message { exchange: 2, body };
    exchange.on_message(
        &message_of(ExchangeBody::Buckets(MerkleTree::new().sums())),
        &tree,
        &mut out,
    );
    let Some(&Effect::ListKeys { span, .. }) = out.last() else { panic!("{out:?}") };
    let piece = KeySpan { upto: 5 << 56, ..span };
    exchange.on_keys(KeyList::new(piece, Vec::new(), 9), &mut out);
    out.clear();
    exchange.on_message(
        &message_of(ExchangeBody::Differ { upto: (5 << 56) + 1, hashes: vec![] }),
        &tree,
        &mut out,
    );
    exchange.on_message(
        &message_of(ExchangeBody::DryRunResult {
            upto: 5 << 56,
            divergence: Divergence::default(),
        }),
        &tree,
        &mut out,
    );
    assert!(out.is_empty());
    exchange.on_message(
        &message_of(ExchangeBody::Differ { upto: 5 << 56, hashes: vec![] }),
        &tree,
        &mut out,
    );
    let rest = KeySpan { from: (5 << 56) + 1, ..span };
    assert_eq!(out, [Effect::ListKeys { scope: ExchangeScope::Live, span: rest }]);
}

#[test]
fn responder_gets_finish_even_if_trees_converged() {
    let (mut out, tree) = (Vec::new(), MerkleTree::new());
    let mut exchange = Exchange::start(2, ExchangeScope::Live, &tree, &mut out);
    out.clear();
    let body = ExchangeBody::Buckets(tree.sums());
    exchange.on_message(&Message { exchange: 2, body }, &tree, &mut out);
    let over = Message { exchange: 2, body: ExchangeBody::Finished };
    assert_eq!(out, [Effect::Send(over), Effect::Done(ExchangeOutcome::default())]);
}

#[test]
fn busy_response_aborts_exchange() {
    let mut out = Vec::new();
    let mut exchange = Exchange::start(2, ExchangeScope::Live, &MerkleTree::new(), &mut out);
    out.clear();
    let busy = Message { exchange: 2, body: ExchangeBody::Busy };
    exchange.on_message(&busy, &MerkleTree::new(), &mut out);
    exchange.on_message(&busy, &MerkleTree::new(), &mut out);
    assert_eq!(out, [Effect::Aborted]);
}

#[test]
fn link_loss_aborts_exchange_once() {
    let mut out = Vec::new();
    let mut exchange = Exchange::start(2, ExchangeScope::Full, &MerkleTree::new(), &mut out);
    exchange.on_link_lost(&mut out);
    exchange.on_deadline(&mut out);
    assert_eq!(out.len(), 2);
    assert_eq!(out[1], Effect::Aborted);
}
