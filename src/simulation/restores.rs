//! Restores and imports while a coordinator fails with writes that only it has. They are repeated
//! until one succeeds. The keys are then those of the file, and the node's return changes nothing,
//! even after clients have consumed some.

use std::fmt;
use std::io::{self, Write};
use std::time::Duration;

use tempfile::NamedTempFile;

use crate::harness::Totals;
use crate::platform::{Instant, thread};
use crate::simulation::seeds::{simulate, simulate_setups};
use crate::support::admin::coordinator;
use crate::support::client::{Client, Value, pairs};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use kvorum_base::restore_marker::RESTORE_MARKER;
use kvorum_net::simulated::set_client_round_trip;
use kvorum_rdb::Dialect;
use kvorum_transfer::backup::fixtures::file_of;
use kvorum_transfer::backup::restore::{Restore, RestoreScope};
use kvorum_transfer::connection::{Credentials, ServerAddress};
use kvorum_transfer::export::export_cluster;
use kvorum_transfer::file::{Destination, import_path};
use kvorum_transfer::report::{ProgressDisplay, TransferReport};
use kvorum_transfer::target::TargetCluster;

const WITHIN: Duration = Duration::from_secs(120);
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// The keys whose names end with `:long` take about ten parts of this size.
const WHOLE_SIZE_MAX: usize = 1_000;

const QUERIES: [&str; 15] = [
    "DBSIZE",
    "LRANGE k:list 0 -1",
    "LRANGE k:list:long 0 -1",
    "PEXPIRETIME k:list:long",
    "XRANGE k:stream - +",
    "XRANGE k:stream:long - +",
    "XPENDING k:stream:long workers - + 10",
    "XINFO GROUPS k:stream:long",
    "ZRANGE k:zset:long 0 -1 WITHSCORES",
    "HLEN k:hash:long",
    "HMGET k:hash:long f0 f199",
    "SCARD k:set",
    "GET k:gone",
    "GET k:siblings",
    "GET k:text",
];

/// What clients do after a restore. A late copy would undo each.
const CLIENT_WRITES: [&str; 8] = [
    "LPOP k:list",
    "LTRIM k:list:long 10 -10",
    "XTRIM k:stream MAXLEN 1",
    "XTRIM k:stream:long MAXLEN 5",
    "ZREMRANGEBYRANK k:zset:long 0 190",
    "DEL k:hash:long",
    "SREM k:set a",
    "DEL k:gone",
];

