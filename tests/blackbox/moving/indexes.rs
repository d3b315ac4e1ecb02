//! The definitions of search indexes in backups, imports and exports.

use std::fs;

use super::follower::Follower;
use super::{run_all, succeed};
use crate::support::client::{Value, encode};
use crate::support::cluster::Cluster;
use crate::support::redis::Redis;

const FILL: &str =
    "FT.CREATE docs PREFIX 1 doc: SCHEMA kind TAG\nHSET doc:1 kind a\nHSET doc:2 kind b";

fn assert_is_searchable(cluster: &Cluster) {
    let client = &mut cluster.client(1);
    assert_eq!(client.run("FT._LIST").unwrap(), Value::Array(vec![Value::bulk("docs")]));
    let found = Value::Array(vec![Value::Integer(1), Value::bulk("doc:2")]);
    assert_eq!(client.run("FT.SEARCH docs @kind:{b} NOCONTENT").unwrap(), found);
}

#[test]
fn restore_brings_back_the_indexes_of_a_backup_and_of_a_round() {
    let (cluster, dir) = (Cluster::start(3, 3, 2, 2), tempfile::tempdir().unwrap());
    let (rounds, file) = (dir.path().join("rounds"), dir.path().join("file"));
    fs::create_dir(&rounds).unwrap();
    let [rounds, file] = [&rounds, &file].map(|path| path.to_str().unwrap());
    run_all(&mut cluster.client(2), "FT.CREATE dropped SCHEMA kind TAG");
    let backup = Follower::start(&cluster, &["backup", rounds]);
    run_all(&mut cluster.client(2), &format!("{FILL}\nFT.DROPINDEX dropped"));
    backup.stop("stored the last round");
    succeed(&cluster, &["backup", file]);
    assert!(fs::read(file).unwrap().starts_with(b"KVBACKUP\x02\0\0\0"));
    for source in [rounds, file] {
        run_all(&mut cluster.client(3), "FLUSHALL");
        assert!(succeed(&cluster, &["restore", source]).contains("index \"docs\" is being built"));
        assert_is_searchable(&cluster);
    }
    for (prefix, has_index) in [("doc:1", false), ("do", true)] {
        run_all(&mut cluster.client(3), "FLUSHALL");
        let output = succeed(&cluster, &["restore", file, "--prefix", prefix]);
        assert_eq!(output.contains("index \"docs\" is being built"), has_index, "{output}");
    }
    assert_is_searchable(&cluster);
}

#[test]
fn import_replays_what_creates_and_drops_an_index() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let commands = "FT._CREATEIFNX docs SCHEMA other TAG\nMULTI\nFT._DROPINDEXIFX docs _FORCEKEEPDOCS\n\
                    EXEC\nFT._DROPINDEXIFX none _FORCEKEEPDOCS\nHSET doc:2 kind b\n\
                    FT._CREATEIFNX docs SCHEMA kind TAG\nFT._CREATEIFNX docs SCHEMA other TAG";
    let (path, mut log) = (dir.path().join("appendonly.aof"), Vec::new());
    commands.lines().for_each(|line| encode(&Vec::from_iter(line.split(' ')), &mut log));
    fs::write(&path, log).unwrap();
    succeed(&cluster, &["import", path.to_str().unwrap()]);
    assert_is_searchable(&cluster);
}

#[test]
fn import_recreates_the_indexes_of_a_running_source() {
    let (source, cluster) = (Cluster::start(1, 1, 1, 1), Cluster::start(1, 1, 1, 1));
    run_all(&mut source.client(1), FILL);
    succeed(&cluster, &["import", &format!("redis://{}", source.address(1))]);
    assert_is_searchable(&cluster);
}

#[test]
fn export_names_the_indexes_that_it_cannot_take_along() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    run_all(&mut cluster.client(1), FILL);
    let output = succeed(&cluster, &["export", dir.path().join("dump.rdb").to_str().unwrap()]);
    assert!(output.contains("the file lacks index \"docs\""), "{output}");
    let redis = Redis::start("");
    let output = succeed(&cluster, &["export", &redis.url()]);
    let has_index = redis.client().run("FT.INFO docs").unwrap().error_code().is_none();
    assert_eq!(output.contains("the target refuses index \"docs\""), !has_index, "{output}");
    assert_eq!(redis.run("DBSIZE"), Value::Integer(2));
}
