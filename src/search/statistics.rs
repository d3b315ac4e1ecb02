//! The figures of FT.INFO, which add up over sources.

use kvorum_base::wire::{Cursor, WireError, WireWrite};

use crate::error::SearchError;
use crate::index::{SearchIndex, ValueIndex};
use crate::scope::QueryScope;
use crate::work_meter::WorkMeter;

/// What one source, or all together, know of an index.
///
/// Documents and failures are those of the scope. Records and bytes are the scope's share of the
/// source's index, by documents.
#[derive(Debug, Default)]
pub(crate) struct IndexStatistics {
    pub(crate) documents: u64,
    /// Distinct words. The sources share most of theirs, so this is the highest count, not the sum.
    pub(crate) terms: u64,
    /// Pairs of a document and a word or a tag.
    pub(crate) records: u64,
    pub(crate) memory: u64,
    pub(crate) vector_memory: u64,
    /// By position in the schema.
    pub(crate) failures: Vec<FieldFailures>,
}

/// The documents that are left out now because of one field.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldFailures {
    pub(crate) count: u64,
    pub(crate) last: LastFailure,
}

/// Empty if there is no failure.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct LastFailure {
    written_at: u64,
    pub(crate) key: Vec<u8>,
    pub(crate) error: Vec<u8>,
}

impl FieldFailures {
    pub(crate) fn add(&mut self, other: &FieldFailures) {
        self.count = self.count.saturating_add(other.count);
        if other.last > self.last {
            self.last = other.last.clone();
        }
    }
}

impl IndexStatistics {
    pub(crate) fn of(index: &SearchIndex, scope: &dyn QueryScope) -> Result<Self, SearchError> {
        let in_scope = scope.vnodes().iter().filter_map(|vnode| index.by_vnode.get(vnode));
        let documents: u64 = in_scope.map(|ids| ids.len()).sum();
        let share = documents as f64 / index.documents().max(1) as f64;
        let share_of = |whole: usize| (whole as f64 * share).round() as u64;
        let (mut records, mut vector_memory) = (index.text.words.posting_count(), 0);
        for field in &index.fields {
            match &field.values {
                ValueIndex::Tags(tags) => records += tags.dictionary.posting_count(),
                ValueIndex::Vectors(column, _) => vector_memory += column.memory(),
                ValueIndex::Ordered(_) | ValueIndex::Words => {}
            }
        }
        let meter = WorkMeter::new(scope);
        let mut failures = vec![FieldFailures::default(); index.fields.len()];
        for (&id, failure) in &index.failures {
            meter.spend(16)?;
            let entry = index.entry(id);
            if scope.vnodes().binary_search(&entry.stamp.vnode).is_ok() {
                let (key, error) = (entry.key.to_vec(), failure.error.0.clone().into_bytes());
                let last = LastFailure { written_at: entry.stamp.written_at, key, error };
                failures[failure.field].add(&FieldFailures { count: 1, last });
            }
        }
        Ok(IndexStatistics {
            documents,
            terms: index.text.words.term_count() as u64,
            records: share_of(records),
            memory: share_of(index.memory()),
            vector_memory: share_of(vector_memory),
            failures,
        })
    }

    /// `fields` is the size of the schema.
    pub(crate) fn sum(parts: &[IndexStatistics], fields: usize) -> IndexStatistics {
        let sum = |figure: fn(&Self) -> u64| parts.iter().map(figure).fold(0, u64::saturating_add);
        let mut failures = vec![FieldFailures::default(); fields];
        for part in parts {
            failures.iter_mut().zip(&part.failures).for_each(|(sum, other)| sum.add(other));
        }
        IndexStatistics {
            documents: sum(|part| part.documents),
            terms: parts.iter().map(|part| part.terms).max().unwrap_or(0),
            records: sum(|part| part.records),
            memory: sum(|part| part.memory),
            vector_memory: sum(|part| part.vector_memory),
            failures,
        }
    }

    /// ```text
    /// part      documents, terms, records, memory, vector memory, fields: varint │ failures …
    /// failures  count, written_at: varint │ key, error: bytes
    /// ```
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for figure in [self.documents, self.terms, self.records, self.memory, self.vector_memory] {
            out.put_varint(figure);
        }
        out.put_varint(self.failures.len() as u64);
        for FieldFailures { count, last } in &self.failures {
            out.put_varint(*count);
            out.put_varint(last.written_at);
            out.put_bytes(&last.key);
            out.put_bytes(&last.error);
        }
    }

    pub(crate) fn decode(input: &mut Cursor<'_>) -> Result<IndexStatistics, WireError> {
        Ok(IndexStatistics {
            documents: input.varint()?,
            terms: input.varint()?,
            records: input.varint()?,
            memory: input.varint()?,
            vector_memory: input.varint()?,
            failures: (0..input.varint()?)
                .map(|_| {
                    let (count, written_at) = (input.varint()?, input.varint()?);
                    let (key, error) = (input.bytes()?.to_vec(), input.bytes()?.to_vec());
                    Ok(FieldFailures { count, last: LastFailure { written_at, key, error } })
                })
                .collect::<Result<_, _>>()?,
        })
    }
}
