//! Commands over all keys inside a transaction: DBSIZE, KEYS, RANDOMKEY, SCAN, FLUSHALL, FLUSHDB.
//!
//! They work only if one node coordinates all keys. From the first such command on, the transaction
//! holds all vnode locks. A `linear` group runs them as transactions even if they come alone; DBSIZE,
//! RANDOMKEY and SCAN then lock only what they read.

use kvorum_base::id::VnodeId;
use kvorum_command::args::scan::ScanArgs;
use kvorum_command::spec::event::NO_EVENTS;
use kvorum_command::spec::handler::FanOutCommand;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_value::mutation::Mutation;

use super::{SIZE_MAX, TxnExecutor};
use crate::request::flush::{
    DELETE_SIZE, are_too_many_deletes, can_clear_vnode, has_valid_flush_args, is_flushed,
};
use crate::request::scan;

impl TxnExecutor<'_, '_> {
    /// Runs such a command. Its last argument is the number of the selected database.
    /// `is_part`: it is the share of one `linear` group in a command that covers other keys too.
    pub(in crate::request) fn run_all_keys_command(
        &mut self,
        kind: FanOutCommand,
        args: &[&[u8]],
        is_part: bool,
        out: &mut Reply,
    ) {
        let Some((&&[database], args)) = args.split_last() else {
            return out.error("ERR no database was chosen, nothing was done");
        };
        let database = Database(database);
        self.read_commit = None;
        let (store, is_alone) =
            (&self.executor.engine.store, is_part && self.executor.scope.is_some());
        if is_alone
            && kind == FanOutCommand::DbSize
            && let Some(count) = store.exact_total(database)
        {
            return out.integer(count as i64);
        }
        let vnodes: Vec<VnodeId> = self.executor.own_vnodes().map(VnodeId).collect();
        if is_alone && kind == FanOutCommand::RandomKey && self.probe_one(database, &vnodes, out) {
            return;
        }
        if !(is_alone && kind == FanOutCommand::Scan)
            && let Err(why) = self.lock_all(&vnodes, is_part)
        {
            return out.error(why);
        }
        match kind {
            FanOutCommand::DbSize => scan::count(self.txn, database, &vnodes, out),
            FanOutCommand::Keys => scan::list(self.txn, (database, args[1]), &vnodes, out),
            FanOutCommand::RandomKey => {
                scan::random_key(self.txn, self.random, database, &vnodes, out)
            }
            FanOutCommand::Scan => match ScanArgs::parse(args) {
                Ok(scan) => self.scan((database, &scan), &vnodes, is_part, out),
                Err(error) => out.error(error.to_string()),
            },
            FanOutCommand::Flush | FanOutCommand::FlushDb if !has_valid_flush_args(args) => {
                out.error("ERR syntax error")
            }
            FanOutCommand::Flush => self.flush(None, &vnodes, out),
            FanOutCommand::FlushDb => self.flush(Some(database), &vnodes, out),
        }
    }

    /// Replies with a random key, if one drawn vnode has one. Returns whether it did.
    fn probe_one(&mut self, database: Database, vnodes: &[VnodeId], out: &mut Reply) -> bool {
        // Only the holder of the turn may lock the other vnodes afterwards.
        if !self.owns_ring || self.ring.is_some() {
            return false;
        }
        let (store, txn) = (&self.executor.engine.store, &*self.txn);
        let size =
            |it| store.exact_count(it, database).unwrap_or_else(|| txn.live_in(it, database));
        let Some(nth) = scan::draw_vnode(self.random, vnodes, size) else { return false };
        (self.txn.read_vnode(vnodes[nth]).is_some() || self.lock_more(&vnodes[nth..=nth]).is_ok())
            && scan::probe_for_key(self.txn, self.random, (database, vnodes[nth]), out)
    }

