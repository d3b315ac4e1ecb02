//! Polls that the host requests, as its timer does while an operation is slow.

use super::hostile_scripts::{MockHost, engine, run};
use crate::poll_hook::{is_poll_requested, request_poll};

const KILLED: &str = "-ERR Script killed by user";

#[test]
fn requested_poll_comes_before_the_next_instruction() {
    for text in [
        "tick() late()",
        "pcall(tick) late()",
        "coroutine.wrap(function() tick() late() end)()",
        "coroutine.wrap(function() coroutine.wrap(function() tick() late() end)() end)()",
        "local f = coroutine.wrap(function() coroutine.yield() tick() late() end) f() f()",
        "coroutine.wrap(function() end)() collectgarbage() tick() late()",
        "coroutine.wrap(function() coroutine.wrap(function() end)() tick() late() end)()",
        // The coroutine dies of the command's error, and runs no further instruction.
        "coroutine.resume(coroutine.create(function() redis.call('tick', 'fail') end)) late()",
        // `resume` itself throws.
        "local function more(...) return 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, ... end
         local many = coroutine.create(function() return more(('x'):rep(7990):byte(1, -1)) end)
         assert(not pcall(coroutine.resume, many, 1, 2)) many = nil collectgarbage() tick() late()",
    ] {
        let host = &mut MockHost::default();
        let text = format!(
            "local function tick() redis.call('tick') end
             local function late() redis.call('late') end {text}"
        );
        let (_, reply) = run(&mut engine(), host, &text);
        assert!(reply.starts_with(KILLED), "{text}: {reply}");
        assert_eq!(host.calls, 1, "{text}");
    }
}

#[test]
fn one_request_causes_one_poll() {
    let polls = |command: &str| {
        let host = &mut MockHost::default();
        run(&mut engine(), host, format!("redis.call('{command}') for i = 1, 1e4 do end"));
        host.polls.get()
    };
    assert!((1..=2).contains(&(polls("request") + 1 - polls("ping"))));
}

#[test]
fn request_between_runs_is_ignored() {
    run(&mut engine(), &mut MockHost::default(), "coroutine.wrap(function() end)()");
    request_poll();
    assert!(!is_poll_requested());
}

/// No script here has enough instructions or steps for three polls by count.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
#[test]
#[allow(unsafe_code)]
fn timer_ends_a_few_slow_operations() {
    use std::time::Duration;

    use crate::engine::{Options, ScriptEngine};
    use kvorum_runtime::cpu_timer::CpuTimer;

    const SETUP: &str = "local s = ('1'):rep(2e7) local u = s .. '2'";
    let mut engine = ScriptEngine::new(Options { memory_max: 1 << 30, version: String::new() });
    // SAFETY: `request_poll` is async-signal-safe.
    let _timer = unsafe { CpuTimer::start(Duration::from_millis(1), request_poll) }.unwrap();
    let repeated = |operation| format!("for i = 1, 15 do local _ = {operation} end");
    for text in [
        repeated("s:upper()"),
        repeated("s .. u .. i"),
        repeated("s < u, s <= u, u < s"),
        repeated("tonumber(s)"),
        repeated("s + 1"),
        repeated("table.concat({s, u})"),
        repeated("redis.sha1hex(s)"),
        format!("coroutine.wrap(function() {} end)()", repeated("s:upper()")),
        "table.sort({u, s, u, s, u, s, u, s, u, s, u, s, u, s, u, s, u, s, u, s})".to_owned(),
        "('x'):rep(10):find('[' .. s .. ']')".to_owned(),
    ] {
        let host = &mut MockHost::default();
        let text = format!("{SETUP} redis.call('kill_at_third_poll'); {text}");
        let (_, reply) = run(&mut engine, host, &text);
        assert!(reply.starts_with(KILLED), "{text}: {reply:.200}");
    }
}
