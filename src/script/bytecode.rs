//! Reads the bytecode that Lua 5.1 compiles from a script without nested functions.
//!
//! ```text
//!  header │ name │ two lines │ upvalues, parameters, vararg, registers │ code │ constants │ …
//!  an instruction, from bit 0:  opcode (6) │ A (8) │ C (9) │ B (9);  Bx is C and B together
//! ```

use mlua::chunk::ChunkMode;
use mlua::{Lua, LuaOptions, StdLib};

const HEADER_SIZE: usize = 12;

/// A jump's offset is Bx minus this.
const JUMP_BIAS: usize = (1 << 17) - 1;

/// Lua's opcodes. Those that use their registers alike share a variant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Opcode {
    Move,
    LoadConstant,
    LoadBool,
    LoadNil,
    GetGlobal,
    GetTable,
    SetTable,
    NewTable,
    Method,
    Binary,
    Unary,
    Length,
    Concat,
    Jump,
    Compare,
    Test,
    TestSet,
    Call,
    Return,
    ForLoop,
    ForPrepare,
    IteratorLoop,
    SetList,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Instruction {
    pub(crate) opcode: Opcode,
    pub(crate) a: usize,
    pub(crate) b: usize,
    pub(crate) c: usize,
    pub(crate) bx: usize,
}

impl Instruction {
    /// `None` for closures, upvalues, `...`, assignments to globals, and instructions of two words.
    fn decode(word: u32) -> Option<Instruction> {
        let field = |from: u32, bits: u32| (word >> from & ((1 << bits) - 1)) as usize;
        let (a, c, b, bx) = (field(6, 8), field(14, 9), field(23, 9), field(14, 18));
        let opcode = match field(0, 6) {
            0 => Opcode::Move,
            1 => Opcode::LoadConstant,
            2 => Opcode::LoadBool,
            3 => Opcode::LoadNil,
            5 => Opcode::GetGlobal,
            6 => Opcode::GetTable,
            9 => Opcode::SetTable,
            10 => Opcode::NewTable,
            11 => Opcode::Method,
            12..=17 => Opcode::Binary,
            18 | 19 => Opcode::Unary,
            20 => Opcode::Length,
            21 => Opcode::Concat,
            22 => Opcode::Jump,
            23..=25 => Opcode::Compare,
            26 => Opcode::Test,
            27 => Opcode::TestSet,
            28 | 29 => Opcode::Call,
            30 => Opcode::Return,
            31 => Opcode::ForLoop,
            32 => Opcode::ForPrepare,
            33 => Opcode::IteratorLoop,
            34 if c > 0 => Opcode::SetList,
            _ => return None,
        };
        Some(Instruction { opcode, a, b, c, bx })
    }

    /// The instructions that may follow this one, which is at index `at`.
    pub(crate) fn successors(self, at: usize) -> impl Iterator<Item = usize> {
        let (next, target) = (at + 1, (at + 1 + self.bx).wrapping_sub(JUMP_BIAS));
        let both = match self.opcode {
            Opcode::Return => [None, None],
            Opcode::Jump | Opcode::ForPrepare => [Some(target), None],
            Opcode::ForLoop => [Some(next), Some(target)],
            Opcode::LoadBool if self.c > 0 => [Some(next + 1), None],
            Opcode::Compare | Opcode::Test | Opcode::TestSet | Opcode::IteratorLoop => {
                [Some(next), Some(next + 1)]
            }
            _ => [Some(next), None],
        };
        both.into_iter().flatten()
    }
}

/// The main function of a script.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) register_count: usize,
    pub(crate) code: Vec<Instruction>,
    /// Its constants; `None` for those of other types.
    pub(crate) strings: Vec<Option<Vec<u8>>>,
}

impl Chunk {
    /// `None` if the source is invalid, or needs an instruction that has no [`Opcode`].
    pub(crate) fn compile(source: &[u8]) -> Option<Chunk> {
        thread_local! {
            /// It runs no code, so it needs no sandbox.
            static COMPILER: Option<Lua> = Lua::new_with(StdLib::NONE, LuaOptions::new()).ok();
        }
        COMPILER.with(|lua| {
            let lua = lua.as_ref()?;
            // For the same reason as in `base::compile`.
            lua.gc_stop();
            let compiled = lua.load(source).set_mode(ChunkMode::Text).into_function();
            lua.gc_restart();
            let dump = compiled.map(|function| function.dump(true));
            lua.gc_collect().ok()?;
            Chunk::decode(dump.ok()?.get(HEADER_SIZE..)?)
        })
    }

    fn decode(mut dump: &[u8]) -> Option<Chunk> {
        let rest = &mut dump;
        read_string(rest)?;
        let [.., register_count] = read::<12>(rest)?;
        let code = (0..read_u32(rest)?).map(|_| Instruction::decode(read_u32(rest)?));
        let code = code.collect::<Option<_>>()?;
        let strings = (0..read_u32(rest)?).map(|_| match read(rest)? {
            [0] => Some(None),
            [1] => read::<1>(rest).map(|_| None),
            [3] => read::<8>(rest).map(|_| None),
            _ => read_string(rest).map(Some),
        });
        let strings = strings.collect::<Option<_>>()?;
        Some(Chunk { register_count: register_count.into(), code, strings })
    }
}

fn read<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

fn read_u32(rest: &mut &[u8]) -> Option<u32> {
    read(rest).map(u32::from_ne_bytes)
}

/// A string's length counts its closing zero.
fn read_string(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let size = usize::from_ne_bytes(read(rest)?);
    Some(rest.split_off(..size)?[..size.saturating_sub(1)].to_vec())
}
