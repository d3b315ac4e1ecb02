//! `math.random`: the same generator as in Redis, so that a seed gives the same numbers everywhere.
//!
//! Every run starts from a random seed that its caller supplies. Redis instead continues from where
//! the last script stopped, which here would give two threads the same numbers.

use std::rc::Rc;

use mlua::{Lua, Table};

use super::args::{LuaArgs, lua_function};
use super::error::lua_error;
use super::run::{RunContext, is_running};

/// The generator's state has 48 bits.
const MASK: u64 = (1 << 48) - 1;

/// The state after `seed`, as `srand48` sets it.
fn seeded(seed: i32) -> u64 {
    (u64::from(seed as u32) << 16) | 0x330e
}

/// The next 31-bit number and the new state.
fn next(state: u64) -> (u32, u64) {
    let state = state.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & MASK;
    ((state >> 17) as u32, state)
}

fn random(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<f64> {
    if !is_running() {
        return Err(lua_error(
            args.lua,
            "math.random can only be called inside a script invocation",
        ));
    }
    let (number, state) = next(run.rng.get());
    run.rng.set(state);
    let max = i32::MAX as u32;
    let fraction = f64::from(number % max) / f64::from(max);
    match args.len() {
        0 => Ok(fraction),
        1 => {
            let to = args.int(1)?;
            if to < 1 {
                return Err(args.argument_error(1, "interval is empty"));
            }
            Ok((fraction * f64::from(to)).floor() + 1.0)
        }
        2 => {
            let (from, to) = (args.int(1)?, args.int(2)?);
            if from > to {
                return Err(args.argument_error(2, "interval is empty"));
            }
            // C's `int` wraps around too.
            let count = to.wrapping_sub(from).wrapping_add(1);
            Ok((fraction * f64::from(count)).floor() + f64::from(from))
        }
        _ => Err(lua_error(args.lua, "wrong number of arguments")),
    }
}

fn randomseed(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<()> {
    if !is_running() {
        let text = "math.randomseed can only be called inside a script invocation";
        return Err(lua_error(args.lua, text));
    }
    run.rng.set(seeded(args.int(1)?));
    Ok(())
}

/// Installs these functions into `math`.
pub(crate) fn install(lua: &Lua, run: &Rc<RunContext>, math: &Table) -> mlua::Result<()> {
    let of = Rc::clone(run);
    math.raw_set("random", lua_function(lua, move |args| random(args, &of))?)?;
    let of = Rc::clone(run);
    math.raw_set("randomseed", lua_function(lua, move |args| randomseed(args, &of))?)
}
