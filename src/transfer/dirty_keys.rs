//! Tracks the keys whose values a replay of the stream cannot be trusted to give (sans-I/O).
//!
//! A key becomes *dirty* by a JSON [edit](DocumentWrite::Edit). So do all keys of a command that
//! names a dirty key, as RENAME does. Even the existence of a dirty key is unknown, because an edit
//! may delete it. It is clean again after a deletion, a flush or a
//! [copy](super::dirty_key_copier).
//!
//! Invariant: a clean key depends on no edit. Marking more keys is always safe, so a restart may
//! begin with the dirty keys of a later offset added.

use std::collections::BTreeMap;

use bytes::Bytes;

use kvorum_command::spec::parse::is_keyword;
use kvorum_command::table::resolve;

use super::command_stream::StreamedCommand;
use super::document_write::DocumentWrite;
use super::key_list::KeyList;
use super::parse_number;

/// A database and the name of a key.
pub(super) type DatabaseKey = (u64, Bytes);

/// The dirty keys of one stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct DirtyKeys {
    /// For each key, the end of the last command that has named it.
    touched_at: BTreeMap<DatabaseKey, u64>,
    /// The keys whose deletion is not applied yet.
    deleted: Vec<DatabaseKey>,
}

impl FromIterator<DatabaseKey> for DirtyKeys {
    fn from_iter<I: IntoIterator<Item = DatabaseKey>>(keys: I) -> DirtyKeys {
        let touched_at = keys.into_iter().map(|key| (key, 0)).collect();
        DirtyKeys { touched_at, deleted: Vec::new() }
    }
}

impl DirtyKeys {
    /// Takes the next command of the stream. Returns whether it leaves its keys dirty.
    pub(super) fn track(&mut self, database: u64, command: &StreamedCommand) -> bool {
        let args = &command.args[..];
        let is_edit = matches!(DocumentWrite::of(args), Some(DocumentWrite::Edit));
        if !is_edit && self.is_empty() {
            return false;
        }
        let is = |name| is_keyword(&args[0], name);
        if is("flushall") || is("flushdb") {
            let flushed = self.touched_at.keys().filter(|key| key.0 == database || is("flushall"));
            self.delete(flushed.cloned().collect());
            return false;
        }
        let mut keys = named_keys(database, args);
        if is("del") || is("unlink") {
            self.delete(keys);
            return false;
        }
        if is_edit && keys.is_empty() {
            keys.extend(args.get(1).map(|name| (database, name.clone())));
        }
        let is_dirty = keys.iter().any(|key| is_edit || self.contains(key));
        for (database, name) in keys.iter().filter(|_| is_dirty) {
            // An argument may share the memory of a whole read.
            self.touched_at.insert((*database, Bytes::copy_from_slice(name)), command.offsets.end);
        }
        is_dirty
    }

    fn delete(&mut self, keys: Vec<DatabaseKey>) {
        let removed = keys.iter().filter_map(|key| self.touched_at.remove_entry(key));
        self.deleted.extend(removed.map(|(key, _)| key));
    }

    /// Records that the commands so far are applied.
    pub(super) fn on_applied(&mut self) {
        self.deleted.clear();
    }

    /// Records that a key has a value that the source had at `offset` or later. It stays dirty if a
    /// later command has named it, since the value may lack that one.
    pub(super) fn on_copied(&mut self, key: &DatabaseKey, offset: u64) {
        if self.touched_at.get(key).is_some_and(|&touched_at| touched_at <= offset) {
            self.touched_at.remove(key);
        }
    }

    pub(super) fn contains(&self, key: &DatabaseKey) -> bool {
        self.touched_at.contains_key(key)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.touched_at.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.touched_at.len()
    }

    /// The keys from `first` on, in order.
    pub(super) fn keys_from(&self, first: &DatabaseKey) -> impl Iterator<Item = &DatabaseKey> {
        self.touched_at.range(first..).map(|(key, _)| key)
    }

