//! Hash field expiry (Redis 7.4): the HEXPIRE and HTTL families, and HPERSIST.
//!
//! A field's TTL is stored with its value, so setting a TTL rewrites the field with its current
//! value. From the expiry millisecond on the field is invisible to all clients, and so is the hash
//! if that was its last field.
//!
//! ```text
//! HEXPIRE key seconds [NX | XX | GT | LT] FIELDS 2 a b
//!     ─► -2 no such field · 0 condition not met · 1 set · 2 deleted
//! HTTL key FIELDS 2 a b
//!     ─► -2 no such field · -1 no TTL
//! ```

use std::borrow::Cow;
use std::collections::HashMap;

use crate::args::collection::elements;
use crate::args::time_unit::TimeUnit;
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{KeyEvent, KeyEvents};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::events::EventClass;
use kvorum_base::time::UnixMs;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::ValueKind;

use super::HDEL;

pub(super) const HEXPIRE: KeyEvents = &[KeyEvent::new(EventClass::Hash, "hexpire")];
pub(super) const HPERSIST: KeyEvents = &[KeyEvent::new(EventClass::Hash, "hpersist")];

/// Latest expiry time of a field, in Unix milliseconds. Redis stores it in 46 bits.
const EXPIRY_MAX_MS: i64 = 0x0000_FFFF_FFFF_FFFE >> 2;

const NO_FIELD: i64 = -2;
const NO_TTL: i64 = -1;
const CONDITION_NOT_MET: i64 = 0;
const UPDATED: i64 = 1;
const DELETED: i64 = 2;

/// The NX, XX, GT or LT condition on a field's current TTL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldExpireCondition {
    Always,
    IfNoTtl,
    IfHasTtl,
    IfLater,
    IfEarlier,
}

impl FieldExpireCondition {
    /// Parses an optional condition at the start of `words`. Also returns the remaining arguments.
    fn parse_leading<'c, 'a>(words: &'c [&'a [u8]]) -> (FieldExpireCondition, &'c [&'a [u8]]) {
        const WORDS: [(&str, FieldExpireCondition); 4] = [
            ("NX", FieldExpireCondition::IfNoTtl),
            ("XX", FieldExpireCondition::IfHasTtl),
            ("GT", FieldExpireCondition::IfLater),
            ("LT", FieldExpireCondition::IfEarlier),
        ];
        let [first, rest @ ..] = words else { return (FieldExpireCondition::Always, words) };
        match WORDS.iter().find(|(word, _)| is_keyword(first, word)) {
            Some(&(_, condition)) => (condition, rest),
            None => (FieldExpireCondition::Always, words),
        }
    }

    /// A missing TTL counts as infinite.
    fn allows(self, current: Option<UnixMs>, expiry: UnixMs) -> bool {
        match self {
            FieldExpireCondition::Always => true,
            FieldExpireCondition::IfNoTtl => current.is_none(),
            FieldExpireCondition::IfHasTtl => current.is_some(),
            FieldExpireCondition::IfLater => current.is_some_and(|at| expiry > at),
            FieldExpireCondition::IfEarlier => current.is_none_or(|at| expiry < at),
        }
    }
}

/// Parses `FIELDS number field [field …]`. `count_error` is the error for an invalid number.
pub(super) fn parse_fields<'c, 'a>(
    words: &'c [&'a [u8]],
    count_error: CommandError<'a>,
) -> Result<&'c [&'a [u8]], CommandError<'a>> {
    let [word, number, fields @ ..] = words else { return Err(CommandError::MissingFieldsKeyword) };
    if !is_keyword(word, "FIELDS") {
        return Err(CommandError::MissingFieldsKeyword);
    }
    let number = parse_strict_integer(number).filter(|&number| number > 0).ok_or(count_error)?;
    if usize::try_from(number) != Ok(fields.len()) {
        return Err(CommandError::FieldCountMismatch);
    }
    Ok(fields)
}

/// Converts `amount` in `unit` to an absolute expiry time.
pub(super) fn parse_expiry<'a>(
    amount: &[u8],
    unit: TimeUnit,
    now: UnixMs,
    command: &'static str,
) -> Result<UnixMs, CommandError<'a>> {
    let amount = parse_i64(amount)?;
    if amount < 0 {
        return Err(CommandError::NegativeFieldTtl);
    }
    let expiry = unit.to_unix_ms(amount, now).filter(|&expiry| expiry <= EXPIRY_MAX_MS);
    expiry.map(|expiry| UnixMs(expiry as u64)).ok_or(CommandError::ExpireTime(command))
}

/// A field's state after the earlier arguments of the same command; `None` if they deleted it.
type FieldState<'f> = Option<Element<'f>>;

