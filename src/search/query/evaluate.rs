//! Finds the documents that match a clause.
//!
//! A clause is evaluated among the documents that can still match its parent, so it need not cost
//! more than those do. An intersection starts with the parts that are mere look-ups.

use roaring::{MultiOps, RoaringBitmap};

use super::Query;
use super::clause::{Clause, ClauseKind, FieldSet};
use super::pattern::TermPattern;
use super::proximity::Proximity;
use crate::error::SearchError;
use crate::geo::GeoPoint;
use crate::index::dictionary::{Dictionary, Postings};
use crate::index::text_index::{DocumentText, VALUE_END, WordSequence};
use crate::index::{SearchIndex, ValueIndex, bitmap_of, filter};
use crate::work_meter::WorkMeter;

/// The positions between two strings of a JSON array, as in Redis.
const VALUE_GAP: usize = 100;

/// The result of a clause, with what scores and positions need.
pub(crate) struct ClauseMatches<'a> {
    pub(crate) documents: RoaringBitmap,
    pub(super) weight: f64,
    pub(super) evidence: Evidence<'a>,
}

/// Why documents match. Ids are in ascending order.
pub(super) enum Evidence<'a> {
    /// It adds nothing to a score.
    None,
    /// `*`.
    Wildcard,
    /// A number, a point or a missing field.
    Value,
    Words(WordMatches<'a>),
    Tags {
        field: usize,
        tags: Vec<u32>,
    },
    And(Vec<ClauseMatches<'a>>),
    Or(Vec<ClauseMatches<'a>>),
    Optional(Box<ClauseMatches<'a>>),
}

/// The words that one word or pattern of a query stands for.
pub(super) struct WordMatches<'a> {
    pub(super) words: Vec<u32>,
    /// The words that have the query's stem. They match only in fields that are stemmed.
    pub(super) forms: Vec<u32>,
    /// How many documents of the index have one of `forms`.
    pub(super) form_documents: usize,
    /// The query's own word, unless that is a pattern.
    pub(super) written: Option<&'a [u8]>,
    fields: &'a FieldSet,
    /// Has bit `id % 64` of each word and form, which rules most other words out quickly.
    id_bits: u64,
}

/// Evaluates the clauses of one query in one index.
pub(crate) struct Evaluator<'a> {
    query: &'a Query,
    index: &'a SearchIndex,
    meter: &'a WorkMeter<'a>,
    /// For each of the query's names, the distances that VECTOR_RANGE has found, by ascending id.
    pub(crate) distances: Vec<Vec<(u32, f64)>>,
}

impl<'a> Evaluator<'a> {
    pub(crate) fn new(
        query: &'a Query,
        index: &'a SearchIndex,
        meter: &'a WorkMeter<'a>,
    ) -> Evaluator<'a> {
        Evaluator { query, index, meter, distances: vec![Vec::new(); query.distance_names.len()] }
    }

    pub(crate) fn evaluate(
        &mut self,
        clause: &'a Clause,
        among: &RoaringBitmap,
    ) -> Result<ClauseMatches<'a>, SearchError> {
        let (documents, evidence) = match &clause.kind {
            _ if among.is_empty() => (RoaringBitmap::new(), Evidence::None),
            ClauseKind::All => (among.clone(), Evidence::Wildcard),
            ClauseKind::Words { pattern, stem, fields } => {
                self.words(pattern, stem.as_deref(), fields, among)?
            }
            ClauseKind::And { parts, proximity } => self.intersection(parts, *proximity, among)?,
            ClauseKind::Or(parts) => {
                let parts = parts.iter().map(|part| self.evaluate(part, among));
                let parts = parts.collect::<Result<Vec<_>, _>>()?;
                (parts.iter().map(|part| &part.documents).union(), Evidence::Or(parts))
            }
            ClauseKind::Not(part) => {
                (among - self.evaluate(part, among)?.documents, Evidence::None)
            }
            ClauseKind::Optional(part) => {
                (among.clone(), Evidence::Optional(Box::new(self.evaluate(part, among)?)))
            }
            predicate => self.predicate(predicate, among)?,
        };
        self.meter.keep(documents.serialized_size())?;
        Ok(ClauseMatches { documents, weight: clause.weight, evidence })
    }

    fn predicate(
        &mut self,
        kind: &ClauseKind,
        among: &RoaringBitmap,
    ) -> Result<(RoaringBitmap, Evidence<'a>), SearchError> {
        let (fields, meter) = (&self.index.fields, self.meter);
        Ok(match kind {
            &ClauseKind::Tags { field, ref patterns }
                if let ValueIndex::Tags(index) = &fields[field].values =>
            {
                let mut tags = Vec::new();
                for pattern in patterns {
                    pattern.expand(&index.dictionary, &mut tags, meter)?;
                }
                tags.sort_unstable();
                tags.dedup();
                (self.union(&index.dictionary, &tags, among)?, Evidence::Tags { field, tags })
            }
            ClauseKind::Range { field, keys }
                if let ValueIndex::Ordered(index) = &fields[*field].values =>
            {
                let ranges = std::slice::from_ref(keys);
                (index.select(ranges, |key| keys.contains(&key), among, meter)?, Evidence::Value)
            }
            ClauseKind::Radius { field, circle }
                if let ValueIndex::Ordered(index) = &fields[*field].values =>
            {
                let accepts = |key| circle.contains(GeoPoint(key));
                (index.select(&circle.ranges(), accepts, among, meter)?, Evidence::Value)
            }
            ClauseKind::Missing { field } => (among - &fields[*field].present, Evidence::Value),
            ClauseKind::VectorRange { field, vector, radius, yields }
                if let ValueIndex::Vectors(column, _) = &fields[*field].values =>
            {
                meter.spend(among.len() as usize * 8)?;
                let mut found = column.within(vector, *radius, among, meter.scope)?;
                found.sort_unstable_by_key(|it| it.0);
                let documents = bitmap_of(found.iter().map(|it| it.0).collect());
                if let Some(position) = *yields {
                    meter.keep(size_of_val(&*found))?;
                    self.distances[position] = found;
                }
                (documents, Evidence::None)
            }
            _ => (RoaringBitmap::new(), Evidence::None),
        })
    }

    /// The documents of `among` that have one of `terms`.
    fn union(
        &self,
        dictionary: &Dictionary,
        terms: &[u32],
        among: &RoaringBitmap,
    ) -> Result<RoaringBitmap, SearchError> {
        let (mut union, mut listed) = (RoaringBitmap::new(), Vec::<u32>::new());
        for &term in terms {
            let postings = dictionary.postings(term);
            self.meter.spend(8 + postings.len() / 8)?;
            match postings {
                Postings::List(ids) => listed.extend(ids.iter().filter(|&&id| among.contains(id))),
                Postings::Bitmap(ids) => union |= ids & among,
            }
        }
        Ok(union | bitmap_of(listed))
    }

    fn words(
        &self,
        pattern: &'a TermPattern,
        stem: Option<&[u8]>,
        fields: &'a FieldSet,
        among: &RoaringBitmap,
    ) -> Result<(RoaringBitmap, Evidence<'a>), SearchError> {
        let text = &self.index.text;
        let (mut words, mut forms) = (Vec::new(), Vec::new());
        pattern.expand(&text.words, &mut words, self.meter)?;
        if let Some(stem) = stem {
            words.extend(text.words.id(stem));
            forms.extend(text.stems.id(stem).iter().flat_map(|&id| text.stems.postings(id).iter()));
        }
        words.sort_unstable();
        words.dedup();
        let with_forms = self.union(&text.words, &forms, &self.index.all)?;
        let matches = WordMatches {
            id_bits: words.iter().chain(&forms).fold(0, |bits, id| bits | 1 << (id % 64)),
            words,
            forms,
            form_documents: with_forms.len() as usize,
            written: if let TermPattern::Exact(word) = pattern { Some(word) } else { None },
            fields,
        };
        let with_words = self.union(&text.words, &matches.words, among)?;
        let (certain, possible) = match fields {
            None => (with_words, with_forms & among),
            Some(_) => (RoaringBitmap::new(), with_words | with_forms & among),
        };
        let confirmed = filter(&(possible - &certain), |id| {
            let sequences = text.document(id).map_or(&[][..], |it| &it.sequences);
            for sequence in sequences.iter().filter(|it| matches.covers(it)) {
                self.meter.spend(1 + sequence.words.len() / 4)?;
                if sequence.words.iter().any(|&word| matches.contains(word, sequence)) {
                    return Ok(true);
                }
            }
            self.meter.spend(1 + sequences.len()).map(|()| false)
        })?;
        Ok((certain | confirmed, Evidence::Words(matches)))
    }

    fn intersection(
        &mut self,
        parts: &'a [Clause],
        proximity: Proximity,
        among: &RoaringBitmap,
    ) -> Result<(RoaringBitmap, Evidence<'a>), SearchError> {
        let mut order: Vec<usize> = (0..parts.len()).collect();
        order.sort_by_cached_key(|&position| cost_class(&parts[position]));
        let mut results = Vec::<(usize, ClauseMatches<'a>)>::with_capacity(parts.len());
        for position in order {
            let among = results.last().map_or(among, |it| &it.1.documents);
            results.push((position, self.evaluate(&parts[position], among)?));
        }
        let mut documents = results.last().map_or(among, |it| &it.1.documents).clone();
        results.sort_by_key(|it| it.0);
        let parts: Vec<_> = results.into_iter().map(|it| it.1).collect();
        let proximity = proximity.or(self.query.proximity);
        if proximity.needs_positions() {
            documents = filter(&documents, |id| {
                let Some(text) = self.index.text.document(id) else { return Ok(true) };
                proximity.accepts(&positions_of_parts(&parts, id, text, self.meter)?, self.meter)
            })?;
        }
        Ok((documents, Evidence::And(parts)))
    }
}

