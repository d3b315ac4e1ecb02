//! The functions that expressions can call.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use jiff::civil::DateTime;

use super::budget::AggregateBudget;
use super::calendar;
use super::value::{CELL_SIZE, Value};
use crate::arguments::{quoted, unsupported};
use crate::error::SearchError;

/// A function, such as `substr`.
#[derive(Debug)]
pub(super) struct Function {
    name: &'static str,
    arity: RangeInclusive<usize>,
    body: FunctionBody,
}

#[derive(Debug)]
enum FunctionBody {
    /// Gives NaN for what is not a number.
    Math(fn(f64) -> f64),
    /// Takes a Unix time, in UTC. Gives null for what is not one.
    Calendar(fn(DateTime) -> i64),
    General(fn(&mut FunctionCall<'_, '_>) -> Result<Value, SearchError>),
}

const fn math(name: &'static str, body: fn(f64) -> f64) -> Function {
    Function { name, arity: 1..=1, body: FunctionBody::Math(body) }
}

const fn date(name: &'static str, body: fn(DateTime) -> i64) -> Function {
    Function { name, arity: 1..=1, body: FunctionBody::Calendar(body) }
}

const fn general(
    name: &'static str,
    arity: RangeInclusive<usize>,
    body: fn(&mut FunctionCall<'_, '_>) -> Result<Value, SearchError>,
) -> Function {
    Function { name, arity, body: FunctionBody::General(body) }
}

static FUNCTIONS: &[Function] = &[
    math("abs", f64::abs),
    math("ceil", f64::ceil),
    math("exp", f64::exp),
    math("floor", f64::floor),
    math("log", f64::ln),
    math("log2", f64::log2),
    math("sqrt", f64::sqrt),
    date("minute", |time| calendar::round_down(time, 60)),
    date("hour", |time| calendar::round_down(time, 3600)),
    date("day", |time| calendar::round_down(time, 86_400)),
    date("month", |time| calendar::round_down(time.first_of_month(), 86_400)),
    date("dayofweek", |time| time.weekday().to_sunday_zero_offset().into()),
    date("dayofmonth", |time| time.day().into()),
    date("dayofyear", |time| i64::from(time.day_of_year()) - 1),
    date("monthofyear", |time| i64::from(time.month()) - 1),
    date("year", |time| time.year().into()),
    general("timefmt", 1..=2, format_time),
    general("parsetime", 2..=2, parse_time),
    general("lower", 1..=1, |call| Ok(call.map_text(<[u8]>::to_ascii_lowercase))),
    general("upper", 1..=1, |call| Ok(call.map_text(<[u8]>::to_ascii_uppercase))),
    general("strlen", 1..=1, |call| Ok(Value::Number(call.text(0)?.len() as f64))),
    general("startswith", 2..=2, |call| {
        Ok(Value::of_bool(call.text(0)?.starts_with(call.text(1)?)))
    }),
    general("contains", 2..=2, count_occurrences),
    general("substr", 3..=3, substring),
    general("format", 1..=usize::MAX, format_text),
    general("split", 1..=3, split),
    general("to_number", 1..=1, to_number),
    general("to_str", 1..=1, |call| Ok(Value::Text(call.args[0].to_text()))),
    general("geodistance", 2..=4, geo_distance),
    // Only a property can be missing, and the parser handles that case.
    general("exists", 1..=1, |_| Ok(Value::of_bool(true))),
];

