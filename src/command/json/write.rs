//! The JSON commands that change a document.

use std::collections::BTreeMap;

use kvorum_base::events::EventClass;
use kvorum_json::bson::bson_to_text;
use kvorum_json::document::Document;
use kvorum_json::edit::DocumentEditor;
use kvorum_json::error::JsonError;
use kvorum_json::index::TextIndex;
use kvorum_json::limits::WorkBudget;
use kvorum_json::new_value::NewValue;
use kvorum_json::parse::{parse_json, parse_scalar};
use kvorum_json::path::JsonPath;
use kvorum_json::precision::FloatPrecision;
use kvorum_json::tree_edit::PutMode;
use kvorum_json::value::{Arithmetic, Json};
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_value::document::DocumentText;
use kvorum_value::mutation::Mutation;
use kvorum_value::view::ValueKind;

use super::error::{DocumentError, DocumentResult, EXPECTED_STRING, NO_ARRAY, NO_KEY, WRONG_TYPE};
use super::format::{
    is_bson, parse_reply_format, pop_path_position, reply_expanded, require_resp3, text_of,
};
use super::{add_size, integer_at, load, path_at, reply_len, reply_number, reply_or_null, run};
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

/// The write that makes the changes of `editor` to the document `old`, if it has any.
fn mutation_of<'a>(old: &[u8], editor: DocumentEditor<'_>) -> DocumentResult<Option<Mutation<'a>>> {
    let size = editor.size();
    Ok(editor.finish()?.map(|splices| Mutation::splice_document(old, splices, size)))
}

/// Runs `edit` on the existing document of the request's key, and stores the result.
fn edit_document<T>(
    call: &mut CommandContext<'_, '_>,
    budget: &WorkBudget,
    events: KeyEvents,
    edit: impl FnOnce(&mut DocumentEditor<'_>) -> DocumentResult<T>,
) -> DocumentResult<T> {
    let (key, text) = (call.args[1], load(call, call.args[1], true)?.ok_or(NO_KEY)?);
    let mut editor = DocumentEditor::new(text.search(budget));
    let result = edit(&mut editor)?;
    call.mutations.extend(mutation_of(text.bytes(), editor)?.map(|change| (key, change, events)));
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

/// The options of JSON.SET and JSON.MERGE.
struct PutOptions {
    mode: PutMode,
    precision: Option<FloatPrecision>,
    is_bson: bool,
}

fn parse_set_options(words: &[&[u8]]) -> DocumentResult<PutOptions> {
    let mut options = PutOptions { mode: PutMode::Set, precision: None, is_bson: false };
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::Arity("json.set"));
        match options.mode {
            PutMode::Set if is_keyword(word, "NX") => options.mode = PutMode::IfAbsent,
            PutMode::Set if is_keyword(word, "XX") => options.mode = PutMode::IfPresent,
            _ if is_keyword(word, "FPHA") => options.precision = Some(parse_precision(value()?)?),
            _ if is_keyword(word, "FORMAT") => options.is_bson = is_bson(value()?)?,
            _ => return Err(CommandError::Syntax.into()),
        }
    }
    Ok(options)
}

/// Whether a JSON.SET is conditional, or keeps a part of the document.
pub(super) fn set_reads_document(args: &[&[u8]]) -> bool {
    !matches!(args, [_, _, b"$" | b".", _, options @ ..]
        if matches!(parse_set_options(options), Ok(PutOptions { mode: PutMode::Set, .. })))
}

/// `JSON.SET key path value [NX | XX] [FPHA precision] [FORMAT format]`.
pub(super) fn set(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| put(call, budget, parse_set_options(&call.args[4..])?, JSON_SET));
}

/// `JSON.MERGE key path value [FORMAT format]`.
pub(super) fn merge(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let is_bson = match call.args[4..] {
            [] => false,
            [word, format] if is_keyword(word, "FORMAT") => is_bson(format)?,
            _ => return Err(CommandError::Syntax.into()),
        };
        let options = PutOptions { mode: PutMode::Merge, precision: None, is_bson };
        put(call, budget, options, events!("json.merge"))
    });
}

