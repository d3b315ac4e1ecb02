//! Counters: INCR and related commands.
//!
//! The mutation is the increment, not the sum, so concurrent increments on different replicas all
//! take effect (a CRDT counter). The reply is the sum as the coordinator sees it.

use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{KeyEvent, KeyEvents};
use crate::spec::parse::parse_i64;
use kvorum_base::events::EventClass;
use kvorum_value::mutation::{Amount, Expire, Mutation};
use kvorum_value::number::{add_amounts, format_amount, is_finite, parse_float};

const INCRBY: KeyEvents = &[KeyEvent::new(EventClass::String, "incrby")];
const INCRBYFLOAT: KeyEvents = &[KeyEvent::new(EventClass::String, "incrbyfloat")];

/// Increments the counter by `by`.
fn increment<'a>(call: &mut CommandContext<'a, '_>, by: i64) -> Result<(), CommandError<'a>> {
    let key = call.args[1];
    let number = match call.views.view(key) {
        Some(view) => parse_i64(&view.string()?)?,
        None => 0,
    };
    let sum = number.checked_add(by).ok_or(CommandError::Overflow)?;
    call.mutations.push((key, Mutation::Increment(Amount::Int(by.into())), INCRBY));
    call.reply.integer(sum);
    Ok(())
}

/// `INCR key`.
pub fn incr(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| increment(call, 1));
}

/// `DECR key`.
pub(crate) fn decr(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| increment(call, -1));
}

/// `INCRBY key increment`.
pub(crate) fn incrby(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| increment(call, parse_i64(call.args[2])?));
}

/// `DECRBY key decrement`.
pub(crate) fn decrby(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let by = parse_i64(call.args[2])?;
        increment(call, by.checked_neg().ok_or(CommandError::DecrementOverflow)?)
    });
}

/// Adds `requested` to `number`. Returns the increment to record and the sum as reply text.
///
/// The recorded increment is the difference between the printed sum and the old value. Later reads
/// therefore return what was replied, and a chain of increments gives the same digits as Redis.
///
/// A counter's precision is relative to the value that was set, and not to the present one. So a
/// sum that falls to a lower [magnitude](magnitude_of) has no increment, and must be set.
pub(crate) fn float_increment<'a>(
    number: Amount,
    requested: Amount,
) -> Result<(Option<Amount>, Vec<u8>), CommandError<'a>> {
    let sum = add_amounts(number, requested);
    if !is_finite(sum) {
        return Err(CommandError::NotFinite);
    }
    let text = format_amount(sum);
    let amount = add_amounts(parse_amount(&text)?, negated(number));
    Ok(((magnitude_of(sum) >= magnitude_of(number)).then_some(amount), text))
}

/// 0 below 2^53, and one more for each factor of 2^40, which two doubles have to spare.
fn magnitude_of(amount: Amount) -> u64 {
    let number = match amount {
        Amount::Int(number) => number as f64,
        Amount::Float(hi, _) => hi,
    };
    let exponent = (number.abs().to_bits() >> 52).saturating_sub(1_023);
    exponent.saturating_sub(52).div_ceil(40)
}

const fn negated(amount: Amount) -> Amount {
    match amount {
        Amount::Int(number) => Amount::Int(-number),
        Amount::Float(hi, lo) => Amount::Float(-hi, -lo),
    }
}

/// `INCRBYFLOAT key increment`.
pub(crate) fn incrbyfloat(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let number = match call.views.view(key) {
            Some(view) => parse_amount(&view.string()?)?,
            None => Amount::Int(0),
        };
        let (amount, text) = float_increment(number, parse_amount(call.args[2])?)?;
        call.reply.bulk(&text);
        let set = || Mutation::Put { value: text.into(), expire: Expire::Keep };
        call.mutations.push((key, amount.map_or_else(set, Mutation::Increment), INCRBYFLOAT));
        Ok(())
    });
}

/// Parses an argument or value as a floating-point amount.
pub(crate) fn parse_amount<'a>(text: &[u8]) -> Result<Amount, CommandError<'a>> {
    parse_float(text).ok_or(CommandError::NotFloat)
}
