//! Enters Lua: one protected call passes the arguments, runs the script and writes its reply.

#![allow(unsafe_code)]

use mlua::{Function, Value, ffi};

use kvorum_resp::reply::Reply;

use super::run::UnlimitedMemoryGuard;
use super::stack::{push_string, push_string_table};
use super::state::LuaSandbox;
use super::to_reply::write;

impl LuaSandbox {
    /// Runs a script, which gets its keys and arguments as `KEYS` and `ARGV`, or a library's
    /// function, which gets them as parameters. Writes the reply, or returns what it has thrown.
    pub(crate) fn enter(
        &self,
        (code, is_function): (&Function, bool),
        [keys, args]: [&[&[u8]]; 2],
        reply: &mut Reply,
    ) -> mlua::Result<Option<Value>> {
        let (_unlimited, mut has_failed) = (UnlimitedMemoryGuard::new(&self.lua), false);
        // SAFETY: the closure runs in a protected call, with the globals, the message handler and
        // the code at the indexes 1 to 3. It pushes at most three more values at a time, and holds
        // nothing that needs a drop while it calls Lua.
        let thrown = unsafe {
            self.lua.exec_raw((&self.eval_real, &self.error_handler, code), |state| {
                for (name, strings) in [(b"KEYS", keys), (b"ARGV", args)] {
                    if !is_function {
                        push_string(state, name);
                    }
                    push_string_table(state, strings);
                    if !is_function {
                        ffi::lua_rawset(state, 1);
                    }
                }
                _ = self.lua.set_memory_limit(self.run.memory_max);
                has_failed = ffi::lua_pcall(state, if is_function { 2 } else { 0 }, 1, 2) != 0;
                _ = self.lua.set_memory_limit(0);
                match has_failed {
                    true => ffi::lua_insert(state, 1),
                    false => write(state, &self.run, reply),
                }
                ffi::lua_settop(state, has_failed.into());
            })
        }?;
        Ok(has_failed.then_some(thrown))
    }
}
