//! Commands on keys of any type: DEL, EXISTS, TYPE, RENAME, COPY and related commands.

pub mod database;
pub mod dump;
pub mod expiry;
pub mod object;
pub mod sort;
pub(crate) mod sort_specs;
pub mod specs;

#[cfg(test)]
mod tests;

use kvorum_base::limits::WHOLE_COLLECTION_SIZE_MAX;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::stream::StreamView;
use kvorum_value::view::{KeyView, ValueKind};

use super::spec::CommandContext;
use super::spec::error::{CommandError, reply_or_error};
use super::spec::event::{DEL, KeyEvent, KeyEvents, NEW};
use super::string::sibling_union::merged_string;

use database::copy_replaces;

const RENAME: KeyEvents =
    &[KeyEvent::generic("rename_from"), KeyEvent::generic("rename_to").on_previous_key()];
const MOVE: KeyEvents =
    &[KeyEvent::generic("move_from"), KeyEvent::generic("move_to").on_previous_key()];
const COPY: KeyEvents = &[NEW, KeyEvent::generic("copy_to")];

/// Handles one key of `DEL key [key …]` or `UNLINK key [key …]`: replies 1 if it existed.
pub(crate) fn del_part(call: &mut CommandContext<'_, '_>) {
    let key = call.args[1];
    let exists = call.views.view(key).is_some();
    if exists {
        call.mutations.push((key, Mutation::Delete, DEL));
    }
    call.reply.integer(i64::from(exists));
}

/// `KV.DEL_TYPED key type`: DEL, if the key has this type.
pub(crate) fn del_typed(call: &mut CommandContext<'_, '_>) {
    match call.views.view(call.args[1]).map(|view| view.kind.name().as_bytes()) {
        Some(kind) if kind == call.args[2] => del_part(call),
        _ => call.reply.integer(0),
    }
}

/// Handles one key of `EXISTS key [key …]` or `TOUCH key [key …]`: replies 1 if it exists.
pub(crate) fn exists_part(call: &mut CommandContext<'_, '_>) {
    let exists = call.views.view(call.args[1]).is_some();
    call.reply.integer(i64::from(exists));
}

/// `TYPE key`.
pub(crate) fn type_of(call: &mut CommandContext<'_, '_>) {
    let name = call.views.view(call.args[1]).map_or("none", |view| view.kind.name());
    call.reply.simple(name);
}

const TOO_LARGE_TO_COPY: &str = "ERR the collection would be larger than 640 MB, nothing was done";
const _: () = assert!(WHOLE_COLLECTION_SIZE_MAX == 640 << 20, "as in the error");

/// Builds the mutation that copies `view`, the value of `key`, and its TTL to another key. Of
/// several siblings only the visible one is copied, unless they have a union.
fn copy_mutation<'a>(
    call: &CommandContext<'_, '_>,
    key: &[u8],
    view: &KeyView<'_>,
) -> Result<Mutation<'a>, CommandError<'a>> {
    if view.kind != ValueKind::String {
        let elements = view.collection(view.kind)?;
        if elements.stored_size() > WHOLE_COLLECTION_SIZE_MAX {
            return Err(CommandError::Custom(TOO_LARGE_TO_COPY));
        }
        if view.kind == ValueKind::Stream {
            let elements = StreamView::of(&elements).export(&call.views.version_vector(key));
            return Ok(Mutation::create(view.kind, view.expire_at, elements));
        }
        return Ok(Mutation::copy(view.expire_at, &elements));
    }
    let value = merged_string(call.views, key, call.now, view)?.into_owned().into();
    let expire = view.expire_at.map_or(Expire::Clear, Expire::At);
    Ok(Mutation::Put { value, expire })
}

/// `RENAME key newkey`.
pub fn rename(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        move_key(call, call.args[2], false, RENAME)?;
        call.reply.ok();
        Ok(())
    });
}

/// `RENAMENX key newkey`.
pub(crate) fn renamenx(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let moved = move_key(call, call.args[2], true, RENAME)?;
        call.reply.integer(i64::from(moved));
        Ok(())
    });
}

/// `MOVE key db`, [rewritten](database) to end with `TO` and the stored key in the target database.
pub(crate) fn move_to_db(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let to = *call.args.get(4).ok_or(CommandError::Syntax)?;
        let moved = match move_key(call, to, true, MOVE) {
            Err(CommandError::NoSuchKey) => false,
            moved => moved?,
        };
        call.reply.integer(i64::from(moved));
        Ok(())
    });
}

/// Moves a key, unless `only_if_absent` is set and the destination exists. Moving a key onto itself
/// does nothing.
fn move_key<'a>(
    call: &mut CommandContext<'a, '_>,
    to: &'a [u8],
    only_if_absent: bool,
    events: KeyEvents,
) -> Result<bool, CommandError<'a>> {
    let from = call.args[1];
    let view = call.views.view(from).ok_or(CommandError::NoSuchKey)?;
    if from == to || (only_if_absent && call.views.view(to).is_some()) {
        return Ok(false);
    }
    call.mutations.push((to, copy_mutation(call, from, &view)?, &[NEW]));
    call.mutations.push((from, Mutation::Delete, events));
    Ok(true)
}

/// `COPY source destination [DB database] [REPLACE]`, with a destination [in that
/// database](database).
pub fn copy(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (from, to) = (call.args[1], call.args[2]);
        let replace = copy_replaces(to, &call.args[3..])?;
        if from == to {
            return Err(CommandError::SameKey);
        }
        let source = call.read(from);
        let source = source.filter(|_| replace || call.views.view(to).is_none());
        if let Some(view) = &source {
            call.mutations.push((to, copy_mutation(call, from, view)?, COPY));
        }
        call.reply.integer(i64::from(source.is_some()));
        Ok(())
    });
}
