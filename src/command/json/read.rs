//! The JSON commands that change nothing.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_json::edit::nearest_position;
use kvorum_json::error::JsonError;
use kvorum_json::limits::WorkBudget;
use kvorum_json::parse::{as_utf8, parse_json};
use kvorum_json::path::JsonPath;
use kvorum_json::print::{JsonPrinter, Spacing};
use kvorum_json::value::Json;
use kvorum_resp::reply::{Protocol, Reply};

use super::error::{
    DocumentError, DocumentResult, EXPECTED_STRING, NO_ARRAY, NO_KEY, NO_OBJECT, NO_PATH,
};
use super::{
    add_size, integer_at, load, parse, path_at, reply_len, reply_number, reply_or_null, run,
};
use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::parse::is_keyword;

/// The matches of `path` in the document `text`, as JSON; `None` if a legacy path has none.
fn text_at(
    text: Vec<u8>,
    path: &JsonPath<'_>,
    spacing: Spacing<'_>,
    budget: &WorkBudget,
) -> DocumentResult<Option<Vec<u8>>> {
    if path.is_root() && spacing == Spacing::default() {
        return Ok(Some(if path.is_legacy { text } else { [b"[", &text[..], b"]"].concat() }));
    }
    let (root, mut printer) = (parse(&text, budget)?, JsonPrinter::new(spacing, budget));
    match (&path.select(&root, budget)?[..], path.is_legacy) {
        (all, false) => printer.array(all)?,
        ([first, ..], true) => printer.value(first)?,
        ([], true) => return Ok(None),
    }
    Ok(Some(printer.finish()?))
}

/// The compact text of a value for a reply.
pub(super) fn text_of(value: &Json<'_>, budget: &WorkBudget) -> Result<Vec<u8>, JsonError> {
    let mut printer = JsonPrinter::new(Spacing::default(), budget);
    printer.value(value).and_then(|()| printer.finish())
}

/// `JSON.GET key [INDENT indent] [NEWLINE newline] [SPACE space] [path …]`.
pub(super) fn get(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let (mut spacing, mut paths, mut seen) = (Spacing::default(), Vec::new(), BTreeSet::new());
        let mut words = call.args[2..].iter().copied();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(CommandError::Arity("json.get"));
            match word {
                _ if is_keyword(word, "INDENT") => spacing.indent = value()?,
                _ if is_keyword(word, "NEWLINE") => spacing.newline = value()?,
                _ if is_keyword(word, "SPACE") => spacing.space = value()?,
                _ if is_keyword(word, "FORMAT") && call.args.len() > 3 => {
                    return Err(DocumentError::fixed("ERR FORMAT argument is not supported"));
                }
                // Old clients send it.
                _ if is_keyword(word, "NOESCAPE") => {}
                _ => paths.push((as_utf8(word)?, JsonPath::parse(word, budget)?)),
            }
        }
        let text = match (load(call, call.args[1])?, &paths[..]) {
            (None, _) => None,
            (Some(text), []) => text_at(text, &JsonPath::LEGACY_ROOT, spacing, budget)?,
            (Some(text), [(_, path)]) => {
                Some(text_at(text, path, spacing, budget)?.ok_or(NO_PATH)?)
            }
            (Some(text), _) => {
                let (root, mut printer) =
                    (parse(&text, budget)?, JsonPrinter::new(spacing, budget));
                let is_legacy = paths.iter().all(|(_, path)| path.is_legacy);
                paths.retain(|(name, _)| seen.insert(*name));
                printer.object(&paths, |printer, path| match &path.select(&root, budget)?[..] {
                    all if !is_legacy => Ok(printer.array(all)?),
                    [first, ..] => Ok(printer.value(first)?),
                    [] => Err(NO_PATH),
                })?;
                Some(printer.finish()?)
            }
        };
        reply_or_null(call.reply, text.as_deref(), Reply::bulk);
        Ok(())
    });
}

