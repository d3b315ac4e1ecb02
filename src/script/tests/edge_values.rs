//! Property test: every function that a script can reach, called with edge values, ends in one
//! reply and leaves the sandbox as it was.
//!
//! `LUA_FUZZ_SEED` is the first seed, and `LUA_FUZZ_SECONDS` runs further ones for that long. With
//! `--nocapture` and `LUA_FUZZ_TRACE=1`, the last line before a crash is its script.

use std::env;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::hostile_scripts::{MEMORY_MAX, MockHost, engine, is_one_reply, run, with_stack};
use crate::engine::{ScriptEngine, ScriptRequest};
use crate::flags::RunConditions;
use crate::source::ScriptSource;
use kvorum_resp::reply::{Protocol, Reply};

const CALLS_PER_FUNCTION: usize = 60;

const NUMBERS: &str = "0/0; -(0/0); 1/0; -1/0; 0; 1; -1; 2; 0.5; 8000; 2^31; 2^31-1; -2^31; \
    -2^31+1; -2^31-1; 2^32; 2^53; 2^63; -2^63; 1e308; 5e-324; 'nan'";

const STRINGS: &str = r"''; 'abc'; '\0'; '\255\r\n'; '%'; '%99.99f%d%c%s%q'; '(.-)()%1'; '[^'; '%b';
    '%f[%z]'; '.'; '%0%9'; '#'; 'i0c0s'; '!8>I32d'; 'c2147483647'; '[1e999,{}'; '\223\255\255\255\255';
    'return ...'; 'step'; ('x'):rep(1e5); ('['):rep(1e4); ('\145'):rep(1e4)";

const TABLES: &str = "{}; {3, 1, 2}; {0/0, 1, 0/0, 2, 1/0}; {1, nil, 'a'}; {err = {}}; _G; string; \
    {[-2^31] = 1, [2^31-1] = 1, [1/0] = 1}; long(9000); sparse(); deep(); cyclic(); \
    setmetatable({}, {__index = error, __tostring = error, __call = error, __mode = 'kv'})";

const OTHERS: &str = "nil; true; false; cjson.null; error; rawequal; coroutine.yield; \
    collectgarbage; function() return true end; function(...) return ... end; \
    coroutine.create(function(...) coroutine.yield(...) end); unpack(long(7990))";

/// The functions that [`TABLES`] uses, and one after which a long call is killed.
const BUILDERS: &str = "
    local function countdown(...) redis.call('countdown') return ... end
    local function long(len) local t = {} for i = 1, len do t[i] = 'x' end return t end
    local function deep() local t = {} for i = 1, 1100 do t = {t} end return t end
    local function cyclic() local t = {} t[1], t[2] = t, t return t end
    local function sparse()
      local keys = '' for i = 0, 29 do keys = keys .. '[2^' .. i .. ']=1,' end
      return loadstring('return {' .. keys .. '}')()
    end";

/// `@` stands for the call. The last leaves it almost no memory.
const CONTEXTS: [&str; 6] = [
    "return {@}",
    "return {@}",
    "return {xpcall(function() return @ end, tostring)}",
    "return {coroutine.wrap(function() return @ end)()}",
    "local f, a, b = @ return {f(a, b)}",
    "local kept = ('x'):rep(2^24 - collectgarbage('count') * 1024 - math.random(4000)) return {@}",
];

/// Lists the globals and their fields with their types, and anything that is stored in a proxy.
const INVENTORY: &str = "local found = {}
    local function visit(prefix, t)
      if next(t) ~= nil then found[#found + 1] = prefix .. ' changed' end
      for name, value in pairs(t) do
        found[#found + 1] = prefix .. name .. ' ' .. type(value)
        if type(value) == 'table' and value ~= _G then visit(prefix .. name .. '.', value) end
      end
    end
    visit('', _G) table.sort(found) return found";

fn inventory(engine: &mut ScriptEngine) -> String {
    run(engine, &mut MockHost::default(), INVENTORY).1
}

/// Every library function, and the iterators that some return.
fn functions(inventory: &str) -> Vec<&str> {
    let mut names = Vec::from_iter(inventory.lines().filter_map(|l| l.strip_suffix(" function")));
    assert!(names.len() > 120 && names.contains(&"cjson.decode"), "{inventory}");
    names.extend(["(ipairs({}))", "('abc'):gmatch('()')"]);
    names
}

fn random_script(rng: &mut Rng, function: &str) -> String {
    let args = Vec::from_iter((0..rng.usize(..5)).map(|position| {
        let kinds = match position {
            0 => [TABLES, TABLES, STRINGS, STRINGS, NUMBERS, OTHERS],
            _ => [NUMBERS, NUMBERS, STRINGS, STRINGS, TABLES, OTHERS],
        };
        let values = Vec::from_iter(rng.choice(kinds).unwrap().split(';'));
        rng.choice(values).unwrap().trim()
    }));
    // Filling the memory is slow.
    let context = if rng.u8(..50) == 0 { CONTEXTS[5] } else { CONTEXTS[rng.usize(..5)] };
    context.replace('@', &format!("{function}(countdown({}))", args.join(", ")))
}

fn assert_survives(engine: &mut ScriptEngine, text: &str, seed: u64, random: u64) {
    if env::var_os("LUA_FUZZ_TRACE").is_some() {
        eprintln!("seed {seed}: {text}");
    }
    let script = ScriptSource::new(format!("{BUILDERS} {text}").into()).unwrap();
    assert_eq!(engine.check(&script), Ok(()), "seed {seed}: {text}");
    let request = ScriptRequest { keys: &[], args: &[], now: RunConditions::default(), random };
    let mut reply = Reply::new(Protocol::Resp2);
    engine.eval(&script, &request, &mut MockHost::default(), &mut reply);
    assert!(is_one_reply(&reply.bytes), "seed {seed}: {text}");
    assert!(engine.used_memory() <= MEMORY_MAX / 2, "seed {seed}: {text}");
}

#[test]
fn every_function_survives_random_edge_values() {
    with_stack(|| {
        let number = |name| env::var(name).map_or(0, |text| text.parse().expect("a number"));
        let end = Instant::now() + Duration::from_secs(number("LUA_FUZZ_SECONDS"));
        for seed in number("LUA_FUZZ_SEED").. {
            println!("seed {seed}");
            let (mut engine, mut rng) = (engine(), Rng::with_seed(seed));
            let before = inventory(&mut engine);
            for function in functions(&before) {
                for _ in 0..CALLS_PER_FUNCTION {
                    let text = random_script(&mut rng, function);
                    assert_survives(&mut engine, &text, seed, rng.u64(..));
                }
                assert_eq!(inventory(&mut engine), before, "seed {seed}: {function}");
            }
            if Instant::now() >= end {
                break;
            }
        }
    });
}

/// A range overflows only for particular pairs, which random choice would rarely draw.
#[test]
fn every_function_survives_every_pair_of_edge_numbers() {
    with_stack(|| {
        let mut engine = engine();
        for function in functions(&inventory(&mut engine)) {
            let text = format!(
                "local f, numbers = {function}, {{{NUMBERS}}}
                 for _, a in ipairs(numbers) do for _, b in ipairs(numbers) do
                   pcall(f, a, b) pcall(f, 'abc', a, b)
                   pcall(f, {{1, 2}}, a, b) pcall(f, {{1, 2}}, '', a, b)
                 end end return 1"
            );
            assert_eq!(run(&mut engine, &mut MockHost::default(), text).1, ":1\r\n", "{function}");
        }
    });
}
