//! What was deleted is forgotten by everybody, and comes back with nobody: not with a node that slept
//! through it, nor with an old copy of its folder, nor with an empty one.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::pairs;
use crate::support::poll::until;

use super::told::{HEALED_WITHIN, assert_held, await_equal, await_up, count, fill, seen, write};

const KEYS: usize = 400;

/// Deletes all keys of `name`, and waits until each of `nodes` has forgotten them.
fn forget(cluster: &Cluster, name: &str, nodes: &[usize]) {
    let before: Vec<u64> = nodes.iter().map(|&node| forgotten(cluster, node)).collect();
    let mut client = cluster.client(1);
    (0..KEYS).for_each(|i| write(&mut client, &["DEL", &format!("{name}:{i}")]));
    for (&node, before) in nodes.iter().zip(before) {
        await_forgotten(cluster, node, before + KEYS as u64);
    }
}

fn forgotten(cluster: &Cluster, node: usize) -> u64 {
    count(cluster, &[node], "removals_forgotten")
}

fn await_forgotten(cluster: &Cluster, node: usize, least: u64) {
    until("what was deleted is forgotten", HEALED_WITHIN, || match forgotten(cluster, node) {
        forgotten if forgotten >= least => Ok(()),
        forgotten => Err(format!("n{node} has forgotten {forgotten} of {least}")),
    });
}

fn assert_gone(cluster: &Cluster, name: &str) {
    for node in 1..=3 {
        let mut client = cluster.client(node);
        assert_eq!(client.say("READONLY").expect("an answer"), Value::ok());
        for i in 0..KEYS {
            let reply = client.call(&["GET", &format!("{name}:{i}")]).expect("an answer");
            assert!(reply.is_nothing(), "n{node} has {name}:{i} again: {reply:?}");
        }
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder of ours");
    for entry in fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        let to = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).expect("a copy");
        }
    }
}

#[test]
fn what_is_deleted_takes_no_memory_once_all_know_it() {
    let cluster = Cluster::start(3, 3, 1, 2);
    let memory = |node| count(&cluster, &[node], "used_memory_dataset");
    let empty: Vec<u64> = (1..=3).map(memory).collect();
    fill(&mut cluster.client(1), "short", KEYS);
    forget(&cluster, "short", &[1, 2, 3]);
    assert_eq!((1..=3).map(memory).collect::<Vec<_>>(), empty);
}

/// By then the vnodes may be full and the nodes busy, and ended keys would wait for a long time.
#[test]
fn a_new_cluster_does_not_compare_everything_again_for_its_first_floor() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--exchange-interval 0"));
    cluster.await_settled();
    let before = count(&cluster, &[1, 2, 3], "exchanges");
    fill(&mut cluster.client(1), "short", KEYS);
    forget(&cluster, "short", &[1, 2, 3]);
    let more = count(&cluster, &[1, 2, 3], "exchanges") - before;
    assert!(more < 256, "{more} comparisons");
}

fn wipe(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    fs::remove_dir_all(cluster.data_dir(node)).expect("a folder of ours");
}

/// A cluster whose members have forgotten deletes, what they hold, and a copy of n3's folder from before.
fn with_old_copy(w: usize) -> (Cluster, Vec<(String, String)>, PathBuf) {
    let mut cluster = Cluster::start(3, 3, 1, w);
    let kept = fill(&mut cluster.client(1), "kept", KEYS);
    fill(&mut cluster.client(1), "gone", KEYS);
    await_equal(&cluster);
    cluster.kill(3);
    let aside = cluster.data_dir(3).with_extension("old");
    copy(&cluster.data_dir(3), &aside);
    cluster.restart(3);
    await_up(&cluster, &[1, 2], 3);
    forget(&cluster, "gone", &[1, 2, 3]);
    (cluster, kept, aside)
}

#[test]
fn an_old_copy_of_a_folder_brings_nothing_back() {
    let (mut cluster, kept, aside) = with_old_copy(2);
    wipe(&mut cluster, 3);
    fs::rename(aside, cluster.data_dir(3)).expect("a folder of ours");
    cluster.restart(3);
    await_up(&cluster, &[1, 2], 3);
    await_equal(&cluster);
    assert_gone(&cluster, "gone");
    assert_held(&cluster, 3, &kept);
}

