//! Moving data from a real Redis and back: payloads, files, following a live server; and backups.

mod backup;
mod backup_faults;
mod bloom;
mod continuous_backup;
mod document_edits;
mod documents;
mod export;
mod fake_source;
mod files;
mod follow;
pub(crate) mod follower;
mod importer;
mod indexes;
mod keyspaces;
mod live_export;
mod payloads;
mod restore;
mod rounded_numbers;
mod sources;
mod startup;
mod tls;

use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;

const LIBRARY: &str = "#!lua name=greet\nredis.register_function('hi', function() return 'hi' end)";

/// The number of keys that [`fill`] writes to database 0.
const FILLED_KEYS: usize = 15;

/// Runs commands, one on each line. An error reply fails the test.
fn run_all(client: &mut Client, lines: &str) {
    for line in lines.lines() {
        let reply = client.run(line.trim()).expect("a reply");
        assert_eq!(reply.error_code(), None, "{line}: {reply:?}");
    }
}

/// Writes every type in each of its encodings, deadlines, a second database and a library.
fn fill(client: &mut Client) {
    let numbers = (1..=1_200).map(|number| number.to_string()).collect::<Vec<_>>().join(" ");
    let lines = format!(
        "SET text hello
        SET number -12345 PXAT 4102444800123
        SET packed {}
        RPUSH list a 1 -70000 9223372036854775807
        RPUSH long-list {numbers}
        SADD integers 1 -2 70000
        SADD set a b
        SADD large-set {numbers}
        HSET hash a 1
        HSET large-hash {numbers}
        PEXPIREAT large-hash 4102444800456
        ZADD zset 1.5 a -inf b 3 c
        ZADD large-zset {numbers}
        PFADD sketch {numbers}
        XADD stream 1-1 a 1
        XADD stream 2-0 a 2
        XADD stream 3-5 b 3 c {}
        XADD stream 4-0 a 4
        XGROUP CREATE stream workers 0
        XREADGROUP GROUP workers ann COUNT 3 STREAMS stream >
        XGROUP CREATECONSUMER stream workers idle
        XDEL stream 2-0
        XGROUP CREATE empty-stream nobody $ MKSTREAM
        SELECT 3
        SET text other
        SELECT 0",
        "abc".repeat(500),
        "x".repeat(5_000),
    );
    run_all(client, &lines);
    assert_eq!(client.call(&["FUNCTION", "LOAD", LIBRARY]).unwrap(), Value::bulk("greet"));
}

/// Runs a subcommand against node 1, and returns its output.
#[track_caller]
fn succeed(cluster: &Cluster, args: &[&str]) -> String {
    let (status, output) = cluster.tool(1, args);
    assert!(status.success(), "{args:?}: {output}");
    output
}

/// Runs a subcommand against node 1, which must fail with each of these texts.
#[track_caller]
fn fail(cluster: &Cluster, args: &[&str], texts: &[&str]) -> String {
    let (status, output) = cluster.tool(1, args);
    assert!(!status.success() && texts.iter().all(|text| output.contains(text)), "{output}");
    output
}

#[track_caller]
fn assert_equal(cluster: &Cluster, url: &str) {
    assert!(succeed(cluster, &["import", url, "--verify"]).contains("no difference"));
}