#[derive(Clone, Copy)]
struct RestoreSetup(&'static str, fn() -> Options);

impl fmt::Display for RestoreSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

const SETUPS: [RestoreSetup; 7] = [
    RestoreSetup("eventual-together", || Options::new(3, 3, 1, 2).together()),
    RestoreSetup("quorum-spread", || Options::new(4, 3, 2, 2)),
    RestoreSetup("regions-any", || in_regions().args("--home any")),
    RestoreSetup("linear-spread", || Options::new(3, 3, 2, 2).args("--level linear")),
    RestoreSetup("eventual-spread-cache", || {
        Options::new(5, 3, 1, 2).args("--maxmemory 64mb --maxmemory-policy allkeys-lru")
    }),
    RestoreSetup("regions-home", || in_regions().args("--home eu")),
    RestoreSetup("linear-together", || Options::new(3, 3, 2, 2).together().args("--level linear")),
];

fn in_regions() -> Options {
    Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us")
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Transfer {
    Restore,
    Overwrite,
    Import,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Outage {
    Kill,
    Partition,
    Freeze,
}

struct NoDisplay;

impl ProgressDisplay for NoDisplay {
    fn interval(&self) -> Duration {
        Duration::MAX
    }

    fn status(&mut self, _: &str) {}

    fn notice(&mut self, _: &str) {}
}

pub(super) fn new_report() -> TransferReport {
    TransferReport::new(Box::new(NoDisplay), false)
}

fn call(cluster: &Cluster, node: usize, words: &str) -> Result<Value, String> {
    let client = Client::connect_within(cluster.address(node), WITHIN);
    match client.and_then(|mut client| client.run(words)).map_err(|why| why.to_string())? {
        Value::Error(text) => Err(text),
        reply => Ok(reply),
    }
}

fn run(cluster: &Cluster, node: usize, words: &str) -> Value {
    until(words, WITHIN, || call(cluster, node, words))
}

pub(super) fn discover(cluster: &Cluster, node: usize) -> TargetCluster {
    let at = cluster.address(node);
    let address = ServerAddress { host: at.ip().to_string(), port: at.port() };
    let mut target = until("the tool connects", WITHIN, || {
        TargetCluster::discover(address.clone(), Credentials::default(), "test".into())
            .map_err(|why| why.to_string())
    });
    (target.whole_size_max, target.replacement_size_max) = (WHOLE_SIZE_MAX, WHOLE_SIZE_MAX);
    target
}

fn fill(cluster: &Cluster) {
    let many = |one: fn(usize) -> String| Vec::from_iter((0..200).map(one)).join(" ");
    let mut lines = vec![
        "RPUSH k:list a b c".to_owned(),
        format!("RPUSH k:list:long {}", many(|nth| format!("job-{nth:030}"))),
        "PEXPIREAT k:list:long 4102444800000".into(),
        format!("ZADD k:zset:long {}", many(|nth| format!("{nth} m{nth:030}"))),
        format!("HSET k:hash:long {}", many(|nth| format!("f{nth} {nth:030}"))),
        "SADD k:set a b".into(),
        "SET k:gone x".into(),
        "SET k:text x".into(),
        "XADD k:stream 1 f v".into(),
        "XADD k:stream 2 f v".into(),
    ];
    lines.extend((1..=30).map(|id| format!("XADD k:stream:long {id} f {id:0300}")));
    lines.push("XGROUP CREATE k:stream:long workers 0".into());
    lines.push("XREADGROUP GROUP workers ann COUNT 3 STREAMS k:stream:long >".into());
    for line in lines {
        until(&line, WITHIN, || match call(cluster, 1, &line) {
            Err(why) if why.starts_with("ERR blocking pops") => Ok(()),
            reply => reply.map(drop),
        });
    }
    if call(cluster, 1, "KV.SET k:siblings old").is_ok() {
        run(cluster, 1, "KV.SET k:siblings new");
    }
}

/// The replies to [`QUERIES`], without idle times.
fn state(cluster: &Cluster, node: usize) -> Result<Vec<Value>, String> {
    let ask = |query: &&str| match call(cluster, node, query) {
        Ok(Value::Array(pending)) if query.starts_with("XPENDING") => {
            Ok(Value::Array(pending.iter().map(|one| Value::bulk(&one.lines()[1])).collect()))
        }
        reply => reply,
    };
    QUERIES.iter().map(ask).collect()
}

fn await_state(cluster: &Cluster, node: usize, expected: &[Value], when: &str) {
    until(when, WITHIN, || {
        let found = state(cluster, node)?;
        match (0..QUERIES.len()).find(|&at| found[at] != expected[at]) {
            Some(at) => Err(format!("n{node}: {}: {:?}", QUERIES[at], found[at])),
            None => Ok(()),
        }
    });
}

/// A cluster, its keys as a backup and as an RDB file, and their state.
struct RestoreBench {
    cluster: Cluster,
    nodes: usize,
    backup: Vec<u8>,
    rdb: NamedTempFile,
    saved: Vec<Value>,
}

impl RestoreBench {
    fn new(options: Options) -> RestoreBench {
        let (nodes, cluster) = (options.nodes, Cluster::with(options.args("--vnodes 8")));
        fill(&cluster);
        let saved = until("the keys are read", WITHIN, || state(&cluster, 1));
        let (mut client, mut blocks) = (cluster.client(1), Vec::new());
        assert_eq!(client.run("KV.BACKUP START").unwrap().error_code(), None);
        while let Value::Array(items) = client.run("KV.BACKUP NEXT").unwrap()
            && let [Value::Integer(keys), Value::Bulk(block)] = &items[..]
        {
            blocks.push((*keys as u64, block.clone()));
        }
        let mut rdb = NamedTempFile::new().unwrap();
        export_cluster(&discover(&cluster, 1), Dialect::Redis, &mut rdb, &mut new_report())
            .unwrap();
        rdb.flush().unwrap();
        RestoreBench { cluster, nodes, backup: file_of(&blocks), rdb, saved }
    }

    fn flush(&self) {
        for node in 1..=self.nodes {
            until("the cluster is empty", WITHIN, || {
                call(&self.cluster, node, "FLUSHALL")?;
                let size = call(&self.cluster, node, "DBSIZE")?;
                if size == Value::Integer(0) { Ok(()) } else { Err(format!("{size:?}")) }
            });
        }
    }

    /// Runs a transfer through `asked`, and has another node fail during it. Returns that node.
    fn transfer_with(&mut self, transfer: Transfer, outage: Outage, asked: usize) -> usize {
        let key = fastrand::choice(["k:list", "k:list:long", "k:stream:long"]).unwrap();
        let victim = coordinator(&mut self.cluster.client(asked), key);
        let others = Vec::from_iter((1..=self.nodes).filter(|node| *node != victim));
        let RestoreBench { cluster, backup, rdb, .. } = self;
        let (backup, rdb) = (&backup[..], rdb.path());
        let attempt = move |target: &TargetCluster, is_cut: bool| -> io::Result<()> {
            if transfer == Transfer::Import {
                return import_path(rdb, Destination::Cluster(target), &mut new_report());
            }
            let overwrites = transfer == Transfer::Overwrite;
            let prefixes = Vec::from_iter(overwrites.then(|| b"k:".to_vec()));
            let scope = &RestoreScope { prefixes, overwrites, keeps_layout: true };
            // Without its last block, the file fails when most keys are written.
            let input = &backup[..backup.len() - if is_cut { 20 } else { 0 }];
            Restore { target, scope, moment: None, command: "again", has_written: false }
                .run((input, None), &mut new_report())
        };
        set_client_round_trip(ROUND_TRIP);
        let (mut target, is_cut) = (discover(cluster, asked), fastrand::bool());
        target.replacement_size_max = fastrand::choice([WHOLE_SIZE_MAX, usize::MAX]).unwrap();
        // The fault is timed from the first write, which a restore's checks precede.
        let has_begun = |cluster: &Cluster| match transfer {
            Transfer::Import => true,
            _ => run(cluster, asked, &format!("EXISTS {RESTORE_MARKER}")) == Value::Integer(1),
        };
        if transfer == Transfer::Import && fastrand::bool() {
            thread::sleep(Duration::from_secs(6));
        }
        let first = thread::scope(|scope| {
            let tool = scope.spawn(move || attempt(&target, is_cut));
            while !tool.is_finished() && !has_begun(cluster) {}
            thread::sleep(ROUND_TRIP * (fastrand::u32(..8).pow(2)));
            if outage == Outage::Freeze {
                cluster.freeze(victim);
            } else {
                cluster.stall(&[victim], &others);
                thread::sleep(ROUND_TRIP * fastrand::u32(2..20));
                cluster.partition(&[victim], &others);
            }
            if outage == Outage::Kill {
                cluster.kill(victim);
            }
            tool.join().unwrap()
        });
        let survivor = others[0];
        if first.is_err() {
            until("a later run succeeds", WITHIN * 5, || {
                attempt(&discover(cluster, survivor), false).map_err(|why| why.to_string())
            });
        }
        set_client_round_trip(Duration::ZERO);
        victim
    }

    fn check_round(&mut self, transfer: Transfer, outage: Outage) {
        if transfer != Transfer::Overwrite {
            self.flush();
        }
        let victim = self.transfer_with(transfer, outage, fastrand::usize(1..=self.nodes));
        let (cluster, case) = (&mut self.cluster, format!("{transfer:?}, {outage:?} of n{victim}"));
        let survivor = if victim == 1 { 2 } else { 1 };
        await_state(cluster, survivor, &self.saved, &format!("{case}: the keys are the file's"));
        CLIENT_WRITES.iter().for_each(|words| _ = run(cluster, survivor, words));
        let consumed = until("the keys are read", WITHIN, || state(cluster, survivor));
        cluster.heal();
        match outage {
            Outage::Kill => cluster.restart(victim),
            Outage::Freeze => cluster.resume(victim),
            Outage::Partition => {}
        }
        cluster.await_settled();
        // Hints and the streams between regions follow.
        thread::sleep(Duration::from_secs(15));
        for node in 1..=self.nodes {
            await_state(cluster, node, &consumed, &format!("{case}: its return changes nothing"));
        }
        if let Ok(reply) = call(cluster, victim, "KV.GET k:text") {
            assert_eq!(pairs(&reply)["values"], Value::Array(vec![Value::bulk("x")]), "{case}");
        }
    }
}

fn check_transfers(setup: RestoreSetup, totals: &Totals) {
    let mut bench = RestoreBench::new(setup.1());
    let mut outages = [Outage::Kill, Outage::Partition, Outage::Freeze];
    fastrand::shuffle(&mut outages);
    let transfers = [Transfer::Restore, Transfer::Overwrite, Transfer::Import];
    for (transfer, outage) in transfers.into_iter().zip(outages) {
        bench.check_round(transfer, outage);
        totals.add("replies judged", (QUERIES.len() * (bench.nodes + 1)) as u64);
    }
}

#[test]
fn transfer_ends_equal_to_its_file_whichever_node_fails() {
    simulate_setups(&SETUPS, 2, |setup, _, totals| {
        check_transfers(setup, totals);
        Ok(())
    });
}

/// The frozen node has the tool's request in its socket, and runs it when it wakes.
#[test]
fn request_that_waited_on_a_frozen_node_changes_nothing() {
    simulate(|| {
        let mut bench = RestoreBench::new(SETUPS[0].1());
        let (cluster, path) = (&mut bench.cluster, bench.rdb.path());
        let mut target = discover(cluster, 3);
        target.whole_size_max = usize::MAX;
        // The tool connects and logs in with four round trips, and then sends its writes.
        set_client_round_trip(ROUND_TRIP);
        thread::scope(|scope| {
            let tool =
                scope.spawn(|| import_path(path, Destination::Cluster(&target), &mut new_report()));
            thread::sleep(ROUND_TRIP * 4);
            cluster.freeze(3);
            let frozen_at = Instant::now();
            tool.join().unwrap().expect("the tool goes on at another node");
            assert!(frozen_at.elapsed() > Duration::from_secs(18), "no write has waited");
        });
        CLIENT_WRITES.iter().for_each(|words| _ = run(cluster, 1, words));
        let consumed = state(cluster, 1).unwrap();
        cluster.resume(3);
        cluster.await_settled();
        thread::sleep(Duration::from_secs(5));
        await_state(cluster, 3, &consumed, "the node's return changes nothing");
    });
}

/// Imports as `kvorum import` does.
fn import(mut target: TargetCluster, rdb: &NamedTempFile) -> io::Result<()> {
    target.begin_import();
    import_path(rdb.path(), Destination::Cluster(&target), &mut new_report())?;
    target.end_import(&mut new_report());
    Ok(())
}

fn await_key_in_parts(cluster: &Cluster) {
    until("a key is written in parts", WITHIN, || {
        match call(cluster, 1, &format!("HLEN {RESTORE_MARKER}"))? {
            Value::Integer(0) => Err("no marker".into()),
            _ => Ok(()),
        }
    });
}

#[test]
fn import_does_not_wait_for_a_frozen_member() {
    simulate(|| {
        let RestoreBench { mut cluster, rdb, saved, .. } = RestoreBench::new(SETUPS[0].1());
        cluster.freeze(3);
        let began = Instant::now();
        import(discover(&cluster, 2), &rdb).unwrap();
        assert!(began.elapsed() < Duration::from_secs(30), "{:?}", began.elapsed());
        await_state(&cluster, 1, &saved, "the keys are the file's");
    });
}

#[test]
fn import_fails_and_leaves_its_marker_if_another_begins_the_same_key() {
    simulate(|| {
        let RestoreBench { cluster, rdb, saved, .. } = RestoreBench::new(SETUPS[0].1());
        let (target, mut client, rdb) = (discover(&cluster, 2), cluster.client(1), &rdb);
        set_client_round_trip(ROUND_TRIP);
        let why = thread::scope(|scope| {
            let tool = scope.spawn(move || import(target, rdb));
            await_key_in_parts(&cluster);
            let field =
                client.call(&["HKEYS", RESTORE_MARKER]).unwrap().lines()[1].replace([' ', '"'], "");
            client.call(&["HSET", RESTORE_MARKER, &field, "another import"]).unwrap();
            tool.join().unwrap().unwrap_err().to_string()
        });
        assert!(why.contains("may be incomplete: another run"), "{why}");
        await_key_in_parts(&cluster);
        import(discover(&cluster, 2), rdb).unwrap();
        await_state(&cluster, 1, &saved, "the keys are the file's, and the marker is gone");
    });
}

#[test]
fn reader_sees_no_part_of_a_large_key_that_is_replaced() {
    simulate(|| {
        let RestoreBench { cluster, rdb, saved, .. } = RestoreBench::new(SETUPS[0].1());
        let (mut target, rdb) = (discover(&cluster, 2), &rdb);
        target.replacement_size_max = usize::MAX;
        run(&cluster, 1, "RPUSH k:list:long newer");
        set_client_round_trip(ROUND_TRIP);
        thread::scope(|scope| {
            let tool = scope.spawn(move || import(target, rdb));
            while !tool.is_finished() {
                let length = run(&cluster, 1, "LLEN k:list:long");
                assert!(matches!(length, Value::Integer(200 | 201)), "{length:?}");
            }
            tool.join().unwrap().unwrap();
        });
        await_state(&cluster, 1, &saved, "the keys are the file's");
    });
}

#[test]
fn key_too_large_for_one_write_stays_as_it_is_if_the_operator_declines() {
    simulate(|| {
        let RestoreBench { cluster, rdb, .. } = RestoreBench::new(SETUPS[0].1());
        let (target, mut report) = (discover(&cluster, 2), new_report());
        run(&cluster, 1, "RPUSH k:list:long newer");
        report.confirm = |_| false;
        let why = import_path(rdb.path(), Destination::Cluster(&target), &mut report).unwrap_err();
        assert!(why.to_string().contains("left as it was"), "{why}");
        assert_eq!(run(&cluster, 1, "LLEN k:list:long"), Value::Integer(201));
    });
}

#[test]
fn key_that_clients_change_between_its_parts_stays_marked_until_an_import_writes_it_whole() {
    simulate(|| {
        let RestoreBench { cluster, rdb, saved, .. } = RestoreBench::new(SETUPS[0].1());
        let (target, rdb) = (discover(&cluster, 2), &rdb);
        set_client_round_trip(ROUND_TRIP);
        let why = thread::scope(|scope| {
            let tool = scope.spawn(move || import(target, rdb));
            while !tool.is_finished() {
                run(&cluster, 1, "RPUSH k:list:long client");
            }
            tool.join().unwrap().unwrap_err().to_string()
        });
        assert!(why.contains("may be incomplete: clients change it"), "{why}");
        await_key_in_parts(&cluster);
        let mut target = discover(&cluster, 2);
        target.whole_size_max = 1 << 20;
        import(target, rdb).unwrap();
        await_state(&cluster, 1, &saved, "the keys are the file's, and the marker is gone");
    });
}

fn restore_missing(target: &TargetCluster, backup: &[u8], prefix: &str) -> io::Result<()> {
    let prefixes = vec![prefix.into()];
    let scope = &RestoreScope { prefixes, overwrites: false, keeps_layout: true };
    Restore { target, scope, moment: None, command: "again", has_written: false }
        .run((backup, None), &mut new_report())
}

#[test]
fn restore_of_missing_keys_undoes_no_write_after_a_failover() {
    const KEY: &str = "k:hash:long";
    simulate(|| {
        let mut bench = RestoreBench::new(Options::new(3, 3, 1, 2));
        bench.flush();
        let (cluster, backup) = (&mut bench.cluster, &bench.backup[..]);
        let victim = coordinator(&mut cluster.client(1), KEY);
        let survivor = victim % 3 + 1;
        set_client_round_trip(ROUND_TRIP);
        let (target, mut client) = (discover(cluster, victim), cluster.client(survivor));
        let outcome = thread::scope(|scope| {
            let tool = scope.spawn(move || restore_missing(&target, backup, KEY));
            while client.call(&["EXISTS", KEY]).unwrap() == Value::Integer(0) {}
            assert_eq!(client.call(&["HSET", KEY, "client", "1"]).unwrap(), Value::Integer(1));
            cluster.kill(victim);
            tool.join().unwrap()
        });
        assert_eq!(run(cluster, survivor, &format!("HGET {KEY} client")), Value::bulk("1"));
        let why = outcome.expect_err("a part was uncertain").to_string();
        assert!(why.contains("may be incomplete"), "{why}");
        restore_missing(&discover(cluster, survivor), backup, KEY).unwrap();
        assert_eq!(run(cluster, survivor, &format!("HLEN {KEY}")), Value::Integer(200));
    });
}

#[test]
fn restore_of_missing_keys_undoes_no_write_between_their_parts() {
    simulate(|| {
        let bench = RestoreBench::new(Options::new(1, 1, 1, 1));
        let (cluster, backup) = (&bench.cluster, &bench.backup[..]);
        let fields = |each: &str| String::from_iter((0..200).map(|nth| format!(" f{nth}{each}")));
        for (key, write, read, count) in [
            ("k:hash:long", format!("HSET # {}", fields(" new")), "HVALS #", 200),
            ("k:list:long", "RPUSH # new".to_owned(), "LRANGE # 0 -1", 1),
        ] {
            bench.flush();
            set_client_round_trip(ROUND_TRIP);
            let (target, mut client) = (discover(cluster, 1), cluster.client(1));
            let outcome = thread::scope(|scope| {
                let tool = scope.spawn(move || restore_missing(&target, backup, key));
                while client.call(&["EXISTS", key]).unwrap() == Value::Integer(0) {}
                let words = write.replace("# ", &format!("{key} ")).replace("  ", " ");
                assert_eq!(client.run(&words).unwrap().error_code(), None);
                assert!(!tool.is_finished(), "{key} had all its parts");
                tool.join().unwrap()
            });
            let values = run(cluster, 1, &read.replace('#', key)).lines();
            assert_eq!(values.iter().filter(|it| it.contains("new")).count(), count, "{key}");
            assert_eq!(outcome.is_ok(), count == 200, "{key}: {outcome:?}");
        }
    });
}

#[test]
fn import_fails_if_a_failover_has_lost_acknowledged_keys() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(2, 2, 1, 1).together().args("--vnodes 8"));
        let fill = "for i = 1, 4000 do redis.call('SET', i, ARGV[1]) end";
        let value = String::from_iter((0..1_000).map(|_| fastrand::alphanumeric()));
        assert_eq!(cluster.client(1).call(&["EVAL", fill, "0", &value]).unwrap(), Value::Nil);
        let mut rdb = NamedTempFile::new().unwrap();
        export_cluster(&discover(cluster, 1), Dialect::Redis, &mut rdb, &mut new_report()).unwrap();
        run(cluster, 1, "FLUSHALL");
        run(cluster, 1, "WAIT 1 0");
        set_client_round_trip(ROUND_TRIP);
        let (target, path) = (discover(cluster, 1), rdb.path());
        let import = |target| import_path(path, Destination::Cluster(&target), &mut new_report());
        cluster.stall(&[1], &[2]);
        let outcome = thread::scope(|scope| {
            let tool = scope.spawn(move || import(target));
            let mut client = cluster.client(1);
            while client.run("EXISTS 1 2 3 4 5 6 7 8").unwrap() == Value::Integer(0) {}
            cluster.kill(1);
            tool.join().unwrap()
        });
        let why = outcome.expect_err("n2 lacks the first keys").to_string();
        assert!(why.contains("is gone after a failure"), "{why}");
        import(discover(cluster, 2)).unwrap();
        assert_eq!(run(cluster, 2, "DBSIZE"), Value::Integer(4_000));
    });
}
