//! A full disk and a read-only directory: clear errors, no data loss, and automatic recovery.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::time::Duration;

use crate::support::admin::{await_status, launch_joiner};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;
use crate::support::poll::until;
use crate::support::volume::Volume;

/// Longest time until a node notices that it can write again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

const VALUE_SIZE: usize = 4 << 10;

fn key(i: usize) -> String {
    format!("key:{i}")
}

fn set(i: usize) -> Vec<Vec<u8>> {
    vec![b"SET".to_vec(), key(i).into_bytes(), noise(i as u64, VALUE_SIZE)]
}

/// Writes new keys from `next` on until writes are consistently rejected, and returns the
/// acknowledged ones. Every rejection must give the reason `why`.
fn fill_until_rejected(
    client: &mut Client,
    next: &mut usize,
    mebibytes: usize,
    why: &str,
) -> Vec<usize> {
    let mut acknowledged = Vec::new();
    let mut rejected = 0;
    let end = *next + (mebibytes << 20) / VALUE_SIZE;
    while rejected < 64 {
        assert!(*next < end, "{mebibytes} MiB were written, and nothing was refused");
        let batch: Vec<usize> = (*next..*next + 16).collect();
        *next += batch.len();
        let replies = client.pipeline(batch.iter().map(|&i| set(i))).expect("answers");
        for (i, reply) in batch.into_iter().zip(replies) {
            if reply == Value::ok() {
                acknowledged.push(i);
                continue;
            }
            let text = format!("MISCONF Errors writing to the AOF file: {why}");
            assert_eq!(reply, Value::Error(text), "{}", key(i));
            rejected += 1;
        }
    }
    acknowledged
}

/// Asserts that, of the keys below `next`, exactly the listed ones exist, with their values.
fn check(client: &mut Client, present: &[usize], next: usize) {
    let gets = present.iter().map(|&i| vec!["GET".to_owned(), key(i)]);
    for (&i, reply) in present.iter().zip(client.pipeline(gets).expect("answers")) {
        assert!(reply == Value::bulk(noise(i as u64, VALUE_SIZE)), "{}: {reply:?}", key(i));
    }
    let absent: Vec<usize> = (0..next).filter(|i| present.binary_search(i).is_err()).collect();
    let gets = absent.iter().map(|&i| vec!["GET".to_owned(), key(i)]);
    for (&i, reply) in absent.iter().zip(client.pipeline(gets).expect("answers")) {
        assert!(reply.is_nil(), "{} was refused, and holds {reply:?}", key(i));
    }
}

/// Asserts that writes are rejected and that reads succeed. A disk that `is_full` still takes those
/// that add no data.
fn assert_read_only(client: &mut Client, present: usize, is_full: bool) {
    let present = key(present);
    let adding = [
        vec!["SET", &present, "x"],
        vec!["SET", "fresh", "x"],
        vec!["INCR", "counter"],
        vec!["MSET", "{t}one", "1", "{t}two", "2"],
    ];
    let removing = [vec!["DEL", &present], vec!["EXPIRE", &present, "1"], vec!["FLUSHALL"]];
    for args in adding.into_iter().chain(removing.into_iter().filter(|_| !is_full)) {
        let reply = client.call(&args).expect("an answer");
        assert_eq!(reply.error_code(), Some("MISCONF"), "{args:?}: {reply:?}");
    }
    let exists = client.call(&["EXISTS", &present]).expect("an answer");
    assert_eq!(exists, Value::Integer(1));
    for fresh in ["fresh", "counter", "{t}one"] {
        assert!(client.call(&["GET", fresh]).expect("an answer").is_nil(), "{fresh}");
    }
    assert_eq!(client.info("persistence", "aof_last_write_status").expect("INFO"), "err");
}

/// Waits until a write succeeds again, without operator action.
fn await_writable(client: &mut Client, next: &mut usize) -> usize {
    let i = *next;
    *next += 1;
    until("writes go through again", RECOVERY_TIMEOUT, || {
        match client.call(&set(i)).expect("an answer") {
            reply if reply == Value::ok() => Ok(i),
            reply => Err(format!("{reply:?}")),
        }
    })
}

