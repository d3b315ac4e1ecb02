//! FT.TAGVALS: the distinct tags of a field.

use std::collections::BTreeSet;

use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_resp::reply::Reply;

use crate::definition::{FieldKind, IndexDefinition};
use crate::error::SearchError;
use crate::index::{SearchIndex, ValueIndex};
use crate::scope::QueryScope;
use crate::work_meter::WorkMeter;

/// A parsed FT.TAGVALS.
#[derive(Debug)]
pub(crate) struct TagValuesRequest {
    field: usize,
}

/// The tags of one source's documents.
#[derive(Debug)]
pub(crate) struct TagValuesPart(Vec<Vec<u8>>);

impl TagValuesRequest {
    pub(crate) fn parse(definition: &IndexDefinition, name: &[u8]) -> Result<Self, SearchError> {
        match definition.field(name) {
            Some((field, it)) if matches!(it.kind, FieldKind::Tag { .. }) => Ok(Self { field }),
            Some(_) => Err(SearchError::new("Not a tag field")),
            None => Err(SearchError::new("No such field")),
        }
    }

    pub(crate) fn run(
        &self,
        index: &SearchIndex,
        scope: &dyn QueryScope,
    ) -> Result<TagValuesPart, SearchError> {
        let (meter, mut found) = (WorkMeter::new(scope), Vec::new());
        if let ValueIndex::Tags(tags) = &index.fields[self.field].values
            && index.definition.fields[self.field].is_searchable
        {
            for (text, tag) in tags.dictionary.with_prefix(b"") {
                for id in tags.dictionary.postings(tag).iter() {
                    meter.spend(4)?;
                    if scope.vnodes().binary_search(&index.entry(id).stamp.vnode).is_ok() {
                        meter.keep(size_of::<Vec<u8>>() + text.len())?;
                        found.push(text.to_vec());
                        break;
                    }
                }
            }
        }
        Ok(TagValuesPart(found))
    }
}

pub(crate) fn write_tag_values(parts: Vec<TagValuesPart>, out: &mut Reply) {
    let tags: BTreeSet<_> = parts.into_iter().flat_map(|part| part.0).collect();
    out.set(tags.len());
    tags.iter().for_each(|tag| out.bulk(tag));
}

/// ```text
/// tags: varint │ tag: bytes …
/// ```
impl TagValuesPart {
    pub(crate) fn row_count(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.0.len() as u64);
        self.0.iter().for_each(|tag| out.put_bytes(tag));
    }

    pub(crate) fn decode(input: &mut Cursor<'_>) -> Result<TagValuesPart, WireError> {
        let tags = (0..input.varint()?).map(|_| input.bytes().map(<[u8]>::to_vec));
        tags.collect::<Result<_, _>>().map(TagValuesPart)
    }
}
