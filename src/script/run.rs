//! The context of the script run on the current thread: its host, and whether it was aborted.
//!
//! Lua functions outlive every run, but the host lives for only one. It is therefore put in a
//! scoped thread-local for the duration of the run.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use mlua::Lua;
use scoped_tls_hkt::scoped_thread_local;

use super::error::{ScriptError, ScriptFailure};
use super::host::{Interrupt, LuaHost, ScriptAccess};
use super::poll_hook::{PollHook, clear_poll_request, is_poll_requested};
use kvorum_resp::reply::{Protocol, Reply};

scoped_thread_local!(static mut CALLS: for<'a> &'a mut (dyn LuaHost + 'a));
scoped_thread_local!(static RUN: RunContext);

/// Number of steps of long-running Rust work between two interrupt polls.
const STEPS_PER_POLL: u32 = 1 << 16;

/// The reply buffer is retained between runs up to this capacity.
const RETAINED_REPLY_MAX: usize = 64 << 10;

/// Per-run state shared by the functions of one Lua state.
#[derive(Debug)]
pub(crate) struct RunContext {
    /// What the script may do.
    pub(crate) access: Cell<ScriptAccess>,
    /// The protocol in which the script wants its commands' replies.
    pub(crate) protocol: Cell<Protocol>,
    /// Why the run was aborted, if it was.
    abort_reason: Cell<Option<AbortReason>>,
    /// The error that ended the run.
    pub(crate) failure: RefCell<Option<ScriptFailure>>,
    /// Buffer for command replies before they are converted to Lua values.
    pub(crate) reply: RefCell<Reply>,
    /// Buffer of `cjson.encode`, shared by all instances of the library.
    pub(crate) json: RefCell<Vec<u8>>,
    /// Bytes that Rust functions have buffered while they wait for a callback, which may nest.
    pub(crate) buffered: Cell<usize>,
    /// Bytes in the tracebacks of caught errors that may not have been collected yet.
    pub(crate) tracebacks: Cell<usize>,
    /// A panic that was caught above Lua's frames, to be resumed after the run.
    pub(crate) panic: RefCell<Option<Box<dyn Any + Send>>>,
    /// Steps until the next interrupt poll.
    steps: Cell<u32>,
    samples: Cell<u8>,
    /// The state of `math.random`.
    pub(crate) rng: Cell<u64>,
    /// Limit in bytes on Lua's memory, and on what Rust functions may buffer outside it.
    pub(crate) memory_max: usize,
}

/// Why a script was aborted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AbortReason {
    /// The host stopped it.
    Stopped,
    /// It was killed.
    Killed,
    /// Its reply, its call stack or one of its errors is too large.
    OutOfMemory,
}

impl RunContext {
    /// Creates a context with a memory limit of `memory_max` bytes.
    pub(crate) fn new(memory_max: usize) -> RunContext {
        RunContext {
            access: Cell::new(ScriptAccess::All),
            protocol: Cell::new(Protocol::Resp2),
            abort_reason: Cell::new(None),
            failure: RefCell::new(None),
            reply: RefCell::default(),
            json: RefCell::default(),
            buffered: Cell::new(0),
            tracebacks: Cell::new(0),
            panic: RefCell::new(None),
            steps: Cell::new(STEPS_PER_POLL),
            samples: Cell::new(0),
            rng: Cell::new(0),
            memory_max,
        }
    }

    /// Resets the context for a new run.
    pub(crate) fn begin(&self, access: ScriptAccess, random: u64) {
        let mut reply = self.reply.borrow_mut();
        if reply.bytes.capacity() > RETAINED_REPLY_MAX {
            *reply = Reply::default();
        }
        self.access.set(access);
        self.protocol.set(Protocol::Resp2);
        self.abort_reason.set(None);
        self.failure.take();
        self.buffered.set(0);
        self.rng.set(random);
    }

    /// Why the run was aborted, if it was.
    pub(crate) fn abort_reason(&self) -> Option<AbortReason> {
        self.abort_reason.get()
    }

    /// Aborts the run. Returns the error to throw, which scripts cannot catch.
    pub(crate) fn abort(&self, reason: AbortReason) -> mlua::Error {
        if self.abort_reason.get().is_none() {
            self.abort_reason.set(Some(reason));
        }
        ScriptError::Aborted.into()
    }

    /// True at one call in 256, for a check that is too slow for each.
    pub(crate) fn is_sample_due(&self) -> bool {
        self.samples.replace(self.samples.get().wrapping_add(1)) == 0
    }

    /// Asks the host whether the script may continue.
    pub(crate) fn poll_interrupt(&self) -> mlua::Result<()> {
        clear_poll_request();
        if self.abort_reason.get().is_some() {
            return Err(ScriptError::Aborted.into());
        }
        if !CALLS.is_set() {
            return Ok(());
        }
        // Lua frames may be on the stack, and a panic must not unwind through them.
        match catch_unwind(AssertUnwindSafe(|| CALLS.with(|host| host.pulse()))) {
            Ok(Interrupt::Continue) => Ok(()),
            Ok(Interrupt::Kill) => Err(self.abort(AbortReason::Killed)),
            Err(panic) => {
                *self.panic.borrow_mut() = Some(panic);
                Err(self.abort(AbortReason::Stopped))
            }
        }
    }

    /// Counts a step of long-running work, and polls for an interrupt periodically or on request.
    #[inline]
    pub(crate) fn step(&self) -> mlua::Result<()> {
        let left = self.steps.get() - 1;
        if left > 0 && !is_poll_requested() {
            self.steps.set(left);
            return Ok(());
        }
        self.steps.set(STEPS_PER_POLL);
        self.poll_interrupt()
    }

    /// Fails if Lua's memory use exceeds the limit.
    pub(crate) fn check_memory(&self, lua: &Lua) -> mlua::Result<()> {
        self.check_size(lua.used_memory())
    }

    /// Checks Lua's memory periodically while a decoder creates many small values, one per step.
    #[inline]
    pub(crate) fn sample_memory(&self, lua: &Lua) -> mlua::Result<()> {
        if self.steps.get().is_multiple_of(1024) { self.check_memory(lua) } else { Ok(()) }
    }

    /// Fails if `size` exceeds `memory_max`.
    #[inline]
    pub(crate) fn check_size(&self, size: usize) -> mlua::Result<()> {
        if size > self.memory_max { Err(no_memory()) } else { Ok(()) }
    }

    /// Limit in bytes on a script's reply, and on the arguments of one of its commands. Only values
    /// that are repeated can reach it.
    pub(crate) fn output_max(&self) -> usize {
        self.memory_max.saturating_mul(2)
    }
}

/// Lua's out-of-memory message.
pub(crate) const NO_MEMORY: &str = "not enough memory";

fn no_memory() -> mlua::Error {
    mlua::Error::MemoryError(NO_MEMORY.to_owned())
}

/// Lifts Lua's memory limit until it is dropped.
///
/// Under a limit, every string or table that Rust creates can fail, and `mlua` then uses a path
/// that is several times slower. So the limit applies only while a script's own code runs. Our
/// functions allocate an amount bounded by their input, or call [`RunContext::check_memory`].
pub(crate) struct UnlimitedMemoryGuard<'a> {
    lua: &'a Lua,
    saved_limit: usize,
}

