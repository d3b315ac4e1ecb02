//! Key expiry: the EXPIRE and TTL families, and PERSIST.
//!
//! A key expires at an absolute time in milliseconds and is gone from that millisecond on, so an
//! expiry time at or before `now` deletes the key instead.

use crate::args::time_unit::TimeUnit;
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{DEL, EXPIRE, PERSIST};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::time::UnixMs;
use kvorum_value::mutation::Mutation;
use kvorum_value::view::KeyView;

use super::copy_mutation;

/// The NX, XX, GT and LT conditions of EXPIRE on the key's current TTL.
#[derive(Clone, Copy, Default)]
struct ExpireConditions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl ExpireConditions {
    fn parse<'a>(words: &[&'a [u8]]) -> Result<ExpireConditions, CommandError<'a>> {
        let mut conditions = ExpireConditions::default();
        for &word in words {
            let flag = match word {
                _ if is_keyword(word, "NX") => &mut conditions.nx,
                _ if is_keyword(word, "XX") => &mut conditions.xx,
                _ if is_keyword(word, "GT") => &mut conditions.gt,
                _ if is_keyword(word, "LT") => &mut conditions.lt,
                _ => return Err(CommandError::ExpireOption(word)),
            };
            *flag = true;
        }
        if conditions.nx && (conditions.xx || conditions.gt || conditions.lt) {
            return Err(CommandError::ExpireNx);
        }
        if conditions.gt && conditions.lt {
            return Err(CommandError::ExpireGtLt);
        }
        Ok(conditions)
    }

    /// A missing TTL counts as infinite, so GT never changes it.
    fn allows(self, current: Option<UnixMs>, expiry_ms: i64) -> bool {
        let after = current.is_some_and(|at| i128::from(expiry_ms) > i128::from(at.0));
        let before = current.is_none_or(|at| i128::from(expiry_ms) < i128::from(at.0));
        !(self.nx && current.is_some()
            || self.xx && current.is_none()
            || self.gt && !after
            || self.lt && !before)
    }
}

fn set_expiry(call: &mut CommandContext<'_, '_>, unit: TimeUnit, command: &'static str) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let conditions = ExpireConditions::parse(&call.args[3..])?;
        let amount = parse_i64(call.args[2])?;
        let expiry_ms =
            unit.to_unix_ms(amount, call.now).ok_or(CommandError::ExpireTime(command))?;
        let view = call.views.view(key);
        let Some(view) = view.filter(|view| conditions.allows(view.expire_at, expiry_ms)) else {
            call.reply.integer(0);
            return Ok(());
        };
        drop(view);
        let change = expire_mutation(expiry_ms, call.now);
        let events = if change == Mutation::Delete { DEL } else { EXPIRE };
        call.mutations.push((key, change, events));
        call.reply.integer(1);
        Ok(())
    });
}

/// The mutation that makes a key expire at `expiry_ms` (Unix milliseconds, possibly negative).
fn expire_mutation<'a>(expiry_ms: i64, now: UnixMs) -> Mutation<'a> {
    if expiry_ms <= now.0 as i64 {
        Mutation::Delete
    } else {
        Mutation::Expire(Some(UnixMs(expiry_ms as u64)))
    }
}

/// `EXPIRE key seconds [NX | XX | GT | LT]`.
pub fn expire(call: &mut CommandContext<'_, '_>) {
    set_expiry(call, TimeUnit::Seconds, "expire");
}

/// `PEXPIRE key milliseconds [NX | XX | GT | LT]`.
pub(crate) fn pexpire(call: &mut CommandContext<'_, '_>) {
    set_expiry(call, TimeUnit::Milliseconds, "pexpire");
}

/// `EXPIREAT key unix-time-seconds [NX | XX | GT | LT]`.
pub(crate) fn expireat(call: &mut CommandContext<'_, '_>) {
    set_expiry(call, TimeUnit::SecondsAt, "expireat");
}

/// `PEXPIREAT key unix-time-milliseconds [NX | XX | GT | LT]`.
pub fn pexpireat(call: &mut CommandContext<'_, '_>) {
    set_expiry(call, TimeUnit::MillisecondsAt, "pexpireat");
}

/// Replies -2 if the key does not exist, -1 if it has no TTL, and otherwise its expiry in `unit`.
fn reply_expiry(call: &mut CommandContext<'_, '_>, unit: TimeUnit) {
    let answer = match call.views.view(call.args[1]).map(|view| view.expire_at) {
        None => -2,
        Some(None) => -1,
        Some(Some(at)) => {
            let ms = if unit.is_relative() { at.0.saturating_sub(call.now.0) } else { at.0 };
            let seconds = matches!(unit, TimeUnit::Seconds | TimeUnit::SecondsAt);
            (if seconds { ms.saturating_add(500) / 1000 } else { ms }) as i64
        }
    };
    call.reply.integer(answer);
}

/// `TTL key`: seconds left, rounded to the nearest.
pub fn ttl(call: &mut CommandContext<'_, '_>) {
    reply_expiry(call, TimeUnit::Seconds);
}

/// `PTTL key`: milliseconds left.
pub(crate) fn pttl(call: &mut CommandContext<'_, '_>) {
    reply_expiry(call, TimeUnit::Milliseconds);
}

/// `EXPIRETIME key`: seconds since the epoch, rounded to the nearest.
pub(crate) fn expiretime(call: &mut CommandContext<'_, '_>) {
    reply_expiry(call, TimeUnit::SecondsAt);
}

/// `PEXPIRETIME key`: milliseconds since the epoch.
pub fn pexpiretime(call: &mut CommandContext<'_, '_>) {
    reply_expiry(call, TimeUnit::MillisecondsAt);
}

/// `PERSIST key`.
pub fn persist(call: &mut CommandContext<'_, '_>) {
    let key = call.args[1];
    let view = call.views.view(key).filter(|view| view.expire_at.is_some());
    call.reply.integer(i64::from(view.is_some()));
    if let Some(view) = view {
        call.mutations.push((key, persist_mutation(call, key, view), PERSIST));
    }
}

/// Removes the TTL of `view`. Only a new write of the value outlives a concurrent eviction.
fn persist_mutation<'a>(
    call: &CommandContext<'_, '_>,
    key: &[u8],
    view: KeyView<'_>,
) -> Mutation<'a> {
    let rewrite = || copy_mutation(call, key, &KeyView { expire_at: None, ..view }).ok();
    call.views.may_be_evicted(key).then(rewrite).flatten().unwrap_or(Mutation::Expire(None))
}
