//! What operators meet at level `linear`: reports, the command line, snapshots and compaction.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::client::{Client, Value, pairs, text};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::hosts::{dev_port, program, tool};
use crate::support::machine::segments;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

/// The size of the values that [`fill`] writes.
const VALUE_SIZE: usize = 4_000;

fn start(nodes: usize, args: &str) -> Cluster {
    let majority = nodes / 2 + 1;
    let options = Options::new(nodes, nodes, majority, majority).together();
    Cluster::with(options.args(&format!("--level linear --vnodes 16 {args}")))
}

fn run(client: &mut Client, words: &str) -> Value {
    client.run(words).expect("an answer")
}

fn number(client: &mut Client, field: &str) -> u64 {
    client.info("everything", field).expect("INFO").parse().expect("a number")
}

fn await_number(client: &mut Client, field: &str, is_wanted: impl Fn(u64) -> bool) {
    until(field, WITHIN, || match number(client, field) {
        found if is_wanted(found) => Ok(()),
        found => Err(found.to_string()),
    });
}

/// Waits until `node` knows a leader other than `former`, and returns it.
fn await_leader(cluster: &Cluster, node: usize, former: Option<usize>) -> usize {
    until("there is a leader", WITHIN, || {
        let line = cluster.client(node).info("linear", "linear_group0").expect("INFO");
        let leader = line.split(',').find_map(|field| field.strip_prefix("leader=n")?.parse().ok());
        leader.filter(|leader| Some(*leader) != former).ok_or(line)
    })
}

/// Writes `count` incompressible values, which `round` determines.
fn fill(client: &mut Client, count: u64, round: u64) {
    let set = |key| vec![b"SET".to_vec(), format!("k{key}").into(), noise(round + key, VALUE_SIZE)];
    let replies = client.pipeline((0..count).map(set)).expect("answers");
    assert!(replies.iter().all(|reply| *reply == Value::ok()), "{replies:?}");
}

fn assert_filled(client: &mut Client, count: u64, round: u64) {
    for key in 0..count {
        let value = run(client, &format!("GET k{key}"));
        assert!(value == Value::bulk(noise(round + key, VALUE_SIZE)), "k{key}: {value:?}");
    }
}

#[test]
fn info_counts_the_keys_memory_and_log_of_a_group_on_every_replica() {
    let cluster = start(3, "--maxmemory 2mb");
    fill(&mut cluster.client(1), 1_000, 0);
    for node in 1..=3 {
        let client = &mut cluster.client(node);
        until("the replica has all keys", WITHIN, || {
            let keys = client.info("keyspace", "db0").expect("INFO");
            if keys.starts_with("keys=1000,") { Ok(()) } else { Err(keys) }
        });
        await_number(client, "cold_keys", |keys| keys > 300);
        await_number(client, "aof_current_size", |bytes| bytes > 1_000 * VALUE_SIZE as u64);
        assert!(number(client, "used_memory") > 100_000);
        assert_eq!(client.info("quorum", "level").expect("INFO"), "linear");
        assert_eq!(client.info("persistence", "log_fsync").expect("INFO"), "always");
    }
}

#[test]
fn status_slot_map_and_explain_follow_the_leader() {
    let cluster = start(3, "");
    let mut leader = await_leader(&cluster, 1, None);
    assert_eq!(run(&mut cluster.client(1), "SET k v"), Value::ok());
    for _ in 0..2 {
        let (former, mut client) = (leader, cluster.client(leader));
        until("the leadership moves", WITHIN, || match run(&mut client, "KV.LINEAR TRANSFER") {
            reply if reply == Value::ok() => Ok(()),
            reply => Err(format!("{reply:?}")),
        });
        leader = await_leader(&cluster, former, Some(former));
        let nodes = text(&run(&mut client, "CLUSTER NODES"));
        let master = nodes.lines().find(|line| line.ends_with(" 0-16383")).expect("a master");
        assert!(master.contains(&format!(" {}@", cluster.address(leader))), "{nodes}");
        let explained = pairs(&run(&mut client, "KV.EXPLAIN k"));
        assert_eq!(text(&explained["coordinator"]), format!("n{leader}"));
        assert_eq!(text(&pairs(&explained["held"])["tier"]), "memory");

        let (exit, table) = cluster.tool(former, &["status"]);
        let row = table.lines().find(|line| line.contains("(default)")).expect("a group");
        let cells: Vec<&str> = row.split_whitespace().collect();
        assert!(exit.success() && cells[2] == format!("n{leader}"), "{table}");
        let (_, json) = cluster.tool(former, &["status", "--json"]);
        assert!(json.contains(&format!("\"leader\":\"n{leader}\",\"term\":")), "{json}");
    }
}

