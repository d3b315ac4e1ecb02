//! The JSON commands that change a document.

use std::collections::BTreeMap;

use kvorum_base::events::EventClass;
use kvorum_json::compact::compact_text;
use kvorum_json::edit::{DocumentEditor, PutMode};
use kvorum_json::error::JsonError;
use kvorum_json::limits::WorkBudget;
use kvorum_json::parse::parse_json;
use kvorum_json::path::JsonPath;
use kvorum_json::precision::FloatPrecision;
use kvorum_json::print::document_text;
use kvorum_json::value::{Json, JsonNumber};
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_value::document::DOCUMENT_NAME;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::view::ValueKind;

use super::error::{DocumentError, DocumentResult, EXPECTED_STRING, NO_ARRAY, NO_KEY, WRONG_TYPE};
use super::read::text_of;
use super::{
    add_size, integer_at, load, parse, path_at, reply_len, reply_number, reply_or_null, run,
};
use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::event::{KeyEvent, KeyEvents};
use crate::spec::parse::is_keyword;

macro_rules! events {
    ($name:literal) => {
        const { &[KeyEvent::new(EventClass::Module, $name)] }
    };
}

pub(crate) const JSON_SET: KeyEvents = events!("json.set");

const NOT_AT_ROOT: DocumentError =
    DocumentError::fixed("ERR new objects must be created at the root");

/// Whether `key` has a document. This needs no cold value.
fn exists(call: &CommandContext<'_, '_>, key: &[u8]) -> DocumentResult<bool> {
    match call.views.view(key) {
        Some(view) if view.kind != ValueKind::Json => Err(WRONG_TYPE),
        view => Ok(view.is_some()),
    }
}

/// Replaces the document at `key`, and keeps its TTL.
fn store<'a>(call: &mut CommandContext<'a, '_>, key: &'a [u8], text: Vec<u8>, events: KeyEvents) {
    let edit = Edit::field(DOCUMENT_NAME, text);
    call.mutations.push((key, Mutation::edit_one(ValueKind::Json, edit), events));
}

/// Runs `edit` on the existing document of the request's key, and stores the result.
fn edit_document<'a, T>(
    call: &mut CommandContext<'a, '_>,
    budget: &WorkBudget,
    events: KeyEvents,
    // The arguments are passed so that the tree may borrow from them.
    edit: impl for<'t> FnOnce(&mut DocumentEditor<'t>, &'t [&'a [u8]]) -> DocumentResult<T>,
) -> DocumentResult<T> {
    let text = load(call, call.args[1])?.ok_or(NO_KEY)?;
    let mut editor = DocumentEditor::new(parse(&text, budget)?, budget);
    let result = edit(&mut editor, call.args)?;
    if editor.is_changed {
        store(call, call.args[1], document_text(&editor.root, text.len())?, events);
    }
    Ok(result)
}

/// Replies with all results, or for a legacy path with the last one or else `missing`.
fn reply_results<T>(
    reply: &mut Reply,
    results: Vec<Option<T>>,
    missing: Option<DocumentError>,
    write: impl Fn(&mut Reply, T),
) -> DocumentResult<()> {
    if let Some(missing) = missing {
        return results.into_iter().flatten().next_back().map(|it| write(reply, it)).ok_or(missing);
    }
    reply.array(results.len());
    results.into_iter().for_each(|result| reply_or_null(reply, result, &write));
    Ok(())
}

fn parse_precision(word: &[u8]) -> DocumentResult<FloatPrecision> {
    use FloatPrecision::{BF16, F16, F32, F64};
    let mut known = [("FP16", F16), ("BF16", BF16), ("FP32", F32), ("FP64", F64)].into_iter();
    let found = known.find_map(|(name, precision)| is_keyword(word, name).then_some(precision));
    found.ok_or(DocumentError::fixed("ERR invalid FPHA type"))
}

