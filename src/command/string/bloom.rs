//! The `BF.*` commands. Their replies and errors are those of Redis's module.
//!
//! A [filter](BloomFilter) is a string. Siblings from concurrent writers are not lost: reads use
//! their union, and the next add stores it.

use std::borrow::Cow;

use kvorum_base::events::EventClass;
use kvorum_base::limits::{RECORD_SIZE_MAX, VALUE_SIZE_MAX};
use kvorum_base::time::UnixMs;
use kvorum_bloom::editor::{AddError, FilterEditor};
use kvorum_bloom::filter::{BloomFilter, FilterOptions};
use kvorum_bloom::shape::ItemHash;
use kvorum_bloom::union::union_of;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::string_patch::StringEdit;
use kvorum_value::view::{KeyReader, KeyView, ValueKind, ViewValue};

use super::bloom_options::{InsertRequest, parse_reserve};
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{KeyEvent, KeyEvents, NO_EVENTS};
use crate::spec::parse::is_keyword;

/// The module that MODULE LIST names for these commands.
pub const MODULE_NAME: &str = "bf";

/// The version of Redis's module whose replies they give.
pub const MODULE_VERSION: i64 = 20_802;

/// Valkey's events. Redis has none.
const RESERVE: KeyEvent = KeyEvent::new(EventClass::Generic, "bloom.reserve");
const ADD: KeyEvent = KeyEvent::new(EventClass::Generic, "bloom.add");

/// The error for an item that a filter without scaling has no room for.
pub const FULL: &str = "ERR non scaling filter is full";

const NOT_FOUND: &str = "ERR not found";

/// The siblings of three concurrent writers fit in one record, so a quorum read can fetch them.
const FILTER_SIZE_MAX: usize = RECORD_SIZE_MAX / 3;
const TOO_LARGE: &str =
    "ERR the filter would be larger than 240 MB, or a quarter of maxmemory or maxdisk";
const _: () = assert!(FILTER_SIZE_MAX == 240 << 20, "as in the error");

/// About what a changed byte takes in the record of a patch.
const PIECE_SIZE: usize = 6;

/// What a key holds, if that is a string. It may still be no filter.
enum StoredFilter<'v> {
    Missing,
    Single(Cow<'v, [u8]>),
    /// The union of its siblings.
    Merged(Vec<u8>),
}

impl<'v> StoredFilter<'v> {
    /// Siblings that are no filters are ignored, and an add overwrites them as SET would.
    fn load<'a>(
        views: &'v dyn KeyReader,
        key: &[u8],
        now: UnixMs,
    ) -> Result<StoredFilter<'v>, CommandError<'a>> {
        match views.view(key) {
            None => return Ok(StoredFilter::Missing),
            Some(KeyView { value: ViewValue::Stored(packed), .. }) => {
                let string = packed.unpack().expect("stored LZ4 blocks are valid");
                return Ok(StoredFilter::Single(string));
            }
            Some(KeyView { kind: ValueKind::String, .. }) => {}
            Some(_) => return Err(CommandError::WrongType),
        }
        // A cold key has no history yet; the command runs again once it is loaded.
        let entry = views.history(key).unwrap_or_default().without_expired(now);
        let values = entry.values(now);
        let strings = Vec::from_iter(values.iter().map(ViewValue::string));
        strings.last().and_then(|it| BloomFilter::parse(it)).ok_or(CommandError::WrongType)?;
        let union = union_of(strings.iter().filter_map(|string| BloomFilter::parse(string)));
        Ok(StoredFilter::Merged(union.ok_or(CommandError::Custom(TOO_LARGE))?.encode()))
    }

    fn filter<'a>(&self) -> Result<Option<BloomFilter<'_>>, CommandError<'a>> {
        let string = match self {
            StoredFilter::Missing => return Ok(None),
            StoredFilter::Single(string) => &string[..],
            StoredFilter::Merged(string) => string,
        };
        BloomFilter::parse(string).map(Some).ok_or(CommandError::WrongType)
    }
}

