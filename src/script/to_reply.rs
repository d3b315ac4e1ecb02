//! Converts a script's return value to the client's reply. Tables are read directly from the Lua
//! stack.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::ops::Range;

use mlua::ffi::{self, lua_State};

use super::error_report::until_nul;
use super::number::to_c_integer;
use super::run::{AbortReason, RunContext};
use super::stack::{poll_at, poll_or_throw, pop, push_string, string};
use kvorum_resp::reply::{Protocol, Reply};

/// Maximum nesting depth. Redis stops only at the Lua stack limit, thousands of levels deeper than
/// any client reads.
const DEPTH_MAX: usize = 256;

/// Bytes of a reply between two checks of its size, and interrupt polls.
const BYTES_PER_CHECK: usize = 256 << 10;

/// Writes the value on top of the stack as one reply, and pops it. Aborts the run and throws if the
/// reply is too large: a table that contains itself twice has 2^256 elements.
///
/// # Safety
///
/// `state` has a value on top and is inside a protected call.
pub(crate) unsafe fn write(state: *mut lua_State, run: &RunContext, reply: &mut Reply) {
    let start = reply.bytes.len();
    unsafe {
        LuaReplyWriter { run, reply, start, check_at: start + BYTES_PER_CHECK }.value(state, 0)
    }
}

fn boolean(flag: bool, script: Protocol, reply: &mut Reply) {
    match (script, flag) {
        (Protocol::Resp3, flag) => reply.boolean(flag),
        (Protocol::Resp2, true) => reply.integer(1),
        (Protocol::Resp2, false) => reply.null(),
    }
}

struct LuaReplyWriter<'a> {
    run: &'a RunContext,
    reply: &'a mut Reply,
    /// The offsets in `reply` of this reply, and of the next check.
    start: usize,
    check_at: usize,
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
    #[cold]
    unsafe fn check(&mut self, state: *mut lua_State) {
        self.check_at = self.reply.bytes.len() + BYTES_PER_CHECK;
        if self.reply.bytes.len() - self.start > self.run.output_max() {
            // Truncating would keep the allocation.
            self.reply.bytes = self.reply.bytes[..self.start].into();
            self.run.abort(AbortReason::OutOfMemory);
        }
        unsafe { poll_or_throw(state) }
    }

    /// Replaces the header at `old` by one for `count` items.
    #[cold]
    fn rewrite_header(&mut self, old: Range<usize>, header: fn(&mut Reply, usize), count: usize) {
        let items = self.reply.bytes.split_off(old.end);
        self.reply.bytes.truncate(old.start);
        header(self.reply, count);
        self.reply.bytes.extend_from_slice(&items);
    }

    /// Writes the value on top of the stack, at nesting level `depth`, and pops it.
    ///
    /// # Safety
    ///
    /// `state` has a value on top and is inside a protected call.
    unsafe fn value(&mut self, state: *mut lua_State, depth: usize) {
        unsafe {
            if self.reply.bytes.len() > self.check_at {
                self.check(state);
            }
            match ffi::lua_type(state, -1) {
                ffi::LUA_TSTRING => self.reply.bulk(string(state, -1)),
                ffi::LUA_TNUMBER => self.reply.integer(to_c_integer(ffi::lua_tonumber(state, -1))),
                ffi::LUA_TBOOLEAN => {
                    boolean(
                        ffi::lua_toboolean(state, -1) != 0,
                        self.run.protocol.get(),
                        self.reply,
                    );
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
    #[inline(never)] // Common requests skip it.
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
                self.pairs(state, true, depth);
                return true;
            }
            ffi::lua_settop(state, top);
            if push_field(state, b"set") == ffi::LUA_TTABLE {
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
                poll_at(state, count);
            }
        }
        count
    }

    /// Writes the table on top of the stack as a map if `with_values`, or else its keys as a set.
    unsafe fn pairs(&mut self, state: *mut lua_State, with_values: bool, depth: usize) {
        let header = if with_values { Reply::map } else { Reply::set };
        let (start, declared_len) = (self.reply.bytes.len(), unsafe { self.count(state) });
        header(self.reply, declared_len);
        let (body, mut count) = (self.reply.bytes.len(), 0);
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
                count += 1;
            }
        }
        // The collector may have removed entries of a weak table meanwhile.
        if count != declared_len {
            self.rewrite_header(start..body, header, count);
        }
    }

    /// Writes the values of the table on top of the stack, from 1 up to the first nil.
    #[inline(never)] // Common requests skip it.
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
            self.rewrite_header(start..body, Reply::array, count);
        }
    }
}
