//! Scenario tests of siblings and of client writes that carry a causal context.

use std::borrow::Cow;

use kvorum_base::limits::SIBLINGS_MAX;
use kvorum_base::time::UnixMs;
use kvorum_causality::context::CausalContext;

use super::entry::{NOW, apply, dot, entry, merged, reachable_states, set};
use crate::apply::ApplyError;
use crate::entry::Entry;
use crate::mutation::{Amount, ContextWrite, Edit, Expire, Mutation};
use crate::view::{ValueKind, ViewValue};

/// A write by a client that has seen `context`.
fn context_write(context: &CausalContext, put: Option<(&str, Expire)>) -> Mutation<'static> {
    let put = put.map(|(value, expire)| (Cow::Owned(value.as_bytes().to_vec()), expire));
    Mutation::WithContext(Box::new(ContextWrite {
        context: context.clone(),
        put,
        is_document: false,
    }))
}

fn values(entry: &Entry) -> Vec<String> {
    let text = |body: &ViewValue<'_>| String::from_utf8_lossy(&body.string()).into_owned();
    entry.values(NOW).iter().map(text).collect()
}

#[test]
fn context_write_removes_only_seen_values() {
    let mut both = entry(&[(set("old"), dot(1, 1))]);
    let token = both.context().clone();
    both = merged(&both, &entry(&[(set("unseen"), dot(1, 2))]));
    apply(&mut both, &context_write(&token, Some(("new", Expire::At(UnixMs(9_000))))), dot(5, 3));
    assert_eq!(values(&both), ["unseen", "new"]);
    assert_eq!(both.view(NOW).unwrap().expire_at, Some(UnixMs(9_000)));
    apply(&mut both, &context_write(&token, None), dot(6, 3));
    assert_eq!(values(&both), ["unseen", "new"]);
    let all = both.context().clone();
    apply(&mut both, &context_write(&all, None), dot(7, 3));
    assert!(both.is_tombstone());
}

#[test]
fn two_writes_with_same_token_on_one_node_are_siblings() {
    let mut cart = entry(&[(set("A"), dot(1, 1))]);
    let token = cart.context().clone();
    apply(&mut cart, &context_write(&token, Some(("Aa", Expire::Clear))), dot(2, 1));
    apply(&mut cart, &context_write(&token, Some(("AA", Expire::Clear))), dot(3, 1));
    assert_eq!(values(&cart), ["Aa", "AA"]);
    assert_eq!(cart.context().to_string(), "D([n1,3])");
    let all = cart.context().clone();
    apply(&mut cart, &context_write(&all, Some(("Aaa", Expire::Clear))), dot(4, 2));
    assert_eq!(values(&cart), ["Aaa"]);
    assert_eq!(cart.context().to_string(), "D([n1,3],[n2,1])");
}

#[test]
fn value_seen_on_other_replica_is_not_resurrected() {
    let one = entry(&[(set("seen at n1"), dot(5, 1))]);
    let mut other = entry(&[(set("at n2"), dot(1, 2))]);
    apply(&mut other, &context_write(one.context(), Some(("new", Expire::Clear))), dot(6, 2));
    assert_eq!(values(&merged(&other, &one)), ["at n2", "new"]);
    let mut gone = Entry::new();
    apply(&mut gone, &context_write(one.context(), None), dot(6, 2));
    assert!(merged(&gone, &one).is_tombstone());
}

#[test]
fn counter_with_unseen_increment_survives() {
    let mut counter = entry(&[(set("100"), dot(1, 1))]);
    let token = counter.context().clone();
    let reset = context_write(&token, Some(("0", Expire::Clear)));
    apply(&mut counter, &Mutation::Increment(Amount::Int(1)), dot(2, 1));
    let all = counter.context().clone();
    apply(&mut counter, &reset, dot(3, 1));
    assert_eq!(values(&counter), ["101", "0"]);
    apply(&mut counter, &context_write(&all, None), dot(4, 1));
    assert_eq!(values(&counter), ["0"]);
}

#[test]
fn zero_bases_do_not_conflict() {
    let from_zero = |amount, dot| entry(&[(Mutation::Increment(Amount::Int(amount)), dot)]);
    let mut all = merged(&from_zero(1, dot(2, 1)), &from_zero(2, dot(3, 2)));
    assert_eq!(values(&all), ["3"]);
    all = merged(&all, &entry(&[(set("100"), dot(1, 3))]));
    assert_eq!(values(&all), ["103"]);
    all = merged(&all, &entry(&[(set("word"), dot(1, 4))]));
    assert_eq!(values(&all), ["100", "word", "3"]);
    all = merged(&all, &entry(&[(set("last"), dot(9, 5))]));
    assert_eq!(values(&all), ["100", "word", "3", "last"]);
    all = merged(&all, &entry(&[(set("7"), dot(10, 6))]));
    assert_eq!(values(&all), ["100", "word", "last", "10"]);
}

#[test]
fn last_sibling_is_visible_value() {
    for seed in 0..200 {
        for state in reachable_states(seed).into_iter().map(|state| state.without_expired(NOW)) {
            let last = state.values(NOW).last().map(|body| body.string().into_owned());
            assert_eq!(last, state.view(NOW).map(|view| view.string().unwrap().into_owned()));
            assert_eq!(state.kinds(NOW).last().copied(), state.view(NOW).map(|view| view.kind));
        }
    }
}

#[test]
fn type_conflict_exposes_both_types() {
    let string = entry(&[(set("s"), dot(1, 1))]);
    let edit = Mutation::edit(ValueKind::Hash, [Edit::field(&b"f"[..], &b"v"[..])]);
    let hash = entry(&[(edit, dot(2, 2))]);
    let clash = merged(&string, &hash);
    assert_eq!(clash.kinds(NOW), [ValueKind::String, ValueKind::Hash]);
    assert_eq!((clash.values(NOW).len(), clash.collection_views(NOW).len()), (1, 1));
    assert_eq!(clash.view(NOW).unwrap().kind, ValueKind::Hash);
    // The next write of either type has seen both.
    let mut set_over = clash.clone();
    apply(&mut set_over, &set("s2"), dot(9, 1));
    assert_eq!(set_over.kinds(NOW), [ValueKind::String]);
}

#[test]
fn siblings_are_capped_and_nothing_is_dropped() {
    let blind = context_write(&CausalContext::new(), Some(("v", Expire::Clear)));
    let mut many = Entry::new();
    for hlc in 1..=SIBLINGS_MAX as u64 {
        apply(&mut many, &blind, dot(hlc, 1));
    }
    let before = many.clone();
    let refused = many.apply(&blind, dot(99, 1), NOW);
    assert_eq!(refused, Err(ApplyError::TooManySiblings));
    assert_eq!(many, before);
    let all = many.context().clone();
    apply(&mut many, &context_write(&all, Some(("one", Expire::Clear))), dot(99, 1));
    assert_eq!(values(&many), ["one"]);
}
