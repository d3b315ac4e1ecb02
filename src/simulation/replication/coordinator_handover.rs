//! Coordinator handover and failover: a key never has two coordinators at once.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::coordinator;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::env::env_or;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

/// Clients per node that compete for the same tickets.
const CLIENTS_PER_NODE: usize = 4;

/// A sequence of tickets. All clients race for the next one with SETNX.
#[derive(Default)]
struct Tickets {
    next: AtomicU64,
    winners: Mutex<BTreeMap<u64, Vec<usize>>>,
    /// Number of error replies, by error code.
    errors: Mutex<BTreeMap<String, u64>>,
    is_over: AtomicBool,
}

impl Tickets {
    fn take(&self, address: SocketAddr, client_id: usize) {
        let mut client = None;
        while !self.is_over.load(Ordering::SeqCst) {
            let Some(open) = &mut client else {
                client = Client::connect_within(address, Duration::from_secs(5)).ok();
                thread::sleep(Duration::from_millis(5));
                continue;
            };
            let ticket = self.next.load(Ordering::SeqCst);
            match open.call(&["SETNX", &format!("ticket:{ticket}"), &client_id.to_string()]) {
                Ok(Value::Integer(won)) => {
                    if won == 1 {
                        self.winners.lock().unwrap().entry(ticket).or_default().push(client_id);
                    }
                    self.next.fetch_max(ticket + 1, Ordering::SeqCst);
                }
                Ok(rejection) => {
                    let code = rejection.text().split(' ').next().unwrap_or_default().to_owned();
                    *self.errors.lock().unwrap().entry(code).or_default() += 1;
                }
                Err(_) => client = None,
            }
        }
    }

    fn await_progress(&self, count: u64) {
        let from = self.next.load(Ordering::SeqCst);
        until("tickets are taken", WITHIN, || {
            let now = self.next.load(Ordering::SeqCst);
            if now >= from + count { Ok(()) } else { Err(format!("{now} after {from}")) }
        });
    }
}

/// Lets clients of all nodes take tickets while `disturb` is applied to the coordinator and to
/// another node. Returns the number of error replies, by error code.
fn race(disturb: impl Fn(&mut Cluster, usize, &Tickets)) -> BTreeMap<String, u64> {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    let tickets = Tickets::default();
    let addresses = [1, 2, 3].map(|node| cluster.address(node));
    thread::scope(|scope| {
        for client_id in 0..CLIENTS_PER_NODE * addresses.len() {
            let (tickets, address) = (&tickets, addresses[client_id % addresses.len()]);
            scope.spawn(move || tickets.take(address, client_id));
        }
        for _ in 0..env_or("HANDOVERS", 3) {
            let first = coordinator(&mut cluster.client(1), "ticket:0");
            for node in [first, first % 3 + 1] {
                tickets.await_progress(200);
                disturb(&mut cluster, node, &tickets);
                cluster.await_settled();
            }
        }
        tickets.await_progress(200);
        tickets.is_over.store(true, Ordering::SeqCst);
    });
    let winners = tickets.winners.into_inner().unwrap();
    let twice: Vec<_> = winners.iter().filter(|(_, client_id)| client_id.len() > 1).collect();
    let errors = tickets.errors.into_inner().unwrap();
    println!("{} tickets, refused: {errors:?}", winners.len());
    assert_eq!(twice, Vec::<(&u64, &Vec<usize>)>::new(), "taken twice");
    errors
}

#[test]
fn graceful_restart_causes_no_errors_at_other_nodes() {
    simulate(|| {
        let errors = race(|cluster, node, tickets| {
            cluster.terminate(node);
            tickets.await_progress(200);
            cluster.restart(node);
        });
        let codes: Vec<&String> = errors.keys().collect();
        assert!(codes.iter().all(|code| *code == "-LOADING"), "{errors:?}");
    });
}

/// Clients of the other nodes see only what Redis clients know: closed connections, and no new kind
/// of error.
#[test]
fn no_ticket_is_taken_twice_while_nodes_die() {
    simulate(|| {
        let errors = race(|cluster, node, tickets| {
            cluster.kill(node);
            tickets.await_progress(200);
            cluster.restart(node);
        });
        let codes: Vec<&String> = errors.keys().collect();
        assert!(codes.iter().all(|code| *code == "-LOADING"), "{errors:?}");
    });
}

#[test]
fn no_ticket_is_taken_twice_while_nodes_freeze() {
    simulate(|| {
        race(|cluster, node, tickets| {
            cluster.freeze(node);
            tickets.await_progress(200);
            cluster.resume(node);
        });
    });
}

/// One peer may have received none of a coordinator's last writes and another all of them. That was
/// enough to acknowledge them, so the successor must have them before it serves any request.
#[test]
fn successor_has_writes_that_only_the_third_replica_received() {
    simulate(|| {
        let tickets =
            || (0..20_000).map(|nth| vec!["SETNX".into(), format!("ticket:{nth}"), "1".into()]);
        let won =
            |replies: &[Value]| replies.iter().filter(|reply| **reply == Value::Integer(1)).count();
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
        let first = coordinator(&mut cluster.client(1), "ticket:0");
        let next = if first == 1 { 2 } else { 1 };
        cluster.throttle(next, 16 << 10);
        let replies =
            cluster.client(first).pipeline(tickets()).expect("the third replica acknowledges");
        assert_eq!(won(&replies), replies.len(), "they are new");
        cluster.partition(&[first], &[next]);
        cluster.kill(first);
        cluster.throttle(next, 0);
        let mut client = cluster.client(next);
        let mut twice = 0;
        until("another one coordinates", WITHIN, || {
            let replies = client.pipeline(tickets()).map_err(|error| error.to_string())?;
            twice += won(&replies);
            match replies.iter().find(|reply| reply.error_code().is_some()) {
                Some(rejection) => Err(rejection.text()),
                None => Ok(()),
            }
        });
        assert_eq!(twice, 0, "tickets are given twice");
        assert_eq!(coordinator(&mut client, "ticket:0"), next, "this is about the other one");
    });
}