/// `JSON.MGET key [key …] path`.
pub(super) fn mget(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        let last = call.args.len() - 1;
        let path = path_at(call.args, last, budget)?;
        // Every key is read, so that the cold ones are loaded together.
        let (keys, mut texts, mut read_size) = (&call.args[1..last], BTreeMap::new(), 0);
        for key in BTreeSet::from_iter(keys) {
            let text = load(call, key).ok().flatten().filter(|text| !text.is_empty());
            add_size(&mut read_size, text.as_deref())?;
            texts.insert(key, text);
        }
        let (mut found_size, mut reply_size) = (0, 0);
        for text in texts.values_mut() {
            let found = text.take().map(|text| text_at(text, &path, Spacing::default(), budget));
            *text = found.transpose()?.flatten();
            add_size(&mut found_size, text.as_deref())?;
        }
        keys.iter().try_for_each(|key| add_size(&mut reply_size, texts[key].as_deref()))?;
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
type MatchWriter<'w> = &'w dyn Fn(&mut Reply, &Json<'_>) -> Result<Option<()>, JsonError>;

/// Replies for the matches of the key and the path with which `args` start.
fn reply_matches(
    call: &mut CommandContext<'_, '_>,
    args: &[&[u8]],
    budget: &WorkBudget,
    errors: MissErrors,
    write: MatchWriter<'_>,
) -> DocumentResult<()> {
    let (path, text) = (path_at(args, 1, budget)?, load(call, args[0])?);
    let (start, reply) = (call.reply.bytes.len(), &mut *call.reply);
    let miss =
        |reply: &mut Reply, error: Option<_>| error.map_or(Ok(()), Err).map(|()| reply.null());
    let Some(text) = text else {
        return miss(reply, if path.is_legacy { errors.legacy_key } else { errors.key });
    };
    let root = parse(&text, budget)?;
    let found = path.select(&root, budget)?;
    if path.is_legacy {
        let Some(first) = found.first() else { return miss(reply, errors.legacy_match) };
        return write(reply, first)?.map_or_else(|| miss(reply, errors.legacy_type), Ok);
    }
    reply.array(found.len());
    for value in found {
        let paid = reply.bytes.len() - start;
        write(reply, value)?.unwrap_or_else(|| reply.null());
        budget.spend_on_output(paid..reply.bytes.len() - start)?;
        if reply.is_too_large() {
            break;
        }
    }
    Ok(())
}

/// Runs `COMMAND key [path]`, whose reply for a match cannot fail.
fn describe(
    call: &mut CommandContext<'_, '_>,
    errors: MissErrors,
    write: fn(&mut Reply, &Json<'_>) -> Option<()>,
) {
    run(call, |call, budget| {
        reply_matches(call, &call.args[1..], budget, errors, &|reply, value| {
            Ok(write(reply, value))
        })
    });
}

/// `JSON.TYPE key [path]`.
pub(super) fn type_of(call: &mut CommandContext<'_, '_>) {
    run(call, |call, budget| {
        if call.reply.protocol == Protocol::Resp3 {
            call.reply.array(1);
        }
        reply_matches(call, &call.args[1..], budget, NO_ERRORS, &|reply, value| {
            reply.bulk(value.type_name().as_bytes());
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
    describe(call, length_errors(EXPECTED_STRING), |reply, value| {
        let Json::String(text) = value else { return None };
        reply_len(reply, text.len());
        Some(())
    });
}

/// `JSON.ARRLEN key [path]`.
pub(super) fn arrlen(call: &mut CommandContext<'_, '_>) {
    describe(call, length_errors(NO_ARRAY), |reply, value| {
        matches!(value, Json::Array(_)).then(|| reply_len(reply, value.child_count()))
    });
}

/// `JSON.OBJLEN key [path]`.
pub(super) fn objlen(call: &mut CommandContext<'_, '_>) {
    let legacy_type =
        Some(DocumentError::fixed("WRONGTYPE wrong type of path value - expected object"));
    describe(
        call,
        MissErrors { key: Some(NO_OBJECT), legacy_type, ..NO_ERRORS },
        |reply, value| {
            matches!(value, Json::Object(_)).then(|| reply_len(reply, value.child_count()))
        },
    );
}

/// `JSON.OBJKEYS key [path]`.
pub(super) fn objkeys(call: &mut CommandContext<'_, '_>) {
    let errors = MissErrors { key: Some(NO_KEY), legacy_type: Some(NO_OBJECT), ..NO_ERRORS };
    describe(call, errors, |reply, value| {
        let Json::Object(members) = value else { return None };
        reply.array(members.len());
        members.iter().for_each(|(name, _)| reply.bulk(name.as_bytes()));
        Some(())
    });
}

/// `JSON.RESP key [path]`.
pub(super) fn resp(call: &mut CommandContext<'_, '_>) {
    describe(call, MissErrors { legacy_match: Some(NO_PATH), ..NO_ERRORS }, |reply, value| {
        reply_tree(reply, value);
        Some(())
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
        let wanted = parse_json(args[3], None).map_err(DocumentError::with_code)?;
        let (start, stop) = (integer_at(args, 4)?.unwrap_or(0), integer_at(args, 5)?.unwrap_or(0));
        let of_type = DocumentError::fixed("WRONGTYPE wrong type of path value - expected array");
        let errors =
            MissErrors { key: Some(NO_PATH), legacy_key: Some(NO_PATH), ..length_errors(of_type) };
        reply_matches(call, &args[1..], budget, errors, &|reply, value| {
            let Json::Array(items) = value else { return Ok(None) };
            let position = |index| nearest_position(index, items.len()).unwrap_or(0);
            let end =
                if stop == 0 || stop >= items.len() as i64 { items.len() } else { position(stop) };
            let check =
                |at: usize| items[at].is_same(&wanted, budget).map(|it| it.then_some(at as i64));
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
            text_of(value, budget).map(|text| reply_len(reply, text.len())).map(Some)
        })
    });
}
