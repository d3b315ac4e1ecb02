//! An upper bound of what a transaction will log. It decides whether a MULTI needs an
//! [undo](super::undo) log, and whether a shard accepts its part, which it cannot refuse after the
//! decision. RENAME, EXPIRE and related commands log stored values again.

use std::collections::BTreeMap;

use kvorum_base::limits::PEER_FRAME_SIZE_MAX;
use kvorum_command::json::growth::{growth_bound, may_match_many};
use kvorum_command::key::sort::has_key_patterns;
use kvorum_command::spec::flags::{Access, AclCategory, Flag};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::string::bloom_options::reserved_size;
use kvorum_storage::store::disk_space::LoggedSize;
use kvorum_storage::store::txn::TxnGuard;
use kvorum_value::document::DocumentText;
use kvorum_value::view::{KeyReader, ValueKind};

use super::{SIZE_MAX, SpecAndArgs};

/// A command that logs fewer bytes is not worth tracking by key.
const TRACKED_SIZE_MIN: usize = 1 << 10;

/// An element's record has about so many bytes besides its name and value.
const ELEMENT_OVERHEAD: usize = 16;

/// The most that these commands log. A script may write up to `script_size_max` bytes.
pub(super) fn size_bound<'a>(
    txn: &TxnGuard<'_>,
    commands: impl Iterator<Item = SpecAndArgs<'a>>,
    script_size_max: usize,
) -> usize {
    let (mut sizes, mut total, mut for_scripts) =
        (ValueSizes { txn, changed: BTreeMap::new(), untracked: 0 }, 0, 0);
    for command @ (spec, _) in commands {
        if matches!(spec.run, ExecKind::Atomic(_)) {
            for_scripts = script_size_max;
        } else if spec.flags.has(Flag::Write) {
            total = (total + sizes.bound_of(command)).min(PEER_FRAME_SIZE_MAX);
        }
    }
    (total + for_scripts).min(PEER_FRAME_SIZE_MAX)
}

/// Whether it is an EXPIRE that deletes its key.
fn expires_at_once((spec, args): SpecAndArgs<'_>) -> bool {
    spec.name.contains("expire") && matches!(args.get(2), Some([b'0'] | [b'-', ..]))
}

/// A command's keys, and for each whether the command only stores to it.
fn keys_of<'a>((spec, args): SpecAndArgs<'a>) -> impl Iterator<Item = (&'a [u8], bool)> {
    spec.key_specs.iter().flat_map(move |key_spec| {
        let is_target = !spec.rewrites_values()
            || key_spec.accesses.has(Access::Ow)
            || key_spec.accesses.has(Access::Insert) && spec.key_specs.len() > 1;
        key_spec.positions(args).into_iter().flatten().map(move |at| (args[at], is_target))
    })
}

/// The values' sizes, as the commands so far would leave them.
struct ValueSizes<'t, 'u, 'a> {
    txn: &'t TxnGuard<'u>,
    changed: BTreeMap<&'a [u8], LoggedSize>,
    /// What small commands have added, to any key.
    untracked: usize,
}

impl<'a> ValueSizes<'_, '_, 'a> {
    fn size_of(&self, key: &[u8]) -> LoggedSize {
        let stored = || self.txn.read(key)?.logged_size(key);
        self.changed.get(key).copied().or_else(stored).unwrap_or_default()
    }

    /// The most that a command which rewrites values logs of this one.
    fn rewritten_size(&self, spec: &Spec, key: &[u8]) -> usize {
        let is_ttl_change = !spec.builds_value() && spec.categories.has(AclCategory::Keyspace);
        let size = self.size_of(key);
        if is_ttl_change { size.with_ttl } else { size.whole + self.untracked }
    }

    /// At least the length of the text of the document `key`.
    fn document_len(&self, key: &[u8]) -> usize {
        let stored = self
            .txn
            .peek(key)
            .and_then(|view| Some(DocumentText::len_of(&*view.collection(ValueKind::Json).ok()?)));
        stored.unwrap_or(0) + self.size_of(key).whole + self.untracked
    }

    fn bound_of(&mut self, command @ (spec, args): SpecAndArgs<'a>) -> usize {
        let given = args.iter().map(|arg| arg.len() + ELEMENT_OVERHEAD).sum::<usize>()
            + reserved_size(spec.name, args);
        let mut size = given;
        if spec.rewrites_values() && !expires_at_once(command) {
            let sources = keys_of(command).filter(|(_, is_target)| !is_target);
            size += sources.map(|(key, _)| self.rewritten_size(spec, key)).sum::<usize>();
        }
        if spec.categories.has(AclCategory::Json) && may_match_many(args) {
            let len = keys_of(command).map(|(key, _)| self.document_len(key)).sum::<usize>();
            size += growth_bound(given, len);
        } else if spec.flags.has(Flag::Movablekeys) && has_key_patterns(spec, args) {
            size += SIZE_MAX;
        }
        if size < TRACKED_SIZE_MIN {
            self.untracked += given;
            return size;
        }
        let targets = keys_of(command).filter(|(_, is_target)| *is_target).count();
        for (key, is_target) in keys_of(command) {
            // A key may keep what it has, as in RPUSH, and a source may take the arguments.
            let whole = self.size_of(key).whole + if is_target { size / targets } else { given };
            let with_ttl = if is_target { whole } else { self.size_of(key).with_ttl };
            self.changed
                .insert(key, LoggedSize { whole: whole.min(PEER_FRAME_SIZE_MAX), with_ttl });
        }
        size
    }
}