fn parse_set_options(words: &[&[u8]]) -> DocumentResult<(PutMode, Option<FloatPrecision>)> {
    let (mut mode, mut precision, mut words) = (PutMode::Set, None, words.iter());
    while let Some(word) = words.next() {
        match mode {
            PutMode::Set if is_keyword(word, "NX") => mode = PutMode::IfAbsent,
            PutMode::Set if is_keyword(word, "XX") => mode = PutMode::IfPresent,
            _ if is_keyword(word, "FPHA") => {
                let name = words.next().ok_or(CommandError::Arity("json.set"))?;
                precision = Some(parse_precision(name)?);
            }
            _ => return Err(CommandError::Syntax.into()),
        }
    }
    Ok((mode, precision))
}

/// Whether a JSON.SET is conditional, or keeps a part of the document.
pub(super) fn set_reads_document(args: &[&[u8]]) -> bool {
    !matches!(args, [_, _, b"$" | b".", _, options @ ..]
        if matches!(parse_set_options(options), Ok((PutMode::Set, _))))
}

/// `JSON.SET key path value [NX | XX] [FPHA format]`.
pub(super) fn set(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| put(call, budget, parse_set_options(&call.args[4..])?, JSON_SET));
}

/// `JSON.MERGE key path value`.
pub(super) fn merge(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| match call.args.len() {
        4 => put(call, budget, (PutMode::Merge, None), events!("json.merge")),
        _ => Err(CommandError::Syntax.into()),
    });
}

fn put(
    call: &mut CommandContext<'_, '_>,
    budget: &WorkBudget,
    (mode, precision): (PutMode, Option<FloatPrecision>),
    events: KeyEvents,
) -> DocumentResult<()> {
    let (key, path, text) = (call.args[1], path_at(call.args, 2, budget)?, call.args[3]);
    let value = || parse_json(text, precision);
    budget.allow_input(text.len());
    let is_written = match (mode, exists(call, key)?, path.is_root()) {
        (PutMode::IfPresent, false, _) | (PutMode::IfAbsent, true, true) => {
            value().map(|_| false)?
        }
        (_, false, false) => return Err(value().map(|_| NOT_AT_ROOT)?),
        (PutMode::Merge, true, _) | (_, true, false) => {
            edit_document(call, budget, events, |editor, args| {
                Ok(editor.put(&path, &parse_json(args[3], precision)?, mode)?)
            })?
        }
        (_, _, true) => {
            let stored = if precision.is_some() {
                document_text(&value()?, text.len())
            } else {
                compact_text(text)
            };
            store(call, key, stored?, events);
            true
        }
    };
    if is_written {
        call.reply.ok()
    } else {
        call.reply.null()
    }
    Ok(())
}

/// `JSON.MSET key path value [key path value …]`.
pub(super) fn mset(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        if !(call.args.len() - 1).is_multiple_of(3) {
            return Err(CommandError::Arity("json.mset").into());
        }
        let (mut documents, mut writes) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        let (mut read_size, mut written_size) = (0, 0);
        for write in call.args[1..].chunks(3) {
            if !writes.contains_key(write[0]) {
                let old = load(call, write[0])?;
                add_size(&mut read_size, old.as_deref())?;
                documents.push((write[0], old));
            }
            writes.entry(write[0]).or_default().push(write);
        }
        for (key, old) in documents {
            if let Some(new) = set_all(old.as_deref(), &writes[key], budget)? {
                add_size(&mut written_size, Some(&new))?;
                store(call, key, new, events!("json.mset"));
            }
        }
        call.reply.ok();
        Ok(())
    });
}

