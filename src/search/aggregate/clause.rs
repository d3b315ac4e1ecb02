//! The clauses of FT.AGGREGATE that form its pipeline, as they are written.

use crate::arguments::{Arguments, quoted};
use crate::error::SearchError;

/// A clause. Its names are not resolved yet, since options that come later can define them.
pub(super) enum Clause<'a> {
    LoadAll,
    /// What to load, and its name.
    Load(Vec<(&'a [u8], &'a [u8])>),
    Apply {
        expression: &'a [u8],
        name: &'a [u8],
    },
    Filter(&'a [u8]),
    /// Properties, and whether each descends.
    SortBy {
        keys: Vec<(&'a [u8], bool)>,
        max: Option<usize>,
    },
    Limit {
        offset: usize,
        count: usize,
    },
    GroupBy {
        keys: Vec<&'a [u8]>,
        reducers: Vec<ReduceClause<'a>>,
    },
}

pub(super) struct ReduceClause<'a> {
    pub(super) function: &'a [u8],
    pub(super) args: &'a [&'a [u8]],
    pub(super) name: Vec<u8>,
}

impl<'a> Clause<'a> {
    /// Reads a clause, if one comes next.
    pub(super) fn read(args: &mut Arguments<'a>) -> Result<Option<Clause<'a>>, SearchError> {
        let keywords = ["LOAD", "APPLY", "FILTER", "SORTBY", "LIMIT", "GROUPBY"];
        let clause = match args.accept_any(&keywords) {
            Some("LOAD") if args.accept("*") => Clause::LoadAll,
            Some("LOAD") => read_load(Arguments::new(args.list("LOAD")?))?,
            Some("APPLY") => {
                let expression = args.value("APPLY/FILTER")?;
                let name = if args.accept("AS") { args.next() } else { Some(expression) };
                let name = name.ok_or_else(|| SearchError::new("AS needs argument"))?;
                Clause::Apply { expression, name }
            }
            Some("FILTER") => Clause::Filter(args.value("APPLY/FILTER")?),
            Some("SORTBY") => read_sort_by(args)?,
            Some("LIMIT") if args.rest().len() < 2 => {
                return Err(SearchError::new("LIMIT requires two arguments"));
            }
            Some("LIMIT") => match (args.count("LIMIT"), args.count("LIMIT")) {
                (Ok(offset), Ok(count)) => Clause::Limit { offset, count },
                _ => return Err(SearchError::new("LIMIT needs two numeric arguments")),
            },
            Some(_) => read_group_by(args)?,
            None => return Ok(None),
        };
        Ok(Some(clause))
    }
}

/// A property's name, for which the `@` is optional in places.
pub(super) fn without_at_sign(name: &[u8]) -> &[u8] {
    name.strip_prefix(b"@").unwrap_or(name)
}

fn read_load(mut list: Arguments<'_>) -> Result<Clause<'_>, SearchError> {
    let mut fields = Vec::new();
    while let Some(field) = list.next().map(without_at_sign) {
        let name = if list.accept("AS") { list.next() } else { Some(field) };
        let unnamed = || SearchError::new("LOAD path AS name - must be accompanied with NAME");
        fields.push((field, name.ok_or_else(unnamed)?));
    }
    Ok(Clause::Load(fields))
}

fn read_sort_by<'a>(args: &mut Arguments<'a>) -> Result<Clause<'a>, SearchError> {
    let mut list = Arguments::new(args.list("SORTBY")?);
    let mut keys = Vec::new();
    while let Some(key) = list.next() {
        let name = key.strip_prefix(b"@").ok_or_else(|| {
            SearchError(format!("MISSING ASC or DESC after sort field ({})", quoted(key)))
        })?;
        keys.push((name, list.accept_any(&["ASC", "DESC"]) == Some("DESC")));
    }
    let max = args.accept("MAX").then(|| args.count("MAX")).transpose()?;
    Ok(Clause::SortBy { keys, max: max.filter(|&max| max > 0) })
}

fn read_group_by<'a>(args: &mut Arguments<'a>) -> Result<Clause<'a>, SearchError> {
    let name_of = |key: &&'a [u8]| {
        key.strip_prefix(b"@").ok_or_else(|| {
            let key = quoted(key);
            SearchError(format!(
                "Bad arguments for GROUPBY: Unknown property `{key}`. Did you mean `@{key}`?"
            ))
        })
    };
    let keys = args.list("GROUPBY")?.iter().map(name_of).collect::<Result<_, _>>()?;
    let mut reducers = Vec::new();
    while args.accept("REDUCE") {
        let function = args.value("REDUCE")?;
        let its_args = args.list(&quoted(function))?;
        let name = if args.accept("AS") {
            args.value("AS")?.to_vec()
        } else {
            let names: Vec<_> = its_args.iter().map(|arg| without_at_sign(arg)).collect();
            [b"__generated_alias", function, &names.join(&b',')].concat().to_ascii_lowercase()
        };
        reducers.push(ReduceClause { function, args: its_args, name });
    }
    Ok(Clause::GroupBy { keys, reducers })
}
