//! DUMP and RESTORE: value serialization for clients.
//!
//! Payloads are in [Redis's format](kvorum_rdb::payload). Earlier releases had the native format
//! below, which RESTORE still accepts. DUMP writes it only where RDB would not do: while a member
//! runs such a release and may coordinate the RESTORE, and for a stream in which concurrent writers
//! chose the same id.
//!
//! ```text
//! ┌────┬───────────┬─────────┬──────┬───────────────────────────────────────────┐
//! │ KV │ format u8 │ type u8 │ body │ checksum u64: XXH3 of the preceding bytes │
//! └────┴───────────┴─────────┴──────┴───────────────────────────────────────────┘
//! string  0   its bytes
//! list    1   count │ value …
//! hash    2   count │ field, value, expiry …      expiry: 0 for none, else Unix ms + 1
//! set     3   count │ member …
//! zset    4   count │ member, score f64 …
//! stream  5   count │ name, value …               see `value::stream::export`
//! ```
//!
//! Counts and lengths are varints, and every string in a collection is length-prefixed. A key's TTL
//! and causal history are not part of the payload: RESTORE is a new write.
//!
//! Invariant: every payload that decodes could have been written by DUMP. No collection is empty,
//! no field or member occurs twice, and no score is NaN.

use std::borrow::Cow;
use std::collections::HashSet;

use crate::args::time_unit::TimeUnit;
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{DEL, KeyEvent, KeyEvents};
use crate::spec::parse::{is_keyword, parse_i64};
use crate::string::sibling_union::merged_string;
use kvorum_base::hash::HashSeed;
use kvorum_base::limits::{VALUE_SIZE_MAX, WHOLE_COLLECTION_SIZE_MAX};
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_rdb::value::{HashField, RdbValue};
use kvorum_rdb::{self as rdb, Dialect};
use kvorum_value::document::DOCUMENT_NAME;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::stream::export::is_valid_export;
use kvorum_value::stream::{self, StreamView};
use kvorum_value::view::{KeyView, ValueKind};

pub(crate) const RESTORE: KeyEvents = &[KeyEvent::generic("restore")];

const MAGIC: [u8; 2] = *b"KV";
const FORMAT: u8 = 1;
const CHECKSUM_SIZE: usize = 8;

/// Why RESTORE failed. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreError {
    /// The key exists and REPLACE was not given.
    Busy,
    /// The TTL is negative.
    Ttl,
    /// IDLETIME is negative.
    IdleTime,
    /// FREQ is outside 0 to 255.
    Frequency,
    /// The payload is truncated, corrupt, not from DUMP, or in an unknown native format.
    Payload,
    /// The checksum is correct, but the body is not a valid value.
    Format,
}

impl RestoreError {
    /// The error line, without the leading `-`.
    pub const fn text(self) -> &'static str {
        match self {
            RestoreError::Busy => "BUSYKEY Target key name already exists.",
            RestoreError::Ttl => "ERR Invalid TTL value, must be >= 0",
            RestoreError::IdleTime => "ERR Invalid IDLETIME value, must be >= 0",
            RestoreError::Frequency => "ERR Invalid FREQ value, must be >= 0 and <= 255",
            RestoreError::Payload => "ERR DUMP payload version or checksum are wrong",
            RestoreError::Format => "ERR Bad data format",
        }
    }
}

impl From<RestoreError> for CommandError<'_> {
    fn from(error: RestoreError) -> Self {
        CommandError::Custom(error.text())
    }
}

