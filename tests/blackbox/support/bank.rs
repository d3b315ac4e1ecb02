//! The bank workload: transactions and scripts transfer money between accounts, so the total must
//! stay constant.
//!
//! `BANK_ACCOUNTS`, `BANK_CLIENTS` and `BANK_SECONDS` raise the load beyond what a normal run has
//! time for.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::platform::thread;

use super::client::{Client, Value};
use super::cluster::Cluster;
use super::env::env_or;
use super::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

/// The initial balance of each account.
const INITIAL_BALANCE: i64 = 100;

/// Roughly how often a test waits for transfers. `BANK_SECONDS` is divided by this.
const PHASES: u64 = 6;

/// A script that transfers money.
const TRANSFER_SCRIPT: &str =
    "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";

/// Accounts whose keys lie in many slots.
#[derive(Debug)]
pub(crate) struct Bank {
    accounts: u64,
    /// Whether transactions use WATCH and SET instead of increments.
    uses_watch: bool,
}

/// Progress and stop flag of the running transfer clients.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    is_over: AtomicBool,
    done: AtomicU64,
}

pub(crate) fn parse_integer(value: &Value) -> i64 {
    match value {
        Value::Bulk(digits) => String::from_utf8_lossy(digits).parse().expect("a number"),
        other => panic!("{other:?} is no balance"),
    }
}

impl Transfers {
    /// Waits for `count` more transfers, and for this phase's share of `BANK_SECONDS`.
    pub(crate) fn await_progress(&self, count: u64) {
        let before = self.done.load(Ordering::SeqCst);
        thread::sleep(Duration::from_millis(1_000 * env_or("BANK_SECONDS", 0) / PHASES));
        until("transfers go through", WITHIN, || {
            let now = self.done.load(Ordering::SeqCst);
            if now >= before + count { Ok(()) } else { Err(format!("{now} after {before}")) }
        });
    }
}

impl Bank {
    pub(crate) fn open(client: &mut Client, accounts: u64) -> Bank {
        for account in 0..accounts {
            let set =
                client.call(&["SET", &format!("account:{account}"), &INITIAL_BALANCE.to_string()]);
            assert_eq!(set.expect("an answer"), Value::ok());
        }
        Bank { accounts, uses_watch: true }
    }

    /// Transfers use only increments. Those commute, so the sum also survives a transaction that a
    /// deposed coordinator delivers late.
    pub(crate) fn by_increments(&self) -> Bank {
        Bank { accounts: self.accounts, uses_watch: false }
    }

    /// Runs transfer clients against `nodes` while the closure runs.
    pub(crate) fn run_transfers(
        &self,
        nodes: &[SocketAddr],
        clients: u64,
        scenario: impl FnOnce(&Transfers),
    ) {
        let transfers = Transfers::default();
        thread::scope(|scope| {
            for seed in 0..clients {
                let (transfers, address) = (&transfers, nodes[seed as usize % nodes.len()]);
                scope.spawn(move || self.run_client(transfers, address, seed));
            }
            let _over = StopOnDrop(&transfers);
            scenario(&transfers);
        });
    }

    fn run_client(&self, transfers: &Transfers, address: SocketAddr, seed: u64) {
        let mut client = None;
        for step in seed.. {
            if transfers.is_over.load(Ordering::SeqCst) {
                return;
            }
            let Some(open) = &mut client else {
                client = Client::connect_within(address, Duration::from_secs(3)).ok();
                thread::sleep(Duration::from_millis(5));
                continue;
            };
            let (from, to) = (step * 7 % self.accounts, (step * 7 + 1 + step % 5) % self.accounts);
            let keys = [from, to].map(|account| format!("account:{account}"));
            let amount = (step % 9) as i64;
            let done = match step % 2 {
                0 if self.uses_watch => transfer_with_watch(open, &keys[0], &keys[1], amount),
                0 => transfer_with_increments(open, &keys[0], &keys[1], amount),
                _ => transfer_with_script(open, &keys[0], &keys[1], amount),
            };
            match done {
                Ok(done) => drop(transfers.done.fetch_add(u64::from(done), Ordering::SeqCst)),
                Err(_) => client = None,
            }
        }
    }