/// The union of the siblings of `key`, if it is a filter that has any.
pub(super) fn merged_filter<'a>(
    views: &dyn KeyReader,
    key: &[u8],
    now: UnixMs,
) -> Result<Option<Vec<u8>>, CommandError<'a>> {
    match StoredFilter::load(views, key, now) {
        Ok(StoredFilter::Merged(union)) if union.len() <= VALUE_SIZE_MAX => Ok(Some(union)),
        Ok(StoredFilter::Missing | StoredFilter::Single(_)) | Err(CommandError::WrongType) => {
            Ok(None)
        }
        _ => Err(CommandError::Custom(TOO_LARGE)),
    }
}

fn filter_size_max(views: &dyn KeyReader) -> usize {
    FILTER_SIZE_MAX.min(views.value_size_max())
}

fn empty_filter<'a>(
    views: &dyn KeyReader,
    options: &FilterOptions,
) -> Result<Vec<u8>, CommandError<'a>> {
    BloomFilter::empty_string(options, filter_size_max(views))
        .ok_or(CommandError::Custom(TOO_LARGE))
}

/// `BF.RESERVE key error_rate capacity [EXPANSION expansion] [NONSCALING]`.
pub(crate) fn reserve(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, options) = (call.args[1], parse_reserve(call.args)?);
        if StoredFilter::load(call.views, key, call.now)?.filter()?.is_some() {
            return Err(CommandError::Custom("ERR item exists"));
        }
        let value = empty_filter(call.views, &options)?.into();
        call.mutations.push((key, Mutation::Put { value, expire: Expire::Clear }, &[RESERVE]));
        call.reply.ok();
        Ok(())
    });
}

/// Adds `items` in order, up to the first that finds no room. Returns whether each was new. Without
/// `options` the filter must exist.
fn add_items<'a>(
    call: &mut CommandContext<'a, '_>,
    items: &[&[u8]],
    options: Option<FilterOptions>,
) -> Result<Vec<Result<bool, AddError>>, CommandError<'a>> {
    let (key, views) = (call.args[1], call.views);
    let (string, whole_with) = match (StoredFilter::load(views, key, call.now)?, options) {
        (StoredFilter::Missing, None) => return Err(CommandError::Custom(NOT_FOUND)),
        (StoredFilter::Missing, Some(options)) => {
            (empty_filter(views, &options)?.into(), Some(Expire::Clear))
        }
        (StoredFilter::Merged(union), _) if union.len() > VALUE_SIZE_MAX => {
            return Err(CommandError::Custom(TOO_LARGE));
        }
        (StoredFilter::Merged(union), _) => (union.into(), Some(Expire::Keep)),
        (StoredFilter::Single(string), _) => (string, None),
    };
    let mut editor = FilterEditor::new(&string).ok_or(CommandError::WrongType)?;
    let (mut results, size_max) = (Vec::with_capacity(items.len()), filter_size_max(views));
    for item in items {
        results.push(editor.add(ItemHash::of(item), size_max));
        if results.last().is_some_and(Result::is_err) {
            break;
        }
    }
    let (len, pieces) = editor.finish();
    let events: KeyEvents = match whole_with {
        Some(Expire::Clear) => &[RESERVE, ADD],
        _ if pieces.is_empty() => NO_EVENTS,
        _ => &[ADD],
    };
    // An item may be present by a write that no other replica has, so its add is a write too.
    let is_confirmed = views.is_only_replica() || !views.allows_siblings();
    if results[0].is_err() || pieces.is_empty() && whole_with.is_none() && is_confirmed {
        return Ok(results);
    }
    let is_dense = (pieces.len() + 16) * PIECE_SIZE > len;
    let edit = StringEdit { len, pieces };
    let change = match whole_with.or(is_dense.then_some(Expire::Keep)) {
        Some(expire) => {
            let mut value = string.into_owned();
            edit.apply_to(&mut value);
            Mutation::Put { value: value.into(), expire }
        }
        None if len > string.len() => Mutation::Patch(Box::new(edit)),
        None => Mutation::edit_string(views.peek(key).as_ref(), edit)?,
    };
    call.mutations.push((key, change, events));
    Ok(results)
}

fn write_added(result: Result<bool, AddError>, out: &mut Reply) {
    match result {
        Ok(is_new) => out.boolean(is_new),
        Err(AddError::Full) => out.error(FULL),
        Err(AddError::TooLarge) => out.error(TOO_LARGE),
    }
}

