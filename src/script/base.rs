//! The functions of Lua's base library that are implemented in Rust, and the native helpers of
//! `prelude.lua`.

use std::rc::Rc;

use mlua::{Function, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};

use super::args::{LuaArgs, lua_function, type_name};
use super::error::{ScriptError, error_outside_prelude};
use super::error_report;
use super::run::RunContext;
use super::stack::load_with_polls;
use super::to_number;

/// Calls script functions from Rust, propagating whatever they throw unchanged.
#[derive(Clone, Debug)]
pub(crate) struct CallbackInvoker {
    pcall: Function,
    run: Rc<RunContext>,
}

impl CallbackInvoker {
    /// Creates an invoker that uses Lua's own `pcall`, under the memory limit of `run`.
    pub(crate) fn new(lua: &Lua, run: &Rc<RunContext>) -> mlua::Result<CallbackInvoker> {
        Ok(CallbackInvoker { pcall: lua.globals().raw_get("pcall")?, run: Rc::clone(run) })
    }

    /// Calls `body` and returns its first result. The caller holds `buffered` bytes meanwhile.
    pub(crate) fn call(
        &self,
        lua: &Lua,
        body: &Function,
        args: impl IntoLuaMulti,
        buffered: usize,
    ) -> mlua::Result<Value> {
        let outer = self.run.buffered.get();
        self.run.check_size(outer + buffered)?;
        let previous_limit = lua.set_memory_limit(self.run.memory_max)?;
        self.run.buffered.set(outer + buffered);
        let called = self.pcall.call((body, args));
        self.run.buffered.set(outer);
        lua.set_memory_limit(previous_limit)?;
        let (is_ok, value): (bool, Value) = called?;
        match value {
            value if is_ok => Ok(value),
            Value::Error(error) => Err(error_report::without_traceback(lua, &self.run, &error)?),
            value => Err(ScriptError::Value(value.into()).into()),
        }
    }
}

/// The native helpers that `prelude.lua` uses.
pub(crate) fn natives(lua: &Lua, run: &Rc<RunContext>) -> mlua::Result<Table> {
    let natives = lua.create_table()?;
    let of = Rc::clone(run);
    let plain = move |lua: &Lua, value| error_report::to_lua_value(lua, &of, value);
    natives.raw_set("plain", lua.create_function(plain)?)?;
    let of = Rc::clone(run);
    let by_pcall = move |lua: &Lua, value| error_report::pcall_result(lua, &of, value);
    natives.raw_set("by_pcall", lua.create_function(by_pcall)?)?;
    let of = Rc::clone(run);
    let note = move |lua: &Lua, value| error_report::record_failure(lua, &of, value);
    natives.raw_set("note", lua.create_function(note)?)?;
    let of = Rc::clone(run);
    natives
        .raw_set("is_over", lua.create_function(move |_, ()| Ok(of.abort_reason().is_some()))?)?;
    let of = Rc::clone(run);
    natives.raw_set("poll", lua.create_function(move |_, ()| of.poll_interrupt())?)?;
    let fail =
        |lua: &Lua, text: LuaString| Err::<(), _>(error_outside_prelude(lua, text.as_bytes()));
    natives.raw_set("fail", lua.create_function(fail)?)?;
    let mistyped = |lua: &Lua, (name, at, expected, got): (String, u32, String, Value)| {
        let got = type_name(&got);
        let text = format!("bad argument #{at} to '{name}' ({expected} expected, got {got})");
        Err::<(), _>(error_outside_prelude(lua, text))
    };
    natives.raw_set("mistyped", lua.create_function(mistyped)?)?;
    Ok(natives)
}

/// Compiles `source` as the chunk `name`, with `globals` as its environment. Bytecode is rejected:
/// Lua does not verify it, so it could compromise the process.
pub(crate) fn compile(
    lua: &Lua,
    source: &[u8],
    name: &str,
    globals: &Table,
) -> mlua::Result<Function> {
    // A leading space turns bytecode into source text that fails to parse.
    let spaced = (source.first() == Some(&b'\x1b')).then(|| [b" ", source].concat());
    let source = spaced.as_deref().unwrap_or(source);
    // Lua 5.1's parser uses strings that are not anchored for the garbage collector
    // (CVE-2025-49844).
    lua.gc_stop();
    let compiled = load_with_polls(lua, source, name);
    lua.gc_restart();
    let function = compiled?;
    function.set_environment(globals.clone())?;
    Ok(function)
}

/// Lua's own message for an error, such as a chunk that failed to parse.
pub(crate) fn error_message(error: &mlua::Error) -> String {
    error_report::root_message(error)
}

