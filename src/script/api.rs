//! The `redis` table that scripts see.

use std::rc::Rc;

use mlua::{Lua, LuaString, Table, Value};

use super::args::{LuaArgs, lua_function, to_number};
use super::error::{ScriptReplyError, reply_error};
use super::error_report;
use super::host::ScriptLogLevel;
use super::number::to_c_integer;
use super::redis_call;
use super::run::{RunContext, is_running, with_host};
use super::source::ScriptSha;
use kvorum_resp::reply::Protocol;

/// An error table that a function returns instead of throwing.
fn error_value(args: &LuaArgs<'_>, text: &str) -> mlua::Result<Value> {
    let text = format!("ERR {text}").into_bytes();
    error_report::error_table(args.lua, &ScriptReplyError { text, is_counted: false })
}

/// Gives `text` an error code: its first word, or `ERR` if it is a single word.
fn with_error_code(text: &[u8]) -> Vec<u8> {
    let is_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
    let (code, rest) = match memchr::memchr(b' ', text) {
        Some(space) => (&text[..space], &text[space + 1..]),
        None => (b"ERR".as_slice(), text),
    };
    let begin = rest.iter().position(|byte| !is_end(byte)).unwrap_or(rest.len());
    let end = rest.iter().rposition(|byte| !is_end(byte)).map_or(begin, |last| last + 1);
    [code, b" ", &rest[begin..end]].concat()
}

fn error_reply(args: &LuaArgs<'_>) -> mlua::Result<Value> {
    match args.value(1) {
        Value::String(text) if args.len() == 1 => {
            let text = text.as_bytes();
            let text = error_report::until_nul(text.strip_prefix(b"-").unwrap_or(&text));
            let error = ScriptReplyError { text: with_error_code(text), is_counted: false };
            error_report::error_table(args.lua, &error)
        }
        _ => error_value(args, "wrong number or type of arguments"),
    }
}

fn status_reply(args: &LuaArgs<'_>) -> mlua::Result<Value> {
    match args.value(1) {
        text @ Value::String(_) if args.len() == 1 => {
            let table = args.lua.create_table()?;
            table.raw_set("ok", text)?;
            Ok(Value::Table(table))
        }
        _ => error_value(args, "wrong number or type of arguments"),
    }
}

fn sha1hex(args: &LuaArgs<'_>) -> mlua::Result<String> {
    if args.len() != 1 {
        return Err(reply_error("wrong number of arguments"));
    }
    // A value that is not a string or number hashes as the empty string.
    let text = args.lua.coerce_string(args.value(1).clone())?;
    let text = text.as_ref().map(LuaString::as_bytes);
    Ok(ScriptSha::of(text.as_deref().unwrap_or_default()).text())
}

fn set_repl(args: &LuaArgs<'_>) -> mlua::Result<()> {
    if !is_running() {
        return Err(reply_error("redis.set_repl can only be called inside a script invocation"));
    }
    if args.len() != 1 {
        return Err(reply_error("redis.set_repl() requires two arguments."));
    }
    let flags = to_c_integer(to_number(args.lua, args.value(1))?.unwrap_or(0.0)) as i32;
    if flags & !3 != 0 {
        let text = "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
        return Err(reply_error(text));
    }
    // The flags are ignored: a script's writes always go to every replica.
    Ok(())
}

