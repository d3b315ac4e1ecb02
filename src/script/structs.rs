//! The `struct` library: packs values to and from C binary layouts.

use std::rc::Rc;

use mlua::{Lua, LuaString, MultiValue, Table, Value};

use super::args::{LuaArgs, lua_function, to_number};
use super::error::lua_error;
use super::error_report::until_nul;
use super::number::to_c_integer;
use super::run::RunContext;

/// Longest integer, in bytes.
const INTEGER_SIZE_MAX: usize = 32;

/// The alignment that `!` selects without a number.
const ALIGN_NATIVE: usize = 8;

/// A parser over a format string.
struct StructFormat<'a> {
    args: &'a LuaArgs<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    align: usize,
}

/// One format option, its size, and the padding before it.
struct FormatItem {
    option: u8,
    size: usize,
    padding: usize,
}

impl<'a> StructFormat<'a> {
    fn new(args: &'a LuaArgs<'a>, format: &'a [u8]) -> StructFormat<'a> {
        StructFormat { args, rest: until_nul(format), is_big_endian: false, align: 1 }
    }

    /// The number at the front, or `default`.
    fn number(&mut self, default: usize) -> mlua::Result<usize> {
        let count = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        if count == 0 {
            return Ok(default);
        }
        let (digits, rest) = self.rest.split_at(count);
        self.rest = rest;
        let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i32>().ok());
        number
            .map(|number| number as usize)
            .ok_or_else(|| lua_error(self.args.lua, "integral size overflow"))
    }

    /// The next option, for byte offset `at`.
    fn next(&mut self, at: usize) -> mlua::Result<Option<FormatItem>> {
        let Some((&option, rest)) = self.rest.split_first() else { return Ok(None) };
        self.rest = rest;
        let size = match option {
            b'B' | b'b' | b'x' => 1,
            b'H' | b'h' => 2,
            b'L' | b'l' | b'T' | b'd' => 8,
            b'f' => 4,
            b'c' => self.number(1)?,
            b'i' | b'I' => {
                let size = self.number(4)?;
                if size > INTEGER_SIZE_MAX {
                    let text =
                        format!("integral size {size} is larger than limit of {INTEGER_SIZE_MAX}");
                    return Err(lua_error(self.args.lua, text));
                }
                size
            }
            _ => 0,
        };
        let unit = if option == b'c' { 0 } else { size.min(self.align) };
        // As in the C library, a size that is not a power of two gets whatever padding this yields.
        let padding = if unit == 0 { 0 } else { unit.wrapping_sub(at & (unit - 1)) & (unit - 1) };
        Ok(Some(FormatItem { option, size, padding }))
    }

    /// Handles an option that packs no value: a space, endianness or alignment.
    fn control(&mut self, option: u8) -> mlua::Result<()> {
        match option {
            b' ' => {}
            b'>' => self.is_big_endian = true,
            b'<' => self.is_big_endian = false,
            b'!' => {
                let align = self.number(ALIGN_NATIVE)?;
                if !align.is_power_of_two() {
                    let text = format!("alignment {align} is not a power of 2");
                    return Err(lua_error(self.args.lua, text));
                }
                self.align = align;
            }
            other => {
                let text = format!("invalid format option '{}'", char::from(other));
                return Err(self.args.argument_error(1, &text));
            }
        }
        Ok(())
    }
}

/// `value` in `size` bytes, zero-extended beyond eight.
fn integer_bytes(value: u64, size: usize, is_big_endian: bool) -> [u8; INTEGER_SIZE_MAX] {
    let mut bytes = [0; INTEGER_SIZE_MAX];
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    if is_big_endian {
        bytes[..size].reverse();
    }
    bytes
}

/// Converts a number to unsigned integer bits. A negative number is converted as signed.
fn integer_bits(number: f64) -> u64 {
    const SIGNED_END: f64 = 9_223_372_036_854_775_808.0;
    if number >= SIGNED_END {
        to_c_integer(number - SIGNED_END) as u64 ^ (1 << 63)
    } else {
        to_c_integer(number) as u64
    }
}

fn pack(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<LuaString> {
    let format = args.string(1)?;
    let format = format.as_bytes();
    let mut format = StructFormat::new(args, &format);
    let (mut out, mut at, mut number) = (Vec::new(), 0, 2);
    while let Some(FormatItem { option, mut size, padding }) = format.next(at)? {
        out.resize(out.len() + padding, 0);
        at += padding;
        match option {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                let value = integer_bits(args.number(number)?);
                out.extend_from_slice(&integer_bytes(value, size, format.is_big_endian)[..size]);
                number += 1;
            }
            b'x' => out.push(0),
            b'f' => {
                let value = args.number(number)? as f32;
                out.extend(if format.is_big_endian {
                    value.to_be_bytes()
                } else {
                    value.to_le_bytes()
                });
                number += 1;
            }
            b'd' => {
                let value = args.number(number)?;
                out.extend(if format.is_big_endian {
                    value.to_be_bytes()
                } else {
                    value.to_le_bytes()
                });
                number += 1;
            }
            b'c' | b's' => {
                let text = args.string(number)?;
                let text = text.as_bytes();
                number += 1;
                size = if size == 0 { text.len() } else { size };
                let text = text
                    .get(..size)
                    .ok_or_else(|| args.argument_error(number, "string too short"))?;
                out.extend_from_slice(text);
                if option == b's' {
                    out.push(0);
                    size += 1;
                }
            }
            other => format.control(other)?,
        }
        at += size;
        run.check_size(out.len())?;
    }
    args.lua.create_string(out)
}

