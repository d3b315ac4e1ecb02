//! Raw Lua stack access for hot paths: command arguments, replies and JSON. Going through `mlua`
//! values costs about a thousand instructions per item, and these paths handle many items.
//!
//! **Lua throws with `longjmp`, which skips destructors.** Code that uses the raw stack must
//! therefore either hold only values that need no drop while it calls Lua, or make only calls that
//! cannot fail: with the memory limit lifted
//! ([`UnlimitedMemoryGuard`](super::run::UnlimitedMemoryGuard)) and no invalid table keys. A panic
//! must not unwind through Lua's frames either.
#![allow(unsafe_code)]

use std::ffi::{CString, c_char, c_int, c_void};
use std::slice::{self, Chunks};

use mlua::ffi::{self, lua_State};
use mlua::{Function, Lua, Value};

use super::poll_hook::is_poll_requested;
use super::run::current_run;

/// Bytes of source between two interrupt polls. Some expressions compile in quadratic time.
const SOURCE_BYTES_PER_POLL: usize = 1024;

/// Number of items of a table between two interrupt polls.
const ITEMS_PER_POLL: usize = 4096;

/// Compiles `source`, which must not be bytecode. If the run is aborted, the source ends early.
pub(crate) fn load_with_polls(lua: &Lua, source: &[u8], name: &str) -> mlua::Result<Function> {
    unsafe extern "C-unwind" fn read(
        _: *mut lua_State,
        pieces: *mut c_void,
        size: *mut usize,
    ) -> *const c_char {
        unsafe {
            let piece = (*pieces.cast::<Chunks<'_, u8>>()).next().unwrap_or_default();
            let is_aborted = current_run().is_some_and(|run| (*run).poll_interrupt().is_err());
            *size = if is_aborted { 0 } else { piece.len() };
            piece.as_ptr().cast()
        }
    }
    assert_ne!(source.first(), Some(&b'\x1b'), "Lua would load it as bytecode");
    let name = CString::new(name).map_err(mlua::Error::runtime)?;
    let mut pieces = source.chunks(SOURCE_BYTES_PER_POLL);
    // SAFETY: `pieces` and `name` outlive the call, which does not throw and pushes one value.
    let loaded: Value = unsafe {
        lua.exec_raw((), |state| {
            ffi::lua_load(state, read, (&raw mut pieces).cast(), name.as_ptr());
        })
    }?;
    match loaded {
        Value::Function(function) => Ok(function),
        why => Err(mlua::Error::runtime(
            why.as_string().map(|text| text.to_string_lossy()).unwrap_or_default(),
        )),
    }
}

/// Polls for an interrupt, and throws if the run is aborted.
///
/// # Safety
///
/// The stack has room for a value, and this runs in a protected call.
#[cold]
pub(crate) unsafe fn poll_or_throw(state: *mut lua_State) {
    // SAFETY: the engine keeps the run alive until the script has ended.
    unsafe {
        if current_run().is_some_and(|run| (*run).poll_interrupt().is_err()) {
            ffi::lua_pushnil(state);
            ffi::lua_error(state);
        }
    }
}

/// Polls periodically, and on request, in a loop that has handled `count` items.
///
/// # Safety
///
/// As for [`poll_or_throw`].
#[inline]
pub(crate) unsafe fn poll_at(state: *mut lua_State, count: usize) {
    if count.is_multiple_of(ITEMS_PER_POLL) || is_poll_requested() {
        unsafe { poll_or_throw(state) }
    }
}

/// The bytes of the string at `index`. They stay valid while the string is on the stack.
///
/// # Safety
///
/// There is a string at `index`, and `'a` ends before it leaves the stack.
pub(crate) unsafe fn string<'a>(state: *mut lua_State, index: c_int) -> &'a [u8] {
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
pub(crate) unsafe fn push_string(state: *mut lua_State, bytes: &[u8]) {
    // The pointer of an empty slice may dangle, which C does not allow.
    let start = if bytes.is_empty() { c"".as_ptr() } else { bytes.as_ptr().cast::<c_char>() };
    unsafe { ffi::lua_pushlstring_(state, start, bytes.len()) };
}

/// Removes the value on top.
///
/// # Safety
///
/// The stack is not empty.
pub(crate) unsafe fn pop(state: *mut lua_State) {
    unsafe { ffi::lua_settop(state, -2) };
}

/// Pushes a table of strings.
///
/// # Safety
///
/// The stack has room for two values, and this runs in a protected call.
pub(crate) unsafe fn push_string_table(state: *mut lua_State, strings: &[&[u8]]) {
    unsafe {
        ffi::lua_createtable(state, strings.len() as c_int, 0);
        for (index, string) in (1..).zip(strings) {
            push_string(state, string);
            ffi::lua_rawseti(state, -2, index);
        }
    }
}
