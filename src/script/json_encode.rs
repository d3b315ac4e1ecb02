//! JSON encoder that reads values directly from the Lua stack.
#![allow(unsafe_code)]

use std::ffi::c_int;

use mlua::ffi::{self, lua_State};
use mlua::{Lua, Value};

use super::error::{ScriptError, lua_error};
use super::json::{JsonSettings, NonFinitePolicy};
use super::number::format_g;
use super::run::{NO_MEMORY, RunContext};
use super::stack::{pop, string};

/// Hard limit on nesting depth, whatever a script configures, because the native stack is finite.
const DEPTH_MAX: i32 = 1000;

/// Why encoding failed. It needs no drop, because Lua may `longjmp` over frames that hold it.
#[derive(Clone, Copy)]
enum JsonEncodeError {
    /// A value of this type cannot be encoded, and the reason.
    Type(c_int, &'static str),
    /// Nesting reached this depth.
    Depth(i32),
    /// The output exceeds the memory limit.
    Memory,
    /// The run was aborted.
    Aborted,
}

/// Writes `value` to `out`.
pub(crate) fn encode(
    lua: &Lua,
    run: &RunContext,
    settings: &JsonSettings,
    value: &Value,
    out: &mut Vec<u8>,
) -> mlua::Result<()> {
    let mut encoder = JsonEncoder { run, settings, out };
    let mut done = Ok(());
    // SAFETY: the value is on top of the stack, as `value` requires.
    unsafe { lua.exec_raw::<()>(value, |state| done = encoder.value(state, 0))? };
    done.map_err(|failure| match failure {
        JsonEncodeError::Type(of, why) => {
            lua_error(lua, format!("Cannot serialise {}: {why}", type_name(of)))
        }
        JsonEncodeError::Depth(depth) => {
            lua_error(lua, format!("Cannot serialise, excessive nesting ({depth})"))
        }
        JsonEncodeError::Memory => mlua::Error::MemoryError(NO_MEMORY.to_owned()),
        JsonEncodeError::Aborted => ScriptError::Aborted.into(),
    })
}

fn type_name(of: c_int) -> &'static str {
    match of {
        ffi::LUA_TBOOLEAN => "boolean",
        ffi::LUA_TFUNCTION => "function",
        ffi::LUA_TNUMBER => "number",
        ffi::LUA_TTABLE => "table",
        ffi::LUA_TTHREAD => "thread",
        _ => "userdata",
    }
}

struct JsonEncoder<'a> {
    run: &'a RunContext,
    settings: &'a JsonSettings,
    out: &'a mut Vec<u8>,
}