/// A decoded payload.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum DumpValue<'a> {
    String(Cow<'a, [u8]>),
    /// Valid, compact JSON.
    Document(Cow<'a, [u8]>),
    Collection(ValueKind, Vec<Element<'a>>),
}

const fn type_tag(kind: ValueKind) -> u8 {
    match kind {
        ValueKind::String => 0,
        ValueKind::List => 1,
        ValueKind::Hash => 2,
        ValueKind::Set => 3,
        ValueKind::Zset => 4,
        ValueKind::Stream => 5,
        ValueKind::Json => panic!("documents have no native format"),
    }
}

/// Checksum of the rest of the payload. It is unkeyed: it detects corruption, not forgery.
fn checksum(bytes: &[u8]) -> u64 {
    HashSeed(0).hash_key(bytes)
}

/// Appends the checksum to the payload.
pub(super) fn append_checksum(mut payload: Vec<u8>) -> Vec<u8> {
    let checksum = checksum(&payload);
    payload.put_u64(checksum);
    payload
}

fn payload_header(kind: ValueKind) -> Vec<u8> {
    vec![MAGIC[0], MAGIC[1], FORMAT, type_tag(kind)]
}

/// Serializes `view`, the value of `key`.
fn encode_payload<'a>(
    call: &CommandContext<'_, '_>,
    key: &[u8],
    view: &KeyView<'_>,
) -> Result<Vec<u8>, CommandError<'a>> {
    let encode = |value: DumpValue<'_>| {
        if value.has_repeated_entry_id() {
            return encode_native(&value);
        }
        let mut value = value.into_rdb();
        rdb::encode::clamp_field_deadlines(&mut value);
        rdb::payload::encode(&value, Dialect::Redis)
    };
    if view.kind == ValueKind::String {
        return Ok(encode(DumpValue::String(merged_string(call.views, key, call.now, view)?)));
    }
    let collection = view.collection(view.kind)?;
    let elements = match view.kind {
        ValueKind::Json => {
            let text = collection.get(DOCUMENT_NAME).map(|element| element.value);
            return Ok(encode(DumpValue::Document(text.unwrap_or_default())));
        }
        ValueKind::Stream => StreamView::of(&collection).export(&call.views.version_vector(key)),
        _ => collection.iter().collect(),
    };
    Ok(encode(DumpValue::Collection(view.kind, elements)))
}

impl<'a> DumpValue<'a> {
    /// The write that replaces a key with this value, less what has expired by `now`.
    pub(crate) fn into_mutation(self, expire_at: Option<UnixMs>, now: UnixMs) -> Mutation<'a> {
        let is_expired = |at: Option<UnixMs>| at.is_some_and(|at| at <= now);
        match self {
            _ if is_expired(expire_at) => Mutation::Delete,
            DumpValue::String(string) => {
                let expire = expire_at.map_or(Expire::Clear, Expire::At);
                Mutation::Put { value: string, expire }
            }
            DumpValue::Document(text) => Mutation::create(
                ValueKind::Json,
                expire_at,
                vec![Element::field(DOCUMENT_NAME, text)],
            ),
            DumpValue::Collection(kind, mut elements) => {
                elements.retain(|element| !is_expired(element.expire_at));
                Mutation::create(kind, expire_at, elements)
            }
        }
    }

    fn has_repeated_entry_id(&self) -> bool {
        matches!(self, DumpValue::Collection(ValueKind::Stream, elements)
            if elements.windows(2).any(|pair| pair[0].name == pair[1].name))
    }

    fn into_rdb(self) -> RdbValue<'a> {
        let (kind, elements) = match self {
            DumpValue::String(string) => return RdbValue::String(string),
            DumpValue::Document(text) => return RdbValue::Document(text),
            DumpValue::Collection(ValueKind::Stream, all) => return stream::rdb::to_rdb(&all),
            DumpValue::Collection(kind, elements) => (kind, elements.into_iter()),
        };
        let field = |Element { name, value, expire_at, .. }| HashField {
            name,
            value,
            expire_at: expire_at.map(|at| at.0),
        };
        match kind {
            ValueKind::List => RdbValue::List(elements.map(|one| one.value).collect()),
            ValueKind::Set => RdbValue::Set(elements.map(|one| one.name).collect()),
            ValueKind::Zset => RdbValue::Zset(elements.map(|one| (one.name, one.score)).collect()),
            _ => RdbValue::Hash(elements.map(field).collect()),
        }
    }

    /// `None` if a name occurs twice.
    fn from_rdb(value: RdbValue<'a>) -> Option<DumpValue<'a>> {
        let field = |HashField { name, value, expire_at }| Element {
            expire_at: expire_at.map(UnixMs),
            ..Element::field(name, value)
        };
        // The addition turns -0, which is never stored, into 0.
        let scored = |(member, score)| Element::scored(member, score + 0.0);
        let (kind, elements): (_, Vec<_>) = match value {
            RdbValue::String(string) => return Some(DumpValue::String(string)),
            RdbValue::Document(text) => return Some(DumpValue::Document(text)),
            RdbValue::List(all) => (ValueKind::List, all.into_iter().map(Element::item).collect()),
            RdbValue::Set(all) => (ValueKind::Set, all.into_iter().map(Element::member).collect()),
            RdbValue::Zset(all) => (ValueKind::Zset, all.into_iter().map(scored).collect()),
            RdbValue::Hash(all) => (ValueKind::Hash, all.into_iter().map(field).collect()),
            RdbValue::Stream(all, end) => (ValueKind::Stream, stream::rdb::from_rdb(all, &end)),
        };
        are_valid_elements(kind, &elements).then_some(DumpValue::Collection(kind, elements))
    }
}

