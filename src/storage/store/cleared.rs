//! What was cleared of a vnode: FLUSHALL and FLUSHDB leave one *mark* there, and no tombstone for each key.
//!
//! ```text
//!   n1 ●──●──●────┐            the mark knows up to which write of each author its own author had seen the
//!   n2 ●──●───────┤  ●──●      vnode. What lies there is dead in every key, on whatever node it still is;
//!                FLUSHALL      what was written since, or unseen beside it, lives, as beside a DEL
//! ```
//!
//! A mark is a key like others, under a [name](crate::ring::database::mark_of) that no client can choose, with the
//! version vector as its value. So log, streams, hints, comparison and recovery bring it wherever it is needed,
//! also to a node that was away, and the floor takes it away when everybody has it.
//!
//! Invariant: while a vnode holds a mark, nothing is held there that the mark has seen.

use bytes::BytesMut;
use smallvec::SmallVec;
use tracing::error;

use crate::base::id::{Actor, VnodeId};
use crate::base::time::Dot;
use crate::base::wire::Cursor;
use crate::ring::database::{Database, cleared_by, mark_of};
use crate::value::change::{Change, Expire};
use crate::value::entry::Entry;
use crate::value::record::Record;
use crate::value::view::Body;
use crate::version::context::Context;

use super::Store;
use super::block::{Block, Form};
use super::vnode_read::context_of;
use super::vnode_write::VnodeWrite;
use super::warming::ColdRecord;
use super::weight::{Weight, Written};

/// One database, or all.
type Which = Option<Database>;

fn is_meant(which: Which, key: &[u8]) -> bool {
    let database = Database::of(key);
    database != Database::OWN && which.is_none_or(|which| which == database)
}

/// What is left when a vnode is cleared.
#[derive(Default)]
struct Left {
    /// The house's own keys.
    own: Vec<Vec<u8>>,
    /// Whether there is anything else.
    others: bool,
}

/// What a look at every key has found to clear.
enum Looked {
    /// Nothing.
    Nothing,
    /// What is known of some key is only on disk.
    OnDisk,
    /// That much was seen.
    Seen(Context, Left),
}

impl Left {
    fn note(&mut self, block: &Block) {
        match Database::of(block.key()) {
            Database::OWN => self.own.push(block.key().to_vec()),
            _ => self.others = true,
        }
    }
}

/// The marks that a vnode holds.
#[derive(Debug, Default)]
pub(super) struct Marks(SmallVec<[(Which, Context); 1]>);

impl Marks {
    /// What is dead of the keys of a database; `None`: nothing was cleared.
    pub(super) fn seen_in(&self, key: &[u8]) -> Option<Context> {
        let mut those = self.0.iter().filter(|(which, _)| is_meant(*which, key));
        let (_, first) = those.next()?;
        Some(those.fold(first.clone(), |mut all, (_, seen)| {
            all.join(seen);
            all
        }))
    }

    fn note(&mut self, which: Which, seen: &Context) {
        match self.0.iter_mut().find(|(held, _)| *held == which) {
            Some((_, held)) => held.join(seen),
            None => self.0.push((which, seen.clone())),
        }
    }

    pub(super) fn forget(&mut self, which: Which) {
        self.0.retain(|(held, _)| *held != which);
    }
}

/// What clearing a vnode would find, kept with every change: else who clears it would look at all its keys.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// The last write of each author since the vnode was empty.
    last: SmallVec<[Dot; 2]>,
    /// Whether there may be others.
    is_vague: bool,
    /// Hashes of the house's own keys.
    own: SmallVec<[u64; 1]>,
    /// How many keys are in other databases than the first.
    elsewhere: usize,
}

impl Found {
    /// Notes what stands in the vnode now.
    #[inline]
    pub(super) fn see(&mut self, weight: &Weight) {
        if weight.database == Database::OWN {
            return;
        }
        match weight.written {
            Written::Never => {}
            Written::By(dot) => self.see_dot(dot),
            Written::ByTwo(one, other) => {
                [one, other].into_iter().for_each(|dot| self.see_dot(dot))
            }
            Written::BySome => self.is_vague = true,
        }
    }

    /// Notes a write.
    #[inline]
    pub(super) fn see_dot(&mut self, dot: Dot) {
        match self.last.iter_mut().find(|last| last.actor == dot.actor) {
            Some(last) => last.hlc = last.hlc.max(dot.hlc),
            None => self.last.push(dot),
        }
    }

