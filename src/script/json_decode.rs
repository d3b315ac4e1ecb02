//! JSON decoder that builds values directly on the Lua stack. Nested tables are tracked there too,
//! so it does not recurse on the native stack.
#![allow(unsafe_code)]

use std::borrow::Cow;
use std::ffi::c_int;
use std::ptr;

use mlua::ffi::{self, lua_State};
use mlua::{Lua, Value};

use super::error::{ScriptError, lua_error};
use super::json::JsonSettings;
use super::number::strtod;
use super::run::{NO_MEMORY, RunContext};
use super::stack::push_string;

/// Hard limit on nesting depth, whatever a script configures, because the Lua stack is finite.
const DEPTH_MAX: usize = 3900;

/// A JSON token.
#[derive(Debug)]
enum JsonToken<'a> {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    String(Cow<'a, [u8]>),
    Number(f64),
    Boolean(bool),
    Null,
    Colon,
    Comma,
    End,
    /// Invalid input, with a description.
    Error(&'static str),
}

impl JsonToken<'_> {
    /// The token's name in errors.
    fn name(&self) -> &'static str {
        match self {
            JsonToken::ObjectBegin => "T_OBJ_BEGIN",
            JsonToken::ObjectEnd => "T_OBJ_END",
            JsonToken::ArrayBegin => "T_ARR_BEGIN",
            JsonToken::ArrayEnd => "T_ARR_END",
            JsonToken::String(_) => "T_STRING",
            JsonToken::Number(_) => "T_NUMBER",
            JsonToken::Boolean(_) => "T_BOOLEAN",
            JsonToken::Null => "T_NULL",
            JsonToken::Colon => "T_COLON",
            JsonToken::Comma => "T_COMMA",
            JsonToken::End => "T_END",
            JsonToken::Error(what) => what,
        }
    }
}

struct JsonLexer<'a> {
    text: &'a [u8],
    /// Offset of the next byte to read.
    at: usize,
    /// Offset of the last token, or of the error in it.
    token_at: usize,
    allows_invalid_numbers: bool,
}

impl<'a> JsonLexer<'a> {
    /// The byte at `at`, or zero past the end.
    fn byte(&self, at: usize) -> u8 {
        self.text.get(at).copied().unwrap_or(0)
    }

    fn next(&mut self) -> JsonToken<'a> {
        while matches!(self.byte(self.at), b' ' | b'\t' | b'\n' | b'\r') {
            self.at += 1;
        }
        self.token_at = self.at;
        let rest = self.text.get(self.at..).unwrap_or_default();
        let single = match self.byte(self.at) {
            b'{' => JsonToken::ObjectBegin,
            b'}' => JsonToken::ObjectEnd,
            b'[' => JsonToken::ArrayBegin,
            b']' => JsonToken::ArrayEnd,
            b',' => JsonToken::Comma,
            b':' => JsonToken::Colon,
            // A zero byte ends the text, as in C.
            0 => return JsonToken::End,
            b'"' => return self.string(),
            b'-' | b'0'..=b'9' => {
                if !self.allows_invalid_numbers && is_invalid_number(rest) {
                    return JsonToken::Error("invalid number");
                }
                return self.number(rest);
            }
            b'f' | b'i' | b'I' | b'n' | b'N' | b't' | b'+' => return self.keyword(rest),
            _ => return JsonToken::Error("invalid token"),
        };
        self.at += 1;
        single
    }

    fn keyword(&mut self, rest: &[u8]) -> JsonToken<'a> {
        for (word, token) in [
            ("true", JsonToken::Boolean(true)),
            ("false", JsonToken::Boolean(false)),
            ("null", JsonToken::Null),
        ] {
            if rest.starts_with(word.as_bytes()) {
                self.at += word.len();
                return token;
            }
        }
        if self.allows_invalid_numbers && is_invalid_number(rest) {
            return self.number(rest);
        }
        JsonToken::Error("invalid token")
    }

    fn number(&mut self, rest: &[u8]) -> JsonToken<'a> {
        let (number, taken) = strtod(rest);
        self.at += taken;
        if taken == 0 { JsonToken::Error("invalid number") } else { JsonToken::Number(number) }
    }

    fn string(&mut self) -> JsonToken<'a> {
        let begin = self.at + 1;
        let special = |from: usize| {
            let found = memchr::memchr3(b'"', b'\\', 0, &self.text[from..]);
            found.map_or(self.text.len(), |found| from + found)
        };
        let mut at = special(begin);
        let mut decoded = Cow::Borrowed(&self.text[begin..at]);
        loop {
            match self.byte(at) {
                b'"' => {
                    self.at = at + 1;
                    return JsonToken::String(decoded);
                }
                b'\\' => match escape(&self.text[at..]) {
                    Ok((bytes, taken)) => {
                        let next = special(at + taken);
                        let decoded = decoded.to_mut();
                        decoded.extend_from_slice(&bytes);
                        decoded.extend_from_slice(&self.text[at + taken..next]);
                        at = next;
                    }
                    Err(what) => {
                        self.token_at = at;
                        return JsonToken::Error(what);
                    }
                },
                _ => {
                    self.token_at = at;
                    return JsonToken::Error("unexpected end of string");
                }
            }
        }
    }
}

