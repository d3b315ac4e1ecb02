//! The order of one connection's requests: which ones must wait until earlier ones are answered.
//!
//! A pipeline must have the effects and replies of the same commands sent one at a time. So a request
//! waits for all earlier ones that have not run yet, unless one of these arguments applies:
//!
//! | it need not wait for | because |
//! |---|---|
//! | anything, if its [`Scope`] is `Connection` | it neither reads nor changes shared state |
//! | a write that has run here and only awaits its replicas | later requests for its keys run here, too |
//! | a request for other keys, if both name all their keys | they commute |
//! | a write of the same key at level `eventual` | both take one FIFO link to one coordinator, which queues what it parks by key (`node/request/cold.rs`) |
//! | a read of the same key at that level, if it reads too | they commute |
//! | a write behind writes, or a read behind reads, of one key at level `quorum` | the node that runs both keeps them in line (`node/request/line.rs`) |
//!
//! The last four hold only while the routes stay as they were when the earlier request was sent.

use crate::base::hash::{ByHash, HashSeed};
use crate::base::id::{NodeId, Slot};
use crate::command::row::does::{Client, Connection, Info, Own, Script, Together, Transaction};
use crate::command::row::flags::Flag;
use crate::command::row::spec::{Run, Spec};
use crate::command::table::named_by;
use crate::command::unit::{Step, Unit};
use crate::ring::database::bare;
use crate::ring::slot::slot_of;

/// So many entries are not worth being looked through.
const FEW: usize = 64;

/// What a request may read or change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scope {
    /// Nothing that a request under way reads or changes.
    Connection,
    /// The keys that it names.
    Keys,
    /// Anything. This is the default for a command that is not listed.
    Everything,
}

impl Scope {
    #[inline]
    fn of(spec: &Spec, args: &[&[u8]]) -> Scope {
        match spec.run {
            Run::Slot(_) | Run::Each { .. } if !spec.derives_keys() => Scope::Keys,
            Run::Together(Together::Watch) => Scope::Keys,
            Run::Together(Together::Exec) if names_all_keys(args) => Scope::Keys,
            Run::Session(own) => Scope::of_own(own),
            _ => Scope::Everything,
        }
    }

    fn of_own(own: Own) -> Scope {
        use Client::{Caching, GetName, GetRedir, Id, NoEvict, NoTouch, Reply, SetInfo, SetName};
        use Connection::{Auth, Echo, Hello, Ping, Quit, Select};
        match own {
            Own::Container
            | Own::Help
            | Own::Introspect(_)
            | Own::Connection(Auth | Echo | Hello | Ping | Quit | Select)
            | Own::Client(Caching | GetName | GetRedir | Id | NoEvict | NoTouch)
            | Own::Client(Reply | SetInfo | SetName)
            | Own::Info(Info::Time)
            // A script's text travels with each call.
            | Own::Script(Script::Exists | Script::Load)
            | Own::Transaction(Transaction::Discard | Transaction::Multi | Transaction::Unwatch) => {
                Scope::Connection
            }
            Own::Transaction(Transaction::Watch) => Scope::Keys,
            _ => Scope::Everything,
        }
    }
}

/// Whether every command of the transaction with these arguments names all its keys.
fn names_all_keys(args: &[&[u8]]) -> bool {
    let is_named = |step: &Step<'_>| match step {
        Step::Run(args) => named_by(args).is_ok_and(|spec| Scope::of(spec, args) == Scope::Keys),
        Step::Replied(_) => true,
    };
    Unit::read(args).is_some_and(|unit| unit.steps.iter().all(is_named))
}

/// Who keeps a request behind others of the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Reads(NodeId),
    Writes(NodeId),
    /// Nobody does.
    Alone,
}

/// The last request about a key.
#[derive(Clone, Copy, Debug)]
struct Last {
    place: u64,
    kind: Kind,
}

/// The requests under way that later ones may have to wait for. They are known by their places among the replies.
#[derive(Debug)]
pub(super) struct Order {
    /// At random: a client cannot choose keys that are slow to look up.
    seed: HashSeed,
    /// How many replies have had their turn.
    passed: u64,
    /// By the hashes of the keys' bare names. Two keys with one cost their client a pause.
    keys: ByHash<Last>,
    /// The last request that may be about any key.
    any: Option<u64>,
    /// The last read of each key at level `eventual`, by the same hashes.
    reads: ByHash<u64>,
    /// The last request of any kind, and the version of the routes by which it was sent.
    last: Option<u64>,
    routes_version: u64,
}

