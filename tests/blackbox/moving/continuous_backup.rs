//! `kvorum backup --follow` and `kvorum restore --until`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use super::follower::Follower;
use super::importer::TIMEOUT;
use super::{assert_equal, fail, fill, run_all, succeed};
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use crate::support::redis::Redis;

const STOPPED: &str = "stored the last round";

fn files_in(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut paths = Vec::from_iter(paths.filter(|it| it.extension().unwrap() == extension));
    paths.sort();
    paths
}

/// Waits until the directory can restore a key with this prefix, and returns the time then.
fn await_stored(cluster: &Cluster, dir: &str, prefix: &str) -> String {
    until("the key is stored", TIMEOUT, || {
        let (_, output) = cluster.tool(1, &["restore", dir, "--check", "--prefix", prefix]);
        if output.contains("verified 1 key ") { Ok(()) } else { Err(output) }
    });
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().to_string()
}

fn check_prefix_returns_after_a_flush(options: Options) {
    let (cluster, temp) = (Cluster::with(options), tempfile::tempdir().unwrap());
    let (dir, mut client) = (temp.path().to_str().unwrap(), cluster.client(1));
    run_all(&mut client, "MSET cart:1 old cart:2 old cart:3 old user:1 old");
    let backup = Follower::start(&cluster, &["backup", dir, "--keep", "7"]);
    fail(&cluster, &["backup", dir, "--follow"], &["another `kvorum backup --follow`"]);
    run_all(&mut client, "SET cart:1 changed\nDEL cart:2\nSET cart:4 added");
    let before = await_stored(&cluster, dir, "cart:4");
    run_all(&mut client, "FLUSHALL\nMSET cart:3 new user:2 new");
    await_stored(&cluster, dir, "user:2");
    assert!(
        succeed(&cluster, &["restore", dir, "--check"]).contains("these times can be restored")
    );
    let output = succeed(&cluster, &["restore", dir, "--until", &before, "--prefix", "cart:"]);
    assert!(
        output.contains("restored 2 keys") && output.contains("the keys are as of"),
        "{output}"
    );
    let expected = [Some("changed"), None, Some("new"), Some("added"), None, Some("new")];
    for (key, value) in "cart:1 cart:2 cart:3 cart:4 user:1 user:2".split(' ').zip(expected) {
        assert_eq!(
            client.call(&["GET", key]).unwrap(),
            value.map_or(Value::Nil, Value::bulk),
            "{key}"
        );
    }
    assert!(succeed(&cluster, &["status"]).contains("continuous backup: last round"));
    assert_ne!(client.info("persistence", "last_backup_time").unwrap(), "0");
    backup.stop(STOPPED);
    await_stored(&cluster, dir, "cart:4");
    fail(&cluster, &["restore", dir, "--until", "1 day ago"], &["no backup is so old"]);
    fail(&cluster, &["restore", dir, "--until", "2100-01-01 10:00 UTC"], &["yet to come"]);
}

#[test]
fn prefix_returns_after_a_flush_of_one_node() {
    check_prefix_returns_after_a_flush(Options::new(1, 1, 1, 1));
}

#[test]
fn prefix_returns_after_a_flush_of_three_nodes() {
    check_prefix_returns_after_a_flush(Options::new(3, 3, 2, 2).together());
}

#[test]
fn stop_after_an_unnoticed_break_stores_the_last_writes() {
    let (mut cluster, temp) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let dir = temp.path().to_str().unwrap();
    run_all(&mut cluster.client(1), "SET first write");
    let backup = Follower::start_at(cluster.address(1).port(), &["backup", dir], "300");
    assert!(cluster.terminate(1).success());
    cluster.restart(1);
    run_all(&mut cluster.client(1), "SET last write");
    backup.stop(STOPPED);
    await_stored(&cluster, dir, "last");
}

