//! Tests with hostile scripts: endless loops, memory exhaustion, deep recursion and attempts to
//! catch an abort.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;

use crate::engine::{Options, STACK_SIZE, ScriptEngine, ScriptOutcome, ScriptRequest};
use crate::flags::RunConditions;
use crate::host::{CallOutcome, Interrupt, LuaHost, ScriptAccess, ScriptCallError, ScriptLogLevel};
use crate::poll_hook::request_poll;
use crate::source::ScriptSource;
use kvorum_resp::reply::{Protocol, Reply};

pub(super) const MEMORY_MAX: usize = 16 << 20;

/// Replies to `many` with a long array and to other commands with a status, aborts the run at
/// `stop`, and kills it after some polls. `request` requests a poll, and `tick` one that kills.
#[derive(Default)]
pub(crate) struct MockHost {
    /// Number of polls until the script is killed; 0 means never.
    kill_after_polls: u32,
    pub(crate) calls: u32,
    pub(super) polls: Cell<u32>,
}

impl MockHost {
    pub(super) fn killing_after(polls: u32) -> MockHost {
        MockHost { kill_after_polls: polls, ..MockHost::default() }
    }
}

impl LuaHost for MockHost {
    fn call(&mut self, args: &[&[u8]], _: ScriptAccess, reply: &mut Reply) -> CallOutcome {
        self.calls += 1;
        match args[0] {
            b"stop" => return CallOutcome::Stop,
            b"panic" => panic!("injected panic"),
            b"countdown" => {
                self.kill_after_polls = self.polls.get() + 16;
                reply.integer(0);
                return CallOutcome::Replied;
            }
            b"request" => request_poll(),
            b"kill_at_third_poll" => self.kill_after_polls = self.polls.get() + 3,
            b"tick" => {
                self.kill_after_polls = self.polls.get() + 1;
                request_poll();
                if args.len() > 1 {
                    return CallOutcome::Refused(ScriptCallError::Arity);
                }
            }
            b"many" => {
                reply.array(100_000);
                (0..100_000).for_each(|number| reply.integer(number));
                return CallOutcome::Replied;
            }
            _ => {}
        }
        reply.simple("PONG");
        CallOutcome::Replied
    }

    fn pulse(&mut self) -> Interrupt {
        self.polls.set(self.polls.get() + 1);
        let should_kill = self.kill_after_polls > 0 && self.polls.get() >= self.kill_after_polls;
        if should_kill { Interrupt::Kill } else { Interrupt::Continue }
    }

    fn may_call(&mut self, _: &[&[u8]]) -> Option<bool> {
        Some(true)
    }

    fn log(&mut self, _: ScriptLogLevel, _: &[u8]) {}
}

pub(crate) fn engine() -> ScriptEngine {
    ScriptEngine::new(Options { memory_max: MEMORY_MAX, version: "7.2.0".to_owned() })
}

/// Runs `text` and returns its outcome and reply.
pub(crate) fn run(
    engine: &mut ScriptEngine,
    host: &mut MockHost,
    text: impl AsRef<[u8]>,
) -> (ScriptOutcome, String) {
    let mut reply = Reply::new(Protocol::Resp2);
    let script = match ScriptSource::new(text.as_ref().to_vec().into()) {
        Ok(script) => script,
        Err(error) => return (ScriptOutcome::Replied, error),
    };
    let request = ScriptRequest { keys: &[], args: &[], now: RunConditions::default(), random: 1 };
    let outcome = engine.eval(&script, &request, host, &mut reply);
    (outcome, String::from_utf8_lossy(&reply.bytes).into_owned())
}

