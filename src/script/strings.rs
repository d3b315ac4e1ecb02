//! The functions of `string` that search, replace and repeat.

use std::rc::Rc;

use mlua::{Function, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};

use super::args::{LuaArgs, lua_function, type_name};
use super::base::CallbackInvoker;
use super::error::lua_error;
use super::error_report::until_nul;
use super::pattern::PatternMatcher;
use super::run::RunContext;

/// Bytes with a special meaning in a pattern.
const SPECIALS: &[u8] = b"^$*+?.([%-";

/// A pattern without its anchor, and whether it had one.
fn strip_anchor(pattern: &[u8]) -> (&[u8], bool) {
    match pattern {
        [b'^', rest @ ..] => (rest, true),
        pattern => (pattern, false),
    }
}

fn search(args: &LuaArgs<'_>, run: &RunContext, finds: bool) -> mlua::Result<MultiValue> {
    let (text, pattern) = (args.string(1)?, args.string(2)?);
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let from = args.integer_or(3, 1)?;
    let from = if from < 0 { from.saturating_add(text.len() as i64 + 1) } else { from };
    let from = usize::try_from(from.saturating_sub(1)).unwrap_or(0).min(text.len());
    let is_plain = || !matches!(args.value(4), Value::Nil | Value::Boolean(false));
    let is_simple = || !until_nul(&pattern).iter().any(|byte| SPECIALS.contains(byte));
    if finds && (is_plain() || is_simple()) {
        let Some(start) = memchr::memmem::find(&text[from..], &pattern) else {
            return Value::Nil.into_lua_multi(args.lua);
        };
        return (from + start + 1, from + start + pattern.len()).into_lua_multi(args.lua);
    }
    let (pattern, is_anchored) = strip_anchor(&pattern);
    let mut matcher = PatternMatcher::new(args.lua, run, &text, pattern);
    for start in from..=text.len() {
        if let Some(end) = matcher.match_at(start)? {
            if !finds {
                return Ok(MultiValue::from_iter(matcher.captures(start, end)?));
            }
            let positions = [start + 1, end].map(|position| Value::Integer(position as i64));
            return Ok(positions.into_iter().chain(matcher.explicit_captures()?).collect());
        }
        if is_anchored {
            break;
        }
    }
    Value::Nil.into_lua_multi(args.lua)
}

/// A step of `gmatch`: the offset for the next step, and the captures of the first match at or
/// after `from`.
fn match_from(
    lua: &Lua,
    run: &RunContext,
    (text, pattern, from): (LuaString, LuaString, usize),
) -> mlua::Result<(usize, MultiValue)> {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let mut matcher = PatternMatcher::new(lua, run, &text, &pattern);
    for start in from..=text.len() {
        if let Some(end) = matcher.match_at(start)? {
            let captures = MultiValue::from_iter(matcher.captures(start, end)?);
            return Ok((end + usize::from(end == start), captures));
        }
    }
    Ok((text.len() + 1, Value::Nil.into_lua_multi(lua)?))
}

/// What `gsub` needs to compute replacements.
struct ReplaceContext {
    run: Rc<RunContext>,
    caller: CallbackInvoker,
    /// Indexes a table in Lua, so that its metamethod runs under the memory limit.
    index: Function,
}

fn gsub(args: &LuaArgs<'_>, context: &ReplaceContext) -> mlua::Result<(LuaString, i64)> {
    let (text, pattern) = (args.string(1)?, args.string(2)?);
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let replacement = match args.value(3) {
        Value::Integer(_) | Value::Number(_) => Value::String(args.string(3)?),
        replacement @ (Value::String(_) | Value::Function(_) | Value::Table(_)) => {
            replacement.clone()
        }
        _ => return Err(args.argument_error(3, "string/function/table expected")),
    };
    let max_count = args.integer_or(4, text.len() as i64 + 1)? as i32;
    let (pattern, is_anchored) = strip_anchor(&pattern);
    let mut matcher = PatternMatcher::new(args.lua, &context.run, &text, pattern);
    let (mut out, mut at, mut count) = (Vec::with_capacity(text.len()), 0, 0);
    while count < max_count {
        let end = matcher.match_at(at)?;
        if let Some(end) = end {
            count += 1;
            context.run.check_size(out.len())?;
            replace(args.lua, context, &matcher, &text, (at, end), &replacement, &mut out)?;
        }
        match end {
            Some(end) if end > at => at = end,
            _ if at < text.len() => {
                out.push(text[at]);
                at += 1;
            }
            _ => break,
        }
        if is_anchored {
            break;
        }
    }
    out.extend_from_slice(&text[at..]);
    Ok((args.lua.create_string(out)?, count.into()))
}

