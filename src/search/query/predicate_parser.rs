//! Parses the conditions on TAG, NUMERIC, GEO and VECTOR fields.
//!
//! ```text
//! @tags:{a | b\ c | d*}     @number:[(1 +inf]     @number>=1     @point:[2.35 48.86 10 km]
//! ismissing(@field)         @vector:[VECTOR_RANGE 0.2 $blob]     [KNN 10 @vector $blob AS name]
//! ```
//!
//! As in Redis 7.4, a condition on a field that is unknown or of another type matches nothing.

use super::clause::{Clause, ClauseKind, NearestNeighbours};
use super::lexer::{Token, unescape};
use super::parser::{Attribute, Parser, invalid_value, needs_indexempty};
use super::pattern::TermPattern;
use crate::arguments::{quoted, unsupported};
use crate::definition::{Field, FieldKind};
use crate::error::SearchError;
use crate::geo::{GeoCircle, GeoPoint};
use crate::index::ordered_index::key_of_number;
use crate::number::parse_number;
use crate::text::fold_case;
use crate::vector::spec::Vector;

const BRACKETED_WORDS_MAX: usize = 32;
const DISTANCE_NAMES_MAX: usize = 64;
const SHAPE_OPERATORS: [&str; 4] = ["WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT"];

/// One end of a range of numbers, and whether the range excludes it.
type RangeEnd = (f64, bool);

