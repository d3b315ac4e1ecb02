//! Turns what a document has at a field's path into what the index keeps.

use std::borrow::Cow;

use kvorum_json::read::PathMatch;
use kvorum_json::value::Json;

use super::ordered_index::{OrderedKeys, key_of_number};
use crate::arguments::quoted;
use crate::content::{FieldValue, Found};
use crate::definition::{Field, FieldKind, IndexDefinition};
use crate::error::SearchError;
use crate::geo::GeoPoint;
use crate::number::parse_number;
use crate::text::{fold_case, for_each_word};
use crate::vector::spec::{Vector, VectorSpec};

/// Tags or words, in one buffer.
#[derive(Debug, Default)]
pub(super) struct TermList {
    bytes: Vec<u8>,
    /// The size of each term. `None` separates the strings of a JSON array.
    sizes: Vec<Option<u32>>,
}

/// The values of one field of a document.
#[derive(Debug)]
pub(super) enum IndexedValues {
    Tags(TermList),
    Words(TermList),
    Keys(OrderedKeys),
    Vectors(Vec<Vector>),
}

/// One field of a document, ready for the index.
#[derive(Debug)]
pub(super) struct ParsedField {
    pub(super) values: IndexedValues,
    /// What SORTBY compares, if the index keeps that and it is not the first tag.
    pub(super) sort_text: Option<Box<[u8]>>,
}

impl TermList {
    fn push(&mut self, term: &[u8]) {
        self.bytes.extend_from_slice(term);
        self.sizes.push(Some(term.len() as u32));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let mut rest = &self.bytes[..];
        self.sizes.iter().map(move |size| rest.split_off(..(*size)? as usize))
    }
}

impl ParsedField {
    pub(super) fn new(
        definition: &IndexDefinition,
        field: &Field,
        found: &Found<'_>,
    ) -> Result<ParsedField, SearchError> {
        let mut sort_text = None;
        let values = match &field.kind {
            &FieldKind::Tag { separator, is_case_sensitive } => {
                let mut tags = TermList::default();
                for_each_string(field, found, &mut |text| {
                    split_tags(text, separator, is_case_sensitive, field.indexes_empty, &mut tags);
                    sort_text.get_or_insert_with(|| sort_text_of(field, text));
                    Ok(())
                })?;
                sort_text.take_if(|text| tags.iter().next() == Some(Some(text)));
                IndexedValues::Tags(tags)
            }
            FieldKind::Text { .. } => {
                let mut words = TermList::default();
                for_each_string(field, found, &mut |text| {
                    if field.is_searchable {
                        split_words(text, definition, field.indexes_empty, &mut words);
                    }
                    if field.is_sortable {
                        sort_text.get_or_insert_with(|| sort_text_of(field, text));
                    }
                    Ok(())
                })?;
                IndexedValues::Words(words)
            }
            FieldKind::Numeric => {
                let mut keys = OrderedKeys::new();
                for_each_number(found, &mut |number| keys.push(key_of_number(number)))?;
                IndexedValues::Keys(keys)
            }
            FieldKind::Geo => {
                let mut keys = OrderedKeys::new();
                for_each_string(field, found, &mut |text| {
                    let invalid = || SearchError(format!("Invalid geo string: '{}'", quoted(text)));
                    keys.push(GeoPoint::parse(text).ok_or_else(invalid)?.0);
                    Ok(())
                })?;
                IndexedValues::Keys(keys)
            }
            FieldKind::Vector(spec) => IndexedValues::Vectors(vectors(spec, found)?),
        };
        Ok(ParsedField { values, sort_text: sort_text.map(Vec::into_boxed_slice) })
    }
}

/// What SORTBY compares: the first of a field's values.
pub(crate) fn sort_value(field: &Field, found: &Found<'_>) -> Result<FieldValue, SearchError> {
    let mut first = None;
    match field.kind {
        FieldKind::Numeric => for_each_number(found, &mut |number| {
            first.get_or_insert(FieldValue::Number(number + 0.0));
        })?,
        _ => for_each_string(field, found, &mut |text| {
            first.get_or_insert_with(|| FieldValue::Text(sort_text_of(field, text)));
            Ok(())
        })?,
    }
    Ok(first.unwrap_or(FieldValue::Null))
}

