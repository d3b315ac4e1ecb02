//! The `cmsgpack` library: a MessagePack codec that works directly on the Lua stack.
#![allow(unsafe_code)]

use std::rc::Rc;

use mlua::ffi::{self, lua_State};
use mlua::{Lua, LuaString, MultiValue, Table, Value};

use super::args::{LuaArgs, lua_function};
use super::error::{ScriptError, argument_error, lua_error};
use super::number::to_c_integer;
use super::run::{NO_MEMORY, RunContext};
use super::stack::{pop, push_string, string};
use super::structs::RESULTS_MAX;

/// Tables nested deeper than this are encoded as nil.
const PACK_DEPTH_MAX: usize = 16;

/// Maximum nesting depth when decoding, because each level uses native stack.
const UNPACK_DEPTH_MAX: usize = 1000;

/// Why packing or unpacking failed. It needs no drop, because Lua may `longjmp` over frames that
/// hold it.
#[derive(Clone, Copy)]
enum MsgpackError {
    /// The input is truncated.
    Truncated,
    /// An unknown type tag.
    Format,
    /// More values or deeper nesting than the Lua stack can hold.
    Stack,
    /// A key that is invalid in a Lua table.
    Key(&'static str),
    /// The memory limit is exceeded.
    Memory,
    /// The run was aborted.
    Aborted,
}

impl MsgpackError {
    fn error(self, lua: &Lua) -> mlua::Error {
        match self {
            MsgpackError::Truncated => lua_error(lua, "Missing bytes in input."),
            MsgpackError::Format => lua_error(lua, "Bad data format in input."),
            MsgpackError::Stack => lua_error(
                lua,
                "stack overflow (too many return values at once; \
                 use unpack_one or unpack_limit instead.)",
            ),
            // Lua throws this one itself, without a position.
            MsgpackError::Key(text) => ScriptError::Text(Vec::from(text).into()).into(),
            MsgpackError::Memory => mlua::Error::MemoryError(NO_MEMORY.to_owned()),
            MsgpackError::Aborted => ScriptError::Aborted.into(),
        }
    }
}

fn pack(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<LuaString> {
    if args.len() == 0 {
        return Err(argument_error(args.lua, 0, "MessagePack pack needs input."));
    }
    let mut packer = MsgpackEncoder { run, out: Vec::new() };
    for value in args.values() {
        let mut done = Ok(());
        // SAFETY: the value is on top of the stack, as `value` requires.
        unsafe { args.lua.exec_raw::<()>(value, |state| done = packer.value(state, 0))? };
        done.map_err(|failure| failure.error(args.lua))?;
    }
    args.lua.create_string(packer.out)
}

struct MsgpackEncoder<'a> {
    run: &'a RunContext,
    out: Vec<u8>,
}

/// The number as an integer, if it is exactly representable as one.
fn exact_integer(number: f64) -> Option<i64> {
    let whole = to_c_integer(number);
    (whole as f64 == number).then_some(whole)
}

impl MsgpackEncoder<'_> {
    fn check_size(&self, more: usize) -> Result<(), MsgpackError> {
        if self.out.len() + more > self.run.memory_max { Err(MsgpackError::Memory) } else { Ok(()) }
    }

