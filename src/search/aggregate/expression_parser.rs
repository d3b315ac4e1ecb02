//! The parser of expressions, by precedence climbing.
//!
//! The precedence is that of Redis 8. From loose to tight:
//!
//! ```text
//! ||
//! &&
//! !
//! == != < <= > >=      (no chains)
//! + -
//! * / %
//! a sign
//! ^                    (from right to left)
//! the sign of a number
//! ```

use super::expression::{Expression, Operator};
use super::function::Function;
use super::value::Value;
use crate::arguments::quoted;
use crate::error::SearchError;

const DEPTH_MAX: usize = 128;

// The levels of precedence.
const OR: u8 = 0;
const AND: u8 = 1;
const COMPARISON: u8 = 2;
const SUM: u8 = 3;
const PRODUCT: u8 = 4;
const POWER: u8 = 5;
const OPERAND: u8 = 6;

/// Each comes before any that is a prefix of it.
const OPERATORS: [(&str, Operator, u8); 14] = [
    ("&&", Operator::And, AND),
    ("||", Operator::Or, OR),
    ("==", Operator::Equal, COMPARISON),
    ("!=", Operator::NotEqual, COMPARISON),
    ("<=", Operator::LessOrEqual, COMPARISON),
    ("<", Operator::Less, COMPARISON),
    (">=", Operator::GreaterOrEqual, COMPARISON),
    (">", Operator::Greater, COMPARISON),
    ("+", Operator::Add, SUM),
    ("-", Operator::Subtract, SUM),
    ("*", Operator::Multiply, PRODUCT),
    ("/", Operator::Divide, PRODUCT),
    ("%", Operator::Remainder, PRODUCT),
    ("^", Operator::Power, POWER),
];

/// Gives the slot of a property, by its name.
type SlotFinder<'a> = &'a mut dyn FnMut(&[u8]) -> Result<usize, SearchError>;

pub(super) fn parse_expression(
    text: &[u8],
    slot_of: SlotFinder<'_>,
) -> Result<Expression, SearchError> {
    let mut parser = ExpressionParser { text, at: 0, depth: 0, slot_of };
    let expression = parser.chain(OR)?;
    if parser.peek().is_some() { Err(parser.syntax_error()) } else { Ok(expression) }
}

struct ExpressionParser<'a, 'f> {
    text: &'a [u8],
    at: usize,
    depth: usize,
    slot_of: SlotFinder<'f>,
}