/// A request, and who runs those that read or write a key now.
pub(super) struct Asked<'r, F> {
    pub(super) spec: &'static Spec,
    pub(super) args: &'r [&'r [u8]],
    /// The slot of the first argument, if it is known.
    pub(super) slot: Option<Slot>,
    /// Whether it has wishes of its own for R and W.
    pub(super) has_wishes: bool,
    pub(super) routes_version: u64,
    pub(super) runner: F,
}

impl Default for Order {
    fn default() -> Order {
        let seed = HashSeed(fastrand::u64(..));
        Order {
            seed,
            passed: 0,
            keys: ByHash::default(),
            any: None,
            reads: ByHash::default(),
            last: None,
            routes_version: 0,
        }
    }
}

impl<F: Fn(&[u8], Slot, bool) -> Option<NodeId>> Asked<'_, F> {
    /// Whether each of its `count` keys is an operation of its own, which its coordinator keeps in line.
    fn is_in_line(&self, count: usize) -> bool {
        let in_parts = match self.spec.run {
            Run::Each { .. } => !self.spec.writes_one_slot(self.args),
            Run::Slot(_) => count == 1,
            _ => false,
        };
        in_parts && !self.has_wishes && !self.spec.flags.has(Flag::Blocking)
    }

    fn kind(&self, at: usize, is_in_line: bool) -> Kind {
        if !is_in_line {
            return Kind::Alone;
        }
        let writes = self.spec.flags.has(Flag::Write);
        let slot = self.slot.filter(|_| at == 1).unwrap_or_else(|| slot_of(self.args[at]));
        match (self.runner)(self.args[at], slot, writes) {
            Some(node) if writes => Kind::Writes(node),
            Some(node) => Kind::Reads(node),
            None => Kind::Alone,
        }
    }
}

impl Order {
    /// Records a request that is under way behind `pending` others. `is_fifo`: it is at level
    /// `eventual`, and every later request for its keys will take the same path.
    pub(super) fn note(
        &mut self,
        asked: &Asked<'_, impl Fn(&[u8], Slot, bool) -> Option<NodeId>>,
        pending: usize,
        is_fifo: bool,
    ) {
        let place = self.passed + pending as u64;
        self.last = Some(place);
        self.routes_version = asked.routes_version;
        if Scope::of(asked.spec, asked.args) == Scope::Everything {
            self.any = Some(place);
            return;
        }
        if is_fifo && asked.spec.flags.has(Flag::Write) {
            return;
        }
        let Ok(places) = asked.spec.keys_of(asked.args) else { return };
        let is_in_line = !is_fifo && asked.is_in_line(places.count());
        for at in places {
            let key = self.seed.key(bare(asked.args[at]));
            if is_fifo {
                self.reads.insert(key, place);
            } else {
                self.keys.insert(key, Last { place, kind: asked.kind(at, is_in_line) });
            }
        }
    }

    /// `count` replies have had their turn, and `pending` have not.
    pub(super) fn pass(&mut self, count: usize, pending: usize) {
        self.passed += count as u64;
        let passed = self.passed;
        self.any = self.any.filter(|&place| place >= passed);
        self.last = self.last.filter(|&place| place >= passed);
        if pending == 0 || self.last.is_none() {
            self.keys.clear();
            self.reads.clear();
            (self.any, self.last) = (None, None);
        } else if self.keys.len() + self.reads.len() > FEW + 2 * pending {
            self.keys.retain(|_, last| last.place >= passed);
            self.reads.retain(|_, place| *place >= passed);
        }
    }

    /// Whether no request under way can hold up a later one.
    pub(super) fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// Whether a request must wait until the earlier ones are answered.
    pub(super) fn conflicts(
        &self,
        asked: &Asked<'_, impl Fn(&[u8], Slot, bool) -> Option<NodeId>>,
    ) -> bool {
        match Scope::of(asked.spec, asked.args) {
            _ if self.is_empty() => false,
            Scope::Connection => false,
            Scope::Everything => true,
            Scope::Keys => {
                self.any.is_some()
                    || self.routes_version != asked.routes_version
                    || self.shares_key(asked)
            }
        }
    }

