//! Hash commands: HSET, HGET and related commands.
//!
//! A write names only the fields that it touches, so concurrent writes to different fields both
//! survive. Rewriting a field is a new write even if the value is the same, so it wins over a
//! concurrent delete. HSET clears a field's TTL; an increment keeps it
//! ([`hash_expiry`](expiry)).

pub(crate) mod compound;
pub mod expiry;
pub mod specs;

#[cfg(test)]
mod tests;

use kvorum_base::events::EventClass;
use kvorum_base::rng::SplitMix64;
use kvorum_resp::reply::Protocol;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Amount, Edit, Mutation};
use kvorum_value::number::{is_finite, parse_float, parse_strict_integer};
use kvorum_value::view::ValueKind;

use super::args::collection::{
    count_absent, elements, parse_sample_count, remove_named, reply_contains, reply_len,
    sample_indices,
};
use super::spec::CommandContext;
use super::spec::error::{CommandError, reply_or_error};
use super::spec::event::{KeyEvent, KeyEvents};
use super::spec::parse::{is_keyword, parse_i64};
use super::string::counter::{float_increment, parse_amount};

const HSET: KeyEvents = &[KeyEvent::new(EventClass::Hash, "hset")];
const HDEL: KeyEvents = &[KeyEvent::new(EventClass::Hash, "hdel")];
const HINCRBY: KeyEvents = &[KeyEvent::new(EventClass::Hash, "hincrby")];
const HINCRBYFLOAT: KeyEvents = &[KeyEvent::new(EventClass::Hash, "hincrbyfloat")];

/// Writes field-value pairs and returns the number of new fields.
fn set_fields<'a>(
    call: &mut CommandContext<'a, '_>,
    command: &'static str,
) -> Result<usize, CommandError<'a>> {
    let (key, pairs) = (call.args[1], &call.args[2..]);
    if !pairs.len().is_multiple_of(2) {
        return Err(CommandError::Arity(command));
    }
    let view = call.views.view(key);
    let fields = elements(view.as_ref(), ValueKind::Hash)?;
    let pairs = pairs.as_chunks::<2>().0.iter();
    let created = count_absent(&fields, &call.args[2..], 2);
    let edits = pairs.map(|pair| Edit::field(pair[0], pair[1]));
    call.mutations.push((key, Mutation::edit(ValueKind::Hash, edits), HSET));
    Ok(created)
}

/// `HSET key field value [field value …]`. If a field is given twice, the last value wins.
pub fn hset(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let created = set_fields(call, "hset")?;
        call.reply.integer(created as i64);
        Ok(())
    });
}

/// `HMSET key field value [field value …]`.
pub(crate) fn hmset(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        set_fields(call, "hmset")?;
        call.reply.ok();
        Ok(())
    });
}

/// `HSETNX key field value`.
pub(crate) fn hsetnx(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, field) = (call.args[1], call.args[2]);
        let view = call.views.view(key);
        let is_absent = !elements(view.as_ref(), ValueKind::Hash)?.contains(field);
        if is_absent {
            let edit = Edit::field(field, call.args[3]);
            call.mutations.push((key, Mutation::edit(ValueKind::Hash, [edit]), HSET));
        }
        call.reply.integer(i64::from(is_absent));
        Ok(())
    });
}

/// Replies with a field's value, or null.
fn reply_value(call: &mut CommandContext<'_, '_>, field: Option<Element<'_>>) {
    match field {
        Some(field) => call.reply.bulk(&field.value),
        None => call.reply.null(),
    }
}

/// `HGET key field`.
pub fn hget(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        reply_value(call, elements(view.as_ref(), ValueKind::Hash)?.get(call.args[2]));
        Ok(())
    });
}

/// `HMGET key field [field …]`.
pub(crate) fn hmget(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        call.reply.array(call.args.len() - 2);
        for lookup in fields.look_up(call.args[2..].iter().copied()) {
            reply_value(call, lookup.element());
        }
        Ok(())
    });
}

/// `HSTRLEN key field`.
pub(crate) fn hstrlen(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        let len = fields.get(call.args[2]).map_or(0, |field| field.value.len());
        call.reply.integer(len as i64);
        Ok(())
    });
}

/// `HEXISTS key field`.
pub(crate) fn hexists(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| reply_contains(call, ValueKind::Hash));
}

/// `HLEN key`.
pub(crate) fn hlen(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| reply_len(call, ValueKind::Hash));
}

/// `HDEL key field [field …]`.
pub(crate) fn hdel(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| remove_named(call, ValueKind::Hash, HDEL));
}

