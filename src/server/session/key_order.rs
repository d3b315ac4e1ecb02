//! Pipeline ordering: which of a connection's requests must wait until earlier ones are answered.
//!
//! A pipeline must have the effects and replies of the same commands sent one at a time. So a
//! request waits for all earlier ones that have not run yet, unless one of these arguments applies:
//!
//! | it need not wait for | because |
//! |---|---|
//! | anything, if its [`RequestScope`] is `Connection` | it neither reads nor changes shared state |
//! | a write that has run here and only awaits its replicas | later requests for its keys run here, too |
//! | a request for other keys, if both name all their keys | they commute |
//! | a write of the same key at level `eventual` | both take one FIFO link to one coordinator, which queues parked requests by key |
//! | a read of the same key at that level, if it reads too | they commute |
//! | a write after writes, or a read after reads, of one key at level `quorum` | the node that runs both orders them by key |
//!
//! The last four hold only while the routes stay as they were when the earlier request was sent.
//! A request that would wait may be sent in a [chain](super::chain) instead.

use super::subscriptions::is_publish;
use kvorum_base::hash::{HashSeed, PrehashedMap};
use kvorum_base::id::{NodeId, Slot};
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{
    AtomicCommand, Client, Connection, Info, Script, SessionCommand, Transaction,
};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::lookup_spec;
use kvorum_command::txn::{TxnRequest, TxnStep};
use kvorum_ring::database::strip_headers;
use kvorum_ring::slot::slot_of;

/// Tables of up to this size are not worth pruning.
const PRUNE_MIN: usize = 64;

/// What a request may read or change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestScope {
    /// Nothing that an in-flight request reads or changes.
    Connection,
    /// The keys that it names.
    Keys,
    /// Anything. This is the default for a command that is not listed.
    Everything,
}

impl RequestScope {
    #[inline]
    fn of(spec: &Spec, args: &[&[u8]]) -> RequestScope {
        match spec.run {
            ExecKind::Slot(_) | ExecKind::PerKey { .. } if !spec.has_derived_keys() => {
                RequestScope::Keys
            }
            ExecKind::Atomic(AtomicCommand::Watch) => RequestScope::Keys,
            ExecKind::Atomic(AtomicCommand::Exec) if names_all_keys(args) => RequestScope::Keys,
            ExecKind::Session(own) => RequestScope::of_session_command(own),
            _ => RequestScope::Everything,
        }
    }

    fn of_session_command(own: SessionCommand) -> RequestScope {
        use Client::{Caching, GetName, GetRedir, Id, NoEvict, NoTouch, Reply, SetInfo, SetName};
        use Connection::{Auth, Echo, Hello, Ping, Quit, Select};
        match own {
            SessionCommand::Container
            | SessionCommand::Help
            | SessionCommand::Introspect(_)
            | SessionCommand::Connection(Auth | Echo | Hello | Ping | Quit | Select)
            | SessionCommand::Client(Caching | GetName | GetRedir | Id | NoEvict | NoTouch)
            | SessionCommand::Client(Reply | SetInfo | SetName)
            | SessionCommand::Info(Info::Time)
            // A script's source is sent with each call.
            | SessionCommand::Script(Script::Exists | Script::Load)
            | SessionCommand::Transaction(Transaction::Discard | Transaction::Multi | Transaction::Unwatch) => {
                RequestScope::Connection
            }
            SessionCommand::Transaction(Transaction::Watch) => RequestScope::Keys,
            _ => RequestScope::Everything,
        }
    }
}

/// Whether a request touches nothing that an in-flight request does.
pub(super) fn is_connection_only(spec: &Spec, args: &[&[u8]]) -> bool {
    RequestScope::of(spec, args) == RequestScope::Connection
}

/// Whether every command of the transaction with these arguments names all its keys. Its messages
/// are published after all earlier replies in any case.
fn names_all_keys(args: &[&[u8]]) -> bool {
    let is_named = |step: &TxnStep<'_>| match step {
        TxnStep::Command(args) => {
            is_publish(args)
                || lookup_spec(args)
                    .is_ok_and(|spec| RequestScope::of(spec, args) == RequestScope::Keys)
        }
        TxnStep::Replied(_) => true,
    };
    TxnRequest::decode(args).is_some_and(|txn| txn.steps.iter().all(is_named))
}

