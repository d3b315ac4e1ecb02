//! `kvorum import --follow` into keyspaces that no transaction can combine.

use std::fs;

use super::importer::Importer;
use super::{assert_equal, run_all};
use crate::support::admin::{await_keyspaces_active, create_keyspace};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::redis::Redis;

/// Writes that combine keys with the prefixes `a` and `b`. Most show it if they are repeated.
fn spanning_writes(a: &str, b: &str) -> String {
    format!(
        "MULTI\nINCR {a}count\nRPUSH {b}log x\nSELECT 2\nINCR {b}count\nEXEC
        RENAME {b}count {a}moved\nSELECT 0
        MSET {a}1 abc {b}2 de {a}3 x {b}4 x\nDEL {a}3 {b}4\nMSETNX {a}5 x {b}6 y
        BITOP XOR {b}2 {a}1 {b}2 {a}absent
        RPUSH {a}from 1 2 3 4 5\nLMOVE {a}from {b}to LEFT RIGHT\nRPOPLPUSH {a}from {b}to
        SORT {a}from DESC STORE {b}sorted
        HSET {a}hash f v\nPEXPIREAT {a}hash 4102444800000\nCOPY {a}hash {b}copy DB 3
        RENAME {a}hash {b}renamed\nHSET {a}hash later v
        SADD {a}set 1 2 3\nSMOVE {a}set {b}other 1\nSUNIONSTORE {b}union {a}set {b}other
        ZADD {a}zset 1 m\nZADD {b}sum 2 m\nZUNIONSTORE {b}sum 2 {a}zset {b}sum WEIGHTS 3 1
        PFADD {a}sketch x y\nPFMERGE {b}merged {a}sketch
        GEOADD {a}places 13 38 p\nGEORADIUS {a}places 13 38 1 km STORE {b}near"
    )
}

#[test]
fn writes_that_span_every_kind_of_keyspace_are_applied_once() {
    let source = Redis::start("");
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args("--vnodes 16"));
    // The prefix `kv` takes in the main ring's usual marker.
    let keyspaces = ["one: N 1", "kv LAYOUT together", "q: LEVEL quorum", "l: LEVEL linear"];
    keyspaces.iter().for_each(|words| create_keyspace(&cluster, 1, words));
    await_keyspaces_active(&cluster, &[1, 2, 3], keyspaces.len() + 1);
    let prefixes = ["", "one:", "kv", "q:", "l:", ""];
    prefixes.iter().for_each(|prefix| drop(source.run(&format!("RPUSH {prefix}log early"))));
    let mut importer = Importer::start(&source, &cluster);
    run_all(&mut source.client(), "MULTI\nINCR l:count\nFLUSHALL\nINCR kvcount\nEXEC");
    importer.await_applied(&source, &cluster, 1, "step");
    let checkpoint = fs::read(importer.spool().join("state.json")).unwrap();
    for pair in prefixes.windows(2) {
        run_all(&mut source.client(), &spanning_writes(pair[0], pair[1]));
    }
    importer.await_applied(&source, &cluster, 1, "step");
    importer.kill();
    // As after a crash just before the next checkpoint.
    fs::write(importer.spool().join("state.json"), checkpoint).unwrap();
    importer.resume();
    let output = importer.cut_over();
    assert!(!output.contains("copying everything again"), "{output}");
    assert_equal(&cluster, &source.url());
    for query in ["DBSIZE", "PEXPIRETIME l:renamed"] {
        assert_eq!(cluster.client(2).run(query).unwrap(), source.run(query), "{query}");
    }
}

#[test]
fn command_that_was_applied_to_one_of_its_keyspaces_is_completed_by_a_restart() {
    let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let mut importer = Importer::start(&source, &cluster);
    create_keyspace(&cluster, 1, "l: LEVEL linear");
    source.run("RPUSH l:queue a b c");
    importer.await_output("keyspaces or layout have changed; copying everything again");
    importer.await_applied(&source, &cluster, 1, "step");
    run_all(&mut cluster.client(1), "ACL SETUSER default -lpop");
    source.run("LMOVE l:queue taken LEFT LEFT");
    importer.await_failure("LPOP on key \"l:queue\": NOPERM");
    assert_eq!(cluster.client(1).run("LLEN taken").unwrap(), Value::Integer(1));
    run_all(&mut cluster.client(1), "ACL SETUSER default +lpop");
    importer.resume();
    assert!(importer.cut_over().contains("resuming the move"));
    assert_equal(&cluster, &source.url());
}

#[test]
fn restart_after_a_rejected_command_copies_everything_again() {
    let (source, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    create_keyspace(&cluster, 1, "own: LAYOUT together");
    let mut importer = Importer::start(&source, &cluster);
    run_all(&mut source.client(), "RPUSH ids 1\nSET own:1 x\nSORT ids GET own:* STORE names");
    importer.await_failure("Kvorum cannot take:\n  SORT on key \"ids\"");
    importer.resume();
    assert!(importer.cut_over().contains("left out data; copying everything again"));
    assert_equal(&cluster, &source.url());
}