/// The results of `loadstring`: the function, or nil and an error message.
fn load_result(
    args: &LuaArgs<'_>,
    run: &RunContext,
    source: &[u8],
    name: &[u8],
    globals: &Table,
) -> mlua::Result<MultiValue> {
    let name = String::from_utf8_lossy(error_report::until_nul(name)).into_owned();
    // Compiled code can be many times as large as its source.
    let previous_limit = args.lua.set_memory_limit(run.memory_max)?;
    let compiled = compile(args.lua, source, &name, globals);
    args.lua.set_memory_limit(previous_limit)?;
    run.poll_interrupt()?;
    match compiled {
        Ok(function) => function.into_lua_multi(args.lua),
        Err(error) => (Value::Nil, error_message(&error)).into_lua_multi(args.lua),
    }
}

/// `load` reads its source from a function, piece by piece.
fn load(
    args: &LuaArgs<'_>,
    run: &RunContext,
    caller: &CallbackInvoker,
    globals: &Table,
) -> mlua::Result<MultiValue> {
    let Value::Function(reader) = args.value(1) else { return Err(args.type_error(1, "function")) };
    let name = if args.value(2).is_nil() { None } else { Some(args.string(2)?) };
    let mut source = Vec::new();
    loop {
        run.poll_interrupt()?;
        match caller.call(args.lua, reader, (), source.len()) {
            Ok(Value::Nil) => break,
            Ok(piece @ (Value::String(_) | Value::Integer(_) | Value::Number(_))) => {
                let piece = args.lua.coerce_string(piece)?;
                let piece = piece.as_ref().map(LuaString::as_bytes);
                let piece = piece.as_deref().unwrap_or_default();
                if piece.is_empty() {
                    break;
                }
                run.check_size(source.len() + piece.len())?;
                source.extend_from_slice(piece);
            }
            Ok(_) => {
                let text = "reader function must return a string";
                return (Value::Nil, text).into_lua_multi(args.lua);
            }
            Err(error) => {
                let value =
                    error_report::to_lua_value(args.lua, run, Value::Error(Box::new(error)))?;
                return (Value::Nil, value).into_lua_multi(args.lua);
            }
        }
    }
    let name = name.as_ref().map(LuaString::as_bytes);
    load_result(args, run, &source, name.as_deref().unwrap_or(b"=(load)"), globals)
}

/// `collectgarbage`. The server controls the collector: scripts may trigger it, but not stop it.
fn collectgarbage(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<Value> {
    run.poll_interrupt()?;
    let option = if args.value(1).is_nil() { None } else { Some(args.string(1)?) };
    let option = option.as_ref().map(LuaString::as_bytes);
    match option.as_deref().unwrap_or(b"collect") {
        b"collect" => args.lua.gc_collect().map(|()| Value::Integer(0)),
        b"count" => Ok(Value::Number(args.lua.used_memory() as f64 / 1024.0)),
        b"step" => args.lua.gc_step().map(Value::Boolean),
        b"stop" | b"restart" => Ok(Value::Integer(0)),
        b"setpause" | b"setstepmul" => Ok(Value::Integer(200)),
        other => {
            let other = String::from_utf8_lossy(other);
            Err(args.argument_error(1, &format!("invalid option '{other}'")))
        }
    }
}

/// Installs into `into` the subset of the base library that Redis exposes. `globals` is the
/// environment of chunks that scripts compile, and `prelude` is the table that `prelude.lua`
/// returned.
pub(crate) fn install(
    lua: &Lua,
    run: &Rc<RunContext>,
    prelude: &Table,
    globals: &Table,
    into: &Table,
) -> mlua::Result<()> {
    for name in [
        "_VERSION",
        "assert",
        "error",
        "getmetatable",
        "ipairs",
        "next",
        "rawequal",
        "select",
        "tostring",
        "type",
        "unpack",
    ] {
        into.raw_set(name, lua.globals().raw_get::<Value>(name)?)?;
    }
    for name in ["pairs", "pcall", "rawget", "rawset", "setmetatable", "xpcall"] {
        into.raw_set(name, prelude.raw_get::<Value>(name)?)?;
    }
    into.raw_set("tonumber", to_number::create(lua)?)?;
    let of = Rc::clone(run);
    into.raw_set("collectgarbage", lua_function(lua, move |args| collectgarbage(args, &of))?)?;
    into.raw_set("gcinfo", lua_function(lua, |args| Ok(args.lua.used_memory() / 1024))?)?;
    let (env, of) = (globals.clone(), Rc::clone(run));
    let loadstring = move |args: &LuaArgs<'_>| {
        let source = args.string(1)?;
        let name = if args.value(2).is_nil() { source.clone() } else { args.string(2)? };
        load_result(args, &of, &source.as_bytes(), &name.as_bytes(), &env)
    };
    into.raw_set("loadstring", lua_function(lua, loadstring)?)?;
    let (env, of, caller) = (globals.clone(), Rc::clone(run), CallbackInvoker::new(lua, run)?);
    into.raw_set("load", lua_function(lua, move |args| load(args, &of, &caller, &env))?)?;
    into.raw_set("_G", globals)
}