fn are_valid_elements(kind: ValueKind, elements: &[Element<'_>]) -> bool {
    match kind {
        ValueKind::List => true,
        ValueKind::Stream => is_valid_export(elements),
        _ => {
            let mut names = HashSet::with_capacity(elements.len());
            elements.iter().all(|element| names.insert(&element.name[..]))
        }
    }
}

fn encode_native(value: &DumpValue<'_>) -> Vec<u8> {
    let (kind, elements) = match value {
        DumpValue::String(string) => {
            let mut out = payload_header(ValueKind::String);
            out.put(string);
            return append_checksum(out);
        }
        // Every release that has documents reads RDB.
        DumpValue::Document(_) => {
            return rdb::payload::encode(&value.clone().into_rdb(), Dialect::Redis);
        }
        DumpValue::Collection(kind, elements) => (*kind, elements),
    };
    let mut out = payload_header(kind);
    out.put_varint(elements.len() as u64);
    for element in elements {
        if kind != ValueKind::List {
            out.put_bytes(&element.name);
        }
        match kind {
            ValueKind::Hash => {
                out.put_bytes(&element.value);
                out.put_varint(element.expire_at.map_or(0, |at| at.0.saturating_add(1)));
            }
            ValueKind::List | ValueKind::Stream => out.put_bytes(&element.value),
            ValueKind::Zset => out.put_u64(element.score.to_bits()),
            ValueKind::Set | ValueKind::String | ValueKind::Json => {}
        }
    }
    append_checksum(out)
}

/// The value in a payload of the native format; `None` for any other payload.
pub fn native_payload_as_rdb(payload: &[u8]) -> Option<RdbValue<'_>> {
    decode_native(payload).ok().map(DumpValue::into_rdb)
}

/// The reverse; `None` for a value that RESTORE would reject.
pub fn rdb_as_native_payload(value: RdbValue<'_>) -> Option<Vec<u8>> {
    DumpValue::from_rdb(value).map(|value| encode_native(&value))
}

/// Validates and decodes a payload.
pub(crate) fn decode_payload(payload: &[u8]) -> Result<DumpValue<'_>, RestoreError> {
    // No RDB type has this first byte.
    if payload.starts_with(&MAGIC) {
        return decode_native(payload);
    }
    let body = rdb::payload::checked_body(payload).ok_or(RestoreError::Payload)?;
    let value = rdb::payload::decode(body, WHOLE_COLLECTION_SIZE_MAX).ok();
    let is_too_long = |value: &RdbValue<'_>| matches!(value, RdbValue::String(string) if string.len() > VALUE_SIZE_MAX);
    let value = value.filter(|value| !is_too_long(value));
    value.and_then(DumpValue::from_rdb).ok_or(RestoreError::Format)
}

fn decode_native(payload: &[u8]) -> Result<DumpValue<'_>, RestoreError> {
    let (rest, sum) = payload.split_last_chunk::<CHECKSUM_SIZE>().ok_or(RestoreError::Payload)?;
    let body = match *rest {
        [a, b, FORMAT, ref body @ ..] if [a, b] == MAGIC => body,
        _ => return Err(RestoreError::Payload),
    };
    if u64::from_le_bytes(*sum) != checksum(rest) {
        return Err(RestoreError::Payload);
    }
    let (tag, body) = body.split_first().ok_or(RestoreError::Format)?;
    let kind = match tag {
        0 => return Ok(DumpValue::String(body.into())),
        1 => ValueKind::List,
        2 => ValueKind::Hash,
        3 => ValueKind::Set,
        4 => ValueKind::Zset,
        5 => ValueKind::Stream,
        _ => return Err(RestoreError::Format),
    };
    let elements = read_elements(kind, body).map_err(|_| RestoreError::Format)?;
    Ok(DumpValue::Collection(kind, elements))
}

