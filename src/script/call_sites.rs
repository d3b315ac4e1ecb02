//! Static analysis: finds all commands that a script can call, and which of their arguments are
//! elements of `KEYS`.
//!
//! This is a forward data-flow analysis of the registers in [Lua 5.1 bytecode](crate::bytecode).
//!
//! Invariant: `redis`, `redis.call` and `KEYS` never escape. The analysis gives up if one is used
//! other than by indexing or calling it, or if the script has any other way to reach them: a nested
//! function, `_G` or `load`.

use crate::bytecode::{Chunk, Instruction, Opcode};
use crate::source::ScriptSource;

/// A longer script is not analysed. It almost always defines functions.
const SOURCE_SIZE_MAX: usize = 16 << 10;

/// Bounds the work for hostile scripts.
const VISITS_PER_INSTRUCTION_MAX: usize = 8;

/// The globals that give no access to other globals.
const PLAIN_GLOBALS: [&str; 20] = [
    "ARGV", "assert", "bit", "cjson", "cmsgpack", "error", "ipairs", "math", "next", "os", "pairs",
    "pcall", "select", "string", "struct", "table", "tonumber", "tostring", "type", "unpack",
];

/// One `redis.call` or `redis.pcall` in a script.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CallSite {
    /// The name of its command.
    pub command: Vec<u8>,
    /// For the name and each argument, whether it is an element of `KEYS` (or nil).
    pub is_declared_key: Vec<bool>,
    /// Whether any number of unknown arguments follow, as from `unpack`.
    pub is_variadic: bool,
}

/// What is known about a register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AbstractValue {
    /// None of the last four.
    Plain,
    Constant(u32),
    DeclaredKey,
    KeysTable,
    RedisTable,
    CallFunction,
    /// It depends on the path, and may be one of the three above.
    Unknown,
}

use AbstractValue::{CallFunction, Constant, DeclaredKey, KeysTable, Plain, RedisTable, Unknown};

impl AbstractValue {
    fn can_escape(self) -> bool {
        matches!(self, Plain | Constant(_) | DeclaredKey)
    }

    fn join(self, other: AbstractValue) -> AbstractValue {
        match self.can_escape() && other.can_escape() {
            _ if self == other => self,
            true => Plain,
            false => Unknown,
        }
    }
}

impl ScriptSource {
    /// All its call sites. `None` if they cannot be determined, or it does not compile.
    pub fn call_sites(&self) -> Option<Vec<CallSite>> {
        let chunk =
            (self.code().len() <= SOURCE_SIZE_MAX).then(|| Chunk::compile(self.code()))??;
        let count = chunk.code.len();
        let (mut states, mut sites) = (vec![None; count], vec![None; count]);
        states[0] = Some(vec![Plain; chunk.register_count]);
        let mut changed = std::collections::BTreeSet::from([0]);
        for _ in 0..=VISITS_PER_INSTRUCTION_MAX * count {
            let Some(at) = changed.pop_first() else {
                return Some(sites.into_iter().flatten().collect());
            };
            let mut registers = states[at].clone()?;
            execute(&chunk, at, &mut registers, &mut sites[at])?;
            for next in chunk.code[at].successors(at) {
                let state = states.get_mut(next)?;
                let known = state.as_ref().unwrap_or(&registers).iter().zip(&registers);
                let joined = Some(known.map(|(one, &other)| one.join(other)).collect());
                if *state != joined {
                    *state = joined;
                    changed.insert(next);
                }
            }
        }
        None
    }
}

/// Applies the instruction `at` to the registers. `None` if the analysis must give up.
fn execute(
    chunk: &Chunk,
    at: usize,
    registers: &mut [AbstractValue],
    site: &mut Option<CallSite>,
) -> Option<()> {
    let Instruction { opcode, a, b, c, bx } = chunk.code[at];
    let operand = |field: usize| match field.checked_sub(256) {
        Some(constant) => Some(Constant(constant as u32)),
        None => registers.get(field).copied(),
    };
    let text_of = |value| match value {
        Constant(index) => chunk.strings.get(index as usize)?.as_deref(),
        _ => None,
    };
    let escape = |field| operand(field)?.can_escape().then_some(Plain);
    let escape_range = |from: usize, to: usize| (from..to).try_fold(Plain, |_, it| escape(it));
    // With B = 0, the results of the previous instruction follow the fixed values.
    let end_or_open = |end| if b == 0 { Some(chunk.code[at.checked_sub(1)?].a) } else { Some(end) };
    let (only_a, from_a, nothing) = (a..a + 1, a..registers.len(), 0..0);
    let (written, value) = match opcode {
        Opcode::Move => (only_a, operand(b)?),
        Opcode::LoadConstant => (only_a, Constant(bx as u32)),
        Opcode::LoadBool | Opcode::NewTable | Opcode::Length => (only_a, Plain),
        Opcode::LoadNil => (a..b + 1, Plain),
        Opcode::GetGlobal => (only_a, global(text_of(Constant(bx as u32))?)?),
        Opcode::GetTable => match (operand(b)?, escape(c)?) {
            (KeysTable, _) => (only_a, DeclaredKey),
            (RedisTable, _) => match text_of(operand(c)?)? {
                b"call" | b"pcall" => (only_a, CallFunction),
                _ => (only_a, Plain),
            },
            _ => (only_a, escape(b)?),
        },
        Opcode::SetTable => (nothing, escape(a).and(escape(b)).and(escape(c))?),
        Opcode::Method => (a..a + 2, escape(b).and(escape(c))?),
        Opcode::Binary => (only_a, escape(b).and(escape(c))?),
        Opcode::Unary | Opcode::TestSet => {
            // The second may leave A as it is.
            let kept = if opcode == Opcode::TestSet { operand(a)? } else { Plain };
            (only_a, escape(b)?.join(kept))
        }
        Opcode::Concat => {
            // It works in the registers of its operands.
            escape_range(b, c + 1)?;
            registers.get_mut(b..=c)?.fill(Plain);
            (only_a, Plain)
        }
        Opcode::Compare => (nothing, escape(b).and(escape(c))?),
        Opcode::Jump | Opcode::Test | Opcode::Return => (nothing, Plain),
        Opcode::Call => {
            let end = end_or_open(a + b)?;
            if operand(a)? == CallFunction {
                let args = registers.get(a + 1..end)?;
                *site = Some(CallSite {
                    command: text_of(*args.first()?)?.to_vec(),
                    is_declared_key: args.iter().map(|&arg| arg == DeclaredKey).collect(),
                    is_variadic: b == 0,
                });
            } else {
                escape(a)?;
            }
            (from_a, escape_range(a + 1, end)?)
        }
        Opcode::ForPrepare | Opcode::ForLoop | Opcode::IteratorLoop => {
            (from_a, escape_range(a, a + 3)?)
        }
        Opcode::SetList => (nothing, escape_range(a, end_or_open(a + b + 1)?)?),
    };
    registers.get_mut(written)?.fill(value);
    Some(())
}

