//! Hash commands that combine two steps (Redis 8.0): HSETEX writes fields and their TTL, HGETEX
//! reads fields and changes their TTL, and HGETDEL reads fields and deletes them.
//!
//! An expiry time that has already passed deletes the fields, as in [HEXPIRE](super::expiry).

use std::borrow::Cow;

use crate::args::collection::{SeenNames, distinct, elements};
use crate::args::time_unit::TimeUnit;
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{DEL, KeyEvents, NEW};
use crate::spec::parse::is_keyword;
use kvorum_base::time::UnixMs;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::mutation::{Edit, Expire, Mutation};
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::ValueKind;

use super::expiry::{HEXPIRE, HPERSIST, parse_expiry, parse_fields};
use super::{HDEL, HSET, reply_value};

const HSET_HEXPIRE: KeyEvents = &[HSET[0], HEXPIRE[0]];
const HSET_HDEL: KeyEvents = &[HSET[0], HDEL[0]];
const CREATED_AND_DELETED: KeyEvents = &[NEW, HSET[0], HDEL[0], DEL[0]];

/// What differs between the options of HSETEX and those of HGETEX.
struct FieldSyntax {
    command: &'static str,
    /// Arguments per field.
    stride: usize,
    /// The option that takes the place of an expiry time, and its effect.
    ttl_flag: (&'static str, Expire),
    ttl_conflict: &'static str,
    has_conditions: bool,
}

const HSETEX: FieldSyntax = FieldSyntax {
    command: "hsetex",
    stride: 2,
    ttl_flag: ("KEEPTTL", Expire::Keep),
    ttl_conflict: "ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified",
    has_conditions: true,
};

const HGETEX: FieldSyntax = FieldSyntax {
    command: "hgetex",
    stride: 1,
    ttl_flag: ("PERSIST", Expire::Clear),
    ttl_conflict: "ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified",
    has_conditions: false,
};

/// The arguments of HSETEX or HGETEX after the key. They may come in any order.
#[derive(Default)]
struct FieldOptions<'c, 'a> {
    /// The names, or names and values, after FIELDS.
    fields: &'c [&'a [u8]],
    ttl: Option<Expire>,
    is_ttl_absolute: bool,
    /// Whether all fields must exist (FXX) or be absent (FNX).
    must_exist: Option<bool>,
    /// Whether the key must exist (XX) or be absent (NX). These options are Valkey's.
    key_must_exist: Option<bool>,
}

impl<'c, 'a> FieldOptions<'c, 'a> {
    fn parse(
        mut words: &'c [&'a [u8]],
        syntax: &FieldSyntax,
        now: UnixMs,
    ) -> Result<FieldOptions<'c, 'a>, CommandError<'a>> {
        let mut options = FieldOptions::default();
        while let [word, rest @ ..] = words {
            words = rest;
            let unit = TimeUnit::from_option(word);
            if is_keyword(word, "FIELDS") {
                words = options.parse_field_list(rest, syntax)?;
            } else if unit.is_some() || is_keyword(word, syntax.ttl_flag.0) {
                words = options.parse_ttl(unit, rest, syntax, now)?;
            } else if syntax.has_conditions && (is_keyword(word, "FXX") || is_keyword(word, "FNX"))
            {
                if options.must_exist.replace(is_keyword(word, "FXX")).is_some() {
                    let text = "ERR Only one of FXX or FNX arguments can be specified";
                    return Err(CommandError::Custom(text));
                }
            } else if syntax.has_conditions && (is_keyword(word, "XX") || is_keyword(word, "NX")) {
                let must_exist = is_keyword(word, "XX");
                if options.key_must_exist.replace(must_exist) == Some(!must_exist) {
                    return Err(CommandError::Syntax);
                }
            } else {
                return Err(CommandError::WithArgument("ERR unknown argument: ", word));
            }
        }
        if options.fields.is_empty() {
            return Err(CommandError::MissingFieldsKeyword);
        }
        Ok(options)
    }

    /// Parses what follows FIELDS, and returns the remaining arguments.
    fn parse_field_list(
        &mut self,
        words: &'c [&'a [u8]],
        syntax: &FieldSyntax,
    ) -> Result<&'c [&'a [u8]], CommandError<'a>> {
        if !self.fields.is_empty() {
            return Err(CommandError::Custom("ERR FIELDS keyword specified multiple times"));
        }
        let [count, words @ ..] = words else { return Err(CommandError::Arity(syntax.command)) };
        let count = parse_strict_integer(count)
            .filter(|count| (1..=i64::from(i32::MAX)).contains(count))
            .ok_or(CommandError::Custom("ERR invalid number of fields"))?;
        let (fields, rest) = words
            .split_at_checked(count as usize * syntax.stride)
            .ok_or(CommandError::Custom("ERR wrong number of arguments"))?;
        self.fields = fields;
        Ok(rest)
    }

    /// Parses what follows a TTL option, and returns the remaining arguments.
    fn parse_ttl(
        &mut self,
        unit: Option<TimeUnit>,
        words: &'c [&'a [u8]],
        syntax: &FieldSyntax,
        now: UnixMs,
    ) -> Result<&'c [&'a [u8]], CommandError<'a>> {
        if self.ttl.is_some() {
            return Err(CommandError::Custom(syntax.ttl_conflict));
        }
        let Some(unit) = unit else {
            self.ttl = Some(syntax.ttl_flag.1);
            return Ok(words);
        };
        let [amount, rest @ ..] = words else {
            return Err(CommandError::Custom("ERR missing expire time"));
        };
        self.ttl = Some(Expire::At(parse_expiry(amount, unit, now, syntax.command)?));
        self.is_ttl_absolute = !unit.is_relative();
        Ok(rest)
    }
}

