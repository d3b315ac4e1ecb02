//! How a JSON document is stored: as a collection with one element, whose value is its compact
//! text. Concurrent documents are the siblings of that element, so they merge like strings.

use std::borrow::Cow;
use std::sync::Arc;

use kvorum_base::threshold::Threshold;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_json::document::Document;
use kvorum_json::index::TextIndex;
use kvorum_json::limits::WorkBudget;
use kvorum_json::splice::{Splice, spliced};

use super::apply::AuthorRole;
use super::collection::cell::{for_each_cell_dot, register_of};
use super::collection::leaf::CellUpdate;
use super::collection_view::CollectionView;
use super::compressed::PackedBytes;
use super::entry::{Entry, KeyMeta};
use super::mutation::{Edit, Mutation};
use super::register::{CounterBase, PackedBuf, Register, Sibling};
use super::view::{KeyReader, KeyView, ValueKind};

/// The name of the element.
pub const DOCUMENT_NAME: &[u8] = b"$";

/// A shorter document has no index, and is written whole.
const LONG_DOCUMENT_SIZE: Threshold = Threshold { product: 16 << 10, tests: 256 };

/// What a search needs of a long document in addition to its stored bytes.
#[derive(Debug)]
pub struct OpenDocument {
    /// `None` if the stored bytes are the text.
    text: Option<Vec<u8>>,
    index: TextIndex,
}

impl OpenDocument {
    /// Decompresses and indexes a document.
    pub fn new(stored: PackedBytes<'_>) -> OpenDocument {
        let text = stored.unpack().expect("stored LZ4 blocks are valid");
        OpenDocument { index: TextIndex::of(&text), text: stored.lz4.then(|| text.into_owned()) }
    }

    /// Only decompresses a string.
    pub fn without_index(stored: PackedBytes<'_>) -> OpenDocument {
        let text = stored.unpack().expect("stored LZ4 blocks are valid");
        OpenDocument { index: TextIndex::NONE.clone(), text: Some(text.into_owned()) }
    }

    pub(super) fn text(&self) -> Option<&[u8]> {
        self.text.as_deref()
    }

    /// Whether it is for a compressed document.
    pub const fn has_text(&self) -> bool {
        self.text.is_some()
    }

    /// Heap bytes.
    pub fn memory(&self) -> usize {
        self.text.as_ref().map_or(0, Vec::capacity) + self.index.memory()
    }

    /// Follows `splices`, whose result `text` is stored uncompressed.
    pub fn update(&mut self, text: &[u8], splices: &[Splice]) {
        self.text = None;
        self.index.update(text, splices);
    }
}

/// The visible document of a key, as a command reads it.
#[derive(Debug)]
pub struct DocumentText<'a> {
    /// The text, unless `open` has it.
    bytes: Cow<'a, [u8]>,
    open: Option<Arc<OpenDocument>>,
}

impl<'a> DocumentText<'a> {
    /// Only the text of `elements`. That of a cold document is empty.
    pub fn whole(elements: &CollectionView<'a>) -> DocumentText<'a> {
        let bytes = match elements.only_value() {
            Some((_, stored)) => stored.unpack().expect("stored LZ4 blocks are valid"),
            None => {
                elements.get(DOCUMENT_NAME).map_or_else(Vec::new, |it| it.value.into_owned()).into()
            }
        };
        DocumentText { bytes, open: None }
    }

    /// The length of that text. A long one is not decompressed.
    pub fn len_of(elements: &CollectionView<'_>) -> usize {
        elements
            .only_value()
            .map_or_else(|| DocumentText::whole(elements).bytes.len(), |it| it.1.len())
    }

    /// The text for a search. `elements` are those of `key` in `reader`.
    pub fn indexed(reader: &dyn KeyReader, key: &[u8], elements: &CollectionView<'a>) -> Self {
        let is_long = |size| size >= LONG_DOCUMENT_SIZE.get();
        if let Some((dot, stored)) = elements.only_value().filter(|(_, it)| is_long(it.len())) {
            let open = Some(reader.open_document(key, dot, stored));
            return DocumentText { bytes: stored.bytes.into(), open };
        }
        let DocumentText { bytes, .. } = DocumentText::whole(elements);
        let open = is_long(bytes.len()).then(|| OpenDocument::new(PackedBytes::raw(&bytes)).into());
        DocumentText { bytes, open }
    }

    /// The text.
    pub fn bytes(&self) -> &[u8] {
        self.open.as_ref().and_then(|open| open.text()).unwrap_or(&self.bytes)
    }

    /// Starts a request's searches.
    pub fn search<'s>(&'s self, budget: &'s WorkBudget) -> Document<'s> {
        let index = self.open.as_ref().map_or(TextIndex::NONE, |open| &open.index);
        Document::new(self.bytes(), index, budget)
    }
}

impl Mutation<'_> {
    /// Replaces a document by this text, and keeps its TTL.
    pub fn set_document(text: Vec<u8>) -> Self {
        Mutation::edit_one(ValueKind::Json, Edit::field(DOCUMENT_NAME, text))
    }

    /// Applies `splices` to the document `old`, which makes it `size` bytes long.
    pub fn splice_document(old: &[u8], splices: Vec<Splice>, size: usize) -> Self {
        let added: usize = splices.iter().map(|splice| splice.added.len()).sum();
        match old.len().min(size) >= LONG_DOCUMENT_SIZE.get() && added <= size / 4 {
            true => Mutation::Splice(splices.into()),
            false => Mutation::set_document(spliced(old, &splices)),
        }
    }

    /// The write of the whole document that `splices` make of the one in `view`.
    pub fn set_spliced(view: Option<KeyView<'_>>, splices: &[Splice]) -> Self {
        let view = view.expect("the command has seen the document");
        let elements = view.collection(ValueKind::Json).expect("the command checked the type");
        Mutation::set_document(spliced(DocumentText::whole(&elements).bytes(), splices))
    }
}

/// The dot and the text of a document, if `entry` has no other value.
pub fn only_document(entry: &Entry) -> Option<(Dot, PackedBytes<'_>)> {
    entry.only_collection().filter(|(meta, _)| meta.kind == ValueKind::Json)?.1.only_value()
}

/// Whether that text is long, and not compressed.
pub fn is_long_and_uncompressed(entry: &Entry) -> bool {
    only_document(entry).is_some_and(|(_, it)| !it.lz4 && it.len() >= LONG_DOCUMENT_SIZE.get())
}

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
