//! `unpack` and the functions of `table` that walk a range of indexes.
//!
//! A script chooses the range, directly or through the length of a sparse table, which 32 keys
//! raise to 2^31. Lua's own functions overflow an `int` on such a range, or walk it for minutes
//! without a poll. These convert each index once, and compute in 64 bits.
//!
//! All are C functions under the rules of `stack.rs`: they hold nothing that needs a drop.
#![allow(unsafe_code)]

use std::ffi::c_int;

use mlua::ffi::{self, lua_State};
use mlua::{Function, Lua, Table, Value};

use super::number::to_c_integer;
use super::poll_hook::is_poll_requested;
use super::run::current_run;
use super::stack::{poll_at, poll_or_throw, pop, push_string};

/// Longest range to shift or sort. So many values fill 256 MB, so a longer range has holes.
const RANGE_MAX: i64 = 1 << 24;

/// Storing nil under an absent key may rehash the table. A shift up to this length does it anyway,
/// so that `pairs` then has the same order as in Redis.
const SHORT_SHIFT: i64 = 64;

/// Lua's quicksort can take quadratic time. It runs without polls on so many values, if none is a
/// longer string than this.
const SHORT_SORT: c_int = 4096;
const SHORT_STRING_SIZE: usize = 1024;

/// Replaces the functions in `globals`. The keys of `proxies` are the read-only tables.
pub(crate) fn install(lua: &Lua, globals: &Table, proxies: Value) -> mlua::Result<()> {
    let closure = |body: ffi::lua_CFunction, upvalue: Value| -> mlua::Result<Function> {
        // SAFETY: the upvalue is on the stack, and each body gets the one that it documents.
        unsafe { lua.exec_raw(upvalue, |state| ffi::lua_pushcclosure(state, body, 1)) }
    };
    let table: Table = globals.raw_get("table")?;
    table.raw_set("insert", closure(insert, proxies)?)?;
    table.raw_set("remove", closure(remove, Value::Nil)?)?;
    table.raw_set("sort", closure(sort, table.raw_get("sort")?)?)?;
    globals.raw_set("unpack", closure(unpack, Value::Nil)?)
}

/// The length of the first argument, which must be a table.
unsafe fn table_len(state: *mut lua_State) -> c_int {
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        ffi::lua_objlen(state, 1) as c_int
    }
}

/// Argument `number` as the `int` that Redis reads on x86-64: NaN and the infinities are 0.
unsafe fn index(state: *mut lua_State, number: c_int) -> c_int {
    to_c_integer(unsafe { ffi::luaL_checknumber(state, number) }) as c_int
}

unsafe fn index_or(state: *mut lua_State, number: c_int, default: c_int) -> c_int {
    unsafe { if ffi::lua_isnoneornil(state, number) != 0 { default } else { index(state, number) } }
}

unsafe fn check_range(state: *mut lua_State, len: i64) {
    if len > RANGE_MAX {
        unsafe { ffi::luaL_error(state, c"too many elements to move".as_ptr()) };
    }
}

unsafe extern "C-unwind" fn unpack(state: *mut lua_State) -> c_int {
    unsafe {
        let len = table_len(state);
        let (first, last) = (index_or(state, 2, 1), index_or(state, 3, len));
        let count = (i64::from(last) - i64::from(first) + 1).clamp(0, RANGE_MAX) as c_int;
        if ffi::lua_checkstack(state, count) == 0 {
            return ffi::luaL_error(state, c"too many results to unpack".as_ptr());
        }
        for offset in 0..count {
            ffi::lua_rawgeti_(state, 1, first + offset);
        }
        count
    }
}