/// A lower class costs less, or narrows more.
fn cost_class(clause: &Clause) -> u8 {
    match &clause.kind {
        ClauseKind::Nothing | ClauseKind::Tags { .. } => 0,
        ClauseKind::Words { fields: None, .. } => 1,
        ClauseKind::Words { .. } => 2,
        ClauseKind::Range { .. } | ClauseKind::Radius { .. } => 3,
        ClauseKind::All | ClauseKind::Missing { .. } => 4,
        ClauseKind::VectorRange { .. } => 5,
        ClauseKind::And { parts, .. } | ClauseKind::Or(parts) => {
            parts.iter().map(cost_class).max().unwrap_or(0)
        }
        ClauseKind::Not(part) => cost_class(part).max(4),
        ClauseKind::Optional(_) => 6,
    }
}

impl WordMatches<'_> {
    fn covers(&self, sequence: &WordSequence) -> bool {
        self.fields.as_ref().is_none_or(|fields| fields.binary_search(&sequence.field).is_ok())
    }

    #[inline]
    pub(super) fn contains(&self, word: u32, sequence: &WordSequence) -> bool {
        self.id_bits >> (word % 64) & 1 == 1
            && (self.words.binary_search(&word).is_ok()
                || sequence.is_stemmed && self.forms.binary_search(&word).is_ok())
    }
}

