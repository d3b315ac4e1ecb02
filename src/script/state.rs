//! One thread's Lua sandbox: its libraries, and the view that scripts have of them.
//!
//! A script must not change anything that the next one sees. Redis's Lua has read-only tables but
//! stock Lua does not, so scripts get empty proxy tables that read through to the real ones and
//! reject writes.
//!
//! ```text
//! a script's globals ──► real globals ──► an error: "nonexistent global variable"
//!      (proxy)           string ──► (proxy) ──► find, format, …
//! ```

use std::rc::Rc;

use mlua::{Function, Lua, LuaOptions, StdLib, Table, Value};

use super::api::{SandboxKind, redis_table};
use super::args::{LuaArgs, lua_function};
use super::base::{compile, install, natives};
use super::error::{PRELUDE, lua_error};
use super::error_report::until_nul;
use super::library::{FunctionRegistry, register_function};
use super::poll_hook::PollHook;
use super::run::{RunContext, with_host};
use super::{bits, json, math_random, msgpack, strings, structs, tables};

/// A Lua state with everything that scripts need.
#[derive(Debug)]
pub(crate) struct LuaSandbox {
    pub(crate) lua: Lua,
    pub(crate) run: Rc<RunContext>,
    pub(crate) poll_hook: PollHook,
    /// The read-only proxy of the globals of EVAL scripts.
    pub(crate) eval: Table,
    /// The real table behind that proxy. KEYS and ARGV are set here.
    pub(crate) eval_real: Table,
    /// The read-only proxy of the globals of library functions.
    pub(crate) functions: Table,
    /// The metatable of `functions`, which selects the real table behind it.
    functions_metatable: Table,
    functions_real: Table,
    /// Collects the functions that a library registers while it is loaded.
    pub(crate) registry: FunctionRegistry,
    loading_real: Table,
    /// The message handler that records the error that ends a script.
    pub(crate) error_handler: Function,
}

/// The error for reading a global that does not exist.
fn missing_global(lua: &Lua, (_, name): (Value, Value)) -> mlua::Result<()> {
    let name = match lua.coerce_string(name)? {
        Some(name) => String::from_utf8_lossy(until_nul(&name.as_bytes())).into_owned(),
        None => {
            let text = "Second argument to luaProtectedTableError must be a string or number";
            return Err(lua_error(lua, text));
        }
    };
    let text = format!("Script attempted to access nonexistent global variable '{name}'");
    Err(lua_error(lua, text))
}

/// The parts of a sandbox that is being built.
struct SandboxBuilder {
    lua: Lua,
    run: Rc<RunContext>,
    /// The table that `prelude.lua` returned.
    prelude_exports: Table,
    registry: FunctionRegistry,
    version: String,
}

impl SandboxBuilder {
    /// An empty proxy that reads through to `table` and rejects writes.
    fn read_only_proxy(&self, table: &Table) -> mlua::Result<Table> {
        self.prelude_exports.raw_get::<Function>("guard")?.call(table)
    }

    /// Makes reading a missing field of `table` an error.
    fn make_strict(&self, table: &Table) -> mlua::Result<()> {
        let metatable = self.lua.create_table()?;
        metatable.raw_set("__index", self.lua.create_function(missing_global)?)?;
        table.set_metatable(Some(metatable))
    }