    /// Writes the value on top of the stack, at nesting level `depth`, and pops it.
    ///
    /// # Safety
    ///
    /// `state` has a value on top and is inside a protected call.
    unsafe fn value(&mut self, state: *mut lua_State, depth: usize) -> Result<(), MsgpackError> {
        self.run.step().map_err(|_| MsgpackError::Aborted)?;
        unsafe {
            match ffi::lua_type(state, -1) {
                ffi::LUA_TSTRING => self.string(string(state, -1))?,
                ffi::LUA_TBOOLEAN => {
                    self.out.push(0xc2 + u8::from(ffi::lua_toboolean(state, -1) != 0));
                }
                ffi::LUA_TNUMBER => {
                    let number = ffi::lua_tonumber(state, -1);
                    match exact_integer(number) {
                        Some(number) => self.integer(number),
                        None => self.double(number),
                    }
                }
                ffi::LUA_TTABLE if depth < PACK_DEPTH_MAX => self.table(state, depth)?,
                _ => self.out.push(0xc0),
            }
            pop(state);
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<(), MsgpackError> {
        self.check_size(text.len())?;
        match text.len() {
            len @ 0..32 => self.out.push(0xa0 | len as u8),
            len @ 32..0x100 => self.out.extend([0xd9, len as u8]),
            len => self.count(len, 0xda),
        }
        self.out.extend_from_slice(text);
        Ok(())
    }

    /// Writes a count as two bytes after `tag`, or as four bytes after the next tag.
    fn count(&mut self, count: usize, tag: u8) {
        if let Ok(count) = u16::try_from(count) {
            self.out.push(tag);
            self.out.extend(count.to_be_bytes());
        } else {
            self.out.push(tag + 1);
            self.out.extend((count as u32).to_be_bytes());
        }
    }

    fn double(&mut self, number: f64) {
        let single = number as f32;
        if f64::from(single) == number {
            self.out.push(0xca);
            self.out.extend(single.to_be_bytes());
        } else {
            self.out.push(0xcb);
            self.out.extend(number.to_be_bytes());
        }
    }

    /// Writes an integer in its shortest encoding.
    fn integer(&mut self, number: i64) {
        let (tag, size) = match number {
            -32..0x80 => return self.out.push(number as u8),
            0x80..0x100 => (0xcc, 1),
            0x100..0x1_0000 => (0xcd, 2),
            0x1_0000..0x1_0000_0000 => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
            -0x80..-32 => (0xd0, 1),
            -0x8000..-0x80 => (0xd1, 2),
            -0x8000_0000..-0x8000 => (0xd2, 4),
            ..-0x8000_0000 => (0xd3, 8),
        };
        self.out.push(tag);
        self.out.extend_from_slice(&number.to_be_bytes()[8 - size..]);
    }

    unsafe fn table(&mut self, state: *mut lua_State, depth: usize) -> Result<(), MsgpackError> {
        self.check_size(0)?;
        if unsafe { ffi::lua_checkstack(state, 4) } == 0 {
            return Err(MsgpackError::Stack);
        }
        let (count, is_array) = unsafe { self.shape(state)? };
        let (few, many) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
        match count {
            0..16 => self.out.push(few | count as u8),
            _ => self.count(count, many),
        }
        if is_array {
            for index in 1..=count {
                unsafe {
                    ffi::lua_pushnumber(state, index as f64);
                    ffi::lua_rawget(state, -2);
                    self.value(state, depth + 1)?;
                }
            }
            return Ok(());
        }
        unsafe {
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, -2) != 0 {
                ffi::lua_pushvalue(state, -2);
                self.value(state, depth + 1)?;
                self.value(state, depth + 1)?;
            }
        }
        Ok(())
    }

    /// The number of pairs in the table on top, and whether its keys are exactly 1 to that number.
    unsafe fn shape(&self, state: *mut lua_State) -> Result<(usize, bool), MsgpackError> {
        let (mut count, mut max, mut is_array) = (0usize, 0.0f64, true);
        unsafe {
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, -2) != 0 {
                pop(state);
                self.run.step().map_err(|_| MsgpackError::Aborted)?;
                count += 1;
                let is_number = ffi::lua_type(state, -1) == ffi::LUA_TNUMBER;
                let key = if is_number { ffi::lua_tonumber(state, -1) } else { 0.0 };
                is_array &= key >= 1.0 && key.fract() == 0.0;
                max = max.max(key);
            }
        }
        Ok((count, is_array && max == count as f64))
    }
}

struct MsgpackDecoder<'a> {
    lua: &'a Lua,
    run: &'a RunContext,
    rest: &'a [u8],
}

