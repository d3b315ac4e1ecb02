//! Lua scripts and functions, compatible with Redis 7 (sans-I/O).
//!
//! A script runs in a Lua 5.1 sandbox. Its commands go to an implementation of [`calls::LuaHost`];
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
pub mod calls;
mod caught;
mod chance;
#[cfg(test)]
mod codec_tests;
mod dump;
pub mod engine;
pub mod flags;
#[cfg(test)]
mod hostile_tests;
mod json;
mod json_decode;
mod json_encode;
pub mod libraries;
pub mod library;
mod msgpack;
mod native;
mod number;
mod pattern;
mod run;
pub mod source;
mod stack;
mod state;
mod strings;
mod structs;
mod thrown;
mod to_reply;
