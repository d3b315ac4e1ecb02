//! Splits a query into tokens. Punctuation without a meaning separates them, like white space.

use super::options::Dialect;
use crate::arguments::quoted;
use crate::error::SearchError;
use crate::text::is_word_byte;

const TOKENS_MAX: usize = 250_000;

/// Longer ones come first.
const SYMBOLS: [&str; 19] = [
    "=>", "==", "!=", "<=", ">=", "<", ">", "(", ")", "{", "}", "]", "|", "-", "~", ":", ";", "%",
    "*",
];

/// Texts still have their escapes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Token<'a> {
    Term(TermToken<'a>),
    /// `@name`.
    Field(&'a [u8]),
    /// What is between quotes.
    Quoted(&'a [u8]),
    /// What is between `w'` and `'`.
    Wildcard(&'a [u8]),
    /// What is between `[` and `]`.
    Bracketed(&'a [u8]),
    Symbol(&'static str),
    End,
}

/// A word, a number or a `$parameter`, with the stars around it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TermToken<'a> {
    pub(super) text: &'a [u8],
    pub(super) has_star_before: bool,
    pub(super) has_star_after: bool,
}

/// The tokens with their offsets. The last is [`Token::End`].
pub(super) fn tokenize(
    query: &[u8],
    dialect: Dialect,
) -> Result<Vec<(usize, Token<'_>)>, SearchError> {
    let (mut tokens, mut offset) = (Vec::<(usize, Token<'_>)>::new(), 0);
    while offset < query.len() {
        let follows_word = query[..offset].last().is_some_and(|&byte| is_word_byte(byte));
        let follows_field = matches!(tokens.last(), Some((_, Token::Field(_))));
        let Some((token, size)) = first_token(&query[offset..], dialect, follows_word) else {
            offset += 1;
            continue;
        };
        match token {
            Token::Symbol("==" | "!=" | "<=" | ">=" | "<" | ">") if !follows_field => {}
            Token::End => return Err(syntax_error(offset, &query[offset..])),
            _ if tokens.len() == TOKENS_MAX => {
                return Err(SearchError(format!(
                    "The query has more than {TOKENS_MAX} tokens at offset {offset}"
                )));
            }
            _ => tokens.push((offset, token)),
        }
        offset += size;
    }
    tokens.push((offset, Token::End));
    Ok(tokens)
}

/// The token that starts `text`, and its size. [`Token::End`] stands for one that is not closed.
fn first_token(text: &[u8], dialect: Dialect, follows_word: bool) -> Option<(Token<'_>, usize)> {
    let enclosed = |start: usize, close| {
        let size = unescaped_position(&text[start..], close)?;
        Some((&text[start..start + size], start + size + 1))
    };
    let unclosed = (Token::End, 0);
    let has_single_quotes = dialect == Dialect::Two && !follows_word;
    match text {
        [b'"', ..] => Some(enclosed(1, b'"').map_or(unclosed, |it| (Token::Quoted(it.0), it.1))),
        [b'[', ..] => Some(enclosed(1, b']').map_or(unclosed, |it| (Token::Bracketed(it.0), it.1))),
        [b'w', b'\'', ..]
            if has_single_quotes && let Some((pattern, size)) = enclosed(2, b'\'') =>
        {
            Some((Token::Wildcard(pattern), size))
        }
        [b'\'', ..] if has_single_quotes => {
            enclosed(1, b'\'').map(|it| (Token::Quoted(it.0), it.1))
        }
        [b'@', name @ ..] => {
            let size = word_size(name);
            (size > 0).then(|| (Token::Field(&name[..size]), 1 + size))
        }
        _ => first_term(text).or_else(|| {
            let symbol = SYMBOLS.into_iter().find(|it| text.starts_with(it.as_bytes()))?;
            Some((Token::Symbol(symbol), symbol.len()))
        }),
    }
}

fn first_term(text: &[u8]) -> Option<(Token<'_>, usize)> {
    let has_star_before = text.starts_with(b"*");
    let rest = &text[usize::from(has_star_before)..];
    let size = match rest {
        [b'$', name @ ..] if word_size(name) > 0 => 1 + word_size(name),
        _ => word_size(rest).max(number_size(rest)),
    };
    let has_star_after = rest.get(size) == Some(&b'*');
    let term = TermToken { text: &rest[..size], has_star_before, has_star_after };
    let stars = usize::from(has_star_before) + usize::from(has_star_after);
    (size > 0).then_some((Token::Term(term), size + stars))
}

fn word_size(text: &[u8]) -> usize {
    let mut size = 0;
    loop {
        size += match text[size..] {
            [b'\\', _, ..] => 2,
            [byte, ..] if is_word_byte(byte) => 1,
            _ => return size,
        };
    }
}

/// Of `-1.5e-3`, in which only the first digits are required.
fn number_size(text: &[u8]) -> usize {
    // The end of the digits that follow one of `prefixes` at `start`.
    let digits_after = |start: usize, prefixes: &[&str]| {
        prefixes.iter().find_map(|prefix| {
            let rest = text[start..].strip_prefix(prefix.as_bytes())?;
            let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
            (digits > 0).then_some(start + prefix.len() + digits)
        })
    };
    let Some(end) = digits_after(0, &["", "-"]) else { return 0 };
    let end = digits_after(end, &["."]).unwrap_or(end);
    digits_after(end, &["e", "E", "e-", "E-"]).unwrap_or(end)
}

fn unescaped_position(text: &[u8], wanted: u8) -> Option<usize> {
    let mut position = 0;
    while *text.get(position)? != wanted {
        position += if text[position] == b'\\' { 2 } else { 1 };
    }
    Some(position)
}

/// Removes each backslash that precedes punctuation or white space.
pub(super) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [b'\\', byte, rest @ ..] if byte.is_ascii() && !byte.is_ascii_alphanumeric() => {
                (byte, rest)
            }
            [byte, rest @ ..] => (byte, rest),
            [] => return plain,
        };
        plain.push(*byte);
        text = rest;
    }
}

pub(super) fn syntax_error(offset: usize, near: &[u8]) -> SearchError {
    SearchError(format!("Syntax error at offset {offset} near {}", quoted(near)))
}
