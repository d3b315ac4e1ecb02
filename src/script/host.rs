//! The interface from scripts to their host: running commands, checking for a kill, and logging.

use std::time::Duration;

use kvorum_resp::reply::Reply;

/// Runs a script's commands. It lives for one run.
pub trait LuaHost {
    /// Runs the command `args`, whose first element is the name, and writes exactly one reply to
    /// the empty `reply`, in its protocol.
    fn call(&mut self, args: &[&[u8]], access: ScriptAccess, reply: &mut Reply) -> CallOutcome;

    /// Called periodically while a script runs, also between its commands. The node may serve other
    /// clients meanwhile, and signals here that the script must be killed.
    fn pulse(&mut self) -> Interrupt {
        Interrupt::Continue
    }

    /// A memory limit has ended the script, or has cost it a command or that command's reply.
    /// `why` is the text of that error.
    fn on_out_of_memory(&mut self, _why: &str) {}

    /// The script has ended with an error that it did not catch.
    fn on_failed(&mut self) {}

    /// The CPU time of the calling thread, for `os.clock`.
    fn cpu_time(&mut self) -> Duration {
        Duration::ZERO
    }

    /// Whether the user may run `args`; `None` if there is no such command.
    fn may_call(&mut self, args: &[&[u8]]) -> Option<bool>;

    /// Writes a line to the server log.
    fn log(&mut self, level: ScriptLogLevel, text: &[u8]);
}

/// What a script may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptAccess {
    /// Any command.
    All,
    /// Any command, even if the memory is full, because it declares `allow-oom`.
    BeyondLimits,
    /// Only read commands, because it was called read-only or declares `no-writes`.
    ReadOnly,
}

/// The outcome of a command that a script called.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallOutcome {
    /// It ran and its reply, possibly an error, has been written.
    Replied,
    /// It was rejected, and the script receives the error.
    Refused(ScriptCallError),
    /// The script is aborted and cannot catch this. The caller knows the reason and may rerun the
    /// script from the start.
    Stop,
    /// It was not run, because the script has been killed since it last polled.
    Killed,
}

/// Why a script's command was rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScriptCallError {
    /// Unknown command.
    Unknown,
    /// Wrong number of arguments.
    Arity,
    /// Scripts may not call it.
    NotInScripts,
    /// It is a write, and the script is read-only.
    Writes,
    /// Any other error: the reply text, starting with its code.
    Other(Vec<u8>),
}

impl ScriptCallError {
    /// The error reply's text, starting with its code.
    pub(crate) fn text(&self) -> &[u8] {
        match self {
            ScriptCallError::Unknown => b"ERR Unknown Redis command called from script",
            ScriptCallError::Arity => b"ERR Wrong number of args calling Redis command from script",
            ScriptCallError::NotInScripts => b"ERR This Redis command is not allowed from script",
            ScriptCallError::Writes => {
                b"ERR Write commands are not allowed from read-only scripts."
            }
            ScriptCallError::Other(text) => text,
        }
    }
}

/// Whether a running script may continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Interrupt {
    /// It may continue.
    Continue,
    /// It was killed.
    Kill,
}

/// The level of `redis.log`, as given by `redis.LOG_DEBUG` and the related constants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptLogLevel {
    /// `redis.LOG_DEBUG` (0).
    Debug,
    /// `redis.LOG_VERBOSE` (1).
    Verbose,
    /// `redis.LOG_NOTICE` (2).
    Notice,
    /// `redis.LOG_WARNING` (3).
    Warning,
}

impl ScriptLogLevel {
    /// The level with this number, if any.
    pub(crate) fn from_number(number: i64) -> Option<ScriptLogLevel> {
        [
            ScriptLogLevel::Debug,
            ScriptLogLevel::Verbose,
            ScriptLogLevel::Notice,
            ScriptLogLevel::Warning,
        ]
        .get(usize::try_from(number).ok()?)
        .copied()
    }
}
