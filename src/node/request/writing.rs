//! Commands that write, run under the lock of their vnode.

use smallvec::SmallVec;

use crate::base::id::{Actor, VnodeId};
use crate::base::time::UnixMs;
use crate::command::row::event::{Asked, Events};
use crate::command::row::shortcut::answer_step;
use crate::command::row::spec::{Call, Keyed};
use crate::node::task::Missed;
use crate::node::task::batch::Records;
use crate::node::task::ended::Ended;
use crate::node::task::notices::Notices;
use crate::node::task::waits::Waiting;
use crate::resp::reply::Reply;
use crate::storage::store::beside::Snapshot;
use crate::storage::store::unit::Unit;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::apply::ApplyError;
use crate::value::entry::Entry;
use crate::value::step::Step;
use crate::value::view::Views;

use super::Requests;

/// Runs commands that write, under the lock of their vnode.
pub(super) struct Writing<'b> {
    waiting: &'b Waiting,
    ended: &'b Ended,
    run: Keyed,
    actor: Actor,
    is_replica: bool,
    has_peers: bool,
    records: &'b mut Records,
    pub(super) notices: &'b mut Notices,
    /// The keys that changed and that somebody waits for.
    pub(in crate::node) changed: SmallVec<[Vec<u8>; 1]>,
}

impl Writing<'_> {
    /// Runs one command; its records are appended to those before. What is answered is missed: values
    /// that are on disk. Then nothing was done or written.
    pub(in crate::node) fn run(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        args: &[&[u8]],
        now: UnixMs,
        random: u64,
        out: &mut Reply,
    ) -> Missed {
        let mark = out.bytes.len();
        let (mut changes, told) = (SmallVec::new(), &mut Vec::new());
        let views: &dyn Views = keys;
        (self.run)(&mut Call { args, now, random, views, reply: out, changes: &mut changes, told });
        let mut missed = keys.missing();
        for (key, change, _) in &changes {
            if keys.lacks(key, change) {
                missed.push(key.to_vec());
            }
        }
        if !missed.is_empty() {
            out.bytes.truncate(mark);
            return missed;
        }
        if self.notices.is_on() {
            self.notices.tell_all(told);
        }
        let applied = match &changes[..] {
            [] => Ok(()),
            [change] => self.apply(keys, change, None),
            changes => self.apply_atomically(keys, changes),
        };
        if let Err(error) = applied {
            out.bytes.truncate(mark);
            out.error(error.to_string());
        }
        missed
    }

    /// Applies the changes of one command as one piece of the log and one record for the replicas.
    fn apply_atomically(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        changes: &[Asked<'_>],
    ) -> Result<(), ApplyError> {
        let first_record = self.records.ends.len();
        let applied = keys.atomically(|keys| {
            let mut one_before = None;
            changes
                .iter()
                .try_for_each(|asked| self.apply(keys, asked, one_before.replace(asked.0)))
        });
        if self.has_peers {
            self.records.unite_from(first_record);
        }
        applied
    }

    /// Takes and answers steps on `key`, until `out` has `full` bytes. So many were; the next is to be
    /// [run](Self::run).
    pub(super) fn take_steps(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        key: &[u8],
        steps: &[Step<'_>],
        full: usize,
        out: &mut Reply,
    ) -> usize {
        if steps.is_empty() || !self.is_replica || self.notices.is_on() || self.waiting.any() {
            return 0;
        }
        let (taken, ends) =
            keys.take_steps(key, steps, self.actor, &mut self.records.bytes, |stepped| {
                answer_step(out, stepped);
                out.bytes.len() < full
            });
        self.records.ends.extend_from_slice(&ends);
        // Somebody may have begun to wait meanwhile.
        if taken > 0 && self.waiting.any() {
            self.changed.push(key.to_vec());
        }
        taken
    }

    fn apply(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        (key, change, events): &Asked<'_>,
        one_before: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let before = self.notices.is_on().then(|| self.notices.before(keys, key, self.ended));
        match self.is_replica {
            true => keys.apply(key, change, self.actor, &mut self.records.bytes)?,
            false => keys.apply_blind(key, change, self.actor, &mut self.records.bytes)?,
        };
        self.changed(key);
        if let Some(before) = before {
            self.notices.changed(keys, (key, events), before, one_before, self.ended);
        }
        Ok(())
    }

    /// What was appended to the records since the last change is that of `key`.
    fn changed(&mut self, key: &[u8]) {
        self.records.mark();
        if self.waiting.any() {
            self.changed.push(key.to_vec());
        }
    }

    /// Puts a collection in place whose record is all that there is of records yet, and carries out
    /// what else its command changes. Answers what stood there; `None`: the keys do not hold any more
    /// what all that was made of, and nothing was done.
    pub(super) fn put_made(
        &mut self,
        unit: &mut Unit<'_>,
        snapshot: &Snapshot,
        made: Option<(&[u8], Entry, Events)>,
        others: &[Asked<'_>],
    ) -> Option<Entry> {
        let mut is_cleared =
            |(key, made, _): &(&[u8], Entry, Events)| held(unit, key).was_cleared(key, made);
        if made.as_ref().is_some_and(&mut is_cleared) || !unit.is_still(snapshot) {
            return None;
        }
        let mut before = Entry::new();
        let mut one_before = None;
        if let Some((key, made, events)) = made {
            let mut keys = held(unit, key);
            let was_there = self.notices.is_on() && self.notices.before(&keys, key, self.ended);
            before = keys.put_made(key, made, &self.records.bytes);
            self.changed(key);
            if self.notices.is_on() {
                self.notices.changed(&keys, (key, events), was_there, None, self.ended);
            }
            one_before = Some(key);
        }
        for asked in others {
            let applied = self.apply(&mut held(unit, asked.0), asked, one_before);
            applied.expect("what is short, or removes, is always done");
            one_before = Some(asked.0);
        }
        Some(before)
    }
}

/// The vnode of a key that is held.
fn held<'u>(unit: &'u mut Unit<'_>, key: &[u8]) -> VnodeWrite<'u> {
    unit.keys_with(key).expect("all keys of a command are held")
}

impl Requests {
    /// What runs commands that write, under the lock of `vnode`.
    pub(super) fn writing<'b>(
        &'b self,
        vnode: VnodeId,
        run: Keyed,
        records: &'b mut Records,
        notices: &'b mut Notices,
    ) -> Writing<'b> {
        Writing {
            waiting: &self.waiting,
            ended: &self.ended,
            run,
            actor: self.engine.actor(),
            is_replica: self.cluster.routes.holds(vnode, self.cluster.routes.me()),
            has_peers: self.cluster.routes.members() > 1,
            records,
            notices,
            changed: SmallVec::new(),
        }
    }
}
