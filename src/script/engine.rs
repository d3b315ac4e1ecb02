//! The script engine. Each thread has one, which caches compiled scripts and libraries.

use std::collections::HashMap;
use std::fmt;
use std::hash::BuildHasherDefault;
use std::sync::atomic::{AtomicUsize, Ordering};

use mlua::{BString, Function, Table, Value};

use super::base::{compile, error_message};
use super::error::ScriptFailure;
use super::error_report::{KILLED, until_nul};
use super::flags::{RunConditions, ScriptFlags};
use super::host::LuaHost;
use super::library::{FunctionInfo, FunctionLibrary, load};
use super::run::{AbortReason, NO_MEMORY, with_run};
use super::source::{ScriptSha, ScriptSource};
use super::state::LuaSandbox;
use kvorum_base::hash::IdentityHasher;
use kvorum_resp::reply::Reply;

/// Maximum number of compiled scripts, and of libraries, that an engine caches.
const COMPILED_MAX: usize = 500;

/// The stack size that a thread needs to run any script: the default thread stack, but more in
/// unoptimized builds.
pub const STACK_SIZE: usize = if cfg!(debug_assertions) { 16 << 20 } else { 2 << 20 };

/// Number of runs between two explicit garbage collector steps.
const RUNS_PER_GC_STEP: u32 = 50;

/// The inputs of a script run.
#[derive(Clone, Copy, Debug)]
pub struct ScriptRequest<'a> {
    /// `KEYS`.
    pub keys: &'a [&'a [u8]],
    /// `ARGV`.
    pub args: &'a [&'a [u8]],
    /// The conditions under which it runs.
    pub now: RunConditions,
    /// The seed of `math.random`.
    pub random: u64,
}

/// How a run ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptOutcome {
    /// One reply has been written; it may be an error.
    Replied,
    /// [`super::host::CallOutcome::Stop`] aborted it and nothing has been written. It can be rerun
    /// from the start.
    Stopped,
}

/// Configuration of an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// Memory limit of the Lua state, in bytes. A script that exceeds it fails with an error.
    pub memory_max: usize,
    /// `redis.REDIS_VERSION`.
    pub version: String,
}

/// One thread's Lua state and compilation caches.
#[derive(Debug)]
pub struct ScriptEngine {
    options: Options,
    state: LuaSandbox,
    scripts: CompiledCache<Function>,
    libraries: CompiledCache<Table>,
    runs: u32,
    reported: ReportedMemory,
}

static TOTAL_MEMORY: AtomicUsize = AtomicUsize::new(0);

/// The bytes in the Lua states of all threads, as of their start or their last step of collection.
pub fn total_memory() -> usize {
    TOTAL_MEMORY.load(Ordering::Relaxed)
}

/// One engine's part of [`total_memory`].
#[derive(Debug, Default)]
struct ReportedMemory(usize);

impl ReportedMemory {
    fn set(&mut self, size: usize) {
        TOTAL_MEMORY.fetch_add(size.wrapping_sub(self.0), Ordering::Relaxed);
        self.0 = size;
    }
}

impl Drop for ReportedMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// An LRU cache of compiled code, keyed by the digest of its source.
#[derive(Debug)]
struct CompiledCache<T> {
    by_digest: HashMap<ScriptSha, (T, u64), BuildHasherDefault<IdentityHasher>>,
    /// Access counter, used to find the least recently used entry.
    uses: u64,
}

impl<T: Clone> CompiledCache<T> {
    fn new() -> CompiledCache<T> {
        CompiledCache { by_digest: HashMap::default(), uses: 0 }
    }

    fn get(&mut self, digest: &ScriptSha) -> Option<T> {
        let (compiled, used) = self.by_digest.get_mut(digest)?;
        self.uses += 1;
        *used = self.uses;
        Some(compiled.clone())
    }

    fn put(&mut self, digest: ScriptSha, compiled: T) {
        if self.by_digest.len() >= COMPILED_MAX {
            let oldest = self.by_digest.iter().min_by_key(|(_, (_, used))| *used);
            if let Some(oldest) = oldest.map(|(digest, _)| *digest) {
                self.by_digest.remove(&oldest);
            }
        }
        self.uses += 1;
        self.by_digest.insert(digest, (compiled, self.uses));
    }
}

