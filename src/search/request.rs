//! The commands that read an index. Each source runs one, and the client's node merges the parts.

use std::sync::Arc;

use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_resp::reply::Reply;

use crate::aggregate::AggregateRequest;
use crate::aggregate::cursor::AggregateCursor;
use crate::aggregate::part::AggregatePart;
use crate::arguments::{quoted, unsupported, wrong_arity};
use crate::definition::IndexDefinition;
use crate::error::SearchError;
use crate::index::SearchIndex;
use crate::info::write_info;
use crate::scope::QueryScope;
use crate::search::{SearchPart, SearchRequest};
use crate::statistics::IndexStatistics;
use crate::tag_values::{TagValuesPart, TagValuesRequest, write_tag_values};

/// FT.SEARCH, FT.AGGREGATE, FT.TAGVALS or FT.INFO, parsed.
#[derive(Debug)]
pub struct IndexRequest(RequestKind);

#[derive(Debug)]
enum RequestKind {
    Search(Box<SearchRequest>),
    Aggregate(Box<AggregateRequest>),
    TagValues(TagValuesRequest),
    Info(Arc<IndexDefinition>),
}

/// What the client's node adds to a reply.
pub struct ReplyContext<'a> {
    /// The id of the cursor, if the request opens one.
    pub cursor_id: u64,
    /// How much of the index is built, up to 1.
    pub indexed_share: f64,
    /// The cursors of this index.
    pub open_cursors: usize,
    /// The bytes that an aggregation may take.
    pub memory_max: usize,
    /// Fails once the request's time is over.
    pub check_deadline: &'a dyn Fn() -> Result<(), SearchError>,
}

/// What one source has found for a request.
///
/// ```text
/// kind: u8 │ the part, whose type has its layout
/// ```
///
/// The kinds are 1 for FT.SEARCH, 2 for FT.TAGVALS, 3 for FT.INFO and 4 for FT.AGGREGATE.
#[derive(Debug)]
pub struct PartialResult(PartKind);

#[derive(Debug)]
enum PartKind {
    Search(SearchPart),
    Aggregate(AggregatePart),
    TagValues(TagValuesPart),
    Info(IndexStatistics),
}

/// The parts without their wrapping. All must be of one kind.
macro_rules! parts_of {
    ($kind:ident, $parts:expr) => {
        $parts
            .into_iter()
            .map(|part| match part.0 {
                PartKind::$kind(part) => Ok(part),
                _ => Err(SearchError::new("A source has answered another kind of request")),
            })
            .collect::<Result<Vec<_>, _>>()
    };
}

impl IndexRequest {
    /// Parses a whole command, with its name and that of the index.
    ///
    /// # Errors
    /// It is invalid, exceeds a limit, or names an option that is not supported.
    pub fn parse(
        definition: &Arc<IndexDefinition>,
        args: &[&[u8]],
    ) -> Result<IndexRequest, SearchError> {
        let name = args.first().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
        let kind = match (&name[..], args) {
            (b"FT.SEARCH", [_, _, query, options @ ..]) => {
                RequestKind::Search(Box::new(SearchRequest::parse(definition, query, options)?))
            }
            (b"FT.AGGREGATE", [_, _, query, options @ ..]) => RequestKind::Aggregate(Box::new(
                AggregateRequest::parse(definition, query, options)?,
            )),
            (b"FT.TAGVALS", [_, _, field]) => {
                RequestKind::TagValues(TagValuesRequest::parse(definition, field)?)
            }
            (b"FT.INFO", [_, _]) => RequestKind::Info(definition.clone()),
            (b"FT.SEARCH" | b"FT.AGGREGATE" | b"FT.TAGVALS" | b"FT.INFO", _) => {
                return Err(wrong_arity(&quoted(&name)));
            }
            _ => return Err(unsupported(quoted(&name))),
        };
        Ok(IndexRequest(kind))
    }

    /// TIMEOUT, if it was given. 0 means none.
    pub fn timeout_ms(&self) -> Option<u64> {
        match &self.0 {
            RequestKind::Search(request) => request.timeout_ms,
            RequestKind::Aggregate(request) => request.timeout_ms,
            RequestKind::TagValues(_) | RequestKind::Info(_) => None,
        }
    }

    /// Runs it on one source. `index` has the definition that the request was parsed with.
    ///
    /// # Errors
    /// The scope has failed, or the request exceeds a limit.
    pub fn run(
        &self,
        index: &SearchIndex,
        scope: &dyn QueryScope,
    ) -> Result<PartialResult, SearchError> {
        Ok(PartialResult(match &self.0 {
            RequestKind::Search(request) => PartKind::Search(request.run(index, scope)?),
            RequestKind::Aggregate(request) => PartKind::Aggregate(request.run(index, scope)?),
            RequestKind::TagValues(request) => PartKind::TagValues(request.run(index, scope)?),
            RequestKind::Info(_) => PartKind::Info(IndexStatistics::of(index, scope)?),
        }))
    }

    /// Merges the parts of all sources into the reply. Returns the cursor, if it opens one.
    ///
    /// # Errors
    /// The time is over, or the request exceeds a limit. The caller then truncates `out`.
    pub fn reply(
        &self,
        parts: Vec<PartialResult>,
        context: &ReplyContext<'_>,
        out: &mut Reply,
    ) -> Result<Option<AggregateCursor>, SearchError> {
        match &self.0 {
            RequestKind::Search(request) => request.reply(&parts_of!(Search, parts)?, out),
            RequestKind::Aggregate(request) => {
                return request.reply(parts_of!(Aggregate, parts)?, context, out);
            }
            RequestKind::TagValues(_) => write_tag_values(parts_of!(TagValues, parts)?, out),
            RequestKind::Info(definition) => {
                write_info(definition, &parts_of!(Info, parts)?, context, out);
            }
        }
        Ok(None)
    }
}

impl PartialResult {
    /// About how many rows it has, which says how long it takes to encode or merge.
    pub fn row_count(&self) -> usize {
        match &self.0 {
            PartKind::Search(part) => part.row_count(),
            PartKind::Aggregate(part) => part.row_count(),
            PartKind::TagValues(part) => part.row_count(),
            PartKind::Info(_) => 1,
        }
    }

    /// Encodes it for the client's node.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match &self.0 {
            PartKind::Search(part) => {
                out.put_u8(1);
                part.encode(&mut out);
            }
            PartKind::TagValues(part) => {
                out.put_u8(2);
                part.encode(&mut out);
            }
            PartKind::Info(part) => {
                out.put_u8(3);
                part.encode(&mut out);
            }
            PartKind::Aggregate(part) => {
                out.put_u8(4);
                part.encode(&mut out);
            }
        }
        out
    }

    /// The inverse of [`Self::to_bytes`].
    ///
    /// # Errors
    /// The bytes are not such an encoding.
    pub fn decode(bytes: &[u8]) -> Result<PartialResult, SearchError> {
        let decode = |mut input: Cursor<'_>| {
            let part = match input.u8()? {
                1 => PartKind::Search(SearchPart::decode(&mut input)?),
                2 => PartKind::TagValues(TagValuesPart::decode(&mut input)?),
                3 => PartKind::Info(IndexStatistics::decode(&mut input)?),
                4 => PartKind::Aggregate(AggregatePart::decode(&mut input)?),
                _ => return Err(WireError::Malformed("kind of result")),
            };
            input.end().map(|()| PartialResult(part))
        };
        decode(Cursor::new(bytes))
            .map_err(|error| SearchError(format!("A source's result is invalid: {error}")))
    }
}