/// `HGETALL key`.
pub fn hgetall(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        call.reply.map(fields.len());
        for field in fields.iter() {
            call.reply.bulk(&field.name);
            call.reply.bulk(&field.value);
        }
        Ok(())
    });
}

/// `HKEYS key`.
pub(crate) fn hkeys(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        call.reply.array(fields.len());
        fields.iter().for_each(|field| call.reply.bulk(&field.name));
        Ok(())
    });
}

/// `HVALS key`.
pub(crate) fn hvals(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        call.reply.array(fields.len());
        fields.iter().for_each(|field| call.reply.bulk(&field.value));
        Ok(())
    });
}

/// Records an increment of the field `call.args[2]`, which was `old` and is now `sum`.
fn push_increment(
    call: &mut CommandContext<'_, '_>,
    old: Option<&Element<'_>>,
    (amount, sum): (Option<Amount>, &[u8]),
    events: KeyEvents,
) {
    let (name, expire_at) = (call.args[2].into(), old.and_then(|old| old.expire_at));
    let edit = match amount.filter(|_| !call.views.is_single_node()) {
        None => Edit::Set { name, value: sum.to_vec().into(), expire_at },
        Some(amount) => Edit::Add { name, amount },
    };
    call.mutations.push((call.args[1], Mutation::edit_one(ValueKind::Hash, edit), events));
}

/// `HINCRBY key field increment`.
pub(crate) fn hincrby(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let by = parse_i64(call.args[3])?;
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        let old = fields.get(call.args[2]);
        let number = match &old {
            Some(field) => {
                parse_strict_integer(&field.value).ok_or(CommandError::FieldNotInteger)?
            }
            None => 0,
        };
        let sum = number.checked_add(by).ok_or(CommandError::Overflow)?;
        let mut digits = itoa::Buffer::new();
        let increment = (Some(Amount::Int(by.into())), digits.format(sum).as_bytes());
        push_increment(call, old.as_ref(), increment, HINCRBY);
        call.reply.integer(sum);
        Ok(())
    });
}

/// `HINCRBYFLOAT key field increment`.
pub(crate) fn hincrbyfloat(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let increment = parse_amount(call.args[3])?;
        if !is_finite(increment) {
            return Err(CommandError::InfiniteIncrement);
        }
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        let old = fields.get(call.args[2]);
        let number = match &old {
            Some(field) => parse_float(&field.value).ok_or(CommandError::FieldNotFloat)?,
            None => Amount::Int(0),
        };
        let (amount, text) = float_increment(number, increment)?;
        push_increment(call, old.as_ref(), (amount, &text), HINCRBYFLOAT);
        call.reply.bulk(&text);
        Ok(())
    });
}

/// `HRANDFIELD key [count [WITHVALUES]]`.
pub(crate) fn hrandfield(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let options = match call.args[2..] {
            [] => None,
            [number] => Some((parse_sample_count(number)?, false)),
            [number, word] => {
                let count = parse_sample_count(number)?;
                if !is_keyword(word, "WITHVALUES") {
                    return Err(CommandError::Syntax);
                }
                if count.unsigned_abs() > i64::MAX as u64 / 2 {
                    return Err(CommandError::OutOfRange);
                }
                Some((count, true))
            }
            [number, ..] => return parse_sample_count(number).and(Err(CommandError::Syntax)),
        };
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        match options {
            Some((count, with_values)) => reply_random_fields(call, &fields, count, with_values)?,
            None => match fields.at(SplitMix64::new(call.random).next_index(fields.len())) {
                Some(field) => call.reply.bulk(&field.name),
                None => call.reply.null(),
            },
        }
        Ok(())
    });
}

/// Replies with random fields. In RESP3, WITHVALUES returns them as pairs.
fn reply_random_fields<'a>(
    call: &mut CommandContext<'a, '_>,
    fields: &CollectionView<'_>,
    count: i64,
    with_values: bool,
) -> Result<(), CommandError<'a>> {
    let indices = sample_indices(fields, count, with_values, call.random)?;
    let in_pairs = with_values && call.reply.protocol == Protocol::Resp3;
    let flat = if with_values && !in_pairs { 2 } else { 1 };
    call.reply.array(indices.len() * flat);
    for field in fields.at_each(indices) {
        if in_pairs {
            call.reply.array(2);
        }
        call.reply.bulk(&field.name);
        if with_values {
            call.reply.bulk(&field.value);
        }
    }
    Ok(())
}
