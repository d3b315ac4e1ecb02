//! JSON documents: the `JSON.*` commands.
//!
//! A document is [stored as its compact text](kvorum_value::document). A command searches that,
//! and a write collects splices of it. So a write that fails has changed nothing.
//!
//! A `$` path is answered with a list of all matches, in which null stands for one of another type.
//! A legacy path gets the first match of a read or the last of a write, and usually an error if
//! there is none. The exceptions, and the errors without a code, are Redis's.

mod error;
mod format;
pub mod growth;
mod read;
pub(crate) mod specs;
#[cfg(test)]
mod tests;
pub(crate) mod write;

use kvorum_json::edit::SPLICED_CHANGES_MAX;
use kvorum_json::limits::WorkBudget;
use kvorum_json::path::JsonPath;
use kvorum_json::value::JsonNumber;
use kvorum_resp::reply::Reply;
use kvorum_value::document::DocumentText;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::{KeyReader, ValueKind};

use crate::spec::flags::Flag;
use crate::spec::{CommandContext, Spec};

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

/// Whether a command changes one place or a short part of the document at `key`, and so takes little
/// time however long that is.
pub fn is_local_edit(spec: &Spec, args: &[&[u8]], keys: &dyn KeyReader, key: &[u8]) -> bool {
    const SEARCHED_SIZE_MAX: usize = 64 << 10;
    let budget = &WorkBudget::default();
    let searched_size = |path: &JsonPath<'_>| {
        let view = keys.view(key)?;
        let elements = view.collection(ValueKind::Json).ok()?;
        let text = DocumentText::indexed(keys, key, &elements);
        text.search(budget).searched_size(path).ok()
    };
    let is_local = |at| {
        path_at(args, at, budget).is_ok_and(|path| {
            path.is_single() || searched_size(&path).is_some_and(|size| size <= SEARCHED_SIZE_MAX)
        })
    };
    let colons = |text: &[u8]| text.iter().filter(|&&byte| byte == b':').count();
    match (spec.name, args) {
        ("json.strappend", [_, _, _]) => true,
        ("json.merge", [_, _, _, patch, ..]) if colons(patch) > SPLICED_CHANGES_MAX => false,
        ("json.arrpop", _) => is_local(format::pop_path_position(args)),
        _ => spec.flags.has(Flag::EditsDocument) && is_local(2),
    }
}

/// The document at `key`, with an index if `is_searched`. The text of a cold one is empty, and the
/// command runs again.
fn load<'r>(
    call: &CommandContext<'_, 'r>,
    key: &[u8],
    is_searched: bool,
) -> DocumentResult<Option<DocumentText<'r>>> {
    let Some(view) = call.views.view(key) else { return Ok(None) };
    let elements = view.collection(ValueKind::Json).map_err(|_| WRONG_TYPE)?;
    Ok(Some(match is_searched {
        true => DocumentText::indexed(call.views, key, &elements),
        false => DocumentText::whole(&elements),
    }))
}

/// Adds the size of a text to a command's `total`.
fn add_size(total: &mut usize, size: usize) -> DocumentResult<()> {
    const TOO_LARGE: DocumentError =
        DocumentError::fixed("ERR the documents of one command may have at most 192 MB together");
    *total += size;
    (*total <= TOTAL_SIZE_MAX).then_some(()).ok_or(TOO_LARGE)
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
