//! A primary with JSON documents, which the installed Redis lacks. It runs no command: a test gives
//! both the commands of its stream and the values that they leave.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::{Condvar, Mutex};

use super::importer::TIMEOUT;
use crate::support::client::encode;
use crate::support::poll;

/// The type byte and the module id of a document that is saved as text.
const DOCUMENT_TYPE: &[u8] = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03";

/// What the server answers from.
#[derive(Default)]
pub(super) struct FakeState {
    /// The name that HELLO lists.
    module: &'static str,
    /// The type and value in RDB form, and the deadline, by database and name.
    keys: BTreeMap<(u8, String), (Vec<u8>, Option<u64>)>,
    stream: Vec<u8>,
    /// Where the stream stops for replicas, if it does.
    sent_max: Option<usize>,
    /// The id of the stream.
    history: u64,
    pub(super) denies_dump: bool,
    /// The number of DUMP requests.
    pub(super) dumps: usize,
    infos_after_dump: usize,
    is_stopped: bool,
}

impl FakeState {
    /// Adds commands to the stream, one on each line.
    pub(super) fn replicate(&mut self, lines: &str) {
        encode_lines(lines, &mut self.stream);
    }

    pub(super) fn set_document(&mut self, database: u8, name: &str, text: &str, at: Option<u64>) {
        self.keys.insert((database, name.into()), (document(text), at));
    }

    pub(super) fn set_string(&mut self, name: &str, text: &str) {
        self.keys.insert((0, name.into()), ([&[0], &rdb_string(text)[..]].concat(), None));
    }

    /// Keeps later commands from the replicas, or sends them again.
    pub(super) fn withhold(&mut self, is_withheld: bool) {
        self.sent_max = is_withheld.then_some(self.stream.len());
    }

    /// Loses the withheld commands, and goes on under a new id.
    pub(super) fn fail_over(&mut self) {
        self.stream.truncate(self.sent_max.take().expect("commands are withheld"));
        self.history += 1;
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut file = b"REDIS0009".to_vec();
        for ((database, name), (value, deadline)) in &self.keys {
            file.extend([0xfe, *database]);
            file.extend(deadline.iter().flat_map(|at| [&[0xfc], &at.to_le_bytes()[..]].concat()));
            file.extend([&value[..1], &rdb_string(name), &value[1..]].concat());
        }
        [&file[..], b"\xff\0\0\0\0\0\0\0\0"].concat()
    }

    fn answer(&mut self, database: &mut u8, words: &[&str]) -> Vec<u8> {
        let key = words.get(1).and_then(|name| self.keys.get(&(*database, name.to_string())));
        let names = self.keys.keys().filter(|key| key.0 == *database).map(|key| &key.1);
        let line = |text: &str| format!("{text}\r\n").into_bytes();
        match words {
            ["PING" | "REPLCONF", ..] => line("+OK"),
            ["HELLO", _] => {
                let mut reply = [line("*2"), bulk(b"modules"), line("*1")].concat();
                encode(&["name", self.module], &mut reply);
                reply
            }
            ["INFO"] => {
                self.infos_after_dump += usize::from(self.dumps > 0);
                let (id, offset) = (self.history, self.stream.len());
                bulk(format!("master_replid:{id}\r\nmaster_repl_offset:{offset}").as_bytes())
            }
            ["SELECT", number @ ("0" | "1" | "2")] => {
                *database = number.parse().unwrap();
                line("+OK")
            }
            ["DUMP", _] if self.denies_dump => line("-NOPERM no permission for 'dump'"),
            ["DUMP", _] => {
                self.dumps += 1;
                key.map_or(line("$-1"), |(value, _)| bulk(&payload(value)))
            }
            ["PEXPIRETIME", _] => {
                line(&format!(":{}", key.map_or(-2, |key| key.1.map_or(-1, |at| at as i64))))
            }
            ["EXISTS", _] => line(&format!(":{}", u8::from(key.is_some()))),
            ["DBSIZE"] => line(&format!(":{}", names.count())),
            ["SCAN", ..] => {
                let mut reply = [line("*2"), bulk(b"0")].concat();
                encode(&Vec::from_iter(names), &mut reply);
                reply
            }
            _ => line("-ERR unknown command"),
        }
    }
}

