//! Commands on whole strings: GET, SET and related commands.
//!
//! Checks run in Redis's order, because clients can see which error comes first: options, expiry
//! value, type, condition.

pub(crate) mod bitmap;
pub(crate) mod bitmap_field;
pub(crate) mod bitmap_specs;
pub mod bloom;
pub mod bloom_options;
pub(crate) mod bloom_specs;
pub mod compare;
pub mod counter;
pub(crate) mod hyperloglog;
pub mod hyperloglog_sketch;
pub(crate) mod hyperloglog_specs;
pub(crate) mod lcs;
pub mod range;
pub mod sibling_union;
pub mod specs;

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use kvorum_base::events::EventClass;
use kvorum_base::time::UnixMs;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::KeyView;

use super::args::time_unit::TimeUnit;
use super::spec::CommandContext;
use super::spec::error::{CommandError, reply_or_error};
use super::spec::event::{DEL, EXPIRE, KeyEvent, KeyEvents, MISS, PERSIST};
use super::spec::parse::is_keyword;

use compare::StringComparison;

/// The command whose options are parsed. They share most options, but each rejects some.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OptionsDialect {
    Set,
    GetEx,
    KvSet,
    MSetEx,
}

/// The options of SET, GETEX, MSETEX and KV.SET.
#[derive(Clone, Copy, Default)]
pub(super) struct Options<'a> {
    nx: bool,
    xx: bool,
    get: bool,
    keep_ttl: bool,
    persist: bool,
    expire: Option<(TimeUnit, &'a [u8])>,
    /// IFEQ or a related option, with its operand.
    comparison: Option<(StringComparison, &'a [u8])>,
    /// The token after CONTEXT.
    pub(super) context: Option<&'a [u8]>,
    /// JSON.
    pub(super) is_document: bool,
}

impl<'a> Options<'a> {
    pub(super) fn parse(
        words: &[&'a [u8]],
        dialect: OptionsDialect,
    ) -> Result<Options<'a>, CommandError<'a>> {
        let mut options = Options::default();
        let mut words = words.iter();
        while let Some(&word) = words.next() {
            if let Some(unit) = TimeUnit::from_option(word) {
                let amount = words.next().ok_or(CommandError::Syntax)?;
                options.set_expiry(unit, amount)?;
            } else if dialect == OptionsDialect::KvSet
                && options.context.is_none()
                && is_keyword(word, "CONTEXT")
            {
                options.context = Some(words.next().ok_or(CommandError::Syntax)?);
            } else if dialect == OptionsDialect::Set
                && let Some(comparison) = StringComparison::from_option(word)
            {
                let operand = words.next().ok_or(CommandError::Syntax)?;
                // Like a unit, the same comparison may be repeated.
                let earlier = options.comparison.replace((comparison, operand));
                if earlier.is_some_and(|(other, _)| other != comparison) {
                    return Err(CommandError::Syntax);
                }
            } else {
                options.set_flag(word, dialect)?;
            }
        }
        if options.comparison.is_some() && (options.nx || options.xx) {
            return Err(CommandError::Syntax);
        }
        Ok(options)
    }

    /// The same unit may be repeated, and the last amount wins. Two different units are an error.
    fn set_expiry(&mut self, unit: TimeUnit, amount: &'a [u8]) -> Result<(), CommandError<'a>> {
        if self.keep_ttl || self.persist || self.expire.is_some_and(|(other, _)| other != unit) {
            return Err(CommandError::Syntax);
        }
        self.expire = Some((unit, amount));
        Ok(())
    }

    fn set_flag(&mut self, word: &[u8], dialect: OptionsDialect) -> Result<(), CommandError<'a>> {
        let set = dialect != OptionsDialect::GetEx;
        let flag = match word {
            _ if set && is_keyword(word, "NX") && !self.xx => &mut self.nx,
            _ if set && is_keyword(word, "XX") && !self.nx => &mut self.xx,
            _ if dialect == OptionsDialect::Set && is_keyword(word, "GET") => &mut self.get,
            _ if dialect == OptionsDialect::KvSet && is_keyword(word, "JSON") => {
                &mut self.is_document
            }
            _ if set && is_keyword(word, "KEEPTTL") && self.expire.is_none() => &mut self.keep_ttl,
            _ if !set && is_keyword(word, "PERSIST") && self.expire.is_none() => &mut self.persist,
            _ => return Err(CommandError::Syntax),
        };
        *flag = true;
        Ok(())
    }

    /// The effect on the key's TTL. `command` is named in errors.
    pub(super) fn expire<'b>(
        &self,
        now: UnixMs,
        command: &'static str,
    ) -> Result<Expire, CommandError<'b>> {
        Ok(match self.expire {
            Some((unit, amount)) => Expire::At(unit.parse_expiry(amount, now, command)?),
            None if self.keep_ttl => Expire::Keep,
            None => Expire::Clear,
        })
    }

    /// Whether NX, XX or a comparison was given.
    pub(super) const fn has_condition(&self) -> bool {
        self.nx || self.xx || self.comparison.is_some()
    }

    /// Whether NX or XX prevents the write, given whether the key exists.
    pub(super) const fn blocks_write(&self, exists: bool) -> bool {
        if exists { self.nx } else { self.xx }
    }
}

