//! Reads a value of any type and encoding as a sequence of [parts](ValuePart).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, BufRead};

use super::input::RdbInput;
use super::packed::{PackedItems, Packing};
use super::value::{HashField, ValuePart};
use super::{Dialect, bloom, document, stream, type_byte as t};

/// Receives the parts of a value. Its error ends the reading.
pub type PartSink<'s> = &'s mut dyn FnMut(ValuePart) -> io::Result<()>;

/// The field names that the hashes of a file share, by template id.
pub(super) type HashTemplates = BTreeMap<u64, Vec<Vec<u8>>>;

/// Whether a value was handed over.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ValueOutcome {
    /// All its parts were; an empty collection has none.
    Read,
    /// It is a document and was handed over, but one of its numbers has changed in value.
    Rounded,
    /// It was skipped, because Kvorum cannot hold it. The text says what it is.
    Unsupported(String),
}

/// The container of a list node that holds a single large element.
const PLAIN_NODE: u64 = 1;
const PACKED_NODE: u64 = 2;

pub(super) fn read_value<R: BufRead>(
    input: &mut RdbInput<R>,
    type_byte: u8,
    (dialect, templates): (Dialect, &HashTemplates),
    sink: PartSink<'_>,
) -> io::Result<ValueOutcome> {
    match type_byte {
        t::STRING => sink(ValuePart::String(input.string()?))?,
        t::LIST => read_plain(input, sink, |input| Ok(ValuePart::ListItem(input.string()?)))?,
        t::SET => read_plain(input, sink, |input| Ok(ValuePart::SetMember(input.string()?)))?,
        t::ZSET | t::ZSET_TEXT_SCORES => read_plain(input, sink, |input| {
            let member = input.string()?;
            let score = match type_byte {
                t::ZSET => Some(f64::from_le_bytes(input.array()?)),
                _ => read_text_score(input)?,
            };
            scored(member, score).ok_or_else(|| input.malformed("a score is not a number"))
        })?,
        t::HASH => {
            read_plain(input, sink, |input| Ok(field(input.string()?, input.string()?, None)))?;
        }
        t::MODULE => {
            let id = input.length()?;
            return match (document::encoding_of(id), bloom::encoding_of(id)) {
                (Some(encoding), _) => document::read(input, encoding, sink),
                (_, Some(encoding)) => bloom::read(input, encoding, sink),
                _ => skip_module_fields(input).map(|()| ValueOutcome::Unsupported(module_type(id))),
            };
        }
        t::LIST_ZIPLIST => read_packed(input, Packing::Ziplist, sink, packed_list_item)?,
        t::LIST_ZIPLIST_NODES => {
            for _ in 0..input.length()? {
                read_packed(input, Packing::Ziplist, sink, packed_list_item)?;
            }
        }
        t::LIST_NODES => {
            for _ in 0..input.length()? {
                match input.length()? {
                    PLAIN_NODE => sink(ValuePart::ListItem(input.string()?))?,
                    PACKED_NODE => read_packed(input, Packing::Listpack, sink, packed_list_item)?,
                    _ => return Err(input.malformed("unknown kind of list node")),
                }
            }
        }
        t::SET_INTSET => read_packed(input, Packing::Intset, sink, packed_member)?,
        t::SET_LISTPACK => read_packed(input, Packing::Listpack, sink, packed_member)?,
        t::ZSET_ZIPLIST => read_packed(input, Packing::Ziplist, sink, packed_scored)?,
        t::ZSET_LISTPACK => read_packed(input, Packing::Listpack, sink, packed_scored)?,
        t::HASH_ZIPMAP => read_packed(input, Packing::Zipmap, sink, packed_field)?,
        t::HASH_ZIPLIST => read_packed(input, Packing::Ziplist, sink, packed_field)?,
        t::HASH_LISTPACK => read_packed(input, Packing::Listpack, sink, packed_field)?,
        t::STREAM | t::STREAM_COUNTERS | t::STREAM_ACTIVE_TIMES => {
            stream::read(input, type_byte, sink)?;
        }
        t::HASH_EXPIRY_EARLY if dialect == Dialect::Valkey => read_plain(input, sink, |input| {
            Ok(field(input.string()?, input.string()?, input.time_ms()?))
        })?,
        _ if dialect == Dialect::Valkey => return Err(input.unknown_type(type_byte)),
        t::HASH_EXPIRY_EARLY => read_expiring_fields(input, 1, sink)?,
        t::HASH_EXPIRY => {
            let earliest = input.time_ms()?.unwrap_or(0);
            read_expiring_fields(input, earliest, sink)?;
        }
        t::HASH_LISTPACK_EXPIRY_EARLY | t::HASH_LISTPACK_EXPIRY => {
            if type_byte == t::HASH_LISTPACK_EXPIRY {
                input.time_ms()?;
            }
            read_packed(input, Packing::Listpack, sink, |items| {
                let (name, value) = (items.text()?, items.text()?);
                let expire_at = u64::try_from(items.integer()?).ok()?;
                Some(field(name, value, Some(expire_at).filter(|&at| at > 0)))
            })?;
        }
        t::STREAM_PRODUCERS | t::STREAM_RELEASED => stream::read(input, type_byte, sink)?,
        t::ARRAY => return skip_array(input).map(|()| ValueOutcome::Unsupported("array".into())),
        t::HASH_TEMPLATE_LISTPACK
        | t::HASH_TEMPLATE_LISTPACK_BY_ID
        | t::HASH_TEMPLATE
        | t::HASH_TEMPLATE_BY_ID => {
            read_template_hash(input, type_byte, templates, sink)?;
        }
        _ => return Err(input.unknown_type(type_byte)),
    }
    Ok(ValueOutcome::Read)
}

