//! The JSON commands that change nothing.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use kvorum_json::error::JsonError;
use kvorum_json::limits::WorkBudget;
use kvorum_json::parse::{as_utf8, parse_json, parse_scalar};
use kvorum_json::path::JsonPath;
use kvorum_json::print::{JsonPrinter, Spacing};
use kvorum_json::read::{DocumentReader, PathMatch};
use kvorum_json::tree_edit::nearest_position;
use kvorum_json::value::Json;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_value::document::DocumentText;

use super::error::{
    DocumentError, DocumentResult, EXPECTED_STRING, NO_ARRAY, NO_KEY, NO_OBJECT, NO_PATH,
};
use super::format::{Expansion, parse_reply_format, reply_expanded, require_resp3};
use super::{add_size, integer_at, load, path_at, reply_len, reply_number, reply_or_null, run};
use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::parse::is_keyword;

/// The matches of `path` in the document `text`, as JSON; `None` if a legacy path has none.
fn text_at<'t>(
    text: &'t DocumentText<'_>,
    path: &JsonPath<'_>,
    spacing: Spacing<'_>,
    budget: &WorkBudget,
) -> DocumentResult<Option<Cow<'t, [u8]>>> {
    if path.is_root() && spacing == Spacing::default() {
        let text = text.bytes();
        return Ok(Some(if path.is_legacy {
            text.into()
        } else {
            [b"[", text, b"]"].concat().into()
        }));
    }
    let mut reader = DocumentReader::new(text.search(budget));
    let mut printer = JsonPrinter::new(spacing, budget);
    match (&reader.select(path)?[..], path.is_legacy) {
        (all, false) => printer.array(all)?,
        ([first, ..], true) => printer.found(first)?,
        ([], true) => return Ok(None),
    }
    Ok(Some(printer.finish()?.into()))
}

/// The object that has the matches of each path under its text.
fn text_at_all(
    text: &DocumentText<'_>,
    mut paths: Vec<(&str, JsonPath<'_>)>,
    spacing: Spacing<'_>,
    budget: &WorkBudget,
) -> DocumentResult<Vec<u8>> {
    let mut reader = DocumentReader::new(text.search(budget));
    let (mut printer, mut seen) = (JsonPrinter::new(spacing, budget), BTreeSet::new());
    let is_legacy = paths.iter().all(|(_, path)| path.is_legacy);
    paths.retain(|(name, _)| seen.insert(*name));
    printer.object(&paths, |printer, path| match &reader.select(path)?[..] {
        all if !is_legacy => Ok(printer.array(all)?),
        [first, ..] => Ok(printer.found(first)?),
        [] => Err(NO_PATH),
    })?;
    Ok(printer.finish()?)
}

/// Replies with a list of matches for each path.
fn reply_all_expanded(
    reply: &mut Reply,
    text: &DocumentText<'_>,
    (paths, expansion): (&[(&str, JsonPath<'_>)], Expansion),
    budget: &WorkBudget,
) -> DocumentResult<()> {
    let (mut reader, start) = (DocumentReader::new(text.search(budget)), reply.bytes.len());
    let write = |reply: &mut Reply, found: PathMatch<'_>| {
        reply_expanded(reply, &*found.tree()?, expansion, budget).map(Some)
    };
    reply.array(paths.len());
    paths
        .iter()
        .try_for_each(|(_, path)| reply_list(reply, start, &reader.select(path)?, budget, &write))
}

/// `JSON.GET key [INDENT indent] [NEWLINE newline] [SPACE space] [FORMAT format] [path …]`.
pub(super) fn get(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let (mut spacing, mut paths, mut expansion) = (Spacing::default(), Vec::new(), None);
        let mut words = call.args[2..].iter().copied();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(CommandError::Arity("json.get"));
            match word {
                _ if is_keyword(word, "INDENT") => spacing.indent = value()?,
                _ if is_keyword(word, "NEWLINE") => spacing.newline = value()?,
                _ if is_keyword(word, "SPACE") => spacing.space = value()?,
                _ if is_keyword(word, "FORMAT") && call.args.len() > 3 => {
                    // As in Redis, RESP2 ignores it behind a path.
                    if paths.is_empty() {
                        require_resp3(call.reply)?;
                    }
                    let named = parse_reply_format(value()?, "STRING")?;
                    expansion = named.filter(|_| call.reply.protocol == Protocol::Resp3);
                }
                // Old clients send it.
                _ if is_keyword(word, "NOESCAPE") => {}
                _ => paths.push((as_utf8(word)?, JsonPath::parse(word, budget)?)),
            }
        }
        let is_searched = paths.iter().any(|(_, path)| !path.is_root());
        let Some(text) = load(call, call.args[1], is_searched)? else {
            call.reply.null();
            return Ok(());
        };
        let root = [(".", JsonPath::LEGACY_ROOT)];
        match (expansion, if paths.is_empty() { &root } else { &paths[..] }) {
            (Some(expansion), all) => {
                reply_all_expanded(call.reply, &text, (all, expansion), budget)?
            }
            (None, [(_, path)]) => {
                call.reply.bulk(&text_at(&text, path, spacing, budget)?.ok_or(NO_PATH)?)
            }
            (None, _) => call.reply.bulk(&text_at_all(&text, paths, spacing, budget)?),
        }
        Ok(())
    });
}

