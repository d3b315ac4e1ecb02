//! Raw Lua stack access for hot paths: command arguments, replies and JSON. Going through `mlua`
//! values costs about a thousand instructions per item, and these paths handle many items.
//!
//! **Lua throws with `longjmp`, which skips destructors.** Code that uses the raw stack must
//! therefore either hold only values that need no drop while it calls Lua, or make only calls that
//! cannot fail: with the memory limit lifted
//! ([`UnlimitedMemoryGuard`](super::run::UnlimitedMemoryGuard)) and no invalid table keys. A panic
//! must not unwind through Lua's frames either.
#![allow(unsafe_code)]

use std::ffi::{c_char, c_int};
use std::slice;

use mlua::Lua;
use mlua::ffi::{self, lua_State};

use super::run::{AbortReason, current_run};

/// Number of Lua instructions between two interrupt polls: some tens of microseconds.
const INSTRUCTIONS_PER_POLL: c_int = 20_000;

/// Number of items of a table between two interrupt polls.
const ITEMS_PER_POLL: usize = 4096;

/// Maximum call depth, counting tail calls. At 2^30, `mlua` never finishes a traceback.
const LEVELS_MAX: c_int = if cfg!(test) { 1 << 21 } else { 1 << 29 };

/// Makes Lua code poll for an interrupt, also in coroutines. A hook of `mlua` would overwrite the
/// locals of the function that it interrupts, which the closures of a library may still refer to.
pub(in crate::script) fn install_poll_hook(lua: &Lua) -> mlua::Result<()> {
    unsafe extern "C-unwind" fn hook(state: *mut lua_State, frame: *mut ffi::lua_Debug) {
        unsafe {
            if ffi::lua_getstack(state, LEVELS_MAX, frame) != 0
                && let Some(run) = current_run()
            {
                (*run).abort(AbortReason::OutOfMemory);
            }
            poll_or_throw(state);
        }
    }
    // SAFETY: Lua gives a hook room on the stack, and lets it throw.
    unsafe {
        lua.exec_raw((), |state| {
            ffi::lua_sethook(state, Some(hook), ffi::LUA_MASKCOUNT, INSTRUCTIONS_PER_POLL);
        })
    }
}

/// Polls for an interrupt, and throws if the run is aborted.
///
/// # Safety
///
/// The stack has room for a value, and this runs in a protected call.
#[cold]
pub(in crate::script) unsafe fn poll_or_throw(state: *mut lua_State) {
    // SAFETY: the engine keeps the run alive until the script has ended.
    unsafe {
        if current_run().is_some_and(|run| (*run).poll_interrupt().is_err()) {
            ffi::lua_pushnil(state);
            ffi::lua_error(state);
        }
    }
}

/// Polls periodically in a loop that has handled `count` items.
///
/// # Safety
///
/// As for [`poll_or_throw`].
#[inline]
pub(in crate::script) unsafe fn poll_at(state: *mut lua_State, count: usize) {
    if count.is_multiple_of(ITEMS_PER_POLL) {
        unsafe { poll_or_throw(state) }
    }
}

/// The bytes of the string at `index`. They stay valid while the string is on the stack.
///
/// # Safety
///
/// There is a string at `index`, and `'a` ends before it leaves the stack.
pub(in crate::script) unsafe fn string<'a>(state: *mut lua_State, index: c_int) -> &'a [u8] {
    let mut len = 0;
    unsafe {
        let start = ffi::lua_tolstring(state, index, &mut len);
        slice::from_raw_parts(start.cast(), len)
    }
}

/// Pushes a string.
///
/// # Safety
///
/// The stack has room for it.
pub(in crate::script) unsafe fn push_string(state: *mut lua_State, bytes: &[u8]) {
    // The pointer of an empty slice may dangle, which C does not allow.
    let start = if bytes.is_empty() { c"".as_ptr() } else { bytes.as_ptr().cast::<c_char>() };
    unsafe { ffi::lua_pushlstring_(state, start, bytes.len()) };
}

/// Removes the value on top.
///
/// # Safety
///
/// The stack is not empty.
pub(in crate::script) unsafe fn pop(state: *mut lua_State) {
    unsafe { ffi::lua_settop(state, -2) };
}

/// Pushes a table of strings.
///
/// # Safety
///
/// The stack has room for two values, and this runs in a protected call.
pub(in crate::script) unsafe fn push_string_table(state: *mut lua_State, strings: &[&[u8]]) {
    unsafe {
        ffi::lua_createtable(state, strings.len() as c_int, 0);
        for (index, string) in (1..).zip(strings) {
            push_string(state, string);
            ffi::lua_rawseti(state, -2, index);
        }
    }
}