    /// Asserts that each of `nodes` reports the initial total.
    pub(crate) fn check(&self, cluster: &Cluster, nodes: &[usize], when: &str) {
        for &node in nodes {
            let sum = until("the bank answers", WITHIN, || self.sum(&mut cluster.client(node)));
            assert_eq!(sum, self.accounts as i64 * INITIAL_BALANCE, "{when}, at n{node}");
        }
    }

    /// The same, but waits for anti-entropy: until then a replica may have only part of a
    /// transaction.
    pub(crate) fn await_sum(&self, cluster: &Cluster, nodes: &[usize], when: &str) {
        for &node in nodes {
            until(&format!("the sum is right {when}, at n{node}"), WITHIN, || {
                match self.sum(&mut cluster.client(node))? {
                    sum if sum == self.accounts as i64 * INITIAL_BALANCE => Ok(()),
                    sum => Err(sum.to_string()),
                }
            });
        }
    }

    fn sum(&self, client: &mut Client) -> Result<i64, String> {
        let mut args = vec!["MGET".to_owned()];
        args.extend((0..self.accounts).map(|account| format!("account:{account}")));
        let mut call = |args: &[String]| client.call(args).map_err(|error| error.to_string());
        call(&["MULTI".to_owned()])?;
        call(&args)?;
        match call(&["EXEC".to_owned()])? {
            Value::Array(replies) => match &replies[..] {
                [Value::Array(balances)] => Ok(balances.iter().map(parse_integer).sum()),
                other => Err(format!("{other:?}")),
            },
            other => Err(format!("{other:?}")),
        }
    }
}

/// Stops the clients when dropped, even if a check has failed.
struct StopOnDrop<'t>(&'t Transfers);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::SeqCst);
    }
}

/// Transfers money if the first account has enough and no other client changes either account
/// meanwhile. Returns whether it did.
fn transfer_with_watch(client: &mut Client, from: &str, to: &str, amount: i64) -> io::Result<bool> {
    if client.call(&["WATCH", from, to])? != Value::ok() {
        return Ok(false);
    }
    let (first, second) = (client.call(&["GET", from])?, client.call(&["GET", to])?);
    if first.is_rejection() || second.is_rejection() || parse_integer(&first) < amount {
        client.call(&["UNWATCH"])?;
        return Ok(false);
    }
    let sums = [parse_integer(&first) - amount, parse_integer(&second) + amount]
        .map(|sum| sum.to_string());
    exec(client, [["SET", from, &sums[0]], ["SET", to, &sums[1]]])
}

fn transfer_with_increments(
    client: &mut Client,
    from: &str,
    to: &str,
    amount: i64,
) -> io::Result<bool> {
    let amount = amount.to_string();
    exec(client, [["DECRBY", from, &amount], ["INCRBY", to, &amount]])
}

/// Runs two commands as a transaction. Returns whether it was acknowledged.
fn exec(client: &mut Client, commands: [[&str; 3]; 2]) -> io::Result<bool> {
    client.send(&["MULTI"])?;
    commands.iter().try_for_each(|command| client.send(command))?;
    client.send(&["EXEC"])?;
    (0..3).try_for_each(|_| client.receive().map(drop))?;
    Ok(matches!(client.receive()?, Value::Array(_)))
}

fn transfer_with_script(
    client: &mut Client,
    from: &str,
    to: &str,
    amount: i64,
) -> io::Result<bool> {
    let reply = client.call(&["EVAL", TRANSFER_SCRIPT, "2", from, to, &amount.to_string()])?;
    Ok(matches!(reply, Value::Integer(_)))
}
