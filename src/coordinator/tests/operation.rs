//! Tests of quorum operations, response by response.

use kvorum_base::hash::Digest;
use kvorum_base::id::{Actor, NodeId};
use kvorum_base::time::{Dot, Hlc};
use kvorum_causality::context::CausalContext;
use kvorum_causality::summary::{EntrySummary, ObservedEntry};

use crate::context_check::RETRIES_MAX;
use crate::operation::{Effect, KeySnapshots, QuorumOperation, ReplicaRequest, ReplicaResponse};
use crate::quorum::{Quorum, QuorumOverride};
use crate::quorum_round::Revision;
use crate::sloppy_quorum::{Fallback, Fallbacks, QuorumPlan};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const FIRST: Option<Revision> = Some(Revision(0));
const SECOND: Option<Revision> = Some(Revision(1));

fn plan(n: u8, r: u8, w: u8) -> QuorumPlan {
    let effective = Quorum::new(n, r, w).unwrap().effective(QuorumOverride::default(), n.into());
    QuorumPlan::replicas_only(effective.unwrap(), w)
}

/// Small entries with these digests.
fn small(digests: &[u128]) -> KeySnapshots {
    digests.iter().map(|&digest| ObservedEntry { digest: Digest(digest), summary: None }).collect()
}

/// The summary after `writes` writes by one coordinator.
fn summary(writes: u64) -> EntrySummary {
    let context = CausalContext::up_to(Dot::new(Hlc(writes), Actor(1)), 1);
    EntrySummary { digest: Digest(writes.into()), context, oldest_version: None }
}

fn large(writes: u64) -> KeySnapshots {
    let known = summary(writes);
    KeySnapshots::from_iter([ObservedEntry {
        digest: known.digest,
        summary: Some(Box::new(known)),
    }])
}

fn request(to: NodeId, key_index: u32, revision: Option<Revision>) -> ReplicaRequest {
    ReplicaRequest { to, key_index, revision, retries: 0 }
}

fn check(to: NodeId, key: u32) -> Effect {
    delayed_check(request(to, key, None), 0)
}

fn delayed_check(request: ReplicaRequest, delay_ms: u64) -> Effect {
    Effect::Check { request, fetch_full: false, delay_ms }
}

fn begin(writes: bool, plan: &QuorumPlan, seen: KeySnapshots) -> (QuorumOperation, Vec<Effect>) {
    let mut out = Vec::new();
    (QuorumOperation::start(writes, &[A, B], plan, seen, &mut out), out)
}

/// What one call adds to `out`.
fn effects(call: impl FnOnce(&mut Vec<Effect>)) -> Vec<Effect> {
    let mut out = Vec::new();
    call(&mut out);
    out
}

fn respond(
    operation: &mut QuorumOperation,
    request: ReplicaRequest,
    response: ReplicaResponse,
) -> Vec<Effect> {
    effects(|out| operation.on_response(request, response, out))
}

/// A peer sent an entry, and `now` is the state of the keys after the merge.
fn entry_response(theirs: u128, now: &[u128]) -> ReplicaResponse {
    ReplicaResponse::Entry { theirs: Digest(theirs), current: small(now) }
}

#[test]
fn peer_counts_once_it_responded_for_all_keys() {
    let (mut read, out) = begin(false, &plan(3, 2, 2), small(&[7, 8]));
    assert_eq!(out, [check(A, 0), check(A, 1)]);
    assert_eq!(respond(&mut read, request(A, 1, None), ReplicaResponse::Same), []);
    assert_eq!(respond(&mut read, request(A, 0, None), ReplicaResponse::Same), [Effect::Reply]);
}

/// The node runs such reads without an operation as long as the digest matches.
#[test]
fn single_peer_read_finishes_on_matching_digest() {
    let mut digest_reads = Vec::new();
    for (n, r, w) in
        (1..=5).flat_map(|n| (1..=n).flat_map(move |r| (1..=n).map(move |w| (n, r, w))))
    {
        let (mut read, out) = begin(false, &plan(n, r, w), small(&[7]));
        if plan(n, r, w).needs_one_peer() {
            assert_eq!(out, [check(A, 0)]);
            assert_eq!(
                respond(&mut read, request(A, 0, None), ReplicaResponse::Same),
                [Effect::Reply]
            );
            digest_reads.push((n, r, w));
        }
    }
    assert!(
        digest_reads.contains(&(3, 2, 2)) && digest_reads.contains(&(2, 1, 2)),
        "{digest_reads:?}"
    );
}

#[test]
fn read_reruns_when_peer_has_newer_state() {
    let (mut read, _) = begin(false, &plan(3, 2, 2), small(&[7]));
    assert_eq!(respond(&mut read, request(A, 0, None), entry_response(8, &[8])), [Effect::Reread]);
    assert_eq!(effects(|out| read.on_reread(small(&[8]), out)), [Effect::Reply]);
}

