//! A single node: clean and unclean shutdown, WAL compaction, snapshots, and two processes on one
//! data directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::support::client::{Client, Value, encode};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::{compressible, noise};
use crate::support::poll::until;

/// Longest wait for anything that a node does at once or in about a second.
const SOON: Duration = Duration::from_secs(20);

/// The state of a key, as clients see it.
#[derive(Clone, PartialEq, Eq, Debug)]
struct KeyState {
    value: Value,
    /// Whether it will expire.
    has_ttl: bool,
}

/// Reads every key of the node.
fn read_all_keys(client: &mut Client) -> BTreeMap<Vec<u8>, KeyState> {
    let Ok(Value::Array(keys)) = client.call(&["KEYS", "*"]) else { panic!("KEYS") };
    let mut seen = BTreeMap::new();
    for key in keys {
        let Value::Bulk(key) = key else { panic!("a key is a bulk: {key:?}") };
        let value = client.call(&[b"GET".as_slice(), &key]).expect("an answer");
        let ttl = client.call(&[b"PTTL".as_slice(), &key]).expect("an answer");
        let Value::Integer(ttl) = ttl else { panic!("PTTL: {ttl:?}") };
        seen.insert(key, KeyState { value, has_ttl: ttl != -1 });
    }
    seen
}

/// Runs commands and asserts that none returns an error.
fn run_all(client: &mut Client, commands: &[&str]) {
    for words in commands {
        let reply = client.run(words).expect("an answer");
        assert_eq!(reply.error_code(), None, "{words}: {reply:?}");
    }
}

fn await_expired(client: &mut Client, key: &str) {
    until(&format!("{key} expires"), SOON, || match client.call(&["GET", key]) {
        Ok(reply) if reply.is_nil() => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn all_keys_survive_shutdown_and_kill() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--segment-size 1mb"));
    let mut client = cluster.client(1);
    run_all(
        &mut client,
        &[
            "SET plain value",
            "SET twice one",
            "SET twice two",
            "SET deleted x",
            "DEL deleted",
            "SET back x",
            "DEL back",
            "SET back y",
            "SET lasting x PX 3600000",
            "SET kept x PX 3600000",
            "PERSIST kept",
            "SET late x",
            "PEXPIRE late 3600000",
            "SET short x PX 1",
            "INCR counter",
            "INCRBY counter 41",
            "DECR below",
            "SET number 10",
            "INCR number",
            "INCRBYFLOAT float 1.5",
            "APPEND appended ab",
            "APPEND appended cd",
            "SETRANGE ranged 3 xyz",
            "MSET a 1 b 2",
            "SET {m}moved x",
            "RENAME {m}moved {m}target",
            "SETEX soon 1 x",
            "GETDEL a",
        ],
    );
    let (big, text) = (noise(1, 3 << 20), compressible(2, 100_000));
    for (key, value) in [(b"big\r\n\0".as_slice(), big), (b"dull", text), (b"empty", vec![])] {
        let reply = client.call(&[b"SET", key, &value]).expect("an answer");
        assert_eq!(reply, Value::ok());
    }
    await_expired(&mut client, "short");
    await_expired(&mut client, "soon");
    let before = read_all_keys(&mut client);
    assert_eq!(before.len(), 17, "{:?}", before.keys());
    for stop_kind in ["terminate", "kill", "terminate", "kill"] {
        if stop_kind == "kill" {
            cluster.kill(1);
        } else {
            assert!(cluster.terminate(1).success());
        }
        cluster.restart(1);
        let mut client = cluster.client(1);
        let after = read_all_keys(&mut client);
        for (key, seen) in &before {
            let key_text = String::from_utf8_lossy(key);
            assert!(
                after.get(key) == Some(seen),
                "{key_text} is not what it was after {stop_kind}"
            );
        }
        assert_eq!(after.len(), before.len(), "after {stop_kind}: {:?}", after.keys());
        // Expired keys are counted until they are collected.
        let count = Value::Integer(before.len() as i64);
        until("what has expired is collected", Duration::from_secs(10), || {
            let counted = client.run("DBSIZE").map_err(|why| why.to_string())?;
            if counted == count { Ok(()) } else { Err(format!("{counted:?} after {stop_kind}")) }
        });
    }
}

#[test]
fn key_that_expires_during_downtime_is_gone() {
    let mut cluster = Cluster::start(1, 1, 1, 1);
    run_all(&mut cluster.client(1), &["SET short x PX 300", "SET lasting x PX 3600000"]);
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.client(1);
    await_expired(&mut client, "short");
    assert_eq!(client.run("GET lasting").expect("an answer"), Value::bulk("x"));
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.client(1);
    assert_eq!(client.run("EXISTS short lasting").expect("an answer"), Value::Integer(1));
}

#[test]
fn flushall_survives_a_restart() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--segment-size 1mb"));
    let mut client = cluster.client(1);
    let sets = |of: &'static str| {
        (0..500).map(move |i| vec!["SET".into(), format!("{of}:{i}"), "x".repeat(i)])
    };
    client.pipeline(sets("old")).expect("answers");
    run_all(&mut client, &["INCR counter", "FLUSHALL", "SET new:0 x", "INCR counter"]);
    for _ in 0..2 {
        cluster.kill(1);
        cluster.restart(1);
        let after = read_all_keys(&mut cluster.client(1));
        assert_eq!(after.len(), 2, "{:?}", after.keys());
        assert_eq!(after[b"counter".as_slice()].value, Value::bulk("1"));
    }
    run_all(&mut cluster.client(1), &["FLUSHALL"]);
    assert!(cluster.terminate(1).success());
    cluster.restart(1);
    assert_eq!(cluster.client(1).run("DBSIZE").expect("an answer"), Value::Integer(0));
}