/// The node that orders a request after earlier ones of the same kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OrderedBy {
    Reads(NodeId),
    Writes(NodeId),
    /// No node orders it.
    Unordered,
}

/// The last request for a key.
#[derive(Clone, Copy, Debug)]
struct LastRequest {
    position: u64,
    kind: OrderedBy,
}

/// The in-flight requests that later ones may have to wait for, identified by their positions in
/// the reply order.
#[derive(Debug)]
pub(crate) struct KeyOrder {
    /// Random, so that a client cannot choose colliding keys.
    seed: HashSeed,
    /// The number of replies delivered.
    completed: u64,
    /// By the hash of the key without headers. A collision only makes the client wait.
    keys: PrehashedMap<LastRequest>,
    /// The last request that may touch any key.
    any: Option<u64>,
    /// The last read of each key at level `eventual`, by the same hashes.
    reads: PrehashedMap<u64>,
    /// The last request of any kind, and the routing version that it was sent with.
    last: Option<u64>,
    routes_version: u64,
}

/// How a command is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SentAs {
    Plain,
    /// No node orders it by key, as when it overrides R or W.
    Unordered,
    /// In a transaction. That counts as a write, even if it only reads: after a failover it keeps
    /// its logged reply, while an earlier read would run again.
    Queued,
}

impl SentAs {
    /// For a command outside a transaction.
    pub(crate) fn alone(is_unordered: bool) -> SentAs {
        if is_unordered { SentAs::Unordered } else { SentAs::Plain }
    }
}

/// A request, with a lookup of the node that currently executes reads or writes of a key.
pub(crate) struct OrderedRequest<'r, F> {
    pub(crate) spec: &'static Spec,
    pub(crate) args: &'r [&'r [u8]],
    /// The slot of the first argument, if it is known.
    pub(crate) slot: Option<Slot>,
    pub(crate) sent_as: SentAs,
    pub(crate) routes_version: u64,
    pub(crate) executor_of: F,
}

impl Default for KeyOrder {
    fn default() -> KeyOrder {
        let seed = HashSeed(fastrand::u64(..));
        KeyOrder {
            seed,
            completed: 0,
            keys: PrehashedMap::default(),
            any: None,
            reads: PrehashedMap::default(),
            last: None,
            routes_version: 0,
        }
    }
}

impl<F: Fn(&[u8], Slot, bool) -> Option<NodeId>> OrderedRequest<'_, F> {
    /// Whether each of its `count` keys is a separate operation, which that key's coordinator
    /// orders.
    fn is_ordered_by_key(&self, count: usize) -> bool {
        let in_parts = match self.spec.run {
            ExecKind::PerKey { .. } => !self.spec.is_single_slot_write(self.args),
            ExecKind::Slot(_) => count == 1,
            _ => false,
        };
        in_parts && self.sent_as == SentAs::Plain && !self.spec.flags.has(Flag::Blocking)
    }

    fn kind(&self, at: usize, is_ordered: bool) -> OrderedBy {
        if !is_ordered {
            return OrderedBy::Unordered;
        }
        let writes = self.spec.flags.has(Flag::Write);
        let slot = self.slot.filter(|_| at == 1).unwrap_or_else(|| slot_of(self.args[at]));
        match (self.executor_of)(self.args[at], slot, writes) {
            Some(node) if writes => OrderedBy::Writes(node),
            Some(node) => OrderedBy::Reads(node),
            None => OrderedBy::Unordered,
        }
    }
}