#[test]
fn several_keys_are_reread_once_after_the_last_response() {
    let (mut read, _) = begin(false, &plan(3, 2, 2), small(&[7, 7, 7]));
    let merged = ReplicaResponse::Merged { theirs: Digest(8), is_new: false };
    assert_eq!(respond(&mut read, request(A, 0, None), merged.clone()), []);
    assert_eq!(respond(&mut read, request(A, 1, None), merged), []);
    assert_eq!(respond(&mut read, request(A, 2, None), ReplicaResponse::Same), [Effect::Reread]);
    let puts = [0, 1, 2].map(|key| request(A, key, SECOND));
    assert_eq!(effects(|out| read.on_reread(small(&[8, 8, 7]), out)), puts.map(Effect::Put));
    let last = puts.map(|put| respond(&mut read, put, ReplicaResponse::Same));
    assert_eq!(last.concat(), [Effect::Reply]);
}

/// The peer merges a transaction of both keys between its two responses.
#[test]
fn several_keys_are_checked_again_until_the_peer_has_nothing_new() {
    let (mut read, _) = begin(false, &plan(3, 2, 1), small(&[7, 7]));
    let (same, new) =
        (ReplicaResponse::Same, ReplicaResponse::Merged { theirs: Digest(8), is_new: true });
    for (responses, merged) in [([&same, &new], [7, 8]), ([&new, &same], [8, 8])] {
        assert_eq!(respond(&mut read, request(A, 0, None), responses[0].clone()), []);
        assert_eq!(respond(&mut read, request(A, 1, None), responses[1].clone()), [Effect::Reread]);
        assert_eq!(effects(|out| read.on_reread(small(&merged), out)), [check(A, 0), check(A, 1)]);
    }
    assert_eq!(respond(&mut read, request(A, 0, None), same.clone()), []);
    assert_eq!(respond(&mut read, request(A, 1, None), same).first(), Some(&Effect::Reply));
}

#[test]
fn stale_peer_gets_write_back_before_reply() {
    let (mut read, _) = begin(false, &plan(3, 2, 2), small(&[7]));
    let put = request(A, 0, FIRST);
    assert_eq!(
        respond(&mut read, request(A, 0, None), entry_response(6, &[7])),
        [Effect::Put(put)]
    );
    // A response to the earlier check does not confirm the write-back.
    assert_eq!(respond(&mut read, request(A, 0, None), ReplicaResponse::Same), []);
    assert_eq!(respond(&mut read, put, ReplicaResponse::Same), [Effect::Reply]);
}

/// One key grows after another peer has responded for that key but not for the second.
#[test]
fn partial_response_is_stale_after_state_grows() {
    let (mut read, _) = begin(false, &plan(3, 2, 2), small(&[7, 7]));
    assert_eq!(effects(|out| read.on_slow(out)), [check(B, 0), check(B, 1)]);
    assert_eq!(respond(&mut read, request(B, 0, None), ReplicaResponse::Same), []);
    assert_eq!(
        respond(&mut read, request(A, 0, None), entry_response(8, &[8, 7])),
        [Effect::Reread]
    );
    assert_eq!(effects(|out| read.on_reread(small(&[8, 7]), out)), []);
    let puts = [0, 1].map(|key| Effect::Put(request(B, key, SECOND)));
    let mut other = begin(false, &plan(3, 2, 2), small(&[7, 7])).0;
    assert_eq!(respond(&mut read, request(B, 1, None), ReplicaResponse::Same), puts);
    // The same if the peer sends its entry for the second key.
    effects(|out| other.on_slow(out));
    respond(&mut other, request(B, 0, None), ReplicaResponse::Same);
    respond(&mut other, request(A, 0, None), entry_response(8, &[8, 7]));
    effects(|out| other.on_reread(small(&[8, 7]), out));
    assert_eq!(respond(&mut other, request(B, 1, None), entry_response(7, &[8, 7])), puts);
}

#[test]
fn operation_hedges_only_while_a_response_is_pending() {
    let (mut read, _) = begin(false, &plan(3, 2, 2), small(&[7]));
    read.wait_for_predecessor();
    assert_eq!(read.pending_peers().collect::<Vec<_>>(), [A]);
    respond(&mut read, request(A, 0, None), ReplicaResponse::Same);
    assert_eq!((read.pending_peers().count(), effects(|out| read.on_slow(out))), (0, vec![]));
    assert_eq!(effects(|out| read.on_unblocked(None, out)), [Effect::Reply]);
}