const SET: KeyEvents = &[KeyEvent::new(EventClass::String, "set")];
const SET_EXPIRE: KeyEvents = &[SET[0], EXPIRE[0]];

pub(super) const fn set_events(expire: Expire) -> KeyEvents {
    if let Expire::At(_) = expire { SET_EXPIRE } else { SET }
}

/// The mutation that stores a string borrowed from the request.
fn put(value: &[u8], expire: Expire) -> Mutation<'_> {
    Mutation::Put { value: Cow::Borrowed(value), expire }
}

/// Replies with the view's string, or null. Writes nothing if the type is wrong.
fn reply_string<'a>(
    call: &mut CommandContext<'a, '_>,
    view: Option<&KeyView<'_>>,
) -> Result<(), CommandError<'a>> {
    match view {
        Some(view) => call.reply.bulk(&view.string()?),
        None => call.reply.null(),
    }
    Ok(())
}

/// `GET key`.
pub fn get(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| reply_string(call, call.views.view(call.args[1]).as_ref()));
}

/// Handles one key of `MGET key [key …]`. A key of another type reads as null.
pub(crate) fn mget_part(call: &mut CommandContext<'_, '_>) {
    match call.views.view(call.args[1]).as_ref().map(KeyView::string) {
        Some(Ok(string)) => call.reply.bulk(&string),
        _ => call.reply.null(),
    }
}

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET]
/// [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`.
pub fn set(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, value) = (call.args[1], call.args[2]);
        let options = Options::parse(&call.args[3..], OptionsDialect::Set)?;
        let expire = options.expire(call.now, "set")?;
        if !(options.has_condition() || options.get) {
            // The hot path does not read the key.
            call.reply.ok();
            call.mutations.push((key, put(value, expire), set_events(expire)));
            return Ok(());
        }
        let view = call.views.view(key);
        let is_blocked = match options.comparison {
            Some((comparison, operand)) => !comparison.is_met(view.as_ref(), operand)?,
            None => options.blocks_write(view.is_some()),
        };
        if options.get {
            call.events.extend(view.is_none().then_some((key, MISS)));
            reply_string(call, view.as_ref())?;
        }
        match (options.get, is_blocked) {
            (true, _) => {}
            (false, true) => call.reply.null(),
            (false, false) => call.reply.ok(),
        }
        if !is_blocked {
            call.mutations.push((key, put(value, expire), set_events(expire)));
        }
        Ok(())
    });
}

/// `SETNX key value`.
pub(crate) fn setnx(call: &mut CommandContext<'_, '_>) {
    let (key, value) = (call.args[1], call.args[2]);
    let absent = call.views.view(key).is_none();
    if absent {
        call.mutations.push((key, put(value, Expire::Clear), SET));
    }
    call.reply.integer(i64::from(absent));
}

/// `SETEX key seconds value`.
pub(crate) fn setex(call: &mut CommandContext<'_, '_>) {
    set_with_ttl(call, TimeUnit::Seconds, "setex");
}

/// `PSETEX key milliseconds value`.
pub(crate) fn psetex(call: &mut CommandContext<'_, '_>) {
    set_with_ttl(call, TimeUnit::Milliseconds, "psetex");
}

