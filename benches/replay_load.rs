//! Load generator for `scripts/bench.sh`: replays the operations of a file.
//!
//! The file holds commands in RESP. An empty array ends each *operation*, whose commands go to one
//! connection together. Every client cycles through the operations from its own starting point.
//! These placeholders are replaced by twelve digits:
//!
//! | | |
//! |---|---|
//! | `__sequence__` | the operation's number in this run |
//! | `__key_index_` | a key derived from that number, below `--keys` |
//! | `__rand_key__` | a random number below `--keys` |
//! | `__rand_int__` | a random number below `--range` |
//!
//! It prints `ready` once connected, and starts at the next line of standard input. At the end it
//! prints the seconds taken, the number of error replies, and the first of them. It disconnects
//! when standard input ends. So the caller can leave connection handling out of its measurement.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Instant;

use clap::Parser;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};

const PLACEHOLDER_SIZE: usize = 12;

/// Scatters consecutive operations over the keys. A prime, so that all keys are visited.
const KEY_STRIDE: u64 = 7_919;

#[derive(Parser, Debug)]
struct Options {
    file: PathBuf,
    #[arg(long)]
    port: u16,
    #[arg(long, default_value_t = 50)]
    clients: usize,
    /// Operations that a client sends before it reads their replies
    #[arg(long, default_value_t = 16)]
    pipeline: u64,
    /// Operations of all clients together
    #[arg(long)]
    count: u64,
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    range: u64,
    /// Ends each batch with `WAIT 1 0`
    #[arg(long)]
    wait: bool,
}

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, Copy)]
enum Placeholder {
    Sequence,
    KeyIndex,
    RandomKey,
    RandomInt,
}

#[derive(Default)]
struct Operation {
    bytes: Vec<u8>,
    commands: usize,
    placeholders: Vec<(usize, Placeholder)>,
}

/// What the clients share.
struct Run {
    options: Options,
    operations: Vec<Operation>,
    next_sequence: Cell<u64>,
    errors: Cell<u64>,
    first_error: RefCell<String>,
}

/// Counts the RESP2 values of a stream without keeping them.
#[derive(Default)]
struct ValueCounter {
    /// Values, nested ones included, that are still to come.
    expected: usize,
    /// Bytes of a bulk string that are still to come.
    skip: usize,
}

impl ValueCounter {
    /// Consumes the beginning of `input` until no value is expected, and returns its length.
    fn consume(&mut self, input: &[u8], mut on_error: impl FnMut(&[u8])) -> Result<usize, Failure> {
        let mut at = 0;
        loop {
            let skipped = self.skip.min(input.len() - at);
            (at, self.skip) = (at + skipped, self.skip - skipped);
            let Some(end) = memchr::memchr(b'\n', &input[at..]).filter(|_| self.expected > 0)
            else {
                return Ok(at);
            };
            let [kind, text @ .., b'\r'] = &input[at..at + end] else {
                return Err("not RESP".into());
            };
            let length = || text.iter().fold(0, |sum, digit| sum * 10 + usize::from(digit & 15));
            match kind {
                b'$' if text != b"-1" => self.skip = length() + 2,
                b'*' if text != b"-1" => self.expected += length(),
                b'-' => on_error(text),
                _ => {}
            }
            (at, self.expected) = (at + end + 1, self.expected - 1);
        }
    }

    fn is_done(&self) -> bool {
        self.expected == 0 && self.skip == 0
    }
}

fn parse_operations(mut input: &[u8]) -> Result<Vec<Operation>, Failure> {
    let (mut operations, mut open) = (Vec::new(), Operation::default());
    while !input.is_empty() {
        let mut counter = ValueCounter { expected: 1, skip: 0 };
        let (command, rest) = input.split_at(counter.consume(input, |_| ())?);
        if !counter.is_done() {
            return Err("the file ends inside a command".into());
        }
        if command == b"*0\r\n" {
            open.placeholders = find_placeholders(&open.bytes);
            operations.push(std::mem::take(&mut open));
        } else {
            open.bytes.extend_from_slice(command);
            open.commands += 1;
        }
        input = rest;
    }
    match operations.is_empty() || open.commands > 0 {
        true => Err("the file does not end with an empty array".into()),
        false => Ok(operations),
    }
}