/// Whether the text starts with a number that `strtod` accepts but JSON does not.
fn is_invalid_number(text: &[u8]) -> bool {
    let text = match text {
        [b'+', ..] => return true,
        [b'-', rest @ ..] => rest,
        text => text,
    };
    let starts_with =
        |word: &[u8]| text.get(..3).is_some_and(|text| text.eq_ignore_ascii_case(word));
    match text {
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
        [..=b'9', ..] => false,
        _ => starts_with(b"inf") || starts_with(b"nan"),
    }
}

type UnescapedBytes = smallvec::SmallVec<u8, 4>;

/// Decodes the escape at the front of `text`. Returns its bytes and its length.
fn escape(text: &[u8]) -> Result<(UnescapedBytes, usize), &'static str> {
    let byte = match text.get(1) {
        Some(&byte @ (b'"' | b'\\' | b'/')) => byte,
        Some(b'b') => 0x08,
        Some(b't') => b'\t',
        Some(b'n') => b'\n',
        Some(b'f') => 0x0c,
        Some(b'r') => b'\r',
        Some(b'u') => return unicode(text).ok_or("invalid unicode escape code"),
        _ => return Err("invalid escape code"),
    };
    Ok((UnescapedBytes::from(&[byte]), 2))
}

/// `\uXXXX`, or a surrogate pair.
fn unicode(text: &[u8]) -> Option<(UnescapedBytes, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 4)?;
        let digit = |value: u32, &digit: &u8| Some(value << 4 | char::from(digit).to_digit(16)?);
        digits.iter().try_fold(0, digit)
    };
    let first = unit(2)?;
    let (code, taken) = match first {
        0xd800..0xdc00 => {
            let second = (text.get(6..8)? == b"\\u").then(|| unit(8)).flatten()?;
            let low = (0xdc00..0xe000).contains(&second).then_some(second & 0x3ff)?;
            (((first & 0x3ff) << 10 | low) + 0x10000, 12)
        }
        0xdc00..0xe000 => return None,
        code => (code, 6),
    };
    let mut buffer = [0; 4];
    let text = char::from_u32(code)?.encode_utf8(&mut buffer);
    Some((UnescapedBytes::from(text.as_bytes()), taken))
}

/// Where the value on top of the stack is to be stored.
#[derive(Clone, Copy)]
enum JsonTarget {
    /// At this index of the table below it.
    Index(c_int),
    /// Under the key below it, in the table below that.
    Key,
}

/// Why decoding failed.
#[derive(Clone, Copy)]
enum JsonDecodeError {
    /// Something else was expected at this byte.
    Unexpected { expected: &'static str, found: &'static str, at: usize },
    /// Nesting reached this depth at this byte.
    Depth { depth: usize, at: usize },
    /// Lua's memory limit is exceeded.
    Memory,
    /// The run was aborted.
    Aborted,
}

/// Decodes `text` to a Lua value.
pub(crate) fn decode(
    lua: &Lua,
    run: &RunContext,
    settings: &JsonSettings,
    text: &[u8],
) -> mlua::Result<Value> {
    if text.len() >= 2 && (text[0] == 0 || text[1] == 0) {
        return Err(lua_error(lua, "JSON parser does not support UTF-16 or UTF-32"));
    }
    let allows_invalid_numbers = settings.decode_invalid.get();
    let reader = JsonLexer { text, at: 0, token_at: 0, allows_invalid_numbers };
    let depth_max = (settings.decode_depth_max.get() as usize).min(DEPTH_MAX);
    let mut decoder = JsonDecoder { lua, run, reader, depth_max, open: Vec::new() };
    let mut done = Ok(());
    // SAFETY: Lua's memory limit is lifted and every key is valid for a table, so nothing can
    // throw.
    let value = unsafe { lua.exec_raw((), |state| done = decoder.decode(state))? };
    done.map(|()| value).map_err(|failure| match failure {
        JsonDecodeError::Unexpected { expected, found, at } => {
            lua_error(lua, format!("Expected {expected} but found {found} at character {at}"))
        }
        JsonDecodeError::Depth { depth, at } => {
            let text = format!("Found too many nested data structures ({depth}) at character {at}");
            lua_error(lua, text)
        }
        JsonDecodeError::Memory => mlua::Error::MemoryError(NO_MEMORY.to_owned()),
        JsonDecodeError::Aborted => ScriptError::Aborted.into(),
    })
}

