//! Scripts that multiply their memory where Lua does not count it, or work where it does not poll.
//! Each is small enough to finish if its limit is missing.

use super::hostile_scripts::{MockHost, assert_replies, engine, run};
use crate::library::FunctionLibrary;

/// Defines `s` of a megabyte, and `t` that has it 60 times.
const LARGE: &str = "local s, t = ('x'):rep(1e6), {} for i = 1, 60 do t[i] = s end";

/// Code that defines `t` with a few keys and a length of 2^`power`.
fn sparse_table(power: u32) -> String {
    let keys = String::from_iter((0..=power).map(|power| format!("[2^{power}] = 1, ")));
    format!("local t = {{{keys}}} assert(#t == 2^{power})")
}

#[test]
fn memory_outside_lua_is_limited() {
    let cases = [
        "return t",
        "return {map = t}",
        "local u = {s} for i = 1, 6 do u = {u, u} end return u",
        "redis.call('rpush', unpack(t))",
        "redis.log(redis.LOG_DEBUG, unpack(t))",
        "s:gsub('^.*', ('%0'):rep(60) .. '%9')",
        "s:match(('(.'):rep(30) .. '.*' .. (')'):rep(30))",
        "for i = 1, 60 do t[i] = string.rep('x', 1e6 + i) end",
        "local function grow() for i = 1, 60 do t[i] = s .. i end error('grown') end
         s:gsub('x', setmetatable({}, {__index = grow}))",
        "local function nest(depth)
           string.gsub('ab', '.', function(c) return c == 'a' and s or depth < 40 and nest(depth + 1) end)
         end nest(1)",
        "cjson.decode('[' .. ('1,'):rep(1.1e6))",
        "cmsgpack.unpack('\\221\\1\\0\\0\\0' .. ('\\1'):rep(1.1e6))",
        "assert(loadstring(('f(function() end)'):rep(1e5) .. '?'))",
        "pcall(loadstring('local function ' .. s .. '() bit.bor() end ' .. s .. '()', 'name'))",
        "local function f(n) if n > 0 then return f(n - 1) end end f(2^22)",
    ];
    for text in cases {
        assert_replies(&[(format!("{LARGE} {text}"), "not enough memory")]);
    }
}

#[test]
fn long_work_outside_lua_code_can_be_killed() {
    let sparse = sparse_table(17);
    for text in [
        "table.insert({}, -1e6, 1)",
        "table.insert(t, 1, 1)",
        "table.remove(t, 1)",
        "table.foreachi(t, getmetatable)",
        "table.sort({('x'):rep(99):byte(1, -1)}, rawequal)",
        "table.sort({('x'):rep(5000):byte(1, -1)})",
        "table.sort(cjson.decode('[' .. ('\"x\",'):rep(999) .. cjson.encode(('x'):rep(2000)) .. ']'))",
        "loadstring('return ' .. ('a and '):rep(5000) .. 'a')",
        "local s = ('x'):rep(1000) for i = 1, 1000 do s:upper() end",
        "redis.call('many')",
        "for i = 1, 20 do collectgarbage() end",
        "load(('x'):rep(20):gmatch('.'))",
        "local u = {} u[1], u[2] = u, u return u",
        "local function f(depth) for i = 1, depth > 0 and 20 or 0 do coroutine.wrap(f)(depth - 1) end end
         f(3)",
    ] {
        let host = &mut MockHost::killing_after(10);
        let (_, reply) = run(&mut engine(), host, format!("{sparse} {text}"));
        assert!(reply.starts_with("-ERR Script killed by user"), "{text}: {reply:.200}");
    }
}

#[test]
fn long_sort_has_the_order_and_the_errors_of_a_short_one() {
    let sort = |len: usize, last: &str| {
        let text = format!(
            "local t = {{}} for i = 1, {len} do t[i] = i * 7 % 10 end t[#t] = {last}
             table.sort(t) for i = 2, #t do assert(t[i - 1] <= t[i]) end return t[1]"
        );
        let (_, reply) = run(&mut engine(), &mut MockHost::default(), text);
        reply.split(" script: ").next().unwrap().to_owned()
    };
    assert_eq!(sort(5_000, "-1"), ":-1\r\n");
    assert_eq!(sort(5_000, "{}"), sort(50, "{}"));
}