#[test]
#[cfg_attr(feature = "portable", ignore = "without reserved space, a full disk closes connections")]
fn full_disk_rejects_writes_and_loses_nothing() {
    let volume = Volume::mount(40);
    volume.add_ballast("ballast", 12);
    volume.add_ballast("reserve", 8);
    let options = Options::new(1, 1, 1, 1).data_root(&volume.path());
    let mut cluster = Cluster::with(options.args("--threads 2 --segment-size 1mb"));
    let mut client = cluster.client(1);
    let mut next = 0;
    let why = "No space left on device";
    let mut present = fill_until_rejected(&mut client, &mut next, 40, why);
    println!("{} values were written until the disk was full", present.len());
    assert!(present.len() > 1_000, "only {} values fit", present.len());
    assert_read_only(&mut client, present[0], true);
    let delete = ["DEL".to_owned(), key(present.remove(0))];
    until("a delete is taken", RECOVERY_TIMEOUT, || {
        match client.call(&delete).expect("an answer") {
            Value::Integer(1) => Ok(()),
            reply => Err(format!("{reply:?}")),
        }
    });
    check(&mut client, &present, next);

    volume.drop_ballast("ballast");
    present.push(await_writable(&mut client, &mut next));
    assert_eq!(client.info("persistence", "aof_last_write_status").expect("INFO"), "ok");
    present.extend(fill_until_rejected(&mut client, &mut next, 40, why));
    check(&mut client, &present, next);

    // The node starts even on a full disk, and serves its data.
    cluster.kill(1);
    cluster.restart(1);
    let mut client = cluster.client(1);
    check(&mut client, &present, next);
    volume.drop_ballast("reserve");
    present.push(await_writable(&mut client, &mut next));
    assert!(cluster.terminate(1).success());
    cluster.restart(1);
    check(&mut cluster.client(1), &present, next);
}

/// The directories of a node's WAL lanes.
fn lanes(cluster: &Cluster) -> Vec<PathBuf> {
    let lanes = fs::read_dir(cluster.data_dir(1).join("log")).expect("the node's log");
    let lanes = lanes.map(|entry| entry.expect("an entry").path());
    lanes.filter(|path| path.is_dir()).collect()
}

fn set_mode(dirs: &[PathBuf], mode: u32) {
    for dir in dirs {
        fs::set_permissions(dir, Permissions::from_mode(mode)).expect("our own directory");
    }
}

#[test]
fn read_only_directory_rejects_writes_and_loses_nothing() {
    let options = Options::new(1, 1, 1, 1).bound_by_permissions();
    let mut cluster = Cluster::with(options.args("--threads 2 --segment-size 1mb"));
    let mut client = cluster.client(1);
    let mut next = 0;
    let mut present = vec![await_writable(&mut client, &mut next)];
    let lanes = lanes(&cluster);
    assert!(!lanes.is_empty());
    set_mode(&lanes, 0o555);
    present.extend(fill_until_rejected(&mut client, &mut next, 40, "Permission denied"));
    assert_read_only(&mut client, present[0], false);
    check(&mut client, &present, next);

    // It cannot start a new incarnation there either, and the error names the directory.
    cluster.kill(1);
    let (status, output) = cluster.launch_expecting_exit(1);
    assert!(!status.success(), "{status}");
    let dir = cluster.data_dir(1).display().to_string();
    assert!(output.contains(&dir) && output.contains("Permission denied"), "{output}");

    set_mode(&lanes, 0o755);
    cluster.restart(1);
    let mut client = cluster.client(1);
    check(&mut client, &present, next);
    set_mode(&lanes, 0o555);
    present.extend(fill_until_rejected(&mut client, &mut next, 40, "Permission denied"));
    set_mode(&lanes, 0o755);
    present.push(await_writable(&mut client, &mut next));
    cluster.kill(1);
    cluster.restart(1);
    check(&mut cluster.client(1), &present, next);
}