#[test]
fn dev_cluster_serves_at_level_linear_once_it_is_ready() {
    let port = dev_port().to_string();
    let mut command = program();
    command.args(["dev", "--level", "linear", "--nodes", "1", "--port", &port]);
    let mut dev = command.stdout(Stdio::piped()).spawn().expect("the program starts");
    let mut lines = BufReader::new(dev.stdout.take().expect("it is piped")).lines();
    let mut output = Vec::new();
    let mut read = lines.by_ref().map_while(Result::ok).inspect(|line| output.push(line.clone()));
    let ready = read.find(|line| line.contains(" ready on "));
    let served = ready.as_ref().and_then(|line| {
        let port = line.split("port ").nth(1)?.split(':').next()?.parse().ok()?;
        let mut client = Client::connect(SocketAddr::from(([127, 0, 0, 1], port))).ok()?;
        Some((client.info("linear", "linear_groups").ok()?, client.run("INCR n").ok()?))
    });
    kill_process(Pid::from_child(&dev), Signal::TERM).expect("it can be signalled");
    let exit = dev.wait().expect("a child can be awaited");
    assert_eq!(served, Some(("1".to_owned(), Value::Integer(1))), "{output:?}");
    assert!(exit.success(), "{exit}");
}

/// Replaces the data directory of a stopped node with its snapshot.
fn restore(cluster: &Cluster, node: usize) {
    let dir = cluster.data_dir(node);
    let old = dir.with_extension("old");
    fs::rename(&dir, &old).expect("the directory can be renamed");
    fs::rename(old.join("snapshot"), &dir).expect("there is a snapshot");
}

#[test]
fn cluster_restored_from_snapshots_serves_them_after_recover() {
    let mut cluster = start(3, "--segment-size 1mb");
    fill(&mut cluster.client(1), 600, 0);
    for node in 1..=3 {
        assert_eq!(run(&mut cluster.client(node), "SAVE"), Value::ok());
    }
    let (exit, output) = cluster.tool(1, &["cluster", "recover"]);
    assert!(!exit.success() && output.contains("there is a leader"), "{output}");
    assert_eq!(run(&mut cluster.client(1), "FLUSHALL"), Value::ok());
    (1..=3).for_each(|node| cluster.kill_unnoticed(node));
    for node in 1..=3 {
        restore(&cluster, node);
        let (exit, report) = tool(&["log", "verify"], &cluster.data_dir(node));
        assert!(exit.success() && report.contains("linear/0/log: "), "{report}");
        cluster.launch(node);
    }
    for node in 1..=3 {
        until("every replica is amnesiac, and none leads", WITHIN, || {
            let (exit, table) = cluster.tool(node, &["status"]);
            let is_stopped = table.contains("candidate (amnesiac)") && !exit.success();
            let is_stopped = is_stopped && table.contains("`kvorum cluster recover`");
            if is_stopped && table.matches(" up ").count() == 3 { Ok(()) } else { Err(table) }
        });
    }
    until("the error names the remedy", WITHIN, || {
        let reply = run(&mut cluster.client(1), "GET k0");
        assert!(reply.is_rejection(), "{reply:?}");
        if reply.text().contains("kvorum cluster recover") { Ok(()) } else { Err(reply.text()) }
    });
    let (exit, output) = cluster.tool(2, &["cluster", "recover"]);
    assert!(exit.success() && output.contains("did not have are lost"), "{output}");
    cluster.await_all();
    assert_filled(&mut cluster.client(3), 600, 0);
    assert_eq!(run(&mut cluster.client(1), "SET after recovery"), Value::ok());
}

#[test]
fn replica_restored_from_a_snapshot_catches_up() {
    let mut cluster = start(3, "");
    fill(&mut cluster.client(1), 10, 0);
    assert_eq!(run(&mut cluster.client(3), "SAVE"), Value::ok());
    fill(&mut cluster.client(1), 20, 1);
    cluster.kill(3);
    restore(&cluster, 3);
    cluster.restart(3);
    until("it counts again", WITHIN, || {
        let line = cluster.client(3).info("linear", "linear_group0").expect("INFO");
        if line.contains("amnesiac=0") && !line.contains("loading") { Ok(()) } else { Err(line) }
    });
    await_number(&mut cluster.client(3), "hot_keys", |keys| keys == 20);
    assert_filled(&mut cluster.client(3), 20, 1);
}

