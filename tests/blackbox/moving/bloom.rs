//! Bloom filters in backups, exports and imports, and at the limit of the memory.

use std::fs;

use super::{run_all, succeed};
use crate::support::client::{Client, Value, encode};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::tool_at;

fn assert_has(client: &mut Client, items: &str) {
    let found = vec![Value::Integer(1); items.split(' ').count()];
    assert_eq!(client.run(&format!("BF.MEXISTS f {items}")).unwrap(), Value::Array(found));
    assert_eq!(client.run("BF.EXISTS f absent").unwrap(), Value::Integer(0));
}

#[test]
fn backup_and_export_have_the_union_of_the_siblings() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let client = &mut cluster.client(1);
    run_all(client, "BF.INSERT one CAPACITY 2 ERROR 1e-6 ITEMS a b c\nBF.MADD other d e");
    let absence = client.run("KV.GET f").unwrap();
    let token = absence.last_string().unwrap();
    for key in ["one", "other"] {
        let Value::Bulk(filter) = client.run(&format!("GET {key}")).unwrap() else { panic!() };
        let written = client.call(&[b"KV.SET", &b"f"[..], &filter, b"CONTEXT", token]).unwrap();
        assert_eq!(written.error_code(), None, "{written:?}");
    }
    assert_eq!(client.run("GET f").unwrap(), client.run("GET other").unwrap());
    assert_has(client, "a b c d e");
    let paths = ["backup", "dump.rdb"].map(|name| dir.path().join(name));
    let [backup, dump] = paths.each_ref().map(|path| path.to_str().unwrap());
    succeed(&cluster, &["backup", backup]);
    assert!(succeed(&cluster, &["export", dump]).contains("the target needs Redis's module"));
    let mut strings = Vec::new();
    for args in [["restore", backup], ["import", dump]] {
        run_all(client, "FLUSHALL");
        succeed(&cluster, &args);
        assert_has(client, "a b c d e");
        strings.push(client.run("GET f").unwrap());
    }
    assert_eq!(strings[0], strings[1]);
    assert_ne!(strings[0], client.run("GET other").unwrap());
}

#[test]
fn import_replays_adds_and_stops_only_at_one_that_the_source_has_taken() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 16mb"));
    let dir = tempfile::tempdir().unwrap();
    let import = |commands: &str| {
        let (path, mut log) = (dir.path().join("appendonly.aof"), Vec::new());
        commands.lines().for_each(|line| encode(&Vec::from_iter(line.split(' ')), &mut log));
        fs::write(&path, log).unwrap();
        run_all(&mut cluster.client(1), "FLUSHALL");
        tool_at(&[
            "import",
            path.to_str().unwrap(),
            "--port",
            &cluster.address(1).port().to_string(),
        ])
    };
    let (status, output) = import(
        "BF.RESERVE f 0.0001 4 NONSCALING\nBF.ADD f a\nBF.MADD f b c\n\
         BF.INSERT f NOCREATE ITEMS d full\nBF.ADD f full",
    );
    assert!(status.success(), "{output}");
    assert_has(&mut cluster.client(1), "a b c d");
    let (status, output) = import("BF.RESERVE f 0.0001 1 EXPANSION 10000000\nBF.MADD f a b");
    assert!(!status.success() && output.contains("a quarter of maxmemory"), "{output}");
}

#[test]
fn filter_beyond_a_quarter_of_maxmemory_is_refused_and_a_cold_one_is_loaded() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 16mb"));
    let client = &mut cluster.client(1);
    let is_refused = |reply: Value| reply.text().contains("a quarter of maxmemory");
    assert!(is_refused(client.run("BF.RESERVE f 0.01 10000000").unwrap()));
    run_all(client, "BF.INSERT f CAPACITY 1 EXPANSION 10000000 ERROR 0.0001 ITEMS a");
    let before = client.run("GET f").unwrap();
    assert!(is_refused(client.run("BF.ADD f b").unwrap()));
    assert_eq!(client.run("GET f").unwrap(), before);
    for words in ["BF.INSERT f# CAPACITY 1000000 ITEMS a", "BF.ADD f# b", "BF.ADD f# c"] {
        (0..30).for_each(|nth| run_all(client, &words.replace('#', &nth.to_string())));
    }
    assert_ne!(client.info("everything", "cold_keys").unwrap(), "0");
    for nth in 0..30 {
        assert_eq!(client.run(&format!("BF.CARD f{nth}")).unwrap(), Value::Integer(3));
    }
}

#[test]
fn pipeline_of_reserves_keeps_near_maxmemory() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 32mb"));
    let client = &mut cluster.client(1);
    let reserve =
        |nth| ["BF.RESERVE", &format!("f{nth}"), "0.01", "5000000"].map(String::from).to_vec();
    let replies = client.pipeline(Vec::from_iter((0..40).map(reserve))).unwrap();
    assert_eq!(replies, vec![Value::ok(); 40]);
    let peak_mb = cluster.peak_rss_bytes(1) >> 20;
    assert!(peak_mb < 200, "{peak_mb} MB");
}
