//! Paths into a document, in Redis's two syntaxes. They are older than RFC 9535, and allow names
//! such as `.first-write`.
//!
//! ```text
//! path       "$" step …  │  legacy: "."  │  [ name │ "*" ] step …
//! step       ( "." │ ".." ) ( name │ "*" )  │  [ "." │ ".." ] "[" selector "]"
//! selector   "*"  │  string, …  │  index, …  │  [start] ":" [end] [":" [stride]]  │  "?" filter
//! filter     test, joined by "&&" and then by "||"
//! test       "(" filter ")"  │  operand [ ( == != < <= > >= =~ ) operand ]
//! operand    "@" step …  │  "$" step …  │  string  │  number  │  true  │  false  │  null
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

    /// The values that it matches.
    pub fn select<'v>(
        &'v self,
        root: &'v Json<'v>,
        budget: &'v WorkBudget,
    ) -> Result<Vec<&'v Json<'v>>, JsonError> {
        select::find_values(&self.steps, root, budget)
    }
}

fn syntax_error(position: usize, problem: impl std::fmt::Display) -> JsonError {
    JsonError::Syntax(format!("Error occurred at position {position}, {problem}"))
}
