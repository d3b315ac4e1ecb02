//! A bank: money moves between accounts in transactions and scripts, so its sum stays.
//!
//! `BANK_ACCOUNTS`, `BANK_CLIENTS` and `BANK_SECONDS` make a larger one than every run has time for.

use std::env;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use super::client::{Client, Value};
use super::cluster::Cluster;
use super::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

/// What each account has at first.
const MONEY: i64 = 100;

/// How often a test lets a bank go on, about.
const GOES_ON: u64 = 6;

/// Moves money by a script.
const MOVE: &str =
    "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";

/// Accounts whose keys lie in many slots.
#[derive(Debug)]
pub(crate) struct Bank {
    accounts: u64,
    /// Whether transactions use WATCH and SET instead of increments.
    uses_watch: bool,
}

/// Money that moves.
#[derive(Debug, Default)]
pub(crate) struct Trades {
    is_over: AtomicBool,
    done: AtomicU64,
}

pub(crate) fn number(value: &Value) -> i64 {
    match value {
        Value::Bulk(digits) => String::from_utf8_lossy(digits).parse().expect("a number"),
        other => panic!("{other:?} is no balance"),
    }
}

/// A number from the environment, or the usual one.
pub(crate) fn asked(name: &str, usual: u64) -> u64 {
    env::var(name).map_or(usual, |text| text.parse().expect("a number"))
}

impl Trades {
    /// Waits for `count` more, and for its part of the time that was asked for.
    pub(crate) fn go_on(&self, count: u64) {
        let before = self.done.load(Ordering::SeqCst);
        thread::sleep(Duration::from_millis(1_000 * asked("BANK_SECONDS", 0) / GOES_ON));
        until("transfers go through", WITHIN, || {
            let now = self.done.load(Ordering::SeqCst);
            if now >= before + count { Ok(()) } else { Err(format!("{now} after {before}")) }
        });
    }
}

impl Bank {
    pub(crate) fn open(client: &mut Client, accounts: u64) -> Bank {
        for account in 0..accounts {
            let set = client.call(&["SET", &format!("account:{account}"), &MONEY.to_string()]);
            assert_eq!(set.expect("an answer"), Value::ok());
        }
        Bank { accounts, uses_watch: true }
    }

    /// Transfers use only increments. Those commute, so the sum also survives a transaction that a
    /// deposed coordinator delivers late.
    pub(crate) fn by_increments(&self) -> Bank {
        Bank { accounts: self.accounts, uses_watch: false }
    }

    /// Lets clients of these nodes move money while `meanwhile` runs.
    pub(crate) fn trade(
        &self,
        nodes: &[SocketAddr],
        clients: u64,
        meanwhile: impl FnOnce(&Trades),
    ) {
        let trades = Trades::default();
        thread::scope(|scope| {
            for seed in 0..clients {
                let (trades, address) = (&trades, nodes[seed as usize % nodes.len()]);
                scope.spawn(move || self.serve(trades, address, seed));
            }
            let _over = Over(&trades);
            meanwhile(&trades);
        });
    }

    fn serve(&self, trades: &Trades, address: SocketAddr, seed: u64) {
        let mut client = None;
        for step in seed.. {
            if trades.is_over.load(Ordering::SeqCst) {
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
                0 if self.uses_watch => watched(open, &keys[0], &keys[1], amount),
                0 => incremented(open, &keys[0], &keys[1], amount),
                _ => scripted(open, &keys[0], &keys[1], amount),
            };
            match done {
                Ok(done) => drop(trades.done.fetch_add(u64::from(done), Ordering::SeqCst)),
                Err(_) => client = None,
            }
        }
    }

    /// Holds the sum of all accounts against what it was, as each of these nodes tells it.
    pub(crate) fn check(&self, cluster: &Cluster, nodes: &[usize], when: &str) {
        for &node in nodes {
            let sum = until("the bank answers", WITHIN, || self.sum(&mut cluster.client(node)));
            assert_eq!(sum, self.accounts as i64 * MONEY, "{when}, at n{node}");
        }
    }

    /// The same once what was missed has been compared: until then a replica may have a part of a transaction.
    pub(crate) fn await_sum(&self, cluster: &Cluster, nodes: &[usize], when: &str) {
        for &node in nodes {
            until(&format!("the sum is right {when}, at n{node}"), WITHIN, || {
                match self.sum(&mut cluster.client(node))? {
                    sum if sum == self.accounts as i64 * MONEY => Ok(()),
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
                [Value::Array(balances)] => Ok(balances.iter().map(number).sum()),
                other => Err(format!("{other:?}")),
            },
            other => Err(format!("{other:?}")),
        }
    }
}

/// Clients end when this does, also if a check has failed.
struct Over<'t>(&'t Trades);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::SeqCst);
    }
}

/// Moves money if nobody else touches the two accounts meanwhile, and the first has enough; whether that was so.
fn watched(client: &mut Client, from: &str, to: &str, amount: i64) -> io::Result<bool> {
    if client.call(&["WATCH", from, to])? != Value::ok() {
        return Ok(false);
    }
    let (first, second) = (client.call(&["GET", from])?, client.call(&["GET", to])?);
    if first.is_refusal() || second.is_refusal() || number(&first) < amount {
        client.call(&["UNWATCH"])?;
        return Ok(false);
    }
    let sums = [number(&first) - amount, number(&second) + amount].map(|sum| sum.to_string());
    exec(client, [["SET", from, &sums[0]], ["SET", to, &sums[1]]])
}

fn incremented(client: &mut Client, from: &str, to: &str, amount: i64) -> io::Result<bool> {
    let amount = amount.to_string();
    exec(client, [["DECRBY", from, &amount], ["INCRBY", to, &amount]])
}

/// Runs two commands as a transaction; whether it is known to have run.
fn exec(client: &mut Client, commands: [[&str; 3]; 2]) -> io::Result<bool> {
    client.send(&["MULTI"])?;
    commands.iter().try_for_each(|command| client.send(command))?;
    client.send(&["EXEC"])?;
    (0..3).try_for_each(|_| client.receive().map(drop))?;
    Ok(matches!(client.receive()?, Value::Array(_)))
}

fn scripted(client: &mut Client, from: &str, to: &str, amount: i64) -> io::Result<bool> {
    let reply = client.call(&["EVAL", MOVE, "2", from, to, &amount.to_string()])?;
    Ok(matches!(reply, Value::Integer(_)))
}
