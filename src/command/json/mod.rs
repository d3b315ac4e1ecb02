//! JSON documents: the `JSON.*` commands.
//!
//! A document is [stored as its compact text](kvorum_value::document). A command parses that, and a
//! write prints the whole tree again. So a write that fails has changed nothing.
//!
//! A `$` path is answered with a list of all matches, in which null stands for one of another type.
//! A legacy path gets the first match of a read or the last of a write, and usually an error if
//! there is none. The exceptions, and the errors without a code, are Redis's.

mod error;
mod read;
pub(crate) mod specs;
#[cfg(test)]
mod tests;
pub(crate) mod write;

use kvorum_json::limits::WorkBudget;
use kvorum_json::parse::parse_json;
use kvorum_json::path::JsonPath;
use kvorum_json::value::{Json, JsonNumber};
use kvorum_resp::reply::Reply;
use kvorum_value::document::DOCUMENT_NAME;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::ValueKind;

use crate::spec::CommandContext;

use error::{DocumentError, DocumentResult, WRONG_TYPE};

/// The module as which Redis has these commands. Clients look for it.
pub const MODULE_NAME: &str = "ReJSON";

/// The version of that module whose replies they give.
pub const MODULE_VERSION: i64 = 80_800;

/// Bytes of the documents that one command reads, and of those that it writes. A short request
/// could otherwise take any time and memory, and exceed what is replicated in one piece.
const TOTAL_SIZE_MAX: usize = 192 << 20;

/// Runs the body of a command. An error replaces the part of the reply that it has written.
fn run<'a, 'r>(
    call: &mut CommandContext<'a, 'r>,
    body: impl FnOnce(&mut CommandContext<'a, 'r>, &WorkBudget) -> DocumentResult<()>,
) {
    let (reply_size, mutations) = (call.reply.bytes.len(), call.mutations.len());
    if let Err(DocumentError(line)) = body(call, &WorkBudget::default()) {
        call.reply.bytes.truncate(reply_size);
        call.mutations.truncate(mutations);
        call.reply.error(&*line);
    }
}

/// The text of the document at `key`. That of a cold one is empty, and the command runs again.
fn load(call: &CommandContext<'_, '_>, key: &[u8]) -> DocumentResult<Option<Vec<u8>>> {
    let Some(view) = call.views.view(key) else { return Ok(None) };
    let elements = view.collection(ValueKind::Json).map_err(|_| WRONG_TYPE)?;
    Ok(Some(elements.get(DOCUMENT_NAME).map_or_else(Vec::new, |it| it.value.into_owned())))
}

/// Adds the size of `text` to a command's `total`.
fn add_size(total: &mut usize, text: Option<&[u8]>) -> DocumentResult<()> {
    const TOO_LARGE: DocumentError =
        DocumentError::fixed("ERR the documents of one command may have at most 192 MB together");
    *total += text.map_or(0, <[u8]>::len);
    (*total <= TOTAL_SIZE_MAX).then_some(()).ok_or(TOO_LARGE)
}

/// Parses a document or an argument, which adds to the budget.
fn parse<'t>(text: &'t [u8], budget: &WorkBudget) -> DocumentResult<Json<'t>> {
    budget.allow_input(text.len());
    Ok(parse_json(text, None)?)
}

/// The path at a position of the request, or else the legacy root.
fn path_at<'a>(args: &[&'a [u8]], at: usize, budget: &WorkBudget) -> DocumentResult<JsonPath<'a>> {
    args.get(at).map_or(Ok(JsonPath::LEGACY_ROOT), |text| Ok(JsonPath::parse(text, budget)?))
}

fn integer_at(args: &[&[u8]], at: usize) -> DocumentResult<Option<i64>> {
    let invalid = DocumentError::fixed("Couldn't parse as integer");
    args.get(at).map(|word| parse_strict_integer(word).ok_or(invalid)).transpose()
}

fn reply_len(reply: &mut Reply, len: usize) {
    reply.integer(len as i64);
}

fn reply_number(reply: &mut Reply, number: JsonNumber) {
    match number {
        JsonNumber::Signed(integer) => reply.integer(integer),
        _ => reply.double(number.as_f64()),
    }
}

fn reply_or_null<T>(reply: &mut Reply, result: Option<T>, write: impl Fn(&mut Reply, T)) {
    match result {
        Some(result) => write(reply, result),
        None => reply.null(),
    }
}