#[test]
fn bgrewriteaof_shrinks_the_wal_to_live_data() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--segment-size 1mb"));
    let mut client = cluster.client(1);
    let set = |round: usize, i: usize| {
        vec![
            b"SET".to_vec(),
            format!("key:{i}").into_bytes(),
            noise((round * 1_000 + i) as u64, 1_000),
        ]
    };
    for round in 0..20 {
        client.pipeline((0..500).map(|i| set(round, i))).expect("answers");
    }
    run_all(&mut client, &["SET deleted x", "DEL deleted", "SET lasting x PX 3600000"]);
    let mut size = || client.info("persistence", "aof_current_size").expect("INFO").parse::<u64>();
    let before = size().expect("a number of bytes");
    assert!(before > 8 << 20, "ten megabytes were written, the log has {before} bytes");
    let reply = cluster.client(1).run("BGREWRITEAOF").expect("an answer");
    let started = "Background append only file rewriting started";
    assert_eq!(reply, Value::Simple(started.to_owned()));
    until("the log has shrunk", SOON, || match size().expect("a number of bytes") {
        after if after < 3 << 20 => Ok(()),
        after => Err(format!("from {before} to {after} bytes")),
    });
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.client(1);
    assert_eq!(client.run("DBSIZE").expect("an answer"), Value::Integer(501));
    let gets = (0..500).map(|i| vec!["GET".to_owned(), format!("key:{i}")]);
    for (i, reply) in client.pipeline(gets).expect("answers").iter().enumerate() {
        assert!(*reply == Value::bulk(noise(19_000 + i as u64, 1_000)), "key:{i}");
    }
}