    /// Whether a request may overtake, or be seen by, an earlier one for one of its keys.
    fn shares_key(&self, asked: &Asked<'_, impl Fn(&[u8], Slot, bool) -> Option<NodeId>>) -> bool {
        // A read that asks other replicas, or is retried, looks at its key again later.
        let may_be_seen = asked.spec.flags.has(Flag::Write) && !self.reads.is_empty();
        if self.keys.is_empty() && !may_be_seen {
            return false;
        }
        let Ok(places) = asked.spec.keys_of(asked.args) else { return true };
        let is_in_line = asked.is_in_line(places.count());
        places.into_iter().any(|at| {
            let key = self.seed.key(bare(asked.args[at]));
            let last = self.keys.get(&key).filter(|last| last.place >= self.passed);
            may_be_seen && self.reads.get(&key).is_some_and(|&place| place >= self.passed)
                || last.is_some_and(|last| {
                    last.kind == Kind::Alone || last.kind != asked.kind(at, is_in_line)
                })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::resolve;

    type Runner = fn(&[u8], Slot, bool) -> Option<NodeId>;

    /// With n1 running all.
    fn asked<'r>(args: &'r [&'r [u8]]) -> Asked<'r, Runner> {
        let runner = |_: &[u8], _: Slot, _| Some(NodeId(1));
        Asked {
            spec: resolve(args).unwrap(),
            args,
            slot: None,
            has_wishes: false,
            routes_version: 0,
            runner,
        }
    }

    fn words(text: &str) -> Vec<&[u8]> {
        text.split(' ').map(str::as_bytes).collect()
    }

    fn note(order: &mut Order, text: &str, pending: usize) {
        order.note(&asked(&words(text)), pending, false);
    }

    fn conflicts(order: &Order, text: &str) -> bool {
        order.conflicts(&asked(&words(text)))
    }

    #[test]
    fn only_reads_and_writes_of_one_key_wait_for_each_other() {
        let mut order = Order::default();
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
        order.pass(1, 1);
        assert!(!conflicts(&order, "get {t}a"), "it is answered");
        assert!(conflicts(&order, "get c"));
        order.pass(1, 0);
        assert!(order.is_empty());
        assert!(!conflicts(&order, "flushall"));
    }

    #[test]
    fn what_nobody_keeps_in_line_waits() {
        let args = words("set a 1");
        let mut order = Order::default();
        order.note(&asked(&args), 0, false);
        assert!(!order.conflicts(&asked(&args)));
        assert!(order.conflicts(&Asked { has_wishes: true, ..asked(&args) }));
        let moved: Runner = |_, _, _| Some(NodeId(2));
        assert!(order.conflicts(&Asked { runner: moved, ..asked(&args) }));
        let nobody: Runner = |_, _, _| None;
        order.note(&Asked { runner: nobody, ..asked(&args) }, 1, false);
        assert!(order.conflicts(&Asked { runner: nobody, ..asked(&args) }));
    }

    #[test]
    fn who_may_be_about_any_key_holds_up_all() {
        for text in ["sort {t}x by {t}w_*", "flushall", "dbsize", "eval x 1 k"] {
            let mut order = Order::default();
            note(&mut order, text, 3);
            assert!(conflicts(&order, "get other"), "{text}");
            order.pass(4, 1);
            assert!(!conflicts(&order, "get other"), "{text}");
        }
    }

    #[test]
    fn only_listed_commands_pass_a_forwarded_write() {
        let mut order = Order::default();
        order.note(&asked(&words("set a 1")), 0, true);
        for text in ["get a", "incr a", "mget a b", "watch a", "ping", "multi", "select 1"] {
            assert!(!conflicts(&order, text), "{text}");
        }
        for text in ["dbsize", "eval x 0", "publish c m", "info", "readonly", "wait 1 0", "save"] {
            assert!(conflicts(&order, text), "{text}");
        }
        let rerouted = words("get a");
        assert!(order.conflicts(&Asked { routes_version: 1, ..asked(&rerouted) }));
    }

    #[test]
    fn write_waits_for_a_forwarded_read_of_its_key() {
        let mut order = Order::default();
        order.note(&asked(&words("get a")), 0, true);
        assert!(conflicts(&order, "set a 1"));
        assert!(!conflicts(&order, "set b 1") && !conflicts(&order, "get a"));
    }

    #[test]
    fn what_has_passed_is_forgotten_though_there_is_always_more() {
        let mut order = Order::default();
        for i in 0..10_000 {
            note(&mut order, &format!("get key:{i}"), 9);
            order.pass(1, 9);
        }
        assert!(order.keys.len() <= FEW + 20, "{}", order.keys.len());
    }
}