#[test]
fn range_longer_than_any_array_is_refused() {
    let sparse = sparse_table(25);
    let cases = [
        "insert({}, -2^25, 1)",
        "insert(t, 1, 1)",
        "remove(t, 1)",
        "sort(t, function() error() end)",
    ];
    assert_replies(&cases.map(|call| (format!("{sparse} table.{call}"), "too many elements")));
}

#[test]
fn long_shift_moves_values_and_holes() {
    let text = "local t = {'a', 'b', [-50] = 'c'} table.insert(t, -100, 'd')
        return t[-100] .. type(t[-50]) .. t[-49] .. type(t[1]) .. t[2] .. t[3]";
    assert_replies(&[(text, "dnilcnilab")]);
}

#[test]
fn values_that_rust_refers_to_do_not_run_out() {
    let cases = [
        "for i = 1, 9000 do t[i] = ('x'):gmatch('.') end assert(t[1]() == 'x')",
        "t = ('x'):rep(7e6) collectgarbage()
         for i = 1, 9000 do assert(select(2, pcall(string.gsub, 'x', 'x', error)) == 'x') end",
    ];
    assert_replies(&cases.map(|text| (format!("local t = {{}} {text} return 'done'"), "done")));
}

#[test]
fn arguments_never_reach_the_registry() {
    let text = format!(
        "local function f(n, ...)
           if n == 0 then return bit.bor(...) end
           return f(n - 1, {}...)
         end return f(100)",
        "1, ".repeat(100)
    );
    assert_replies(&[(text, "stack overflow")]);
}

/// The large string makes the collector run while the reply is written.
#[test]
fn weak_table_that_shrinks_is_one_reply() {
    let text = "local weak, kept = setmetatable({}, {__mode = 'v'}), {}
        for i = 1, 300 do kept[i] = {} weak[i] = kept[i] end
        collectgarbage()
        kept = nil
        kept = ('x'):rep(1e6)
        return {map = weak}";
    assert_replies(&[(text, "*")]);
}

/// A coroutine that is resumed at the limit of the C stack overflows it while no memory is left.
#[test]
fn stack_overflow_at_the_memory_limit_is_an_error() {
    let cases = (194..199).flat_map(|outer| (19..24).map(move |inner| (outer, inner)));
    let cases = cases.map(|(outer, inner)| {
        let text = format!(
            "local function nest(depth, last)
               local t = setmetatable({{}}, {{__index = function(t, n)
                 if n > 0 then return t[n - 1] end
                 last()
               end}})
               return function() return t[depth] end
             end
             local overflow, source, kept = nest(9, gcinfo), ('x'):rep(9e6)
             local co = coroutine.create(nest({inner}, function()
               kept = source:sub(1, 2^24 - collectgarbage('count') * 1024 - 30)
               overflow()
             end))
             collectgarbage()
             nest({outer}, function() coroutine.resume(co) error('ended') end)()"
        );
        (text, "-ERR")
    });
    assert_replies(&Vec::from_iter(cases));
}

#[test]
fn library_is_limited_by_its_size_only() {
    let load = |count: u32, doublings: u32| {
        let text = format!(
            "#!lua name=many
             local s = 'x' for i = 1, {doublings} do s = s .. s end
             for i = 1, {count} do
               redis.register_function{{function_name = 'f' .. i, callback = function() end, description = s}}
             end"
        );
        let library = FunctionLibrary::load(&mut engine(), text.into(), &mut || false);
        library.map(|library| library.functions.len())
    };
    assert_eq!(load(9000, 0), Ok(9000));
    assert!(load(60, 20).unwrap_err().contains("not enough memory"));
}