    /// Builds the real globals and their read-only proxy.
    fn globals(&self, kind: SandboxKind) -> mlua::Result<(Table, Table)> {
        let (lua, run) = (&self.lua, &self.run);
        let real = lua.create_table()?;
        let proxy = self.read_only_proxy(&real)?;
        let redis = redis_table(lua, run, &self.version, kind)?;
        if kind == SandboxKind::Loading {
            let (into, run) = (Rc::clone(&self.registry), Rc::clone(run));
            let body = move |args: &LuaArgs<'_>| register_function(args, &run, &into);
            redis.raw_set("register_function", lua_function(lua, body)?)?;
            self.make_strict(&redis)?;
        } else {
            install(lua, run, &self.prelude_exports, &proxy, &real)?;
            let [string, math, table] =
                ["string", "math", "table"].map(|name| lua.globals().raw_get::<Table>(name));
            let coroutine = lua.create_table()?;
            let plain: Table = lua.globals().raw_get("coroutine")?;
            for name in ["create", "running", "status", "yield"] {
                coroutine.raw_set(name, plain.raw_get::<Value>(name)?)?;
            }
            for name in ["resume", "wrap"] {
                coroutine.raw_set(name, self.prelude_exports.raw_get::<Value>(name)?)?;
            }
            let os = lua.create_table()?;
            let clock = |_: &Lua, ()| Ok(with_host(|host| host.cpu_time()).as_secs_f64());
            os.raw_set("clock", lua.create_function(clock)?)?;
            for (name, library) in [
                ("string", string?),
                ("math", math?),
                ("table", table?),
                ("coroutine", coroutine),
                ("os", os),
                ("bit", bits::table(lua)?),
                ("struct", structs::table(lua, run)?),
                ("cjson", json::table(lua, run)?),
                ("cmsgpack", msgpack::table(lua, run)?),
            ] {
                real.raw_set(name, self.read_only_proxy(&library)?)?;
            }
        }
        let redis = self.read_only_proxy(&redis)?;
        real.raw_set("redis", &redis)?;
        // Valkey's name for it is inherited, so that `pairs(_G)` lists the same as in Redis.
        let aliases = lua.create_table_from([("server", redis)])?;
        self.make_strict(&aliases)?;
        real.set_metatable(Some(lua.create_table_from([("__index", aliases)])?))?;
        Ok((real, proxy))
    }
}

impl LuaSandbox {
    /// Creates a sandbox that uses at most `memory_max` bytes and reports Redis `version`.
    pub(crate) fn new(memory_max: usize, version: &str) -> mlua::Result<LuaSandbox> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        let run = Rc::new(RunContext::new(memory_max));
        let poll_hook = PollHook::install(&lua)?;
        let globals = lua.globals();
        math_random::install(&lua, &run, &globals.raw_get("math")?)?;
        let prelude = compile(&lua, include_bytes!("prelude.lua"), PRELUDE, &globals)?;
        let prelude_exports: Table = prelude.call(natives(&lua, &run)?)?;
        strings::install(&lua, &run, &prelude_exports, &globals.raw_get("string")?)?;
        tables::install(&lua, &globals, prelude_exports.raw_get("proxies")?)?;
        // Lua creates these messages in a coroutine but outside its protected call, where a failed
        // allocation ends the process. A string that exists already needs none.
        lua.set_named_registry_value("messages", ["error in error handling", "C stack overflow"])?;
        let (registry, version) = (FunctionRegistry::default(), version.to_owned());
        let builder = SandboxBuilder { lua, run, prelude_exports, registry, version };
        let (eval_real, eval) = builder.globals(SandboxKind::Eval)?;
        let (functions_real, functions) = builder.globals(SandboxKind::Functions)?;
        let (loading_real, _) = builder.globals(SandboxKind::Loading)?;
        let functions_metatable = functions.metatable().expect("a proxy has a metatable");
        let SandboxBuilder { lua, run, prelude_exports, registry, .. } = builder;
        let error_handler = prelude_exports.raw_get("note")?;
        lua.gc_collect()?;
        lua.set_memory_limit(memory_max)?;
        Ok(LuaSandbox {
            lua,
            run,
            poll_hook,
            eval,
            eval_real,
            functions,
            functions_metatable,
            functions_real,
            registry,
            loading_real,
            error_handler,
        })
    }

    /// Runs `work`, which loads a library, with the restricted globals of the loading phase.
    pub(crate) fn with_load_globals<T>(
        &self,
        work: impl FnOnce() -> mlua::Result<T>,
    ) -> mlua::Result<T> {
        self.functions_metatable.raw_set("__index", &self.loading_real)?;
        let result = work();
        self.functions_metatable.raw_set("__index", &self.functions_real)?;
        result
    }
}