/// A few keys are overwritten all the time. Compaction rewrites the live data and drops the dead
/// segments without scanning them.
#[test]
fn mostly_dead_wal_is_compacted_automatically() {
    let mut cluster = Cluster::start(1, 1, 1, 1);
    let mut client = cluster.client(1);
    let members = (0..2_000).map(|i| format!("member:{i}"));
    let add: Vec<String> = ["SADD", "set"].map(str::to_owned).into_iter().chain(members).collect();
    assert_eq!(client.call(&add).expect("an answer"), Value::Integer(2_000));
    let values: Vec<Vec<u8>> = (0..8).map(|i| noise(i, 60_000)).collect();
    for round in 0..150 {
        let set = |i: usize| {
            vec![b"SET".to_vec(), format!("key:{i}").into_bytes(), values[(i + round) % 8].clone()]
        };
        client.pipeline((0..8).map(set)).expect("answers");
        run_all(&mut client, &["INCR rounds"]);
    }
    let mut field = |name: &str| {
        client.info("persistence", name).expect("INFO").parse::<u64>().expect("a number")
    };
    until("dead segments are removed", SOON, || {
        let (size, segments) = (field("aof_current_size"), field("log_segments_compacted"));
        if size < 32 << 20 && segments >= 10 {
            return Ok(());
        }
        Err(format!("{size} bytes, {segments} segments are gone"))
    });
    assert!(field("log_bytes_moved") < 8 << 20, "{} bytes moved", field("log_bytes_moved"));
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.client(1);
    assert_eq!(client.run("SCARD set").expect("an answer"), Value::Integer(2_000));
    assert_eq!(client.run("GET rounds").expect("an answer"), Value::bulk("150"));
    for i in 0..8 {
        let reply = client.call(&["GET", &format!("key:{i}")]).expect("an answer");
        assert!(reply == Value::bulk(&values[(i + 149) % 8]), "key:{i}");
    }
}

/// WAL settings may change from one start to the next.
#[test]
fn wal_is_readable_after_settings_change() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--threads 4"));
    for (start, args) in [
        "--threads 1 --segment-size 1mb",
        "--appendfsync always",
        "--appendfsync no --threads 8 --segment-size 4mb",
        "--maxmemory 64mb",
    ]
    .into_iter()
    .enumerate()
    {
        let key = |start: usize, i: usize| format!("key:{start}:{i}");
        let sets = (0..300).map(|i| vec!["SET".to_owned(), key(start, i), format!("value {i}")]);
        let replies = cluster.client(1).pipeline(sets).expect("answers");
        assert!(replies.iter().all(|reply| *reply == Value::ok()));
        cluster.kill(1);
        cluster.set_args(args);
        cluster.restart(1);
        for start in 0..=start {
            let gets = (0..300).map(|i| vec!["GET".to_owned(), key(start, i)]);
            let replies = cluster.client(1).pipeline(gets).expect("answers");
            for (i, reply) in replies.iter().enumerate() {
                assert_eq!(*reply, Value::bulk(format!("value {i}")), "{start} with {args}");
            }
        }
    }
}

#[test]
fn appendfsync_can_be_changed_at_runtime() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--appendfsync no"));
    let mut client = cluster.client(1);
    for (i, fsync) in ["always", "everysec", "no", "always"].into_iter().enumerate() {
        run_all(
            &mut client,
            &[&format!("CONFIG SET appendfsync {fsync}"), &format!("SET key:{i} x")],
        );
        let text = client.run("CONFIG GET appendfsync").expect("an answer").text();
        assert!(text.contains(fsync), "{text}");
    }
    let wrong = client.run("CONFIG SET appendfsync sometimes").expect("an answer");
    assert_eq!(wrong.error_code(), Some("ERR"), "{wrong:?}");
    cluster.kill(1);
    cluster.restart(1);
    assert_eq!(cluster.client(1).run("DBSIZE").expect("an answer"), Value::Integer(4));
}