impl Function {
    /// The function of this name, if it takes so many arguments.
    pub(super) fn find(name: &[u8], arg_count: usize) -> Result<&'static Function, SearchError> {
        let found = FUNCTIONS.iter().find(|it| name.eq_ignore_ascii_case(it.name.as_bytes()));
        let name = quoted(name);
        match found {
            Some(function) if function.arity.contains(&arg_count) => Ok(function),
            Some(_) => Err(SearchError(format!("Invalid arguments for function '{name}'"))),
            None if name.eq_ignore_ascii_case("matched_terms") => {
                Err(unsupported("The function matched_terms"))
            }
            None => Err(SearchError(format!("Unknown function name '{name}'"))),
        }
    }

    /// Charges the result to `budget`.
    pub(super) fn call(
        &self,
        args: &[Cow<'_, Value>],
        budget: &mut AggregateBudget<'_>,
    ) -> Result<Value, SearchError> {
        let memory = budget.memory;
        let result = match self.body {
            FunctionBody::Math(body) => Value::Number(args[0].to_number().map_or(f64::NAN, body)),
            FunctionBody::Calendar(body) => {
                let seconds = args[0].to_number().filter(|&seconds| seconds >= 0.0);
                let time = seconds.and_then(calendar::date_time);
                time.map_or(Value::Null, |time| Value::Number(body(time) as f64))
            }
            FunctionBody::General(body) => {
                body(&mut FunctionCall { name: self.name, args, budget })?
            }
        };
        budget.memory = memory;
        budget.hold(result.size())?;
        Ok(result)
    }
}

/// The arguments of a call. A result that can outgrow them is charged to `budget` as it grows.
struct FunctionCall<'a, 'b> {
    name: &'static str,
    args: &'a [Cow<'a, Value>],
    budget: &'a mut AggregateBudget<'b>,
}

impl<'a> FunctionCall<'a, '_> {
    fn text(&self, position: usize) -> Result<&'a [u8], SearchError> {
        match &*self.args[position] {
            Value::Text(text) => Ok(text),
            _ => Err(self.wrong_type(position, "string")),
        }
    }

    fn text_or(&self, position: usize, default: &'a [u8]) -> Result<&'a [u8], SearchError> {
        if position < self.args.len() { self.text(position) } else { Ok(default) }
    }

    fn integer(&self, position: usize) -> Result<i64, SearchError> {
        match *self.args[position] {
            Value::Number(number) => Ok(number as i64),
            _ => Err(self.wrong_type(position, "number")),
        }
    }

    fn map_text(&self, change: fn(&[u8]) -> Vec<u8>) -> Value {
        match &*self.args[0] {
            Value::Text(text) => Value::Text(change(text)),
            _ => Value::Null,
        }
    }

    fn wrong_type(&self, position: usize, expected: &str) -> SearchError {
        let name = self.name;
        SearchError(format!(
            "Invalid type for argument {position} in function '{name}'. Expected {expected}"
        ))
    }
}

fn format_time(call: &mut FunctionCall<'_, '_>) -> Result<Value, SearchError> {
    let format = call.text_or(1, b"%FT%TZ")?;
    let text = call.args[0].to_number().and_then(|seconds| calendar::format(seconds, format));
    Ok(text.map_or(Value::Null, Value::Text))
}

fn parse_time(call: &mut FunctionCall<'_, '_>) -> Result<Value, SearchError> {
    let seconds = calendar::parse(call.text(0)?, call.text(1)?);
    Ok(seconds.map_or(Value::Null, |seconds| Value::Number(seconds as f64)))
}

fn to_number(call: &mut FunctionCall<'_, '_>) -> Result<Value, SearchError> {
    let value = &call.args[0];
    let invalid = || SearchError(format!("to_number: cannot convert string '{}'", value.excerpt()));
    value.to_number().map(Value::Number).ok_or_else(invalid)
}

/// Occurrences may overlap.
fn count_occurrences(call: &mut FunctionCall<'_, '_>) -> Result<Value, SearchError> {
    let (text, needle) = (call.text(0)?, call.text(1)?);
    let finder = memchr::memmem::Finder::new(needle);
    let (mut count, mut from) = (0.0, 0);
    while let Some(found) = text.get(from..).and_then(|rest| finder.find(rest)) {
        call.budget.work(CELL_SIZE + needle.len())?;
        count += 1.0;
        from += found + 1;
    }
    Ok(Value::Number(count))
}

/// A negative offset counts from the end. A negative length leaves out so many bytes at the end.
fn substring(call: &mut FunctionCall<'_, '_>) -> Result<Value, SearchError> {
    let (text, offset, count) = (call.text(0)?, call.integer(1)?, call.integer(2)?);
    let len = text.len() as i64;
    let start = if offset < 0 { len + offset } else { offset };
    let start = if (0..len).contains(&start) { start } else { len };
    let end = if count < 0 { len + count } else { start.saturating_add(count) };
    Ok(Value::Text(text[start as usize..end.clamp(start, len) as usize].to_vec()))
}