impl UnlimitedMemoryGuard<'_> {
    /// Lifts the limit of `lua`.
    pub(crate) fn new(lua: &Lua) -> UnlimitedMemoryGuard<'_> {
        UnlimitedMemoryGuard { lua, saved_limit: lua.set_memory_limit(0).unwrap_or_default() }
    }

    /// Fails if live values exceed the lifted limit. Lua would notice only at its next allocation,
    /// and a script can keep results without one.
    #[inline]
    pub(crate) fn check(&self) -> mlua::Result<()> {
        let is_exceeded = || self.saved_limit > 0 && self.lua.used_memory() > self.saved_limit;
        if is_exceeded() {
            self.lua.gc_collect()?;
            if is_exceeded() {
                return Err(no_memory());
            }
        }
        Ok(())
    }
}

impl Drop for UnlimitedMemoryGuard<'_> {
    fn drop(&mut self) {
        let _ = self.lua.set_memory_limit(self.saved_limit);
    }
}

/// Makes `host`, `run` and `hook` current on this thread while `work` runs.
pub(crate) fn with_run<T>(
    run: &RunContext,
    hook: &PollHook,
    host: &mut dyn LuaHost,
    work: impl FnOnce() -> T,
) -> T {
    let result = CALLS.set(host, || RUN.set(run, || hook.accept_requests(work)));
    if let Some(panic) = run.panic.take() {
        resume_unwind(panic);
    }
    result
}

/// The current run of this thread.
pub(crate) fn current_run() -> Option<*const RunContext> {
    RUN.is_set().then(|| RUN.with(std::ptr::from_ref))
}

/// Whether a script runs on this thread.
pub(crate) fn is_running() -> bool {
    CALLS.is_set()
}

/// Calls `action` with the host of the running script.
pub(crate) fn with_host<T>(action: impl FnOnce(&mut dyn LuaHost) -> T) -> T {
    CALLS.with(|host| action(host))
}
