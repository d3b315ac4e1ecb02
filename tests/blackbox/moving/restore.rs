//! `kvorum restore` after interruptions, and into clusters that differ from the backup's.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use super::backup::{place, restore_piped, run, single, words_of, write_long_list};
use super::{fail, run_all, succeed};
use crate::support::admin::{WITHIN, await_keyspaces_active, create_keyspace};
use crate::support::client::{Client, Value, pairs};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::hosts::program;
use crate::support::poll::until;

const UNFINISHED: &str = "HVALS kvorum:restore:unfinished";

fn ask(client: &mut Client, query: &str) -> String {
    words_of(&run(client, query))
}

fn write_pages(client: &mut Client, count: u64) {
    let set = |nth: u64| vec![b"SET".to_vec(), format!("page:{nth}").into(), noise(nth, 6_000)];
    client.pipeline((0..count).map(set)).unwrap();
}

#[test]
fn pipe_that_breaks_within_a_large_key_leaves_the_old_one_whole() {
    let (cluster, (_dir, file)) = (single(), place());
    let mut client = cluster.client(1);
    write_long_list(&mut client, "a:long");
    succeed(&cluster, &["backup", &file]);
    run_all(&mut client, "RPUSH a:long new\nCONFIG SET proto-max-bulk-len 2mb");
    let (bytes, flags) = (fs::read(&file).unwrap(), ["--prefix", "a:", "--overwrite"]);
    assert!(!restore_piped(&cluster, &bytes[..7 << 19], &flags).0);
    assert_eq!(ask(&mut client, "LLEN a:long"), "65");
    assert!(ask(&mut client, UNFINISHED).starts_with("kvorum restore - --prefix a: --overwrite #"));
    assert!(restore_piped(&cluster, &bytes, &flags[..2]).1.contains("is still unfinished"));
    assert!(ask(&mut client, UNFINISHED).starts_with("kvorum restore - --prefix a: --overwrite #"));
    let output = succeed(&cluster, &["export", &format!("{file}.rdb")]);
    assert!(output.contains("warning: a restore is unfinished"), "{output}");
    assert!(restore_piped(&cluster, &bytes, &flags).0);
    assert_eq!(["LLEN a:long", UNFINISHED].map(|it| ask(&mut client, it)), ["64", ""]);
    assert!(client.info("commandstats", "cmdstat_kv.restorepart").is_ok(), "it took parts");
}