/// The positions of the words in a document, for each part that matches it by words. As in Redis,
/// positions run on from one field to the next.
pub(super) fn positions_of_parts(
    parts: &[ClauseMatches<'_>],
    id: u32,
    text: &DocumentText,
    meter: &WorkMeter<'_>,
) -> Result<Vec<Vec<usize>>, SearchError> {
    let mut all = Vec::new();
    for part in parts {
        let mut positions = Vec::new();
        part.add_positions(id, text, &mut positions, meter)?;
        if !positions.is_empty() {
            positions.sort_unstable();
            all.push(positions);
        }
    }
    Ok(all)
}

impl ClauseMatches<'_> {
    fn add_positions(
        &self,
        id: u32,
        text: &DocumentText,
        positions: &mut Vec<usize>,
        meter: &WorkMeter<'_>,
    ) -> Result<(), SearchError> {
        meter.spend(2)?;
        match &self.evidence {
            _ if !self.documents.contains(id) => {}
            Evidence::Words(matches) => {
                let mut position = 0;
                for sequence in &text.sequences {
                    meter.spend(1 + sequence.words.len() / 4)?;
                    let is_covered = matches.covers(sequence);
                    for &word in &sequence.words {
                        position += if word == VALUE_END { VALUE_GAP - 1 } else { 1 };
                        if is_covered && matches.contains(word, sequence) {
                            positions.push(position);
                        }
                    }
                }
            }
            Evidence::And(parts) | Evidence::Or(parts) => {
                parts.iter().try_for_each(|part| part.add_positions(id, text, positions, meter))?;
            }
            Evidence::Optional(part) => part.add_positions(id, text, positions, meter)?,
            _ => {}
        }
        Ok(())
    }
}