/// Who had forgotten the deletes loses its disk, one after the other. Each tells the next up to where all is known.
#[test]
fn nor_does_it_when_the_others_have_lost_their_disks_before() {
    let (mut cluster, kept, aside) = with_old_copy(3);
    wipe(&mut cluster, 3);
    fs::rename(aside, cluster.data_dir(3)).expect("a folder of ours");
    wipe(&mut cluster, 1);
    until("n2 misses n1", HEALED_WITHIN, || match seen(&cluster, 2, 1)?.0 {
        state if state == "up" => Err(state),
        _ => Ok(()),
    });
    cluster.restart(1);
    await_up(&cluster, &[2], 1);
    wipe(&mut cluster, 2);
    cluster.restart(3);
    cluster.restart(2);
    await_up(&cluster, &[1, 3], 2);
    await_up(&cluster, &[1, 2], 3);
    await_equal(&cluster);
    assert_gone(&cluster, "gone");
    assert_held(&cluster, 3, &kept);
}

#[test]
fn who_is_away_keeps_the_others_from_forgetting_until_it_is_back() {
    let mut cluster = Cluster::start(3, 3, 1, 2);
    let kept = fill(&mut cluster.client(1), "kept", KEYS);
    fill(&mut cluster.client(1), "gone", KEYS);
    await_equal(&cluster);
    cluster.kill(3);
    let before = forgotten(&cluster, 1);
    let mut client = cluster.client(1);
    (0..KEYS).for_each(|i| write(&mut client, &["DEL", &format!("gone:{i}")]));
    until("it says for whom it remembers", HEALED_WITHIN, || {
        let told = client.info("quorum", "deletes_remembered_for").expect("INFO");
        if told == "n3" { Ok(()) } else { Err(told) }
    });
    assert!(cluster.tool(1, &["status"]).1.contains("deleted keys until n3 knows of them"));
    let told = pairs(&client.say("KV.DIVERGENCE").expect("an answer"));
    assert_eq!(told["deletes-remembered-for"], Value::Array(vec![Value::bulk("n3")]));
    assert_eq!(forgotten(&cluster, 1), before);
    cluster.restart(3);
    await_up(&cluster, &[1, 2], 3);
    (1..=3).for_each(|node| {
        let least = if node == 3 { 0 } else { before };
        await_forgotten(&cluster, node, least + KEYS as u64);
    });
    assert_gone(&cluster, "gone");
    assert_held(&cluster, 3, &kept);
}

/// One mark for each vnode says it, also to who comes back when nobody has the stream any more.
#[test]
fn what_was_flushed_is_gone_with_who_was_away() {
    const MANY: usize = 4 * 256;
    let mut cluster = Cluster::start(3, 3, 1, 2);
    fill(&mut cluster.client(1), "gone", MANY);
    await_equal(&cluster);
    cluster.kill(3);
    let mut client = cluster.client(1);
    write(&mut client, &["FLUSHALL"]);
    assert_eq!(client.say("DBSIZE").expect("an answer"), Value::Integer(0));
    let kept = fill(&mut client, "kept", KEYS);
    until("it says for whom it remembers", HEALED_WITHIN, || {
        let told = client.info("quorum", "deletes_remembered_for").expect("INFO");
        if told == "n3" { Ok(()) } else { Err(told) }
    });
    let remembered = count(&cluster, &[1], "deletes_remembered");
    assert!(remembered <= 256, "{remembered} are remembered");
    for node in [1, 2] {
        cluster.kill(node);
        cluster.restart(node);
    }
    cluster.restart(3);
    await_up(&cluster, &[1, 2], 3);
    await_equal(&cluster);
    assert_gone(&cluster, "gone");
    (1..=3).for_each(|node| assert_held(&cluster, node, &kept));
    await_forgotten(&cluster, 3, 1);
}