/// Moves the unused index `gap` of the first argument to `target`, by shifting the values between.
unsafe fn move_gap(state: *mut lua_State, mut gap: c_int, target: c_int) {
    let distance = i64::from(target) - i64::from(gap);
    unsafe {
        check_range(state, distance.abs());
        for moved in 1..=distance.unsigned_abs() as usize {
            let source = gap + distance.signum() as c_int;
            ffi::lua_rawgeti_(state, 1, source);
            let mut is_needed = distance.abs() <= SHORT_SHIFT || ffi::lua_isnil(state, -1) == 0;
            if !is_needed {
                is_needed = ffi::lua_rawgeti(state, 1, gap.into()) != ffi::LUA_TNIL;
                pop(state);
            }
            match is_needed {
                true => ffi::lua_rawseti_(state, 1, gap),
                false => pop(state),
            }
            gap = source;
            poll_at(state, moved);
        }
    }
}

/// Its upvalue has the read-only proxies as keys. No other function here changes an empty table.
unsafe extern "C-unwind" fn insert(state: *mut lua_State) -> c_int {
    unsafe {
        let (len, count) = (table_len(state), ffi::lua_gettop(state));
        if len == 0 && ffi::lua_getmetatable(state, 1) != 0 {
            ffi::lua_pushvalue(state, 1);
            if ffi::lua_rawget(state, ffi::lua_upvalueindex(1)) != ffi::LUA_TNIL {
                push_string(state, b"Attempt to modify a readonly table");
                ffi::lua_error(state);
            }
            ffi::lua_settop(state, count);
        }
        let end = len.saturating_add(1);
        let position = match count {
            2 => end,
            3 => index(state, 2),
            _ => return ffi::luaL_error(state, c"wrong number of arguments to 'insert'".as_ptr()),
        };
        if position < end {
            move_gap(state, end, position);
        }
        ffi::lua_rawseti_(state, 1, position);
        0
    }
}

unsafe extern "C-unwind" fn remove(state: *mut lua_State) -> c_int {
    unsafe {
        let len = table_len(state);
        let position = index_or(state, 2, len);
        if !(1..=len).contains(&position) {
            return 0;
        }
        ffi::lua_rawgeti_(state, 1, position);
        move_gap(state, position, len);
        ffi::lua_pushnil(state);
        ffi::lua_rawseti_(state, 1, len);
        1
    }
}

/// Its upvalue is Lua's `sort`, which runs in this frame so that its errors name the script's line.
unsafe extern "C-unwind" fn sort(state: *mut lua_State) -> c_int {
    unsafe {
        let len = table_len(state);
        check_range(state, len.into());
        if ffi::lua_iscfunction(state, 2) != 0 {
            ffi::lua_settop(state, 2);
            ffi::lua_pushcclosure(state, compare_with_poll, 1);
        } else if ffi::lua_isnoneornil(state, 2) != 0 && may_sort_for_long(state, len) {
            ffi::lua_settop(state, 1);
            ffi::lua_pushcclosure(state, is_less_with_poll, 0);
        }
        ffi::lua_tocfunction(state, ffi::lua_upvalueindex(1)).map_or(0, |sort| sort(state))
    }
}

/// Its upvalue is a comparator that runs no Lua instructions, and so would never reach the hook.
unsafe extern "C-unwind" fn compare_with_poll(state: *mut lua_State) -> c_int {
    unsafe {
        poll_or_throw(state);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, 2, 1);
        1
    }
}

/// Whether the first argument, a table of this length, has many values or a long string.
unsafe fn may_sort_for_long(state: *mut lua_State, len: c_int) -> bool {
    let is_long_string = |index: c_int| unsafe {
        let is_long = ffi::lua_rawgeti(state, 1, index.into()) == ffi::LUA_TSTRING
            && ffi::lua_objlen(state, -1) > SHORT_STRING_SIZE;
        pop(state);
        is_long
    };
    len > SHORT_SORT || (1..=len).any(is_long_string)
}

/// The default order of `sort`.
unsafe extern "C-unwind" fn is_less_with_poll(state: *mut lua_State) -> c_int {
    unsafe {
        if is_poll_requested() || current_run().is_some_and(|run| (*run).is_sample_due()) {
            poll_or_throw(state);
        }
        ffi::lua_pushboolean(state, ffi::lua_lessthan(state, 1, 2));
        1
    }
}
