//! How a JSON document is stored: as a collection with one element, whose value is its compact
//! text. Concurrent documents are the siblings of that element, so they merge like strings.

use kvorum_base::time::{Dot, Hlc, UnixMs};

use super::apply::AuthorRole;
use super::collection::cell::{for_each_cell_dot, register_of};
use super::collection::leaf::CellUpdate;
use super::entry::{Entry, KeyMeta};
use super::register::{CounterBase, PackedBuf, Register, Sibling};
use super::view::ValueKind;

/// The name of the element.
pub const DOCUMENT_NAME: &[u8] = b"$";

/// A copy of the concurrent documents of `entry`, whatever its TTL.
pub fn documents_of(entry: &Entry) -> Register {
    let cell = entry.collection(ValueKind::Json).and_then(|all| all.cell(DOCUMENT_NAME));
    cell.as_ref().map(register_of).unwrap_or_default()
}

/// Adds a document beside the others. `dot` is the author's last write, and goes to the metadata;
/// like every element, the text gets a dot of its own.
pub(super) fn add_document(
    entry: &mut Entry,
    text: &[u8],
    expire_at: Option<UnixMs>,
    dot: Dot,
    author: AuthorRole,
) {
    entry.set_meta(KeyMeta { dot, kind: ValueKind::Json, expire_at });
    let (next, n) = (Dot::new(Hlc(dot.hlc.0 + 1), dot.actor), entry.context.n(dot.actor));
    entry.context.advance(next, n, author.knows_own_writes().then_some(dot.hlc));
    let mut documents = documents_of(entry);
    documents.push(Sibling::new(next, CounterBase::Value(PackedBuf::pack(text))));
    entry
        .collection_mut(ValueKind::Json)
        .update(DOCUMENT_NAME, |_| CellUpdate::Register(documents));
}

/// The writes of the concurrent strings and documents of `entry`, each oldest first.
pub fn sibling_dots(entry: &Entry) -> Vec<Dot> {
    let mut dots = Vec::from_iter(entry.siblings().map(|(dot, _)| dot));
    if let Some(documents) = entry.collection(ValueKind::Json) {
        documents.for_each_cell(|_, cell| for_each_cell_dot(cell, |dot| dots.push(dot)));
    }
    dots
}
