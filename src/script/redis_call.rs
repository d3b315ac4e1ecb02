//! `redis.call` and `redis.pcall`, implemented directly on the Lua stack.
//!
//! Every command of every script passes through here. Lua may `longjmp` out of this code (see
//! `stack.rs`), so it has two phases:
//!
//! 1. [`run_command`] is ordinary Rust. It borrows the arguments in place and has the reply written
//!    to [`RunContext::reply`]. It makes no Lua call that can throw, and returns a value that needs
//!    no drop.
//! 2. The rest converts that reply to Lua values. Lua may throw at any point, so it holds only
//!    values that need no drop.
//!
//! A panic must not unwind through Lua's frames either. It is caught, aborts the run, and is
//! resumed afterwards.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::panic::{AssertUnwindSafe, catch_unwind};

use mlua::ffi::{self, lua_State};
use mlua::{Function, Lua};
use smallvec::SmallVec;

use super::error_report::until_nul;
use super::host::CallOutcome;
use super::number::{NumberText, format_argument, strtod};
use super::run::{AbortReason, RunContext, current_run, with_host};
use super::stack::{poll_at, push_string, string};
use kvorum_resp::reply::Reply;

/// `redis.call` and `redis.pcall`.
pub(crate) fn functions(lua: &Lua) -> mlua::Result<[Function; 2]> {
    // SAFETY: both follow Lua's rules for C functions, with the two phases that the module
    // documentation describes.
    unsafe { Ok([lua.create_c_function(call)?, lua.create_c_function(pcall)?]) }
}

unsafe extern "C-unwind" fn call(state: *mut lua_State) -> c_int {
    unsafe { enter(state, true) }
}

unsafe extern "C-unwind" fn pcall(state: *mut lua_State) -> c_int {
    unsafe { enter(state, false) }
}

/// The outcome of running a command.
#[derive(Clone, Copy)]
enum NativeCallResult {
    /// The reply has been written. If it is an error, `is_counted` says that it came from the
    /// command, which has counted it in the statistics, rather than from the script.
    Replied { is_counted: bool },
    /// The run was aborted.
    Aborted,
}

/// Runs the command whose arguments are on the stack and leaves its result there. With `raises`, an
/// error reply is thrown as a Lua error.
unsafe fn enter(state: *mut lua_State, raises: bool) -> c_int {
    let Some(run) = current_run() else {
        // Only code that outlived its script could get here, and scripts cannot leave any behind.
        unsafe {
            ffi::lua_pushnil(state);
            ffi::lua_error(state)
        }
    };
    // SAFETY: the engine keeps `run` alive until the script has ended.
    let run = unsafe { &*run };
    match unsafe { run_catching_panics(state, run) } {
        NativeCallResult::Aborted => unsafe {
            ffi::lua_settop(state, 0);
            ffi::lua_pushnil(state);
            ffi::lua_error(state)
        },
        NativeCallResult::Replied { is_counted } => {
            // SAFETY: nothing writes to the reply buffer before the next command.
            let reply = unsafe { &(*run.reply.as_ptr()).bytes };
            let mut reader = ReplyReader { rest: reply };
            unsafe {
                ffi::lua_settop(state, 0);
                if let [b'-', line @ ..] = reader.rest {
                    push_error(state, line.strip_suffix(b"\r\n").unwrap_or(line), is_counted);
                    if raises {
                        ffi::lua_error(state)
                    }
                } else if push_reply(state, &mut reader).is_none() {
                    ffi::lua_settop(state, 0);
                    push_error(state, b"ERR a command's reply cannot be read", false);
                    ffi::lua_error(state)
                }
            }
            1
        }
    }
}

/// Calls [`run_command`], turning a panic into an abort of the run.
unsafe fn run_catching_panics(state: *mut lua_State, run: &RunContext) -> NativeCallResult {
    match catch_unwind(AssertUnwindSafe(|| unsafe { run_command(state, run) })) {
        Ok(result) => result,
        Err(panic) => {
            run.abort(AbortReason::Stopped);
            *run.panic.borrow_mut() = Some(panic);
            NativeCallResult::Aborted
        }
    }
}

