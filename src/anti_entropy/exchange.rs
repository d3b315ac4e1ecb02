//! One anti-entropy exchange: two replicas compare their Merkle trees of one vnode and send each
//! other the entries that differ.
//!
//! Invariant: when an exchange is done, each side has been sent every entry that differed when it
//! began (by the digest that its scope compares), provided that the other side had one. A tombstone
//! is in no digest of live values, but it is sent when the key is live on the other side; otherwise
//! the removed value would come back. Entries are merged, so it is harmless to send too much, to
//! send twice, or to abort halfway.
//!
//! ```text
//!   initiator                                   responder (stateless)
//!      │ Root { scope, root } ─────────────────────► │
//!      │ ◄──────────────────────────────────── Same  │   done
//!      │ ◄───────────────────────────────── Buckets  │
//!   ┌► │ Keys of differing buckets, one page ──────► │ compares them with its own
//!   │  │ ◄───────── (Put) its entries that differ    │
//!   │  │ ◄──────────────────── Differ { upto, … }    │
//!   │  │ entries that differ (Put) ────────────────► │
//!   └──┴ the next page, after `upto`                 │
//!      │ Finished ─────────────────────────────────► │   done when no page is left
//! ```
//!
//! **Large collections.** The responder does not send one that both sides have. It lists it
//! (`ExchangeBody::Deferred`) before it reports the differences. The initiator syncs it by ranges
//! after the rest of the page ([`Effect::SyncRanges`], see `parts`).
//!
//! The entries themselves are sent as ordinary `Put` frames with their own flow control. The driver
//! sends each message after the entries that were requested before it (Dynamo §4.7).
//!
//! **Pages.** A key list has at most [`KEYS_MAX`] keys. The initiator's list ends at that limit;
//! the responder compares as far as both lists reach, and reports how far that is. So each side
//! holds one list at a time, however large a bucket is and whichever side has more keys.
//!
//! **GC watermarks.** A side keeps no tombstones below its vnode's watermark. It therefore reports
//! the differing keys for which it has no entry (`ExchangeBody::Collected`), and the other side
//! drops its values of them up to the watermark. The entries that it sends carry the watermark too.
//! A recovering node always gets the watermark of the replica that restores it, because it must
//! adopt it, and every initiator adopts author watermarks. See [`super::gc_watermark`].
//!
//! **Full scope.** A node that may have lost acknowledged writes may also have lost *removals*,
//! which no digest of live values shows. If it then formed a quorum with a replica that missed the
//! removal, a read would return deleted data. So a recovering node compares state digests: roots,
//! buckets and keys cover everything stored, including causal history. Both sides compute these
//! trees on demand.
//!
//! **Dry-run scope.** No entries are sent. The keys carry timestamps that show which side is
//! behind.
//!
//! **Concurrent exchanges.** If both sides started on the same vnode, everything would be sent
//! twice. One side's driver responds [`ExchangeBody::Busy`], and the other exchange serves both:
//! when the responder receives `ExchangeBody::Finished`, it has been sent everything that differed
//! when it answered the root.
//!
//! Every message carries the initiator's exchange number, so that a response to an aborted exchange
//! is not mistaken for one to the next.

use kvorum_base::time::Hlc;
use kvorum_causality::watermark::Watermark;

use super::key_list::{KEYS_MAX, KeyDigest, KeyList, KeySpan};
use super::merkle::MerkleTree;
use super::message::{Divergence, ExchangeBody, ExchangeScope, Message};

const _: () = assert!(KEYS_MAX <= 1 << 16, "a key list must fit in a frame with other messages");

/// What an exchange found.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ExchangeOutcome {
    /// The number of buckets that differed; 0 if the roots matched.
    pub buckets: u16,
    /// The keys that differed. Only a dry run determines which side is behind.
    pub divergence: Divergence,
    /// The responder's lowest GC watermark during the exchange: it keeps no tombstones up to there.
    /// Reported when states are compared, or if it has author watermarks.
    pub min_watermark: Watermark,
    /// Its highest watermark, which may have risen during the exchange.
    pub max_watermark: Watermark,
}