impl JsonEncoder<'_> {
    /// Counts a step of potentially long work, so that it can be killed.
    fn step(&self) -> Result<(), JsonEncodeError> {
        self.run.step().map_err(|_| JsonEncodeError::Aborted)
    }

    fn check_size(&self, more: usize) -> Result<(), JsonEncodeError> {
        if self.out.len() + more > self.run.memory_max {
            Err(JsonEncodeError::Memory)
        } else {
            Ok(())
        }
    }

    /// Writes the value on top of the stack, at nesting level `depth`, and leaves it there.
    ///
    /// # Safety
    ///
    /// `state` has a value on top and is inside a protected call.
    unsafe fn value(&mut self, state: *mut lua_State, depth: i32) -> Result<(), JsonEncodeError> {
        unsafe {
            match ffi::lua_type(state, -1) {
                ffi::LUA_TSTRING => self.string(string(state, -1))?,
                ffi::LUA_TNUMBER => self.number(ffi::lua_tonumber(state, -1))?,
                ffi::LUA_TBOOLEAN if ffi::lua_toboolean(state, -1) != 0 => {
                    self.out.extend_from_slice(b"true");
                }
                ffi::LUA_TBOOLEAN => self.out.extend_from_slice(b"false"),
                ffi::LUA_TTABLE => return self.table(state, depth + 1),
                ffi::LUA_TNIL => self.out.extend_from_slice(b"null"),
                ffi::LUA_TLIGHTUSERDATA if ffi::lua_touserdata(state, -1).is_null() => {
                    self.out.extend_from_slice(b"null");
                }
                other => return Err(JsonEncodeError::Type(other, "type not supported")),
            }
        }
        Ok(())
    }

    fn string(&mut self, bytes: &[u8]) -> Result<(), JsonEncodeError> {
        self.check_size(bytes.len())?;
        self.out.push(b'"');
        let mut plain = 0;
        for (at, &byte) in bytes.iter().enumerate() {
            let short = match byte {
                b'"' | b'\\' | b'/' => byte,
                0x08 => b'b',
                b'\t' => b't',
                b'\n' => b'n',
                0x0c => b'f',
                b'\r' => b'r',
                0..0x20 | 0x7f => b'u',
                _ => continue,
            };
            self.out.extend_from_slice(&bytes[plain..at]);
            self.out.extend_from_slice(&[b'\\', short]);
            if short == b'u' {
                self.check_size(0)?;
                let digit = |half: u8| b"0123456789abcdef"[usize::from(half)];
                self.out.extend_from_slice(&[b'0', b'0', digit(byte >> 4), digit(byte & 15)]);
            }
            plain = at + 1;
        }
        self.out.extend_from_slice(&bytes[plain..]);
        self.out.push(b'"');
        Ok(())
    }

    fn number(&mut self, number: f64) -> Result<(), JsonEncodeError> {
        let digits = if number.is_finite() {
            self.settings.digits.get() as usize
        } else {
            match self.settings.encode_invalid.get() {
                NonFinitePolicy::Error => {
                    return Err(JsonEncodeError::Type(ffi::LUA_TNUMBER, "must not be NaN or Inf"));
                }
                NonFinitePolicy::Null => {
                    self.out.extend_from_slice(b"null");
                    return Ok(());
                }
                NonFinitePolicy::Literal => 14,
            }
        };
        let number = if number.is_nan() { f64::NAN.abs() } else { number };
        self.out.extend_from_slice(&format_g(number, digits));
        Ok(())
    }

    unsafe fn table(&mut self, state: *mut lua_State, depth: i32) -> Result<(), JsonEncodeError> {
        self.check_size(0)?;
        let depth_max = self.settings.encode_depth_max.get().min(DEPTH_MAX);
        unsafe {
            if depth > depth_max || ffi::lua_checkstack(state, 4) == 0 {
                return Err(JsonEncodeError::Depth(depth));
            }
            match self.array_len(state)? {
                Some(len) if len > 0 => self.array(state, len, depth),
                _ => self.object(state, depth),
            }
        }
    }

    /// The largest key, if all keys are positive integers.
    unsafe fn array_len(&self, state: *mut lua_State) -> Result<Option<usize>, JsonEncodeError> {
        let (mut max, mut count) = (0.0f64, 0.0);
        unsafe {
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, -2) != 0 {
                pop(state);
                self.step()?;
                let is_number = ffi::lua_type(state, -1) == ffi::LUA_TNUMBER;
                let key = if is_number { ffi::lua_tonumber(state, -1) } else { 0.0 };
                if key < 1.0 || key.fract() != 0.0 {
                    pop(state);
                    return Ok(None);
                }
                max = max.max(key);
                count += 1.0;
            }
        }
        let (ratio, safe) = (self.settings.sparse_ratio.get(), self.settings.sparse_safe.get());
        if ratio > 0 && max > count * f64::from(ratio) && max > safe.into() {
            if self.settings.sparse_converts.get() {
                return Ok(None);
            }
            return Err(JsonEncodeError::Type(ffi::LUA_TTABLE, "excessively sparse array"));
        }
        Ok(Some(max as usize))
    }

    unsafe fn array(
        &mut self,
        state: *mut lua_State,
        len: usize,
        depth: i32,
    ) -> Result<(), JsonEncodeError> {
        self.out.push(b'[');
        for index in 1..=len {
            if index > 1 {
                self.out.push(b',');
            }
            self.step()?;
            self.check_size(0)?;
            unsafe {
                ffi::lua_pushnumber(state, index as f64);
                ffi::lua_rawget(state, -2);
                self.value(state, depth)?;
                pop(state);
            }
        }
        self.out.push(b']');
        Ok(())
    }

    unsafe fn object(&mut self, state: *mut lua_State, depth: i32) -> Result<(), JsonEncodeError> {
        self.out.push(b'{');
        let mut is_first = true;
        unsafe {
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, -2) != 0 {
                self.step()?;
                if !is_first {
                    self.out.push(b',');
                }
                is_first = false;
                match ffi::lua_type(state, -2) {
                    ffi::LUA_TSTRING => self.string(string(state, -2))?,
                    ffi::LUA_TNUMBER => {
                        self.out.push(b'"');
                        self.number(ffi::lua_tonumber(state, -2))?;
                        self.out.push(b'"');
                    }
                    other => {
                        return Err(JsonEncodeError::Type(
                            other,
                            "table key must be a number or string",
                        ));
                    }
                }
                self.out.push(b':');
                self.value(state, depth)?;
                pop(state);
            }
        }
        self.out.push(b'}');
        Ok(())
    }
}
