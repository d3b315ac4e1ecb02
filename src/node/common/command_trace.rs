//! Formats commands for MONITOR lines and SLOWLOG entries.
//!
//! ```text
//!  +1339518083.107412 [0 127.0.0.1:60866] "set" "a key" "\x00"
//! ```

use std::fmt::{Display, Write};
use std::time::Duration;

use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_command::spec::parse::is_keyword;
use kvorum_config::descriptor::find_setting;
use kvorum_ring::database::Database;
use kvorum_runtime::time::unix_time;

/// Longer arguments are truncated.
const ARGUMENT_SIZE_MAX: usize = 128;

/// With more arguments, the last entry says how many were left out.
const ARGUMENTS_MAX: usize = 32;

/// Whether argument `at` is a password and must be redacted. The command begins at `start`.
fn is_hidden(args: &[&[u8]], start: usize, at: usize) -> bool {
    let is = |at: usize, word: &str| args.get(at).is_some_and(|arg| is_keyword(arg, word));
    if at <= start {
        return false;
    }
    match () {
        () if is(start, "auth") => true,
        () if is(start, "hello") => is(at - 1, "auth") || at > 1 && is(at - 2, "auth"),
        () if is(start, "config") => is_secret_setting(args[at - 1]),
        // All rules, because a mistyped one may be a password.
        () if is(start, "acl") && is(start + 1, "setuser") => at > start + 2,
        () if is(start, "acl") && is(start + 1, "dryrun") => at > start + 3,
        () => is(start, "kv.join") && at > start + 1,
    }
}

/// The position of the command's name: after the options of KV.QUORUM, which wraps a command.
fn wrapped_command_start(args: &[&[u8]]) -> usize {
    let mut start = 0;
    loop {
        match args.get(start) {
            Some(word) if is_keyword(word, "kv.quorum") => start += 1,
            Some(word) if start > 0 && (is_keyword(word, "r") || is_keyword(word, "w")) => {
                start += 2
            }
            _ => return start,
        }
    }
}

/// Whether the value of this parameter of CONFIG SET is a secret, in Kvorum or in Redis.
fn is_secret_setting(name: &[u8]) -> bool {
    let name = String::from_utf8_lossy(&name[..name.len().min(64)]).to_ascii_lowercase();
    find_setting(&name).is_some_and(|descriptor| descriptor.secret)
        || matches!(&*name, "masterauth" | "primaryauth")
        || name.ends_with("-file-pass")
}

/// Appends an argument, quoted and escaped.
fn quote(arg: &[u8], line: &mut String) {
    line.push('"');
    for &byte in arg {
        // Writing to a string cannot fail.
        let _ = match byte {
            b'\\' | b'"' => write!(line, "\\{}", char::from(byte)),
            b'\n' => write!(line, "\\n"),
            b'\r' => write!(line, "\\r"),
            b'\t' => write!(line, "\\t"),
            7 => write!(line, "\\a"),
            8 => write!(line, "\\b"),
            b' '..=b'~' => write!(line, "{}", char::from(byte)),
            _ => write!(line, "\\x{byte:02x}"),
        };
    }
    line.push('"');
}

/// The MONITOR line for a command that `client` sends now.
pub fn monitor_line(database: Database, client: impl Display, args: &[&[u8]]) -> Vec<u8> {
    let now = unix_time();
    let mut line = format!("+{}.{:06} [{database} {client}]", now.as_secs(), now.subsec_micros());
    let start = wrapped_command_start(args);
    for (at, arg) in args.iter().enumerate() {
        line.push(' ');
        quote(if is_hidden(args, start, at) { b"(redacted)" } else { arg }, &mut line);
    }
    line.push_str("\r\n");
    line.into_bytes()
}

/// A command that exceeded the SLOWLOG threshold.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlowCommand {
    /// Its execution time.
    pub duration: Duration,
    /// Its arguments, redacted and truncated.
    pub args: Vec<Vec<u8>>,
}