#[test]
fn client_gets_loading_during_recovery() {
    const KEYS: usize = 100_000;
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1));
    let value = |i: usize| format!("{i}: {}", "v".repeat(100));
    let sets = (0..KEYS).map(|i| vec!["SET".to_owned(), format!("k:{i}"), value(i)]);
    cluster.client(1).pipeline(sets).expect("answers");
    cluster.kill(1);
    cluster.launch(1);
    let address = cluster.address(1);
    let (mut loading_replies, mut shown) = (0, 0);
    until("the last key is there", Duration::from_secs(60), || {
        let connected = Client::connect_within(address, Duration::from_secs(10));
        let mut client = connected.map_err(|why| why.to_string())?;
        let last = format!("k:{}", KEYS - 1);
        for _ in 0..1_000_000 {
            let set = client.call(&["SET", "during", "recovery"]).map_err(|why| why.to_string())?;
            let get = client.call(&["GET", &last]).map_err(|why| why.to_string())?;
            if get == Value::bulk(value(KEYS - 1)) {
                return Ok(());
            }
            let loading = "LOADING Redis is loading the dataset in memory";
            assert_eq!(get, Value::Error(loading.to_owned()));
            // Loading may finish between two commands, but never start.
            assert!(set == get || set == Value::ok(), "{set:?}");
            loading_replies += 1;
            let loading = client.info("persistence", "loading").map_err(|why| why.to_string())?;
            shown += usize::from(loading == "1");
        }
        Err("it loads for ever".to_owned())
    });
    println!("{loading_replies} LOADING replies, shown in INFO {shown} times");
    assert!(
        loading_replies > 0 && shown > 0,
        "{loading_replies} LOADING replies, shown in INFO {shown} times"
    );
    cluster.await_node(1);
    let mut client = cluster.client(1);
    let gets = (0..KEYS).step_by(101).map(|i| vec!["GET".to_owned(), format!("k:{i}")]);
    let replies = client.pipeline(gets).expect("answers");
    for (i, reply) in (0..KEYS).step_by(101).zip(replies) {
        assert_eq!(reply, Value::bulk(value(i)));
    }
    assert_eq!(client.info("persistence", "loading").expect("INFO"), "0");
}

/// Collects the directories at or below the given one from which a node could start.
fn find_data_dirs(dir: &Path, found: &mut Vec<PathBuf>) {
    if dir.join("log/lane-00").is_dir() {
        found.push(dir.to_owned());
    }
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && path.file_name().is_some_and(|name| name != "log") {
            find_data_dirs(&path, found);
        }
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let (from, to) = {
            let entry = entry.expect("an entry");
            (entry.path(), to.join(entry.file_name()))
        };
        if from.is_dir() {
            copy_dir(&from, &to);
        } else {
            fs::copy(&from, &to).expect("a copy");
        }
    }
}

