//! A follower under transfers between accounts, while nodes fail and keys come and go: each round
//! that it stores is whole, and has every write that was acknowledged before.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::sync::Arc;
use std::time::Duration;

use super::backups::{back_up, call, connect};
use super::restores::{discover, new_report};
use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::admin::{await_keyspaces_active, create_keyspace};
use crate::support::bank::Bank;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use kvorum_runtime::lock::Mutex;
use kvorum_transfer::backup::changes::{ChangesWriter, write_base};
use kvorum_transfer::backup::fixtures::strings_at;
use kvorum_transfer::backup::moment::Moment;
use kvorum_transfer::feed::connection::{FeedConnection, RoundStart, RoundSummary};
use kvorum_transfer::feed::follower::{FeedSink, Follower};
use kvorum_transfer::feed::{FollowerKind, Setback};
use kvorum_transfer::report::TransferReport;
use kvorum_transfer::stop_request::StopRequest;

const WITHIN: Duration = Duration::from_secs(180);
const INTERVAL: Duration = Duration::from_millis(100);
const ACCOUNTS: u64 = 40;

type Strings = BTreeMap<String, String>;

/// What the follower has stored so far.
#[derive(Default)]
struct Stored {
    bases: u32,
    rounds: u32,
    strings: Strings,
}

/// Keeps a base and its changes in memory, and restores them after each round.
struct MemoryBackup {
    base: Vec<u8>,
    changes: Option<ChangesWriter<Vec<u8>>>,
    stored: Arc<Mutex<Stored>>,
}

impl FeedSink for MemoryBackup {
    fn store_base(
        &mut self,
        feed: &mut FeedConnection,
        start: RoundStart,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        self.base.clear();
        write_base(feed, &start, &mut self.base, report)?;
        self.changes = Some(ChangesWriter::create(Vec::new(), &start)?);
        self.stored.lock().bases += 1;
        feed.confirm()
    }

    fn store_round(
        &mut self,
        feed: &mut FeedConnection,
        start: RoundStart,
        _: &mut TransferReport,
    ) -> io::Result<RoundSummary> {
        if fastrand::u8(..5) == 0 {
            return Err(Setback::Retry("this round is dropped".into()).into());
        }
        let changes = self.changes.as_mut().expect("a base comes first");
        let (summary, file) = (changes.append(feed, start)?, changes.output().clone());
        let open = move || Ok(Box::new(Cursor::new(file.clone())) as Box<dyn Read>);
        let strings =
            strings_at(&self.base, Some(&Moment::find(&self.base[..], Box::new(open), None)?));
        let accounts = strings.iter().filter(|(key, _)| key.starts_with("account:"));
        let sum: i64 = accounts.map(|(_, balance)| balance.parse::<i64>().unwrap()).sum();
        assert_eq!(sum, 100 * ACCOUNTS as i64, "{strings:?}");
        let mut stored = self.stored.lock();
        (stored.rounds, stored.strings) = (stored.rounds + 1, strings);
        Ok(summary)
    }
}

/// Waits for a round that begins after this call, and returns what is stored then.
fn await_round(stored: &Mutex<Stored>) -> Strings {
    let wanted = stored.lock().rounds + 2;
    until("two more rounds are stored", WITHIN, || match &*stored.lock() {
        stored if stored.rounds >= wanted => Ok(stored.strings.clone()),
        stored => Err(format!("{} of {wanted}", stored.rounds)),
    })
}

fn write(cluster: &Cluster, node: usize, words: &str) {
    until("a write is acknowledged", WITHIN, || call(&mut connect(cluster, node), words));
}

/// Runs `scenario` beside a follower. Its last round must then equal a fresh backup. Returns the
/// number of bases.
fn follow(options: Options, scenario: impl FnOnce(&mut Cluster, &Bank, &Mutex<Stored>)) -> u32 {
    let mut cluster = Cluster::with(options.args("--uncertain-closes no --vnodes 4"));
    cluster.await_settled();
    write(&cluster, 1, "DEL none");
    let bank = Bank::open(&mut cluster.client(1), ACCOUNTS).by_increments();
    let (stored, stop) = (Arc::<Mutex<Stored>>::default(), StopRequest::default());
    let mut target = discover(&cluster, 1);
    thread::scope(|scope| {
        let (shared, stop) = (stored.clone(), &stop);
        scope.spawn(move || {
            let mut backup = MemoryBackup { base: Vec::new(), changes: None, stored: shared };
            let sink = (FollowerKind::Backup, &mut backup as &mut dyn FeedSink);
            Follower::new(&mut target, sink, Some(INTERVAL), stop, &mut new_report())
                .run()
                .unwrap();
        });
        await_round(&stored);
        scenario(&mut cluster, &bank, &stored);
        // Requests that a client has given up may still run.
        thread::sleep(Duration::from_secs(15));
        assert_eq!(await_round(&stored), back_up(&cluster, 1));
        assert!(stop.request());
    });
    stored.lock().bases
}