/// Runs the command on the stack through the host and writes its reply.
///
/// # Safety
///
/// `state` is inside a function that Lua called, and the stack holds its arguments.
unsafe fn run_command(state: *mut lua_State, run: &RunContext) -> NativeCallResult {
    let mut reply = run.reply.borrow_mut();
    reply.bytes.clear();
    reply.protocol = run.protocol.get();
    let reject = |reply: &mut Reply, text: &str| {
        reply.error(text);
        NativeCallResult::Replied { is_counted: false }
    };
    let count = unsafe { ffi::lua_gettop(state) };
    if count == 0 {
        let text = "ERR Please specify at least one argument for this redis lib call";
        return reject(&mut reply, text);
    }
    // The text of numeric arguments must live as long as the argument list.
    let number = |at| unsafe {
        (ffi::lua_type(state, at) == ffi::LUA_TNUMBER).then(|| ffi::lua_tonumber(state, at))
    };
    let numbers: SmallVec<NumberText, 4> =
        (1..=count).filter_map(number).map(format_argument).collect();
    let mut numbers = numbers.iter();
    let mut args: SmallVec<&[u8], 8> = SmallVec::new();
    for at in 1..=count {
        args.push(match unsafe { ffi::lua_type(state, at) } {
            ffi::LUA_TNUMBER => numbers.next().expect("every number has its text"),
            // SAFETY: a string does not move while it is on the stack, and the stack is not
            // modified.
            ffi::LUA_TSTRING => unsafe { string(state, at) },
            _ => {
                let text = "ERR Lua redis lib command arguments must be strings or integers";
                return reject(&mut reply, text);
            }
        });
    }
    if args.iter().map(|arg| arg.len()).sum::<usize>() > run.output_max() {
        let why = "ERR not enough memory for the arguments of this command";
        with_host(|host| host.on_out_of_memory(why));
        return reject(&mut reply, why);
    }
    reply.size_max = u32::try_from(run.output_max()).ok().and_then(std::num::NonZeroU32::new);
    match with_host(|calls| calls.call(&args, run.access.get(), &mut reply)) {
        CallOutcome::Replied if reply.is_too_large() => {
            let why = "ERR not enough memory for the reply of this command";
            with_host(|host| host.on_out_of_memory(why));
            reply.bytes = Default::default();
            reply.error(why);
        }
        CallOutcome::Replied => {}
        CallOutcome::Refused(error) => {
            reply.bytes.clear();
            reply.error(error.text());
        }
        CallOutcome::Killed => {
            run.abort(AbortReason::Killed);
            return NativeCallResult::Aborted;
        }
        CallOutcome::Stop => {
            run.abort(AbortReason::Stopped);
            return NativeCallResult::Aborted;
        }
    }
    NativeCallResult::Replied { is_counted: true }
}

/// A cursor over an encoded reply. The bytes come from our own encoder; malformed input would cause
/// an error, not a crash.
struct ReplyReader<'a> {
    rest: &'a [u8],
}

impl<'a> ReplyReader<'a> {
    /// The tag of the next value, and its line.
    fn line(&mut self) -> Option<(u8, &'a [u8])> {
        let end = memchr::memchr(b'\r', self.rest)?;
        let (line, rest) = self.rest.split_at(end);
        self.rest = rest.get(2..)?;
        let (&tag, text) = line.split_first()?;
        Some((tag, text))
    }

    /// Reads a string of `size` bytes and skips its CRLF.
    fn bytes(&mut self, size: &[u8]) -> Option<&'a [u8]> {
        let size = usize::try_from(parse_integer(size)?).ok()?;
        let bytes = self.rest.get(..size)?;
        self.rest = self.rest.get(size.checked_add(2)?..)?;
        Some(bytes)
    }

    /// Parses a collection's item count. Each item takes at least three bytes, which bounds the
    /// count.
    fn count(&self, text: &[u8], each: usize) -> Option<c_int> {
        let count = parse_integer(text)?;
        let max = (self.rest.len() / 3 / each) as i64;
        (0..=max).contains(&count).then(|| c_int::try_from(count).ok()).flatten()
    }
}

fn parse_integer(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    // Accumulate as a negative number, whose range is larger by one.
    let digit = |number: i64, digit: &u8| {
        number.checked_mul(10)?.checked_sub(i64::from(digit.wrapping_sub(b'0')))
    };
    let number = digits.iter().try_fold(0, digit)?;
    if is_negative { Some(number) } else { number.checked_neg() }
}

