//! R + W > N is linearizable while nodes freeze and crash. R + W ≤ N is not, and the checker
//! detects that.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::platform::Instant;
use crate::platform::thread::{self, JoinHandle};
use crate::simulation::seeds::simulate;
use crate::support::admin::{await_keyspaces_active, coordinator, create_keyspace};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::linearizable::{Event, RegisterOp, is_linearizable};
use crate::support::poll::until;

type Histories = BTreeMap<String, Vec<Event>>;

/// State shared by the clients of one test.
struct Workload {
    start: Instant,
    is_over: AtomicBool,
    /// The next value to write. Each is used once.
    next_value: AtomicU64,
    /// Commands answered without an error.
    answered: AtomicUsize,
    keys: Vec<String>,
}

impl Workload {
    fn new(keys: usize) -> Arc<Workload> {
        Arc::new(Workload {
            start: Instant::now(),
            is_over: AtomicBool::new(false),
            next_value: AtomicU64::new(1),
            answered: AtomicUsize::new(0),
            keys: (0..keys).map(|i| format!("register:{i}")).collect(),
        })
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).expect("tests are short")
    }

    /// Runs one client: sends commands chosen by `seed` to one node until the workload ends.
    fn run_client(&self, node: SocketAddr, seed: u64) -> Histories {
        let mut rng = seed;
        let mut draw = |below: u64| {
            rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (rng >> 33) % below
        };
        let mut histories = Histories::new();
        let mut client = None;
        while !self.is_over.load(Ordering::SeqCst) {
            let key = &self.keys[draw(self.keys.len() as u64) as usize];
            let op = match draw(20) {
                0..9 => RegisterOp::Read(None),
                9..18 => RegisterOp::Write(Some(self.next_value.fetch_add(1, Ordering::SeqCst))),
                _ => RegisterOp::Write(None),
            };
            let event = self.run_op(&mut client, node, key, op);
            histories.entry(key.clone()).or_default().extend(event);
            // Limits the rate.
            thread::sleep(Duration::from_micros(draw(12_000)));
        }
        histories
    }

    /// Runs one command. Returns `None` if it certainly had no effect and returned no value.
    fn run_op(
        &self,
        client: &mut Option<Client>,
        node: SocketAddr,
        key: &str,
        op: RegisterOp,
    ) -> Option<Event> {
        if client.is_none() {
            *client = Client::connect_within(node, Duration::from_secs(2)).ok();
        }
        let Some(open) = client else {
            thread::sleep(Duration::from_millis(20));
            return None;
        };
        let call = self.now();
        let reply = command(open, key, op);
        let returned = Some(self.now());
        if reply.is_err() {
            *client = None;
        }
        match reply {
            Ok(reply) if reply.is_rejection() => {
                thread::sleep(Duration::from_millis(1));
                None
            }
            Ok(reply) if reply.error_code().is_none() => {
                self.answered.fetch_add(1, Ordering::SeqCst);
                Some(Event { op: observed_op(key, op, &reply), call, returned })
            }
            // The outcome is unknown.
            Ok(_) | Err(_) => Some(Event { op, call, returned: None }),
        }
    }

    /// Sleeps for `time` and returns how many commands completed meanwhile.
    fn run_for(&self, time: Duration) -> usize {
        let before = self.answered.load(Ordering::SeqCst);
        thread::sleep(time);
        self.answered.load(Ordering::SeqCst) - before
    }
}

/// The value that write `number` stores in `key`. For every second key it is so long that replicas
/// exchange summaries of it instead of the value.
fn text(key: &str, number: u64) -> Vec<u8> {
    let mut text = number.to_string().into_bytes();
    if !key.ends_with(['0', '2', '4']) {
        text.push(b':');
        text.extend(noise(number, 20_000));
    }
    text
}

fn command(client: &mut Client, key: &str, op: RegisterOp) -> io::Result<Value> {
    match op {
        RegisterOp::Read(_) => client.call(&["GET", key]),
        RegisterOp::Write(None) => client.call(&["DEL", key]),
        RegisterOp::Write(Some(number)) => {
            client.call(&[b"SET", key.as_bytes(), &text(key, number)])
        }
    }
}