/// Applies `update` to each named field in order, so a repeated name sees the earlier change.
/// `update` returns the field's reply code and may modify the field, which is then written.
fn change_each<'a>(
    call: &mut CommandContext<'a, '_>,
    names: &[&'a [u8]],
    events: KeyEvents,
    update: impl Fn(&mut FieldState<'_>) -> i64,
) -> Result<(), CommandError<'a>> {
    let key = call.args[1];
    let view = call.views.view(key);
    let fields = elements(view.as_ref(), ValueKind::Hash)?;
    let mut touched: HashMap<&[u8], (FieldState<'_>, bool)> = HashMap::with_capacity(names.len());
    let mut edits = Vec::with_capacity(names.len());
    call.reply.array(names.len());
    for lookup in fields.look_up(names.iter().copied()) {
        let name = lookup.name;
        let (state, is_set) = touched.entry(name).or_insert_with(|| (lookup.element(), false));
        let code = if state.is_none() { NO_FIELD } else { update(state) };
        call.reply.integer(code);
        match state {
            // One command gives a field one TTL, however often it is named.
            Some(field) if code == UPDATED && !std::mem::replace(is_set, true) => {
                edits.push(Edit::Set {
                    name: name.into(),
                    value: Cow::Owned(field.value.to_vec()),
                    expire_at: field.expire_at,
                })
            }
            None if code == DELETED => edits.push(Edit::remove(name)),
            _ => {}
        }
    }
    if !edits.is_empty() {
        call.mutations.push((key, Mutation::edit(ValueKind::Hash, edits), events));
    }
    Ok(())
}

/// Rejects a key of another type. This check comes before argument parsing.
fn check_type<'a>(call: &CommandContext<'a, '_>) -> Result<(), CommandError<'a>> {
    match call.views.view(call.args[1]) {
        Some(view) if view.kind != ValueKind::Hash => Err(CommandError::WrongType),
        _ => Ok(()),
    }
}

fn expire(call: &mut CommandContext<'_, '_>, unit: TimeUnit, command: &'static str) {
    reply_or_error(call, |call| {
        check_type(call)?;
        let now = call.now;
        let expiry = parse_expiry(call.args[2], unit, now, command)?;
        let (condition, words) = FieldExpireCondition::parse_leading(&call.args[3..]);
        let names = parse_fields(words, CommandError::ExpireNumFields)?;
        let events = if expiry <= now { HDEL } else { HEXPIRE };
        change_each(call, names, events, |state| {
            let Some(field) = state else { return NO_FIELD };
            if !condition.allows(field.expire_at, expiry) {
                return CONDITION_NOT_MET;
            }
            if expiry <= now {
                *state = None;
                return DELETED;
            }
            field.expire_at = Some(expiry);
            UPDATED
        })
    });
}

/// `HEXPIRE key seconds [NX | XX | GT | LT] FIELDS numfields field [field …]`.
pub(crate) fn hexpire(call: &mut CommandContext<'_, '_>) {
    expire(call, TimeUnit::Seconds, "hexpire");
}

/// `HPEXPIRE key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field …]`.
pub(crate) fn hpexpire(call: &mut CommandContext<'_, '_>) {
    expire(call, TimeUnit::Milliseconds, "hpexpire");
}

/// `HEXPIREAT key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field [field …]`.
pub(crate) fn hexpireat(call: &mut CommandContext<'_, '_>) {
    expire(call, TimeUnit::SecondsAt, "hexpireat");
}

/// `HPEXPIREAT key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field …]`.
pub fn hpexpireat(call: &mut CommandContext<'_, '_>) {
    expire(call, TimeUnit::MillisecondsAt, "hpexpireat");
}

/// `HPERSIST key FIELDS numfields field [field …]`.
pub(crate) fn hpersist(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        check_type(call)?;
        let names = parse_fields(&call.args[2..], CommandError::TtlNumFields)?;
        change_each(call, names, HPERSIST, |state| {
            let expired = state.as_mut().and_then(|field| field.expire_at.take());
            if expired.is_some() { UPDATED } else { NO_TTL }
        })
    });
}

/// Replies with the fields' expiry times in `unit`. Unlike for keys, seconds are rounded up.
fn reply_expiry(call: &mut CommandContext<'_, '_>, unit: TimeUnit) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        let names = parse_fields(&call.args[2..], CommandError::TtlNumFields)?;
        let (base, divisor) = match unit {
            TimeUnit::Seconds => (call.now.0, 1000),
            TimeUnit::Milliseconds => (call.now.0, 1),
            TimeUnit::SecondsAt => (0, 1000),
            TimeUnit::MillisecondsAt => (0, 1),
        };
        call.reply.array(names.len());
        for lookup in fields.look_up(names.iter().copied()) {
            call.reply.integer(match lookup.element().map(|field| field.expire_at) {
                None => NO_FIELD,
                Some(None) => NO_TTL,
                Some(Some(at)) => at.0.saturating_sub(base).div_ceil(divisor) as i64,
            });
        }
        Ok(())
    });
}

/// `HTTL key FIELDS numfields field [field …]`: seconds left.
pub(crate) fn httl(call: &mut CommandContext<'_, '_>) {
    reply_expiry(call, TimeUnit::Seconds);
}

/// `HPTTL key FIELDS numfields field [field …]`: milliseconds left.
pub(crate) fn hpttl(call: &mut CommandContext<'_, '_>) {
    reply_expiry(call, TimeUnit::Milliseconds);
}

/// `HEXPIRETIME key FIELDS numfields field [field …]`: seconds since the epoch.
pub(crate) fn hexpiretime(call: &mut CommandContext<'_, '_>) {
    reply_expiry(call, TimeUnit::SecondsAt);
}

/// `HPEXPIRETIME key FIELDS numfields field [field …]`: milliseconds since the epoch.
pub fn hpexpiretime(call: &mut CommandContext<'_, '_>) {
    reply_expiry(call, TimeUnit::MillisecondsAt);
}