/// The SLOWLOG, for the commands of one client.
pub trait SlowCommandSink: std::fmt::Debug + Send + Sync {
    /// Records a slow command.
    fn record(&self, slow: SlowCommand);
}

/// A client, as the security logs name it.
pub trait ClientDescription: Send + Sync {
    /// Its address, and its line in CLIENT LIST.
    fn address_and_line(&self, now: UnixMs) -> (String, String);
}

impl SlowCommand {
    /// Builds the entry for a command.
    pub fn of(args: &[&[u8]], duration: Duration) -> SlowCommand {
        SlowCommand { duration, args: redacted_args(args) }
    }

    /// Encodes it for a peer: microseconds, then the arguments.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_u64(self.duration.as_micros() as u64);
        self.args.iter().for_each(|arg| bytes.put_bytes(arg));
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SlowCommand, WireError> {
        let mut at = Cursor::new(bytes);
        let (duration, mut args) = (Duration::from_micros(at.u64()?), Vec::new());
        while !at.is_empty() {
            args.push(at.bytes()?.to_vec());
        }
        Ok(SlowCommand { duration, args })
    }
}

/// The arguments without passwords, truncated as in SLOWLOG.
pub(crate) fn redacted_args(args: &[&[u8]]) -> Vec<Vec<u8>> {
    let start = wrapped_command_start(args);
    let shown = |(at, arg): (usize, &&[u8])| match arg.len() {
        _ if is_hidden(args, start, at) => b"(redacted)".to_vec(),
        0..=ARGUMENT_SIZE_MAX => arg.to_vec(),
        size => {
            let more = format!("... ({} more bytes)", size - ARGUMENT_SIZE_MAX);
            [&arg[..ARGUMENT_SIZE_MAX], more.as_bytes()].concat()
        }
    };
    let most = if args.len() > ARGUMENTS_MAX { ARGUMENTS_MAX - 1 } else { args.len() };
    let mut all: Vec<Vec<u8>> = args[..most].iter().enumerate().map(shown).collect();
    if most < args.len() {
        all.push(format!("... ({} more arguments)", args.len() - most).into_bytes());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_like_redis() {
        let mut line = String::new();
        quote(b"a \"b\"\\\r\n\t\x07\x08\0\xff~", &mut line);
        assert_eq!(line, r#""a \"b\"\\\r\n\t\a\b\x00\xff~""#);
    }

    #[test]
    fn passwords_are_hidden() {
        let hidden = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            (0..args.len())
                .filter(|&at| is_hidden(&args, wrapped_command_start(&args), at))
                .collect::<Vec<_>>()
        };
        assert_eq!(hidden("AUTH name word"), [1, 2]);
        assert_eq!(hidden("hello 3 auth name word setname x"), [3, 4]);
        assert_eq!(hidden("config set timeout 1 requirepass x"), [5]);
        assert_eq!(hidden("config set SECRET x masterauth y"), [3, 5]);
        assert_eq!(hidden("acl setuser app on >x"), [3, 4]);
        assert_eq!(hidden("kv.quorum r 1 w 2 auth app x"), [6, 7]);
        assert_eq!(hidden("set auth x"), [0; 0]);
    }

    #[test]
    fn slowlog_truncates_and_redacts_arguments() {
        let long = [b'x'; 130];
        let mut args: Vec<&[u8]> = vec![b"set", &long];
        args.resize(40, b"y");
        let slow = SlowCommand::of(&args, Duration::from_micros(7));
        assert_eq!(SlowCommand::decode(&slow.encode()), Ok(slow.clone()));
        let all = slow.args;
        assert_eq!((all.len(), &all[31][..]), (32, &b"... (9 more arguments)"[..]));
        assert!(all[1].ends_with(b"x... (2 more bytes)"), "{:?}", all[1]);
        assert_eq!(redacted_args(&args[..32]).len(), 32);
        let secret: [&[u8]; 6] = [b"CONFIG", b"SET", b"maxclients", b"7", b"requirepass", b"hush"];
        assert_eq!(redacted_args(&secret)[3..], [&b"7"[..], b"requirepass", b"(redacted)"]);
    }
}