/// Returns the operation with the value that a read observed.
fn observed_op(key: &str, op: RegisterOp, reply: &Value) -> RegisterOp {
    match (op, reply) {
        (RegisterOp::Read(_), Value::Bulk(bytes)) => {
            let digits = bytes.split(|&byte| byte == b':').next().unwrap_or_default();
            let number = String::from_utf8_lossy(digits).parse().ok();
            let written = number.filter(|&number| text(key, number) == *bytes);
            RegisterOp::Read(Some(written.unwrap_or_else(|| panic!("no client wrote {reply:?}"))))
        }
        (RegisterOp::Read(_), nothing) if nothing.is_nil() => RegisterOp::Read(None),
        (RegisterOp::Write(Some(_)), reply) if *reply == Value::ok() => op,
        (RegisterOp::Write(None), Value::Integer(0 | 1)) => op,
        _ => panic!("{op:?} answered {reply:?}"),
    }
}

fn assert_linearizable(histories: &Histories) {
    for (key, events) in histories {
        println!("{key}: {} commands", events.len());
        if !is_linearizable(events) {
            let mut events = events.clone();
            events.sort_by_key(|event| event.call);
            // Show the shortest non-linearizable prefix, which a person can read.
            let is_bad = |len: usize| !is_linearizable(&completed_before(&events, len));
            let bad = (1..=events.len()).collect::<Vec<_>>().partition_point(|&len| !is_bad(len));
            let from = bad.saturating_sub(30);
            let shown: Vec<_> =
                events[from..=bad.min(events.len() - 1)].iter().map(|e| format!("{e:?}")).collect();
            panic!(
                "{key} is not linearizable; up to the first contradiction:\n{}",
                shown.join("\n")
            );
        }
    }
}

/// The first `len` events as they looked before the next was called.
fn completed_before(events: &[Event], len: usize) -> Vec<Event> {
    let end = events.get(len).map_or(u64::MAX, |event| event.call);
    let cut = |event: &Event| Event { returned: event.returned.filter(|&at| at < end), ..*event };
    events[..len].iter().map(cut).collect()
}

/// Running clients, two per node.
struct Clients(Vec<JoinHandle<Histories>>);

impl Clients {
    fn start(workload: &Arc<Workload>, cluster: &Cluster, nodes: usize) -> Clients {
        let client = |i: usize| {
            let (workload, node) = (Arc::clone(workload), cluster.address(i % nodes + 1));
            thread::spawn(move || workload.run_client(node, 1_000 + i as u64))
        };
        Clients((0..2 * nodes).map(client).collect())
    }

    /// Stops the workload and checks all recorded histories.
    fn finish_and_check(self, workload: &Workload) {
        workload.is_over.store(true, Ordering::SeqCst);
        let mut histories = Histories::new();
        for client in self.0 {
            for (key, events) in client.join().expect("a client does not panic") {
                histories.entry(key).or_default().extend(events);
            }
        }
        assert_linearizable(&histories);
    }
}

#[test]
fn quorum_is_linearizable() {
    simulate(|| {
        check_under_failures(Cluster::start(3, 3, 2, 2), &Workload::new(5));
    });
}

/// The cluster is eventually consistent, except for the keys of one prefix.
#[test]
fn quorum_keyspace_is_linearizable_in_an_eventual_cluster() {
    simulate(|| {
        let (cluster, workload) = (Cluster::start(3, 3, 1, 1), Workload::new(5));
        write_with_w1(&workload, &cluster, 3);
        create_keyspace(&cluster, 1, "register: LEVEL quorum");
        await_keyspaces_active(&cluster, &[1, 2, 3], 2);
        assert_eq!(cluster.client(1).run("FLUSHALL").expect("an answer"), Value::ok());
        check_under_failures(cluster, &workload);
    });
}

fn check_under_failures(mut cluster: Cluster, workload: &Arc<Workload>) {
    let clients = Clients::start(workload, &cluster, 3);
    let mut phases = vec![("healthy", workload.run_for(Duration::from_millis(1_500)))];
    cluster.freeze(3);
    phases.push(("node 3 frozen", workload.run_for(Duration::from_secs(5))));
    cluster.resume(3);
    phases.push(("node 3 back", workload.run_for(Duration::from_secs(2))));
    cluster.kill(2);
    phases.push(("node 2 dead", workload.run_for(Duration::from_secs(5))));
    cluster.restart(2);
    cluster.await_all();
    phases.push(("node 2 back", workload.run_for(Duration::from_secs(2))));
    println!("{phases:?}");
    clients.finish_and_check(workload);
    for (when, answered) in phases {
        assert!(answered >= 50, "{when}: only {answered} answers");
    }
}

