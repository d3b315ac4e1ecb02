//! The options that FT.SEARCH and FT.AGGREGATE share.

use std::collections::BTreeMap;

use super::proximity::Proximity;
use super::score::Scorer;
use crate::arguments::{Arguments, quoted, require_english, unsupported};
use crate::error::SearchError;

const UNSUPPORTED_SCORERS: [&str; 6] =
    ["TFIDF.DOCNORM", "BM25STD.NORM", "BM25STD.TANH", "DISMAX", "DOCSCORE", "HAMMING"];

/// The version of the query syntax.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Dialect {
    #[default]
    One,
    Two,
}

/// PARAMS, DIALECT, VERBATIM, SLOP, INORDER, SCORER, LANGUAGE and TIMEOUT.
#[derive(Debug, Default)]
pub(crate) struct QueryOptions<'a> {
    pub(super) parameters: BTreeMap<&'a [u8], &'a [u8]>,
    pub(super) dialect: Dialect,
    pub(super) is_verbatim: bool,
    pub(super) proximity: Proximity,
    pub(super) scorer: Scorer,
    pub(crate) timeout_ms: Option<u64>,
}

impl<'a> QueryOptions<'a> {
    /// Reads the next option if it is one of these. Returns whether it was.
    pub(crate) fn read(&mut self, args: &mut Arguments<'a>) -> Result<bool, SearchError> {
        if args.accept("PARAMS") {
            self.read_parameters(args.list("PARAMS")?)?;
        } else if args.accept("DIALECT") {
            self.dialect = match args.integer("DIALECT") {
                Ok(1) => Dialect::One,
                Ok(2) => Dialect::Two,
                Ok(dialect @ (3 | 4)) => return Err(unsupported(format!("DIALECT {dialect}"))),
                _ => return Err(non_negative("DIALECT", " >=1 and <= 4")),
            };
        } else if args.accept("VERBATIM") {
            self.is_verbatim = true;
        } else if args.accept("SLOP") {
            self.proximity.slop = usize::try_from(args.integer("SLOP")?).ok();
        } else if args.accept("INORDER") {
            self.proximity.is_in_order = Some(true);
        } else if args.accept("SCORER") {
            self.scorer = read_scorer(args)?;
        } else if args.accept("LANGUAGE") {
            require_english(args)?;
        } else if args.accept("TIMEOUT") {
            let timeout_ms = args.count("TIMEOUT").map_err(|_| non_negative("TIMEOUT", ""))?;
            self.timeout_ms = Some(timeout_ms as u64);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn read_parameters(&mut self, list: &[&'a [u8]]) -> Result<(), SearchError> {
        if !self.parameters.is_empty() {
            return Err(SearchError::new(
                "Multiple PARAMS are not allowed. Parameters can be defined only once",
            ));
        }
        let (pairs @ [_, ..], []) = list.as_chunks() else {
            return Err(SearchError::new("Parameters must be specified in PARAM VALUE pairs"));
        };
        for &[name, value] in pairs {
            if self.parameters.insert(name, value).is_some() {
                return Err(SearchError(format!("Duplicate parameter `{}`", quoted(name))));
            }
        }
        Ok(())
    }
}

fn read_scorer(args: &mut Arguments<'_>) -> Result<Scorer, SearchError> {
    if let Some(name) = args.accept_any(&UNSUPPORTED_SCORERS) {
        return Err(unsupported(format!("SCORER {name}")));
    }
    let name = args.value("SCORER")?;
    match &name.to_ascii_uppercase()[..] {
        b"TFIDF" => Ok(Scorer::TfIdf),
        b"BM25" => Ok(Scorer::Bm25),
        b"BM25STD" => Ok(Scorer::Bm25Std),
        _ => Err(SearchError(format!("No such scorer {}", quoted(name)))),
    }
}

fn non_negative(option: &str, bounds: &str) -> SearchError {
    SearchError(format!("{option} requires a non negative integer{bounds}"))
}
