//! The `cjson` library and its settings.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Lua, LuaString, MultiValue, Table, Value};

use super::args::{LuaArgs, lua_function};
use super::run::RunContext;
use super::{json_decode, json_encode};

/// The settings that scripts may change. They persist for later scripts.
#[derive(Debug)]
pub(crate) struct JsonSettings {
    /// Whether excessively sparse arrays are encoded as objects instead of failing.
    pub(crate) sparse_converts: Cell<bool>,
    /// An array is excessively sparse if its highest index exceeds its item count times this ratio;
    /// 0 means never.
    pub(crate) sparse_ratio: Cell<i32>,
    /// An array whose highest index is at most this is never excessively sparse.
    pub(crate) sparse_safe: Cell<i32>,
    pub(crate) encode_depth_max: Cell<i32>,
    pub(crate) decode_depth_max: Cell<i32>,
    /// How to encode numbers that JSON cannot represent.
    pub(crate) encode_invalid: Cell<NonFinitePolicy>,
    /// Whether to accept such numbers when decoding.
    pub(crate) decode_invalid: Cell<bool>,
    pub(crate) digits: Cell<i32>,
    keeps_buffer: Cell<bool>,
}

/// How infinities and NaN are encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NonFinitePolicy {
    Error,
    Literal,
    Null,
}

impl Default for JsonSettings {
    fn default() -> JsonSettings {
        JsonSettings {
            sparse_converts: Cell::new(false),
            sparse_ratio: Cell::new(2),
            sparse_safe: Cell::new(10),
            encode_depth_max: Cell::new(1000),
            decode_depth_max: Cell::new(1000),
            encode_invalid: Cell::new(NonFinitePolicy::Error),
            decode_invalid: Cell::new(true),
            digits: Cell::new(14),
            keeps_buffer: Cell::new(true),
        }
    }
}

/// A larger buffer is not retained.
const RETAINED_BUFFER_MAX: usize = 64 << 10;

fn check_arg_count(args: &LuaArgs<'_>, max: usize) -> mlua::Result<()> {
    if args.len() > max {
        Err(args.argument_error(max + 1, "found too many arguments"))
    } else {
        Ok(())
    }
}

/// Updates an integer setting if an argument is given, and returns its value.
fn integer_setting(
    args: &LuaArgs<'_>,
    number: usize,
    setting: &Cell<i32>,
    (min, max): (i32, i32),
) -> mlua::Result<Value> {
    if !args.value(number).is_nil() {
        let value = args.int(number)?;
        if !(min..=max).contains(&value) {
            return Err(
                args.argument_error(1, &format!("expected integer between {min} and {max}"))
            );
        }
        setting.set(value);
    }
    Ok(Value::Integer(setting.get().into()))
}

/// The index in `words` of argument `number`.
fn option_index(args: &LuaArgs<'_>, number: usize, words: &[&str]) -> mlua::Result<usize> {
    let word = args.string(number)?;
    let word = word.as_bytes();
    words.iter().position(|known| known.as_bytes() == &*word).ok_or_else(|| {
        args.argument_error(number, &format!("invalid option '{}'", String::from_utf8_lossy(&word)))
    })
}

/// Updates a boolean setting if an argument is given, and returns its value.
fn boolean_setting(args: &LuaArgs<'_>, number: usize, setting: &Cell<bool>) -> mlua::Result<Value> {
    match args.value(number) {
        Value::Nil => {}
        Value::Boolean(flag) => setting.set(*flag),
        _ => setting.set(option_index(args, number, &["off", "on"])? == 1),
    }
    Ok(Value::Boolean(setting.get()))
}

fn encode_invalid(args: &LuaArgs<'_>, setting: &Cell<NonFinitePolicy>) -> mlua::Result<Value> {
    const ALL: [NonFinitePolicy; 3] =
        [NonFinitePolicy::Error, NonFinitePolicy::Literal, NonFinitePolicy::Null];
    match args.value(1) {
        Value::Nil => {}
        Value::Boolean(flag) => setting.set(ALL[usize::from(*flag)]),
        _ => setting.set(ALL[option_index(args, 1, &["off", "on", "null"])?]),
    }
    Ok(match setting.get() {
        NonFinitePolicy::Null => Value::String(args.lua.create_string("null")?),
        other => Value::Boolean(other == NonFinitePolicy::Literal),
    })
}

