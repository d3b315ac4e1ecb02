//! Ranking. A document's score is the weighted sum over the words and tags by which it matches.
//!
//! With `f` the frequency of a term in the document, and `n` of `N` documents having it:
//!
//! | scorer | a term | the sum is divided by |
//! |---|---|---|
//! | TFIDF | `f ⌊log2(1 + (N + 1)/n)⌋` | the document's top frequency, and the spread of the words |
//! | BM25 | `f ⌊log2(1 + (N + 1)/n)⌋ / (f + 0.6 + 0.6 average length)` | the spread of the words |
//! | BM25STD | Okapi BM25 with `k1` = 1.2 and `b` = 0.75 | |

use smallvec::SmallVec;

use super::evaluate::{ClauseMatches, Evidence, WordMatches, positions_of_parts};
use super::proximity::spread;
use crate::error::SearchError;
use crate::index::text_index::DocumentText;
use crate::index::{SearchIndex, ValueIndex};
use crate::work_meter::WorkMeter;

const K1: f64 = 1.2;
const B: f64 = 0.75;

/// A ranking function.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Scorer {
    #[default]
    TfIdf,
    Bm25,
    Bm25Std,
}

/// Scores the documents of one index.
pub(crate) struct DocumentScorer<'a> {
    pub(crate) scorer: Scorer,
    pub(crate) index: &'a SearchIndex,
    pub(crate) meter: &'a WorkMeter<'a>,
    /// If not, all terms are equally rare, and a score is the same on every source.
    pub(crate) uses_statistics: bool,
}