fn global(name: &[u8]) -> Option<AbstractValue> {
    match name {
        b"KEYS" => Some(KeysTable),
        b"redis" | b"server" => Some(RedisTable),
        _ => PLAIN_GLOBALS.iter().any(|plain| plain.as_bytes() == name).then_some(Plain),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sites as in `get K, set K _ …`.
    fn sites(code: &str) -> Option<String> {
        let show = |site: CallSite| {
            let args = site.is_declared_key[1..].iter().map(|&is| if is { " K" } else { " _" });
            let rest = String::from_iter(args.chain(site.is_variadic.then_some(" …")));
            String::from_utf8(site.command).unwrap() + &rest
        };
        let sites = ScriptSource::new(code.to_owned().into()).unwrap().call_sites()?;
        Some(Vec::from_iter(sites.into_iter().map(show)).join(", "))
    }

    #[test]
    fn declared_keys_are_followed_through_locals_branches_and_loops() {
        for (code, expected) in [
            ("#!lua\nreturn 1", ""),
            ("return redis.call('get', KEYS[1])", "get K"),
            ("local run, k = server.pcall, KEYS[2] run('set', k, cjson.encode(ARGV))", "set K …"),
            ("for i = 1, #KEYS do redis.call('del', KEYS[i]) end", "del K"),
            (
                "for _, v in ipairs(ARGV) do redis.call('sadd', KEYS[1], v:lower() .. 1) end",
                "sadd K _",
            ),
            ("local k = KEYS[1] if ARGV[1] then k = KEYS[2] end redis.call('get', k)", "get K"),
            (
                "local n = tonumber(redis.call('get', KEYS[1])) or 0 \
                 if n < 3 then return {n == 0, redis.call('incr', KEYS[1])} end \
                 return redis.error_reply('no')",
                "get K, incr K",
            ),
        ] {
            assert_eq!(sites(code).as_deref(), Some(expected), "{code}");
        }
    }

    #[test]
    fn key_that_differs_on_any_path_is_not_declared() {
        for change in [
            "k = k .. ':x'",
            "k = ARGV[1] or k",
            "local a = ARGV[1] k = a or k",
            "if ARGV[1] then k = 'x' end",
            "k, ARGV[1] = ARGV[1], k",
            "k = k + 0",
            "k = k:sub(2)",
            "for i = 1, 2 do k = i end",
            "for _, v in pairs(ARGV) do k = v end",
            "local KEYS = ARGV k = KEYS[1]",
        ] {
            let code =
                format!("local k = KEYS[1] repeat redis.call('get', k) {change} until ARGV[2]");
            assert_eq!(sites(&code).as_deref(), Some("get _"), "{change}");
        }
    }

    #[test]
    fn script_that_could_hide_a_call_or_change_its_keys_has_no_result() {
        for code in [
            "KEYS[1] = 'x'",
            "table.insert(KEYS, 'x')",
            "local t = {KEYS} t[1][1] = 'x'",
            "local t = {k = KEYS}",
            "local t = {[KEYS] = 1}",
            "local t = {KEYS, unpack(ARGV)}",
            "local t = ARGV if ARGV[1] then t = KEYS end t[1] = 'x'",
            "local t, a = KEYS, ARGV[1] t = a or t t[1] = 'x'",
            "for _ in table.insert, KEYS, 'x' do end",
            "for _ in redis.call, 'get', 'x' do end",
            "pcall(redis.call, 'get', 'x')",
            "local f = type if ARGV[1] then f = redis.call end f('get', 'x')",
            "string.gsub('get x', '(.*) (.*)', redis.call)",
            "redis[ARGV[1]]('get', 'x')",
            "redis:call('x')",
            "redis.call(ARGV[1], KEYS[1])",
            "redis.call(unpack(ARGV))",
            "local c = 'get' if ARGV[1] then c = 'keys' end redis.call(c, KEYS[1])",
            "_G.redis.call('get', 'x')",
            "loadstring(ARGV[1])()",
            "local function f() end",
            "not Lua",
            "\x1bLua",
        ] {
            assert_eq!(sites(code), None, "{code}");
        }
    }
}