impl<'a> MsgpackDecoder<'a> {
    fn take(&mut self, size: usize) -> Result<&'a [u8], MsgpackError> {
        let (taken, rest) = self.rest.split_at_checked(size).ok_or(MsgpackError::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    /// An unsigned number of `size` bytes.
    fn number(&mut self, size: usize) -> Result<u64, MsgpackError> {
        Ok(self.take(size)?.iter().fold(0, |number, &byte| number << 8 | u64::from(byte)))
    }

    /// Pushes the next value.
    ///
    /// # Safety
    ///
    /// `state` is a valid Lua state with its memory limit lifted.
    unsafe fn value(&mut self, state: *mut lua_State, depth: usize) -> Result<(), MsgpackError> {
        self.run.step().map_err(|_| MsgpackError::Aborted)?;
        self.run.sample_memory(self.lua).map_err(|_| MsgpackError::Memory)?;
        let tag = self.take(1)?[0];
        let number = match tag {
            0x00..0x80 => f64::from(tag),
            0xca => f32::from_bits(self.number(4)? as u32).into(),
            0xcb => f64::from_bits(self.number(8)?),
            // Lua 5.1 has no unsigned numbers: the largest come out negative.
            0xcc..0xd0 => self.number(1 << (tag - 0xcc))? as i64 as f64,
            0xd0..0xd4 => {
                let size = 1 << (tag - 0xd0);
                let unused = 64 - 8 * size as u32;
                ((self.number(size)? << unused) as i64 >> unused) as f64
            }
            0xe0.. => f64::from(tag as i8),
            _ => return unsafe { self.non_number(state, tag, depth) },
        };
        unsafe { ffi::lua_pushnumber(state, number) };
        Ok(())
    }

    /// Pushes a value that is not a number.
    unsafe fn non_number(
        &mut self,
        state: *mut lua_State,
        tag: u8,
        depth: usize,
    ) -> Result<(), MsgpackError> {
        let (size, is_map) = match tag {
            0x80..0x90 => (u64::from(tag & 15), true),
            0x90..0xa0 => (u64::from(tag & 15), false),
            0xdc | 0xdd => (self.number(2 << (tag - 0xdc))?, false),
            0xde | 0xdf => (self.number(2 << (tag - 0xde))?, true),
            0xc0 => {
                unsafe { ffi::lua_pushnil(state) };
                return Ok(());
            }
            0xc2 | 0xc3 => {
                unsafe { ffi::lua_pushboolean(state, (tag == 0xc3).into()) };
                return Ok(());
            }
            0xa0..0xc0 | 0xd9..0xdc => {
                let size = match tag {
                    0xa0..0xc0 => u64::from(tag & 31),
                    _ => self.number(1 << (tag - 0xd9))?,
                };
                let text = self.take(size as usize)?;
                unsafe { push_string(state, text) };
                return Ok(());
            }
            _ => return Err(MsgpackError::Format),
        };
        if depth == UNPACK_DEPTH_MAX || unsafe { ffi::lua_checkstack(state, 4) } == 0 {
            return Err(MsgpackError::Stack);
        }
        self.run.check_memory(self.lua).map_err(|_| MsgpackError::Memory)?;
        unsafe {
            ffi::lua_createtable(state, 0, 0);
            for index in 1..=size {
                if is_map {
                    self.value(state, depth + 1)?;
                    match ffi::lua_type(state, -1) {
                        ffi::LUA_TNIL => return Err(MsgpackError::Key("table index is nil")),
                        ffi::LUA_TNUMBER if ffi::lua_tonumber(state, -1).is_nan() => {
                            return Err(MsgpackError::Key("table index is NaN"));
                        }
                        _ => {}
                    }
                } else {
                    ffi::lua_pushnumber(state, index as f64);
                }
                self.value(state, depth + 1)?;
                ffi::lua_rawset(state, -3);
            }
        }
        Ok(())
    }
}

/// Decodes up to `limit` values starting at `offset`. If both are 0, decodes all values and returns
/// only them. Otherwise the first result is the next offset, or -1 at the end.
fn unpack(
    args: &LuaArgs<'_>,
    run: &RunContext,
    limit: i64,
    offset: i64,
) -> mlua::Result<MultiValue> {
    let reads_all = limit == 0 && offset == 0;
    let text = args.string(1)?;
    let text = text.as_bytes();
    if offset < 0 || limit < 0 {
        let len = text.len();
        let text = format!("Invalid request to unpack with offset of {offset} and limit of {len}.");
        return Err(lua_error(args.lua, text));
    }
    let rest = usize::try_from(offset).ok().and_then(|offset| text.get(offset..));
    let rest = rest.ok_or_else(|| {
        let len = text.len();
        lua_error(args.lua, format!("Start offset {offset} greater than input length {len}."))
    })?;
    let mut unpacker = MsgpackDecoder { lua: args.lua, run, rest };
    let mut found = Vec::new();
    while !unpacker.rest.is_empty() && (reads_all || found.len() < limit as usize) {
        if found.len() == RESULTS_MAX {
            return Err(MsgpackError::Stack.error(args.lua));
        }
        let mut done = Ok(());
        // SAFETY: Lua's memory limit is lifted and invalid table keys are rejected beforehand, so
        // nothing can throw.
        let value = unsafe { args.lua.exec_raw((), |state| done = unpacker.value(state, 0))? };
        done.map_err(|failure| failure.error(args.lua))?;
        found.push(value);
    }
    if !reads_all {
        let read = text.len() - unpacker.rest.len();
        let next = if unpacker.rest.is_empty() { -1 } else { read as i64 };
        found.insert(0, Value::Integer(next));
    }
    Ok(MultiValue::from_vec(found))
}

/// Builds the library table.
pub(crate) fn table(lua: &Lua, run: &Rc<RunContext>) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let of = Rc::clone(run);
    table.raw_set("pack", lua_function(lua, move |args| pack(args, &of))?)?;
    let of = Rc::clone(run);
    table.raw_set("unpack", lua_function(lua, move |args| unpack(args, &of, 0, 0))?)?;
    let of = Rc::clone(run);
    let one = move |args: &LuaArgs<'_>| unpack(args, &of, 1, args.integer_or(2, 0)?);
    table.raw_set("unpack_one", lua_function(lua, one)?)?;
    let of = Rc::clone(run);
    let some =
        move |args: &LuaArgs<'_>| unpack(args, &of, args.integer(2)?, args.integer_or(3, 0)?);
    table.raw_set("unpack_limit", lua_function(lua, some)?)?;
    for (name, text) in [
        ("_NAME", "cmsgpack"),
        ("_VERSION", "lua-cmsgpack 0.4.0"),
        ("_COPYRIGHT", "Copyright (C) 2012, Salvatore Sanfilippo"),
        ("_DESCRIPTION", "MessagePack C implementation for Lua"),
    ] {
        table.raw_set(name, text)?;
    }
    Ok(table)
}
