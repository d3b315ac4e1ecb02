//! Argument access for Rust functions that scripts call, with the same checks and errors as Lua's
//! standard library.

use mlua::{Function, IntoLuaMulti, Lua, LuaString, MultiValue, Value};

use super::error::argument_error;
use super::number::to_c_integer;
use super::run::UnlimitedMemoryGuard;

/// `mlua` reads arguments by negative indexes, and the next ones mean Lua's registry and globals.
const ARGS_MAX: usize = 9999;

/// The arguments of a call.
#[derive(Debug)]
pub(crate) struct LuaArgs<'a> {
    /// The calling Lua state.
    pub(crate) lua: &'a Lua,
    values: MultiValue,
}

/// Wraps a Rust closure as a Lua function. It runs with the memory limit lifted, which is
/// checked afterwards.
pub(crate) fn lua_function<R: IntoLuaMulti>(
    lua: &Lua,
    body: impl Fn(&LuaArgs<'_>) -> mlua::Result<R> + 'static,
) -> mlua::Result<Function> {
    lua.create_function(move |lua, values: MultiValue| {
        if values.len() > ARGS_MAX {
            return Err(mlua::Error::StackError);
        }
        let unlimited = UnlimitedMemoryGuard::new(lua);
        let results = body(&LuaArgs { lua, values })?;
        unlimited.check().map(|()| results)
    })
}

impl LuaArgs<'_> {
    /// The number of arguments.
    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// Argument `number`, from 1; nil if it was not given.
    pub(crate) fn value(&self, number: usize) -> &Value {
        self.values.get(number - 1).unwrap_or(&Value::Nil)
    }

    /// All arguments.
    pub(crate) fn values(&self) -> impl Iterator<Item = &Value> {
        self.values.iter()
    }

    /// An error about argument `number`.
    pub(crate) fn argument_error(&self, number: usize, text: &str) -> mlua::Error {
        argument_error(self.lua, number, text)
    }

    /// The error that argument `number` is not of type `expected`.
    #[cold]
    pub(crate) fn type_error(&self, number: usize, expected: &str) -> mlua::Error {
        let got = self.values.get(number - 1).map_or("no value", type_name);
        argument_error(self.lua, number, format_args!("{expected} expected, got {got}"))
    }

    /// A string, or a number as its text.
    pub(crate) fn string(&self, number: usize) -> mlua::Result<LuaString> {
        let value = self.value(number);
        if let Value::String(text) = value {
            return Ok(text.clone());
        }
        self.lua.coerce_string(value.clone())?.ok_or_else(|| self.type_error(number, "string"))
    }

    /// A number, or a string that parses as one.
    pub(crate) fn number(&self, number: usize) -> mlua::Result<f64> {
        let parsed = to_number(self.lua, self.value(number))?;
        parsed.ok_or_else(|| self.type_error(number, "number"))
    }

    /// A number, truncated to an integer.
    pub(crate) fn integer(&self, number: usize) -> mlua::Result<i64> {
        self.number(number).map(to_c_integer)
    }

    /// The low 32 bits of an integer, as C's `int`.
    pub(crate) fn int(&self, number: usize) -> mlua::Result<i32> {
        self.integer(number).map(|integer| integer as i32)
    }

    /// An integer, or `default` if the argument is nil or was not given.
    pub(crate) fn integer_or(&self, number: usize, default: i64) -> mlua::Result<i64> {
        if self.value(number).is_nil() { Ok(default) } else { self.integer(number) }
    }
}

/// Converts a number or a numeric string to a number.
pub(crate) fn to_number(lua: &Lua, value: &Value) -> mlua::Result<Option<f64>> {
    match value {
        Value::Integer(number) => Ok(Some(*number as f64)),
        Value::Number(number) => Ok(Some(*number)),
        Value::String(_) => lua.coerce_number(value.clone()),
        _ => Ok(None),
    }
}

/// Lua's name for the type of `value`.
pub(crate) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Nil => "nil",
        Value::Boolean(_) => "boolean",
        Value::Integer(_) | Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Table(_) => "table",
        Value::Function(_) => "function",
        Value::Thread(_) => "thread",
        _ => "userdata",
    }
}