/// Whether an HSETEX is conditional, keeps TTLs, or may have an expiry time that deletes fields.
pub(super) fn hsetex_reads_old_value(args: &[&[u8]]) -> bool {
    FieldOptions::parse(&args[2..], &HSETEX, UnixMs(0)).is_ok_and(|options| {
        options.must_exist.is_some()
            || options.key_must_exist.is_some()
            || options.is_ttl_absolute
            || matches!(options.ttl, Some(Expire::Keep | Expire::At(UnixMs(0))))
    })
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] FIELDS numfields
/// field value [field value …]`: writes all fields, or none if a condition fails.
pub(crate) fn hsetex(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let options = FieldOptions::parse(&call.args[2..], &HSETEX, call.now)?;
        let view = call.views.view(key);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        let names = || options.fields.iter().copied().step_by(2);
        let is_allowed =
            options.key_must_exist.is_none_or(|must_exist| view.is_some() == must_exist)
                && options.must_exist.is_none_or(|must_exist| {
                    names().all(|name| fields.contains(name) == must_exist)
                });
        call.reply.integer(i64::from(is_allowed));
        if !is_allowed {
            return Ok(());
        }
        let ttl = options.ttl.unwrap_or(Expire::Clear);
        if matches!(ttl, Expire::At(expiry) if expiry <= call.now) {
            let existing = distinct(names()).filter(|name| fields.contains(name));
            let removals: Vec<Edit<'_>> = existing.map(Edit::remove).collect();
            // Subscribers see a write and a delete, even if that leaves the key as it was.
            if removals.is_empty() {
                call.events
                    .push((key, if view.is_some() { HSET_HDEL } else { CREATED_AND_DELETED }));
            } else {
                call.mutations.push((key, Mutation::edit(ValueKind::Hash, removals), HSET_HDEL));
            }
            return Ok(());
        }
        let edits = options.fields.as_chunks::<2>().0.iter().map(|pair| Edit::Set {
            name: pair[0].into(),
            value: pair[1].into(),
            expire_at: match ttl {
                Expire::Clear => None,
                Expire::Keep => fields.get(pair[0]).and_then(|field| field.expire_at),
                Expire::At(expiry) => Some(expiry),
            },
        });
        let events = if matches!(ttl, Expire::At(_)) { HSET_HEXPIRE } else { HSET };
        call.mutations.push((key, Mutation::edit(ValueKind::Hash, edits), events));
        Ok(())
    });
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS numfields field [field …]`.
pub(crate) fn hgetex(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let view = call.views.view(key);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        let options = FieldOptions::parse(&call.args[2..], &HGETEX, call.now)?;
        let names = options.fields;
        let (expire_at, events) = match options.ttl.unwrap_or(Expire::Keep) {
            Expire::At(expiry) if expiry <= call.now => {
                take_fields(call, &fields, names);
                return Ok(());
            }
            Expire::At(expiry) => (Some(expiry), Some(HEXPIRE)),
            Expire::Clear => (None, Some(HPERSIST)),
            Expire::Keep => (None, None),
        };
        call.reply.array(names.len());
        names.iter().for_each(|name| reply_value(call, fields.get(name)));
        let Some(events) = events else { return Ok(()) };
        let rewrite = |name| {
            let field = fields.get(name).filter(|field| expire_at.or(field.expire_at).is_some())?;
            let value = Cow::Owned(field.value.into_owned());
            Some(Edit::Set { name: Cow::Borrowed(name), value, expire_at })
        };
        let edits: Vec<Edit<'_>> = distinct(names.iter().copied()).filter_map(rewrite).collect();
        if !edits.is_empty() {
            call.mutations.push((key, Mutation::edit(ValueKind::Hash, edits), events));
        }
        Ok(())
    });
}

/// `HGETDEL key FIELDS numfields field [field …]`.
pub(crate) fn hgetdel(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Hash)?;
        let names = parse_fields(&call.args[2..], CommandError::TtlNumFields)?;
        take_fields(call, &fields, names);
        Ok(())
    });
}

/// Replies with the values of the named fields and deletes them. A repeated name reads as null.
fn take_fields<'a>(
    call: &mut CommandContext<'a, '_>,
    fields: &CollectionView<'_>,
    names: &[&'a [u8]],
) {
    let (mut taken, mut removals) = (SeenNames::default(), Vec::new());
    call.reply.array(names.len());
    for &name in names {
        let field = fields.get(name).filter(|_| taken.insert(name));
        removals.extend(field.is_some().then(|| Edit::remove(name)));
        reply_value(call, field);
    }
    if !removals.is_empty() {
        call.mutations.push((call.args[1], Mutation::edit(ValueKind::Hash, removals), HDEL));
    }
}
