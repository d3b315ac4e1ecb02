//! The options of BF.RESERVE and BF.INSERT. Redis has other errors for each of them.

use kvorum_bloom::filter::{FilterOptions, Growth};
use kvorum_value::number::parse_strict_integer;

use crate::spec::error::CommandError::{self, Arity, Custom};
use crate::spec::parse::is_keyword;

fn parse_rate(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|rate: &f64| !rate.is_nan())
}

fn is_rate(rate: f64) -> bool {
    0.0 < rate && rate < 1.0
}

/// The options in the arguments of BF.RESERVE.
pub(super) fn parse_reserve<'a>(args: &[&[u8]]) -> Result<FilterOptions, CommandError<'a>> {
    let [_, _, rate, capacity, rest @ ..] = args else { return Err(Arity("bf.reserve")) };
    if rest.len() > 3 {
        return Err(Arity("bf.reserve"));
    }
    let error_rate = parse_rate(rate).ok_or(Custom("ERR bad error rate"))?;
    if !is_rate(error_rate) {
        return Err(Custom("ERR (0 < error rate range < 1) "));
    }
    let capacity = match parse_strict_integer(capacity).ok_or(Custom("ERR bad capacity"))? {
        capacity @ 1.. => capacity as u64,
        _ => return Err(Custom("ERR (capacity should be larger than 0)")),
    };
    let (mut words, mut is_scaling, mut expansion) = (rest.iter(), true, None);
    while let Some(word) = words.next() {
        if is_keyword(word, "nonscaling") {
            is_scaling = false;
        } else if is_keyword(word, "expansion") {
            expansion = Some(words.next().ok_or(Custom("ERR no expansion"))?);
        } else {
            return Err(CommandError::Syntax);
        }
    }
    let expansion = match expansion.map(|text| parse_strict_integer(text)) {
        None => FilterOptions::default().growth.expansion,
        Some(_) if !is_scaling => return Err(Custom("Nonscaling filters cannot expand")),
        Some(Some(..=0)) => return Err(Custom("ERR expansion should be greater or equal to 1")),
        Some(number) => {
            number.and_then(|it| it.try_into().ok()).ok_or(Custom("ERR bad expansion"))?
        }
    };
    Ok(FilterOptions { capacity, error_rate, growth: Growth { is_scaling, expansion } })
}

/// The arguments of BF.INSERT.
pub(super) struct InsertRequest<'r, 'a> {
    /// For a filter that does not exist; `None` after NOCREATE.
    pub(super) options: Option<FilterOptions>,
    /// At least one.
    pub(super) items: &'r [&'a [u8]],
}

impl<'r, 'a> InsertRequest<'r, 'a> {
    pub(super) fn parse<'e>(args: &'r [&'a [u8]]) -> Result<Self, CommandError<'e>> {
        let FilterOptions { capacity, mut error_rate, growth } = FilterOptions::default();
        let (mut capacity, mut expansion) = (capacity as i64, i64::from(growth.expansion));
        let (mut words, mut is_scaling, mut creates) = (args[2..].iter(), true, true);
        loop {
            let mut next = || words.next().ok_or(Arity("bf.insert"));
            match next()? {
                word if is_keyword(word, "items") => break,
                word if is_keyword(word, "nocreate") => creates = false,
                word if is_keyword(word, "nonscaling") => is_scaling = false,
                word if is_keyword(word, "error") => {
                    error_rate = parse_rate(next()?).ok_or(Custom("Bad error rate"))?;
                }
                word if is_keyword(word, "capacity") => {
                    capacity = parse_strict_integer(next()?).ok_or(Custom("Bad capacity"))?;
                }
                word if is_keyword(word, "expansion") => {
                    expansion = parse_strict_integer(next()?).ok_or(Custom("Bad expansion"))?;
                }
                _ => return Err(Custom("Unknown argument received")),
            }
        }
        let items @ [_, ..] = words.as_slice() else { return Err(Arity("bf.insert")) };
        let (Ok(capacity @ 1..), Ok(expansion @ 1..), true) =
            (u64::try_from(capacity), u32::try_from(expansion), is_rate(error_rate))
        else {
            return Err(Custom("Bad argument received"));
        };
        let options =
            FilterOptions { capacity, error_rate, growth: Growth { is_scaling, expansion } };
        Ok(InsertRequest { options: creates.then_some(options), items })
    }
}

/// The bytes of the filter that a command may create by its options, which are not among its
/// arguments; 0 for any other command.
pub fn reserved_size(name: &str, args: &[&[u8]]) -> usize {
    let options = match name {
        "bf.reserve" => parse_reserve(args).ok(),
        "bf.insert" => InsertRequest::parse(args).ok().and_then(|request| request.options),
        _ => None,
    };
    options.and_then(|options| options.size()).unwrap_or(0)
}
