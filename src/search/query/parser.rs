//! Parses the operators and the words of a query, by recursive descent.
//!
//! ```text
//!             dialect 2                     dialect 1
//! expression  sequence ( "|" sequence )…    union…
//! sequence    operand…
//! union                                     operand ( "|" operand )…
//! operand     ( "-" │ "~" ) operand         ( "-" │ "~" ) union…
//!             fields ":" operand            fields ":" union
//!             word                          word…
//!
//! query       ( "*" │ expression ) [ "=>" "[KNN …]" [ attributes ] ]
//! operand     also ( "(" expression ")" │ phrase │ pattern │ predicate ) [ attributes ]
//! attributes  "=>" "{" "$name" ":" value ";" … "}"
//! ```
//!
//! A clause of nothing but stop words is `None`, and its parent does without it.

use std::cell::Cell;
use std::sync::Arc;

use super::Query;
use super::clause::{Clause, ClauseKind, FieldSet};
use super::lexer::{TermToken, Token, syntax_error, tokenize, unescape};
use super::options::{Dialect, QueryOptions};
use super::pattern::TermPattern;
use super::proximity::Proximity;
use crate::arguments::{quoted, unsupported};
use crate::definition::{FieldKind, IndexDefinition};
use crate::error::SearchError;
use crate::number::parse_number;
use crate::text::{fold_case, for_each_word, stem};

/// Nested operators and parentheses. It bounds every recursion over clauses.
const DEPTH_MAX: usize = 128;

/// Bytes of a query, together with those of a parameter at each of its uses.
const QUERY_SIZE_MAX: usize = 16 << 20;

const PHRASE_SIZE_MAX: usize = 64 << 10;
const WORDS_MAX: usize = 65_536;
const FUZZY_EDITS_MAX: usize = 3;

/// `None` if the clause has only stop words.
pub(super) type Parsed = Result<Option<Clause>, SearchError>;

/// The name of an attribute in lower case, and its value.
pub(super) type Attribute = (Vec<u8>, Vec<u8>);

pub(super) struct Parser<'a> {
    pub(super) definition: &'a Arc<IndexDefinition>,
    pub(super) options: &'a QueryOptions<'a>,
    pub(super) distance_names: Vec<Vec<u8>>,
    text: &'a [u8],
    tokens: Vec<(usize, Token<'a>)>,
    position: usize,
    depth: usize,
    size: Cell<usize>,
    words: usize,
    /// The fields in which words are searched at this position.
    fields: FieldSet,
    /// Whether words are not stemmed at this position.
    is_verbatim: bool,
}