    /// Notes that a key of another database than the first comes or goes.
    pub(super) fn count(&mut self, hash: u64, database: Database, comes: bool) {
        match (database, comes) {
            (Database::FIRST, _) => {}
            (Database::OWN, true) => self.own.push(hash),
            (Database::OWN, false) => {
                let at = self.own.iter().position(|own| *own == hash);
                at.map(|at| self.own.swap_remove(at));
            }
            (_, true) => self.elsewhere += 1,
            (_, false) => self.elsewhere -= 1,
        }
    }

    /// The last writes of all authors, if clearing `which` leaves none but the house's own keys.
    fn all(&self, which: Which) -> Option<&[Dot]> {
        let is_all = which.is_none() || which == Some(Database::FIRST) && self.elsewhere == 0;
        (is_all && !self.is_vague).then_some(&self.last)
    }
}

/// What the marks have seen that a record tells of.
fn seen_by(record: &Record<'_>) -> Vec<Context> {
    let read = |bytes: &[u8]| match Context::decode(&mut Cursor::new(bytes)) {
        Ok(seen) => Some(seen),
        Err(why) => {
            error!(%why, "a mark of what was cleared is unreadable");
            None
        }
    };
    match record {
        Record::Plain(plain) => {
            plain.value.unpack().and_then(|value| read(&value)).into_iter().collect()
        }
        Record::Whole(entry) => {
            let values =
                entry.siblings().map(|(_, value): (Dot, Body<'_>)| value.string().into_owned());
            values.filter_map(|value| read(&value)).collect()
        }
        Record::Delta(_) | Record::Part(_) => Vec::new(),
    }
}

/// Whether all that is known of a key was seen; not said of what is only on disk.
fn is_seen(block: &Block, seen: &Context) -> bool {
    match block.form() {
        Form::Plain(plain) => seen.contains(plain.dot),
        Form::ColdPlain(stub) => seen.contains(stub.plain.dot),
        Form::Entry(_) | Form::Large(_) | Form::ColdEntry(_) => {
            context_of(block).is_some_and(|known| seen.descends(&known))
        }
    }
}

impl VnodeWrite<'_> {
    /// Clears one database or all, and appends the record that tells the others. `false`: nothing was done, for
    /// what is known of some key is only on disk.
    pub fn clear_database(&mut self, which: Which, actor: Actor, out: &mut BytesMut) -> bool {
        let found = self.vnode.found.all(which).map(|last| {
            last.iter().fold(Context::new(), |mut seen, &dot| {
                seen.join(&Context::up_to(dot, 0));
                seen
            })
        });
        let found = found.map(|seen| (seen, self.left_own()));
        let is_any = self.vnode.held > self.vnode.found.own.len();
        let (mut seen, mut left) = match found {
            _ if !is_any => return true,
            Some(found) => found,
            None => match self.look_for(which) {
                Looked::OnDisk => return false,
                Looked::Nothing => return true,
                Looked::Seen(seen, left) => (seen, left),
            },
        };
        seen.join(&Context::up_to(Dot::new(self.vnode.hlc, actor), 0));
        let (key, mut value) = (mark_of(self.journal.vnode, self.store.main, which), Vec::new());
        if let Some((_, held)) = self.vnode.marks.0.iter().find(|(held, _)| *held == which) {
            seen.join(held);
        }
        seen.encode(&mut value);
        let put = Change::Put { value: value.into(), expire: Expire::Clear };
        self.apply(&key, &put, actor, out).expect("a SET finds room");
        self.vnode.marks.note(which, &seen);
        left.own.push(key.to_vec());
        self.clear_but(left, which, &seen);
        true
    }

    /// Looks at every key for what is to be cleared.
    fn look_for(&self, which: Which) -> Looked {
        let (mut seen, mut any) = (Context::new(), false);
        let mut see = |dot: Dot| {
            // What its author wrote before was there, too, or is on its way.
            if !seen.contains(dot) {
                seen.join(&Context::up_to(dot, 0));
            }
        };
        let (mut is_told, mut left) = (true, Left::default());
        self.table.visit_blocks(
            |_| true,
            |block| {
                if !is_meant(which, block.key()) {
                    return left.note(block);
                }
                any = true;
                match block.form() {
                    Form::Plain(plain) => see(plain.dot),
                    Form::ColdPlain(stub) => see(stub.plain.dot),
                    Form::Entry(_) | Form::Large(_) | Form::ColdEntry(_) => match context_of(block)
                    {
                        Some(known) => {
                            let marks = known.vector().iter().chain(known.cloud());
                            marks.for_each(|mark| see(mark.dot));
                        }
                        None => is_told = false,
                    },
                }
            },
        );
        match (is_told, any) {
            (false, _) => Looked::OnDisk,
            (true, false) => Looked::Nothing,
            (true, true) => Looked::Seen(seen, left),
        }
    }

    /// The house's own keys, where nothing else is left.
    fn left_own(&self) -> Left {
        let seed = self.seed();
        let find = |&hash: &u64| {
            let (block, _) = self.table.get(hash, |(block, _)| block.is_of(seed, hash))?;
            Some(block.key().to_vec())
        };
        Left { own: self.vnode.found.own.iter().filter_map(find).collect(), others: false }
    }

    /// Whether the key was cleared since dots were set aside for what was `made` for it.
    pub fn was_cleared(&self, key: &[u8], made: &Entry) -> bool {
        let seen = self.vnode.marks.seen_in(key);
        seen.is_some_and(|seen| made.meta().iter().any(|meta| seen.contains(meta.dot)))
    }

    /// A mark has come, or is read from the log.
    pub(in crate::storage) fn heed_mark(&mut self, key: &[u8], record: &Record<'_>) {
        let Some(which) = cleared_by(key) else { return };
        for seen in seen_by(record) {
            self.clear_seen(which, &seen);
        }
        self.vnode.is_patchy = true;
    }

    /// Forgets what a mark has seen. The mark is in the log behind it, so no frame says so.
    fn clear_seen(&mut self, which: Which, seen: &Context) {
        self.vnode.marks.note(which, seen);
        let all = self.vnode.found.all(which);
        if all.is_some_and(|last| last.iter().all(|&dot| seen.contains(dot))) {
            return self.clear_but(self.left_own(), which, seen);
        }
        let mut left = Left::default();
        self.table.visit_blocks(
            |_| true,
            |block| {
                if !is_meant(which, block.key()) || !is_seen(block, seen) {
                    left.note(block);
                }
            },
        );
        self.clear_but(left, which, seen);
    }

    /// The same, when it is known what is left.
    fn clear_but(&mut self, left: Left, which: Which, seen: &Context) {
        self.vnode.meanwhile = None;
        if !left.others {
            return self.clear_but_own(left.own);
        }
        let meant = self.table.blocks().filter(|block| is_meant(which, block.key()));
        let keys: Vec<(bool, Vec<u8>)> =
            meant.map(|block| (is_seen(block, seen), block.key().to_vec())).collect();
        for (is_seen, key) in keys {
            let hash = self.seed().key(&key);
            if is_seen {
                self.remove(hash, &key);
            } else {
                self.clear_part(hash, &key, seen);
            }
        }
        self.give_back_table();
    }

    /// Takes all keys out of memory but the house's own, which are few.
    fn clear_but_own(&mut self, own: Vec<Vec<u8>>) {
        let seed = self.seed();
        let mut kept = Vec::new();
        let marks = std::mem::take(&mut self.vnode.marks);
        for name in own {
            let hash = seed.key(&name);
            kept.extend(self.take_block(hash, &name).map(|block| (hash, block)));
        }
        self.clear(self.vnode.cleared);
        self.vnode.marks = marks;
        for (hash, block) in kept {
            let new = Weight::of(seed, hash, &block);
            self.insert(hash, block);
            self.reweigh(hash, &Weight::NONE, &new);
        }
    }

    /// Forgets what was seen of a key to which somebody wrote unseen.
    fn clear_part(&mut self, hash: u64, key: &[u8], seen: &Context) {
        let Some(block) = self.find(hash, key) else { return };
        let base = block.place().unwrap_or_default();
        let mut entry = match block.form() {
            // It has one write, which was not seen.
            Form::Plain(_) | Form::ColdPlain(_) => return,
            Form::Entry(_) | Form::Large(_) => self.take_entry(hash, key),
            Form::ColdEntry(_) => {
                let cold = ColdRecord::of(block).expect("a cold key");
                match self.read_cold(&cold) {
                    Ok(entry) => entry,
                    Err(why) => return error!(%why, "what was cleared stays: it cannot be read"),
                }
            }
        };
        if !entry.drop_seen(seen) {
            return self.put_back(hash, key, entry);
        }
        self.let_go(hash, key);
        self.replay_entry(hash, key, entry, base, false);
    }
}

impl Store {
    /// The hashes of a vnode's marks: who is compared must have them first.
    pub fn marks(&self, vnode: VnodeId) -> Vec<u64> {
        let state = self.vnodes[vnode.index()].lock();
        state
            .marks
            .0
            .iter()
            .map(|(which, _)| self.seed().key(&mark_of(vnode, self.main, *which)))
            .collect()
    }

    /// What is known of a key that is not held: what was cleared with it.
    pub fn cleared_of(&self, vnode: VnodeId, key: &[u8]) -> Option<Context> {
        self.vnodes[vnode.index()].lock().marks.seen_in(key)
    }
}