/// `JSON.MGET key [key …] path`.
pub(super) fn mget(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let last = call.args.len() - 1;
        let path = path_at(call.args, last, budget)?;
        // Every key is read, so that the cold ones are loaded together.
        let (keys, mut documents, mut read_size) = (&call.args[1..last], Vec::new(), 0);
        for key in BTreeSet::from_iter(keys) {
            let text = load(call, key, !path.is_root()).ok().flatten();
            let text = text.filter(|text| !text.bytes().is_empty());
            add_size(&mut read_size, text.as_ref().map_or(0, |text| text.bytes().len()))?;
            documents.push((key, text));
        }
        let (mut texts, mut found_size, mut reply_size) = (BTreeMap::new(), 0, 0);
        for (key, text) in documents {
            let found = text.as_ref().map(|text| text_at(text, &path, Spacing::default(), budget));
            let found = found.transpose()?.flatten().map(Cow::into_owned);
            add_size(&mut found_size, found.as_ref().map_or(0, Vec::len))?;
            texts.insert(key, found);
        }
        keys.iter().try_for_each(|key| {
            add_size(&mut reply_size, texts[key].as_ref().map_or(0, Vec::len))
        })?;
        call.reply.array(keys.len());
        keys.iter().for_each(|key| reply_or_null(call.reply, texts[key].as_deref(), Reply::bulk));
        Ok(())
    });
}

/// The errors of a read that lacks something. With `None`, the reply is null.
struct MissErrors {
    key: Option<DocumentError>,
    legacy_key: Option<DocumentError>,
    legacy_match: Option<DocumentError>,
    legacy_type: Option<DocumentError>,
}

const NO_ERRORS: MissErrors =
    MissErrors { key: None, legacy_key: None, legacy_match: None, legacy_type: None };

/// Writes the reply for one match, unless that is of another type.
type MatchWriter<'w> = &'w dyn Fn(&mut Reply, PathMatch<'_>) -> Result<Option<()>, JsonError>;

/// Replies for the matches of the key and the path with which `args` start.
fn reply_matches(
    call: &mut CommandContext<'_, '_>,
    args: &[&[u8]],
    budget: &WorkBudget,
    errors: MissErrors,
    write: MatchWriter<'_>,
) -> DocumentResult<()> {
    let (path, text) = (path_at(args, 1, budget)?, load(call, args[0], true)?);
    let (start, reply) = (call.reply.bytes.len(), &mut *call.reply);
    let miss =
        |reply: &mut Reply, error: Option<_>| error.map_or(Ok(()), Err).map(|()| reply.null());
    let Some(text) = text else {
        return miss(reply, if path.is_legacy { errors.legacy_key } else { errors.key });
    };
    let mut reader = DocumentReader::new(text.search(budget));
    let found = reader.select(&path)?;
    if path.is_legacy {
        let Some(&first) = found.first() else { return miss(reply, errors.legacy_match) };
        return write(reply, first)?.map_or_else(|| miss(reply, errors.legacy_type), Ok);
    }
    reply_list(reply, start, &found, budget, write)
}

/// Writes a list of matches into the reply that begins at `start`.
fn reply_list(
    reply: &mut Reply,
    start: usize,
    found: &[PathMatch<'_>],
    budget: &WorkBudget,
    write: MatchWriter<'_>,
) -> DocumentResult<()> {
    reply.array(found.len());
    for &value in found {
        let paid = reply.bytes.len() - start;
        write(reply, value)?.unwrap_or_else(|| reply.null());
        budget.spend_on_output(paid..reply.bytes.len() - start)?;
        if reply.is_too_large() {
            break;
        }
    }
    Ok(())
}

/// Runs `COMMAND key [path]` for the matches of one type.
fn describe(
    call: &mut CommandContext<'_, '_>,
    (type_name, errors): (&str, MissErrors),
    write: fn(&mut Reply, PathMatch<'_>) -> Result<(), JsonError>,
) {
    run(call, |call, budget| {
        reply_matches(call, &call.args[1..], budget, errors, &|reply, found| {
            (found.type_name()? == type_name).then(|| write(reply, found)).transpose()
        })
    });
}

fn reply_child_count(reply: &mut Reply, found: PathMatch<'_>) -> Result<(), JsonError> {
    found.child_count().map(|count| reply_len(reply, count))
}

/// `JSON.TYPE key [path]`.
pub(super) fn type_of(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        if call.reply.protocol == Protocol::Resp3 {
            call.reply.array(1);
        }
        reply_matches(call, &call.args[1..], budget, NO_ERRORS, &|reply, value| {
            reply.bulk(value.type_name()?.as_bytes());
            Ok(Some(()))
        })
    });
}

const fn length_errors(of_type: DocumentError) -> MissErrors {
    MissErrors {
        key: Some(NO_KEY),
        legacy_key: None,
        legacy_match: Some(NO_PATH),
        legacy_type: Some(of_type),
    }
}

/// `JSON.STRLEN key [path]`, in bytes.
pub(super) fn strlen(call: &mut CommandContext<'_, '_>) {
    describe(call, ("string", length_errors(EXPECTED_STRING)), |reply, found| {
        let Json::String(text) = &*found.tree()? else { return Err(JsonError::Damaged) };
        reply_len(reply, text.len());
        Ok(())
    });
}

/// `JSON.ARRLEN key [path]`.
pub(super) fn arrlen(call: &mut CommandContext<'_, '_>) {
    describe(call, ("array", length_errors(NO_ARRAY)), reply_child_count);
}

/// `JSON.OBJLEN key [path]`.
pub(super) fn objlen(call: &mut CommandContext<'_, '_>) {
    let legacy_type =
        Some(DocumentError::fixed("WRONGTYPE wrong type of path value - expected object"));
    let errors = MissErrors { key: Some(NO_OBJECT), legacy_type, ..NO_ERRORS };
    describe(call, ("object", errors), reply_child_count);
}

/// `JSON.OBJKEYS key [path]`.
pub(super) fn objkeys(call: &mut CommandContext<'_, '_>) {
    let errors = MissErrors { key: Some(NO_KEY), legacy_type: Some(NO_OBJECT), ..NO_ERRORS };
    describe(call, ("object", errors), |reply, found| {
        let names = found.names()?;
        reply.array(names.len());
        names.iter().for_each(|name| reply.bulk(name.as_bytes()));
        Ok(())
    });
}

/// `JSON.RESP key [path]`.
pub(super) fn resp(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let errors = MissErrors { legacy_match: Some(NO_PATH), ..NO_ERRORS };
        reply_matches(call, &call.args[1..], budget, errors, &|reply, found| {
            reply_tree(reply, &*found.tree()?);
            Ok(Some(()))
        })
    });
}

