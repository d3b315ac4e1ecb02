//! Backups with a slow reader, a restart, a signal or an unfinished restore.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::{fail, run_all, succeed};
use crate::harness::linear::backup::read_strings;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::hosts::program;
use crate::support::poll::until;
use crate::support::volume::Volume;

const WITHIN: Duration = Duration::from_secs(60);
const VALUE_SIZE: usize = 100_000;

/// Writes `count` values that cannot be compressed. Each begins with `round`.
fn write_values(client: &mut Client, count: usize, round: u8) {
    write_range(client, 0..count, round);
}

fn write_range(client: &mut Client, keys: Range<usize>, round: u8) {
    let mut value = noise(1, VALUE_SIZE);
    value[0] = round;
    for key in keys {
        // LZ4 looks back 64 KiB, which is less than a value.
        let reply = client.call(&[&b"SET"[..], format!("{key:04}").as_bytes(), &value]).unwrap();
        assert_eq!(reply, Value::ok(), "key {key} of round {round}");
    }
}

/// Reads the rest of a backup of those values, and returns the round of each.
fn read_rounds(backup: &mut Client) -> Option<Vec<u8>> {
    Some(read_strings(backup).unwrap()?.values().map(|value| value[0]).collect())
}

fn start_backup(cluster: &Cluster) -> Client {
    let mut backup = Client::connect_within(cluster.address(1), WITHIN).unwrap();
    assert_eq!(backup.run("KV.BACKUP START").unwrap().error_code(), None);
    backup
}

#[test]
fn stalled_backup_keeps_no_old_segments_on_a_small_disk() {
    let volume = Volume::mount(80);
    let options = Options::new(1, 1, 1, 1).args("--maxmemory 4mb --maxdisk 60mb --vnodes 4");
    let cluster = Cluster::with(options.data_root(&volume.path()));
    let mut client = cluster.client(1);
    write_values(&mut client, 100, 0);
    let mut backup = start_backup(&cluster);
    // Each round leaves one more old value in a new segment.
    (1..20).for_each(|round| write_values(&mut client, 5 * usize::from(round), round));
    assert_eq!(read_rounds(&mut backup), Some(vec![0; 100]));
}

#[test]
fn old_values_beyond_memory_wait_on_disk_until_the_node_needs_that_space() {
    let cluster = Cluster::with(Options::new(1, 1, 1, 1).args("--maxmemory 200mb"));
    let mut client = cluster.client(1);
    // Reading the backup would empty its backlog, so the node's open files are watched instead.
    let files = format!("/proc/{}/fd", client.info("server", "process_id").unwrap());
    let await_spooled = |is_expected: bool, between_polls: &mut dyn FnMut()| {
        until("the backlog is on disk, or has left it", WITHIN, || {
            between_polls();
            let links = fs::read_dir(&files).unwrap().flatten().map(|it| fs::read_link(it.path()));
            let is_spooled = links.flatten().any(|it| it.to_string_lossy().contains("/backup-"));
            (is_spooled == is_expected).then_some(()).ok_or(format!("on disk: {is_spooled}"))
        })
    };
    // A few keys at a time, since a burst that outruns the encoder ends the backup.
    let overwrite_until_spooled = |client: &mut Client, round| {
        let mut firsts = (0..800).step_by(5);
        await_spooled(true, &mut || {
            firsts.next().into_iter().for_each(|at| write_range(client, at..at + 5, round));
        });
    };
    write_values(&mut client, 800, 0);
    let mut backup = start_backup(&cluster);
    overwrite_until_spooled(&mut client, 1);
    assert_eq!(read_rounds(&mut backup), Some(vec![0; 800]));
    await_spooled(false, &mut || {});

    let mut backup = start_backup(&cluster);
    overwrite_until_spooled(&mut client, 2);
    run_all(&mut client, "CONFIG SET maxdisk 1mb");
    await_spooled(false, &mut || {});
    until("the backup is given up", WITHIN, || match backup.run("KV.BACKUP NEXT").unwrap() {
        Value::Error(why) if why.contains("no room for the old values") => Ok(()),
        other => Err(format!("{:?}", other.error_code())),
    });
}