/// Reads an integer from `bytes`; only the low eight bytes count.
fn read_integer(bytes: &[u8], is_big_endian: bool, is_signed: bool) -> f64 {
    let join = |value: u64, &byte: &u8| value << 8 | u64::from(byte);
    let value =
        if is_big_endian { bytes.iter().fold(0, join) } else { bytes.iter().rev().fold(0, join) };
    if !is_signed {
        return value as f64;
    }
    let unused = 64 - 8 * bytes.len().clamp(1, 8) as u32;
    ((value << unused) as i64 >> unused) as f64
}

fn unpack(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<MultiValue> {
    let (format, data) = (args.string(1)?, args.string(2)?);
    let (format, data) = (format.as_bytes(), data.as_bytes());
    let from = args.integer_or(3, 1)?;
    if from == 0 {
        return Err(args.argument_error(3, "offset must be 1 or greater"));
    }
    let short = || args.argument_error(2, "data string too short");
    let mut at = usize::try_from(from.saturating_sub(1)).map_err(|_| short())?;
    let mut format = StructFormat::new(args, &format);
    let mut found: Vec<Value> = Vec::new();
    while let Some(FormatItem { option, mut size, padding }) = format.next(at)? {
        run.step()?;
        at = at.saturating_add(padding);
        let piece =
            |size: usize| at.checked_add(size).and_then(|end| data.get(at..end)).ok_or_else(short);
        let bytes = piece(size)?;
        match option {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                let value = read_integer(bytes, format.is_big_endian, option.is_ascii_lowercase());
                found.push(Value::Number(value));
            }
            b'x' => {}
            b'f' => {
                let bytes = bytes.try_into().expect("four bytes");
                let from_bytes =
                    if format.is_big_endian { f32::from_be_bytes } else { f32::from_le_bytes };
                found.push(Value::Number(from_bytes(bytes).into()));
            }
            b'd' => {
                let bytes = bytes.try_into().expect("eight bytes");
                let from_bytes =
                    if format.is_big_endian { f64::from_be_bytes } else { f64::from_le_bytes };
                found.push(Value::Number(from_bytes(bytes)));
            }
            b'c' => {
                if size == 0 {
                    let last = found.pop().unwrap_or(Value::Nil);
                    let last = to_number(args.lua, &last)?;
                    let last = last
                        .ok_or_else(|| lua_error(args.lua, "format 'c0' needs a previous size"))?;
                    size = usize::try_from(to_c_integer(last)).map_err(|_| short())?;
                }
                found.push(Value::String(args.lua.create_string(piece(size)?)?));
            }
            b's' => {
                let rest = &data[at..];
                let end = memchr::memchr(0, rest)
                    .ok_or_else(|| lua_error(args.lua, "unfinished string in data"))?;
                found.push(Value::String(args.lua.create_string(&rest[..end])?));
                size = end + 1;
            }
            other => format.control(other)?,
        }
        at += size;
        if found.len() > RESULTS_MAX {
            return Err(lua_error(args.lua, "stack overflow (too many results)"));
        }
    }
    found.push(Value::Integer(at as i64 + 1));
    Ok(MultiValue::from_vec(found))
}

/// Maximum number of return values: a little less than the Lua stack holds.
pub(crate) const RESULTS_MAX: usize = 7900;

fn size(args: &LuaArgs<'_>) -> mlua::Result<i64> {
    let format = args.string(1)?;
    let format = format.as_bytes();
    let mut format = StructFormat::new(args, &format);
    let mut at = 0usize;
    while let Some(FormatItem { option, size, padding }) = format.next(at)? {
        if option == b's' {
            return Err(args.argument_error(1, "option 's' has no fixed size"));
        }
        if option == b'c' && size == 0 {
            return Err(args.argument_error(1, "option 'c0' has no fixed size"));
        }
        if !option.is_ascii_alphanumeric() {
            format.control(option)?;
        }
        at = at.saturating_add(padding + size);
    }
    Ok(at as i64)
}

/// Builds the library table.
pub(crate) fn table(lua: &Lua, run: &Rc<RunContext>) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let of = Rc::clone(run);
    table.raw_set("pack", lua_function(lua, move |args| pack(args, &of))?)?;
    let of = Rc::clone(run);
    table.raw_set("unpack", lua_function(lua, move |args| unpack(args, &of))?)?;
    table.raw_set("size", lua_function(lua, size)?)?;
    Ok(table)
}