    /// Locks the vnodes that it needs to find its keys, unless it has them. It passes the empty ones,
    /// since a scan need not return a key that is added meanwhile.
    fn scan(
        &mut self,
        (database, scan): (Database, &ScanArgs<'_>),
        vnodes: &[VnodeId],
        is_part: bool,
        out: &mut Reply,
    ) {
        let (main, all) = self.executor.role.vnode_counts();
        let (store, count) = (&self.executor.engine.store, if is_part { all } else { main });
        if !scan::is_valid_cursor(scan.cursor, count) {
            return out.error("ERR invalid cursor");
        }
        let mut rest = &vnodes[vnodes.partition_point(|vnode| *vnode < scan.cursor.vnode)..];
        let (mut unlocked, mut keys) = (Vec::new(), 0);
        for (nth, &vnode) in rest.iter().enumerate() {
            let live = store.exact_count(vnode, database);
            if live != Some(0) && self.txn.read_vnode(vnode).is_none() {
                unlocked.push(vnode);
                // The cursor may have passed most of the first vnode.
                keys += if nth > 0 { live.unwrap_or(0) } else { 0 };
            }
            if keys >= scan.count {
                rest = &rest[..=nth];
                break;
            }
        }
        match if unlocked.is_empty() { Ok(()) } else { self.lock_more(&unlocked) } {
            Ok(()) => scan::scan(self.txn, (database, scan), rest, count, out),
            Err(why) => out.error(why),
        }
    }

    fn lock_all(&mut self, vnodes: &[VnodeId], is_part: bool) -> Result<(), &'static str> {
        // A part has no keys, so it takes the locks in order.
        if !(is_part && self.executor.scope.is_some()
            || self.owns_ring && self.executor.is_together())
        {
            return Err(
                "ERR several nodes have the keys: a transaction or script cannot access all of \
                 them",
            );
        }
        let locked: Vec<VnodeId> = self.txn.vnodes().collect();
        let others = vnodes.iter().copied().filter(|vnode| !locked.contains(vnode));
        self.lock_more(&others.collect::<Vec<_>>())
    }

    /// Deletes every key, or those of one database.
    fn flush(&mut self, only: Option<Database>, vnodes: &[VnodeId], out: &mut Reply) {
        const TOO_MUCH: &str =
            "ERR the transaction would change too much: delete fewer keys at once";
        let (mut listed, mut cleared, mut count) = (Vec::new(), Vec::new(), 0);
        for &vnode in vnodes {
            let Some(locked) = self.txn.write_vnode(vnode) else { continue };
            if can_clear_vnode(only, &locked) {
                cleared.push(vnode);
            } else {
                count += only.map_or(locked.read().key_count(), |it| locked.live_in(it));
                listed.push(vnode);
            }
        }
        if are_too_many_deletes(&self.executor.engine, || count) {
            return self.fail_and_undo(TOO_MUCH, out);
        }
        let wanted = |key: &[u8]| is_flushed(only, Database::of(key));
        let locked = listed.into_iter().filter_map(|vnode| self.txn.read_vnode(vnode));
        let keys: Vec<_> = locked.flat_map(|keys| keys.live_keys(&wanted)).collect();
        let size: usize = keys.iter().map(|key| key.len() + DELETE_SIZE).sum();
        if self.txn.size() + size > SIZE_MAX {
            return self.fail_and_undo(TOO_MUCH, out);
        }
        for vnode in cleared {
            self.txn
                .write_vnode(vnode)
                .into_iter()
                .for_each(|mut locked| locked.clear_as_only_replica());
            self.is_cleared = true;
        }
        self.write.events.on_flushed();
        self.executor.engine.flushes.record(only);
        let mark = out.bytes.len();
        for key in &keys {
            let locked = self.txn.write_key(key);
            if locked.is_some_and(|locked| locked.needs_load(key, &Mutation::Delete))
                && let Err(why) = self.txn.load(key)
            {
                return self.fail_to_read(&why, out);
            }
            self.apply(&[(key, Mutation::Delete, NO_EVENTS)], mark, out);
            if out.bytes.len() > mark {
                return;
            }
        }
        out.ok();
    }
}
