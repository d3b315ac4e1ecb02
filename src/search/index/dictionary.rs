//! An inverted index: ordered terms, each with the set of ids that have it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use kvorum_base::hash::HashSeed;
use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::column::{Column, allocated};
use super::id_table::IdTable;

/// A longer list becomes a bitmap, which takes 150 bytes at least.
const LIST_LEN_MAX: usize = 64;

/// A term's share of the tree, and the counters of its `Arc`.
const TERM_OVERHEAD: usize = 36 + 16;

/// A set of ids.
#[derive(Debug)]
pub(crate) enum Postings {
    /// In ascending order.
    List(SmallVec<u32, 4>),
    Bitmap(RoaringBitmap),
}

#[derive(Debug)]
struct Term {
    text: Arc<[u8]>,
    postings: Postings,
}

/// A term has an id for as long as its postings are not empty.
#[derive(Debug)]
pub(crate) struct Dictionary {
    ids: IdTable,
    ordered: BTreeMap<Arc<[u8]>, u32>,
    terms: Column<Term>,
    text_size: usize,
    postings: usize,
}

impl Postings {
    pub(crate) fn len(&self) -> usize {
        match self {
            Postings::List(ids) => ids.len(),
            Postings::Bitmap(ids) => ids.len() as usize,
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = u32> {
        let (list, bitmap) = match self {
            Postings::List(ids) => (&ids[..], None),
            Postings::Bitmap(ids) => (&[][..], Some(ids)),
        };
        list.iter().copied().chain(bitmap.into_iter().flatten())
    }

    fn insert(&mut self, id: u32) -> bool {
        match self {
            Postings::Bitmap(ids) => ids.insert(id),
            Postings::List(ids) => {
                let Err(position) = ids.binary_search(&id) else { return false };
                ids.insert(position, id);
                if ids.len() > LIST_LEN_MAX {
                    *self = Postings::Bitmap(ids.iter().collect());
                }
                true
            }
        }
    }

    fn remove(&mut self, id: u32) -> bool {
        match self {
            Postings::List(ids) => ids.binary_search(&id).map(|at| ids.remove(at)).is_ok(),
            Postings::Bitmap(ids) => {
                let was_present = ids.remove(id);
                if ids.len() <= LIST_LEN_MAX as u64 / 2 {
                    *self = Postings::List(ids.iter().collect());
                }
                was_present
            }
        }
    }
}

impl Dictionary {
    pub(super) fn new(seed: HashSeed) -> Dictionary {
        let (ordered, terms) = Default::default();
        Dictionary { ids: IdTable::new(seed), ordered, terms, text_size: 0, postings: 0 }
    }

    pub(crate) fn id(&self, text: &[u8]) -> Option<u32> {
        self.ids.find(text, |id| &self.terms[id].text)
    }

    pub(crate) fn text(&self, term: u32) -> &[u8] {
        &self.terms[term].text
    }

    pub(crate) fn postings(&self, term: u32) -> &Postings {
        &self.terms[term].postings
    }

    /// The terms that start with `prefix`, in ascending order, and their ids.
    pub(crate) fn with_prefix(&self, prefix: &[u8]) -> impl Iterator<Item = (&[u8], u32)> {
        let from_prefix =
            self.ordered.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        from_prefix.map(|(text, &id)| (&text[..], id)).take_while(|it| it.0.starts_with(prefix))
    }

    pub(crate) fn term_count(&self) -> usize {
        self.ids.len()
    }

    /// The sum of the sizes of all postings.
    pub(crate) fn posting_count(&self) -> usize {
        self.postings
    }

    /// Adds `member` to the postings of a term. Returns the term's id, and whether it is new.
    pub(super) fn insert(&mut self, text: &[u8], member: u32) -> (u32, bool) {
        if let Some(id) = self.id(text) {
            let term = self.terms.get_mut(id).expect("the id is in use");
            self.postings += usize::from(term.postings.insert(member));
            return (id, false);
        }
        let id = self.ids.allocate(text, |id| &self.terms[id].text);
        let text = Arc::<[u8]>::from(text);
        self.text_size += allocated(text.len());
        self.postings += 1;
        self.ordered.insert(text.clone(), id);
        let postings = Postings::List([member].into_iter().collect());
        self.terms.insert(id, Term { text, postings });
        (id, true)
    }

    /// Removes `member` from the postings of a term, if it is there. Returns whether that has
    /// removed the term.
    pub(super) fn remove(&mut self, id: u32, member: u32) -> bool {
        let Some(term) = self.terms.get_mut(id) else { return false };
        self.postings -= usize::from(term.postings.remove(member));
        let is_unused = matches!(&term.postings, Postings::List(ids) if ids.is_empty());
        if is_unused && let Some(Term { text, .. }) = self.terms.remove(id) {
            self.text_size -= allocated(text.len());
            self.ordered.remove(&text);
            self.ids.release(id, &text, |id| &self.terms[id].text);
        }
        is_unused
    }

    /// Heap bytes, by estimate. A posting takes between a bit and eight bytes.
    pub(crate) fn memory(&self) -> usize {
        let terms = self.terms.memory() + self.ids.len() * TERM_OVERHEAD + self.text_size;
        self.ids.memory() + terms + self.postings * 4
    }
}