impl ScriptEngine {
    /// Creates an engine.
    ///
    /// # Panics
    ///
    /// If Lua cannot be initialized because `memory_max` is under a megabyte.
    pub fn new(options: Options) -> ScriptEngine {
        let state = LuaSandbox::new(options.memory_max, &options.version)
            .expect("Lua initializes within its memory limit");
        let (scripts, libraries) = (CompiledCache::new(), CompiledCache::new());
        let mut reported = ReportedMemory::default();
        reported.set(state.lua.used_memory());
        ScriptEngine { options, state, scripts, libraries, runs: 0, reported }
    }

    /// Memory limit of the Lua state, in bytes.
    pub fn memory_max(&self) -> usize {
        self.options.memory_max
    }

    /// Memory in use by the Lua state, in bytes.
    pub(crate) fn used_memory(&self) -> usize {
        self.state.lua.used_memory()
    }

    /// Compiles `script`. The error is the reply text.
    pub fn check(&mut self, script: &ScriptSource) -> Result<(), String> {
        self.script(script).map(|_| ())
    }

    fn script(&mut self, script: &ScriptSource) -> Result<Function, String> {
        if let Some(compiled) = self.scripts.get(&script.digest) {
            return Ok(compiled);
        }
        let compiled = compile(&self.state.lua, script.code(), "@user_script", &self.state.eval);
        let compiled = compiled.map_err(|error| {
            self.collect_garbage();
            format!("ERR Error compiling script (new function): {}", error_message(&error))
        })?;
        self.scripts.put(script.digest, compiled.clone());
        Ok(compiled)
    }

    /// Runs `script` and writes its reply.
    pub fn eval(
        &mut self,
        script: &ScriptSource,
        request: &ScriptRequest<'_>,
        calls: &mut dyn LuaHost,
        reply: &mut Reply,
    ) -> ScriptOutcome {
        let compiled = match self.script(script) {
            Ok(compiled) => compiled,
            Err(text) => {
                reply.error(text);
                return ScriptOutcome::Replied;
            }
        };
        let name = ScriptName::Script(script.digest);
        self.run(
            &PreparedScript { function: compiled, name, flags: script.flags },
            request,
            calls,
            reply,
        )
    }

    /// Runs the function `name` of `library` and writes its reply.
    pub fn call(
        &mut self,
        library: &FunctionLibrary,
        name: &[u8],
        request: &ScriptRequest<'_>,
        calls: &mut dyn LuaHost,
        reply: &mut Reply,
    ) -> ScriptOutcome {
        let found = library.function(name).ok_or_else(|| "ERR Function not found".to_owned());
        let found = found.and_then(|info| {
            let functions = match self.libraries.get(&library.digest) {
                Some(functions) => functions,
                None => {
                    let functions = load(&self.state, library.code(), &mut || false)?.1;
                    self.libraries.put(library.digest, functions.clone());
                    functions
                }
            };
            let function: mlua::Result<Function> =
                functions.raw_get(BString::from(info.name.as_slice()));
            Ok((info, function.map_err(|_| "ERR Function not found")?))
        });
        match found {
            Ok((info, function)) => {
                let name = ScriptName::Function(&info.name);
                let ready = PreparedScript { function, name, flags: info.flags };
                self.run(&ready, request, calls, reply)
            }
            Err(text) => {
                self.collect_garbage();
                reply.error(text);
                ScriptOutcome::Replied
            }
        }
    }