/// Starts a backup into `dir`, and stops its process once it has written something.
fn suspended_backup(cluster: &Cluster, node: usize, dir: &Path) -> Child {
    let mut command = program();
    command.arg("backup").arg(dir).args(["-p", &cluster.address(node).port().to_string()]);
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    let has_begun = || {
        let mut files = fs::read_dir(dir).unwrap().flatten();
        files.any(|file| file.metadata().is_ok_and(|it| it.len() > 0))
    };
    let deadline = std::time::Instant::now() + WITHIN;
    // Without a pause, since the whole backup takes less than a second.
    while !has_begun() {
        assert!(std::time::Instant::now() < deadline, "the backup does not begin");
    }
    signal(&child, Signal::STOP);
    child
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

fn names_in(dir: &Path) -> Vec<String> {
    fs::read_dir(dir).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn backup_begins_again_after_a_restart_and_leaves_nothing_after_a_signal() {
    let mut cluster = Cluster::with(Options::new(2, 2, 1, 2).together().args("--vnodes 4"));
    write_values(&mut cluster.client(1), 400, 0);
    // The source restarts, and then the node of the tool.
    for restarted in [1, 2] {
        let dir = tempfile::tempdir().unwrap();
        let backup = suspended_backup(&cluster, 2, dir.path());
        cluster.kill(restarted);
        cluster.restart(restarted);
        signal(&backup, Signal::CONT);
        let output = backup.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && said.contains("beginning again"), "{said}");
        assert!(said.contains("backed up 400 keys"), "{said}");
        let file = dir.path().join(&names_in(dir.path())[0]);
        let checked = succeed(&cluster, &["restore", file.to_str().unwrap(), "--check"]);
        assert!(checked.contains("verified 400 keys"), "{checked}");
    }

    let dir = tempfile::tempdir().unwrap();
    for (stop, code, left) in [(Signal::TERM, Some(143), 0), (Signal::KILL, None, 1)] {
        let mut backup = suspended_backup(&cluster, 2, dir.path());
        cluster.freeze(2);
        signal(&backup, stop);
        signal(&backup, Signal::CONT);
        assert_eq!((backup.wait().unwrap().code(), names_in(dir.path()).len()), (code, left));
        cluster.resume(2);
    }
    succeed(&cluster, &["backup", dir.path().to_str().unwrap()]);
    assert!(matches!(&names_in(dir.path())[..], [name] if name.ends_with(".backup")));
}

#[test]
fn tools_stop_on_a_signal_as_process_1() {
    let cluster = Cluster::start(1, 1, 1, 1);
    let port = cluster.address(1).port().to_string();
    for (words, stop, code) in [
        ("status --watch", Signal::TERM, 143),
        ("restore -", Signal::INT, 130),
        ("import -", Signal::TERM, 143),
    ] {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--pid", "--kill-child"]);
        command.arg(program().get_program()).args(words.split(' ')).args(["--port", &port]);
        let mut parent = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let children = format!("/proc/{0}/task/{0}/children", parent.id());
        // Process 1 ignores a signal that comes before its handler.
        let status = until("the tool ends; this needs user and PID namespaces", WITHIN, || {
            let child = fs::read_to_string(&children).unwrap_or_default().trim().parse().ok();
            child.and_then(Pid::from_raw).into_iter().for_each(|it| _ = kill_process(it, stop));
            parent.try_wait().unwrap().ok_or_else(|| format!("{words} runs"))
        });
        assert_eq!(status.code(), Some(code), "{words}");
    }
}

#[test]
fn unfinished_restore_fails_the_backup_even_of_a_user_who_cannot_read_hashes() {
    let (cluster, dir) = (Cluster::start(3, 1, 1, 1), tempfile::tempdir().unwrap());
    let (mut client, path) = (cluster.client(1), dir.path().to_str().unwrap());
    client.call(&["HSET", "kvorum:restore:unfinished", "1", "kvorum restore a.backup"]).unwrap();
    run_all(&mut client, "ACL SETUSER default -@hash");
    fail(&cluster, &["backup", path], &["`kvorum restore a.backup`", "No backup was made"]);
    assert_eq!(names_in(dir.path()), [""; 0]);
    let output = succeed(&cluster, &["backup", path, "--allow-stale"]);
    assert!(output.contains("warning: a restore is running or has broken off"), "{output}");
    run_all(&mut client, "DEL kvorum:restore:unfinished");
    assert!(!succeed(&cluster, &["backup", path]).contains("warning"));
    run_all(&mut client, "ACL SETUSER default +@hash\nHSET kvorum:import owner 1");
    for words in [&["backup", path][..], &["status"]] {
        assert!(succeed(&cluster, words).contains("import has not cut over"), "{words:?}");
    }
}