fn setresp(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<()> {
    if !is_running() {
        return Err(reply_error("redis.setresp can only be called inside a script invocation"));
    }
    if args.len() != 1 {
        return Err(reply_error("redis.setresp() requires one argument."));
    }
    run.protocol.set(
        match to_c_integer(to_number(args.lua, args.value(1))?.unwrap_or(0.0)) as i32 {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return Err(reply_error("RESP version must be 2 or 3.")),
        },
    );
    Ok(())
}

fn acl_check_cmd(args: &LuaArgs<'_>) -> mlua::Result<bool> {
    if !is_running() {
        return Err(reply_error(
            "redis.acl_check_cmd can only be called inside a script invocation",
        ));
    }
    if args.len() == 0 {
        return Err(reply_error("Please specify at least one argument for this redis lib call"));
    }
    let command = args.values().map(|arg| match arg {
        Value::String(_) | Value::Integer(_) | Value::Number(_) => {
            args.lua.coerce_string(arg.clone())
        }
        _ => Err(reply_error("Lua redis lib command arguments must be strings or integers")),
    });
    let command: Vec<LuaString> =
        command.filter_map(Result::transpose).collect::<Result<_, _>>()?;
    let command: Vec<_> = command.iter().map(LuaString::as_bytes).collect();
    let command: Vec<&[u8]> = command.iter().map(|arg| &**arg).collect();
    with_host(|calls| calls.may_call(&command))
        .ok_or_else(|| reply_error("Invalid command passed to redis.acl_check_cmd()"))
}

fn log(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<()> {
    if args.len() < 2 {
        return Err(reply_error("redis.log() requires two arguments or more."));
    }
    let level = to_number(args.lua, args.value(1))?
        .ok_or_else(|| reply_error("First argument must be a number (log level)."))?;
    let level = ScriptLogLevel::from_number(to_c_integer(level))
        .ok_or_else(|| reply_error("Invalid debug level."))?;
    let mut line = Vec::new();
    for (at, value) in args.values().enumerate().skip(1) {
        if let Some(text) = args.lua.coerce_string(value.clone())? {
            if at > 1 {
                line.push(b' ');
            }
            run.check_size(line.len() + text.as_bytes().len())?;
            line.extend_from_slice(&text.as_bytes());
        }
    }
    if is_running() {
        with_host(|calls| calls.log(level, &line));
    }
    Ok(())
}

/// The context in which a `redis` table is visible.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SandboxKind {
    /// In EVAL scripts.
    Eval,
    /// In library functions.
    Functions,
    /// While a library is loaded.
    Loading,
}

/// Builds the `redis` table for `kind`, without `register_function`.
pub(crate) fn redis_table(
    lua: &Lua,
    run: &Rc<RunContext>,
    version: &str,
    kind: SandboxKind,
) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    let of = Rc::clone(run);
    redis.raw_set("log", lua_function(lua, move |args| log(args, &of))?)?;
    for (name, level) in ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"].iter().zip(0..) {
        redis.raw_set(*name, level)?;
    }
    redis.raw_set("REDIS_VERSION", version)?;
    redis.raw_set("REDIS_VERSION_NUM", version_number(version))?;
    if kind == SandboxKind::Loading {
        return Ok(redis);
    }
    let [call, pcall] = redis_call::functions(lua)?;
    redis.raw_set("call", call)?;
    redis.raw_set("pcall", pcall)?;
    let of = Rc::clone(run);
    redis.raw_set("setresp", lua_function(lua, move |args| setresp(args, &of))?)?;
    redis.raw_set("sha1hex", lua_function(lua, sha1hex)?)?;
    redis.raw_set("error_reply", lua_function(lua, error_reply)?)?;
    redis.raw_set("status_reply", lua_function(lua, status_reply)?)?;
    redis.raw_set("set_repl", lua_function(lua, set_repl)?)?;
    redis.raw_set("acl_check_cmd", lua_function(lua, acl_check_cmd)?)?;
    for (name, flags) in
        [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_SLAVE", 2), ("REPL_REPLICA", 2), ("REPL_ALL", 3)]
    {
        redis.raw_set(name, flags)?;
    }
    if kind == SandboxKind::Eval {
        // There is no debugger. These return what they do in Redis outside a debugging session.
        redis.raw_set("breakpoint", lua_function(lua, |_| Ok(false))?)?;
        redis.raw_set("debug", lua_function(lua, |_| Ok(()))?)?;
        redis.raw_set("replicate_commands", lua_function(lua, |_| Ok(true))?)?;
    }
    Ok(redis)
}

/// `7.2.4` as 0x00070204.
fn version_number(version: &str) -> u32 {
    let parts = version.split('.').map(|part| part.parse().unwrap_or(0u32));
    parts.chain([0, 0]).take(3).fold(0, |number, part| number << 8 | part & 0xff)
}