impl KeyOrder {
    /// Records an in-flight request that follows `pending` others. `is_fifo`: it is at level
    /// `eventual`, and every later request for its keys will take the same path.
    pub(crate) fn record(
        &mut self,
        ordered: &OrderedRequest<'_, impl Fn(&[u8], Slot, bool) -> Option<NodeId>>,
        pending: usize,
        is_fifo: bool,
    ) {
        let position = self.completed + pending as u64;
        self.last = Some(position);
        self.routes_version = ordered.routes_version;
        if RequestScope::of(ordered.spec, ordered.args) == RequestScope::Everything {
            self.any = Some(position);
            return;
        }
        if is_fifo && ordered.spec.flags.has(Flag::Write) {
            return;
        }
        let Ok(indexes) = ordered.spec.key_positions(ordered.args) else { return };
        let is_ordered = !is_fifo && ordered.is_ordered_by_key(indexes.count());
        for at in indexes {
            let key = self.seed.hash_key(strip_headers(ordered.args[at]));
            if is_fifo {
                self.reads.insert(key, position);
            } else {
                self.keys.insert(key, LastRequest { position, kind: ordered.kind(at, is_ordered) });
            }
        }
    }

    /// Records an in-flight request that all later ones wait for.
    pub(crate) fn record_barrier(&mut self, pending: usize) {
        let position = Some(self.completed + pending as u64);
        (self.any, self.last) = (position, position);
    }

    /// Forgets the keys of the requests so far, because their [chain](super::chain) orders them.
    pub(crate) fn begin_step(&mut self) {
        self.any = None;
        self.keys.clear();
        self.reads.clear();
    }

    /// Records that `count` replies were delivered and `pending` remain.
    pub(crate) fn complete(&mut self, count: usize, pending: usize) {
        self.completed += count as u64;
        let completed = self.completed;
        self.any = self.any.filter(|&position| position >= completed);
        self.last = self.last.filter(|&position| position >= completed);
        if pending == 0 || self.last.is_none() {
            self.keys.clear();
            self.reads.clear();
            (self.any, self.last) = (None, None);
        } else if self.keys.len() + self.reads.len() > PRUNE_MIN + 2 * pending {
            self.keys.retain(|_, last| last.position >= completed);
            self.reads.retain(|_, position| *position >= completed);
        }
    }

    /// Whether no in-flight request can delay a later one.
    pub(crate) fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// Whether a request must wait until the earlier ones are answered.
    pub(crate) fn conflicts(
        &self,
        ordered: &OrderedRequest<'_, impl Fn(&[u8], Slot, bool) -> Option<NodeId>>,
    ) -> bool {
        match RequestScope::of(ordered.spec, ordered.args) {
            _ if self.is_empty() => false,
            RequestScope::Connection => false,
            RequestScope::Everything => true,
            RequestScope::Keys => {
                self.any.is_some()
                    || self.routes_version != ordered.routes_version
                    || self.shares_key(ordered)
            }
        }
    }