#[test]
fn changes_restore_every_type_and_the_catalog_or_name_their_damage() {
    let (redis, cluster) = (Redis::start(""), Cluster::start(1, 1, 1, 1));
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().to_str().unwrap();
    let backup = Follower::start(&cluster, &["backup", dir]);
    fill(&mut redis.client());
    succeed(&cluster, &["import", &redis.url()]);
    run_all(&mut cluster.client(1), "ACL SETUSER ann on");
    backup.stop(STOPPED);
    let copy = Cluster::start(1, 1, 1, 1);
    succeed(&copy, &["restore", dir]);
    assert_equal(&copy, &redis.url());
    assert!(copy.client(1).run("ACL USERS").unwrap().text().contains("ann"));
    let changes = &files_in(temp.path(), "changes")[0];
    let mut bytes = fs::read(changes).unwrap();
    bytes.pop();
    fs::write(changes, &bytes).unwrap();
    assert!(
        succeed(&copy, &["restore", dir, "--check", "--until", "now"]).contains("incomplete round")
    );
    bytes[30] ^= 1;
    fs::write(changes, &bytes).unwrap();
    fail(&copy, &["restore", dir, "--prefix", "", "--overwrite"], &["damaged", "whole up to"]);
    fail(&copy, &["restore", dir, "--check"], &["later rounds are lost"]);
}

#[test]
fn removed_file_and_restart_each_begin_a_new_base() {
    let (mut cluster, temp) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let dir = temp.path().to_str().unwrap();
    let backup = Follower::start(&cluster, &["backup", dir]);
    fs::remove_file(&files_in(temp.path(), "changes")[0]).unwrap();
    run_all(&mut cluster.client(1), "SET first 1");
    await_stored(&cluster, dir, "first");
    cluster.kill(1);
    cluster.restart(1);
    run_all(&mut cluster.client(1), "SET second 1");
    await_stored(&cluster, dir, "second");
    backup.stop(STOPPED);
    assert_eq!(files_in(temp.path(), "backup").len(), 3);
}

#[test]
fn last_moment_wins_over_a_base_that_began_later() {
    let (cluster, [temp, other]) =
        (Cluster::start(1, 1, 1, 1), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let dir = temp.path().to_str().unwrap();
    let backup = Follower::start(&cluster, &["backup", dir]);
    Follower::start(&cluster, &["backup", other.path().to_str().unwrap()]).stop(STOPPED);
    for extension in ["backup", "changes"] {
        let copy = temp.path().join("other").with_extension(extension);
        fs::copy(&files_in(other.path(), extension)[0], copy).unwrap();
    }
    run_all(&mut cluster.client(1), "SET last 1");
    backup.stop(STOPPED);
    let output = succeed(&cluster, &["restore", dir, "--check", "--prefix", ""]);
    assert!(output.contains("verified 1 key") && output.contains("overlap"), "{output}");
}

#[test]
fn last_moment_wins_over_a_base_from_a_clock_that_was_ahead() {
    let mut cluster = Cluster::with(Options::new(1, 1, 1, 1).on_machines());
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().to_str().unwrap();
    for (offset_s, key) in [(50, "early"), (0, "late")] {
        cluster.kill(1);
        cluster.machine(1).set_clock_offset_s(offset_s);
        cluster.restart(1);
        run_all(&mut cluster.client(1), &format!("SET {key} 1"));
        Follower::start(&cluster, &["backup", dir]).stop(STOPPED);
    }
    let output = succeed(&cluster, &["restore", dir, "--check", "--prefix", ""]);
    assert!(output.contains("verified 2 keys"), "{output}");
}

#[test]
fn backups_are_dated_by_the_clock_of_the_cluster_also_after_it_has_jumped() {
    const DAY_S: i64 = 24 * 3_600;
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).on_machines());
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().to_str().unwrap();
    let keys_at = |cluster: &Cluster, until: &str| {
        succeed(cluster, &["restore", dir, "--check", "--prefix", "", "--until", until])
    };
    cluster.machine(1).set_clock_offset_s(-9 * DAY_S);
    run_all(&mut cluster.client(1), "SET first 1");
    succeed(&cluster, &["backup", dir]);
    assert!(keys_at(&cluster, "8 days ago").contains("verified 1 key "));

    cluster.machine(1).set_clock_offset_s(-7 * DAY_S);
    let backup = Follower::start(&cluster, &["backup", dir]);
    cluster.machine(1).set_clock_offset_s(-2 * DAY_S);
    backup.await_output("clock has jumped ahead");
    run_all(&mut cluster.client(1), "SET second 1");
    await_stored(&cluster, dir, "second");
    cluster.machine(1).set_clock_offset_s(0);
    run_all(&mut cluster.client(1), "SET third 1");
    await_stored(&cluster, dir, "third");
    backup.stop(STOPPED);
    assert!(keys_at(&cluster, "1 day ago").contains("verified 2 keys"));
}

