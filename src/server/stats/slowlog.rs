//! The slow log: the slow commands of this node's clients, whichever node ran them.
//!
//! A command's duration is its execution time on a node, without the time spent waiting for other
//! nodes.

use std::collections::VecDeque;
use std::time::Duration;

use crate::client_registry::{CONSOLE_CLIENT_NAME, ClientInfo};
use kvorum_node::common::command_trace::SlowCommand;
use kvorum_resp::reply::Reply;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::unix_time;

#[derive(Debug)]
struct SlowlogEntry {
    id: i64,
    at: Duration,
    slow: SlowCommand,
    address: String,
    name: String,
}

/// The next id and the entries, newest first.
#[derive(Debug, Default)]
pub(crate) struct Slowlog(Mutex<(i64, VecDeque<SlowlogEntry>)>);

impl Slowlog {
    /// Records a command, and keeps only the newest `max_len` entries.
    pub(crate) fn record(&self, client: &ClientInfo, slow: SlowCommand, max_len: usize) {
        let mut log = self.0.lock();
        let (next, entries) = &mut *log;
        let entry = SlowlogEntry {
            id: *next,
            at: unix_time(),
            slow,
            address: client.address.to_string(),
            name: client.attributes.lock().name.clone(),
        };
        *next += 1;
        entries.push_front(entry);
        entries.truncate(max_len);
    }

    /// The number of entries.
    pub(crate) fn len(&self) -> usize {
        self.0.lock().1.len()
    }

    /// Removes all entries.
    pub(crate) fn clear(&self) {
        self.0.lock().1.clear();
    }

    /// Writes the newest `count` entries, as SLOWLOG GET does.
    pub(crate) fn get(&self, count: usize, out: &mut Reply) {
        self.write(count, |_| true, out);
    }

    /// The same without the console's own commands.
    pub(crate) fn get_for_console(&self, count: usize, out: &mut Reply) {
        self.write(count, |entry| entry.name != CONSOLE_CLIENT_NAME, out);
    }

    fn write(&self, count: usize, is_shown: fn(&&SlowlogEntry) -> bool, out: &mut Reply) {
        let log = self.0.lock();
        let shown: Vec<&SlowlogEntry> = log.1.iter().filter(is_shown).take(count).collect();
        out.array(shown.len());
        for entry in shown {
            out.array(6);
            out.integer(entry.id);
            out.integer(entry.at.as_secs() as i64);
            out.integer(entry.slow.duration.as_micros() as i64);
            out.array(entry.slow.args.len());
            entry.slow.args.iter().for_each(|arg| out.bulk(arg));
            out.bulk(entry.address.as_bytes());
            out.bulk(entry.name.as_bytes());
        }
    }
}