    /// Runs a library's code, which registers its functions, and returns their metadata.
    /// `is_timed_out` is polled for a timeout.
    pub(crate) fn load(
        &mut self,
        digest: ScriptSha,
        code: &[u8],
        is_timed_out: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<FunctionInfo>, String> {
        let (info, functions) =
            load(&self.state, code, is_timed_out).inspect_err(|_| self.collect_garbage())?;
        self.libraries.put(digest, functions);
        Ok(info)
    }

    fn run(
        &mut self,
        ready: &PreparedScript<'_>,
        request: &ScriptRequest<'_>,
        calls: &mut dyn LuaHost,
        reply: &mut Reply,
    ) -> ScriptOutcome {
        if let Some(text) = ready.flags.rejection(request.now) {
            reply.error(text);
            return ScriptOutcome::Replied;
        }
        self.state.run.begin(ready.flags.access(request.now), request.random);
        let start = reply.bytes.len();
        let LuaSandbox { run, poll_hook, .. } = &self.state;
        let result = with_run(run, poll_hook, calls, || self.execute(ready, request, reply));
        let failure = run.failure.take();
        if run.abort_reason() == Some(AbortReason::Stopped) {
            reply.bytes.truncate(start);
            self.collect_garbage();
            return ScriptOutcome::Stopped;
        }
        let is_out_of_memory;
        if let Err(error) = result {
            calls.on_failed();
            // A coroutine, or a script that throws it again, puts a position before the error.
            is_out_of_memory = run.abort_reason() == Some(AbortReason::OutOfMemory)
                || error == NO_MEMORY
                || failure.as_ref().is_some_and(|it| it.text.ends_with(NO_MEMORY.as_bytes()));
            reply.bytes.truncate(start);
            reply.error(match run.abort_reason() {
                Some(AbortReason::OutOfMemory) => error_reply_text(&ready.name, None, NO_MEMORY),
                // It was killed while its reply was written.
                Some(_) if failure.is_none() => format!("ERR {KILLED}").into_bytes(),
                _ => error_reply_text(&ready.name, failure, &error),
            });
        } else {
            let error = reply.bytes[start..].strip_prefix(b"-").unwrap_or_default();
            is_out_of_memory = error.trim_ascii_end().ends_with(NO_MEMORY.as_bytes());
        }
        if is_out_of_memory {
            calls.on_out_of_memory("ERR not enough memory for the script");
        }
        self.collect_garbage();
        ScriptOutcome::Replied
    }

    /// Runs `function` and writes its result as the reply.
    fn execute(
        &self,
        ready: &PreparedScript<'_>,
        request: &ScriptRequest<'_>,
        reply: &mut Reply,
    ) -> Result<(), String> {
        let code = (&ready.function, matches!(ready.name, ScriptName::Function(_)));
        match self.state.enter(code, [request.keys, request.args], reply) {
            Ok(None) => Ok(()),
            Ok(Some(Value::String(text))) => Err(text.to_string_lossy()),
            Ok(Some(_)) => Err("execution failure".to_owned()),
            Err(error) => Err(error_message(&error)),
        }
    }

    /// Collects garbage after a run, and rebuilds the engine if too much memory remains in use.
    fn collect_garbage(&mut self) {
        self.runs += 1;
        let half = self.options.memory_max / 2;
        if self.runs.is_multiple_of(RUNS_PER_GC_STEP) {
            // The step may finish a cycle. If it fails, the check below catches the effect.
            let _ = self.state.lua.gc_step();
            self.reported.set(self.used_memory());
        }
        if self.used_memory() > half {
            let _ = self.state.lua.gc_collect();
            if self.used_memory() > half {
                *self = ScriptEngine::new(self.options.clone());
            }
        }
    }
}

/// A function that is ready to run.
struct PreparedScript<'a> {
    function: Function,
    name: ScriptName<'a>,
    flags: ScriptFlags,
}

/// How errors refer to a script.
enum ScriptName<'a> {
    Script(ScriptSha),
    Function(&'a [u8]),
}

impl fmt::Display for ScriptName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ScriptName::Script(digest) => f.write_str(&digest.text()),
            ScriptName::Function(name) => f.write_str(&String::from_utf8_lossy(name)),
        }
    }
}

/// The error reply's text for a script that failed.
#[cold]
fn error_reply_text(name: &ScriptName<'_>, failure: Option<ScriptFailure>, error: &str) -> Vec<u8> {
    let Some(ScriptFailure { mut text, location }) = failure.filter(|_| error != NO_MEMORY) else {
        return format!("ERR Error running script {name}, {error}").into_bytes();
    };
    if let Some((source, line)) = location {
        text.extend_from_slice(format!(" script: {name}, on {source}:{line}.").as_bytes());
    }
    until_nul(&text).to_vec()
}

#[doc(hidden)]
#[deprecated(note = "renamed to `ScriptEngine`, `ScriptRequest`, `ScriptOutcome`")]
pub use self::{ScriptEngine as Engine, ScriptOutcome as Ending, ScriptRequest as Request};