#[test]
fn cluster_that_has_begun_again_does_not_hide_the_backup_of_its_data() {
    let (mut cluster, temp) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let dir = temp.path().to_str().unwrap();
    run_all(&mut cluster.client(1), "SET precious 1");
    let backup = Follower::start(&cluster, &["backup", dir]);
    cluster.kill_and_wipe(1);
    cluster.restart(1);
    backup.await_output("beginning again");
    backup.stop(STOPPED);
    let changes = files_in(temp.path(), "changes");
    let first = changes[0].to_str().unwrap();
    fail(&cluster, &["restore", dir], &["begun again", first]);
    assert!(succeed(&cluster, &["restore", first]).contains("restored 1 key"));
    fs::write(first, "").unwrap();
    fail(&cluster, &["restore", dir, "--check"], &["missing or empty"]);
}

#[test]
fn restarted_node_remembers_a_follower_that_has_died_but_none_that_has_stopped() {
    let (mut cluster, temp) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    for stops in [false, true] {
        let backup = Follower::start(&cluster, &["backup", temp.path().to_str().unwrap()]);
        if stops {
            backup.stop(STOPPED);
        } else {
            drop(backup);
        }
        until("the time is on disk", TIMEOUT, || {
            fs::metadata(cluster.data_dir(1).join("last-backup-round"))
                .map_err(|why| why.to_string())
        });
        cluster.kill(1);
        cluster.restart(1);
        assert_eq!(
            succeed(&cluster, &["status"]).contains("continuous backup: last round"),
            !stops
        );
    }
}

#[test]
fn new_feed_of_a_tool_replaces_the_one_of_its_lost_connection() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let follow = |run: u32| {
        let mut client = cluster.client(1);
        let reply = client.run(&format!("KV.BACKUP FOLLOW BACKUP {run}")).unwrap();
        (reply.error_code().map(str::to_owned), client)
    };
    let feeds = [1, 1, 1, 1, 1, 2, 3, 4, 5].map(follow);
    assert!(feeds[..8].iter().all(|(code, _)| code.is_none()));
    assert_eq!(feeds[8].0.as_deref(), Some("TRYAGAIN"));
}

#[test]
fn changes_of_a_base_that_was_not_completed_are_no_damage_and_are_removed() {
    let (cluster, temp) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let dir = temp.path().to_str().unwrap();
    Follower::start(&cluster, &["backup", dir]).stop(STOPPED);
    let leftover = temp.path().join("kvorum-20260101T000000Z-base.changes");
    fs::write(&leftover, &fs::read(&files_in(temp.path(), "changes")[0]).unwrap()[..28]).unwrap();
    succeed(&cluster, &["restore", dir, "--check"]);
    Follower::start(&cluster, &["backup", dir]).stop(STOPPED);
    assert!(!leftover.exists());
}

#[test]
fn restore_of_a_single_backup_names_the_rounds_that_it_passes_over() {
    let (cluster, temp) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let dir = temp.path().to_str().unwrap();
    Follower::start(&cluster, &["backup", dir]).stop(STOPPED);
    succeed(&cluster, &["backup", dir]);
    let (output, changes) =
        (succeed(&cluster, &["restore", dir]), files_in(temp.path(), "changes"));
    assert!(output.contains(changes[0].to_str().unwrap()), "{output}");
}
