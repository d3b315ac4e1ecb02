//! A function library: its code and the metadata of its functions.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use mlua::{Function, Lua, Table, Value};

use super::args::LuaArgs;
use super::base::{CallbackInvoker, compile, error_message};
use super::engine::ScriptEngine;
use super::error::{ScriptError, reply_error};
use super::error_report::to_lua_value;
use super::flags::{ScriptFlags, split_shebang};
use super::host::{CallOutcome, Interrupt, LuaHost, ScriptAccess, ScriptCallError, ScriptLogLevel};
use super::run::{RunContext, with_run};
use super::source::ScriptSha;
use super::state::LuaSandbox;
use kvorum_base::shared_sort::SharedSort;
use kvorum_resp::reply::Reply;

/// A loaded function library.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FunctionLibrary {
    /// Its name.
    pub name: String,
    /// Its full source text.
    pub text: Bytes,
    /// The digest of its source text.
    pub digest: ScriptSha,
    /// Its functions, sorted by name.
    pub functions: Vec<FunctionInfo>,
}

/// The metadata that a function was registered with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FunctionInfo {
    /// Its name: letters, digits and underscores.
    pub name: Vec<u8>,
    /// Its description.
    pub description: Option<Vec<u8>>,
    /// Its flags.
    pub flags: ScriptFlags,
}

/// The only supported engine.
const ENGINE: &str = "LUA";

/// The error for a name that is empty or has characters other than letters, digits and underscores.
const BAD_NAME: &str = "Library names can only contain letters, numbers, or underscores(_) \
                        and must be at least one character long";