fn is_keyword(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

impl<'a> Parser<'a> {
    pub(super) fn searchable_field(&self, name: &[u8]) -> Option<(usize, &'a Field)> {
        self.definition.field(name).filter(|(_, field)| field.is_searchable)
    }

    /// Takes what follows `@name`, unless that is a search for words.
    pub(super) fn predicate(&mut self, name: &[u8]) -> Result<Option<ClauseKind>, SearchError> {
        let field = self.searchable_field(name);
        let kind = match (self.peek(), self.peek_at(1)) {
            (Token::Symbol(":"), Token::Symbol("{")) => {
                self.advance();
                self.tags(field)?
            }
            (Token::Symbol(":"), Token::Bracketed(text)) => {
                self.advance();
                let kind = self.bracketed_predicate(field, &self.split(text)?)?;
                self.advance();
                kind
            }
            (Token::Symbol(operator @ ("==" | "!=" | "<" | "<=" | ">" | ">=")), _)
                if self.is_dialect_2() =>
            {
                self.advance();
                self.comparison(field, operator)?
            }
            _ => return Ok(None),
        };
        Ok(Some(kind))
    }

    fn tags(&mut self, field: Option<(usize, &Field)>) -> Result<ClauseKind, SearchError> {
        self.expect("{")?;
        let mut patterns = vec![self.tag()?];
        while self.accept("|") {
            patterns.push(self.tag()?);
        }
        self.expect("}")?;
        // Dialect 1 would read on in the list of tags.
        if !self.is_dialect_2() && self.peek() == Token::Symbol("|") {
            return Err(self.unexpected());
        }
        let Some((
            field,
            &Field { kind: FieldKind::Tag { is_case_sensitive, .. }, indexes_empty, .. },
        )) = field
        else {
            return Ok(ClauseKind::Nothing);
        };
        for pattern in &mut patterns {
            if !indexes_empty && matches!(pattern, TermPattern::Exact(tag) if tag.is_empty()) {
                return Err(needs_indexempty());
            }
            if !is_case_sensitive {
                fold_case(pattern.text_mut());
            }
        }
        Ok(ClauseKind::Tags { field, patterns })
    }

    /// Several words are one tag, with a space between each two.
    fn tag(&mut self) -> Result<TermPattern, SearchError> {
        if let Token::Quoted(text) = self.peek()
            && self.is_dialect_2()
        {
            self.advance();
            return Ok(TermPattern::Exact(unescape(text)));
        }
        let is_parameter = matches!(self.peek(), Token::Term(term) if term.text.starts_with(b"$"));
        let mut pattern = self.pattern()?;
        // Redis reads escapes in a tag even if it comes from a parameter.
        if is_parameter {
            *pattern.text_mut() = unescape(pattern.text_mut());
        }
        while let (TermPattern::Exact(tag), Token::Term(word)) = (&mut pattern, self.peek())
            && !word.has_star_before
            && !word.has_star_after
        {
            tag.push(b' ');
            tag.extend(self.resolve(word.text)?);
            self.advance();
        }
        Ok(pattern)
    }

    /// The words between brackets. A `(` belongs to the word after it.
    fn split(&self, text: &'a [u8]) -> Result<Vec<&'a [u8]>, SearchError> {
        let is_separator = |byte: &u8| byte.is_ascii_whitespace() || *byte == b',';
        let (mut words, mut rest) = (Vec::new(), text);
        while let Some(start) = rest.iter().position(|byte| !is_separator(byte)) {
            if words.len() == BRACKETED_WORDS_MAX {
                return Err(self.unexpected());
            }
            rest = &rest[start..];
            let opening =
                rest.len() - rest.strip_prefix(b"(").unwrap_or(rest).trim_ascii_start().len();
            let size = rest[opening..].iter().take_while(|it| !is_separator(it) && **it != b'(');
            let (word, others) = rest.split_at(opening + size.count());
            words.push(word);
            rest = others;
        }
        Ok(words)
    }

    fn bracketed_predicate(
        &self,
        field: Option<(usize, &Field)>,
        words: &[&[u8]],
    ) -> Result<ClauseKind, SearchError> {
        match *words {
            [operator, radius, blob]
                if self.is_dialect_2() && is_keyword(operator, "VECTOR_RANGE") =>
            {
                let radius = self.number(radius)?;
                if radius < 0.0 {
                    return Err(vector_error(&format!(
                        "negative radius ({radius}) given in a range query"
                    )));
                }
                Ok(self.vector(field, blob)?.map_or(ClauseKind::Nothing, |(field, vector)| {
                    ClauseKind::VectorRange { field, vector, radius, yields: None }
                }))
            }
            [operator, _] if SHAPE_OPERATORS.iter().any(|it| is_keyword(operator, it)) => {
                Err(unsupported("GEOSHAPE"))
            }
            [number] if self.is_dialect_2() => {
                let end = (self.number(number)?, false);
                Ok(range(field, end, end))
            }
            [low, high] => Ok(range(field, self.range_end(low)?, self.range_end(high)?)),
            [longitude, latitude, radius, unit] => {
                let circle = self.circle([longitude, latitude, radius], unit)?;
                Ok(match field {
                    Some((field, Field { kind: FieldKind::Geo, .. })) => {
                        ClauseKind::Radius { field, circle }
                    }
                    _ => ClauseKind::Nothing,
                })
            }
            _ => Err(self.unexpected()),
        }
    }

    fn number(&self, word: &[u8]) -> Result<f64, SearchError> {
        let (sign, parameter) = match word {
            [b'-', parameter @ ..] if parameter.starts_with(b"$") => (-1.0, parameter),
            [b'+', parameter @ ..] if parameter.starts_with(b"$") => (1.0, parameter),
            [b'$', ..] => (1.0, word),
            _ => return parse_number(word).ok_or_else(|| self.unexpected()),
        };
        let value = self.resolve(parameter)?;
        parse_number(&value).map(|number| sign * number).ok_or_else(|| {
            let (value, name) = (quoted(&value), quoted(&parameter[1..]));
            SearchError(format!("Invalid numeric value ({value}) for parameter `{name}`"))
        })
    }

    fn range_end(&self, word: &[u8]) -> Result<RangeEnd, SearchError> {
        let number = word.strip_prefix(b"(").map(<[u8]>::trim_ascii_start);
        Ok((self.number(number.unwrap_or(word))?, number.is_some()))
    }

    fn comparison(
        &mut self,
        field: Option<(usize, &Field)>,
        operator: &str,
    ) -> Result<ClauseKind, SearchError> {
        let sign = if self.accept("-") { -1.0 } else { 1.0 };
        let Token::Term(term) = self.peek() else { return Err(self.unexpected()) };
        let end = (sign * self.number(term.text)?, matches!(operator, "<" | ">"));
        self.advance();
        Ok(match operator {
            "==" => range(field, end, end),
            "!=" => ClauseKind::Not(Box::new(range(field, end, end).into())),
            "<" | "<=" => range(field, (f64::NEG_INFINITY, false), end),
            _ => range(field, end, (f64::INFINITY, false)),
        })
    }

    fn circle(&self, [x, y, radius]: [&[u8]; 3], unit: &[u8]) -> Result<GeoCircle, SearchError> {
        let invalid = |what| SearchError(format!("Invalid GeoFilter {what}"));
        let (centre, radius) =
            (GeoPoint::new(self.number(x)?, self.number(y)?), self.number(radius)?);
        let unit_m = match &self.resolve(unit)?.to_ascii_lowercase()[..] {
            b"m" => 1.0,
            b"km" => 1_000.0,
            b"ft" => 0.3048,
            b"mi" => 1_609.34,
            _ => return Err(invalid("unit")),
        };
        let centre = centre.ok_or_else(|| invalid("lat/lon"))?;
        if radius <= 0.0 {
            return Err(invalid("radius"));
        }
        Ok(GeoCircle { centre, radius_m: radius * unit_m })
    }

    pub(super) fn is_at_ismissing(&self) -> bool {
        self.is_dialect_2()
            && matches!(self.peek(), Token::Term(term) if is_keyword(term.text, "ismissing"))
            && self.peek_at(1) == Token::Symbol("(")
    }

    pub(super) fn ismissing(&mut self) -> Result<Clause, SearchError> {
        self.advance();
        self.expect("(")?;
        let Token::Field(name) = self.peek() else { return Err(self.unexpected()) };
        self.advance();
        self.expect(")")?;
        match self.searchable_field(&unescape(name)) {
            Some((field, Field { indexes_missing: true, .. })) => {
                Ok(ClauseKind::Missing { field }.into())
            }
            _ => Err(SearchError(format!(
                "'ismissing' requires field '{}' to be defined with 'INDEXMISSING'",
                quoted(name)
            ))),
        }
    }

    /// The vector in a parameter, if `field` is a VECTOR field.
    fn vector(
        &self,
        field: Option<(usize, &Field)>,
        parameter: &[u8],
    ) -> Result<Option<(usize, Vector)>, SearchError> {
        if !parameter.starts_with(b"$") {
            return Err(self.unexpected());
        }
        let blob = self.resolve(parameter)?;
        let Some((field, Field { kind: FieldKind::Vector(spec), .. })) = field else {
            return Ok(None);
        };
        spec.from_blob(&blob).map(|vector| Some((field, vector))).ok_or_else(|| {
            let (size, expected) = (blob.len(), spec.blob_size());
            vector_error(&format!(
                "query vector blob size ({size}) does not match index's expected size ({expected})."
            ))
        })
    }

    /// Takes `[KNN …]` and its attributes. `None` if the field is no VECTOR field.
    pub(super) fn nearest_neighbours(&mut self) -> Result<Option<NearestNeighbours>, SearchError> {
        let Token::Bracketed(text) = self.peek() else { return Err(self.unexpected()) };
        let words = self.split(text)?;
        let [keyword, count, [b'@', name @ ..], blob, ref options @ ..] = words[..] else {
            return Err(self.unexpected());
        };
        let (count, name) = (self.number(count)?, unescape(name));
        let (options, []) = options.as_chunks() else { return Err(self.unexpected()) };
        if !is_keyword(keyword, "KNN") || count < 0.0 || count.fract() != 0.0 {
            return Err(self.unexpected());
        }
        let field = self.searchable_field(&name);
        let vector = self.vector(field, blob)?;
        let mut attributes = Vec::new();
        for [option, value] in options {
            attributes.push((option.to_ascii_lowercase(), self.resolve(value)?));
        }
        self.advance();
        if self.accept("=>") {
            attributes.extend(self.attributes()?);
        }
        let mut distance_name = None;
        for attribute in attributes {
            if !matches!(&attribute.0[..], b"as" | b"yield_distance_as") {
                check_search_hint(&attribute, field.map(|it| it.1))?;
            } else if distance_name.replace(attribute.1).is_some() {
                return Err(SearchError::new(
                    "Distance field was specified twice for vector query",
                ));
            }
        }
        let distance_name = distance_name.unwrap_or_else(|| [b"__", &name[..], b"_score"].concat());
        self.add_distance_name(distance_name)?;
        Ok(vector.map(|(field, vector)| NearestNeighbours { count: count as usize, field, vector }))
    }

    pub(super) fn apply_to_vector_range(
        &mut self,
        attribute: Attribute,
        clause: &mut Clause,
    ) -> Result<(), SearchError> {
        match (&attribute.0[..], &mut clause.kind) {
            (b"yield_distance_as", ClauseKind::VectorRange { yields, .. }) => {
                *yields = Some(self.distance_names.len());
                self.add_distance_name(attribute.1)
            }
            (b"yield_distance_as", ClauseKind::Nothing) => self.add_distance_name(attribute.1),
            (b"epsilon", ClauseKind::VectorRange { field, .. }) => {
                check_search_hint(&attribute, Some(&self.definition.fields[*field]))
            }
            (b"epsilon", ClauseKind::Nothing) => Ok(()),
            (name, _) => Err(SearchError(format!("Invalid attribute {}", quoted(name)))),
        }
    }

    fn add_distance_name(&mut self, name: Vec<u8>) -> Result<(), SearchError> {
        let problem = if self.definition.field(&name).is_some() {
            "already exists in schema"
        } else if self.distance_names.contains(&name) {
            "specified more than once"
        } else if self.distance_names.len() == DISTANCE_NAMES_MAX {
            return Err(self.limit_error(DISTANCE_NAMES_MAX, "named distances"));
        } else {
            self.distance_names.push(name);
            return Ok(());
        };
        Err(SearchError(format!("Property `{}` {problem}", quoted(&name))))
    }
}

fn range(field: Option<(usize, &Field)>, low: RangeEnd, high: RangeEnd) -> ClauseKind {
    let Some((field, Field { kind: FieldKind::Numeric, .. })) = field else {
        return ClauseKind::Nothing;
    };
    // No number has the lowest or the highest key.
    let keys = key_of_number(low.0) + u64::from(low.1)..=key_of_number(high.0) - u64::from(high.1);
    ClauseKind::Range { field, keys }
}

/// These options trade recall for speed. An exact search needs none of them.
fn check_search_hint(hint: &Attribute, field: Option<&Field>) -> Result<(), SearchError> {
    let (name, value) = hint;
    let is_flat = matches!(field, Some(Field { kind: FieldKind::Vector(it), .. }) if !it.is_hnsw());
    let is_positive = parse_number(value).is_some_and(|it| it > 0.0);
    let is_valid = match &name[..] {
        b"ef_runtime" | b"epsilon" if !is_flat => is_positive,
        b"batch_size" => is_positive,
        b"hybrid_policy" => is_keyword(value, "BATCHES") || is_keyword(value, "ADHOC_BF"),
        _ => {
            return Err(SearchError::new(
                "Error parsing vector similarity parameters: Invalid option",
            ));
        }
    };
    if is_valid { Ok(()) } else { Err(invalid_value(hint)) }
}

fn vector_error(problem: &str) -> SearchError {
    SearchError(format!("Error parsing vector similarity query: {problem}"))
}
