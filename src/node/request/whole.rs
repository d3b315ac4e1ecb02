//! Commands over all keys as steps of a unit: DBSIZE, KEYS, RANDOMKEY, SCAN, FLUSHALL, FLUSHDB.
//!
//! Only where one node has all keys: from the first such step on the unit holds all of them.

use crate::base::id::VnodeId;
use crate::command::args::scan::Scan;
use crate::command::row::does::Whole;
use crate::command::row::event::UNNOTICED;
use crate::resp::reply::Reply;
use crate::ring::database::Database;
use crate::value::change::Change;

use super::everywhere::{is_cleared, is_flush, is_flushed};
use super::unit::{SIZE_MAX, Steps};
use super::walk;

/// What the deletion of a key puts into the log beside its name, about.
const TOMBSTONE_SIZE: usize = 64;

impl Steps<'_, '_> {
    /// Runs such a command, whose last argument is the number of the chosen database.
    pub(super) fn whole(&mut self, whole: Whole, args: &[&[u8]], out: &mut Reply) {
        let Some((&&[database], args)) = args.split_last() else {
            return out.error("ERR no database was chosen, nothing was done");
        };
        let database = Database(database);
        let count = self.requests.cluster.routes.main_vnodes();
        let vnodes: Vec<VnodeId> = (0..count).map(VnodeId).collect();
        if let Err(why) = self.hold_all(&vnodes) {
            return out.error(why);
        }
        match whole {
            Whole::DbSize => walk::count(self.unit, database, &vnodes, out),
            Whole::Keys => walk::list(self.unit, (database, args[1]), &vnodes, out),
            Whole::RandomKey => walk::draw(self.unit, self.random, database, &vnodes, out),
            Whole::Scan => match Scan::parse(args) {
                Ok(scan) if !walk::is_cursor(scan.cursor, count) => out.error("ERR invalid cursor"),
                Ok(scan) => {
                    let rest = &vnodes[scan.cursor.vnode.index()..];
                    walk::scan(self.unit, (database, &scan), rest, count, out);
                }
                Err(error) => out.error(error.to_string()),
            },
            Whole::Flush | Whole::FlushDb if !is_flush(args) => out.error("ERR syntax error"),
            Whole::Flush => self.flush(None, &vnodes, out),
            Whole::FlushDb => self.flush(Some(database), &vnodes, out),
        }
    }

    fn hold_all(&mut self, vnodes: &[VnodeId]) -> Result<(), &'static str> {
        if !self.has_all || !self.requests.is_together() {
            return Err(
                "ERR several nodes have the keys: no transaction or script sees all of them",
            );
        }
        let held: Vec<VnodeId> = self.unit.vnodes().collect();
        let others = vnodes.iter().copied().filter(|vnode| !held.contains(vnode));
        self.hold_too(&others.collect::<Vec<_>>())
    }

    /// Deletes every key, or those of one database.
    fn flush(&mut self, only: Option<Database>, vnodes: &[VnodeId], out: &mut Reply) {
        let (mut keys, mut cleared) = (Vec::new(), Vec::new());
        for &vnode in vnodes {
            let Some(held) = self.unit.change(vnode) else { continue };
            if is_cleared(only, &held) {
                cleared.push(vnode);
            } else {
                let live = held.read().live_keys().into_iter();
                keys.extend(live.filter(|key| is_flushed(only, key)));
            }
        }
        let size: usize = keys.iter().map(|key| key.len() + TOMBSTONE_SIZE).sum();
        if self.unit.size() + size > SIZE_MAX {
            return out
                .error("ERR the transaction would change too much: delete fewer keys at once");
        }
        for vnode in cleared {
            self.unit.change(vnode).into_iter().for_each(|mut held| held.clear_sole());
            self.is_cleared = true;
        }
        self.notices.cleared();
        let mark = out.bytes.len();
        for key in &keys {
            let held = self.unit.keys_with(key);
            if held.is_some_and(|held| held.lacks(key, &Change::Delete))
                && let Err(why) = self.unit.warm(key)
            {
                return out.error(format!("ERR the value is on disk and cannot be read: {why}"));
            }
            self.apply(&[(key, Change::Delete, UNNOTICED)], mark, out);
            if out.bytes.len() > mark {
                return;
            }
        }
        out.ok();
    }
}
