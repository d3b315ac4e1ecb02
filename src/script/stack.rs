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

use mlua::ffi::{self, lua_State};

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
    unsafe { ffi::lua_pushlstring(state, bytes.as_ptr().cast::<c_char>(), bytes.len()) };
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
