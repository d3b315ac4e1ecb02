//! Users under faults: clients at every node create and delete them meanwhile. Once the
//! cluster has healed, every node has the users whose creation was acknowledged, and none whose
//! deletion was.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::harness::nodes::{Launch, Nodes};
use crate::harness::schedule::{self, Fault, MEMBERSHIP, NETWORK, Observer, PROCESS, Schedule};
use crate::harness::{StopOnDrop, Totals, WITHIN, eventually};
use crate::platform::thread;
use crate::support::client::{Client, Value};

const ROUNDS: usize = 4;

/// Whether each user must exist. One with an uncertain change is left out.
#[derive(Default)]
struct ExpectedUsers(Mutex<BTreeMap<String, bool>>);

impl Observer for ExpectedUsers {
    fn target(&self, _: &Nodes) -> Option<usize> {
        None
    }

    fn acknowledged(&self) -> u64 {
        self.0.lock().unwrap().len() as u64
    }
}

fn change_users(address: SocketAddr, prefix: &str, expected: &ExpectedUsers, is_over: &AtomicBool) {
    let call = |words: &str| Client::connect_within(address, Duration::from_secs(10))?.run(words);
    for number in (0..).take_while(|_| !is_over.load(Ordering::SeqCst)) {
        let name = format!("{prefix}-{number}");
        if call(&format!("ACL SETUSER {name} on >word +ping"))
            .is_ok_and(|reply| reply == Value::ok())
        {
            let exists = match (number % 4 > 0).then(|| call(&format!("ACL DELUSER {name}"))) {
                None => Some(true),
                Some(Ok(Value::Integer(_))) => Some(false),
                Some(Ok(reply)) if reply.is_rejection() => Some(true),
                Some(_) => None,
            };
            expected.0.lock().unwrap().extend(exists.map(|exists| (name, exists)));
        }
        // Limits the rate.
        thread::sleep(Duration::from_millis(50));
    }
}

fn check(nodes: &Nodes, expected: &ExpectedUsers) -> Result<(), String> {
    for id in nodes.ids() {
        let Value::Array(names) = nodes.request(id, "ACL USERS")? else {
            return Err("no list".into());
        };
        for (name, exists) in expected.0.lock().unwrap().iter() {
            if names.contains(&Value::bulk(name)) != *exists {
                return Err(format!("node {id}: {name} should exist: {exists}"));
            }
        }
    }
    Ok(())
}

pub(super) fn run(size: usize, seed: u64, totals: &Totals) -> Result<(), String> {
    let flags = "--n 3 --r 1 --w 2".to_owned();
    let mut nodes = Nodes::new(Launch { size, flags, ..Launch::default() });
    let expected = ExpectedUsers::default();
    let mut rounds = || {
        nodes.start()?;
        nodes.await_convergence()?;
        let kinds = schedule::unskipped(&[&NETWORK[..], &PROCESS, &MEMBERSHIP].concat());
        let mut schedule = Schedule::new(size, kinds, &[Fault::Isolate], seed);
        for _ in 0..ROUNDS {
            let (round, is_over) = (schedule.next_round(&mut nodes), AtomicBool::new(false));
            thread::scope(|scope| {
                let _stop = StopOnDrop(&is_over);
                for (node, address) in nodes.client_addresses() {
                    let (prefix, expected, is_over) =
                        (format!("{}-{node}", round.number), &expected, &is_over);
                    scope.spawn(move || change_users(address, &prefix, expected, is_over));
                }
                round.inject(&mut nodes, &expected)
            })?;
            nodes.await_convergence()?;
            eventually(&format!("the users after {round}"), WITHIN, || check(&nodes, &expected))?;
            round.faults.iter().for_each(|fault| totals.add(fault.name(), 1));
        }
        let expected = expected.0.lock().unwrap();
        let deleted = expected.values().filter(|exists| !**exists).count();
        totals.add("users deleted", deleted as u64);
        totals.add("users kept", (expected.len() - deleted) as u64);
        if deleted > 0 { Ok(()) } else { Err("no user was deleted".to_owned()) }
    };
    rounds().map_err(|why| format!("{why}\nlogs and data: {}", nodes.keep(Vec::new()).display()))
}
