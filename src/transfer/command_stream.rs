//! Reads the commands of an append-only file or a replication stream, with their offsets.
//!
//! Invariant: no command of a transaction is returned before its EXEC has been read.

use std::collections::VecDeque;
use std::io::{self, BufRead, ErrorKind, Read};
use std::ops::Range;

use bytes::Bytes;

use kvorum_command::spec::parse::is_keyword;
use kvorum_resp::value::RespValue;

use kvorum_net::resp_connection::FrameReader;

/// Maximum length of an annotation, such as `#TS:1700000000`.
const ANNOTATION_SIZE_MAX: usize = 64 << 10;

/// A command with at least its name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct StreamedCommand {
    pub(super) args: Vec<Bytes>,
    pub(super) offsets: Range<u64>,
}

pub(super) struct CommandReader<R> {
    frames: FrameReader<R>,
    /// The offset of the input's first byte.
    base: u64,
    /// The commands that were read but not returned, and whether their EXEC is missing.
    queue: VecDeque<StreamedCommand>,
    is_in_transaction: bool,
}

impl<R: Read> CommandReader<R> {
    pub(super) fn new(reader: R, base: u64) -> CommandReader<R> {
        let (frames, queue) = (FrameReader::new(reader), VecDeque::new());
        CommandReader { frames, base, queue, is_in_transaction: false }
    }

    fn offset(&self) -> u64 {
        self.base + self.frames.consumed()
    }

    /// Where an incomplete command or transaction at the end of the input begins, if there is one.
    pub(super) fn incomplete_from(&self) -> Option<u64> {
        let partial = (!self.frames.buffered().is_empty()).then(|| self.offset());
        self.queue.front().map(|first| first.offsets.start).or(partial)
    }

    /// The next command; `None` if the input has no further whole one yet.
    pub(super) fn next_command(&mut self) -> io::Result<Option<StreamedCommand>> {
        while self.is_in_transaction || self.queue.is_empty() {
            let Some(command) = self.read_command()? else { return Ok(None) };
            let name = &command.args[0];
            self.is_in_transaction =
                is_keyword(name, "MULTI") || self.is_in_transaction && !is_keyword(name, "EXEC");
            self.queue.push_back(command);
        }
        Ok(self.queue.pop_front())
    }

    fn read_command(&mut self) -> io::Result<Option<StreamedCommand>> {
        loop {
            let start = self.offset();
            let malformed = || {
                io::Error::new(ErrorKind::InvalidData, format!("invalid command at offset {start}"))
            };
            match self.frames.fill_buf()? {
                [] => return Ok(None),
                [b'*', ..] => {}
                line @ [b'#' | b'\n', ..] => {
                    match memchr::memchr(b'\n', line) {
                        Some(end) => self.frames.consume(end + 1),
                        None if line.len() > ANNOTATION_SIZE_MAX => return Err(malformed()),
                        None if self.frames.read_more()? => {}
                        None => return Ok(None),
                    }
                    continue;
                }
                _ => return Err(malformed()),
            }
            let words = match self.frames.next_frame() {
                Ok(None) => return Ok(None),
                Ok(Some(RespValue::Array(words))) if !words.is_empty() => words,
                Err(why) if why.kind() != ErrorKind::InvalidData => return Err(why),
                _ => return Err(malformed()),
            };
            let args = words.into_iter().map(|word| match word {
                RespValue::Bulk(arg) => Ok(arg),
                _ => Err(malformed()),
            });
            let args = args.collect::<io::Result<_>>()?;
            return Ok(Some(StreamedCommand { args, offsets: start..self.offset() }));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::deadline::HeldDeadlines;

    const LOG: &[u8] =
        b"#TS:1\r\n*3\r\n$6\r\nEXPIRE\r\n$1\r\nk\r\n$1\r\n5\r\n*1\r\n$5\r\nMULTI\r\n\
        *5\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n$2\r\nEX\r\n$1\r\n9\r\n*1\r\n$4\r\nEXEC\r\n";

    fn read_all(log: &[u8]) -> io::Result<(Vec<StreamedCommand>, Option<u64>)> {
        let (mut reader, mut commands) = (CommandReader::new(log, 100), Vec::new());
        while let Some(command) = reader.next_command()? {
            commands.push(command);
        }
        Ok((commands, reader.incomplete_from()))
    }

    #[test]
    fn cut_command_or_transaction_is_held_back() {
        for size in 0..=LOG.len() {
            let (commands, incomplete) = read_all(&LOG[..size]).unwrap();
            let expected = match size {
                0 | 7 => (0, None),
                1..7 => (0, Some(100)),
                8..37 => (0, Some(107)),
                37 => (1, None),
                _ if size < LOG.len() => (1, Some(137)),
                _ => (4, None),
            };
            assert_eq!((commands.len(), incomplete), expected, "{size}");
        }
    }

    #[test]
    fn error_names_the_offset_of_the_command() {
        for bad in [&b"PING\r\n"[..], b"*0\r\n", b"*1\r\n:1\r\n", b"*1\r\n$1\r\nabc\r\n"] {
            let error = read_all(&[&LOG[..37], bad].concat()).unwrap_err();
            assert_eq!(error.to_string(), "invalid command at offset 137");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: match ProptestConfig::default().rng_seed {
                RngSeed::Random => RngSeed::Fixed(35),
                given => given,
            },
            ..ProptestConfig::default()
        })]

        #[test]
        fn mutated_log_does_not_panic(
            changes in proptest::collection::vec((0..LOG.len(), "[-0-9*$#:+\r\nEX]{0,12}"), 1..5),
        ) {
            let mut log = LOG.to_vec();
            for (at, text) in changes {
                let at = at % log.len();
                log.splice(at..=at, text.bytes());
            }
            for mut command in read_all(&log).map_or(Vec::new(), |(commands, _)| commands) {
                for name in ["set", "setex", "expire", "msetex", "hsetex", "restore"] {
                    HeldDeadlines::default().hold_in(name, &mut command.args, u64::MAX / 4);
                }
            }
        }
    }
}