fn check_rounds_while_nodes_fail(options: Options) {
    follow(options, |cluster, bank, stored| {
        let addresses = [1, 2, 3].map(|node| cluster.address(node));
        bank.run_transfers(&addresses, 2, |transfers| {
            for step in 0..3 {
                transfers.await_progress(10);
                let mut nodes = [1, 2, 3];
                fastrand::shuffle(&mut nodes);
                let kills = fastrand::bool();
                if kills {
                    cluster.kill(nodes[2])
                } else {
                    cluster.partition(&nodes[..2], &nodes[2..])
                }
                write(cluster, nodes[0], &format!("SET step:{} x", step + 1));
                write(cluster, nodes[0], &format!("DEL step:{step}"));
                if kills {
                    cluster.restart(nodes[2])
                } else {
                    cluster.heal()
                }
                let keys = await_round(stored).into_keys().filter(|key| key.starts_with("step:"));
                assert_eq!(Vec::from_iter(keys), [format!("step:{}", step + 1)]);
            }
        });
    });
}

#[test]
fn rounds_at_level_eventual_are_whole_while_nodes_fail() {
    simulate(|| check_rounds_while_nodes_fail(Options::new(3, 3, 1, 2).together()));
}

#[test]
fn rounds_at_level_linear_are_whole_while_nodes_fail() {
    simulate(|| {
        check_rounds_while_nodes_fail(Options::new(3, 3, 2, 2).together().args("--level linear"))
    });
}

#[test]
fn rounds_of_shards_are_whole_while_nodes_fail() {
    simulate(|| check_rounds_while_nodes_fail(Options::new(3, 3, 2, 2).args("--level linear")));
}

#[test]
fn one_base_outlasts_writes_deletes_and_expiry() {
    simulate(|| {
        let bases = follow(Options::new(3, 3, 2, 2).together(), |cluster, _, stored| {
            for words in
                ["SET a 1", "APPEND a 2", "MSET b 1 c 1", "PEXPIRE b 1", "RENAME c d", "DEL a"]
            {
                write(cluster, 2, words);
                thread::sleep(INTERVAL);
                assert_eq!(await_round(stored), back_up(cluster, 3), "{words}");
            }
        });
        assert_eq!(bases, 1);
    });
}

#[test]
fn removed_and_flushed_keys_of_an_only_replica_do_not_stay() {
    simulate(|| {
        let bases = follow(Options::new(1, 1, 1, 1), |cluster, _, stored| {
            for (words, count) in [("SET a 1", 1), ("DEL a", 0), ("SET b 1", 1)] {
                write(cluster, 1, words);
                assert_eq!(await_round(stored).len() as u64, ACCOUNTS + count, "{words}");
            }
            let accounts = (0..ACCOUNTS).map(|it| format!("SET account:{it} 100"));
            let mut client = connect(cluster, 1);
            for words in ["MULTI".into(), "FLUSHALL".into()]
                .into_iter()
                .chain(accounts)
                .chain(["EXEC".into()])
            {
                call(&mut client, &words).unwrap();
            }
        });
        assert_eq!(bases, 2);
    });
}

#[test]
fn key_that_returns_in_another_ring_outlasts_its_old_tombstone() {
    simulate(|| {
        follow(Options::new(3, 3, 2, 2).together(), |cluster, _, stored| {
            ["SET cart:1 old", "DEL cart:1"].iter().for_each(|words| write(cluster, 1, words));
            create_keyspace(cluster, 1, "cart: LEVEL linear");
            await_keyspaces_active(cluster, &[1, 2, 3], 2);
            write(cluster, 1, "SET cart:1 new");
            assert_eq!(await_round(stored)["cart:1"], "new");
        });
    });
}

#[test]
fn follower_leaves_its_frozen_node_within_seconds() {
    simulate(|| {
        follow(Options::new(3, 3, 2, 2).together(), |cluster, _, stored| {
            let frozen_at = Instant::now();
            cluster.freeze(1);
            await_round(stored);
            assert!(frozen_at.elapsed() < Duration::from_secs(40), "{:?}", frozen_at.elapsed());
            cluster.resume(1);
        });
    });
}

#[test]
fn rounds_go_on_without_the_other_region_and_get_its_writes_later() {
    simulate(|| {
        let options =
            Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us").args("--home any");
        follow(options, |cluster, _, stored| {
            cluster.partition(&[1, 2, 3], &[4, 5, 6]);
            write(cluster, 4, "SET far 1");
            write(cluster, 1, "SET near 1");
            let keys = await_round(stored);
            assert!(keys.contains_key("near") && !keys.contains_key("far"), "{keys:?}");
            cluster.heal();
            until("the far write is stored", WITHIN, || {
                await_round(stored).remove("far").ok_or_else(String::new)
            });
        });
    });
}

#[test]
fn follower_leaves_a_node_that_is_cut_off() {
    simulate(|| {
        follow(Options::new(3, 3, 1, 2).together(), |cluster, _, stored| {
            cluster.partition(&[1], &[2, 3]);
            write(cluster, 2, "SET majority 1");
            assert!(await_round(stored).contains_key("majority"));
            cluster.heal();
        });
    });
}