fn format_text(call: &mut FunctionCall<'_, '_>) -> Result<Value, SearchError> {
    let mut format = call.text(0)?.iter();
    let mut args = call.args[1..].iter();
    let mut text = Vec::new();
    while let Some(&byte) = format.next() {
        if byte != b'%' {
            text.push(byte);
            continue;
        }
        match format.next().ok_or_else(|| SearchError::new("Bad format string!"))? {
            b'%' => text.push(b'%'),
            b's' => match args.next().map(Cow::as_ref) {
                Some(Value::Null) => text.extend(b"(null)"),
                Some(value) => {
                    call.budget.hold(value.size())?;
                    text.extend(value.to_text());
                }
                None => return Err(SearchError::new("Not enough arguments for format")),
            },
            _ => return Err(SearchError::new("Unknown format specifier passed")),
        }
    }
    Ok(Value::Text(text))
}

/// Splits at any byte of the second argument, and strips those of the third from each piece.
fn split(call: &mut FunctionCall<'_, '_>) -> Result<Value, SearchError> {
    let byte_set = |bytes: &[u8]| {
        let mut set = [false; 256];
        bytes.iter().for_each(|&byte| set[usize::from(byte)] = true);
        move |byte: &u8| set[usize::from(*byte)]
    };
    let (is_separator, is_padding) =
        (byte_set(call.text_or(1, b",")?), byte_set(call.text_or(2, b" ")?));
    let mut pieces = Vec::new();
    for piece in call.text(0)?.split(is_separator) {
        let is_content = |byte| !is_padding(byte);
        if let Some(start) = piece.iter().position(is_content)
            && let Some(end) = piece.iter().rposition(is_content)
        {
            call.budget.hold(CELL_SIZE + piece.len())?;
            pieces.push(Value::Text(piece[start..=end].to_vec()));
        }
    }
    Ok(Value::List(pieces))
}

/// Metres between two points, to the centimetre. A point is one text or two numbers.
fn geo_distance(call: &mut FunctionCall<'_, '_>) -> Result<Value, SearchError> {
    let of_text = |value: &Value| match value {
        Value::Text(text) => {
            parse_point(text).map(Some).ok_or_else(|| SearchError::new("Invalid geo string"))
        }
        _ => Ok(None),
    };
    let of_pair = |lon: &Value, lat: &Value| lon.to_number().zip(lat.to_number());
    let (from, to) = match call.args {
        [lon, lat, to_lon, to_lat] => (of_pair(lon, lat), of_pair(to_lon, to_lat)),
        [lon, lat, to] if lon.to_number().is_some() => (of_pair(lon, lat), of_text(to)?),
        [from, lon, lat] => (of_text(from)?, of_pair(lon, lat)),
        args => (of_text(&args[0])?, of_text(&args[1])?),
    };
    let metres = from.zip(to).map_or(f64::NAN, |(from, to)| distance_m(from, to));
    Ok(Value::Number((metres * 100.0).round() / 100.0))
}

/// A longitude and a latitude, with a comma or a space between them.
fn parse_point(text: &[u8]) -> Option<(f64, f64)> {
    let text = str::from_utf8(text).ok()?;
    let (lon, lat) = text.split_once(',').or_else(|| text.split_once(' '))?;
    Some((lon.trim().parse().ok()?, lat.trim().parse().ok()?))
}

/// The haversine formula, with the earth's radius that Redis uses. Unlike an indexed point, these
/// are not rounded, and may lie near a pole.
fn distance_m((lon, lat): (f64, f64), (to_lon, to_lat): (f64, f64)) -> f64 {
    let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
    let narrowing = lat.to_radians().cos() * to_lat.to_radians().cos();
    let sum = haversine(lat - to_lat) + narrowing * haversine(lon - to_lon);
    2.0 * 6_372_797.560_856 * sum.sqrt().clamp(0.0, 1.0).asin()
}
