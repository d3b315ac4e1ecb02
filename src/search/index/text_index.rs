//! The index of all TEXT fields.
//!
//! Postings say only that a document has a word. Its fields, frequency and positions come from the
//! document's sequence of word ids, which removal needs anyway.

use kvorum_base::hash::HashSeed;

use super::column::{Column, allocated};
use super::dictionary::Dictionary;
use super::field_values::TermList;
use crate::definition::{FieldKind, IndexDefinition};
use crate::text::stem;

/// In a sequence, this ends a string of a JSON array. No word has this id.
pub(crate) const VALUE_END: u32 = u32::MAX;

/// As in Redis, a shorter word of a document is not found by its stem.
const STEMMED_SIZE_MIN: usize = 4;

/// The words of one field of a document, without its stop words.
#[derive(Debug)]
pub(crate) struct WordSequence {
    pub(crate) field: u16,
    pub(crate) is_stemmed: bool,
    /// What each occurrence adds to a word's frequency.
    pub(crate) weight: u32,
    pub(crate) words: Box<[u32]>,
}

/// The text of one document.
#[derive(Debug)]
pub(crate) struct DocumentText {
    /// In the order of the schema.
    pub(crate) sequences: Box<[WordSequence]>,
    /// The sum of the frequencies of its words.
    pub(crate) length: u32,
    /// The highest frequency of a word or a stem.
    pub(crate) top_frequency: u32,
}

/// Documents by word, words by stem, and sequences of words by document.
#[derive(Debug)]
pub(crate) struct TextIndex {
    pub(crate) words: Dictionary,
    /// Its postings are the ids of words, other than the stem itself.
    pub(crate) stems: Dictionary,
    stem_of_word: Column<u32>,
    documents: Column<DocumentText>,
    /// The sum of the lengths of all documents.
    pub(crate) total_length: u64,
    sequences_size: usize,
}

impl WordSequence {
    /// What each occurrence adds to the frequency of a stem: as in Redis, a fifth, but at least 1.
    pub(crate) fn stem_weight(&self) -> u32 {
        (self.weight / 5).max(1)
    }
}

impl DocumentText {
    fn memory(&self) -> usize {
        let words = self.sequences.iter().map(|it| allocated(size_of_val(&*it.words)));
        allocated(size_of_val(&*self.sequences)) + words.sum::<usize>()
    }
}

impl TextIndex {
    pub(super) fn new(seed: HashSeed) -> TextIndex {
        TextIndex {
            words: Dictionary::new(seed),
            stems: Dictionary::new(seed),
            stem_of_word: Column::default(),
            documents: Column::default(),
            total_length: 0,
            sequences_size: 0,
        }
    }

    pub(crate) fn document(&self, id: u32) -> Option<&DocumentText> {
        self.documents.get(id)
    }

    /// `fields` has positions in the schema, in ascending order, and their words.
    pub(super) fn insert(
        &mut self,
        id: u32,
        fields: &[(usize, TermList)],
        definition: &IndexDefinition,
    ) {
        let mut sequences = Vec::with_capacity(fields.len());
        for (field, words) in fields {
            if let FieldKind::Text { weight, is_stemmed } = definition.fields[*field].kind {
                let words = words.iter().map(|word| word.map_or(VALUE_END, |it| self.add(it, id)));
                // As in Redis, frequencies are integers.
                let weight = (weight as u32).max(1);
                let field = *field as u16;
                sequences.push(WordSequence { field, is_stemmed, weight, words: words.collect() });
            }
        }
        if !sequences.is_empty() {
            let (length, top_frequency) = self.measure(&sequences);
            let text = DocumentText { sequences: sequences.into(), length, top_frequency };
            self.total_length += u64::from(length);
            self.sequences_size += text.memory();
            self.documents.insert(id, text);
        }
    }

    fn add(&mut self, word: &[u8], document: u32) -> u32 {
        let (id, is_new) = self.words.insert(word, document);
        if is_new
            && word.len() >= STEMMED_SIZE_MIN
            && let Some(stem) = stem(word)
        {
            self.stem_of_word.insert(id, self.stems.insert(&stem, id).0);
        }
        id
    }

    /// The length and the top frequency of a document.
    fn measure(&self, sequences: &[WordSequence]) -> (u32, u32) {
        let (mut words, mut stems) = (Vec::new(), Vec::new());
        for sequence in sequences {
            for &word in sequence.words.iter().filter(|&&word| word != VALUE_END) {
                words.push((word, sequence.weight));
                let stem = self.stem_of_word.get(word).filter(|_| sequence.is_stemmed);
                stems.extend(stem.map(|&stem| (stem, sequence.stem_weight())));
            }
        }
        let sum = |terms: &[(u32, u32)]| terms.iter().map(|it| it.1).fold(0, u32::saturating_add);
        let top_frequency = |terms: &mut [(u32, u32)]| {
            terms.sort_unstable_by_key(|it| it.0);
            terms.chunk_by(|a, b| a.0 == b.0).map(sum).max().unwrap_or(0)
        };
        (sum(&words), top_frequency(&mut words).max(top_frequency(&mut stems)))
    }

    pub(super) fn remove(&mut self, id: u32) {
        let Some(text) = self.documents.remove(id) else { return };
        self.total_length -= u64::from(text.length);
        self.sequences_size -= text.memory();
        for &word in text.sequences.iter().flat_map(|sequence| &sequence.words) {
            if self.words.remove(word, id)
                && let Some(stem) = self.stem_of_word.remove(word)
            {
                self.stems.remove(stem, word);
            }
        }
    }

    pub(super) fn memory(&self) -> usize {
        let dictionaries = self.words.memory() + self.stems.memory() + self.stem_of_word.memory();
        dictionaries + self.documents.memory() + self.sequences_size
    }
}