impl<'a> ExpressionParser<'a, '_> {
    /// Operands, joined by the operators of `level` and tighter ones.
    fn chain(&mut self, level: u8) -> Result<Expression, SearchError> {
        if self.depth == DEPTH_MAX {
            let at = self.at;
            return Err(SearchError(format!("The expression is nested too deeply at offset {at}")));
        }
        self.depth += 1;
        let first = self.operand()?;
        let mut rest = Vec::new();
        let mut previous_level = OPERAND;
        while let Some((spelling, operator, its_level)) = self.peek_operator()
            && its_level >= level
        {
            if its_level == COMPARISON && previous_level == COMPARISON {
                return Err(self.syntax_error());
            }
            self.at += spelling.len();
            rest.push((operator, self.chain(POWER.min(its_level + 1))?));
            previous_level = its_level;
        }
        self.depth -= 1;
        Ok(if rest.is_empty() { first } else { Expression::Chain(Box::new(first), rest) })
    }

    fn operand(&mut self) -> Result<Expression, SearchError> {
        if self.take(b'!') {
            Ok(Expression::Not(Box::new(self.chain(COMPARISON)?)))
        } else if self.take(b'-') {
            self.signed(-1.0)
        } else if self.take(b'+') {
            self.signed(1.0)
        } else if self.take(b'(') {
            let inner = self.chain(OR)?;
            self.expect(b')')?;
            Ok(inner)
        } else if self.take(b'@') {
            let name = self.unescape_while(is_name_byte);
            if name.is_empty() {
                return Err(self.syntax_error());
            }
            Ok(Expression::Property { slot: (self.slot_of)(&name)?, name })
        } else {
            match self.peek() {
                Some(quote @ (b'"' | b'\'')) => {
                    self.at += 1;
                    let text = self.unescape_while(|byte| byte != quote);
                    self.expect(quote)?;
                    Ok(Expression::Literal(Value::Text(text)))
                }
                Some(b'0'..=b'9' | b'.') => self.number(),
                Some(b'a'..=b'z' | b'A'..=b'Z') => self.symbol(),
                _ => Err(self.syntax_error()),
            }
        }
    }

    fn signed(&mut self, sign: f64) -> Result<Expression, SearchError> {
        let is_number = matches!(self.rest(), [b'0'..=b'9' | b'.', ..] | [b'i', b'n', b'f', ..]);
        let operand = self.chain(if is_number { OPERAND } else { POWER })?;
        let sign = Expression::Literal(Value::Number(sign));
        Ok(Expression::Chain(Box::new(sign), vec![(Operator::Multiply, operand)]))
    }

    fn number(&mut self) -> Result<Expression, SearchError> {
        let start = self.at;
        self.take_while(|byte| byte.is_ascii_digit() || byte == b'.');
        if let [b'e' | b'E', rest @ ..] = self.rest() {
            self.at += 1 + usize::from(matches!(rest, [b'+' | b'-', ..]));
            self.take_while(|byte| byte.is_ascii_digit());
        }
        let number = str::from_utf8(&self.text[start..self.at]).ok().and_then(|it| it.parse().ok());
        number.map(|number| Expression::Literal(Value::Number(number))).ok_or_else(|| {
            self.at = start;
            self.syntax_error()
        })
    }

    /// A constant or a call.
    fn symbol(&mut self) -> Result<Expression, SearchError> {
        let name = self.take_while(is_name_byte);
        if !self.take(b'(') {
            return match name {
                b"NULL" => Ok(Expression::Literal(Value::Null)),
                b"inf" => Ok(Expression::Literal(Value::Number(f64::INFINITY))),
                _ => Err(SearchError(format!("Unknown symbol '{}'", quoted(name)))),
            };
        }
        let mut args = Vec::new();
        while !self.take(b')') {
            if !args.is_empty() {
                self.expect(b',')?;
            }
            args.push(self.chain(OR)?);
        }
        match &args[..] {
            [Expression::Property { slot, .. }] if name.eq_ignore_ascii_case(b"exists") => {
                Ok(Expression::Exists(*slot))
            }
            _ => Ok(Expression::Call(Function::find(name, args.len())?, args)),
        }
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.at..]
    }

    /// Skips white space.
    fn peek(&mut self) -> Option<u8> {
        self.take_while(|byte| byte.is_ascii_whitespace());
        self.rest().first().copied()
    }

    fn peek_operator(&mut self) -> Option<(&'static str, Operator, u8)> {
        self.peek()?;
        OPERATORS.into_iter().find(|(spelling, ..)| self.rest().starts_with(spelling.as_bytes()))
    }

    fn take(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn expect(&mut self, byte: u8) -> Result<(), SearchError> {
        if self.take(byte) { Ok(()) } else { Err(self.syntax_error()) }
    }

    fn take_while(&mut self, belongs: impl Fn(u8) -> bool) -> &'a [u8] {
        let rest = self.rest();
        let len = rest.iter().take_while(|&&byte| belongs(byte)).count();
        self.at += len;
        &rest[..len]
    }

    /// A backslash escapes punctuation and white space. Before anything else it is itself.
    fn unescape_while(&mut self, belongs: impl Fn(u8) -> bool) -> Vec<u8> {
        let mut text = Vec::new();
        loop {
            let (byte, len) = match *self.rest() {
                [b'\\', byte, ..] if byte.is_ascii_punctuation() || byte.is_ascii_whitespace() => {
                    (byte, 2)
                }
                [byte, ..] if belongs(byte) => (byte, 1),
                _ => return text,
            };
            text.push(byte);
            self.at += len;
        }
    }

    fn syntax_error(&self) -> SearchError {
        SearchError(format!("Syntax error at offset {} near '{}'", self.at, quoted(self.rest())))
    }
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}