fn reply_tree(reply: &mut Reply, value: &Json<'_>) {
    match value {
        Json::Null => reply.null(),
        Json::Bool(flag) => reply.simple(if *flag { "true" } else { "false" }),
        Json::Number(number) => reply_number(reply, *number),
        Json::String(text) => reply.bulk(text.as_bytes()),
        Json::Array(items) => {
            reply.array(1 + items.len());
            reply.simple("[");
            items.iter().for_each(|item| reply_tree(reply, item));
        }
        Json::Object(members) => {
            reply.array(1 + 2 * members.len());
            reply.simple("{");
            for (name, value) in members {
                reply.bulk(name.as_bytes());
                reply_tree(reply, value);
            }
        }
    }
}

/// `JSON.ARRINDEX key path value [start [stop]]`. `stop` is exclusive, and 0 means the end.
pub(super) fn arrindex(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let args = call.args;
        if args.len() > 6 {
            return Err(CommandError::Arity("json.arrindex").into());
        }
        let scalar = parse_scalar(args[3]).map_err(DocumentError::with_code)?;
        let wanted = LazyCell::new(|| scalar.map_or_else(|| parse_json(args[3], None), Ok));
        let (start, stop) = (integer_at(args, 4)?.unwrap_or(0), integer_at(args, 5)?.unwrap_or(0));
        let of_type = DocumentError::fixed("WRONGTYPE wrong type of path value - expected array");
        let errors =
            MissErrors { key: Some(NO_PATH), legacy_key: Some(NO_PATH), ..length_errors(of_type) };
        reply_matches(call, &args[1..], budget, errors, &|reply, value| {
            let array = (value.type_name()? == "array").then(|| value.tree()).transpose()?;
            let Some(Json::Array(items)) = array.as_deref() else { return Ok(None) };
            let wanted = wanted.as_ref().map_err(JsonError::clone)?;
            let position = |index| nearest_position(index, items.len()).unwrap_or(0);
            let end =
                if stop == 0 || stop >= items.len() as i64 { items.len() } else { position(stop) };
            let check =
                |at: usize| items[at].is_same(wanted, budget).map(|it| it.then_some(at as i64));
            let found = (position(start)..end).find_map(|at| check(at).transpose());
            reply.integer(found.unwrap_or(Ok(-1))?);
            Ok(Some(()))
        })
    });
}

/// `JSON.DEBUG MEMORY key [path]`: the size of the text, before compression.
pub(super) fn debug_memory(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        if call.views.peek(call.args[2]).is_none() {
            let is_legacy = path_at(call.args, 3, budget)?.is_legacy;
            if is_legacy {
                call.reply.integer(0)
            } else {
                call.reply.array(0)
            }
            return Ok(());
        }
        let errors = MissErrors { legacy_match: Some(NO_PATH), ..NO_ERRORS };
        reply_matches(call, &call.args[2..], budget, errors, &|reply, value| {
            let mut printer = JsonPrinter::new(Spacing::default(), budget);
            printer.found(&value)?;
            reply_len(reply, printer.finish()?.len());
            Ok(Some(()))
        })
    });
}