impl DocumentScorer<'_> {
    pub(crate) fn score(&self, matches: &ClauseMatches<'_>, id: u32) -> Result<f64, SearchError> {
        let text = self.index.text.document(id);
        let score = self.sum(matches, id, text)? * self.index.definition.score;
        Ok(match (self.scorer, text) {
            (Scorer::Bm25Std, _) => score,
            (Scorer::TfIdf, Some(text)) => {
                score
                    / f64::from(text.top_frequency.max(1))
                    / self.spread(matches, id, Some(text))?
            }
            _ => score / self.spread(matches, id, text)?,
        })
    }

    fn sum(
        &self,
        matches: &ClauseMatches<'_>,
        id: u32,
        text: Option<&DocumentText>,
    ) -> Result<f64, SearchError> {
        self.meter.spend(2)?;
        let sum_if_matched = |part: &ClauseMatches<'_>| match part.documents.contains(id) {
            true => self.sum(part, id, text),
            false => self.meter.spend(2).map(|()| 0.0),
        };
        let sum = match &matches.evidence {
            Evidence::None => 0.0,
            Evidence::Value if self.scorer == Scorer::Bm25Std => 0.0,
            Evidence::Value | Evidence::Wildcard => self.saturate(1.0, text),
            Evidence::Words(words) => {
                return text.map_or(Ok(0.0), |text| self.sum_words(words, matches.weight, text));
            }
            Evidence::Tags { field, tags } => self.sum_tags(*field, tags, id, text)?,
            Evidence::And(parts) => {
                parts.iter().map(|part| self.sum(part, id, text)).sum::<Result<f64, _>>()?
            }
            Evidence::Or(parts) => parts.iter().map(sum_if_matched).sum::<Result<f64, _>>()?,
            Evidence::Optional(part) => sum_if_matched(part)?,
        };
        Ok(matches.weight * sum)
    }

    fn sum_tags(
        &self,
        field: usize,
        wanted: &[u32],
        id: u32,
        text: Option<&DocumentText>,
    ) -> Result<f64, SearchError> {
        let ValueIndex::Tags(index) = &self.index.fields[field].values else { return Ok(0.0) };
        let score = |&tag: &u32| self.term(1.0, index.dictionary.postings(tag).len(), text);
        if let [tag] = wanted {
            return Ok(score(tag));
        }
        self.meter.spend(index.tags(id).len())?;
        let is_wanted = |tag: &u32| wanted.binary_search(tag).is_ok();
        let mut tags: SmallVec<u32, 8> = index.tags(id).iter().copied().filter(is_wanted).collect();
        tags.sort_unstable();
        tags.dedup();
        Ok(tags.iter().map(score).sum())
    }

    /// As in Redis, a word counts in all fields, even if the query names some, and `weight` does
    /// not apply to its other forms.
    fn sum_words(
        &self,
        matches: &WordMatches<'_>,
        weight: f64,
        text: &DocumentText,
    ) -> Result<f64, SearchError> {
        let dictionary = &self.index.text.words;
        let mut occurrences = SmallVec::<(u32, f64), 8>::new();
        let mut form_frequency = 0.0;
        for sequence in &text.sequences {
            self.meter.spend(1 + sequence.words.len() / 4)?;
            for word in sequence.words.iter().filter(|&&word| matches.contains(word, sequence)) {
                if matches.words.binary_search(word).is_ok() {
                    occurrences.push((*word, sequence.weight.into()));
                }
                if sequence.is_stemmed && matches.forms.binary_search(word).is_ok() {
                    form_frequency += f64::from(sequence.stem_weight());
                }
            }
        }
        occurrences.sort_unstable_by_key(|it| it.0);
        let by_word = occurrences.chunk_by(|a, b| a.0 == b.0);
        let word_of = |same: &[(u32, f64)]| dictionary.text(same[0].0);
        let score = |same: &[(u32, f64)]| {
            let frequency = same.iter().map(|it| it.1).sum();
            let weight =
                if matches.written.is_none_or(|it| it == word_of(same)) { weight } else { 1.0 };
            weight * self.term(frequency, dictionary.postings(same[0].0).len(), Some(text))
        };
        // Of the words that match a pattern, only the first in alphabetical order counts.
        if matches.written.is_none() {
            return Ok(by_word.min_by_key(|same| word_of(same)).map_or(0.0, score));
        }
        let forms = self.term(form_frequency, matches.form_documents, Some(text));
        Ok(by_word.map(score).sum::<f64>() + forms)
    }

    /// The score of a term that `documents` documents have.
    fn term(&self, frequency: f64, documents: usize, text: Option<&DocumentText>) -> f64 {
        let all = self.index.documents();
        let rarity = match self.scorer {
            _ if !self.uses_statistics => 1.0,
            Scorer::Bm25Std => {
                (((all - documents) as f64 + 0.5) / (documents as f64 + 0.5)).ln_1p()
            }
            _ => (1 + (all + 1) / documents.max(1)).ilog2().into(),
        };
        rarity * self.saturate(frequency, text)
    }

    fn saturate(&self, frequency: f64, text: Option<&DocumentText>) -> f64 {
        let average_length = || match self.uses_statistics {
            true => self.index.text.total_length as f64 / self.index.documents() as f64,
            false => 1.0,
        };
        match self.scorer {
            Scorer::TfIdf => frequency,
            Scorer::Bm25 => frequency / (frequency + K1 * (0.5 + 0.5 * average_length())),
            Scorer::Bm25Std => {
                let text = text.filter(|text| text.length > 0);
                let ratio = text.map_or(0.0, |text| f64::from(text.length) / average_length());
                frequency * (K1 + 1.0) / (frequency + K1 * (1.0 - B + B * ratio))
            }
        }
    }

    /// How far apart the outermost parts of the query are. Parts without positions are one apart.
    fn spread(
        &self,
        matches: &ClauseMatches<'_>,
        id: u32,
        text: Option<&DocumentText>,
    ) -> Result<f64, SearchError> {
        let (parts, matched) = match &matches.evidence {
            Evidence::And(parts) => (parts, parts.len()),
            Evidence::Or(parts) => {
                (parts, parts.iter().filter(|it| it.documents.contains(id)).count())
            }
            _ => return Ok(1.0),
        };
        let distance = match text {
            Some(text) if matched > 1 => spread(&positions_of_parts(parts, id, text, self.meter)?),
            _ => 0,
        };
        Ok(if distance > 0 { distance } else { matched.max(2) - 1 } as f64)
    }
}