fn read_elements(kind: ValueKind, body: &[u8]) -> Result<Vec<Element<'_>>, WireError> {
    let mut cursor = Cursor::new(body);
    let count = cursor.varint()?;
    // Each element takes at least one byte, so the input size bounds the allocation.
    if count == 0 || count > body.len() as u64 {
        return Err(WireError::Malformed("count"));
    }
    let mut elements = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let name = if kind == ValueKind::List { &[][..] } else { cursor.bytes()? };
        elements.push(match kind {
            ValueKind::Hash => {
                let field = Element::field(name, cursor.bytes()?);
                let expire_at = cursor.varint()?.checked_sub(1).map(UnixMs);
                if expire_at.is_some_and(|at| at.0 > i64::MAX as u64) {
                    return Err(WireError::Malformed("time"));
                }
                Element { expire_at, ..field }
            }
            ValueKind::List | ValueKind::Stream => Element::field(name, cursor.bytes()?),
            ValueKind::Zset => {
                let score = f64::from_bits(cursor.u64()?);
                if score.is_nan() {
                    return Err(WireError::Malformed("score"));
                }
                Element::scored(name, score)
            }
            ValueKind::Set | ValueKind::String | ValueKind::Json => Element::member(name),
        });
    }
    cursor.end()?;
    if !are_valid_elements(kind, &elements) {
        return Err(WireError::Malformed("elements"));
    }
    Ok(elements)
}

/// `DUMP key`.
pub(crate) fn dump_key(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        match call.views.view(key) {
            Some(view) => {
                let payload = encode_payload(call, key, &view)?;
                call.reply.bulk(&payload);
            }
            None => call.reply.null(),
        }
        Ok(())
    });
}

/// The options of RESTORE.
#[derive(Clone, Copy, Default)]
struct Options {
    replace: bool,
    absolute: bool,
}

impl Options {
    /// IDLETIME and FREQ are validated and mutually exclusive, but ignored: Kvorum tracks access
    /// differently.
    fn parse<'a>(mut words: &[&'a [u8]]) -> Result<Options, CommandError<'a>> {
        let mut options = Options::default();
        let (mut idle, mut frequency) = (false, false);
        loop {
            words = match *words {
                [] => return Ok(options),
                [word, ref rest @ ..] if is_keyword(word, "REPLACE") => {
                    options.replace = true;
                    rest
                }
                [word, ref rest @ ..] if is_keyword(word, "ABSTTL") => {
                    options.absolute = true;
                    rest
                }
                [word, seconds, ref rest @ ..] if is_keyword(word, "IDLETIME") && !frequency => {
                    if parse_i64(seconds)? < 0 {
                        return Err(RestoreError::IdleTime.into());
                    }
                    idle = true;
                    rest
                }
                [word, number, ref rest @ ..] if is_keyword(word, "FREQ") && !idle => {
                    if !(0..=255).contains(&parse_i64(number)?) {
                        return Err(RestoreError::Frequency.into());
                    }
                    frequency = true;
                    rest
                }
                _ => return Err(CommandError::Syntax),
            };
        }
    }
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ number]`. An already
/// expired value is not created, but a key that it would have replaced is deleted.
pub fn restore(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let options = Options::parse(&call.args[4..])?;
        let exists = call.views.view(key).is_some();
        if exists && !options.replace {
            return Err(RestoreError::Busy.into());
        }
        let ttl = parse_i64(call.args[2])?;
        if ttl < 0 {
            return Err(RestoreError::Ttl.into());
        }
        let value = decode_payload(call.args[3])?;
        let unit = if options.absolute { TimeUnit::MillisecondsAt } else { TimeUnit::Milliseconds };
        let expiry_ms =
            || unit.to_unix_ms(ttl, call.now).ok_or(CommandError::ExpireTime("restore"));
        let expire_at = if ttl == 0 { None } else { Some(UnixMs(expiry_ms()? as u64)) };
        let change = value.into_mutation(expire_at, call.now);
        if exists || change != Mutation::Delete {
            let events = if change == Mutation::Delete { DEL } else { RESTORE };
            call.mutations.push((key, change, events));
        }
        call.reply.ok();
        Ok(())
    });
}