/// An action that an exchange requests from the driver, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send this to the other side, after everything sent before it.
    Send(Message),
    /// List this side's keys in a span, including tombstones, up to [`KEYS_MAX`]. The initiator
    /// gets the result through [`Exchange::on_keys`].
    ListKeys {
        /// Which digests to list.
        scope: ExchangeScope,
        /// The list begins at the start of this span and may end early.
        span: KeySpan,
    },
    /// Send the entries with these key hashes, including tombstones. The initiator's driver calls
    /// [`Exchange::on_entries_sent`] after the last one.
    SendEntries(Vec<u64>),
    /// Sync the entry with this hash range by range, or whole if one of the two copies is not
    /// large. Then call [`Exchange::on_entries_sent`].
    SyncRanges(u64),
    /// The exchange has finished.
    Done(ExchangeOutcome),
    /// The exchange was aborted. Entries already sent stay merged.
    Aborted,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum ExchangePhase {
    AwaitingBuckets,
    /// Waits for this side's keys of the span.
    Listing(KeySpan),
    /// Waits for the response to its key list, which covers the front of the span.
    Comparing(KeySpan),
    /// Waits for entries to be sent, then continues with the span.
    Sending(Option<KeySpan>),
    Finished,
}

/// The initiator's side of one exchange.
#[derive(Clone, Debug)]
pub struct Exchange {
    number: u32,
    scope: ExchangeScope,
    phase: ExchangePhase,
    outcome: ExchangeOutcome,
    /// This side's keys in the current page. Entries that the other side sends for other keys are
    /// not sent back.
    list: Option<KeyList>,
    /// Large keys in the page that the responder has not sent.
    deferred: Vec<u64>,
    /// The GC watermark that the responder reported for its next response.
    watermark: Watermark,
    /// Whether the responder waits for the final message.
    responder_waits: bool,
}

impl Exchange {
    /// Starts an exchange. `number` distinguishes it from earlier ones with the same peer. `tree`
    /// is this side's tree for `scope`.
    pub fn start(
        number: u32,
        scope: ExchangeScope,
        tree: &MerkleTree,
        out: &mut Vec<Effect>,
    ) -> Exchange {
        let (phase, outcome) = (ExchangePhase::AwaitingBuckets, ExchangeOutcome::default());
        let exchange = Exchange {
            number,
            scope,
            phase,
            outcome,
            list: None,
            deferred: Vec::new(),
            watermark: Watermark::NONE,
            responder_waits: false,
        };
        exchange.send(ExchangeBody::Root { scope, root: tree.root() }, out);
        exchange
    }

    /// Handles a message from the responder, ignoring unexpected ones. `tree` is this side's tree,
    /// either current or from the start.
    pub fn on_message(&mut self, message: &Message, tree: &MerkleTree, out: &mut Vec<Effect>) {
        if message.exchange != self.number {
            return;
        }
        match (&self.phase, &message.body) {
            (_, ExchangeBody::Collected(watermark, _)) => self.watermark = watermark.clone(),
            (ExchangePhase::AwaitingBuckets, ExchangeBody::Same) => {
                self.record_watermark();
                self.finish(out);
            }
            (ExchangePhase::AwaitingBuckets, ExchangeBody::Busy) => self.on_link_lost(out),
            (ExchangePhase::AwaitingBuckets, ExchangeBody::Buckets(theirs)) => {
                self.record_watermark();
                self.responder_waits = true;
                let buckets = tree.differing(theirs);
                self.outcome.buckets = buckets.len();
                let first = KeySpan::whole(buckets);
                // There may be none: the trees may have converged while the request was in flight.
                self.resume((!buckets.is_empty()).then_some(first), out);
            }
            (ExchangePhase::Comparing(_), ExchangeBody::Deferred(hashes))
                if self.scope != ExchangeScope::DryRun =>
            {
                self.deferred.clone_from(hashes);
            }
            (ExchangePhase::Comparing(span), ExchangeBody::Differ { upto, hashes })
                if self.is_listed_up_to(*upto) && self.scope != ExchangeScope::DryRun =>
            {
                let rest = span.after(*upto);
                self.record_watermark();
                self.outcome.divergence.keys += hashes.len() as u32;
                let list = self.list.take();
                let collected =
                    list.as_ref().and_then(|list| list.collected(hashes.iter().copied()));
                if let Some((watermark, hashes)) = collected {
                    self.send(ExchangeBody::Collected(watermark, hashes), out);
                }
                let mut stored = list.map_or(Vec::new(), |list| list.filter_listed(hashes));
                stored.retain(|hash| !self.deferred.contains(hash));
                self.deferred.retain(|hash| hashes.contains(hash));
                self.phase = ExchangePhase::Sending(rest);
                if stored.is_empty() {
                    return self.on_entries_sent(out);
                }
                out.push(Effect::SendEntries(stored));
            }
            (ExchangePhase::Comparing(span), ExchangeBody::DryRunResult { upto, divergence })
                if self.is_listed_up_to(*upto) && self.scope == ExchangeScope::DryRun =>
            {
                let rest = span.after(*upto);
                self.outcome.divergence.add(divergence);
                self.resume(rest, out);
            }
            _ => {}
        }
    }

