//! Splits a replicated command into parts that each write to one [scope](super::scope_map).
//!
//! Redis replicates a conditional write only if it took effect, so MSETNX, MSETEX and SMOVE fall
//! into independent parts, as MSET does. Any other command runs in the scope of its destination,
//! on scratch copies of the keys that it reads elsewhere. A second part then changes its source:
//!
//! ```text
//!  RENAME a b  ──▶  scope of b:  RESTORE scratch (DUMP a), RENAME scratch b, UNLINK scratch
//!                   scope of a:  UNLINK a
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;

use kvorum_command::spec::parse::is_keyword;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_resp::value::RespValue;

use super::scope_map::{MarkerScope, ScopeMap};

/// A command whose keys are all in one scope.
pub(super) struct CommandPart {
    pub(super) scope: MarkerScope,
    pub(super) args: Vec<Bytes>,
    /// The copies that `args` names.
    pub(super) copies: Vec<ScratchCopy>,
}

/// A copy of a key of another scope.
pub(super) struct ScratchCopy {
    pub(super) original: Bytes,
    pub(super) scratch: Bytes,
    /// Set if the command needs only this element of a list.
    list_index: Option<&'static str>,
}

impl ScratchCopy {
    /// The requests that read the original.
    pub(super) fn read_requests(&self) -> Vec<Vec<Bytes>> {
        let key = || self.original.clone();
        match self.list_index {
            Some(index) => vec![vec!["LINDEX".into(), key(), index.into()]],
            None => vec![vec!["DUMP".into(), key()], vec!["PEXPIRETIME".into(), key()]],
        }
    }

    /// The request that makes the copy from their replies; `None` if there is no original.
    pub(super) fn write_request(&self, replies: &[RespValue]) -> Option<Vec<Bytes>> {
        let key = self.scratch.clone();
        match replies {
            [RespValue::Bulk(element)] => Some(vec!["RPUSH".into(), key, element.clone()]),
            [RespValue::Bulk(payload), RespValue::Integer(deadline)] => {
                let deadline = deadline.max(&0).to_string().into();
                Some(vec!["RESTORE".into(), key, deadline, payload.clone(), "ABSTTL".into()])
            }
            _ => None,
        }
    }
}

/// The parts of a command whose keys are at the positions `keys`, in the order in which they must
/// be applied. `None` if it spans scopes and cannot be split.
pub(super) fn split_command(
    scopes: &ScopeMap,
    spec: &Spec,
    args: &[Bytes],
    keys: &[usize],
) -> Option<Vec<CommandPart>> {
    let scope = scopes.scope_of(keys.first().map_or(&[], |&at| &args[at]));
    if keys.iter().skip(1).all(|&at| scopes.scope_of(&args[at]) == scope) {
        return Some(vec![CommandPart { scope, args: args.to_vec(), copies: Vec::new() }]);
    }
    let part = |name: &'static str, key: &Bytes, rest: &[Bytes]| CommandPart {
        scope: scopes.scope_of(key),
        args: [&[name.into(), key.clone()], rest].concat(),
        copies: Vec::new(),
    };
    let per_key = |name, stride| {
        args[1..].chunks(stride).map(|chunk| part(name, &chunk[0], &chunk[1..])).collect()
    };
    let (first, last) = (*keys.first()?, *keys.last()?);
    let into = |destination: usize, list_index| {
        on_copies(scopes, scopes.scope_of(&args[destination]), args, keys, list_index)
    };
    Some(match (spec.name, spec.run) {
        (name, ExecKind::PerKey { stride, .. }) => per_key(name, stride),
        ("msetnx", _) => per_key("mset", 2),
        ("json.mset", _) => {
            // The writes to one key stay together, since one may remove the place of the next.
            let mut parts = BTreeMap::new();
            for write in args[1..].chunks(3) {
                parts
                    .entry(&write[0])
                    .and_modify(|part: &mut CommandPart| part.args.extend_from_slice(write))
                    .or_insert_with(|| part("json.mset", &write[0], &write[1..]));
            }
            parts.into_values().collect()
        }
        ("msetex", _) => {
            let mut options = args.get(last + 2..)?.to_vec();
            options.retain(|word| !is_keyword(word, "NX") && !is_keyword(word, "XX"));
            let value_and_options = |at: usize| [&args[at + 1..at + 2], &options[..]].concat();
            keys.iter().map(|&at| part("set", &args[at], &value_and_options(at))).collect()
        }
        ("smove", _) => {
            vec![part("sadd", &args[last], &args[3..]), part("srem", &args[first], &args[3..])]
        }
        ("lmove", _) if is_keyword(&args[3], "LEFT") => {
            vec![into(last, Some("0")), part("lpop", &args[first], &[])]
        }
        ("lmove" | "rpoplpush", _) => vec![into(last, Some("-1")), part("rpop", &args[first], &[])],
        ("rename" | "renamenx", _) => vec![into(last, None), part("unlink", &args[first], &[])],
        ("copy" | "sort" | "georadius" | "georadiusbymember", _) => vec![into(last, None)],
        ("bitop" | "pfmerge", _) => vec![into(first, None)],
        (name, _) if name.ends_with("store") => vec![into(1, None)],
        _ => return None,
    })
}

/// The command with a scratch copy in the place of each key outside `scope`.
fn on_copies(
    scopes: &ScopeMap,
    scope: MarkerScope,
    args: &[Bytes],
    keys: &[usize],
    list_index: Option<&'static str>,
) -> CommandPart {
    let mut part = CommandPart { scope, args: args.to_vec(), copies: Vec::new() };
    let outside = keys.iter().filter(|&&at| scopes.scope_of(&args[at]) != scope);
    for (&at, scratch) in outside.zip(scopes.scratch_keys(scope)) {
        let original = std::mem::replace(&mut part.args[at], scratch.clone());
        part.copies.push(ScratchCopy { original, scratch, list_index });
    }
    part
}
