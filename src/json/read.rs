//! Finds the matches of a path in a document, and parses only the part that they need.

use std::borrow::Cow;

use crate::document::Document;
use crate::error::JsonError;
use crate::parse::parse_stored;
use crate::path::select::find_values;
use crate::path::{JsonPath, PathStep, mentions_root};
use crate::value::Json;

/// A value that a path has matched.
#[derive(Clone, Copy, Debug)]
pub enum PathMatch<'a> {
    /// The value at this offset, which is not parsed yet.
    Text(&'a Document<'a>, usize),
    /// A value in a tree.
    Tree(&'a Json<'a>),
}

impl<'a> PathMatch<'a> {
    /// Its tree.
    pub fn tree(self) -> Result<Cow<'a, Json<'a>>, JsonError> {
        match self {
            PathMatch::Text(document, start) => document.parse(start).map(Cow::Owned),
            PathMatch::Tree(value) => Ok(Cow::Borrowed(value)),
        }
    }

    /// The name that JSON.TYPE returns.
    pub fn type_name(self) -> Result<&'static str, JsonError> {
        let PathMatch::Text(document, start) = self else { return Ok(self.tree()?.type_name()) };
        Ok(match document.first_byte(start) {
            Some(b'[') => "array",
            Some(b'{') => "object",
            Some(b'"') => "string",
            _ => self.tree()?.type_name(),
        })
    }

    /// The number of elements of an array, or of members of an object.
    pub fn child_count(self) -> Result<usize, JsonError> {
        match self {
            PathMatch::Text(document, start) => Ok(document.container(start)?.len),
            PathMatch::Tree(value) => Ok(value.child_count()),
        }
    }

    /// The names in an object.
    pub fn names(self) -> Result<Vec<Cow<'a, str>>, JsonError> {
        let (document, start) = match self {
            PathMatch::Text(document, start) => (document, start),
            PathMatch::Tree(Json::Object(all)) => {
                return Ok(all.iter().map(|it| it.0.clone()).collect());
            }
            PathMatch::Tree(_) => return Ok(Vec::new()),
        };
        let (mut names, mut next) = (Vec::new(), document.item(start, 0)?);
        while let Some(item) = next {
            let Json::String(name) = document.parse(item)? else { return Err(JsonError::Damaged) };
            names.push(name);
            next = document.skip(item, 1)?;
        }
        Ok(names)
    }
}

/// Evaluates the paths of one request in a document.
#[derive(Debug)]
pub struct DocumentReader<'a> {
    document: Document<'a>,
    /// The trees of the values in which the last path has searched.
    excerpts: Vec<Json<'a>>,
    /// The bytes of all excerpts so far.
    parsed_size: usize,
    /// The whole tree, once excerpts have cost as much as that does.
    root: Option<Json<'a>>,
}

impl<'a> DocumentReader<'a> {
    /// Starts to read `document`.
    pub fn new(document: Document<'a>) -> DocumentReader<'a> {
        DocumentReader { document, excerpts: Vec::new(), parsed_size: 0, root: None }
    }

    /// The values that `path` matches.
    pub fn select<'r>(
        &'r mut self,
        path: &'r JsonPath<'r>,
    ) -> Result<Vec<PathMatch<'r>>, JsonError> {
        let document = self.document;
        let Some((place, steps)) = document.descend(&path.steps)? else { return Ok(Vec::new()) };
        let (starts, steps) = match steps {
            [] => return Ok(vec![PathMatch::Text(&self.document, place.start)]),
            [PathStep::Slice { start, end, stride }, rest @ ..] if !mentions_root(rest) => {
                (slice_of(&document, place.start, (*start, *end), *stride)?, rest)
            }
            _ => (vec![place.start], steps),
        };
        if steps.is_empty() {
            let as_match = |start| PathMatch::Text(&self.document, start);
            return Ok(starts.into_iter().map(as_match).collect());
        }
        self.excerpts.clear();
        let (steps, roots) = if starts == [0] || self.parsed_size >= document.text.len() {
            let root = self.root.take().map_or_else(|| document.parse(0), Ok)?;
            self.parsed_size = document.text.len();
            (&path.steps[..], std::slice::from_ref(&*self.root.insert(root)))
        } else {
            for start in starts {
                let text = &document.text[document.span(start)?];
                self.parsed_size += text.len();
                self.excerpts.push(parse_stored(text)?);
            }
            (steps, &self.excerpts[..])
        };
        Ok(find_values(steps, roots, document.budget)?.into_iter().map(PathMatch::Tree).collect())
    }
}

/// The starts of the elements in a slice of the value at `open`.
fn slice_of(
    document: &Document<'_>,
    open: usize,
    (start, end): (i64, i64),
    stride: usize,
) -> Result<Vec<usize>, JsonError> {
    let mut starts = Vec::new();
    if document.first_byte(open) == Some(b'[') {
        let positions = document.position(open, start)?..document.position(open, end)?;
        let mut next = document.item(open, positions.start)?;
        for _ in positions.step_by(stride) {
            let Some(item) = next else { break };
            starts.push(item);
            next = document.skip(item, stride)?;
        }
    }
    Ok(starts)
}