    /// Whether a request may overtake, or be seen by, an earlier one for one of its keys.
    fn shares_key(
        &self,
        ordered: &OrderedRequest<'_, impl Fn(&[u8], Slot, bool) -> Option<NodeId>>,
    ) -> bool {
        // A read that queries other replicas, or is retried, reads its key again later.
        let is_write = ordered.spec.flags.has(Flag::Write) || ordered.sent_as == SentAs::Queued;
        let may_be_seen = is_write && !self.reads.is_empty();
        if self.keys.is_empty() && !may_be_seen {
            return false;
        }
        let Ok(indexes) = ordered.spec.key_positions(ordered.args) else { return true };
        let is_ordered = ordered.is_ordered_by_key(indexes.count());
        indexes.into_iter().any(|at| {
            let key = self.seed.hash_key(strip_headers(ordered.args[at]));
            let last = self.keys.get(&key).filter(|last| last.position >= self.completed);
            may_be_seen && self.reads.get(&key).is_some_and(|&position| position >= self.completed)
                || last.is_some_and(|last| {
                    last.kind == OrderedBy::Unordered || last.kind != ordered.kind(at, is_ordered)
                })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_command::table::resolve;

    type Runner = fn(&[u8], Slot, bool) -> Option<NodeId>;

    /// A request in a cluster where n1 executes everything.
    fn request<'r>(args: &'r [&'r [u8]]) -> OrderedRequest<'r, Runner> {
        let executor_of = |_: &[u8], _: Slot, _| Some(NodeId(1));
        OrderedRequest {
            spec: resolve(args).unwrap(),
            args,
            slot: None,
            sent_as: SentAs::Plain,
            routes_version: 0,
            executor_of,
        }
    }

    fn words(text: &str) -> Vec<&[u8]> {
        text.split(' ').map(str::as_bytes).collect()
    }

    fn note(order: &mut KeyOrder, text: &str, pending: usize) {
        order.record(&request(&words(text)), pending, false);
    }

    fn conflicts(order: &KeyOrder, text: &str) -> bool {
        order.conflicts(&request(&words(text)))
    }

    #[test]
    fn only_reads_and_writes_of_one_key_wait_for_each_other() {
        let mut order = KeyOrder::default();
        note(&mut order, "set {t}a 1", 0);
        note(&mut order, "mset {t}b 1 c 1", 1);
        for (text, waits) in [
            ("get {t}a", true),
            ("incr {t}a", false),
            ("get {t}d", false),
            ("mget {t}x c", true),
            ("del {t}x c", false),
            ("del {t}x {t}a", true),
            ("copy {t}a {t}x", true),
            ("sort {t}x by {t}w_*", true),
            ("kv.quorum r 3 get x", true),
            ("flushall", true),
        ] {
            assert_eq!(conflicts(&order, text), waits, "{text}");
        }
        order.complete(1, 1);
        assert!(!conflicts(&order, "get {t}a"), "it is answered");
        assert!(conflicts(&order, "get c"));
        order.complete(1, 0);
        assert!(order.is_empty());
        assert!(!conflicts(&order, "flushall"));
    }

    #[test]
    fn request_without_ordering_node_waits() {
        let args = words("set a 1");
        let mut order = KeyOrder::default();
        order.record(&request(&args), 0, false);
        assert!(!order.conflicts(&request(&args)));
        assert!(order.conflicts(&OrderedRequest { sent_as: SentAs::Unordered, ..request(&args) }));
        let moved: Runner = |_, _, _| Some(NodeId(2));
        assert!(order.conflicts(&OrderedRequest { executor_of: moved, ..request(&args) }));
        let no_executor: Runner = |_, _, _| None;
        order.record(&OrderedRequest { executor_of: no_executor, ..request(&args) }, 1, false);
        assert!(order.conflicts(&OrderedRequest { executor_of: no_executor, ..request(&args) }));
    }

    #[test]
    fn request_for_any_key_blocks_all_keys() {
        for text in ["sort {t}x by {t}w_*", "flushall", "dbsize", "eval x 1 k"] {
            let mut order = KeyOrder::default();
            note(&mut order, text, 3);
            assert!(conflicts(&order, "get other"), "{text}");
            order.complete(4, 1);
            assert!(!conflicts(&order, "get other"), "{text}");
        }
    }

    #[test]
    fn only_listed_commands_pass_a_forwarded_write() {
        let mut order = KeyOrder::default();
        order.record(&request(&words("set a 1")), 0, true);
        for text in ["get a", "incr a", "mget a b", "watch a", "ping", "multi", "select 1"] {
            assert!(!conflicts(&order, text), "{text}");
        }
        for text in ["dbsize", "eval x 0", "publish c m", "info", "readonly", "wait 1 0", "save"] {
            assert!(conflicts(&order, text), "{text}");
        }
        let rerouted = words("get a");
        assert!(order.conflicts(&OrderedRequest { routes_version: 1, ..request(&rerouted) }));
    }

    #[test]
    fn write_waits_for_a_forwarded_read_of_its_key() {
        let mut order = KeyOrder::default();
        order.record(&request(&words("get a")), 0, true);
        assert!(conflicts(&order, "set a 1"));
        assert!(!conflicts(&order, "set b 1") && !conflicts(&order, "get a"));
    }

    #[test]
    fn completed_requests_are_pruned_under_constant_load() {
        let mut order = KeyOrder::default();
        for i in 0..10_000 {
            note(&mut order, &format!("get key:{i}"), 9);
            order.complete(1, 9);
        }
        assert!(order.keys.len() <= PRUNE_MIN + 20, "{}", order.keys.len());
    }
}
