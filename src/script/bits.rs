//! The `bit` library: 32-bit operations.

use mlua::{Lua, Table};

use super::args::{LuaArgs, lua_function, to_number};

/// An argument's low 32 bits. Fractions are rounded half to even.
fn bits(args: &LuaArgs<'_>, number: usize) -> mlua::Result<u32> {
    // Adding this leaves the integer in the low bits of the double.
    const SHIFT: f64 = 6_755_399_441_055_744.0;
    let value = to_number(args.lua, args.value(number))?
        .ok_or_else(|| args.type_error(number, "number"))?;
    Ok((value + SHIFT).to_bits() as u32)
}

/// The bits as the signed number that scripts see.
fn signed(bits: u32) -> f64 {
    f64::from(bits as i32)
}

fn tohex(args: &LuaArgs<'_>) -> mlua::Result<String> {
    let value = bits(args, 1)?;
    let digits = if args.len() < 2 { 8 } else { bits(args, 2)? as i32 };
    let count = digits.unsigned_abs().min(8) as usize;
    let text = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    Ok(text[8 - count..].to_owned())
}

type UnaryBitOp = fn(u32) -> u32;
type BinaryBitOp = fn(u32, u32) -> u32;

/// Builds the library table.
pub(crate) fn table(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let one: [(&str, UnaryBitOp); 3] =
        [("tobit", |b| b), ("bnot", |b| !b), ("bswap", u32::swap_bytes)];
    for (name, of) in one {
        table.raw_set(name, lua_function(lua, move |args| Ok(signed(of(bits(args, 1)?))))?)?;
    }
    let many: [(&str, BinaryBitOp); 3] =
        [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, join) in many {
        let fold = move |args: &LuaArgs<'_>| {
            let mut all = bits(args, 1)?;
            // Iterate in reverse, so that the last invalid argument is the one reported.
            for number in (2..=args.len()).rev() {
                all = join(all, bits(args, number)?);
            }
            Ok(signed(all))
        };
        table.raw_set(name, lua_function(lua, fold)?)?;
    }
    let shifts: [(&str, BinaryBitOp); 5] = [
        ("lshift", |b, by| b << by),
        ("rshift", |b, by| b >> by),
        ("arshift", |b, by| ((b as i32) >> by) as u32),
        ("rol", u32::rotate_left),
        ("ror", u32::rotate_right),
    ];
    for (name, shift) in shifts {
        let by = move |args: &LuaArgs<'_>| Ok(signed(shift(bits(args, 1)?, bits(args, 2)? & 31)));
        table.raw_set(name, lua_function(lua, by)?)?;
    }
    table.raw_set("tohex", lua_function(lua, tohex)?)?;
    Ok(table)
}