/// Runs `work` on a thread with the stack size that scripts require.
pub(super) fn with_stack(work: impl FnOnce() + Send + 'static) {
    let thread = thread::Builder::new().stack_size(STACK_SIZE).spawn(work).expect("a thread");
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Whether `reply` is exactly one RESP2 value.
pub(super) fn is_one_reply(mut reply: &[u8]) -> bool {
    let mut missing = 1;
    while missing > 0 {
        let Some(end) = memchr::memchr2(b'\r', b'\n', reply) else { return false };
        let count = String::from_utf8_lossy(&reply[1..end]).parse::<usize>().ok();
        let end = match (reply[0], count) {
            (b'$', Some(len)) => end + 2 + len,
            (b'*', Some(count)) => {
                missing += count;
                end
            }
            _ => end,
        };
        let Some([b'\r', b'\n', rest @ ..]) = reply.get(end..) else { return false };
        (reply, missing) = (rest, missing - 1);
    }
    reply.is_empty()
}

/// Runs the scripts on one engine. Each must give one reply, which contains the text beside it.
pub(super) fn assert_replies(cases: &[(impl AsRef<str>, &'static str)]) {
    let cases = Vec::from_iter(cases.iter().map(|(text, part)| (text.as_ref().to_owned(), *part)));
    with_stack(move || {
        let mut engine = engine();
        for (text, part) in cases {
            let (_, reply) = run(&mut engine, &mut MockHost::default(), &text);
            assert!(reply.contains(part), "{text}: {reply:.200}");
            assert!(is_one_reply(reply.as_bytes()), "{text}: {reply:.200}");
        }
    });
}

#[test]
fn endless_script_is_killed() {
    with_stack(|| {
        let mut engine = engine();
        for text in [
            "while true do end",
            "while true do pcall(function() while true do end end) end",
            "while true do pcall(error, 'x') end",
            "local function f() return f() end f()",
            "while true do xpcall(function() while true do end end, function() end) end",
            "xpcall(function() while true do end end, function() while true do end end)",
            "local t = {pcall(function() while true do end end)} while true do end",
            "while true do coroutine.wrap(function() while true do end end)() end",
            "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
            "while true do redis.call('ping') end",
            "while true do redis.pcall('ping') end",
            "return string.find(('a'):rep(100000), '.-.-.-.-b')",
            "return string.match(('a'):rep(50), ('a?'):rep(50) .. ('a'):rep(50) .. 'b')",
            "return ('a'):rep(100000):gsub('.-.-.-b', 'x')",
            "for x in ('a'):rep(100000):gmatch('.-.-.-b') do end",
            "load(function() return ' ' end)",
            "local t = {} for i = 1, 40 do t = {t, t} end return cjson.encode(t)",
            "setmetatable({}, {__index = function(t, k) return t[k + 1] end})[1] = nil \
             local t = setmetatable({}, {__index = function() while true do end end}) return t.x",
            "table.sort({1, 2, 3, 4}, function() while true do end end)",
            "('x'):gsub('x', function() while true do end end)",
            "pcall(string.gsub, 'x', 'x', function() while true do end end) while true do end",
        ] {
            let mut host = MockHost { kill_after_polls: 20, ..MockHost::default() };
            let (outcome, reply) = run(&mut engine, &mut host, text);
            assert_eq!(outcome, ScriptOutcome::Replied, "{text}");
            let killed = "-ERR Script killed by user with SCRIPT KILL...";
            let is_full = reply.contains("not enough memory");
            assert!(reply.starts_with(killed) || is_full, "{text}: {reply}");
        }
        let (_, reply) = run(&mut engine, &mut MockHost::default(), "return redis.call('ping')");
        assert_eq!(reply, "+PONG\r\n");
    });
}

#[test]
fn script_cannot_catch_abort() {
    with_stack(|| {
        let mut engine = engine();
        for text in [
            "redis.call('stop') redis.call('late')",
            "redis.pcall('stop') redis.call('late')",
            "pcall(redis.call, 'stop') redis.call('late')",
            "pcall(redis.pcall, 'stop') redis.call('late')",
            "pcall(pcall, pcall, redis.call, 'stop') redis.call('late')",
            "xpcall(function() redis.call('stop') end, function() redis.call('late') end) \
             redis.call('late')",
            "coroutine.resume(coroutine.create(function() redis.call('stop') end)) \
             redis.call('late')",
            "pcall(coroutine.wrap(function() redis.call('stop') end)) redis.call('late')",
            "pcall(string.gsub, 'x', 'x', function() redis.call('stop') end) redis.call('late')",
            "load(function() redis.call('stop') end) redis.call('late')",
            "pcall(table.sort, {1, 2}, function() redis.call('stop') end) redis.call('late')",
            "local t = setmetatable({}, {__index = function() redis.call('stop') end}) \
             pcall(function() return t.x end) redis.call('late')",
        ] {
            let mut host = MockHost::default();
            assert_eq!(
                run(&mut engine, &mut host, text),
                (ScriptOutcome::Stopped, String::new()),
                "{text}"
            );
            assert_eq!(host.calls, 1, "{text}");
        }
    });
}

#[test]
fn host_panic_propagates_and_engine_stays_usable() {
    let mut engine = engine();
    for text in ["redis.call('panic')", "pcall(redis.pcall, 'panic') redis.call('late')"] {
        let mut host = MockHost::default();
        let ran = catch_unwind(AssertUnwindSafe(|| run(&mut engine, &mut host, text)));
        assert_eq!(ran.unwrap_err().downcast_ref(), Some(&"injected panic"));
        assert_eq!(host.calls, 1);
        let (_, reply) = run(&mut engine, &mut MockHost::default(), "return redis.call('ping')");
        assert_eq!(reply, "+PONG\r\n");
    }
}

#[test]
fn memory_exhaustion_fails_script_and_frees_memory() {
    with_stack(|| {
        let mut engine = engine();
        for text in [
            "local t = {} while true do t[#t + 1] = ('x'):rep(1000) .. #t end",
            "local s = 'x' while true do s = s .. s end",
            "return ('x'):rep(1e9)",
            "return ('x'):rep(2147483647)",
            "local t = {} for i = 1, 1e9 do t[i] = i end",
            "local s = ('x'):rep(1e6) return s:gsub('x', s)",
            "local s = ('x'):rep(1e6) local t = {} for i = 1, 100 do t[i] = s end \
             return cjson.encode(t)",
            "local s = ('x'):rep(1e6) local t = {} for i = 1, 100 do t[i] = s end \
             return cmsgpack.pack(t)",
            "local s = ('x'):rep(1e6) local t = {} for i = 1, 100 do t[i] = s end \
             return table.concat(t)",
            "local s = ('x'):rep(1e6) return struct.pack(('s'):rep(100), unpack({s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s}))",
            "return string.format(('%s'):rep(30), unpack({(function() local t = {} for i = 1, 30 do t[i] = ('x'):rep(1e6) end return unpack(t) end)()}))",
            "local n = 0 return load(function() n = n + 1 return ('x'):rep(1e6) end)",
            "local function f() local s = ('x'):rep(1e5) .. math.random() return f() .. s end f()",
            "while true do local t = {pcall(string.rep, 'x', 1e9)} local u = {} for i = 1, 1e9 do u[i] = i end end",
        ] {
            let (outcome, reply) = run(&mut engine, &mut MockHost::default(), text);
            assert_eq!(outcome, ScriptOutcome::Replied, "{text}");
            assert!(reply.contains("not enough memory"), "{text}: {:.200}", reply);
            assert!(engine.used_memory() < MEMORY_MAX / 2, "{text}: {}", engine.used_memory());
        }
        let (_, reply) = run(&mut engine, &mut MockHost::default(), "return ('x'):rep(3)");
        assert_eq!(reply, "$3\r\nxxx\r\n");
    });
}

#[test]
fn deep_recursion_ends_in_an_error() {
    with_stack(|| {
        let mut engine = engine();
        for text in [
            "local function f() return 1 + f() end f()",
            "local function f() pcall(f) error('x') end f()",
            "local function f() local ok, e = pcall(f) error(e) end f()",
            "local function f() return coroutine.wrap(f)() end f()",
            "local function f() return coroutine.wrap(function() local ok, e = pcall(f) error(e) end)() end f()",
            "local function f() return ('x'):gsub('x', f) end f()",
            "local function f() return coroutine.wrap(function() return ('x'):gsub('x', f) end)() end f()",
            "local function f() table.sort({2, 1}, f) return true end f()",
            "local t = {} setmetatable(t, {__index = function(_, k) return t[k + 1] end}) return t[1]",
            "local t = {} setmetatable(t, {__tostring = function() return tostring(t) end}) tostring(t)",
            "local function f() return load(f) end f() error('x')",
            "local f = load(('('):rep(100000) .. '1') error('x')",
            "return loadstring('return ' .. ('('):rep(1000) .. '1' .. (')'):rep(1000))()",
            "return loadstring('return ' .. ('{'):rep(100000))()",
            "return ('x'):rep(100000):find(('x?'):rep(100000))",
            "return ('x'):rep(100000):find(('(x)'):rep(20) .. ('x*'):rep(100000))",
            "local t = {} for i = 1, 100000 do t = {t} end return cjson.encode(t)",
            "cjson.encode_max_depth(2147483647) local t = {} for i = 1, 100000 do t = {t} end return cjson.encode(t)",
            "cjson.decode_max_depth(2147483647) return cjson.decode(('['):rep(1000000))",
            "return cmsgpack.unpack(('\\145'):rep(1000000))",
            "return cmsgpack.unpack(('\\129\\1'):rep(1000000))",
        ] {
            let mut host = MockHost { kill_after_polls: 500_000, ..MockHost::default() };
            let (outcome, reply) = run(&mut engine, &mut host, text);
            assert_eq!(outcome, ScriptOutcome::Replied, "{text}");
            assert!(reply.starts_with("-ERR"), "{text}: {:.200}", reply);
        }
        // Reply conversion cannot fail: a value is written down to the depth limit.
        let text = "local t = {} for i = 1, 100000 do t = {t} end return t";
        let (_, reply) = run(&mut engine, &mut MockHost::default(), text);
        assert!(reply.ends_with("-ERR reached lua stack limit\r\n"), "{:.200}", reply);
    });
}

#[test]
fn state_does_not_leak_between_scripts() {
    let mut engine = engine();
    let mut answer = |text: &str| run(&mut engine, &mut MockHost::default(), text).1;
    assert_eq!(
        answer("KEYS.x = 1 ARGV[1] = 2 pcall(function() leaked = 1 end) return 1"),
        ":1\r\n"
    );
    assert_eq!(
        answer("return {KEYS.x == nil, ARGV[1] == nil, rawget(_G, 'leaked') == nil}"),
        "*3\r\n:1\r\n:1\r\n:1\r\n"
    );
}