fn encode(
    args: &LuaArgs<'_>,
    run: &RunContext,
    settings: &JsonSettings,
) -> mlua::Result<LuaString> {
    if args.len() != 1 {
        return Err(args.argument_error(1, "expected 1 argument"));
    }
    let mut buffer = run.json.take();
    buffer.clear();
    let text = json_encode::encode(args.lua, run, settings, args.value(1), &mut buffer)
        .and_then(|()| args.lua.create_string(&buffer));
    if buffer.capacity() <= RETAINED_BUFFER_MAX {
        run.json.replace(buffer);
    }
    text
}

fn decode(args: &LuaArgs<'_>, run: &RunContext, settings: &JsonSettings) -> mlua::Result<Value> {
    if args.len() != 1 {
        return Err(args.argument_error(1, "expected 1 argument"));
    }
    let text = args.string(1)?;
    json_decode::decode(args.lua, run, settings, &text.as_bytes())
}

/// Builds a library table with its own settings.
pub(crate) fn table(lua: &Lua, run: &Rc<RunContext>) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let settings = Rc::new(JsonSettings::default());
    let set = |name: &str, body: fn(&LuaArgs<'_>, &JsonSettings) -> mlua::Result<MultiValue>| {
        let settings = Rc::clone(&settings);
        table.raw_set(name, lua_function(lua, move |args| body(args, &settings))?)
    };
    set("encode_sparse_array", |args, set| {
        check_arg_count(args, 3)?;
        Ok(MultiValue::from_iter([
            boolean_setting(args, 1, &set.sparse_converts)?,
            integer_setting(args, 2, &set.sparse_ratio, (0, i32::MAX))?,
            integer_setting(args, 3, &set.sparse_safe, (0, i32::MAX))?,
        ]))
    })?;
    set("encode_max_depth", |args, set| {
        check_arg_count(args, 1)?;
        integer_setting(args, 1, &set.encode_depth_max, (1, i32::MAX)).map(single_result)
    })?;
    set("decode_max_depth", |args, set| {
        check_arg_count(args, 1)?;
        integer_setting(args, 1, &set.decode_depth_max, (1, i32::MAX)).map(single_result)
    })?;
    set("encode_number_precision", |args, set| {
        check_arg_count(args, 1)?;
        integer_setting(args, 1, &set.digits, (1, 14)).map(single_result)
    })?;
    set("encode_keep_buffer", |args, set| {
        check_arg_count(args, 1)?;
        boolean_setting(args, 1, &set.keeps_buffer).map(single_result)
    })?;
    set("encode_invalid_numbers", |args, set| {
        check_arg_count(args, 1)?;
        encode_invalid(args, &set.encode_invalid).map(single_result)
    })?;
    set("decode_invalid_numbers", |args, set| {
        check_arg_count(args, 1)?;
        boolean_setting(args, 1, &set.decode_invalid).map(single_result)
    })?;
    let (of, with) = (Rc::clone(run), Rc::clone(&settings));
    table.raw_set("encode", lua_function(lua, move |args| encode(args, &of, &with))?)?;
    let of = Rc::clone(run);
    table.raw_set("decode", lua_function(lua, move |args| decode(args, &of, &settings))?)?;
    let of = Rc::clone(run);
    table.raw_set("new", lua_function(lua, move |args| self::table(args.lua, &of))?)?;
    table.raw_set("null", Value::NULL)?;
    table.raw_set("_NAME", "cjson")?;
    table.raw_set("_VERSION", "2.1.0")?;
    Ok(table)
}

fn single_result(value: Value) -> MultiValue {
    MultiValue::from_iter([value])
}
