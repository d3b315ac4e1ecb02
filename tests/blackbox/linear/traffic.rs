//! Clients that append unique values to one list during a fault, and a check of the outcome.
//!
//! `RPUSH` replies with the value's position, so the final list shows a lost, repeated or reordered
//! write. Each pipeline mixes a plain write, a read, a transaction and echoed tags, so a reply that
//! goes to the wrong request has the wrong shape.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::platform::thread::{self, JoinHandle};
use crate::support::client::{Client, Value, text};
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::group::{WITHIN, run};

/// Pause between pipelines, which leaves processor time to other tests.
const PAUSE: Duration = Duration::from_millis(4);

/// What the clients have seen.
#[derive(Default, Debug)]
pub(super) struct Outcomes {
    /// Values with their position, from 1.
    acknowledged: Vec<(String, i64)>,
    rejected: Vec<String>,
    /// The greatest length of the list that a reply has shown.
    length: i64,
    /// The number of pipelines without an error, by node.
    successes: HashMap<usize, usize>,
    /// All error replies and broken connections.
    pub(super) errors: Vec<String>,
    violations: Vec<String>,
}

#[derive(Default)]
struct SharedState {
    outcomes: Mutex<Outcomes>,
    is_stopped: AtomicBool,
}

/// One running client for each of some nodes.
pub(super) struct Traffic {
    shared: Arc<SharedState>,
    threads: Vec<JoinHandle<()>>,
}

impl Traffic {
    /// Starts the clients, and waits until each has been served.
    pub(super) fn start(cluster: &Cluster, nodes: &[usize]) -> Traffic {
        let shared = Arc::new(SharedState::default());
        let spawn = |&node: &usize| {
            let (shared, address) = (shared.clone(), cluster.address(node));
            thread::spawn(move || shared.run_client(node, address))
        };
        let traffic = Traffic { threads: nodes.iter().map(spawn).collect(), shared };
        traffic.await_progress(nodes);
        traffic
    }

    /// Waits until each of `nodes` has served some more pipelines.
    pub(super) fn await_progress(&self, nodes: &[usize]) {
        let count = |node| self.shared.outcomes().successes.get(node).copied().unwrap_or(0);
        let before: Vec<usize> = nodes.iter().map(count).collect();
        for (node, before) in nodes.iter().zip(before) {
            until(&format!("n{node} serves"), WITHIN, || match count(node) >= before + 5 {
                true => Ok(()),
                false => {
                    let outcomes = self.shared.outcomes();
                    Err(format!("{:?}, {:?}", outcomes.errors.last(), outcomes.violations))
                }
            });
        }
    }

    /// Waits until some request has met a fault.
    pub(super) fn await_error(&self) {
        until("a request fails", WITHIN, || match self.shared.outcomes().errors.is_empty() {
            true => Err("none has".to_owned()),
            false => Ok(()),
        });
    }

    /// Stops the clients, and checks their replies against the list as `node` reads it.
    pub(super) fn finish(mut self, cluster: &Cluster, node: usize) -> Outcomes {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().expect("a client does not panic"));
        let outcomes = std::mem::take(&mut *self.shared.outcomes());
        assert!(outcomes.violations.is_empty(), "{:#?}", outcomes.violations);
        outcomes.check(cluster, node);
        outcomes
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
    }
}

impl Outcomes {
    /// The list has each acknowledged value at its position, no rejected one, and none twice.
    pub(super) fn check(&self, cluster: &Cluster, node: usize) {
        let reply = run(cluster, node, "LRANGE log 0 -1");
        let Value::Array(items) = reply else { panic!("LRANGE answers {reply:?}") };
        assert!(items.len() as i64 >= self.length, "the list had {} values", self.length);
        let mut positions = HashMap::new();
        for (position, item) in (1..).zip(&items) {
            assert_eq!(positions.insert(text(item), position), None, "{} is repeated", text(item));
        }
        for (value, position) in &self.acknowledged {
            assert_eq!(positions.get(value), Some(position), "{value} was acknowledged");
        }
        for value in &self.rejected {
            assert_eq!(positions.get(value), None, "{value} was rejected");
        }
    }

    /// Records the reply to a write of `value`, or to a read. `floor` is a length of the list that
    /// was seen before the request was sent.
    fn record(&mut self, node: usize, value: Option<&str>, reply: &Value, floor: i64) {
        match reply {
            &Value::Integer(length) if length >= floor + i64::from(value.is_some()) => {
                self.acknowledged.extend(value.map(|value| (value.to_owned(), length)));
                self.length = self.length.max(length);
                return;
            }
            _ if reply.is_rejection() || reply.error_code() == Some("EXECABORT") => {
                self.rejected.extend(value.map(str::to_owned));
            }
            _ if reply.error_code() == Some("UNCERTAIN") && value.is_some() => {}
            _ => self.violations.push(format!("n{node}, {value:?} after {floor}: {reply:?}")),
        }
        self.errors.push(format!("n{node}: {reply:?}"));
    }
}

impl SharedState {
    fn outcomes(&self) -> MutexGuard<'_, Outcomes> {
        self.outcomes.lock().expect("a client does not panic")
    }

    fn run_client(&self, node: usize, address: SocketAddr) {
        let mut connection = None;
        while !self.is_stopped.load(Ordering::SeqCst) {
            let client =
                connection.take().map_or_else(|| Client::connect_within(address, WITHIN), Ok);
            match client.and_then(|mut client| self.exchange(node, &mut client).map(|()| client)) {
                Ok(client) => connection = Some(client),
                Err(why) if matches!(why.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    self.outcomes().violations.push(format!("n{node} does not reply"));
                }
                Err(why) => self.outcomes().errors.push(format!("n{node}: {why}")),
            }
            thread::sleep(PAUSE);
        }
    }

    fn exchange(&self, node: usize, client: &mut Client) -> io::Result<()> {
        let [plain, queued] = [(); 2].map(|()| format!("{node}-{:x}", fastrand::u64(..)));
        let floor = self.outcomes().length;
        let replies = client.pipeline([
            vec!["RPUSH", "log", &plain],
            vec!["LLEN", "log"],
            vec!["MULTI"],
            vec!["RPUSH", "log", &queued],
            vec!["ECHO", &queued],
            vec!["EXEC"],
            vec!["ECHO", &plain],
        ])?;
        let mut outcomes = self.outcomes();
        let errors = outcomes.errors.len();
        let mut floor = floor;
        let executed = match &replies[5] {
            Value::Array(both) if both.get(1) == Some(&Value::bulk(&queued)) => &both[0],
            other => other,
        };
        for (value, reply) in
            [(Some(&*plain), &replies[0]), (None, &replies[1]), (Some(&*queued), executed)]
        {
            outcomes.record(node, value, reply, floor);
            // The requests of a connection run in order.
            if let &Value::Integer(length) = reply {
                floor = length;
            }
        }
        let is_queued = |reply: &Value| reply.text() == "+QUEUED\n" || reply.is_rejection();
        let is_tagged = replies[6] == Value::bulk(&plain) || replies[6].is_rejection();
        if replies[2] != Value::ok() || !replies[3..5].iter().all(is_queued) || !is_tagged {
            outcomes.violations.push(format!("n{node} crossed replies: {replies:?}"));
        }
        if outcomes.errors.len() == errors {
            *outcomes.successes.entry(node).or_default() += 1;
        }
        Ok(())
    }
}