/// Overwrites the first `keys` keys with values seeded from `first` on.
fn overwrite(client: &mut Client, keys: usize, first: usize) {
    let mut left: Vec<usize> = (0..keys).collect();
    until("all is written", RECOVERY_TIMEOUT, || {
        let value = |i: usize| noise((first + i) as u64, VALUE_SIZE);
        let sets = left.iter().map(|&i| vec![b"SET".to_vec(), key(i).into_bytes(), value(i)]);
        let replies = client.pipeline(sets).expect("answers");
        // The coordinator of some keys may have just stopped.
        let rejected = |(&i, reply): (&usize, &Value)| (*reply != Value::ok()).then_some(i);
        left = left.iter().zip(&replies).filter_map(rejected).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{} are not", left.len())) }
    });
}

/// Counts how many of the first `keys` keys lack the values seeded from `first` on.
fn count_stale(client: &mut Client, keys: usize, first: usize) -> io::Result<usize> {
    let gets = (0..keys).map(|i| vec!["GET".to_owned(), key(i)]);
    let replies = client.pipeline(gets)?;
    let is_old =
        |(i, reply): &(usize, Value)| *reply != Value::bulk(noise((first + i) as u64, VALUE_SIZE));
    Ok(replies.into_iter().enumerate().filter(is_old).count())
}

/// A node that cannot persist writes lets the other nodes serve. Once it can write again, it
/// becomes quorum-eligible only after catching up.
#[test]
fn node_that_cannot_write_serves_no_stale_value() {
    const KEYS: usize = 600;
    let options = Options::new(3, 3, 1, 2).bound_by_permissions();
    let cluster = Cluster::with(options.args("--threads 2 --segment-size 1mb"));
    let lanes = lanes(&cluster);
    set_mode(&lanes, 0o555);
    let (mut failing, mut healthy) = (cluster.client(1), cluster.client(2));
    let mut first = 0;
    until("node 1 can write no more", RECOVERY_TIMEOUT, || {
        first += KEYS;
        overwrite(&mut healthy, KEYS, first);
        match failing.info("persistence", "aof_last_write_status").expect("INFO").as_str() {
            "err" => Ok(()),
            status => Err(status.to_owned()),
        }
    });
    first += KEYS;
    overwrite(&mut healthy, KEYS, first);
    until("node 1 answers nothing old", RECOVERY_TIMEOUT, || {
        // A client that reads data which is not in the WAL is disconnected.
        let old = count_stale(&mut failing, KEYS, first).map_err(|why| {
            failing = cluster.client(1);
            why.to_string()
        })?;
        if old == 0 { Ok(()) } else { Err(format!("{old} values are old")) }
    });
    set_mode(&lanes, 0o755);
    let readonly = || {
        let mut own = cluster.client(1);
        assert_eq!(own.run("READONLY").expect("an answer"), Value::ok());
        own
    };
    let mut own = readonly();
    until("node 1 has what it missed", RECOVERY_TIMEOUT, || {
        assert_eq!(
            count_stale(&mut failing, KEYS, first).expect("answers"),
            0,
            "it serves before it has caught up"
        );
        let old = count_stale(&mut own, KEYS, first).map_err(|why| {
            own = readonly();
            why.to_string()
        })?;
        if old == 0 { Ok(()) } else { Err(format!("{old} values are old")) }
    });
}

#[test]
fn joiner_with_full_disk_is_reported_and_migration_resumes_with_space() {
    const KEYS: usize = 2_000;
    let volume = Volume::mount(64);
    volume.add_ballast("ballast", 60);
    let options = Options::new(1, 2, 1, 1).joiners(1);
    let cluster = &mut Cluster::with(options.args("--vnodes 16 --threads 2 --segment-size 1mb"));
    let replies = cluster.client(1).pipeline((0..KEYS).map(set)).expect("answers");
    assert!(replies.iter().all(|reply| *reply == Value::ok()));
    symlink(volume.path(), cluster.data_dir(2)).expect("a link to the small disk");
    launch_joiner(cluster, 1);
    await_status(cluster, 1, |line| line.starts_with("n2 cannot write to its disk"));
    // n1 is still the only voter, so an operator could abort the change.
    await_status(cluster, 1, |line| line == "voters n1");

    volume.drop_ballast("ballast");
    await_status(cluster, 1, |line| line == "change none");
    cluster.await_all();
    check(&mut cluster.client(2), &(0..KEYS).collect::<Vec<_>>(), KEYS);
}