    /// The keys that a restart must take for dirty.
    pub(super) fn keys_to_save(&self) -> impl Iterator<Item = &DatabaseKey> {
        self.touched_at.keys().chain(&self.deleted)
    }

    pub(super) fn to_list(&self) -> KeyList {
        let mut list = KeyList::default();
        self.touched_at.keys().for_each(|(database, name)| _ = list.add(*database, name));
        list
    }
}

/// The keys that a command reads or writes; none if it is unknown.
fn named_keys(database: u64, args: &[Bytes]) -> Vec<DatabaseKey> {
    let words: Vec<&[u8]> = args.iter().map(|arg| &arg[..]).collect();
    let Ok(spec) = resolve(&words) else { return Vec::new() };
    let positions = spec.key_positions(&words).into_iter().flatten();
    let mut keys: Vec<DatabaseKey> = positions.map(|at| (database, args[at].clone())).collect();
    match (spec.name, &words[1..], &mut keys[..]) {
        ("move", [_, other, ..], _) => {
            keys.extend(parse_number(other).map(|other| (other, args[1].clone())));
        }
        ("copy", [_, _, options @ ..], [_, destination]) => {
            let option = options.windows(2).rfind(|pair| is_keyword(pair[0], "DB"));
            destination.0 = option.and_then(|pair| parse_number(pair[1])).unwrap_or(database);
        }
        _ => {}
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tracks commands in database 0. The nth ends at the offset n.
    fn track_all(lines: &'static str) -> DirtyKeys {
        let mut dirty = DirtyKeys::default();
        for (line, start) in lines.split("; ").zip(0..) {
            let args = line.split(' ').map(Bytes::from).collect();
            dirty.track(0, &StreamedCommand { args, offsets: start..start + 1 });
        }
        dirty
    }

    #[test]
    fn key_is_dirty_while_it_depends_on_an_edit() {
        for (lines, expected) in [
            ("JSON.SET a $ 1 NX; json.mset a . 1 b $ 2; JSON.DEL a; JSON.FORGET b $", ""),
            ("JSON.SET a $.x 1; JSON.DEL b $.x; JSON.CLEAR c; JSON.NUMPOWBY d $ 2", "0a 0b 0c 0d"),
            ("JSON.MSET a $ 1 b .x 2; JSON.SET c $ [1] FPHA FP16", "0a 0b 0c"),
            ("JSON.CLEAR a; RENAME a b; COPY b c DB 2; MOVE b 3; RENAME d e", "0a 0b 2c 3b"),
            ("JSON.CLEAR a; COPY b a DB 1; RENAME c a", "0a 0c"),
            ("JSON.CLEAR a; JSON.CLEAR b; UNLINK c a; RPUSH a 1; JSON.SET b $ 1", "0b"),
            ("JSON.CLEAR a; MOVE a 1; FLUSHDB; PING; SELECT 1; EXEC", "1a"),
            ("JSON.CLEAR a; MOVE a 1; FLUSHALL ASYNC", ""),
        ] {
            let show =
                |(database, name): &DatabaseKey| format!("{database}{}", name.escape_ascii());
            let found: Vec<String> = track_all(lines).touched_at.keys().map(show).collect();
            assert_eq!(found.join(" "), expected, "{lines}");
        }
    }

    #[test]
    fn copy_cleans_a_key_only_if_it_has_the_last_command() {
        let (mut dirty, key) = (track_all("JSON.CLEAR a; PERSIST a"), (0, "a".into()));
        dirty.on_copied(&key, 1);
        assert!(dirty.contains(&key));
        dirty.on_copied(&key, 2);
        assert!(dirty.is_empty());
    }

    #[test]
    fn deleted_key_is_saved_until_the_deletion_is_applied() {
        let mut dirty = track_all("JSON.CLEAR a; DEL a");
        assert_eq!(dirty.keys_to_save().count(), 1);
        dirty.on_applied();
        assert_eq!(dirty.keys_to_save().count(), 0);
    }
}
