//! Set commands: SADD, SREM, SPOP and related commands. Multi-set operations are in
//! [`set_algebra`](algebra).
//!
//! A set is an observed-remove set. Adding an existing member is still a write, so that the member
//! survives a concurrent removal. If this node is the key's only replica, no removal can be
//! concurrent and the write is skipped.

pub(crate) mod algebra;
pub mod specs;

#[cfg(test)]
mod tests;

use kvorum_base::events::EventClass;
use kvorum_base::rng::SplitMix64;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::view::ValueKind;

use super::args::collection::{
    count_absent, distinct, elements, parse_sample_count, remove_named, reply_contains, reply_len,
    sample_indices,
};
use super::spec::CommandContext;
use super::spec::error::{CommandError, reply_or_error};
use super::spec::event::{KeyEvent, KeyEvents, NO_EVENTS};
use super::spec::parse::parse_i64;

const SADD: KeyEvents = &[KeyEvent::new(EventClass::Set, "sadd")];
const SREM: KeyEvents = &[KeyEvent::new(EventClass::Set, "srem")];
const SPOP: KeyEvents = &[KeyEvent::new(EventClass::Set, "spop")];

/// `SADD key member [member …]`.
pub fn sadd(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let view = call.views.view(key);
        let members = elements(view.as_ref(), ValueKind::Set)?;
        let added = count_absent(&members, &call.args[2..], 1);
        // Another replica may concurrently remove an existing member, and the add must win.
        let events = if added > 0 { SADD } else { NO_EVENTS };
        if added > 0 || !call.views.is_only_replica() {
            let change = match call.args[2..] {
                [member] => Mutation::edit_one(ValueKind::Set, Edit::member(member)),
                ref members => add_all(members),
            };
            call.mutations.push((key, change, events));
        }
        call.reply.integer(added as i64);
        Ok(())
    });
}

#[inline(never)] // Common requests skip it.
fn add_all<'a>(members: &[&'a [u8]]) -> Mutation<'a> {
    Mutation::edit(ValueKind::Set, distinct(members.iter().copied()).map(Edit::member))
}

/// `SREM key member [member …]`.
pub(crate) fn srem(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| remove_named(call, ValueKind::Set, SREM));
}

/// `SCARD key`.
pub(crate) fn scard(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| reply_len(call, ValueKind::Set));
}

/// `SISMEMBER key member`.
pub(crate) fn sismember(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| reply_contains(call, ValueKind::Set));
}

/// `SMISMEMBER key member [member …]`.
pub(crate) fn smismember(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let members = elements(view.as_ref(), ValueKind::Set)?;
        call.reply.array(call.args.len() - 2);
        for lookup in members.look_up(call.args[2..].iter().copied()) {
            call.reply.integer(i64::from(lookup.exists()));
        }
        Ok(())
    });
}

/// `SMEMBERS key`.
pub fn smembers(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let members = elements(view.as_ref(), ValueKind::Set)?;
        call.reply.set(members.len());
        members.iter().for_each(|member| call.reply.bulk(&member.name));
        Ok(())
    });
}

/// `SMOVE source destination member`: replies 1 if the member was in the source.
pub(crate) fn smove(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (from, to, member) = (call.args[1], call.args[2], call.args[3]);
        let Some(source) = call.views.view(from) else {
            call.reply.integer(0);
            return Ok(());
        };
        let is_member = source.collection(ValueKind::Set)?.contains(member);
        let target = call.views.view(to);
        let is_new = !elements(target.as_ref(), ValueKind::Set)?.contains(member);
        if is_member && from != to {
            call.mutations.push((
                from,
                Mutation::edit(ValueKind::Set, [Edit::remove(member)]),
                SREM,
            ));
            // Opposite moves on two sides of a partition must not empty both sets. At least one
            // side misses a member, and its add wins.
            if is_new || !(call.views.is_only_replica() || call.views.has_all_members()) {
                call.mutations.push((
                    to,
                    Mutation::edit(ValueKind::Set, [Edit::member(member)]),
                    if is_new { SADD } else { NO_EVENTS },
                ));
            }
        }
        call.reply.integer(i64::from(is_member));
        Ok(())
    });
}

/// `SPOP key [count]`.
pub(crate) fn spop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| match call.args[2..] {
        [] => pop_one(call),
        [number] => pop_many(call, number),
        _ => Err(CommandError::Syntax),
    });
}

fn pop_one<'a>(call: &mut CommandContext<'a, '_>) -> Result<(), CommandError<'a>> {
    let key = call.args[1];
    let view = call.views.view(key);
    let members = elements(view.as_ref(), ValueKind::Set)?;
    match members.at(SplitMix64::new(call.random).next_index(members.len())) {
        Some(member) => {
            call.reply.bulk(&member.name);
            let edit = Edit::remove(member.name.into_owned());
            call.mutations.push((key, Mutation::edit_one(ValueKind::Set, edit), SPOP));
        }
        None => call.reply.null(),
    }
    Ok(())
}

fn pop_many<'a>(call: &mut CommandContext<'a, '_>, number: &[u8]) -> Result<(), CommandError<'a>> {
    let number =
        parse_i64(number).ok().filter(|&number| number >= 0).ok_or(CommandError::NotPositive)?;
    let key = call.args[1];
    let view = call.views.view(key);
    let members = elements(view.as_ref(), ValueKind::Set)?;
    let indices = sample_indices(&members, number, false, call.random)?;
    call.reply.set(indices.len());
    // Popping all members deletes the key, which is one small mutation whatever the set's size.
    let takes_all = indices.len() == members.len();
    let mut edits = Vec::with_capacity(if takes_all { 0 } else { indices.len() });
    for member in members.at_each(indices) {
        call.reply.bulk(&member.name);
        if !takes_all {
            edits.push(Edit::remove(member.name.into_owned()));
        }
    }
    if takes_all && !members.is_empty() {
        call.mutations.push((key, Mutation::Delete, SPOP));
    } else if !edits.is_empty() {
        call.mutations.push((key, Mutation::edit(ValueKind::Set, edits), SPOP));
    }
    Ok(())
}

/// `SRANDMEMBER key [count]`.
pub(crate) fn srandmember(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let count = match call.args[2..] {
            [] => None,
            [number] => Some(parse_sample_count(number)?),
            _ => return Err(CommandError::Syntax),
        };
        let view = call.views.view(call.args[1]);
        let members = elements(view.as_ref(), ValueKind::Set)?;
        let Some(count) = count else {
            match members.at(SplitMix64::new(call.random).next_index(members.len())) {
                Some(member) => call.reply.bulk(&member.name),
                None => call.reply.null(),
            }
            return Ok(());
        };
        let indices = sample_indices(&members, count, false, call.random)?;
        call.reply.array(indices.len());
        for member in members.at_each(indices) {
            call.reply.bulk(&member.name);
        }
        Ok(())
    });
}