/// Writes every key of the workload with W=1 through each node, without recording a history.
fn write_with_w1(workload: &Workload, cluster: &Cluster, nodes: usize) {
    for node in 1..=nodes {
        for key in &workload.keys {
            let number = workload.next_value.fetch_add(1, Ordering::SeqCst);
            let command: [&[u8]; 6] =
                [b"KV.QUORUM", b"W", b"1", b"SET", key.as_bytes(), &text(key, number)];
            let reply = cluster.client(node).call(&command).expect("an answer");
            assert_eq!(reply, Value::ok());
        }
    }
}

/// From R=1 W=2 to R=2 W=2 and back, following the manual. No read is stale from the end of the
/// first change's first step to the end of the second change's first step.
#[test]
fn running_cluster_switches_to_quorum_and_back() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let workload = Workload::new(5);
        write_with_w1(&workload, &cluster, 3);
        cluster.set_contract(1, 2, "--r-also 2 --w-also 2");
        cluster.rolling_restart();
        cluster.client(1).run("FLUSHALL").expect("an answer");

        let clients = Clients::start(&workload, &cluster, 3);
        cluster.set_contract(2, 2, "");
        cluster.rolling_restart();
        assert_eq!(cluster.client(2).info("quorum", "level").expect("an answer"), "quorum");
        cluster.set_contract(2, 2, "--r-also 1 --w-also 2");
        cluster.rolling_restart();
        let answered = workload.run_for(Duration::from_secs(1));
        clients.finish_and_check(&workload);
        assert!(answered >= 50, "only {answered} answers");

        cluster.set_contract(1, 2, "");
        cluster.rolling_restart();
        until("the earlier contract is over", Duration::from_secs(20), || {
            let level = cluster.client(3).info("quorum", "level").map_err(|why| why.to_string())?;
            if level == "eventual" { Ok(()) } else { Err(level) }
        });
    });
}

/// Both contracts rule out stale reads, and so does every step between them. Simply mixing them
/// would not: of five replicas, R=3 may miss both that store a write with W=2.
#[test]
fn no_read_is_stale_while_a_quorum_is_changed_to_another() {
    simulate(|| {
        let mut cluster = Cluster::start(5, 5, 4, 2);
        let workload = Workload::new(5);
        let clients = Clients::start(&workload, &cluster, 5);
        cluster.set_contract(4, 2, "--r-also 3 --w-also 3");
        cluster.rolling_restart();
        cluster.set_contract(3, 3, "");
        cluster.rolling_restart();
        let answered = workload.run_for(Duration::from_secs(1));
        clients.finish_and_check(&workload);
        assert!(answered >= 50, "only {answered} answers");
    });
}

#[test]
fn r1_w1_is_not_linearizable() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 1));
        let workload = Workload::new(1);
        let key = &workload.keys[0];
        let first = coordinator(&mut cluster.client(1), key);
        let others: Vec<usize> = (1..=3).filter(|&node| node != first).collect();

        // The isolated coordinator acknowledges a write, which is lost when it is killed.
        cluster.partition(&[first], &others);
        let mut to_first = Some(cluster.client(first));
        let write =
            workload.run_op(&mut to_first, cluster.address(first), key, RegisterOp::Write(Some(1)));
        let write = write.expect("with W=1 the coordinator alone is enough");
        assert!(write.returned.is_some(), "with W=1 the write is acknowledged");
        cluster.kill(first);
        cluster.heal();

        // The others reply from their local data, which is enough with R=1.
        let mut to_other = None;
        let started_at = Instant::now();
        let read = loop {
            let node = cluster.address(others[0]);
            let read = workload.run_op(&mut to_other, node, key, RegisterOp::Read(None));
            if let Some(read) = read.filter(|read| read.returned.is_some()) {
                break read;
            }
            assert!(
                started_at.elapsed() < Duration::from_secs(20),
                "with R=1 a survivor is enough"
            );
            thread::sleep(Duration::from_millis(50));
        };
        assert_eq!(read.op, RegisterOp::Read(None), "the write was lost with its only replica");
        assert!(is_linearizable(&[write]) && is_linearizable(&[read]));
        assert!(!is_linearizable(&[write, read]), "a stale read is no linearizable history");
    });
}
