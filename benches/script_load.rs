//! What a script costs beyond its commands: microseconds in the room that runs Lua, on one thread.
//! Commands answer at once, so their own work is not in it. Prints the best of forty rounds.

use std::time::Instant;

use kvorum::resp::reply::{Protocol, Reply};
use kvorum::script::engine::{Options, ScriptEngine, ScriptRequest};
use kvorum::script::flags::RunConditions;
use kvorum::script::host::{CallOutcome, LuaHost, ScriptAccess, ScriptLogLevel};
use kvorum::script::source::ScriptSource;

const ROUNDS: usize = 40;
const RUNS: u32 = 5_000;

const SCRIPTS: &[(&str, &str)] = &[
    ("return 1", "return 1"),
    ("one GET", "return redis.call('get', KEYS[1])"),
    ("ten GETs", "for i = 1, 10 do redis.call('get', KEYS[1]) end"),
    (
        "a rate limiter",
        "local used = redis.call('incr', KEYS[1]) \
         if used == 1 then redis.call('expire', KEYS[1], ARGV[1]) end return used",
    ),
    ("a list of 100, returned", "return redis.call('lrange')"),
    ("JSON of 55 bytes, decoded and encoded", "return cjson.encode(cjson.decode(ARGV[2]))"),
];

struct Answers;

impl LuaHost for Answers {
    fn call(&mut self, args: &[&[u8]], _: ScriptAccess, reply: &mut Reply) -> CallOutcome {
        match args[0] {
            b"get" => reply.bulk(b"some value"),
            b"lrange" => {
                reply.array(100);
                (0..100).for_each(|_| reply.bulk(b"some value"));
            }
            _ => reply.integer(1),
        }
        CallOutcome::Replied
    }

    fn may_call(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: ScriptLogLevel, _: &[u8]) {}
}

fn main() {
    let mut engine =
        ScriptEngine::new(Options { memory_max: 64 << 20, version: "7.2.0".to_owned() });
    let json = br#"{"id":"abc","attempts":1,"data":{"x":[1,2,3],"y":null}}"#;
    let (keys, args): ([&[u8]; 1], [&[u8]; 2]) = ([b"key:1"], [b"60", json]);
    let now = RunConditions::default();
    let request = ScriptRequest { keys: &keys, args: &args, now, random: 1 };
    let mut reply = Reply::new(Protocol::Resp2);
    for (name, text) in SCRIPTS {
        let script = ScriptSource::new((*text).into()).expect("it declares nothing");
        let mut best = f64::MAX;
        for _ in 0..ROUNDS {
            let start = Instant::now();
            for _ in 0..RUNS {
                reply.bytes.clear();
                engine.eval(&script, &request, &mut Answers, &mut reply);
            }
            best = best.min(start.elapsed().as_secs_f64() / f64::from(RUNS));
        }
        println!("{name:40} {:6.2} µs", best * 1e6);
    }
}
