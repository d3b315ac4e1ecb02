//! One test for each fix of a crash or a sandbox escape that Redis or Valkey has published for its
//! Lua. `docs/internals/scripts.md` lists those that concern features we do not have.

use super::hostile_scripts::assert_replies;

const READONLY: &str = "Attempt to modify a readonly table";

/// CVE-2014-5461. Each new coroutine starts with a small stack.
#[test]
fn vararg_function_with_many_parameters_gets_enough_stack() {
    let text = "for count = 1, 190 do
          local f = loadstring('return function(' .. ('p,'):rep(count) .. '...) return p, ... end')()
          assert(coroutine.wrap(f)() == nil)
        end
        collectgarbage() return 'done'";
    assert_replies(&[(text, "done")]);
}

/// CVE-2015-4335.
#[test]
fn bytecode_is_never_loaded() {
    let load = "local code = {string.dump(function() end)}
        return {load(function() return table.remove(code) end) or 'refused'}";
    assert_replies(&[
        ("return loadstring(string.dump(function() end)) or 'refused'", "refused"),
        (load, "refused"),
        ("\x1bLuaQ", "unexpected symbol"),
    ]);
}

/// CVE-2015-8080, which came back as CVE-2020-14147.
#[test]
fn struct_size_beyond_an_int_is_an_error() {
    assert_replies(&[
        ("return struct.pack('i4294967297', 7)", "integral size overflow"),
        ("return struct.size('c2147483648')", "integral size overflow"),
        ("return struct.pack('I33', 7)", "larger than limit"),
    ]);
}

/// CVE-2018-11219, and redis#901.
#[test]
fn struct_unpack_stays_within_its_data_and_the_stack() {
    assert_replies(&[
        ("return struct.unpack('d', 'abcdefgh', 0)", "offset must be 1 or greater"),
        ("return struct.unpack('d', 'abcdefgh', -7)", "data string too short"),
        ("return struct.unpack('s', 'abc', 2^40)", "data string too short"),
        ("return struct.unpack('hc0', '\\254\\255abc')", "data string too short"),
        ("return #{struct.unpack(('B'):rep(500), ('x'):rep(500))}", ":501"),
        ("return struct.unpack(('B'):rep(9000), ('x'):rep(9000))", "stack overflow"),
    ]);
}

/// CVE-2018-11218, redis#2210 and redis#9832.
#[test]
fn cmsgpack_stays_within_its_data_and_the_stack() {
    assert_replies(&[
        ("return #cmsgpack.pack(unpack({}, 1, 7000))", ":7000"),
        ("return cmsgpack.unpack(('\\7'):rep(9000))", "stack overflow"),
        ("return type(cmsgpack.unpack(('\\129\\1'):rep(300) .. '\\1'))", "table"),
        ("return cmsgpack.unpack('\\219\\255\\255\\255\\254abc')", "Missing bytes"),
        ("return cmsgpack.unpack('\\221\\128\\0\\0\\0')", "Missing bytes"),
    ]);
}

/// CVE-2021-32626, and redis#9809.
#[test]
fn nested_reply_and_long_command_get_enough_stack() {
    assert_replies(&[
        ("local t = {} t[1] = t return t", "reached lua stack limit"),
        ("local t = {} t.map = {key = t} return t", "reached lua stack limit"),
        ("local t = {} t.set = {[t] = true} return t", "reached lua stack limit"),
        ("return redis.call('ping', ('x'):rep(7990):byte(1, -1))", "+PONG"),
    ]);
}

/// CVE-2022-0543, and the functions that CVE-2025-46818 removed.
#[test]
fn functions_that_leave_the_sandbox_are_absent() {
    let names = "package require module io debug dofile loadfile print getfenv setfenv newproxy";
    let cases = names.split(' ').map(|name| (format!("return {name}"), "nonexistent global"));
    assert_replies(&Vec::from_iter(cases));
}

/// CVE-2022-24735 and CVE-2022-24736, and the metatables of CVE-2025-46818.
#[test]
fn shared_tables_cannot_be_changed() {
    let mut cases = Vec::new();
    for table in "_G redis string table cjson os getmetatable('') getmetatable(_G)".split(' ') {
        for change in [
            "t[1] = error",
            "t.__index = error",
            "rawset(t, 1, error)",
            "setmetatable(t, nil)",
            "table.insert(t, error)",
            "table.insert(t, -1, error)",
        ] {
            cases.push((format!("local t = {table} {change}"), READONLY));
        }
        cases.push((format!("return type((next({table})))"), "nil"));
    }
    for value in ["nil", "1", "true", "type", "cjson.null", "coroutine.create(function() end)"] {
        cases.push((format!("return type(getmetatable({value}))"), "nil"));
        cases.push((format!("setmetatable({value}, {{}})"), "table expected"));
    }
    assert_replies(&cases);
}