fn write_all_added(results: Vec<Result<bool, AddError>>, out: &mut Reply) {
    out.array(results.len());
    results.into_iter().for_each(|result| write_added(result, out));
}

/// `BF.ADD key item`.
pub(crate) fn add(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let results = add_items(call, &call.args[2..], Some(FilterOptions::default()))?;
        write_added(results[0], call.reply);
        Ok(())
    });
}

/// `BF.MADD key item [item …]`.
pub(crate) fn madd(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let results = add_items(call, &call.args[2..], Some(FilterOptions::default()))?;
        write_all_added(results, call.reply);
        Ok(())
    });
}

/// `BF.INSERT key [option …] ITEMS item [item …]`.
pub(crate) fn insert(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let InsertRequest { options, items } = InsertRequest::parse(call.args)?;
        let results = add_items(call, items, options)?;
        write_all_added(results, call.reply);
        Ok(())
    });
}

/// Runs `write` with the filter that a command names, if it exists.
fn read_filter<'a>(
    call: &mut CommandContext<'a, '_>,
    write: impl FnOnce(Option<BloomFilter<'_>>, &[&[u8]], &mut Reply) -> Result<(), CommandError<'a>>,
) {
    reply_or_error(call, |call| {
        let stored = StoredFilter::load(call.views, call.args[1], call.now)?;
        write(stored.filter()?, &call.args[2..], call.reply)
    });
}

fn write_presence(filter: Option<&BloomFilter<'_>>, item: &[u8], out: &mut Reply) {
    out.boolean(filter.is_some_and(|filter| filter.contains(ItemHash::of(item))));
}

/// `BF.EXISTS key item`.
pub(crate) fn exists(call: &mut CommandContext<'_, '_>) {
    read_filter(call, |filter, items, out| {
        write_presence(filter.as_ref(), items[0], out);
        Ok(())
    });
}

/// `BF.MEXISTS key item [item …]`.
pub(crate) fn mexists(call: &mut CommandContext<'_, '_>) {
    read_filter(call, |filter, items, out| {
        out.array(items.len());
        items.iter().for_each(|item| write_presence(filter.as_ref(), item, out));
        Ok(())
    });
}

fn write_count(count: u64, out: &mut Reply) {
    out.integer(i64::try_from(count).unwrap_or(i64::MAX));
}

/// `BF.CARD key`.
pub(crate) fn card(call: &mut CommandContext<'_, '_>) {
    read_filter(call, |filter, _, out| {
        write_count(filter.map_or(0, |filter| filter.count()), out);
        Ok(())
    });
}

/// `BF.INFO key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]`.
pub(crate) fn info(call: &mut CommandContext<'_, '_>) {
    read_filter(call, |filter, words, out| {
        if words.len() > 1 {
            return Err(CommandError::Arity("bf.info"));
        }
        let filter = filter.ok_or(CommandError::Custom(NOT_FOUND))?;
        let (shapes, growth) = (filter.layers().iter().map(|layer| layer.shape), filter.growth());
        let capacity = shapes.clone().map(|shape| shape.capacity).fold(0, u64::saturating_add);
        // With the overhead that Redis counts.
        let size = 32 + shapes.clone().map(|shape| 64 + shape.size as u64).sum::<u64>();
        let all = [
            ("capacity", "Capacity", Some(capacity)),
            ("size", "Size", Some(size)),
            ("filters", "Number of filters", Some(shapes.len() as u64)),
            ("items", "Number of items inserted", Some(filter.count())),
            ("expansion", "Expansion rate", growth.is_scaling.then_some(growth.expansion.into())),
        ];
        let is_wanted = |name| words.first().is_none_or(|word| is_keyword(word, name));
        let fields = Vec::from_iter(all.into_iter().filter(|(name, ..)| is_wanted(name)));
        let has_labels = words.is_empty() || out.protocol == Protocol::Resp3;
        match fields.len() {
            0 => return Err(CommandError::Custom("Invalid information value")),
            count if has_labels => out.map(count),
            count => out.array(count),
        }
        for (_, label, value) in fields {
            if has_labels {
                out.simple(label);
            }
            match value {
                Some(value) => write_count(value, out),
                None => out.null(),
            }
        }
        Ok(())
    });
}
