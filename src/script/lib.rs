//! Lua scripts and functions, compatible with Redis 7 (sans-I/O).
//!
//! A script runs in a Lua 5.1 sandbox. Its commands go to an implementation of [`host::LuaHost`];
//! this module knows nothing of keys, nodes or clocks. A run leaves no state that affects the next
//! one, so it can be aborted at any command and restarted.
//!
//! ```text
//! script, library ──► engine ──► sandbox ──► redis, string, cjson, … ──► host
//!     (data)          compiled               the API that scripts call
//! ```

mod api;
mod args;
mod base;
mod bits;
mod bytecode;
pub mod call_sites;
mod dump;
pub mod engine;
mod entry_call;
mod error;
mod error_report;
pub mod flags;
pub mod host;
mod json;
mod json_decode;
mod json_encode;
pub mod libraries;
pub mod library;
mod math_random;
mod msgpack;
mod number;
mod pattern;
pub mod poll_hook;
mod redis_call;
mod run;
pub mod source;
mod stack;
mod state;
mod strings;
mod structs;
mod tables;
mod to_number;
mod to_reply;

#[cfg(test)]
mod tests;

#[doc(hidden)]
#[deprecated(note = "renamed to `host`")]
pub mod calls {
    pub use super::host::{
        CallOutcome as Called, LuaHost as Calls, ScriptAccess as Access,
        ScriptCallError as Refusal, ScriptLogLevel as Level,
    };
}
