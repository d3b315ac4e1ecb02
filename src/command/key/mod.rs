//! Keys of any type: DEL, EXISTS, TYPE, RENAME, COPY and their kin.

pub mod database;
pub mod dump;
pub mod expiry;
pub mod object;
pub mod rows;
pub mod sort;
pub mod sort_rows;

#[cfg(test)]
mod dump_tests;

use crate::value::change::{Change, Expire};
use crate::value::view::{Kind, View, WrongType};

use super::row::event::{DEL, Event, Events, NEW};
use super::row::fault::{Fault, answer};
use super::row::spec::Call;
use super::string::hyperloglog::whole_string;

use database::copy_replaces;

const RENAME: Events =
    &[Event::generic("rename_from"), Event::generic("rename_to").of_one_before()];
const MOVE: Events = &[Event::generic("move_from"), Event::generic("move_to").of_one_before()];
const COPY: Events = &[NEW, Event::generic("copy_to")];

/// One key of `DEL key [key …]` and `UNLINK key [key …]`: 1 if it was there.
pub fn del_part(call: &mut Call<'_, '_>) {
    let key = call.args[1];
    let there = call.views.view(key).is_some();
    if there {
        call.changes.push((key, Change::Delete, DEL));
    }
    call.reply.integer(i64::from(there));
}

/// One key of `EXISTS key [key …]` and `TOUCH key [key …]`: 1 if it is there.
pub fn exists_part(call: &mut Call<'_, '_>) {
    let there = call.views.view(call.args[1]).is_some();
    call.reply.integer(i64::from(there));
}

/// `TYPE key`.
pub fn type_of(call: &mut Call<'_, '_>) {
    let name = call.views.view(call.args[1]).map_or("none", |view| view.kind.name());
    call.reply.simple(name);
}

/// The change that makes another key hold what `view` shows of `key`, with its time to live. Of
/// concurrent values only the visible one goes along, but HyperLogLogs are one.
fn transplant<'a>(
    call: &Call<'_, '_>,
    key: &[u8],
    view: &View<'_>,
) -> Result<Change<'a>, WrongType> {
    if view.kind != Kind::String {
        return Ok(Change::copy(view.expire_at, &*view.fields(view.kind)?));
    }
    let value = whole_string(call.views, key, call.now, view)?.into_owned().into();
    let expire = view.expire_at.map_or(Expire::Clear, Expire::At);
    Ok(Change::Put { value, expire })
}

/// `RENAME key newkey`.
pub fn rename(call: &mut Call<'_, '_>) {
    answer(call, |call| {
        move_key(call, call.args[2], false, RENAME)?;
        call.reply.ok();
        Ok(())
    });
}

/// `RENAMENX key newkey`.
pub fn renamenx(call: &mut Call<'_, '_>) {
    answer(call, |call| {
        let moved = move_key(call, call.args[2], true, RENAME)?;
        call.reply.integer(i64::from(moved));
        Ok(())
    });
}

/// `MOVE key db`, and [behind it](database) `TO` and the key that it becomes there.
pub fn move_elsewhere(call: &mut Call<'_, '_>) {
    answer(call, |call| {
        let to = *call.args.get(4).ok_or(Fault::Syntax)?;
        let moved = match move_key(call, to, true, MOVE) {
            Err(Fault::NoSuchKey) => false,
            moved => moved?,
        };
        call.reply.integer(i64::from(moved));
        Ok(())
    });
}

/// Moves a key unless `only_if_free` forbids it; onto itself nothing moves.
fn move_key<'a>(
    call: &mut Call<'a, '_>,
    to: &'a [u8],
    only_if_free: bool,
    events: Events,
) -> Result<bool, Fault<'a>> {
    let from = call.args[1];
    let view = call.views.view(from).ok_or(Fault::NoSuchKey)?;
    if from == to || (only_if_free && call.views.view(to).is_some()) {
        return Ok(false);
    }
    call.changes.push((to, transplant(call, from, &view)?, &[NEW]));
    call.changes.push((from, Change::Delete, events));
    Ok(true)
}

/// `COPY source destination [DB database] [REPLACE]`, with a destination [in that database](database).
pub fn copy(call: &mut Call<'_, '_>) {
    answer(call, |call| {
        let (from, to) = (call.args[1], call.args[2]);
        let replace = copy_replaces(to, &call.args[3..])?;
        if from == to {
            return Err(Fault::SameKey);
        }
        let source = call.read(from);
        let source = source.filter(|_| replace || call.views.view(to).is_none());
        if let Some(view) = &source {
            call.changes.push((to, transplant(call, from, view)?, COPY));
        }
        call.reply.integer(i64::from(source.is_some()));
        Ok(())
    });
}