/// Reads a count, and that many elements.
fn read_plain<R: BufRead>(
    input: &mut RdbInput<R>,
    sink: PartSink<'_>,
    element: impl Fn(&mut RdbInput<R>) -> io::Result<ValuePart>,
) -> io::Result<()> {
    (0..input.length()?).try_for_each(|_| sink(element(input)?))
}

/// Reads a string, and the elements that are packed into it.
fn read_packed<R: BufRead>(
    input: &mut RdbInput<R>,
    packing: Packing,
    sink: PartSink<'_>,
    element: impl Fn(&mut PackedItems<'_>) -> Option<ValuePart>,
) -> io::Result<()> {
    let bytes = input.string()?;
    let damaged = || input.malformed("a packed collection is damaged");
    let mut items = PackedItems::new(packing, &bytes).ok_or_else(damaged)?;
    while !items.is_empty() {
        sink(element(&mut items).ok_or_else(damaged)?)?;
    }
    Ok(())
}

fn field(name: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>, expire_at: Option<u64>) -> ValuePart {
    let (name, value) = (Cow::Owned(name.into()), Cow::Owned(value.into()));
    ValuePart::Field(HashField { name, value, expire_at })
}

fn scored(member: Vec<u8>, score: Option<f64>) -> Option<ValuePart> {
    Some(ValuePart::Scored(member, score.filter(|score| !score.is_nan())?))
}

fn packed_list_item(items: &mut PackedItems<'_>) -> Option<ValuePart> {
    Some(ValuePart::ListItem(items.text()?.into()))
}

fn packed_member(items: &mut PackedItems<'_>) -> Option<ValuePart> {
    Some(ValuePart::SetMember(items.text()?.into()))
}

fn packed_scored(items: &mut PackedItems<'_>) -> Option<ValuePart> {
    scored(items.text()?.into(), items.item()?.score())
}

fn packed_field(items: &mut PackedItems<'_>) -> Option<ValuePart> {
    Some(field(items.text()?, items.text()?, None))
}

fn read_text_score<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<Option<f64>> {
    Ok(match input.byte()? {
        253 => None,
        254 => Some(f64::INFINITY),
        255 => Some(f64::NEG_INFINITY),
        size => str::from_utf8(&input.bytes(size.into())?).ok().and_then(|text| text.parse().ok()),
    })
}

/// Reads fields that each begin with 0, or with their deadline minus `earliest` plus 1.
fn read_expiring_fields<R: BufRead>(
    input: &mut RdbInput<R>,
    earliest: u64,
    sink: PartSink<'_>,
) -> io::Result<()> {
    read_plain(input, sink, |input| {
        let expire_at = input.length()?.checked_sub(1).map(|after| after.saturating_add(earliest));
        if expire_at.is_some_and(|at| at > i64::MAX as u64) {
            return Err(input.malformed("a field's deadline is out of range"));
        }
        Ok(field(input.string()?, input.string()?, expire_at))
    })
}

pub(super) fn read_strings<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<Vec<Vec<u8>>> {
    let mut strings = Vec::new();
    for _ in 0..input.length()? {
        strings.push(input.string()?);
    }
    Ok(strings)
}

/// Reads a hash whose field names precede its values, or are those of a template of the file.
fn read_template_hash<R: BufRead>(
    input: &mut RdbInput<R>,
    type_byte: u8,
    templates: &HashTemplates,
    sink: PartSink<'_>,
) -> io::Result<()> {
    const DAMAGED: &str = "a hash does not match its template";
    const PACKED_NAMES: u64 = 0;
    let mut own_names = None;
    if matches!(type_byte, t::HASH_TEMPLATE_LISTPACK | t::HASH_TEMPLATE) {
        let names = own_names.insert(Vec::new());
        if input.length()? == PACKED_NAMES {
            let mut collect = |part| {
                if let ValuePart::ListItem(name) = part {
                    names.push(name);
                }
                Ok(())
            };
            read_packed(input, Packing::Listpack, &mut collect, packed_list_item)?;
        } else {
            *names = read_strings(input)?;
        }
    }
    if matches!(type_byte, t::HASH_TEMPLATE | t::HASH_TEMPLATE_BY_ID) {
        let names = match &own_names {
            Some(names) => names,
            None => templates.get(&input.length()?).ok_or_else(|| input.malformed(DAMAGED))?,
        };
        return names.iter().try_for_each(|name| sink(field(&name[..], input.string()?, None)));
    }
    let bytes = input.string()?;
    let damaged = || input.malformed(DAMAGED);
    let mut values = PackedItems::new(Packing::Listpack, &bytes).ok_or_else(damaged)?;
    let id = values.integer().ok_or_else(damaged)? as u64;
    for name in own_names.as_ref().or(templates.get(&id)).ok_or_else(damaged)? {
        sink(field(&name[..], values.text().ok_or_else(damaged)?, None))?;
    }
    if values.is_empty() { Ok(()) } else { Err(damaged()) }
}

/// Skips a module's auxiliary data, and describes it unless it holds nothing.
///
/// A module that has nothing to save writes no field, or counts of zero: RediSearch those of its
/// indexes and dictionaries, RedisGears that of its libraries.
pub(super) fn skip_module_data<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<Option<String>> {
    let id = input.length()?;
    // The server's own field, which says whether the data precedes the keys or follows them.
    input.skip_lengths(2)?;
    Ok(read_module_fields(input)?.then(|| module_type(id)))
}

fn module_type(id: u64) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // Nine letters of 6 bits, then a version of 10 bits.
    let letter = |nth: u32| char::from(LETTERS[(id >> (58 - 6 * nth)) as usize & 63]);
    format!("module type {}", (0..9).map(letter).collect::<String>())
}

/// Skips what a module has saved.
pub(super) fn skip_module_fields<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<()> {
    read_module_fields(input).map(drop)
}

/// Reads numbers and strings, each preceded by its kind. Returns whether any is not the integer 0.
fn read_module_fields<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<bool> {
    let mut has_content = false;
    loop {
        has_content |= match input.length()? {
            0 => return Ok(has_content),
            1 | 2 => input.length()? != 0,
            3 => input.array::<4>().map(|_| true)?,
            4 => input.array::<8>().map(|_| true)?,
            5 => input.string().map(|_| true)?,
            _ => return Err(input.malformed("a module's data is damaged")),
        };
    }
}

fn skip_array<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<()> {
    let (count, has_insert_index) = (input.length()?, input.length()? != 0);
    input.skip_lengths(has_insert_index.into())?;
    for _ in 0..count {
        let (_index, kind) = (input.length()?, input.length()?);
        match kind {
            0 | 3 => _ = input.string()?,
            1 | 2 => _ = input.array::<8>()?,
            _ => return Err(input.malformed("an array is damaged")),
        }
    }
    Ok(())
}
