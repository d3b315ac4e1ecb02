//! Errors thrown into scripts, in the form that Lua's standard library would throw them.
//!
//! `mlua` carries our errors through Lua as opaque objects. Scripts never see those: every place
//! that catches errors for a script converts the object to the string or table that it represents
//! (`error_report.rs`).

use std::cell::RefCell;
use std::fmt;

use mlua::{Lua, Value};

/// An error raised by Rust code, while it propagates through Lua.
///
/// The object that carries it lives until it is collected, and the collector does not know its
/// size. So catching the error takes out what a script has supplied.
#[derive(Clone, Debug)]
pub(crate) enum ScriptError {
    /// A string.
    Text(RefCell<Vec<u8>>),
    /// A table whose field `err` is an error reply's text.
    Reply(ScriptReplyError),
    /// A value that a script function threw while Rust code was calling it.
    Value(RefCell<Value>),
    /// The run was aborted. Scripts cannot catch this.
    Aborted,
}

/// An error reply as scripts see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScriptReplyError {
    /// Code and text.
    pub(crate) text: Vec<u8>,
    /// Whether it came from a command, which has already counted it in the error statistics.
    pub(crate) is_counted: bool,
}

/// The error that ended a script.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScriptFailure {
    /// Code and text.
    pub(crate) text: Vec<u8>,
    /// Where it came from: the chunk's name and the line.
    pub(crate) location: Option<(String, i64)>,
}

impl fmt::Display for ScriptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ScriptError::Text(text) => f.write_str(&String::from_utf8_lossy(&text.borrow())),
            ScriptError::Reply(error) => f.write_str(&String::from_utf8_lossy(&error.text)),
            ScriptError::Value(value) => write!(f, "{:?}", value.borrow()),
            ScriptError::Aborted => f.write_str("the script was aborted"),
        }
    }
}

impl std::error::Error for ScriptError {}

impl From<ScriptError> for mlua::Error {
    fn from(error: ScriptError) -> mlua::Error {
        mlua::Error::external(error)
    }
}

/// The Lua stack level of the current function's caller.
pub(crate) const CALLER: usize = 1;

/// How far up the stack an error's position is sought. Each of millions of tail calls is a level.
pub(crate) const LEVELS_SEARCHED: usize = 1000;

/// `chunk:line: ` for the function at `level`, or nothing if it has no line information.
fn position(lua: &Lua, level: usize) -> Vec<u8> {
    let location = lua.inspect_stack(level, |frame| {
        let line = frame.current_line().filter(|&line| line > 0)?;
        let source = frame.source();
        Some(format!("{}:{line}: ", source.short_src.as_deref().unwrap_or("?")))
    });
    location.flatten().unwrap_or_default().into_bytes()
}

/// A string error prefixed with the caller's position.
#[cold]
pub(crate) fn lua_error(lua: &Lua, text: impl AsRef<[u8]>) -> mlua::Error {
    error_at(lua, CALLER, text)
}

/// A string error prefixed with the position of the function at `level`.
#[cold]
pub(crate) fn error_at(lua: &Lua, level: usize, text: impl AsRef<[u8]>) -> mlua::Error {
    let mut message = position(lua, level);
    message.extend_from_slice(text.as_ref());
    ScriptError::Text(message.into()).into()
}

/// The chunk name of `prelude.lua`.
pub(crate) const PRELUDE: &str = "=prelude";

/// A string error prefixed with the position of the nearest caller outside `prelude.lua`, whose
/// functions pose as part of Lua's library.
#[cold]
pub(crate) fn error_outside_prelude(lua: &Lua, text: impl AsRef<[u8]>) -> mlua::Error {
    let is_inside = |level: usize| {
        let is_prelude =
            |source: Option<&str>| source == Some(PRELUDE) || source == Some("=(tail call)");
        lua.inspect_stack(level, |frame| is_prelude(frame.source().source.as_deref())) == Some(true)
    };
    let level = (CALLER..LEVELS_SEARCHED).find(|&level| !is_inside(level)).unwrap_or(CALLER);
    error_at(lua, level, text)
}

/// An error about argument `number` (from 1) of the current function.
#[cold]
pub(crate) fn argument_error(lua: &Lua, number: usize, text: impl fmt::Display) -> mlua::Error {
    argument_error_at(lua, 0, number, text)
}

/// An error about an argument of the function at `level`.
#[cold]
pub(crate) fn argument_error_at(
    lua: &Lua,
    level: usize,
    number: usize,
    text: impl fmt::Display,
) -> mlua::Error {
    let (name, is_method) = lua
        .inspect_stack(level, |frame| {
            let names = frame.names();
            let is_method = names.name_what == Some("method");
            (names.name.map(|name| name.into_owned()), is_method)
        })
        .unwrap_or_default();
    let name = name.unwrap_or_else(|| "?".to_owned());
    let text = match number as i64 - i64::from(is_method) {
        0 if is_method => format!("calling '{name}' on bad self ({text})"),
        number => format!("bad argument #{number} to '{name}' ({text})"),
    };
    error_at(lua, level + 1, text)
}

/// An error table with the field `err`, holding `text` prefixed with `ERR`.
#[cold]
pub(crate) fn reply_error(text: &str) -> mlua::Error {
    let text = format!("ERR {text}").into_bytes();
    ScriptError::Reply(ScriptReplyError { text, is_counted: false }).into()
}