fn put(
    call: &mut CommandContext<'_, '_>,
    budget: &WorkBudget,
    PutOptions { mode, precision, is_bson }: PutOptions,
    events: KeyEvents,
) -> DocumentResult<()> {
    let (key, path, text) = (call.args[1], path_at(call.args, 2, budget)?, call.args[3]);
    let value = || match is_bson {
        true => NewValue::parse(&bson_to_text(text)?, precision),
        false => NewValue::parse(text, precision),
    };
    let is_written = match (mode, exists(call, key)?, path.is_root()) {
        (PutMode::IfPresent, false, _) | (PutMode::IfAbsent, true, true) => {
            value().map(|_| false)?
        }
        (_, false, false) => return Err(value().map(|_| NOT_AT_ROOT)?),
        (PutMode::Merge, true, _) | (_, true, false) => {
            edit_document(call, budget, events, |editor| Ok(editor.put(&path, &value()?, mode)?))?
        }
        (_, _, true) => {
            call.mutations.push((key, Mutation::set_document(value()?.into_text()), events));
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
                let old = load(call, write[0], true)?;
                add_size(&mut read_size, old.as_ref().map_or(0, |old| old.bytes().len()))?;
                documents.push((write[0], old));
            }
            writes.entry(write[0]).or_default().push(write);
        }
        for (key, old) in documents {
            if let Some((change, size)) = set_all(old.as_ref(), &writes[key], budget)? {
                add_size(&mut written_size, size)?;
                call.mutations.push((key, change, events!("json.mset")));
            }
        }
        call.reply.ok();
        Ok(())
    });
}

/// What the writes of a JSON.MSET change in one document, if anything, and its new size.
fn set_all<'a>(
    old: Option<&DocumentText<'_>>,
    writes: &[&[&[u8]]],
    budget: &WorkBudget,
) -> DocumentResult<Option<(Mutation<'a>, usize)>> {
    const NOTHING: &[u8] = b"null";
    let mut parsed = Vec::with_capacity(writes.len());
    for write in writes {
        let path = path_at(write, 1, budget)?;
        if old.is_none() && !path.is_root() {
            return Err(NOT_AT_ROOT);
        }
        parsed.push((path, NewValue::parse(write[2], None)?));
    }
    let new = || Document::new(NOTHING, TextIndex::NONE, budget);
    let mut editor = DocumentEditor::new(old.map_or_else(new, |old| old.search(budget)));
    editor.put_all(&parsed)?;
    let size = editor.size();
    Ok(mutation_of(old.map_or(NOTHING, DocumentText::bytes), editor)?.map(|change| (change, size)))
}