impl<'a> Parser<'a> {
    pub(super) fn new(
        definition: &'a Arc<IndexDefinition>,
        text: &'a [u8],
        options: &'a QueryOptions<'a>,
    ) -> Result<Parser<'a>, SearchError> {
        let mut parser = Parser {
            definition,
            options,
            distance_names: Vec::new(),
            text,
            tokens: Vec::new(),
            position: 0,
            depth: 0,
            size: Cell::new(0),
            words: 0,
            fields: None,
            is_verbatim: options.is_verbatim,
        };
        parser.count_size(text.len())?;
        parser.tokens = tokenize(text, options.dialect)?;
        Ok(parser)
    }

    pub(super) fn query(mut self) -> Result<Query, SearchError> {
        let filter = if self.accept_star() {
            Some(ClauseKind::All.into())
        } else if self.peek() == Token::End {
            None
        } else {
            self.expression()?
        };
        let mut filter = filter.unwrap_or(ClauseKind::Nothing.into());
        let mut knn = None;
        if self.is_at_knn() {
            self.advance();
            knn = self.nearest_neighbours()?;
            if knn.is_none() {
                filter = ClauseKind::Nothing.into();
            }
        }
        if self.peek() != Token::End {
            return Err(self.unexpected());
        }
        Ok(Query {
            definition: self.definition.clone(),
            filter,
            knn,
            distance_names: self.distance_names,
            scorer: self.options.scorer,
            has_words: self.words > 0,
            proximity: self.options.proximity,
        })
    }

    pub(super) fn peek(&self) -> Token<'a> {
        self.peek_at(0)
    }

    pub(super) fn peek_at(&self, ahead: usize) -> Token<'a> {
        self.tokens.get(self.position + ahead).map_or(Token::End, |it| it.1)
    }

    pub(super) fn advance(&mut self) {
        self.position += 1;
    }

    pub(super) fn accept(&mut self, symbol: &'static str) -> bool {
        let is_next = self.peek() == Token::Symbol(symbol);
        self.position += usize::from(is_next);
        is_next
    }

    pub(super) fn expect(&mut self, symbol: &'static str) -> Result<(), SearchError> {
        if self.accept(symbol) { Ok(()) } else { Err(self.unexpected()) }
    }

    fn offset(&self) -> usize {
        self.tokens.get(self.position).map_or(self.text.len(), |it| it.0)
    }

    /// The error for the next token, or for the last one if the query ends too early.
    pub(super) fn unexpected(&self) -> SearchError {
        let position = self.position.min(self.tokens.len().saturating_sub(2));
        let start = self.tokens[position].0;
        let end = self.tokens.get(position + 1).map_or(start, |it| it.0);
        syntax_error(start, self.text[start..end].trim_ascii_end())
    }

    pub(super) fn limit_error(&self, limit: usize, what: &str) -> SearchError {
        SearchError(format!("The query has more than {limit} {what} at offset {}", self.offset()))
    }

    pub(super) fn is_dialect_2(&self) -> bool {
        self.options.dialect == Dialect::Two
    }

    fn count_size(&self, size: usize) -> Result<(), SearchError> {
        self.size.set(self.size.get() + size);
        if self.size.get() > QUERY_SIZE_MAX {
            return Err(self.limit_error(QUERY_SIZE_MAX, "bytes"));
        }
        Ok(())
    }

    /// The value of a `$parameter`, or else `text` without its escapes.
    pub(super) fn resolve(&self, text: &[u8]) -> Result<Vec<u8>, SearchError> {
        let Some(name) = text.strip_prefix(b"$") else { return Ok(unescape(text)) };
        if !self.is_dialect_2() {
            return Err(self.unexpected());
        }
        let Some(value) = self.options.parameters.get(name) else {
            return Err(SearchError(format!("No such parameter `{}`", quoted(name))));
        };
        self.count_size(value.len())?;
        Ok(value.to_vec())
    }

    /// Takes a `*` in any number of parentheses.
    fn accept_star(&mut self) -> bool {
        let depth = (0..).take_while(|&ahead| self.peek_at(ahead) == Token::Symbol("(")).count();
        let is_star = self.peek_at(depth) == Token::Symbol("*")
            && (1..=depth).all(|ahead| self.peek_at(depth + ahead) == Token::Symbol(")"));
        if is_star {
            self.position += 2 * depth + 1;
        }
        is_star
    }

    fn is_at_knn(&self) -> bool {
        self.is_dialect_2()
            && matches!((self.peek(), self.peek_at(1)), (Token::Symbol("=>"), Token::Bracketed(_)))
    }

    fn expression(&mut self) -> Parsed {
        match self.options.dialect {
            Dialect::One => self.sequence(|parser| parser.union(Parser::operand), |_| false),
            Dialect::Two => self.union(|parser| parser.sequence(Parser::operand, |_| false)),
        }
    }

    fn union(&mut self, part: fn(&mut Self) -> Parsed) -> Parsed {
        let mut parts = Vec::from_iter(part(self)?);
        while self.accept("|") {
            parts.extend(part(self)?);
        }
        Ok(join(parts, ClauseKind::Or))
    }

    fn sequence(&mut self, part: fn(&mut Self) -> Parsed, is_end: fn(Token<'_>) -> bool) -> Parsed {
        let mut parts = Vec::new();
        loop {
            parts.extend(part(self)?);
            match self.peek() {
                Token::End | Token::Symbol(")" | "|" | "=>") => break,
                token if is_end(token) => break,
                _ => {}
            }
        }
        Ok(join(parts, intersection))
    }

    fn operand(&mut self) -> Parsed {
        if self.depth == DEPTH_MAX {
            return Err(self.limit_error(DEPTH_MAX, "levels"));
        }
        self.depth += 1;
        let mut clause = self.bare_operand()?;
        self.depth -= 1;
        while !self.is_at_knn() && self.accept("=>") {
            for attribute in self.attributes()? {
                if let Some(clause) = &mut clause {
                    self.apply(attribute, clause)?;
                }
            }
        }
        Ok(clause)
    }

    fn bare_operand(&mut self) -> Parsed {
        match self.peek() {
            Token::Symbol("-") => self.unary(ClauseKind::Not, |it| {
                matches!(it, Token::Symbol("-" | "~") | Token::Quoted(_))
            }),
            Token::Symbol("~") => self.unary(ClauseKind::Optional, |it| {
                matches!(it, Token::Symbol("~") | Token::Quoted(_))
            }),
            Token::Symbol("(") => {
                self.advance();
                let clause = self.expression()?;
                self.expect(")").map(|()| clause)
            }
            Token::Field(name) => self.field_clause(&unescape(name)),
            Token::Quoted(text) => self.phrase(text),
            Token::Term(_) if self.is_at_ismissing() => self.ismissing().map(Some),
            Token::Term(_) if !self.is_dialect_2() => {
                let mut words = Vec::new();
                while let Token::Term(_) = self.peek() {
                    words.extend(self.word()?);
                }
                Ok(join(words, intersection))
            }
            _ => self.word(),
        }
    }

    /// As in Redis, the words after `-` and `~` are not stemmed. In dialect 1, the operator
    /// reaches up to a token for which `is_end` holds.
    fn unary(
        &mut self,
        kind: fn(Box<Clause>) -> ClauseKind,
        is_end: fn(Token<'_>) -> bool,
    ) -> Parsed {
        self.advance();
        let was_verbatim = std::mem::replace(&mut self.is_verbatim, true);
        let part = match self.options.dialect {
            Dialect::One => self.sequence(|parser| parser.union(Parser::operand), is_end),
            Dialect::Two => self.operand(),
        };
        self.is_verbatim = was_verbatim;
        Ok(part?.map(|part| kind(Box::new(part)).into()))
    }

    fn field_clause(&mut self, name: &[u8]) -> Parsed {
        if self.fields.is_some() && self.is_dialect_2() {
            return Err(self.unexpected());
        }
        self.advance();
        if let Some(kind) = self.predicate(name)? {
            return Ok(Some(kind.into()));
        }
        let mut fields = Vec::from_iter(self.text_field(name));
        while self.accept("|") {
            let Token::Term(name) = self.peek() else { return Err(self.unexpected()) };
            fields.extend(self.text_field(&unescape(name.text)));
            self.advance();
        }
        self.expect(":")?;
        fields.retain(|field| {
            self.fields.as_ref().is_none_or(|outer| outer.binary_search(field).is_ok())
        });
        fields.sort_unstable();
        fields.dedup();
        let outer = self.fields.replace(fields.into());
        let clause = if self.is_dialect_2() { self.operand() } else { self.union(Parser::operand) };
        self.fields = outer;
        clause
    }

    fn text_field(&self, name: &[u8]) -> Option<u16> {
        let (position, field) = self.searchable_field(name)?;
        matches!(field.kind, FieldKind::Text { .. }).then_some(position as u16)
    }

    /// Takes a term or a wildcard pattern.
    pub(super) fn pattern(&mut self) -> Result<TermPattern, SearchError> {
        let pattern = match self.peek() {
            Token::Wildcard(text @ [b'$', ..]) => TermPattern::Wildcard(self.resolve(text)?),
            Token::Wildcard(text) => TermPattern::Wildcard(text.to_vec()),
            Token::Term(TermToken { text, has_star_before, has_star_after }) => {
                let text = self.resolve(text)?;
                match (has_star_before, has_star_after) {
                    (false, false) => TermPattern::Exact(text),
                    (false, true) => TermPattern::Prefix(text),
                    (true, false) => TermPattern::Suffix(text),
                    (true, true) => TermPattern::Infix(text),
                }
            }
            _ => return Err(self.unexpected()),
        };
        self.advance();
        Ok(pattern)
    }

    fn word(&mut self) -> Parsed {
        let edits = (0..FUZZY_EDITS_MAX).take_while(|_| self.accept("%")).count();
        let mut pattern = match self.pattern()? {
            pattern if edits == 0 => pattern,
            TermPattern::Exact(word) => TermPattern::Fuzzy(word, edits),
            _ => return Err(self.unexpected()),
        };
        (0..edits).try_for_each(|_| self.expect("%"))?;
        fold_case(pattern.text_mut());
        let stem = match &pattern {
            TermPattern::Exact(word) if self.definition.is_stop_word(word) => return Ok(None),
            TermPattern::Exact(word) if word.is_empty() => return self.empty_text(),
            TermPattern::Exact(word) if !self.is_verbatim => {
                Some(stem(word).unwrap_or_else(|| word.clone()))
            }
            _ => None,
        };
        self.words_clause(pattern, stem).map(Some)
    }

    fn words_clause(
        &mut self,
        pattern: TermPattern,
        stem: Option<Vec<u8>>,
    ) -> Result<Clause, SearchError> {
        if self.words == WORDS_MAX {
            return Err(self.limit_error(WORDS_MAX, "words"));
        }
        self.words += 1;
        Ok(ClauseKind::Words { pattern, stem, fields: self.fields.clone() }.into())
    }

    fn phrase(&mut self, text: &[u8]) -> Parsed {
        if text.len() > PHRASE_SIZE_MAX {
            return Err(self.limit_error(PHRASE_SIZE_MAX, "bytes in a phrase"));
        }
        if text.is_empty() && !self.is_dialect_2() {
            return Err(self.unexpected());
        }
        self.advance();
        if text.is_empty() {
            return self.empty_text();
        }
        let mut words = Vec::new();
        for_each_word(text, |word| words.push(word.to_vec()));
        words.retain(|word| !self.definition.is_stop_word(word));
        let parts = words.into_iter().map(|it| self.words_clause(TermPattern::Exact(it), None));
        let parts = parts.collect::<Result<_, _>>()?;
        let phrase = join(parts, |parts| ClauseKind::And { parts, proximity: Proximity::PHRASE });
        // Dropping a phrase would widen the filter that it is part of.
        Ok(phrase.or(Some(ClauseKind::Nothing.into())))
    }

    fn empty_text(&mut self) -> Parsed {
        let indexes_empty = |&field: &u16| self.definition.fields[usize::from(field)].indexes_empty;
        match self.fields.as_deref() {
            Some(fields @ [_, ..]) if !fields.iter().any(indexes_empty) => Err(needs_indexempty()),
            _ => self.words_clause(TermPattern::Exact(Vec::new()), None).map(Some),
        }
    }

    /// Takes a list in braces.
    pub(super) fn attributes(&mut self) -> Result<Vec<Attribute>, SearchError> {
        self.expect("{")?;
        let mut attributes = Vec::new();
        while let Token::Term(TermToken { text: [b'$', name @ ..], .. }) = self.peek() {
            self.advance();
            self.expect(":")?;
            let Token::Term(value) = self.peek() else { return Err(self.unexpected()) };
            attributes.push((name.to_ascii_lowercase(), self.resolve(value.text)?));
            self.advance();
            if !self.accept(";") {
                break;
            }
        }
        self.expect("}").map(|()| attributes)
    }

    fn apply(&mut self, attribute: Attribute, clause: &mut Clause) -> Result<(), SearchError> {
        let (name, value) = (&attribute.0[..], &attribute.1[..]);
        let invalid = || invalid_value(&attribute);
        let number = || parse_number(value).filter(|it| it.is_finite()).ok_or_else(invalid);
        let mut unused = Proximity::default();
        let proximity = match &mut clause.kind {
            ClauseKind::And { proximity, .. } => proximity,
            _ => &mut unused,
        };
        match name {
            b"weight" if number()? >= 0.0 => clause.weight = number()?,
            b"slop" if number()? == -1.0 => proximity.slop = None,
            b"slop" if number()? >= 0.0 => proximity.slop = Some(number()? as usize),
            b"inorder" => proximity.is_in_order = Some(parse_flag(value).ok_or_else(invalid)?),
            b"phonetic" if parse_flag(value) == Some(false) => {}
            b"phonetic" => return Err(unsupported("$phonetic")),
            b"weight" | b"slop" => return Err(invalid()),
            _ => return self.apply_to_vector_range(attribute, clause),
        }
        Ok(())
    }
}

/// One part stands for itself.
fn join(mut parts: Vec<Clause>, kind: fn(Vec<Clause>) -> ClauseKind) -> Option<Clause> {
    if parts.len() > 1 { Some(kind(parts).into()) } else { parts.pop() }
}

fn intersection(parts: Vec<Clause>) -> ClauseKind {
    ClauseKind::And { parts, proximity: Proximity::default() }
}

fn parse_flag(text: &[u8]) -> Option<bool> {
    match &text.to_ascii_lowercase()[..] {
        b"true" | b"1" => Some(true),
        b"false" | b"0" => Some(false),
        _ => None,
    }
}

pub(super) fn invalid_value((name, value): &Attribute) -> SearchError {
    SearchError(format!("Invalid value ({}) for `{}`", quoted(value), quoted(name)))
}

pub(super) fn needs_indexempty() -> SearchError {
    SearchError::new(
        "Use `INDEXEMPTY` in field creation in order to index and query for empty strings",
    )
}