/// The text after the writes of a JSON.MSET to one key, if they change it. Their paths are checked
/// against the old document, and a write is skipped if an earlier one has removed its place.
fn set_all(
    old: Option<&[u8]>,
    writes: &[&[&[u8]]],
    budget: &WorkBudget,
) -> DocumentResult<Option<Vec<u8>>> {
    let root = old.map(|text| parse(text, budget)).transpose()?;
    let (mut editor, mut paths) =
        (DocumentEditor::new(root.unwrap_or_default(), budget), Vec::new());
    for write in writes {
        let path = path_at(write, 1, budget)?;
        if old.is_none() && !path.is_root() {
            return Err(NOT_AT_ROOT);
        }
        // Each write may search as much as a JSON.SET would.
        budget.allow_input(old.map_or(0, <[u8]>::len));
        editor.check_put(&path)?;
        paths.push(path);
    }
    for (write, path) in writes.iter().zip(&paths) {
        match editor.put(path, &parse(write[2], budget)?, PutMode::Set) {
            Ok(_) | Err(JsonError::AmbiguousPath | JsonError::MissingElement) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(editor.is_changed.then(|| document_text(&editor.root, 0)).transpose()?)
}

/// `JSON.DEL key [path]` and JSON.FORGET. The key goes with the last child of its root.
pub(super) fn del(call: &mut CommandContext<'_, '_>) {
    const DEL: KeyEvents = events!("json.del");
    run(call, |call, budget| {
        let (key, path) = (call.args[1], path_at(call.args, 2, budget)?);
        let (count, is_gone) = match exists(call, key)? {
            false => (0, false),
            true if path.is_root() => (1, true),
            true => edit_document(call, budget, DEL, |editor, _| {
                let count = editor.delete(&path)?;
                let is_gone = count > 0 && editor.root.child_count() == 0;
                editor.is_changed &= !is_gone;
                Ok((count, is_gone))
            })?,
        };
        if is_gone {
            call.mutations.push((key, Mutation::Delete, DEL));
        }
        reply_len(call.reply, count);
        Ok(())
    });
}

/// `JSON.CLEAR key [path]`.
pub(super) fn clear(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        if call.args.len() > 3 {
            return Err(CommandError::Arity("json.clear").into());
        }
        let (path, events) = (path_at(call.args, 2, budget)?, events!("json.clear"));
        let count = edit_document(call, budget, events, |editor, _| Ok(editor.clear(&path)?))?;
        reply_len(call.reply, count);
        Ok(())
    });
}

/// `JSON.TOGGLE key path`.
pub(super) fn toggle(call: &mut CommandContext<'_, '_>) {
    const NO_BOOL: DocumentError = DocumentError::fixed("ERR Path does not exist or not a bool");
    run(call, |call, budget| {
        let (path, events) = (path_at(call.args, 2, budget)?, events!("json.toggle"));
        let flags = edit_document(call, budget, events, |editor, _| Ok(editor.toggle(&path)?))?;
        reply_results(
            call.reply,
            flags,
            path.is_legacy.then_some(NO_BOOL),
            |reply, flag| match path.is_legacy {
                true => reply.bulk(flag.to_string().as_bytes()),
                false => reply.integer(flag.into()),
            },
        )
    });
}

/// `JSON.NUMINCRBY key path number`.
pub(super) fn numincrby(call: &mut CommandContext<'_, '_>) {
    calculate(call, JsonNumber::plus, events!("json.numincrby"));
}

/// `JSON.NUMMULTBY key path number`.
pub(super) fn nummultby(call: &mut CommandContext<'_, '_>) {
    calculate(call, JsonNumber::times, events!("json.nummultby"));
}

fn calculate(
    call: &mut CommandContext<'_, '_>,
    operation: fn(JsonNumber, JsonNumber) -> Result<JsonNumber, JsonError>,
    events: KeyEvents,
) {
    const NO_NUMBER: DocumentError =
        DocumentError::fixed("ERR Path does not exist or does not contains a number");
    run(call, |call, budget| {
        let path = path_at(call.args, 2, budget)?;
        // As in Redis, a bad operand fails only at a number.
        let operand = match parse_json(call.args[3], None) {
            Ok(Json::Number(operand)) => Ok(operand),
            Ok(_) => Err(JsonError::Syntax("bad input number".into())),
            Err(error) => Err(JsonError::Syntax(format!("ERR {error}"))),
        };
        let results = edit_document(call, budget, events, |editor, _| {
            Ok(editor.map_numbers(&path, &|number| operation(number, operand.clone()?))?)
        })?;
        if call.reply.protocol == Protocol::Resp3 {
            return reply_results(call.reply, results, None, reply_number);
        }
        let values = results.into_iter().map(|result| result.map(Json::Number));
        let value = match path.is_legacy {
            true => values.flatten().next_back().ok_or(NO_NUMBER)?,
            false => Json::Array(values.map(Option::unwrap_or_default).collect()),
        };
        call.reply.bulk(&text_of(&value, budget)?);
        Ok(())
    });
}

