//! The syntax tree of a query. Fields are positions in the schema.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::pattern::TermPattern;
use super::proximity::Proximity;
use crate::geo::GeoCircle;
use crate::vector::spec::Vector;

/// Some TEXT fields, in ascending order. `None` stands for all.
pub(crate) type FieldSet = Option<Arc<[u16]>>;

/// A condition on documents.
#[derive(Debug)]
pub(crate) struct Clause {
    pub(crate) kind: ClauseKind,
    /// A factor of its score.
    pub(crate) weight: f64,
}

#[derive(Debug)]
pub(crate) enum ClauseKind {
    /// `*`.
    All,
    /// A condition on a field that is unknown, of another type, or NOINDEX.
    Nothing,
    /// `stem` is given if the word's other forms match too.
    Words {
        pattern: TermPattern,
        stem: Option<Vec<u8>>,
        fields: FieldSet,
    },
    Tags {
        field: usize,
        patterns: Vec<TermPattern>,
    },
    /// The bounds are keys of the field's ordered index.
    Range {
        field: usize,
        keys: RangeInclusive<u64>,
    },
    Radius {
        field: usize,
        circle: GeoCircle,
    },
    Missing {
        field: usize,
    },
    /// `yields` is a position among the query's names of distances.
    VectorRange {
        field: usize,
        vector: Vector,
        radius: f64,
        yields: Option<usize>,
    },
    And {
        parts: Vec<Clause>,
        proximity: Proximity,
    },
    Or(Vec<Clause>),
    Not(Box<Clause>),
    /// It matches every document, and adds to the scores of those that its part matches.
    Optional(Box<Clause>),
}

/// Of the documents that match, the `count` nearest to a vector.
#[derive(Debug)]
pub(crate) struct NearestNeighbours {
    pub(crate) count: usize,
    pub(crate) field: usize,
    pub(crate) vector: Vector,
}

impl From<ClauseKind> for Clause {
    fn from(kind: ClauseKind) -> Clause {
        Clause { kind, weight: 1.0 }
    }
}
