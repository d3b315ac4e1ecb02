//! The query language.
//!
//! ```text
//! text ─ lexer, parser ─► clauses ─ evaluate ─► the documents of each clause ─ score
//! ```

pub(crate) mod clause;
pub(crate) mod evaluate;
mod lexer;
pub(crate) mod options;
mod parser;
pub(crate) mod pattern;
mod predicate_parser;
mod proximity;
pub(crate) mod score;

use std::sync::Arc;

use self::clause::{Clause, NearestNeighbours};
use self::options::QueryOptions;
use self::proximity::Proximity;
use self::score::Scorer;
use crate::definition::IndexDefinition;
use crate::error::SearchError;

/// A parsed query, with its parameters filled in.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) definition: Arc<IndexDefinition>,
    pub(crate) filter: Clause,
    pub(crate) knn: Option<NearestNeighbours>,
    /// The names under which hits have their distances. That of KNN comes last.
    pub(crate) distance_names: Vec<Vec<u8>>,
    pub(crate) scorer: Scorer,
    /// Whether it searches a TEXT field.
    pub(crate) has_words: bool,
    /// SLOP and INORDER.
    proximity: Proximity,
}

impl Query {
    pub(crate) fn parse(
        definition: &Arc<IndexDefinition>,
        text: &[u8],
        options: &QueryOptions<'_>,
    ) -> Result<Query, SearchError> {
        parser::Parser::new(definition, text, options)?.query()
    }

    /// The position of `name` among the names of distances.
    pub(crate) fn distance_position(&self, name: &[u8]) -> Option<usize> {
        self.distance_names.iter().position(|it| it == name)
    }
}
