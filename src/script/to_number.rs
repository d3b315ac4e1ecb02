//! `tonumber` with a shortcut for plain decimals. Lua's own calls `strtod` twice, which is slow, and
//! scripts get all their arguments as strings.
#![allow(unsafe_code)]

use std::ffi::c_int;

use mlua::ffi::{self, lua_State};
use mlua::{Function, Lua};

use super::stack::string;

/// Wraps Lua's own `tonumber`, which handles all other arguments and raises the errors.
pub(crate) fn create(lua: &Lua) -> mlua::Result<Function> {
    let original: Function = lua.globals().raw_get("tonumber")?;
    // SAFETY: the upvalue is on the stack.
    unsafe { lua.exec_raw(original, |state| ffi::lua_pushcclosure(state, to_number, 1)) }
}

/// Its upvalue is Lua's own function, which is written in C and has no upvalues.
unsafe extern "C-unwind" fn to_number(state: *mut lua_State) -> c_int {
    // SAFETY: a C function may push 20 values, and nothing here needs a drop if the original throws.
    unsafe {
        if ffi::lua_gettop(state) == 1
            && ffi::lua_type(state, 1) == ffi::LUA_TSTRING
            && let Some(number) = parse_decimal(string(state, 1))
        {
            ffi::lua_pushnumber(state, number);
            return 1;
        }
        ffi::lua_tocfunction(state, ffi::lua_upvalueindex(1)).map_or(0, |original| original(state))
    }
}

/// Rust and C both round to the nearest double. They differ in other forms, such as hexadecimal.
fn parse_decimal(text: &[u8]) -> Option<f64> {
    let is_plain = text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'-'));
    is_plain.then(|| str::from_utf8(text).ok()?.parse().ok())?
}

#[cfg(test)]
mod tests {
    use mlua::{MultiValue, Value};

    use super::*;

    #[test]
    fn results_and_errors_equal_those_of_luas_own_function() {
        let lua = Lua::new();
        let functions = [create(&lua).unwrap(), lua.globals().raw_get("tonumber").unwrap()];
        let compare = |args: &str| {
            let call = lua.load(format!("local tonumber = ... return (tonumber({args}))"));
            let call = call.set_name("test").into_function().unwrap();
            let [ours, own] = functions.each_ref().map(|it| match call.call::<MultiValue>(it) {
                Ok(all) if all[0] == Value::Nil => Ok(None),
                Ok(all) => Ok(lua.unpack::<f64>(all[0].clone()).ok().map(f64::to_bits)),
                Err(why) => Err(why.to_string().lines().next().map(String::from)),
            });
            assert_eq!(ours, own, "{args}");
        };
        for args in ["", "nil", "{}", "1.5", "'10', 2", "'1', 99", "'0x1f'", "' 1 '", "'1\\0'"] {
            compare(args);
        }
        let (mut random, mut shortcuts) = (fastrand::Rng::with_seed(1), 0);
        for _ in 0..5_000 {
            let letters = (0..random.usize(..24)).map(|_| random.choice(b"001234567899.-"));
            let text = String::from_iter(letters.map(|it| char::from(*it.unwrap())));
            shortcuts += usize::from(parse_decimal(text.as_bytes()).is_some());
            compare(&format!("'{text}'"));
        }
        assert!(shortcuts > 1_000, "{shortcuts}");
    }
}