    /// Delivers the keys that [`Effect::ListKeys`] requested.
    pub fn on_keys(&mut self, list: KeyList, out: &mut Vec<Effect>) {
        if let ExchangePhase::Listing(span) = self.phase.clone()
            && list.span().from == span.from
        {
            self.phase = ExchangePhase::Comparing(span);
            self.list = Some(list.clone());
            self.send(ExchangeBody::Keys { scope: self.scope, list }, out);
        }
    }

    /// The entries of [`Effect::SendEntries`] have been sent, or the entry of
    /// [`Effect::SyncRanges`] has been synced.
    pub fn on_entries_sent(&mut self, out: &mut Vec<Effect>) {
        if let ExchangePhase::Sending(rest) = self.phase.clone() {
            match self.deferred.pop() {
                Some(hash) => out.push(Effect::SyncRanges(hash)),
                None => self.resume(rest, out),
            }
        }
    }

    /// The link broke.
    pub fn on_link_lost(&mut self, out: &mut Vec<Effect>) {
        if !self.is_finished() {
            self.phase = ExchangePhase::Finished;
            out.push(Effect::Aborted);
        }
    }

    /// There has been no progress for too long.
    #[cfg(test)]
    pub fn on_deadline(&mut self, out: &mut Vec<Effect>) {
        self.on_link_lost(out);
    }

    /// Whether the exchange has finished or was aborted. Later events are ignored.
    pub fn is_finished(&self) -> bool {
        self.phase == ExchangePhase::Finished
    }

    /// The number that distinguishes it from other exchanges with the same peer.
    pub const fn number(&self) -> u32 {
        self.number
    }

    /// What is compared.
    pub const fn scope(&self) -> ExchangeScope {
        self.scope
    }

    /// Records the watermark that came with a response. The responder reports none if it currently
    /// has none.
    fn record_watermark(&mut self) {
        let (watermark, outcome) = (std::mem::take(&mut self.watermark), &mut self.outcome);
        let is_first = self.phase == ExchangePhase::AwaitingBuckets;
        outcome.max_watermark = outcome.max_watermark.union(&watermark);
        outcome.min_watermark =
            if is_first { watermark } else { outcome.min_watermark.intersection(&watermark) };
    }

    /// Whether `upto` lies within the listed keys' span.
    fn is_listed_up_to(&self, upto: u64) -> bool {
        let span = self.list.as_ref().map(KeyList::span);
        span.is_some_and(|span| (span.from..=span.upto).contains(&upto))
    }

    fn resume(&mut self, rest: Option<KeySpan>, out: &mut Vec<Effect>) {
        match rest {
            Some(span) => {
                self.phase = ExchangePhase::Listing(span);
                out.push(Effect::ListKeys { scope: self.scope, span });
            }
            None => self.finish(out),
        }
    }

    fn send(&self, body: ExchangeBody, out: &mut Vec<Effect>) {
        out.push(Effect::Send(Message { exchange: self.number, body }));
    }