/// Pushes the table `{err=…}` for an error's code and text.
unsafe fn push_error(state: *mut lua_State, text: &[u8], is_counted: bool) {
    let text = until_nul(text);
    unsafe {
        ffi::lua_createtable(state, 0, 0);
        push_string(state, b"err");
        if text.contains(&b' ') {
            push_string(state, text);
        } else {
            push_string(state, b"ERR ");
            push_string(state, text);
            ffi::lua_concat(state, 2);
        }
        ffi::lua_rawset(state, -3);
        if is_counted {
            push_string(state, b"ignore_error_stats_update");
            ffi::lua_pushboolean(state, 1);
            ffi::lua_rawset(state, -3);
        }
    }
}

/// Pushes the next value of a reply. Returns `None` if it is malformed, leaving the stack in an
/// unspecified state.
///
/// | reply | in RESP2 | in RESP3 |
/// |---|---|---|
/// | bulk, integer, array | string, number, table | |
/// | status, error | `{ok=…}`, `{err=…}` | |
/// | null | `false` | `nil` |
/// | map, set | | `{map={k=v}}`, `{set={m=true}}` |
/// | double, big number | | `{double=…}`, `{big_number=…}` |
/// | verbatim text | | `{verbatim_string={string=…, format=…}}` |
///
/// Tables with named fields are not preallocated and grow as in Redis, because their iteration
/// order, which `pairs` and `cjson` expose, depends on it.
unsafe fn push_reply(state: *mut lua_State, reader: &mut ReplyReader<'_>) -> Option<()> {
    let (tag, text) = reader.line()?;
    unsafe {
        // Replies are never nested deeply enough for this to fail; if they were, Lua would throw.
        ffi::luaL_checkstack(state, 8, std::ptr::null());
        match tag {
            b'$' | b'*' if text == b"-1" => ffi::lua_pushboolean(state, 0),
            b'$' => push_string(state, reader.bytes(text)?),
            b':' => ffi::lua_pushnumber(state, parse_integer(text)? as f64),
            b'*' | b'>' => {
                let count = reader.count(text, 1)?;
                ffi::lua_createtable(state, count, 0);
                for index in 1..=count {
                    push_reply(state, reader)?;
                    ffi::lua_rawseti(state, -2, index.into());
                    poll_at(state, index as usize);
                }
            }
            b'-' => push_error(state, text, true),
            b'_' => ffi::lua_pushnil(state),
            b'#' => ffi::lua_pushboolean(state, (text == b"t").into()),
            _ => {
                ffi::lua_createtable(state, 0, 0);
                match tag {
                    b'+' => {
                        push_string(state, b"ok");
                        push_string(state, text);
                    }
                    b',' => {
                        push_string(state, b"double");
                        ffi::lua_pushnumber(state, strtod(text).0);
                    }
                    b'(' => {
                        push_string(state, b"big_number");
                        push_string(state, text);
                    }
                    b'=' => {
                        let (format, text) = reader.bytes(text)?.split_at_checked(4)?;
                        push_string(state, b"verbatim_string");
                        ffi::lua_createtable(state, 0, 0);
                        push_string(state, b"string");
                        push_string(state, text);
                        ffi::lua_rawset(state, -3);
                        push_string(state, b"format");
                        push_string(state, &format[..3]);
                        ffi::lua_rawset(state, -3);
                    }
                    b'%' | b'~' => {
                        let is_map = tag == b'%';
                        let count = reader.count(text, 1 + usize::from(is_map))?;
                        push_string(state, if is_map { b"map" } else { b"set" });
                        ffi::lua_createtable(state, 0, 0);
                        for index in 1..=count {
                            poll_at(state, index as usize);
                            push_reply(state, reader)?;
                            if is_map {
                                push_reply(state, reader)?;
                            } else {
                                ffi::lua_pushboolean(state, 1);
                            }
                            ffi::lua_rawset(state, -3);
                        }
                    }
                    _ => return None,
                }
                ffi::lua_rawset(state, -3);
            }
        }
    }
    Some(())
}