#[test]
fn log_of_a_group_is_compacted_on_request_and_when_idle() {
    let mut cluster = start(3, "");
    (0..10).for_each(|round| fill(&mut cluster.client(1), 20, round));
    let is_small = |bytes| bytes < 40 * VALUE_SIZE as u64;
    let client = &mut cluster.client(1);
    await_number(client, "aof_current_size", |bytes| bytes > 200 * VALUE_SIZE as u64);
    assert_eq!(run(client, "BGREWRITEAOF").error_code(), None);
    await_number(client, "aof_rewrites", |count| count == 1);
    assert!(is_small(number(client, "aof_current_size")));
    for node in 2..=3 {
        await_number(&mut cluster.client(node), "aof_rewrites", |count| count == 1);
        assert!(is_small(number(&mut cluster.client(node), "aof_current_size")));
    }
    (1..=3).for_each(|node| cluster.kill_unnoticed(node));
    (1..=3).for_each(|node| cluster.launch(node));
    cluster.await_all();
    assert_filled(&mut cluster.client(2), 20, 9);
}

#[test]
fn log_verify_finds_damage_in_a_group() {
    let mut cluster = start(1, "");
    (0..10).for_each(|round| fill(&mut cluster.client(1), 2, round));
    assert!(cluster.terminate(1).success());
    let dir = cluster.data_dir(1);
    assert!(tool(&["log", "verify"], &dir).0.success());
    let size = |path: &PathBuf| fs::metadata(path).expect("a segment").len();
    let largest = segments(&dir.join("linear")).into_iter().max_by_key(size);
    let file = fs::File::options().write(true).open(largest.expect("a segment")).expect("a file");
    file.write_all_at(b"damage", 2_000).expect("it can be written");
    let (exit, json) = tool(&["log", "verify", "--json"], &dir);
    let report: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    let damages = |log: &serde_json::Value| log["damages"].as_array().map(Vec::len);
    assert_eq!([damages(&report), damages(&report["linear"][0])], [Some(0), Some(1)], "{json}");
    assert_eq!(exit.code(), Some(1));
}

#[test]
fn wait_and_waitaof_report_the_majority_at_once() {
    for fsync in ["always", "everysec"] {
        let cluster = start(3, &format!("--linear-fsync {fsync}"));
        for node in 1..=3 {
            let requests = ["SET k v", "WAITAOF 1 2 0", "WAIT 2 0"];
            let requests = requests.map(|words| words.split(' ').collect::<Vec<_>>());
            let replies = cluster.client(node).pipeline(requests).expect("answers");
            let disks = Value::Array(vec![Value::Integer(1); 2]);
            assert_eq!(replies, [Value::ok(), disks, Value::Integer(1)], "{fsync}, n{node}");
        }
    }
}

#[test]
fn quorum_overrides_siblings_and_repair_are_rejected_for_linear_keys_only() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).together().args("--vnodes 16"));
    let create = ["keyspace", "create", "l:", "LEVEL", "linear", "FSYNC", "everysec"];
    until("the metadata voters create the keyspace", WITHIN, || match cluster.tool(1, &create) {
        (exit, _) if exit.success() => Ok(()),
        (_, output) => Err(output),
    });
    let client = &mut cluster.client(1);
    until("the keyspace serves", WITHIN, || match run(client, "SET l:k old") {
        reply if reply == Value::ok() => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    let read = pairs(&run(client, "KV.GET l:k"));
    let delete = format!("KV.DEL l:k CONTEXT {}", text(&read["context"]));
    let vnode = pairs(&run(client, "KV.EXPLAIN l:k"))["vnode"].clone();
    let Value::Integer(vnode) = vnode else { panic!("{vnode:?}") };
    for words in [
        "KV.QUORUM W 1 SET l:k new",
        "KV.SET l:k new",
        &delete,
        "EVAL return(redis.call('KV.SET',KEYS[1],'new')) 1 l:k",
        &format!("KV.REPAIR {vnode}"),
        &format!("KV.DIVERGENCE {vnode}"),
    ] {
        let reply = run(client, words);
        assert!(
            matches!(&reply, Value::Error(why) if why.contains("level linear")),
            "{words}: {reply:?}"
        );
    }
    assert_eq!(run(client, "GET l:k"), Value::bulk("old"));
    assert_eq!(run(client, "KV.QUORUM W 1 KV.SET other new"), Value::ok());
    assert_eq!(run(client, "KV.DIVERGENCE").error_code(), None);
}