fn find_placeholders(bytes: &[u8]) -> Vec<(usize, Placeholder)> {
    let kinds = [
        ("__sequence__", Placeholder::Sequence),
        ("__key_index_", Placeholder::KeyIndex),
        ("__rand_key__", Placeholder::RandomKey),
        ("__rand_int__", Placeholder::RandomInt),
    ];
    let find = |(text, kind)| memchr::memmem::find_iter(bytes, text).map(move |at| (at, kind));
    kinds.into_iter().flat_map(find).collect()
}

impl Run {
    fn append(&self, operation: &Operation, sequence: u64, batch: &mut Vec<u8>) {
        let start = batch.len();
        batch.extend_from_slice(&operation.bytes);
        for &(at, placeholder) in &operation.placeholders {
            let mut number = match placeholder {
                Placeholder::Sequence => sequence,
                Placeholder::KeyIndex => sequence * KEY_STRIDE % self.options.keys,
                Placeholder::RandomKey => fastrand::u64(..self.options.keys),
                Placeholder::RandomInt => fastrand::u64(..self.options.range),
            };
            for digit in batch[start + at..][..PLACEHOLDER_SIZE].iter_mut().rev() {
                (*digit, number) = (b'0' + (number % 10) as u8, number / 10);
            }
        }
    }

    fn record_error(&self, text: &[u8]) {
        if self.errors.replace(self.errors.get() + 1) == 0 {
            self.first_error.replace(String::from_utf8_lossy(text).into_owned());
        }
    }
}

async fn play(run: Rc<Run>, mut stream: TcpStream, client: usize) -> Result<TcpStream, Failure> {
    let first = client * run.operations.len() / run.options.clients;
    let mut operations = run.operations.iter().cycle().skip(first);
    let (mut batch, mut input) = (Vec::new(), Vec::with_capacity(64 << 10));
    loop {
        let from = run.next_sequence.get();
        let to = run.options.count.min(from + run.options.pipeline);
        if from == to {
            return Ok(stream);
        }
        run.next_sequence.set(to);
        let mut replies = ValueCounter::default();
        batch.clear();
        for (sequence, operation) in (from..to).zip(&mut operations) {
            run.append(operation, sequence, &mut batch);
            replies.expected += operation.commands;
        }
        if run.options.wait {
            batch.extend_from_slice(b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n");
            replies.expected += 1;
        }
        stream.write_all(&batch).await?;
        while !replies.is_done() {
            if stream.read_buf(&mut input).await? == 0 {
                return Err("the server closed the connection".into());
            }
            let consumed = replies.consume(&input, |text| run.record_error(text))?;
            input.drain(..consumed);
        }
    }
}

async fn replay(run: Rc<Run>) -> Result<(), Failure> {
    let mut streams = Vec::new();
    for _ in 0..run.options.clients {
        let mut stream = TcpStream::connect(("127.0.0.1", run.options.port)).await?;
        stream.set_nodelay(true)?;
        stream.write_all(b"PING\r\n").await?;
        stream.read_exact(&mut [0; b"+PONG\r\n".len()]).await?;
        streams.push(stream);
    }
    println!("ready");
    std::io::stdin().read_line(&mut String::new())?;
    let (start, mut clients) = (Instant::now(), JoinSet::new());
    for (client, stream) in streams.into_iter().enumerate() {
        clients.spawn_local(play(Rc::clone(&run), stream, client));
    }
    let _streams: Vec<_> = clients.join_all().await.into_iter().collect::<Result<_, _>>()?;
    println!("{} {} {}", start.elapsed().as_secs_f64(), run.errors.get(), run.first_error.borrow());
    std::io::read_to_string(std::io::stdin())?;
    Ok(())
}

fn main() -> Result<(), Failure> {
    let options = Options::parse();
    let operations = parse_operations(&std::fs::read(&options.file)?)?;
    let (next_sequence, errors, first_error) = Default::default();
    let run = Run { options, operations, next_sequence, errors, first_error };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, replay(Rc::new(run)))
}