struct JsonDecoder<'a> {
    lua: &'a Lua,
    run: &'a RunContext,
    reader: JsonLexer<'a>,
    depth_max: usize,
    /// The open tables that enclose the next value, outermost first. They are on the Lua stack.
    open: Vec<JsonTarget>,
}

impl<'a> JsonDecoder<'a> {
    fn unexpected(&self, expected: &'static str, found: &JsonToken<'_>) -> JsonDecodeError {
        JsonDecodeError::Unexpected { expected, found: found.name(), at: self.reader.token_at + 1 }
    }

    /// Pushes the decoded value.
    ///
    /// # Safety
    ///
    /// `state` is a valid Lua state with its memory limit lifted.
    unsafe fn decode(&mut self, state: *mut lua_State) -> Result<(), JsonDecodeError> {
        let mut token = self.reader.next();
        loop {
            self.run.step().map_err(|_| JsonDecodeError::Aborted)?;
            self.run.sample_memory(self.lua).map_err(|_| JsonDecodeError::Memory)?;
            // `token` begins a value.
            match token {
                JsonToken::String(text) => unsafe { push_string(state, &text) },
                JsonToken::Number(number) => unsafe { ffi::lua_pushnumber(state, number) },
                JsonToken::Boolean(flag) => unsafe { ffi::lua_pushboolean(state, flag.into()) },
                JsonToken::Null => unsafe { ffi::lua_pushlightuserdata(state, ptr::null_mut()) },
                JsonToken::ObjectBegin | JsonToken::ArrayBegin => {
                    let is_object = matches!(token, JsonToken::ObjectBegin);
                    if let Some(first) = unsafe { self.begin(state, is_object)? } {
                        token = first;
                        continue;
                    }
                }
                other => return Err(self.unexpected("value", &other)),
            }
            match unsafe { self.store_value(state)? } {
                Some(next) => token = next,
                None => return Ok(()),
            }
        }
    }

    /// Stores the top value in its enclosing table, and repeats that for each table that ends.
    /// Returns the first token of the next value, or `None` at the end of the text.
    unsafe fn store_value(
        &mut self,
        state: *mut lua_State,
    ) -> Result<Option<JsonToken<'a>>, JsonDecodeError> {
        loop {
            let is_object = match self.open.last_mut() {
                None => {
                    return match self.reader.next() {
                        JsonToken::End => Ok(None),
                        other => Err(self.unexpected("the end", &other)),
                    };
                }
                Some(JsonTarget::Index(index)) => {
                    unsafe { ffi::lua_rawseti(state, -2, (*index).into()) };
                    *index += 1;
                    false
                }
                Some(JsonTarget::Key) => {
                    unsafe { ffi::lua_rawset(state, -3) };
                    true
                }
            };
            match (self.reader.next(), is_object) {
                (JsonToken::ObjectEnd, true) | (JsonToken::ArrayEnd, false) => {
                    self.open.pop();
                }
                (JsonToken::Comma, true) => {
                    let key = self.reader.next();
                    unsafe { self.key(state, key)? };
                    return Ok(Some(self.reader.next()));
                }
                (JsonToken::Comma, false) => return Ok(Some(self.reader.next())),
                (other, true) => return Err(self.unexpected("comma or object end", &other)),
                (other, false) => return Err(self.unexpected("comma or array end", &other)),
            }
        }
    }

    /// Pushes a table and reads up to its first value; `None` if it is empty.
    unsafe fn begin(
        &mut self,
        state: *mut lua_State,
        is_object: bool,
    ) -> Result<Option<JsonToken<'a>>, JsonDecodeError> {
        let depth = self.open.len() + 1;
        if depth > self.depth_max || unsafe { ffi::lua_checkstack(state, 4) } == 0 {
            return Err(JsonDecodeError::Depth { depth, at: self.reader.at });
        }
        self.run.check_memory(self.lua).map_err(|_| JsonDecodeError::Memory)?;
        unsafe { ffi::lua_createtable(state, 0, 0) };
        match self.reader.next() {
            JsonToken::ObjectEnd if is_object => Ok(None),
            JsonToken::ArrayEnd if !is_object => Ok(None),
            key if is_object => {
                unsafe { self.key(state, key)? };
                self.open.push(JsonTarget::Key);
                Ok(Some(self.reader.next()))
            }
            first => {
                self.open.push(JsonTarget::Index(1));
                Ok(Some(first))
            }
        }
    }

    /// Pushes an object's key and reads the colon after it.
    unsafe fn key(
        &mut self,
        state: *mut lua_State,
        token: JsonToken<'_>,
    ) -> Result<(), JsonDecodeError> {
        let JsonToken::String(key) = token else {
            return Err(self.unexpected("object key string", &token));
        };
        unsafe { push_string(state, &key) };
        match self.reader.next() {
            JsonToken::Colon => Ok(()),
            other => Err(self.unexpected("colon", &other)),
        }
    }
}
