//! Paths into a document, in Redis's two syntaxes. They are older than RFC 9535, and allow names
//! such as `.first-write`.
//!
//! ```text
//! path       "$" step …  │  legacy: "."  │  [ name │ "*" ] step …
//! step       ( "." │ ".." ) ( name │ "*" )  │  [ "." │ ".." ] "[" selector "]"
//! selector   "*"  │  string, …  │  index, …  │  [start] ":" [end] [":" [stride]]  │  "?" filter
//! filter     test, joined by "&&" and then by "||"
//! test       "(" filter ")"  │  operand [ ( == != < <= > >= =~ ) operand ]
//! operand    ( "@" │ "$" ) [ name │ "*" ] step …  │  string  │  number  │  true  │  false  │  null
//! ```

mod parser;
mod pattern;
pub(crate) mod select;

use std::borrow::Cow;
use std::cmp::Ordering;

use crate::error::JsonError;
use crate::limits::WorkBudget;
use crate::value::Json;

/// A parsed path.
#[derive(Debug)]
pub struct JsonPath<'a> {
    pub(crate) steps: Vec<PathStep<'a>>,
    /// Whether it lacks the `$`. A reply then has one value instead of all matches.
    pub is_legacy: bool,
}

#[derive(Debug)]
pub(crate) enum PathStep<'a> {
    /// A container and all containers in it.
    Descendants,
    Children,
    Names(Vec<Cow<'a, str>>),
    Indexes(Vec<i64>),
    Slice {
        start: i64,
        end: i64,
        stride: usize,
    },
    Filter(Box<PathFilter<'a>>),
}

#[derive(Debug)]
pub(crate) enum PathFilter<'a> {
    Any(Vec<PathFilter<'a>>),
    All(Vec<PathFilter<'a>>),
    Exists(FilterOperand<'a>),
    Compare(FilterOperand<'a>, FilterOperator, FilterOperand<'a>),
}

#[derive(Debug)]
pub(crate) enum FilterOperand<'a> {
    Literal(Json<'a>),
    Current(Vec<PathStep<'a>>),
    Root(Vec<PathStep<'a>>),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum FilterOperator {
    Equal,
    NotEqual,
    Order(fn(Ordering) -> bool),
    /// With its position in the path.
    Matches(usize),
}

impl<'a> JsonPath<'a> {
    /// The path `.`, which commands have by default.
    pub const LEGACY_ROOT: JsonPath<'a> = JsonPath { steps: Vec::new(), is_legacy: true };

    /// Parses either syntax.
    pub fn parse(text: &'a [u8], budget: &WorkBudget) -> Result<JsonPath<'a>, JsonError> {
        let path = parser::parse_path(text)?;
        budget.spend(text.len()).map(|()| path)
    }

    /// Whether it names the whole document.
    pub fn is_root(&self) -> bool {
        self.steps.is_empty()
    }

    /// Whether it names at most one value, by a name or an index at each step.
    pub fn is_single(&self) -> bool {
        self.steps.iter().all(PathStep::is_single)
    }
}

impl PathStep<'_> {
    pub(crate) fn is_single(&self) -> bool {
        match self {
            PathStep::Names(names) => names.len() == 1,
            PathStep::Indexes(indexes) => indexes.len() == 1,
            _ => false,
        }
    }
}

/// Whether a filter among `steps` has an operand that starts at `$`.
pub(crate) fn mentions_root(steps: &[PathStep<'_>]) -> bool {
    fn in_filter(filter: &PathFilter<'_>) -> bool {
        let in_operand = |operand: &FilterOperand<'_>| match operand {
            FilterOperand::Literal(_) => false,
            FilterOperand::Current(steps) => mentions_root(steps),
            FilterOperand::Root(_) => true,
        };
        match filter {
            PathFilter::Any(parts) | PathFilter::All(parts) => parts.iter().any(in_filter),
            PathFilter::Exists(operand) => in_operand(operand),
            PathFilter::Compare(left, _, right) => in_operand(left) || in_operand(right),
        }
    }
    steps.iter().any(|step| matches!(step, PathStep::Filter(filter) if in_filter(filter)))
}

fn syntax_error(position: usize, problem: impl std::fmt::Display) -> JsonError {
    JsonError::Syntax(format!("Error occurred at position {position}, {problem}"))
}