/// CVE-2022-24834 and redis#12456 need sizes near 2^31, which the memory limit rules out.
#[test]
fn encoded_size_is_bounded() {
    assert_replies(&[
        ("return #cjson.encode(('\\1'):rep(4e6))", "not enough memory"),
        ("local s = ('x'):rep(6e6) return #cmsgpack.pack(s, s, s)", "not enough memory"),
        ("return cjson.encode({[2^31] = 1})", "excessively sparse"),
        ("return cmsgpack.unpack_limit('x', 1, 2^32)", "greater than input length"),
    ]);
}

/// redis#11032.
#[test]
fn reply_runs_no_metamethod() {
    assert_replies(&[("return _G", "*0"), ("return setmetatable({}, {__index = error})", "*0")]);
}

/// CVE-2024-31449.
#[test]
fn tohex_takes_the_smallest_int_as_width() {
    assert_replies(&[("return bit.tohex(0xabc, -2^31)", "00000ABC")]);
}

/// CVE-2024-46981.
#[test]
fn script_controls_neither_finalizers_nor_the_collector() {
    let text =
        "collectgarbage('stop') collectgarbage('setpause', 1e9) collectgarbage('setstepmul', 1)
        setmetatable({}, {__gc = error})
        for i = 1, 400 do local _ = ('x'):rep(1e5) .. i end
        return gcinfo() < 4000 and 'collected'";
    assert_replies(&[(text, "collected"), ("newproxy(true)", "nonexistent global")]);
}

/// CVE-2025-46817.
#[test]
fn unpack_counts_without_overflow() {
    let mut cases = Vec::new();
    for last in ["0/0", "'nan'", "1/0", "0", "2^31 - 1", "2^32"] {
        for first in ["-2^31", "-2^31 + 1", "2^31"] {
            cases.push((format!("return unpack({{}}, {first}, {last})"), "too many results"));
        }
    }
    cases.push(("return unpack({}, 0/0, 2^31 - 1)".to_owned(), "too many results"));
    for index in ["-2^31", "2^31 - 1"] {
        cases.push((format!("return unpack({{1, [{index}] = 7}}, {index}, {index})"), ":7"));
    }
    assert_replies(&cases);
}

/// CVE-2025-46819 needs a delimiter of 2^30 bytes. The lexer's buffer counts toward the limit.
#[test]
fn long_string_delimiter_is_bounded() {
    let text = |len: &str| {
        format!(
            "local s = ('='):rep({len})
             return assert(loadstring('return [' .. s .. '[text]' .. s .. ']', 'name'))()"
        )
    };
    assert_replies(&[(text("1e5"), "text"), (text("2.2e6"), "not enough memory")]);
}

/// CVE-2025-49844.
#[test]
fn chunk_name_survives_collection_during_load() {
    let text = "local pieces, others = {'(\"here\")', 'error', ' '}, {}
        local chunk = load(function()
          collectgarbage()
          for i = 1, 500 do others[i] = ('%07d'):format(i) end
          return table.remove(pieces)
        end)
        collectgarbage()
        return select(2, pcall(chunk))";
    assert_replies(&[(text, "(load):1: here")]);
}

/// CVE-2025-67733.
#[test]
fn line_end_in_an_error_starts_no_second_reply() {
    let cases = [
        "error(s, 0)",
        "error({err = s})",
        "error(redis.error_reply(s))",
        "return redis.error_reply(s)",
        "return redis.status_reply(s)",
        "return {big_number = s}",
        "return _G[s]",
        "loadstring('error()', s)()",
    ];
    assert_replies(&cases.map(|text| (format!("local s = 'a\\r\\n+b' {text}"), "a  +b")));
}

/// valkey#2229 and redis#14163.
#[test]
fn error_table_without_text_is_reported() {
    let cases = ["error({})", "error({err = {}})", "error(_G)"];
    assert_replies(&cases.map(|text| (text, "-ERR unknown error")));
}