fn set_with_ttl(call: &mut CommandContext<'_, '_>, unit: TimeUnit, command: &'static str) {
    reply_or_error(call, |call| {
        let at = unit.parse_expiry(call.args[2], call.now, command)?;
        call.mutations.push((call.args[1], put(call.args[3], Expire::At(at)), SET_EXPIRE));
        call.reply.ok();
        Ok(())
    });
}

/// `GETSET key value`.
pub(crate) fn getset(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, value) = (call.args[1], call.args[2]);
        let view = call.read(key);
        reply_string(call, view.as_ref())?;
        call.mutations.push((key, put(value, Expire::Clear), SET));
        Ok(())
    });
}

/// `GETDEL key`.
pub(crate) fn getdel(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let view = call.read(key);
        reply_string(call, view.as_ref())?;
        if view.is_some() {
            call.mutations.push((key, Mutation::Delete, DEL));
        }
        Ok(())
    });
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`.
pub(crate) fn getex(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let options = Options::parse(&call.args[2..], OptionsDialect::GetEx)?;
        let Some(view) = call.read(key) else {
            call.reply.null();
            return Ok(());
        };
        let string = view.string()?;
        let change = match options.expire {
            Some((unit, amount)) => {
                let at = unit.parse_expiry(amount, call.now, "getex")?;
                let is_future = at > call.now;
                Some(if is_future {
                    (Mutation::Expire(Some(at)), EXPIRE)
                } else {
                    (Mutation::Delete, DEL)
                })
            }
            None if options.persist && view.expire_at.is_some() => {
                // As for PERSIST, only a new write of the value outlives a concurrent eviction.
                let rewrite =
                    || Mutation::Put { value: string.to_vec().into(), expire: Expire::Clear };
                Some((
                    call.views.may_be_evicted(key).then(rewrite).unwrap_or(Mutation::Expire(None)),
                    PERSIST,
                ))
            }
            None => None,
        };
        call.reply.bulk(&string);
        call.mutations.extend(change.map(|(change, events)| (key, change, events)));
        Ok(())
    });
}

/// Handles one pair of `MSET key value [key value …]`.
pub(crate) fn mset_part(call: &mut CommandContext<'_, '_>) {
    call.mutations.push((call.args[1], put(call.args[2], Expire::Clear), SET));
    call.reply.ok();
}

/// `MSETNX key value [key value …]`: writes all keys, or none if any exists. If a key is given
/// twice the last value wins, so mutations must be applied in order.
pub(crate) fn msetnx(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let pairs = &call.args[1..];
        if !pairs.len().is_multiple_of(2) {
            return Err(CommandError::Arity("msetnx"));
        }
        let (pairs, _) = pairs.as_chunks();
        let all_absent = pairs.iter().all(|&[key, _]| call.views.view(key).is_none());
        if all_absent {
            call.mutations
                .extend(pairs.iter().map(|&[key, value]| (key, put(value, Expire::Clear), SET)));
        }
        call.reply.integer(i64::from(all_absent));
        Ok(())
    });
}

/// `MSETEX numkeys key value [key value …] [NX | XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`:
/// writes all keys, or none if the condition fails for any.
pub(crate) fn msetex(call: &mut CommandContext<'_, '_>) {
    // Redis publishes these in the opposite order of SET's.
    const EXPIRE_SET: KeyEvents = &[EXPIRE[0], SET[0]];
    reply_or_error(call, |call| {
        let count = parse_strict_integer(call.args[1])
            .filter(|count| (1..=i64::from(i32::MAX)).contains(count))
            .ok_or(CommandError::Custom("ERR invalid numkeys value"))?;
        let (pairs, words) = call.args[2..]
            .split_at_checked(2 * count as usize)
            .ok_or(CommandError::Custom("ERR wrong number of key-value pairs"))?;
        let options = Options::parse(words, OptionsDialect::MSetEx)?;
        let expire = options.expire(call.now, "msetex")?;
        let pairs = pairs.as_chunks::<2>().0.iter();
        let is_blocked = options.has_condition()
            && pairs.clone().any(|pair| options.blocks_write(call.views.view(pair[0]).is_some()));
        if !is_blocked {
            let events = if let Expire::At(_) = expire { EXPIRE_SET } else { SET };
            call.mutations.extend(pairs.map(|pair| (pair[0], put(pair[1], expire), events)));
        }
        call.reply.integer(i64::from(!is_blocked));
        Ok(())
    });
}