fn is_valid_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|&byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Parses the library's name from its shebang line.
pub fn parse_library_name(text: &[u8]) -> Result<String, String> {
    if !text.starts_with(b"#!") {
        return Err("Missing library metadata".to_owned());
    }
    let words = split_shebang(text).and_then(|(words, _)| words).filter(|words| !words.is_empty());
    let words = words.ok_or("Invalid library metadata")?;
    let mut name = None;
    for word in &words[1..] {
        let (key, value) = word.split_at(word.len().min(5));
        if !key.eq_ignore_ascii_case(b"name=") {
            let word = String::from_utf8_lossy(word);
            return Err(format!("Invalid metadata value given: {word}"));
        }
        if name.replace(value).is_some() {
            let text = "Invalid metadata value, name argument was given multiple times";
            return Err(text.to_owned());
        }
    }
    let name = name.ok_or("Library name was not given")?;
    if !is_valid_name(name) {
        return Err(BAD_NAME.to_owned());
    }
    let engine = &words[0][2..];
    if !engine.eq_ignore_ascii_case(ENGINE.as_bytes()) {
        return Err(format!("Engine '{}' not found", String::from_utf8_lossy(engine)));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// The code in `text`: everything from the end of the first line on, including that line end.
fn code_of(text: &[u8]) -> &[u8] {
    memchr::memchr(b'\n', text).map_or(b"", |end| &text[end..])
}

impl FunctionLibrary {
    /// Loads a library by running the code in `text`. The error is the reply text. `is_timed_out`
    /// is polled for a timeout.
    pub fn load(
        engine: &mut ScriptEngine,
        text: Bytes,
        is_timed_out: &mut dyn FnMut() -> bool,
    ) -> Result<FunctionLibrary, String> {
        let name = parse_library_name(&text).map_err(|what| format!("ERR {what}"))?;
        let digest = ScriptSha::of(&text);
        let functions = engine.load(digest, code_of(&text), is_timed_out)?;
        Ok(FunctionLibrary { name, text, digest, functions })
    }

    pub(crate) fn code(&self) -> &[u8] {
        code_of(&self.text)
    }

    /// Looks up a function by name, ignoring case, as FCALL does.
    pub fn function(&self, name: &[u8]) -> Option<&FunctionInfo> {
        self.functions.iter().find(|function| function.name.eq_ignore_ascii_case(name))
    }

    /// Writes the library's FUNCTION LIST entry, including its code if `with_error_code`.
    pub fn describe(&self, with_code: bool, reply: &mut Reply) {
        reply.map(3 + usize::from(with_code));
        reply.bulk(b"library_name");
        reply.bulk(self.name.as_bytes());
        reply.bulk(b"engine");
        reply.bulk(ENGINE.as_bytes());
        reply.bulk(b"functions");
        reply.array(self.functions.len());
        for function in &self.functions {
            reply.map(3);
            reply.bulk(b"name");
            reply.bulk(&function.name);
            reply.bulk(b"description");
            match &function.description {
                Some(text) => reply.bulk(text),
                None => reply.null(),
            }
            reply.bulk(b"flags");
            reply.set(function.flags.names().count());
            function.flags.names().for_each(|name| reply.simple(name));
        }
        if with_code {
            reply.bulk(b"library_code");
            reply.bulk(&self.text);
        }
    }
}

/// Functions that a library registers while its code runs.
#[derive(Debug)]
pub(crate) struct RegisteredFunctions {
    infos: Vec<FunctionInfo>,
    by_name: Table,
    /// Bytes of the names and descriptions in `infos`.
    size: usize,
}

/// What `redis.register_function` fills while a library is loaded.
pub(crate) type FunctionRegistry = Rc<RefCell<Option<RegisteredFunctions>>>;

/// `redis.register_function`, with positional or named arguments.
pub(crate) fn register_function(
    args: &LuaArgs<'_>,
    run: &RunContext,
    registry: &FunctionRegistry,
) -> mlua::Result<()> {
    let mut registry = registry.borrow_mut();
    let registered = registry.as_mut().ok_or_else(|| {
        reply_error("redis.register_function can only be called on FUNCTION LOAD command")
    })?;
    let (info, function) = match args.len() {
        1 => parse_named_args(args)?,
        2 => {
            let name = text(args.lua, args.value(1))?.ok_or_else(|| {
                reply_error("first argument to redis.register_function must be a string")
            })?;
            let Value::Function(function) = args.value(2) else {
                let text = "second argument to redis.register_function must be a function";
                return Err(reply_error(text));
            };
            (
                FunctionInfo { name, description: None, flags: ScriptFlags::default() },
                function.clone(),
            )
        }
        _ => return Err(reply_error("wrong number of arguments to redis.register_function")),
    };
    if !is_valid_name(&info.name) {
        return Err(reply_error(BAD_NAME));
    }
    let name = args.lua.create_string(&info.name)?;
    if registered.by_name.contains_key(&name)? {
        return Err(reply_error("Function already exists in the library"));
    }
    registered.size += info.name.len() + info.description.as_ref().map_or(0, Vec::len);
    run.check_size(registered.size)?;
    registered.infos.push(info);
    registered.by_name.raw_set(name, function)
}

fn text(lua: &Lua, value: &Value) -> mlua::Result<Option<Vec<u8>>> {
    if matches!(value, Value::Nil) {
        return Ok(None);
    }
    Ok(lua.coerce_string(value.clone())?.map(|text| text.as_bytes().to_vec()))
}

/// Parses named arguments from a table.
fn parse_named_args(args: &LuaArgs<'_>) -> mlua::Result<(FunctionInfo, Function)> {
    let Value::Table(table) = args.value(1) else {
        return Err(reply_error(
            "calling redis.register_function with a single argument is only applicable to Lua \
             table (representing named arguments).",
        ));
    };
    let (mut name, mut description, mut function, mut flags) =
        (None, None, None, ScriptFlags::default());
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair?;
        let key = text(args.lua, &key)?.ok_or_else(|| {
            reply_error("named argument key given to redis.register_function is not a string")
        })?;
        match key.to_ascii_lowercase().as_slice() {
            b"function_name" => {
                let text = text(args.lua, &value)?;
                name = Some(text.ok_or_else(|| {
                    reply_error(
                        "function_name argument given to redis.register_function must be a string",
                    )
                })?);
            }
            b"description" => {
                let text = text(args.lua, &value)?;
                description = Some(text.ok_or_else(|| {
                    reply_error(
                        "description argument given to redis.register_function must be a string",
                    )
                })?);
            }
            b"callback" => {
                let Value::Function(callback) = value else {
                    return Err(reply_error(
                        "callback argument given to redis.register_function must be a function",
                    ));
                };
                function = Some(callback);
            }
            b"flags" => {
                let Value::Table(names) = value else {
                    return Err(reply_error(
                        "flags argument to redis.register_function must be a table \
                         representing function flags",
                    ));
                };
                for name in names.sequence_values::<Value>() {
                    let name = text(args.lua, &name?)?.unwrap_or_default().to_ascii_lowercase();
                    let with = flags.with_named(&name);
                    flags = with.ok_or_else(|| reply_error("unknown flag given"))?;
                }
            }
            _ => return Err(reply_error("unknown argument given to redis.register_function")),
        }
    }
    let name = name
        .ok_or_else(|| reply_error("redis.register_function must get a function name argument"))?;
    let function = function
        .ok_or_else(|| reply_error("redis.register_function must get a callback argument"))?;
    Ok((FunctionInfo { name, description, flags }, function))
}

/// Runs a library's code. Returns the metadata of its functions and a table of the functions by
/// name.
pub(crate) fn load(
    state: &LuaSandbox,
    code: &[u8],
    is_timed_out: &mut dyn FnMut() -> bool,
) -> Result<(Vec<FunctionInfo>, Table), String> {
    let lua = &state.lua;
    let chunk = compile(lua, code, "@user_function", &state.functions)
        .map_err(|error| format!("ERR Error compiling function: {}", error_message(&error)))?;
    state.run.begin(ScriptAccess::ReadOnly, 0);
    let failed = |error: mlua::Error| {
        let text = load_error_text(state, error);
        format!("ERR Error registering functions: {text}")
    };
    let functions = lua.create_table().map_err(failed)?;
    let registered = RegisteredFunctions { infos: Vec::new(), by_name: functions.clone(), size: 0 };
    state.registry.replace(Some(registered));
    let result = with_run(&state.run, &state.poll_hook, &mut LoadHost(is_timed_out), || {
        state.with_load_globals(|| {
            CallbackInvoker::new(lua, &state.run)?.call(lua, &chunk, (), 0).map(|_| ())
        })
    });
    let mut infos = state.registry.take().map(|registered| registered.infos).unwrap_or_default();
    result.map_err(failed)?;
    if infos.is_empty() {
        return Err("ERR No functions registered".to_owned());
    }
    infos.shared_sort_by(|a, b| a.name.cmp(&b.name));
    Ok((infos, functions))
}

/// The text of an error that a library's code threw.
fn load_error_text(state: &LuaSandbox, error: mlua::Error) -> String {
    if state.run.abort_reason().is_some() {
        return "ERR FUNCTION LOAD timeout".to_owned();
    }
    if let Some(ScriptError::Reply(error)) = error.downcast_ref::<ScriptError>() {
        return String::from_utf8_lossy(&error.text).into_owned();
    }
    let value =
        to_lua_value(&state.lua, &state.run, Value::Error(Box::new(error))).unwrap_or_default();
    let text = text(&state.lua, &value).ok().flatten().unwrap_or_else(|| b"unknown error".to_vec());
    format!("ERR {}", String::from_utf8_lossy(&text))
}

/// The host while a library is loaded. It rejects every command.
struct LoadHost<'a>(&'a mut dyn FnMut() -> bool);

impl LuaHost for LoadHost<'_> {
    fn call(&mut self, _: &[&[u8]], _: ScriptAccess, _: &mut Reply) -> CallOutcome {
        CallOutcome::Refused(ScriptCallError::NotInScripts)
    }

    fn pulse(&mut self) -> Interrupt {
        if (self.0)() { Interrupt::Kill } else { Interrupt::Continue }
    }

    fn may_call(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: ScriptLogLevel, _: &[u8]) {}
}
