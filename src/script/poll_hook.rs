//! The hook that makes Lua code poll its host: after a number of instructions, and on request.
//!
//! A count alone bounds no time, because one instruction may copy, compare or parse 100 MB. Reading
//! a clock or a flag at each instruction would slow every script down. So the host calls
//! [`request_poll`] from the signal handler of a timer, and the hook runs before the next
//! instruction. `lua_sethook` is the one function that Lua allows in a signal handler; its own
//! interpreter handles Ctrl-C that way.
//!
//! The interrupted code may overwrite the new count. That request is then late, by at most the
//! usual count or the time to the next request.
//!
//! Invariant: [`RUNNING`] is null or a live Lua thread, and only its own OS thread touches it. Each
//! coroutine has its own count, so it is the innermost coroutine that runs.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, AtomicPtr, Ordering, compiler_fence};

use mlua::ffi::{self, lua_State};
use mlua::{Function, Lua, Table};

use super::run::{AbortReason, current_run};
use super::stack::poll_or_throw;

/// Number of Lua instructions between two polls, unless one is requested.
const INSTRUCTIONS_PER_POLL: c_int = 200;

/// Maximum call depth, counting tail calls. At 2^30, `mlua` never finishes a traceback.
const LEVELS_MAX: c_int = if cfg!(test) { 1 << 21 } else { 1 << 29 };

// A signal handler may use these: they are atomic, and need neither initialization nor a drop.
thread_local! {
    static RUNNING: AtomicPtr<lua_State> = const { AtomicPtr::new(null_mut()) };
    static IS_REQUESTED: AtomicBool = const { AtomicBool::new(false) };
}

/// Makes the script that runs on this thread, if any, poll its host when its current operation ends.
/// It is async-signal-safe.
pub fn request_poll() {
    let state = running();
    if !state.is_null() {
        IS_REQUESTED.with(|it| it.store(true, Ordering::Relaxed));
        // SAFETY: `state` is alive, by the module's invariant.
        unsafe { poll_after(state, 1) };
    }
}

/// Whether a request waits for its poll. For loops that run no Lua instructions.
#[inline]
pub(crate) fn is_poll_requested() -> bool {
    IS_REQUESTED.with(|it| it.load(Ordering::Relaxed))
}

/// Records that the host is being polled.
pub(crate) fn clear_poll_request() {
    IS_REQUESTED.with(|it| it.store(false, Ordering::Relaxed));
}

#[inline]
fn running() -> *mut lua_State {
    RUNNING.with(|it| it.load(Ordering::Relaxed))
}

/// # Safety
///
/// `state` is null, or stays alive until the next call.
#[inline]
unsafe fn set_running(state: *mut lua_State) {
    RUNNING.with(|it| it.store(state, Ordering::Relaxed));
    // A signal handler must see this before the previous state can be freed.
    compiler_fence(Ordering::SeqCst);
}

/// The hook of one Lua state.
#[derive(Debug)]
pub(crate) struct PollHook {
    main_thread: *mut lua_State,
    /// Keeps `main_thread` alive.
    _lua: Lua,
}

impl PollHook {
    /// Sets the hook, which coroutines inherit, and replaces `coroutine.resume`. No Lua code may be
    /// running. A hook of `mlua` would overwrite the locals of the function that it interrupts,
    /// which the closures of a library may still refer to.
    pub(crate) fn install(lua: &Lua) -> mlua::Result<PollHook> {
        let coroutine: Table = lua.globals().raw_get("coroutine")?;
        let mut main_thread = null_mut();
        // SAFETY: the upvalue that `resume` documents is on the stack.
        let wrapped: Function = unsafe {
            lua.exec_raw(coroutine.raw_get::<Function>("resume")?, |state| {
                main_thread = state;
                poll_after(state, INSTRUCTIONS_PER_POLL);
                ffi::lua_pushcclosure(state, resume, 1);
            })
        }?;
        coroutine.raw_set("resume", wrapped)?;
        Ok(PollHook { main_thread, _lua: lua.clone() })
    }

    /// Directs this thread's requests to this Lua state while `work` runs.
    #[inline]
    pub(crate) fn accept_requests<T>(&self, work: impl FnOnce() -> T) -> T {
        struct RunningGuard;
        impl Drop for RunningGuard {
            fn drop(&mut self) {
                // SAFETY: it is null.
                unsafe { set_running(null_mut()) }
            }
        }
        let _guard = RunningGuard;
        // SAFETY: `self` outlives the guard.
        unsafe { set_running(self.main_thread) };
        work()
    }
}

/// Makes `state` poll after `count` instructions. It only writes four fields of `state`.
unsafe fn poll_after(state: *mut lua_State, count: c_int) {
    unsafe { ffi::lua_sethook(state, Some(hook), ffi::LUA_MASKCOUNT, count) };
}

/// Lua gives a hook room on the stack, and lets it throw.
unsafe extern "C-unwind" fn hook(state: *mut lua_State, frame: *mut ffi::lua_Debug) {
    unsafe {
        poll_after(state, INSTRUCTIONS_PER_POLL);
        if let Some(run) = current_run()
            && (*run).is_sample_due()
            && ffi::lua_getstack(state, LEVELS_MAX, frame) != 0
        {
            (*run).abort(AbortReason::OutOfMemory);
        }
        poll_or_throw(state);
    }
}

/// `coroutine.resume`, which directs requests to the coroutine meanwhile. Its upvalue is Lua's own.
unsafe extern "C-unwind" fn resume(state: *mut lua_State) -> c_int {
    unsafe {
        let (count, outer) = (ffi::lua_gettop(state), running());
        // A copy at index 1 keeps the coroutine alive.
        ffi::lua_pushvalue(state, 1);
        ffi::lua_insert(state, 1);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 2);
        switch_to(ffi::lua_tothread(state, 1));
        // Lua's function throws if a stack cannot grow, which must not skip the switch back.
        let status = ffi::lua_pcall(state, count, ffi::LUA_MULTRET, 0);
        switch_to(outer);
        if status != 0 {
            ffi::lua_error(state);
        }
        ffi::lua_gettop(state) - 1
    }
}

/// As [`set_running`]. It also passes on a request, since a coroutine may end before it has polled.
unsafe fn switch_to(state: *mut lua_State) {
    unsafe { set_running(state) };
    if is_poll_requested() {
        request_poll();
    }
}