/// The running server. It stops when dropped.
pub(super) struct FakeSource {
    address: SocketAddr,
    shared: Arc<(Mutex<FakeState>, Condvar)>,
}

impl FakeSource {
    pub(super) fn start(module: &'static str) -> FakeSource {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let shared =
            Arc::new((Mutex::new(FakeState { module, ..Default::default() }), Condvar::new()));
        let source = FakeSource { address: listener.local_addr().unwrap(), shared: shared.clone() };
        thread::spawn(move || {
            for socket in listener.incoming().flatten().take_while(|_| !shared.0.lock().is_stopped)
            {
                let shared = shared.clone();
                thread::spawn(move || serve(&socket, &shared));
            }
        });
        source
    }

    pub(super) fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    /// Changes or reads the state in one step.
    pub(super) fn with<T>(&self, step: impl FnOnce(&mut FakeState) -> T) -> T {
        let outcome = step(&mut self.shared.0.lock());
        self.shared.1.notify_all();
        outcome
    }

    /// Waits until the importer has read a first value, and the offset after it.
    pub(super) fn await_read(&self) {
        poll::until("a key is read", TIMEOUT, || {
            self.with(|it| it.infos_after_dump > 0).then_some(()).ok_or(String::new())
        });
    }
}

impl Drop for FakeSource {
    fn drop(&mut self) {
        self.with(|state| state.is_stopped = true);
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(mut socket: &TcpStream, (state, changed): &(Mutex<FakeState>, Condvar)) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (mut input, mut database) = (BufReader::new(socket), 0);
    let from = loop {
        let words = read_request(&mut input)?;
        match Vec::from_iter(words.iter().map(String::as_str))[..] {
            ["PSYNC", _, next] => break next.parse::<usize>().ok().map(|next| next - 1),
            ref words => socket.write_all(&state.lock().answer(&mut database, words))?,
        }
    };
    let mut state = state.lock();
    let (history, mut sent) = (state.history, from.unwrap_or(state.stream.len()));
    if from.is_some() {
        write!(socket, "+CONTINUE {history}\r\n")?;
    } else {
        let snapshot = state.snapshot();
        write!(socket, "+FULLRESYNC {history} {sent}\r\n${}\r\n", snapshot.len())?;
        socket.write_all(&snapshot)?;
    }
    while !state.is_stopped && state.history == history {
        let end = state.sent_max.unwrap_or(state.stream.len());
        socket.write_all(&state.stream[sent..end])?;
        sent = end;
        changed.wait(&mut state);
    }
    Ok(())
}

fn read_request(input: &mut impl BufRead) -> io::Result<Vec<String>> {
    let read_size = |input: &mut dyn BufRead| {
        let mut line = String::new();
        input.read_line(&mut line)?;
        line.trim_matches(['*', '$', '\r', '\n']).parse::<usize>().map_err(io::Error::other)
    };
    let mut words = Vec::new();
    for _ in 0..read_size(input)? {
        let (size, mut word) = (read_size(input)?, String::new());
        input.take(size as u64 + 2).read_to_string(&mut word)?;
        words.push(word.trim_end().to_owned());
    }
    Ok(words)
}

/// Appends commands, one on each line.
pub(super) fn encode_lines(lines: &str, out: &mut Vec<u8>) {
    lines.lines().for_each(|line| encode(&Vec::from_iter(line.split_whitespace()), out));
}

fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

fn rdb_string(text: &str) -> Vec<u8> {
    assert!(text.len() < 64, "a longer one has another encoding");
    [&[text.len() as u8], text.as_bytes()].concat()
}

/// The type and value of a document in RDB form.
pub(super) fn document(text: &str) -> Vec<u8> {
    [DOCUMENT_TYPE, &[5], &rdb_string(text), &[0]].concat()
}

/// The DUMP payload of a type and value.
pub(super) fn payload(value: &[u8]) -> Vec<u8> {
    let summed = [value, &[9, 0]].concat();
    let shift = |sum: u64, _| (sum >> 1) ^ ((sum & 1) * 0x95ac_9329_ac4b_c9b5);
    let sum = summed.iter().fold(0, |sum, &byte| (0..8).fold(sum ^ u64::from(byte), shift));
    [summed, sum.to_le_bytes().to_vec()].concat()
}