/// `JSON.DEL key [path]` and JSON.FORGET. The key goes with the last child of its root.
pub(super) fn del(call: &mut CommandContext<'_, '_>) {
    const DEL: KeyEvents = events!("json.del");
    run(call, |call, budget| {
        let (key, path) = (call.args[1], path_at(call.args, 2, budget)?);
        let (count, is_gone) = match exists(call, key)? {
            false => (0, false),
            true if path.is_root() => (1, true),
            true => edit_document(call, budget, DEL, |editor| {
                let count = editor.delete(&path)?;
                Ok((count, count > 0 && editor.size() == "[]".len()))
            })?,
        };
        if is_gone {
            call.mutations.clear();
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
        let count = edit_document(call, budget, events, |editor| Ok(editor.clear(&path)?))?;
        reply_len(call.reply, count);
        Ok(())
    });
}

/// `JSON.TOGGLE key path`.
pub(super) fn toggle(call: &mut CommandContext<'_, '_>) {
    const NO_BOOL: DocumentError = DocumentError::fixed("ERR Path does not exist or not a bool");
    run(call, |call, budget| {
        let (path, events) = (path_at(call.args, 2, budget)?, events!("json.toggle"));
        let flags = edit_document(call, budget, events, |editor| Ok(editor.toggle(&path)?))?;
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
    calculate(call, Arithmetic::Add, events!("json.numincrby"));
}

/// `JSON.NUMMULTBY key path number`.
pub(super) fn nummultby(call: &mut CommandContext<'_, '_>) {
    calculate(call, Arithmetic::Multiply, events!("json.nummultby"));
}

/// `JSON.NUMPOWBY key path number`.
pub(super) fn numpowby(call: &mut CommandContext<'_, '_>) {
    calculate(call, Arithmetic::Power, events!("json.numpowby"));
}

fn calculate(call: &mut CommandContext<'_, '_>, operation: Arithmetic, events: KeyEvents) {
    const NO_NUMBER: DocumentError =
        DocumentError::fixed("ERR Path does not exist or does not contains a number");
    run(call, |call, budget| {
        let path = path_at(call.args, 2, budget)?;
        let operand = match parse_scalar(call.args[3]) {
            Ok(Some(Json::Number(operand))) => Ok(operand),
            Ok(_) => Err(JsonError::Syntax("bad input number".into())),
            Err(error) => Err(JsonError::Syntax(format!("ERR {error}"))),
        };
        let results = edit_document(call, budget, events, |editor| {
            Ok(editor.calculate(&path, operation, &operand)?)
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
        let sizes = edit_document(call, budget, events!("json.strappend"), |editor| {
            match parse_scalar(text).map_err(DocumentError::with_code)? {
                Some(Json::String(suffix)) => Ok(editor.append_text(&path, &suffix)?),
                _ => Err(EXPECTED_STRING),
            }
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
    let texts = &call.args[3 + usize::from(index.is_some())..];
    let lengths = edit_document(call, budget, events, |editor| {
        Ok(editor.insert(&path, index, &NewValue::array_of(texts)?)?)
    })?;
    reply_results(call.reply, lengths, path.is_legacy.then_some(NO_ARRAY), reply_len)
}

/// `JSON.ARRPOP key [FORMAT format] [path [index]]`.
pub(super) fn arrpop(call: &mut CommandContext<'_, '_>) {
    const NEEDS_TEXT: DocumentError =
        DocumentError::fixed("Legacy paths are supported only with FORMAT STRINGS");
    run(call, |call, budget| {
        let (path_position, mut expansion) = (pop_path_position(call.args), None);
        if path_position > 2 {
            expansion = parse_reply_format(call.args[3], "STRINGS")?;
            require_resp3(call.reply)?;
        }
        let path = path_at(call.args, path_position, budget)?;
        if path.is_legacy && expansion.is_some() {
            return Err(NEEDS_TEXT);
        }
        // Redis ignores an index that is no integer, and replicates the request as it is.
        let index = integer_at(call.args, path_position + 1).ok().flatten().unwrap_or(-1);
        let texts = edit_document(call, budget, events!("json.arrpop"), |editor| {
            Ok(editor.pop(&path, index)?)
        })?;
        let Some(expansion) = expansion else {
            return reply_results(
                call.reply,
                texts,
                path.is_legacy.then_some(NO_ARRAY),
                |reply, text| {
                    reply_or_null(reply, text.as_deref(), Reply::bulk);
                },
            );
        };
        call.reply.array(texts.len());
        texts.iter().try_for_each(|text| {
            let text = text.as_ref().and_then(Option::as_deref).unwrap_or(b"null");
            Ok(reply_expanded(call.reply, &parse_json(text, None)?, expansion, budget)?)
        })
    });
}

/// `JSON.ARRTRIM key path start stop`.
pub(super) fn arrtrim(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let (path, events) = (path_at(call.args, 2, budget)?, events!("json.arrtrim"));
        let (first, last) =
            (integer_at(call.args, 3)?.unwrap_or(0), integer_at(call.args, 4)?.unwrap_or(-1));
        let lengths =
            edit_document(call, budget, events, |editor| Ok(editor.trim(&path, first, last)?))?;
        reply_results(call.reply, lengths, path.is_legacy.then_some(NO_ARRAY), reply_len)
    });
}