    fn finish(&mut self, out: &mut Vec<Effect>) {
        self.phase = ExchangePhase::Finished;
        // A responder that answered the root with `Same` is not waiting.
        if self.responder_waits && self.scope != ExchangeScope::DryRun {
            self.send(ExchangeBody::Finished, out);
        }
        out.push(Effect::Done(self.outcome.clone()));
    }
}

/// What the responder must load before it can answer a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResponderInput {
    /// The tree of what the scope compares, for [`respond_to_root`].
    Tree(ExchangeScope),
    /// A list of the keys of the span, as in [`Effect::ListKeys`], for [`respond_to_keys`].
    Keys(ExchangeScope, KeySpan),
    /// Nothing: the initiator has finished.
    Finished,
    /// Nothing: the message is not for the responder.
    Nothing,
}

/// What the responder needs in order to answer `message`.
pub fn responder_input(message: &Message) -> ResponderInput {
    match &message.body {
        ExchangeBody::Root { scope, .. } => ResponderInput::Tree(*scope),
        ExchangeBody::Keys { scope, list } => ResponderInput::Keys(*scope, *list.span()),
        ExchangeBody::Finished => ResponderInput::Finished,
        _ => ResponderInput::Nothing,
    }
}

/// Whether the initiator may adopt some of `watermark` after an exchange of this scope.
fn is_adoptable(watermark: &Watermark, scope: ExchangeScope) -> bool {
    watermark.has_authors() || scope.compares_states() && !watermark.is_none()
}

/// Answers a root message; `watermark` is the vnode's GC watermark. The responder keeps no state
/// between messages, so a vanished initiator leaves nothing behind. Other messages are ignored.
pub fn respond_to_root(
    message: &Message,
    tree: &MerkleTree,
    watermark: Watermark,
    out: &mut Vec<Effect>,
) {
    if let ExchangeBody::Root { scope, root } = message.body {
        let reply = |body| Effect::Send(Message { exchange: message.exchange, body });
        if is_adoptable(&watermark, scope) {
            out.push(reply(ExchangeBody::Collected(watermark, Vec::new())));
        }
        out.push(reply(if root == tree.root() {
            ExchangeBody::Same
        } else {
            ExchangeBody::Buckets(tree.sums())
        }));
    }
}

/// Answers a key list. `ours` must begin where that list does. Unless the responder `can_store`, it
/// offers its entries but asks for none: it would drop them, in every exchange again.
pub fn respond_to_keys(message: &Message, ours: &KeyList, can_store: bool, out: &mut Vec<Effect>) {
    let ExchangeBody::Keys { scope, list } = &message.body else { return };
    debug_assert_eq!(ours.span().from, list.span().from, "both lists must begin at the same hash");
    let mut divergence = Divergence::default();
    let (mut hashes, mut stored, mut deferred) = (Vec::new(), Vec::new(), Vec::new());
    let reply = |body| Effect::Send(Message { exchange: message.exchange, body });
    let upto = list.differing(ours, |hash, initiator, responder| {
        let hlc = |key: Option<&KeyDigest>| key.map_or(Hlc::ZERO, |key| key.hlc);
        divergence.record(hlc(initiator), hlc(responder));
        hashes.push(hash);
        match initiator {
            Some(_) if ours.is_large(hash) => deferred.push(hash),
            _ => stored.extend(responder.map(|_| hash)),
        }
    });
    let body = if *scope == ExchangeScope::DryRun {
        ExchangeBody::DryRunResult { upto, divergence }
    } else {
        match ours.collected(hashes.iter().copied()) {
            Some((watermark, hashes)) => {
                out.push(reply(ExchangeBody::Collected(watermark, hashes)))
            }
            // The watermark may have risen since the root was answered.
            None if is_adoptable(ours.watermark(), *scope) => {
                out.push(reply(ExchangeBody::Collected(ours.watermark().clone(), Vec::new())));
            }
            None => {}
        }
        if !stored.is_empty() {
            out.push(Effect::SendEntries(stored));
        }
        if !can_store {
            hashes.clone_from(&deferred);
        }
        if !deferred.is_empty() {
            out.push(reply(ExchangeBody::Deferred(deferred)));
        }
        ExchangeBody::Differ { upto, hashes }
    };
    out.push(reply(body));
}

#[cfg(test)]
mod tests;
