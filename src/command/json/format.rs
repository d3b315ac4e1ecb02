//! The option FORMAT: nested replies instead of text under RESP3, and BSON in a write.

use kvorum_json::error::JsonError;
use kvorum_json::limits::WorkBudget;
use kvorum_json::print::{JsonPrinter, Spacing};
use kvorum_json::value::Json;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_value::number::parse_strict_integer;

use super::error::{DocumentError, DocumentResult};
use super::reply_number;
use crate::spec::parse::is_keyword;

/// How much of a value becomes a reply of its own type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Expansion {
    /// EXPAND1: a null, a boolean or a number. Any other value is text.
    Scalars,
    /// EXPAND.
    All,
}

/// The format that `word` names; `None` for that of text, which the command calls `text_name`.
pub(super) fn parse_reply_format(
    word: &[u8],
    text_name: &str,
) -> DocumentResult<Option<Expansion>> {
    let formats = [
        (text_name, None),
        ("EXPAND1", Some(Expansion::Scalars)),
        ("EXPAND", Some(Expansion::All)),
    ];
    let found = formats.into_iter().find_map(|(name, it)| is_keyword(word, name).then_some(it));
    found.ok_or(DocumentError::fixed("ERR wrong reply format"))
}

pub(super) fn require_resp3(reply: &Reply) -> DocumentResult<()> {
    const ON_RESP2: DocumentError =
        DocumentError::fixed("ERR FORMAT argument is not supported on RESP2");
    (reply.protocol == Protocol::Resp3).then_some(()).ok_or(ON_RESP2)
}

/// Whether the format of a write's value is BSON. Both other names mean JSON text.
pub(super) fn is_bson(word: &[u8]) -> DocumentResult<bool> {
    let formats = [("JSON", false), ("STRING", false), ("BSON", true)];
    let found = formats.into_iter().find_map(|(name, it)| is_keyword(word, name).then_some(it));
    found.ok_or(DocumentError::fixed("ERR wrong format"))
}

/// Where the path of a JSON.ARRPOP is. FORMAT is itself a path if nothing or an index follows.
pub(super) fn pop_path_position(args: &[&[u8]]) -> usize {
    match args {
        [_, _, word, next, ..]
            if is_keyword(word, "FORMAT") && parse_strict_integer(next).is_none() =>
        {
            4
        }
        _ => 2,
    }
}

/// The compact text of a value for a reply.
pub(super) fn text_of(value: &Json<'_>, budget: &WorkBudget) -> Result<Vec<u8>, JsonError> {
    let mut printer = JsonPrinter::new(Spacing::default(), budget);
    printer.value(value).and_then(|()| printer.finish())
}

pub(super) fn reply_expanded(
    reply: &mut Reply,
    value: &Json<'_>,
    expansion: Expansion,
    budget: &WorkBudget,
) -> Result<(), JsonError> {
    match value {
        Json::Null => reply.null(),
        Json::Bool(flag) => reply.boolean(*flag),
        Json::Number(number) => reply_number(reply, *number),
        _ if expansion == Expansion::Scalars => reply.bulk(&text_of(value, budget)?),
        Json::String(text) => reply.bulk(text.as_bytes()),
        Json::Array(items) => {
            reply.array(items.len());
            items.iter().try_for_each(|item| reply_expanded(reply, item, expansion, budget))?;
        }
        Json::Object(members) => {
            reply.map(members.len());
            for (name, value) in members {
                reply.bulk(name.as_bytes());
                reply_expanded(reply, value, expansion, budget)?;
            }
        }
    }
    Ok(())
}
