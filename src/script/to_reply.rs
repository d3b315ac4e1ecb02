//! Converts a script's return value to the client's reply. Tables are read directly from the Lua
//! stack.
#![allow(unsafe_code)]

use std::ffi::c_int;

use mlua::ffi::{self, lua_State};

use super::error_report::until_nul;
use super::number::to_c_integer;
use super::stack::{pop, push_string, string};
use crate::resp::reply::{Protocol, Reply};

/// Maximum nesting depth. Redis stops only at the Lua stack limit, thousands of levels deeper than
/// any client reads.
const DEPTH_MAX: usize = 256;

/// Writes the value on top of the stack as one reply, and pops it. `script` is the protocol that
/// the script selected, which determines how booleans are converted.
///
/// # Safety
///
/// `state` has a value on top and is inside a protected call.
pub(in crate::script) unsafe fn write(state: *mut lua_State, script: Protocol, reply: &mut Reply) {
    unsafe { LuaReplyWriter { script, reply }.value(state, 0) }
}

fn boolean(flag: bool, script: Protocol, reply: &mut Reply) {
    match (script, flag) {
        (Protocol::Resp3, flag) => reply.boolean(flag),
        (Protocol::Resp2, true) => reply.integer(1),
        (Protocol::Resp2, false) => reply.null(),
    }
}

struct LuaReplyWriter<'a> {
    script: Protocol,
    reply: &'a mut Reply,
}

/// Pushes the field `name` of the table on top of the stack and returns its type.
unsafe fn push_field(state: *mut lua_State, name: &[u8]) -> c_int {
    unsafe {
        push_string(state, name);
        ffi::lua_rawget(state, -2);
        ffi::lua_type(state, -1)
    }
}

impl LuaReplyWriter<'_> {
    /// Writes the value on top of the stack, at nesting level `depth`, and pops it.
    ///
    /// # Safety
    ///
    /// `state` has a value on top and is inside a protected call.
    unsafe fn value(&mut self, state: *mut lua_State, depth: usize) {
        unsafe {
            match ffi::lua_type(state, -1) {
                ffi::LUA_TSTRING => self.reply.bulk(string(state, -1)),
                ffi::LUA_TNUMBER => self.reply.integer(to_c_integer(ffi::lua_tonumber(state, -1))),
                ffi::LUA_TBOOLEAN => {
                    boolean(ffi::lua_toboolean(state, -1) != 0, self.script, self.reply);
                }
                ffi::LUA_TTABLE if depth == DEPTH_MAX || ffi::lua_checkstack(state, 8) == 0 => {
                    self.reply.error("ERR reached lua stack limit");
                }
                ffi::LUA_TTABLE => {
                    let top = ffi::lua_gettop(state);
                    if !self.write_typed_table(state, depth + 1) {
                        ffi::lua_settop(state, top);
                        self.array(state, depth + 1);
                    }
                    ffi::lua_settop(state, top);
                }
                _ => self.reply.null(),
            }
            pop(state);
        }
    }

    /// Writes the table on top of the stack if one of its fields marks it as a reply type other
    /// than array. May leave extra values above it.
    #[inline(never)]
    unsafe fn write_typed_table(&mut self, state: *mut lua_State, depth: usize) -> bool {
        unsafe {
            let top = ffi::lua_gettop(state);
            if push_field(state, b"err") == ffi::LUA_TSTRING {
                self.reply.error(until_nul(string(state, -1)));
                return true;
            }
            ffi::lua_settop(state, top);
            if push_field(state, b"ok") == ffi::LUA_TSTRING {
                self.reply.status(until_nul(string(state, -1)));
                return true;
            }
            ffi::lua_settop(state, top);
            if push_field(state, b"double") == ffi::LUA_TNUMBER {
                self.reply.double(ffi::lua_tonumber(state, -1));
                return true;
            }
            ffi::lua_settop(state, top);
            if push_field(state, b"big_number") == ffi::LUA_TSTRING {
                self.reply.big_number(string(state, -1));
                return true;
            }
            ffi::lua_settop(state, top);
            if push_field(state, b"verbatim_string") == ffi::LUA_TTABLE
                && push_field(state, b"format") == ffi::LUA_TSTRING
            {
                ffi::lua_insert(state, -2);
                if push_field(state, b"string") == ffi::LUA_TSTRING {
                    self.reply.verbatim_as(string(state, -3), string(state, -1));
                    return true;
                }
            }
            ffi::lua_settop(state, top);
            if push_field(state, b"map") == ffi::LUA_TTABLE {
                let count = self.count(state);
                self.reply.map(count);
                self.pairs(state, true, depth);
                return true;
            }
            ffi::lua_settop(state, top);
            if push_field(state, b"set") == ffi::LUA_TTABLE {
                let count = self.count(state);
                self.reply.set(count);
                self.pairs(state, false, depth);
                return true;
            }
            false
        }
    }

    /// How many pairs the table on top of the stack has.
    unsafe fn count(&self, state: *mut lua_State) -> usize {
        let mut count = 0;
        unsafe {
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, -2) != 0 {
                pop(state);
                count += 1;
            }
        }
        count
    }

    /// Writes the keys of the table on top of the stack, and their values if `with_values`.
    unsafe fn pairs(&mut self, state: *mut lua_State, with_values: bool, depth: usize) {
        unsafe {
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, -2) != 0 {
                ffi::lua_pushvalue(state, -2);
                self.value(state, depth);
                if with_values {
                    self.value(state, depth);
                } else {
                    pop(state);
                }
            }
        }
    }

    /// Writes the values of the table on top of the stack, from 1 up to the first nil.
    #[inline(never)]
    unsafe fn array(&mut self, state: *mut lua_State, depth: usize) {
        // Lua's length is correct unless the table has holes. In that case the header is rewritten.
        let start = self.reply.bytes.len();
        let declared_len = unsafe { ffi::lua_objlen(state, -1) };
        self.reply.array(declared_len);
        let body = self.reply.bytes.len();
        let mut count = 0;
        unsafe {
            loop {
                ffi::lua_rawgeti(state, -1, count as i64 + 1);
                if ffi::lua_type(state, -1) == ffi::LUA_TNIL {
                    pop(state);
                    break;
                }
                self.value(state, depth);
                count += 1;
            }
        }
        if count != declared_len {
            let items = self.reply.bytes.split_off(body);
            self.reply.bytes.truncate(start);
            self.reply.array(count);
            self.reply.bytes.extend_from_slice(&items);
        }
    }
}