#[test]
fn fallbacks_are_checked_last_and_not_repaired() {
    let fallbacks = Fallbacks::from_iter([Fallback { position: 2, node: NodeId(9) }]);
    let mut ask = QuorumPlan { fallbacks, ..plan(3, 1, 1) };
    ask.effective.r = 3;
    let mut out = Vec::new();
    let mut read = QuorumOperation::start(false, &[B, A], &ask, small(&[7]), &mut out);
    assert_eq!(out, [check(B, 0), check(A, 0)]);
    assert_eq!(effects(|out| read.on_disconnected(A, out)), [check(NodeId(9), 0)]);
    respond(&mut read, request(B, 0, None), entry_response(6, &[7]));
    let out = respond(&mut read, request(NodeId(9), 0, None), entry_response(6, &[7]));
    assert_eq!(out, [Effect::Reply, Effect::Put(request(B, 0, FIRST))]);
}

#[test]
fn queued_read_sees_nothing_older_than_its_predecessor() {
    let (mut read, _) = begin(false, &plan(3, 2, 2), small(&[7]));
    read.wait_for_predecessor();
    assert_eq!(respond(&mut read, request(A, 0, None), ReplicaResponse::Same), []);
    assert_eq!(effects(|out| read.on_unblocked(Some(small(&[8])), out)), [Effect::Reread]);
    let put = request(A, 0, SECOND);
    assert_eq!(effects(|out| read.on_reread(small(&[8]), out)), [Effect::Put(put)]);
    assert_eq!(respond(&mut read, put, ReplicaResponse::Same), [Effect::Reply]);
}

#[test]
fn write_keeps_the_snapshot_it_ran_on() {
    let (mut write, _) = begin(true, &plan(3, 2, 2), small(&[7]));
    assert_eq!(respond(&mut write, request(A, 0, None), entry_response(7, &[8])), [Effect::Reread]);
    assert_eq!(effects(|out| write.on_reread(small(&[8]), out)), [Effect::Run]);
    // The write changed nothing, and A lacks part of what it saw.
    let put = request(A, 0, SECOND);
    let out = effects(|out| write.on_executed(Some(small(&[8])), out));
    assert_eq!(out, [Effect::Put(put)]);
    assert_eq!(effects(|out| write.on_slow(out)), [check(B, 0)]);
    assert_eq!(respond(&mut write, request(B, 0, None), entry_response(9, &[9])).len(), 1);
    assert_eq!(write.digest(0), Digest(8));
    assert_eq!(respond(&mut write, put, ReplicaResponse::Same), [Effect::Reply]);
}

#[test]
fn large_entries_are_compared_by_summary() {
    let response = |theirs, here| ReplicaResponse::Summary {
        theirs: summary(theirs),
        local: Some(summary(here)),
    };
    let (mut read, _) = begin(false, &plan(3, 2, 2), large(5));
    let first = request(A, 0, None);
    let retry = ReplicaRequest { retries: 1, ..first };
    assert_eq!(respond(&mut read, first, response(6, 5)), [delayed_check(retry, 0)]);
    let last = ReplicaRequest { retries: RETRIES_MAX, ..first };
    let all = Effect::Check { request: last, fetch_full: true, delay_ms: 0 };
    assert_eq!(respond(&mut read, last, response(6, 5)), [all]);
    // The peer's write has arrived here in the meantime.
    assert_eq!(respond(&mut read, last, response(6, 7)), [Effect::Reread]);
    // A lacks the later write. That one is in flight, so A is only checked.
    let stored = request(A, 0, SECOND);
    assert_eq!(effects(|out| read.on_reread(large(7), out)), [delayed_check(stored, 0)]);
    let late = ReplicaRequest { retries: RETRIES_MAX, ..stored };
    assert_eq!(respond(&mut read, late, response(6, 7)), [Effect::Put(late)]);
    assert_eq!(respond(&mut read, stored, response(8, 7)), [Effect::Reply]);
    assert!(!read.should_merge_entry(&stored) && read.should_merge_entry(&first));
}

#[test]
fn probe_repairs_nothing() {
    let mut out = Vec::new();
    let seen = ObservedEntry { digest: Digest(7), summary: None };
    let mut probe = QuorumOperation::probe(&[A, B], seen, &mut out);
    assert_eq!(out, [check(A, 0), check(B, 0)]);
    assert!(!probe.should_merge_entry(&request(A, 0, None)));
    let response = ReplicaResponse::Summary { theirs: summary(3), local: Some(summary(2)) };
    assert_eq!(respond(&mut probe, request(A, 0, None), response), []);
    assert_eq!(respond(&mut probe, request(B, 0, None), ReplicaResponse::Same), [Effect::Reply]);
    assert_eq!(probe.matching_replicas(), Some(&[B][..]));
}