/// Writes the replacement for the match from `start` to `end`.
fn replace(
    lua: &Lua,
    ReplaceContext { run, caller, index }: &ReplaceContext,
    matcher: &PatternMatcher<'_>,
    text: &[u8],
    (start, end): (usize, usize),
    replacement: &Value,
    out: &mut Vec<u8>,
) -> mlua::Result<()> {
    let value = match replacement {
        Value::String(template) => {
            return expand_template(
                lua,
                run,
                matcher,
                text,
                (start, end),
                &template.as_bytes(),
                out,
            );
        }
        Value::Table(table) => {
            let key = matcher.capture(0, start, end)?;
            match table.raw_get(&key)? {
                Value::Nil => caller.call(lua, index, (table, key), out.len())?,
                found => found,
            }
        }
        Value::Function(body) => caller.call(
            lua,
            body,
            MultiValue::from_iter(matcher.captures(start, end)?),
            out.len(),
        )?,
        _ => Value::Nil,
    };
    match value {
        Value::Nil | Value::Boolean(false) => out.extend_from_slice(&text[start..end]),
        Value::String(_) | Value::Integer(_) | Value::Number(_) => {
            if let Some(value) = lua.coerce_string(value)? {
                out.extend_from_slice(&value.as_bytes());
            }
        }
        other => {
            let what = type_name(&other);
            return Err(lua_error(lua, format!("invalid replacement value (a {what})")));
        }
    }
    Ok(())
}

/// Writes `template`, in which `%0` to `%9` stand for captures.
fn expand_template(
    lua: &Lua,
    run: &RunContext,
    matcher: &PatternMatcher<'_>,
    text: &[u8],
    (start, end): (usize, usize),
    template: &[u8],
    out: &mut Vec<u8>,
) -> mlua::Result<()> {
    let mut bytes = template.iter();
    while let Some(&byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        run.step()?;
        run.check_size(out.len())?;
        match bytes.next().copied().unwrap_or(0) {
            b'0' => out.extend_from_slice(&text[start..end]),
            digit @ b'1'..=b'9' => {
                let capture = matcher.capture(usize::from(digit - b'1'), start, end)?;
                if let Some(capture) = lua.coerce_string(capture)? {
                    out.extend_from_slice(&capture.as_bytes());
                }
            }
            other => out.push(other),
        }
    }
    Ok(())
}

fn rep(args: &LuaArgs<'_>, run: &RunContext) -> mlua::Result<LuaString> {
    let (text, count) = (args.string(1)?, args.int(2)?);
    let (text, count) = (text.as_bytes(), usize::try_from(count).unwrap_or(0));
    run.check_size(text.len().saturating_mul(count))?;
    args.lua.create_string(text.repeat(count))
}

/// Installs these functions into `string`. `prelude` is the table that `prelude.lua` returned.
pub(crate) fn install(
    lua: &Lua,
    run: &Rc<RunContext>,
    prelude: &Table,
    string: &Table,
) -> mlua::Result<()> {
    let of = Rc::clone(run);
    string.raw_set("find", lua_function(lua, move |args| search(args, &of, true))?)?;
    let of = Rc::clone(run);
    string.raw_set("match", lua_function(lua, move |args| search(args, &of, false))?)?;
    let of = Rc::clone(run);
    let step = lua.create_function(move |lua, args| match_from(lua, &of, args))?;
    let matches: Function = prelude.raw_get("matches")?;
    let gmatch = lua_function(lua, move |args| {
        matches.call::<Function>((&step, args.string(1)?, args.string(2)?))
    })?;
    string.raw_set("gmatch", &gmatch)?;
    // Its name in Lua 5.0.
    string.raw_set("gfind", gmatch)?;
    let (caller, index) = (CallbackInvoker::new(lua, run)?, prelude.raw_get("index")?);
    let context = ReplaceContext { run: Rc::clone(run), caller, index };
    string.raw_set("gsub", lua_function(lua, move |args| gsub(args, &context))?)?;
    let of = Rc::clone(run);
    string.raw_set("rep", lua_function(lua, move |args| rep(args, &of))?)
}