#[test]
fn node_starts_from_a_snapshot() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--segment-size 1mb"));
    let mut client = cluster.client(1);
    let key = |i: usize| format!("key:{i}");
    let sets = |version: &'static str| {
        (0..3_000).map(move |i| vec!["SET".to_owned(), key(i), format!("{version} {i}")])
    };
    client.pipeline(sets("old")).expect("answers");
    run_all(&mut client, &["SET lasting x PX 3600000", "SET deleted x", "DEL deleted"]);
    // Always writes `first` before `second`, so in a point-in-time snapshot `second` equals `first`
    // or is one behind.
    let is_over = Arc::new(AtomicBool::new(false));
    let (over, address) = (Arc::clone(&is_over), cluster.address(1));
    let writer = thread::spawn(move || {
        let mut client = Client::connect(address).expect("a connection");
        let mut step = 0;
        while !over.load(Ordering::SeqCst) {
            step += 1;
            run_all(&mut client, &[&format!("SET first {step}"), &format!("SET second {step}")]);
        }
    });
    until("the writer is running", SOON, || match client.run("GET second") {
        Ok(Value::Bulk(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let saved_before = client.run("LASTSAVE").expect("an answer");
    assert!(matches!(saved_before, Value::Integer(_)), "{saved_before:?}");
    let reply = client.run("BGSAVE").expect("an answer");
    assert_eq!(reply, Value::Simple("Background saving started".to_owned()));
    until("the snapshot is made", SOON, || {
        let mut field = |name: &str| client.info("persistence", name).expect("INFO");
        let (runs, status) = (field("rdb_bgsave_in_progress"), field("rdb_last_bgsave_status"));
        let mut found = Vec::new();
        find_data_dirs(&cluster.data_dir(1), &mut found);
        if runs == "0" && status == "ok" && found.len() == 2 {
            return Ok(());
        }
        Err(format!("in progress: {runs}, last: {status}, directories: {found:?}"))
    });
    client.pipeline(sets("new")).expect("answers");
    is_over.store(true, Ordering::SeqCst);
    writer.join().expect("the writer gets replies");

    let mut found = Vec::new();
    find_data_dirs(&cluster.data_dir(1), &mut found);
    found.retain(|dir| *dir != cluster.data_dir(1));
    let elsewhere = TempDir::with_prefix("kvorum-snapshot-").expect("a directory");
    copy_dir(&found[0], &elsewhere.path().join("node-1"));
    drop(client);
    cluster.kill(1);
    drop(cluster);

    let options = Options::new(1, 1, 1, 1).data_root(elsewhere.path());
    let other = Cluster::with(options);
    let mut client = other.client(1);
    let gets = (0..3_000).map(|i| vec!["GET".to_owned(), key(i)]);
    for (i, reply) in client.pipeline(gets).expect("answers").into_iter().enumerate() {
        assert_eq!(reply, Value::bulk(format!("old {i}")), "key {i} of the snapshot");
    }
    assert_eq!(client.run("EXISTS lasting deleted").expect("an answer"), Value::Integer(1));
    let mut step = |key: &str| match client.call(&["GET", key]).expect("an answer") {
        Value::Bulk(digits) => String::from_utf8_lossy(&digits).parse::<u64>().expect("a number"),
        other => panic!("{key}: {other:?}"),
    };
    let (first, second) = (step("first"), step("second"));
    assert!(
        first == second || first == second + 1,
        "not a point-in-time snapshot: {first}, {second}"
    );
    run_all(&mut client, &["SET key:0 onward"]);
}

#[test]
fn second_process_on_a_data_directory_exits() {
    let mut cluster = Cluster::start(1, 1, 1, 1);
    run_all(&mut cluster.client(1), &["SET key value"]);
    let mut second = cluster.second_process_command(1);
    let second = second.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut second = second.spawn().expect("the program starts");
    let exited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        until("the second process exits", SOON, || {
            second.try_wait().expect("a child can be asked").ok_or("it runs".to_owned())
        })
    }));
    let _ = second.kill();
    let output = second.wait_with_output().expect("it has ended");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(exited.is_ok(), "two processes run on one directory; the second printed:\n{said}");
    assert!(!output.status.success(), "{}: {said}", output.status);
    let dir = cluster.data_dir(1).display().to_string();
    assert!(said.contains(&dir), "it does not name the directory:\n{said}");
    run_all(&mut cluster.client(1), &["SET key other"]);
    cluster.kill(1);
    cluster.restart(1);
    assert_eq!(cluster.client(1).run("GET key").expect("an answer"), Value::bulk("other"));
}

/// SHUTDOWN acts like SIGTERM: requests sent before it complete, and nothing is lost.
#[test]
fn shutdown_command_stops_the_node_without_loss() {
    let mut cluster = Cluster::start(1, 1, 1, 1);
    let all = ["SHUTDOWN", "shutdown nosave now", "SHUTDOWN SAVE", "SHUTDOWN NOW FORCE"];
    for (round, shutdown) in all.into_iter().enumerate() {
        let mut client = cluster.client(1);
        let mut bytes = Vec::new();
        for line in [&format!("SET key:{round} x"), shutdown, "SET never x"] {
            encode(&line.split(' ').collect::<Vec<_>>(), &mut bytes);
        }
        client.send_raw(&bytes).expect("a connection");
        let received = client.receive_until_closed().expect("the node closes it");
        assert_eq!(String::from_utf8_lossy(&received), "+OK\r\n", "{shutdown}");
        let status = cluster.await_exit(1);
        assert!(status.success(), "{shutdown}: {status}");
        let mut saved = Vec::new();
        find_data_dirs(&cluster.data_dir(1), &mut saved);
        let (snapshots, expected) = (saved.len() - 1, usize::from(round >= 2));
        assert_eq!(snapshots, expected, "{shutdown}: {saved:?}");
        cluster.restart(1);
    }
    assert_eq!(cluster.client(1).run("DBSIZE").expect("an answer"), Value::Integer(4));
}

#[test]
fn name_of_a_new_data_directory_is_synced() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).on_machines());
    assert!(cluster.machine(1).has_synced(cluster.data_dir(1).parent().unwrap()));
}
