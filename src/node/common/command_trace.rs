//! Formats commands for MONITOR lines and SLOWLOG entries.
//!
//! ```text
//!  +1339518083.107412 [0 127.0.0.1:60866] "set" "a key" "\x00"
//! ```

use std::fmt::{Display, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::base::wire::{Cursor, WireError, WireWrite};
use crate::command::spec::parse::is_keyword;
use crate::ring::database::Database;

/// Longer arguments are truncated.
const ARGUMENT_SIZE_MAX: usize = 128;

/// With more arguments, the last entry says how many were left out.
const ARGUMENTS_MAX: usize = 32;

/// Whether argument `at` is a password and must be redacted.
fn is_hidden(args: &[&[u8]], at: usize) -> bool {
    let follows =
        |word: &str, most: usize| (1..=most.min(at)).any(|back| is_keyword(args[at - back], word));
    match args[0] {
        name if is_keyword(name, "auth") => at > 0,
        name if is_keyword(name, "hello") => follows("auth", 2),
        name if is_keyword(name, "config") => follows("requirepass", 1),
        _ => false,
    }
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
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut line = format!("+{}.{:06} [{database} {client}]", now.as_secs(), now.subsec_micros());
    for (at, arg) in args.iter().enumerate() {
        line.push(' ');
        quote(if is_hidden(args, at) { b"(redacted)" } else { arg }, &mut line);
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

impl SlowCommand {
    /// Builds the entry for a command.
    pub fn of(args: &[&[u8]], duration: Duration) -> SlowCommand {
        SlowCommand { duration, args: truncate_args(args) }
    }

    /// Encodes it for a peer: microseconds, then the arguments.
    pub(in crate::node) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_u64(self.duration.as_micros() as u64);
        self.args.iter().for_each(|arg| bytes.put_bytes(arg));
        bytes
    }

    pub(in crate::node) fn decode(bytes: &[u8]) -> Result<SlowCommand, WireError> {
        let mut at = Cursor::new(bytes);
        let (duration, mut args) = (Duration::from_micros(at.u64()?), Vec::new());
        while !at.is_empty() {
            args.push(at.bytes()?.to_vec());
        }
        Ok(SlowCommand { duration, args })
    }
}

fn truncate_args(args: &[&[u8]]) -> Vec<Vec<u8>> {
    let shown = |(at, arg): (usize, &&[u8])| match arg.len() {
        _ if is_hidden(args, at) => b"(redacted)".to_vec(),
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
            (0..args.len()).filter(|&at| is_hidden(&args, at)).collect::<Vec<_>>()
        };
        assert_eq!(hidden("AUTH name word"), [1, 2]);
        assert_eq!(hidden("hello 3 auth name word setname x"), [3, 4]);
        assert_eq!(hidden("config set timeout 1 requirepass x"), [5]);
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
        assert_eq!(truncate_args(&args[..32]).len(), 32);
        let secret: [&[u8]; 6] = [b"CONFIG", b"SET", b"maxclients", b"7", b"requirepass", b"hush"];
        assert_eq!(truncate_args(&secret)[3..], [&b"7"[..], b"requirepass", b"(redacted)"]);
    }
}