#[test]
fn second_attempt_keeps_and_names_a_newer_write_and_rewrites_an_incomplete_key() {
    let (cluster, (_dir, file)) = (single(), place());
    let mut client = cluster.client(1);
    write_pages(&mut client, 300);
    run_all(
        &mut client,
        "RPUSH list a b\nSADD set a\nHSET hash a 1\nZADD zset 1 a\nXADD log 1 a b",
    );
    succeed(&cluster, &["backup", &file]);
    run_all(&mut client, "FLUSHALL");
    let bytes = fs::read(&file).unwrap();
    assert!(!restore_piped(&cluster, &bytes[..bytes.len() - 20], &[]).0);
    run_all(&mut client, "SET page:7 newer\nDEL list\nRPUSH list a");
    let field = ask(&mut client, "HKEYS kvorum:restore:unfinished");
    client.call(&["HSET", "kvorum:restore:unfinished", &field, "again\n0 list"]).unwrap();
    assert!(succeed(&cluster, &["status"]).contains(r#"--quoted-input KV.RESTORE '"list"' 0"#));
    let output = succeed(&cluster, &["restore", &file, "--prefix", "list"]);
    assert!(output.contains("may be incomplete until `again` ends"), "{output}");
    let output = succeed(&cluster, &["restore", &file]);
    assert!(output.contains("was left incomplete"), "{output}");
    assert!(output.contains("written 1 key") && output.contains("\"page:7\""), "{output}");
    let state = ["GET page:7", "LRANGE list 0 -1", "DBSIZE"].map(|it| ask(&mut client, it));
    assert_eq!(state, ["newer", "a b", "305"]);
}

#[test]
fn flush_during_a_restore_fails_it_and_the_same_command_continues() {
    flush_during_restore("SELECT 0", "FLUSHALL", AfterFlush::Nothing);
    flush_during_restore("SELECT 3", "FLUSHDB", AfterFlush::Nothing);
    flush_during_restore("SELECT 0", "FLUSHALL", AfterFlush::PipeBreaks);
    flush_during_restore("SELECT 0", "FLUSHALL", AfterFlush::SecondRunBreaks);
}

#[derive(Clone, Copy, PartialEq)]
enum AfterFlush {
    Nothing,
    PipeBreaks,
    SecondRunBreaks,
}

fn flush_during_restore(select: &str, flush: &str, then: AfterFlush) {
    let (cluster, (_dir, file)) = (single(), place());
    let mut client = cluster.client(1);
    run_all(&mut client, select);
    write_pages(&mut client, 600);
    succeed(&cluster, &["backup", &file]);
    run_all(&mut client, "FLUSHALL");
    let (bytes, mut command) = (fs::read(&file).unwrap(), program());
    command.args(["restore", "-", "--port", &cluster.address(1).port().to_string()]);
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (first, rest) = bytes.split_at(bytes.len() / 2);
    child.stdin.as_ref().unwrap().write_all(first).unwrap();
    until("keys are restored", WITHIN, || match run(&mut client, "DBSIZE") {
        Value::Integer(2..) => Ok(()),
        other => Err(other.text()),
    });
    run_all(&mut client, flush);
    if then == AfterFlush::SecondRunBreaks {
        // Writes of the first run may still arrive.
        until("a second run has begun", WITHIN, || {
            run_all(&mut client, flush);
            let (_, said) = restore_piped(&cluster, first, &[]);
            if said.contains("is incomplete") { Ok(()) } else { Err(said) }
        });
    }
    let end = if then == AfterFlush::PipeBreaks { rest.len() / 2 } else { rest.len() };
    // It may notice the flush before it has read everything.
    let _ = child.stdin.take().unwrap().write_all(&rest[..end]);
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    let has_noticed = said.contains("removed meanwhile") || said.contains("another run");
    assert!(!output.status.success() && has_noticed, "{said}");
    succeed(&cluster, &["restore", &file]);
    assert_eq!(ask(&mut client, "DBSIZE"), "600");
}

#[test]
fn import_warns_of_a_flush_while_it_ran() {
    let (cluster, (_dir, file)) = (single(), place());
    let mut client = cluster.client(1);
    write_pages(&mut client, 600);
    succeed(&cluster, &["export", &file]);
    run_all(&mut client, "FLUSHALL");
    let (bytes, mut command) = (fs::read(&file).unwrap(), program());
    command.args(["import", "-", "--port", &cluster.address(1).port().to_string()]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let (mut child, (most, rest)) = (command.spawn().unwrap(), bytes.split_at(bytes.len() - 100));
    child.stdin.as_ref().unwrap().write_all(most).unwrap();
    until("more keys are imported than can be in flight", WITHIN, || {
        match run(&mut client, "DBSIZE") {
            Value::Integer(400..) => Ok(()),
            other => Err(other.text()),
        }
    });
    run_all(&mut client, "FLUSHALL");
    child.stdin.take().unwrap().write_all(rest).unwrap();
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success() && said.contains("is gone"), "{said}");
    assert!(!succeed(&cluster, &["import", &file]).contains("is gone"));
}

#[test]
fn flush_of_one_database_hides_no_unfinished_restore_of_another() {
    let (cluster, (_dir, file)) = (single(), place());
    // It has the marker in a ring of its own.
    create_keyspace(&cluster, 1, "kv LEVEL linear");
    await_keyspaces_active(&cluster, &[1], 2);
    let mut client = cluster.client(1);
    run_all(&mut client, "SELECT 3");
    write_pages(&mut client, 600);
    succeed(&cluster, &["backup", &file]);
    run_all(&mut client, "FLUSHALL");
    let bytes = fs::read(&file).unwrap();
    assert!(!restore_piped(&cluster, &bytes[..bytes.len() / 2], &[]).0);
    run_all(&mut cluster.client(1), "FLUSHDB");
    assert!(succeed(&cluster, &["status"]).contains("-n 3 DEL kvorum:restore:unfinished"));
    fail(&cluster, &["backup", &format!("{file}.2")], &["has broken off"]);
    succeed(&cluster, &["restore", &file]);
    assert_eq!([ask(&mut client, "DBSIZE"), ask(&mut cluster.client(1), "DBSIZE")], ["600", "0"]);
}

#[test]
fn signal_ends_an_import_only_after_the_last_part_of_a_key() {
    let (cluster, (_dir, file)) = (single(), place());
    let mut client = cluster.client(1);
    write_long_list(&mut client, "a:long");
    succeed(&cluster, &["export", &file]);
    run_all(&mut client, "FLUSHALL\nCONFIG SET proto-max-bulk-len 2mb\nCLIENT PAUSE 60000 WRITE");
    let mut command = program();
    command.args(["import", &file, "--port", &cluster.address(1).port().to_string()]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    until("the first write waits", WITHIN, || match ask(&mut client, "CLIENT LIST") {
        list if list.contains("flags=b") => Ok(()),
        list => Err(list),
    });
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    let mut said = BufReader::new(child.stderr.take().unwrap()).lines();
    assert!(said.any(|line| line.unwrap().contains("completing a large key first")));
    run_all(&mut client, "CLIENT UNPAUSE");
    child.wait().unwrap();
    assert_eq!(["LLEN a:long", UNFINISHED].map(|it| ask(&mut client, it)), ["64", ""]);
}

#[test]
fn restore_warns_of_an_absent_node_before_it_writes() {
    let (mut cluster, (_dir, file)) = (Cluster::with(Options::new(3, 3, 1, 2)), place());
    run_all(&mut cluster.client(1), "SET a 1");
    succeed(&cluster, &["backup", &file]);
    cluster.terminate(3);
    until("the restore warns", WITHIN, || {
        match fail(&cluster, &["restore", &file], &["has data"]) {
            said if said.contains("warning: a node is down") => Ok(()),
            said => Err(said),
        }
    });
}

#[test]
fn cache_never_evicts_the_marker() {
    let cache = Options::new(1, 1, 1, 1).args("--maxmemory 8mb --maxmemory-policy allkeys-lru");
    let cluster = Cluster::with(cache);
    let mut client = cluster.client(1);
    run_all(&mut client, "HSET kvorum:restore:unfinished 1 command\nHSET other 1 command");
    write_pages(&mut client, 5_000);
    assert_eq!([UNFINISHED, "HVALS other"].map(|it| ask(&mut client, it)), ["command", ""]);
}

#[test]
fn prefix_brings_back_the_policy_of_its_keyspace_or_warns() {
    let start = || Cluster::with(Options::new(1, 1, 1, 1).args("--level linear"));
    let (cluster, (_dir, file)) = (start(), place());
    create_keyspace(&cluster, 1, "queue: POLICY noeviction");
    until("the keyspace serves", WITHIN, || match run(&mut cluster.client(1), "SET queue:a 1") {
        reply if reply == Value::ok() => Ok(()),
        reply => Err(reply.text()),
    });
    succeed(&cluster, &["backup", &file]);
    let output = succeed(&start(), &["restore", &file, "--prefix", "queue:a"]);
    assert!(output.contains("has POLICY noeviction in the backup"), "{output}");
    let copy = start();
    succeed(&copy, &["restore", &file, "--prefix", "queue:"]);
    assert!(succeed(&copy, &["keyspace", "list"]).contains("noeviction"));
}

#[test]
fn prefix_must_match_a_key_and_brings_back_its_keyspace() {
    let (cluster, (_dir, file)) = (single(), place());
    let mut client = cluster.client(1);
    create_keyspace(&cluster, 1, "bank: LEVEL linear");
    until("the keyspace serves", WITHIN, || match run(&mut client, "SET bank:ann 1") {
        reply if reply == Value::ok() => Ok(()),
        reply => Err(reply.text()),
    });
    run_all(&mut client, "SET cart:1 x");
    succeed(&cluster, &["backup", &file]);
    fail(&cluster, &["import", &file], &["use `kvorum restore`"]);
    let (copy, texts) = (single(), ["no key of the backup", "no pattern", "Nothing was written"]);
    fail(&copy, &["restore", &file, "--prefix", "cart:*"], &texts);
    let (is_done, output) = restore_piped(&copy, &fs::read(&file).unwrap(), &["--prefix", "Cart:"]);
    assert!(!is_done && output.contains("Nothing was written"), "{output}");

    let output = succeed(&copy, &["restore", &file, "--prefix", "bank:a", "--prefix", "none"]);
    assert!(output.contains("warning: keyspace \"bank:\" has level linear"), "{output}");
    assert!(output.contains("warning: no key of the backup starts with \"none\""), "{output}");
    let output = succeed(&copy, &["restore", &file, "--prefix", "bank:"]);
    assert!(output.contains("warning: keyspace \"bank:\" cannot be created"), "{output}");
    run_all(&mut copy.client(1), "FLUSHALL");
    let output = succeed(&copy, &["restore", &file, "--prefix", "bank:"]);
    assert!(!output.contains("warning"), "{output}");
    let place = pairs(&run(&mut copy.client(1), "KV.EXPLAIN bank:ann"));
    assert_eq!(place["keyspace"], Value::bulk("bank:"));
}

#[test]
fn layout_that_was_asked_for_stays_and_a_default_one_does_not() {
    let (cluster, (_dir, file)) = (Cluster::with(Options::new(1, 3, 1, 2).together()), place());
    succeed(&cluster, &["backup", &file]);
    assert!(succeed(&cluster, &["restore", &file, "--check"]).contains("level eventual"));
    let two = Options::new(2, 1, 1, 1).args("--vnodes 4");
    for (options, layout) in [(two.clone(), "spread"), (two.together(), "together")] {
        let copy = Cluster::with(options);
        let output = succeed(&copy, &["restore", &file]);
        assert_eq!(copy.client(1).info("cluster", "cluster_layout").unwrap(), layout);
        assert_eq!(output.contains("warning: the layout stays"), layout == "spread", "{output}");
    }
}

/// Such a user takes the same path as a cluster of an earlier release.
#[test]
fn user_without_the_restore_commands_gets_whole_keys_and_a_warning_of_an_enabled_user() {
    let (cluster, (_dir, file)) = (single(), place());
    let mut client = cluster.client(1);
    write_long_list(&mut client, "long");
    run_all(&mut client, "KV.SET letters a\nKV.SET letters b\nSADD set a\nACL SETUSER ops off");
    succeed(&cluster, &["backup", &file]);
    run_all(&mut client, "FLUSHALL\nCONFIG SET maxmemory 20mb");
    run_all(&mut client, "ACL SETUSER ops on >secret ~* +@all -kv.restore -kv.restorepart");
    let mut command = program();
    command.args(["restore", &file, "--port", &cluster.address(1).port().to_string()]);
    command.env("KVORUM_CLI_USER", "ops").env("KVORUM_CLI_PASSWORD", "secret");
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success() && text.contains("\"ops\" is off in the backup"), "{text}");
    assert_eq!(["LLEN long", "DBSIZE"].map(|it| ask(&mut client, it)), ["64", "3"]);
    assert_eq!(words_of(&pairs(&run(&mut client, "KV.GET letters"))["values"]), "a b");
    assert!(client.info("commandstats", "cmdstat_restore").is_ok(), "the requests were plain");
}

#[test]
fn late_request_and_part_out_of_turn_do_nothing() {
    let cluster = single();
    let mut client = cluster.client(1);
    let late = run(&mut client, "KV.RESTORE k a RAW BEFORE 1000");
    assert_eq!((late.error_code(), ask(&mut client, "EXISTS k")), (Some("TRYAGAIN"), "0".into()));
    for (request, reply) in [
        ("KV.RESTOREPART k 0 b RAW", "0"),
        ("KV.RESTORE k a RAW NX", "1"),
        ("KV.RESTORE k a RAW NX", "0"),
        ("KV.RESTORE k b RAW NXEQ", "0"),
        ("KV.RESTORE k a RAW NXEQ PXAT 4102444800000", "0"),
        ("KV.RESTORE k a RAW NXEQ", "1"),
        ("KV.RESTOREPART k 1 b RAW", "1"),
        ("KV.RESTOREPART k 1 b RAW", "0"),
        ("GET k", "b"),
        ("KV.RESTORE k a RAW PXAT 1", "1"),
        ("EXISTS k", "0"),
    ] {
        assert_eq!(ask(&mut client, request), reply, "{request}");
    }
}

#[test]
fn keyspaces_return_with_their_further_prefixes_whatever_their_order() {
    let (cluster, (_dir, file)) = (single(), place());
    let definitions = [
        "lock:x LEVEL linear POLICY noeviction",
        "lock-signal: WITH lock:x",
        "lock: WITH lock-signal:",
        "queue: LEVEL linear FSYNC everysec",
        "jobs: WITH queue:",
        "cache:kept: R 1 W 1",
        "cache: LAYOUT together",
    ];
    definitions.into_iter().for_each(|words| create_keyspace(&cluster, 1, words));
    await_keyspaces_active(&cluster, &[1], definitions.len() + 1);
    let writes = "MSET lock:x 1 lock-signal:a 2 lock:a 3\nSET queue:a 4\nRENAME queue:a jobs:a";
    run_all(&mut cluster.client(1), writes);
    succeed(&cluster, &["backup", &file]);

    let copy = single();
    let output = succeed(&copy, &["restore", &file]);
    assert!(!output.contains("warning"), "{output}");
    await_keyspaces_active(&copy, &[1], definitions.len() + 1);
    let [before, after] = [&cluster, &copy].map(|it| succeed(it, &["keyspace", "list"]));
    assert_eq!((after.matches("with lock:x").count(), &after), (2, &before));
    assert_eq!(ask(&mut copy.client(1), "MGET lock:x lock-signal:a lock:a"), "1 2 3");
    run_all(&mut copy.client(1), "RENAME jobs:a queue:a\nRENAME queue:a queue:b");
}

#[test]
fn hash_whose_fields_have_expired_since_the_backup_replaces_no_key() {
    let (cluster, (_dir, file)) = (Cluster::start(1, 1, 1, 1), place());
    let mut client = cluster.client(1);
    run_all(&mut client, "HSET cart f old\nHSET timer f 1\nHPEXPIRE cart 3000 FIELDS 1 f");
    succeed(&cluster, &["backup", &file]);
    run_all(&mut client, "HSET cart f new\nHPEXPIRE timer 3000 FIELDS 1 f");
    until("the deadline has passed", WITHIN, || match ask(&mut client, "HGET timer f") {
        value if value == "1" => Err(value),
        _ => Ok(()),
    });
    succeed(&cluster, &["restore", &file, "--prefix", "cart", "--overwrite"]);
    assert_eq!(ask(&mut client, "HGET cart f"), "new");
}
