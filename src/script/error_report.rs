//! Error reporting: the values that scripts see for caught errors, and the replies that clients get
//! for uncaught ones.

use mlua::{IntoLuaMulti, Lua, MultiValue, Value};

use super::error::{LEVELS_SEARCHED, PRELUDE, ScriptError, ScriptFailure, ScriptReplyError};
use super::run::{AbortReason, NO_MEMORY, RunContext};

/// The error of a script that was killed, without its code.
pub(crate) const KILLED: &str = "Script killed by user with SCRIPT KILL...";

/// A traceback names about twenty functions, so only absurdly long names reach this size.
const TRACEBACK_MAX: usize = 64 << 10;

/// The cause of a caught error. `mlua` keeps a traceback for each outside Lua's memory, so this
/// also runs the collector when those add up.
pub(crate) fn without_traceback(
    lua: &Lua,
    run: &RunContext,
    error: &mlua::Error,
) -> mlua::Result<mlua::Error> {
    let mlua::Error::CallbackError { traceback, cause } = error else { return Ok(error.clone()) };
    run.tracebacks.set(run.tracebacks.get() + traceback.len());
    if run.tracebacks.get() > run.memory_max / 4 {
        run.tracebacks.set(0);
        lua.gc_collect()?;
    }
    if traceback.len() > TRACEBACK_MAX {
        return Err(run.abort(AbortReason::OutOfMemory));
    }
    Ok(mlua::Error::clone(cause))
}

/// An error reply as a table.
pub(crate) fn error_table(lua: &Lua, error: &ScriptReplyError) -> mlua::Result<Value> {
    let table = lua.create_table()?;
    table.raw_set("err", lua.create_string(until_nul(&error.text))?)?;
    if error.is_counted {
        table.raw_set("ignore_error_stats_update", true)?;
    }
    Ok(Value::Table(table))
}

/// The text up to its first zero byte, where a C string would end.
pub(crate) fn until_nul(text: &[u8]) -> &[u8] {
    memchr::memchr(0, text).map_or(text, |end| &text[..end])
}

/// Converts a caught error to the value that a script sees. An abort of the run is rethrown.
pub(crate) fn to_lua_value(lua: &Lua, run: &RunContext, value: Value) -> mlua::Result<Value> {
    if run.abort_reason().is_some() {
        return Err(ScriptError::Aborted.into());
    }
    let Value::Error(error) = value else { return Ok(value) };
    let error = without_traceback(lua, run, &error)?;
    match error.downcast_ref::<ScriptError>() {
        Some(ScriptError::Text(text)) => Ok(Value::String(lua.create_string(text.take())?)),
        Some(ScriptError::Reply(error)) => error_table(lua, error),
        Some(ScriptError::Value(value)) => Ok(value.take()),
        Some(ScriptError::Aborted) => Err(ScriptError::Aborted.into()),
        None => Ok(Value::String(lua.create_string(root_message(&error))?)),
    }
}

/// The message of an `mlua` or Lua error, without the context and traceback that `mlua` adds.
pub(crate) fn root_message(error: &mlua::Error) -> String {
    let mut inner = error;
    while let Some(parent) = inner.parent() {
        inner = parent;
    }
    let text = match inner {
        mlua::Error::MemoryError(_) => return NO_MEMORY.to_owned(),
        mlua::Error::StackError => return "stack overflow".to_owned(),
        mlua::Error::RuntimeError(text) | mlua::Error::SyntaxError { message: text, .. } => {
            text.clone()
        }
        other => other.to_string(),
    };
    text.split("\nstack traceback:").next().unwrap_or_default().to_owned()
}

/// The result of a script's `pcall` for an error. Redis 7 throws tables where earlier versions
/// threw strings, and returns the string inside so that old scripts keep working.
pub(crate) fn pcall_result(lua: &Lua, run: &RunContext, value: Value) -> mlua::Result<MultiValue> {
    let value = to_lua_value(lua, run, value)?;
    let Value::Table(table) = &value else { return value.into_lua_multi(lua) };
    let text: Value = table.get("err")?;
    if matches!(text, Value::String(_) | Value::Integer(_) | Value::Number(_)) {
        return text.into_lua_multi(lua);
    }
    (value, text).into_lua_multi(lua)
}

/// Records the error that ends a script, and its location. Lua calls this as the message handler at
/// the point of the throw, before the stack unwinds.
pub(crate) fn record_failure(lua: &Lua, run: &RunContext, value: Value) -> mlua::Result<()> {
    // Library functions have no line numbers, so report the nearest frame that has one.
    let location = (1..LEVELS_SEARCHED)
        .map_while(|level| location_at(lua, level))
        .find(|location| !location.is_internal);
    let value = if run.abort_reason().is_some() {
        Value::String(lua.create_string(KILLED)?)
    } else {
        to_lua_value(lua, run, value)?
    };
    let text = match value {
        Value::Table(table) => match table.raw_get("err")? {
            text @ (Value::String(_) | Value::Integer(_) | Value::Number(_)) => {
                lua.coerce_string(text)?.map(|text| text.as_bytes().to_vec())
            }
            _ => None,
        }
        .unwrap_or_else(|| b"ERR unknown error".to_vec()),
        value => [b"ERR ", to_display_bytes(lua, value)?.as_slice()].concat(),
    };
    let location = location.map(|location| (location.source, location.line));
    *run.failure.borrow_mut() = Some(ScriptFailure { text: until_nul(&text).to_vec(), location });
    Ok(())
}

/// What Lua's `tostring` returns for a value other than a table.
fn to_display_bytes(lua: &Lua, value: Value) -> mlua::Result<Vec<u8>> {
    Ok(match value {
        Value::Nil => b"nil".to_vec(),
        Value::Boolean(flag) => flag.to_string().into_bytes(),
        value => match lua.coerce_string(value.clone())? {
            Some(text) => text.as_bytes().to_vec(),
            None => format!("{}: {:p}", value.type_name(), value.to_pointer()).into_bytes(),
        },
    })
}

struct SourceLocation {
    source: String,
    line: i64,
    /// Whether it is in a library function, or in the prelude, which poses as one.
    is_internal: bool,
}

fn location_at(lua: &Lua, level: usize) -> Option<SourceLocation> {
    lua.inspect_stack(level, |frame| {
        let source = frame.source();
        let name = source.source.map(|source| source.into_owned()).unwrap_or_default();
        SourceLocation {
            is_internal: matches!(source.what, "C" | "tail") || name == PRELUDE,
            source: name,
            line: frame.current_line().map_or(-1, |line| line as i64),
        }
    })
}