/// `JSON.STRAPPEND key [path] string`.
pub(super) fn strappend(call: &mut CommandContext<'_, '_>) {
    const NO_STRING: DocumentError =
        DocumentError::fixed("ERR Path does not exist or not a string");
    run(call, |call, budget| {
        let (path, text) = match call.args.get(3) {
            Some(text) => (path_at(call.args, 2, budget)?, *text),
            None => (JsonPath::LEGACY_ROOT, call.args[2]),
        };
        budget.allow_input(text.len());
        let sizes =
            edit_document(call, budget, events!("json.strappend"), |editor, _| match parse_json(
                text, None,
            )
            .map_err(DocumentError::with_code)?
            {
                Json::String(suffix) => Ok(editor.append_text(&path, &suffix)?),
                _ => Err(EXPECTED_STRING),
            })?;
        reply_results(call.reply, sizes, path.is_legacy.then_some(NO_STRING), reply_len)
    });
}

/// `JSON.ARRAPPEND key path value [value …]`.
pub(super) fn arrappend(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| insert(call, budget, None, events!("json.arrappend")));
}

/// `JSON.ARRINSERT key path index value [value …]`.
pub(super) fn arrinsert(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        insert(call, budget, integer_at(call.args, 3)?, events!("json.arrinsert"))
    });
}

fn insert(
    call: &mut CommandContext<'_, '_>,
    budget: &WorkBudget,
    index: Option<i64>,
    events: KeyEvents,
) -> DocumentResult<()> {
    let path = path_at(call.args, 2, budget)?;
    let lengths = edit_document(call, budget, events, |editor, args| {
        Ok(editor.insert(&path, index, &args[3 + usize::from(index.is_some())..])?)
    })?;
    reply_results(call.reply, lengths, path.is_legacy.then_some(NO_ARRAY), reply_len)
}

/// `JSON.ARRPOP key [path [index]]`.
pub(super) fn arrpop(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let path = path_at(call.args, 2, budget)?;
        // Redis ignores an index that is no integer, and replicates the request as it is.
        let index = integer_at(call.args, 3).ok().flatten().unwrap_or(-1);
        let texts = edit_document(call, budget, events!("json.arrpop"), |editor, _| {
            let print =
                |popped: Option<Json<'_>>| popped.map(|it| text_of(&it, budget)).transpose();
            editor.pop(&path, index)?.into_iter().map(|it| Ok(it.map(print).transpose()?)).collect()
        })?;
        reply_results(
            call.reply,
            texts,
            path.is_legacy.then_some(NO_ARRAY),
            |reply, text: Option<Vec<u8>>| {
                reply_or_null(reply, text.as_deref(), Reply::bulk);
            },
        )
    });
}

/// `JSON.ARRTRIM key path start stop`.
pub(super) fn arrtrim(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let (path, events) = (path_at(call.args, 2, budget)?, events!("json.arrtrim"));
        let (first, last) =
            (integer_at(call.args, 3)?.unwrap_or(0), integer_at(call.args, 4)?.unwrap_or(-1));
        let lengths =
            edit_document(call, budget, events, |editor, _| Ok(editor.trim(&path, first, last)?))?;
        reply_results(call.reply, lengths, path.is_legacy.then_some(NO_ARRAY), reply_len)
    });
}