fn sort_text_of(field: &Field, text: &[u8]) -> Vec<u8> {
    let mut text = text.to_vec();
    if field.sorts_folded {
        fold_case(&mut text);
    }
    text
}

fn split_tags(
    text: &[u8],
    separator: Option<u8>,
    is_case_sensitive: bool,
    keeps_empty: bool,
    tags: &mut TermList,
) {
    for tag in text.split(|&byte| Some(byte) == separator) {
        let mut tag = Cow::Borrowed(if separator.is_some() { tag.trim_ascii() } else { tag });
        if !is_case_sensitive && tag.iter().any(|it| it.is_ascii_uppercase() || !it.is_ascii()) {
            fold_case(tag.to_mut());
        }
        if keeps_empty || !tag.is_empty() {
            tags.push(&tag);
        }
    }
}

fn split_words(text: &[u8], definition: &IndexDefinition, keeps_empty: bool, words: &mut TermList) {
    if !words.sizes.is_empty() {
        words.sizes.push(None);
    }
    if keeps_empty && text.is_empty() {
        words.push(b"");
    }
    for_each_word(text, |word| {
        if !definition.is_stop_word(word) {
            words.push(word);
        }
    });
}

/// Visits each match, or its elements if it is an array. Nulls are skipped.
fn for_each_element(
    matches: &[PathMatch<'_>],
    visit: &mut dyn FnMut(&Json<'_>) -> Result<(), SearchError>,
) -> Result<(), SearchError> {
    for found in matches {
        let value = found.tree()?;
        let elements = match &*value {
            Json::Array(elements) => elements,
            value => std::slice::from_ref(value),
        };
        elements.iter().filter(|it| !matches!(it, Json::Null)).try_for_each(&mut *visit)?;
    }
    Ok(())
}

fn for_each_string(
    field: &Field,
    found: &Found<'_>,
    visit: &mut dyn FnMut(&[u8]) -> Result<(), SearchError>,
) -> Result<(), SearchError> {
    match found {
        Found::HashValue(text) => visit(text),
        Found::JsonValues(matches) => for_each_element(matches, &mut |value| match value {
            Json::String(text) => visit(text.as_bytes()),
            Json::Bool(flag) if matches!(field.kind, FieldKind::Tag { .. }) => {
                visit(if *flag { b"true" } else { b"false" })
            }
            other => Err(wrong_type(other, "a string")),
        }),
    }
}

fn for_each_number(found: &Found<'_>, visit: &mut dyn FnMut(f64)) -> Result<(), SearchError> {
    match found {
        Found::HashValue(text) => parse_number(text)
            .map(visit)
            .ok_or_else(|| SearchError(format!("Invalid numeric value: '{}'", quoted(text)))),
        Found::JsonValues(matches) => {
            for_each_element(matches, &mut |value| number(value).map(&mut *visit))
        }
    }
}

fn number(value: &Json<'_>) -> Result<f64, SearchError> {
    match value {
        Json::Number(number) => Ok(number.as_f64()),
        other => Err(wrong_type(other, "a number")),
    }
}

fn vectors(spec: &VectorSpec, found: &Found<'_>) -> Result<Vec<Vector>, SearchError> {
    let matches = match found {
        Found::JsonValues(matches) => matches,
        Found::HashValue(blob) => {
            return spec.from_blob(blob).map(|vector| vec![vector]).ok_or_else(|| {
                let (size, expected) = (blob.len(), spec.blob_size());
                SearchError(format!(
                    "Could not add vector with blob size {size} (expected size {expected})"
                ))
            });
        }
    };
    let mut vectors = Vec::new();
    for found in *matches {
        match &*found.tree()? {
            Json::Null => {}
            Json::Array(elements) => {
                let numbers = elements.iter().map(number).collect::<Result<Vec<_>, _>>()?;
                let invalid = || SearchError(format!("Invalid vector length {}", numbers.len()));
                vectors.push(spec.from_numbers(&numbers).ok_or_else(invalid)?);
            }
            other => return Err(wrong_type(other, "an array of numbers")),
        }
    }
    Ok(vectors)
}

fn wrong_type(value: &Json<'_>, expected: &str) -> SearchError {
    SearchError(format!("Invalid JSON type: expected {expected}, found {}", value.type_name()))
}
