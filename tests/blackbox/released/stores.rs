//! Opens data directories of released versions with the current build.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use tempfile::TempDir;

use super::release;
use crate::support::admin::{WITHIN, await_change, check_keys, commit, delete_keys, launch_joiner};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use crate::support::transcript::{NodeChoice, Transcript};

/// The current build running on a copy of a release's data, and the replies that the release gave.
struct ReleaseFixture {
    cluster: Cluster,
    transcript: Transcript,
    _copy: TempDir,
}

fn open(
    version: &str,
    dir: &str,
    nodes: usize,
    joiners: usize,
    transcript: &str,
) -> ReleaseFixture {
    let release = release(version);
    let copy = TempDir::with_prefix("kvorum-").expect("a directory");
    copy_all(&release.join(dir), copy.path());
    let options = match dir {
        "regions" => Options::new(nodes, 1, 1, 1).regions("eu us ap"),
        _ => Options::new(nodes, nodes.min(3), 1, nodes.min(2)),
    };
    let options = options.data_root(copy.path()).joiners(joiners);
    // Each store is opened with the layout that was the default of its version.
    let options = if version == "056c764" { options } else { options.together() };
    let options = options.secret("the secret of stored data");
    // Fewer vnodes mean fewer shards, each of which has a directory.
    let vnodes = if ["056c764", "32b84df", "7fadfef4"].contains(&version) { 256 } else { 16 };
    let options = options.args(&format!("--cluster compat --vnodes {vnodes} --segment-size 1mb"));
    let cluster = Cluster::with(options);
    let transcript = Transcript::read(&release.join(transcript));
    ReleaseFixture { cluster, transcript, _copy: copy }
}

/// Opens a copy of a release's data twice. Each time, every node must reply as the version that
/// wrote it did.
fn answers_as_before(version: &str, dir: &str, nodes: usize, transcript: &str) {
    let ReleaseFixture { mut cluster, transcript, _copy } =
        open(version, dir, nodes, 0, transcript);
    let addresses: Vec<SocketAddr> = (1..=nodes).map(|node| cluster.address(node)).collect();
    for start in 1..=2 {
        for node in 0..nodes {
            await_leaders(&cluster, node + 1);
            if let Err(difference) = transcript.replay(&addresses, NodeChoice::Fixed(node)) {
                panic!("{version}/{dir}, start {start}, node {}:\n{difference}", node + 1);
            }
        }
        (1..=nodes).for_each(|node| assert!(cluster.terminate(node).success()));
        (1..=nodes).for_each(|node| cluster.launch(node));
        cluster.await_all();
        cluster.await_settled();
    }
}

/// A node is ready before its `linear` keyspaces have elected leaders. DBSIZE needs all of them.
fn await_leaders(cluster: &Cluster, node: usize) {
    until("every group has a leader", WITHIN, || {
        let reply = cluster.client(node).run("DBSIZE").expect("an answer");
        reply.error_code().map_or(Ok(()), |_| Err(format!("n{node}: {reply:?}")))
    });
}

fn copy_all(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("the release's directory") {
        let path = entry.expect("an entry").path();
        let copy = to.join(path.file_name().expect("a name"));
        match path.is_dir() {
            true => copy_all(&path, &copy),
            false => drop(fs::copy(&path, &copy).expect("a copy")),
        }
    }
}

#[test]
fn stopped_node_of_056c764_answers_as_before() {
    answers_as_before("056c764", "one", 1, "alone.txt");
}

#[test]
fn killed_node_of_056c764_answers_as_before() {
    answers_as_before("056c764", "killed", 1, "alone.txt");
}

#[test]
fn cluster_of_056c764_answers_as_before() {
    answers_as_before("056c764", "three", 3, "three.txt");
}

#[test]
fn cluster_of_056c764_answers_as_before_after_members_change() {
    answers_after_members_change("056c764");
}

#[test]
fn stopped_node_of_32b84df_answers_as_before() {
    answers_as_before("32b84df", "one", 1, "alone.txt");
}

#[test]
fn killed_node_of_32b84df_answers_as_before() {
    answers_as_before("32b84df", "killed", 1, "alone.txt");
}

#[test]
fn cluster_of_32b84df_answers_as_before() {
    answers_as_before("32b84df", "three", 3, "three.txt");
}

#[test]
fn grown_cluster_of_32b84df_answers_as_before() {
    answers_as_before("32b84df", "grown", 4, "three.txt");
}

#[test]
fn cluster_of_32b84df_answers_as_before_after_members_change() {
    answers_after_members_change("32b84df");
}

#[test]
fn stopped_node_of_7fadfef4_answers_as_before() {
    answers_as_before("7fadfef4", "one", 1, "alone.txt");
}

#[test]
fn killed_node_of_7fadfef4_answers_as_before() {
    answers_as_before("7fadfef4", "killed", 1, "alone.txt");
}

#[test]
fn cluster_of_7fadfef4_answers_as_before() {
    answers_as_before("7fadfef4", "three", 3, "three.txt");
}

#[test]
fn grown_cluster_of_7fadfef4_answers_as_before() {
    answers_as_before("7fadfef4", "grown", 4, "three.txt");
}

#[test]
fn cluster_of_7fadfef4_answers_as_before_after_members_change() {
    answers_after_members_change("7fadfef4");
}

#[test]
fn stopped_node_of_5e1c5cde_answers_as_before() {
    answers_as_before("5e1c5cde", "one", 1, "three.txt");
}

#[test]
fn killed_node_of_5e1c5cde_answers_as_before() {
    answers_as_before("5e1c5cde", "killed", 1, "three.txt");
}

#[test]
fn cluster_of_5e1c5cde_answers_as_before() {
    answers_as_before("5e1c5cde", "three", 3, "three.txt");
}

#[test]
fn grown_cluster_of_5e1c5cde_answers_as_before() {
    answers_as_before("5e1c5cde", "grown", 4, "three.txt");
}

#[test]
fn regional_cluster_of_5e1c5cde_answers_as_before() {
    answers_as_before("5e1c5cde", "regions", 3, "regions.txt");
}

#[test]
fn cluster_of_5e1c5cde_answers_as_before_after_members_change() {
    answers_after_members_change("5e1c5cde");
}

#[test]
fn restored_backup_of_5e1c5cde_answers_as_before() {
    answers_after_restore("5e1c5cde");
}

#[test]
fn stopped_node_of_485c031b_answers_as_before() {
    answers_as_before("485c031b", "one", 1, "three.txt");
}

#[test]
fn killed_node_of_485c031b_answers_as_before() {
    answers_as_before("485c031b", "killed", 1, "three.txt");
}

#[test]
fn cluster_of_485c031b_answers_as_before() {
    answers_as_before("485c031b", "three", 3, "three.txt");
}

#[test]
fn grown_cluster_of_485c031b_answers_as_before() {
    answers_as_before("485c031b", "grown", 4, "three.txt");
}

#[test]
fn regional_cluster_of_485c031b_answers_as_before() {
    answers_as_before("485c031b", "regions", 3, "regions.txt");
}

#[test]
fn cluster_of_485c031b_answers_as_before_after_members_change() {
    answers_after_members_change("485c031b");
}

#[test]
fn restored_backup_of_485c031b_answers_as_before() {
    answers_after_restore("485c031b");
}

fn answers_after_restore(version: &str) {
    let release = release(version);
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args("--vnodes 16"));
    let backup = release.join("three.backup");
    let (status, output) = cluster.tool(1, &["restore", backup.to_str().expect("a path")]);
    assert!(status.success(), "{output}");
    let transcript = Transcript::read(&release.join("three.txt"));
    if let Err(difference) = transcript.replay(&[cluster.address(1)], NodeChoice::Fixed(0)) {
        panic!("{difference}");
    }
}

/// One node joins and another leaves while clients write, as in a newly created cluster.
fn answers_after_members_change(version: &str) {
    let ReleaseFixture { mut cluster, transcript, _copy } =
        open(version, "three", 3, 1, "three.txt");
    let (cluster, mut round) = (&mut cluster, 0);
    let joiner = launch_joiner(cluster, 2);
    cluster.await_all();
    await_change(cluster, 1, &mut round);
    commit(cluster, joiner, "REMOVE n1");
    await_change(cluster, 2, &mut round);
    (2..=4).for_each(|node| check_keys(cluster, node, round));
    delete_keys(cluster, 3);
    let addresses: Vec<SocketAddr> = (1..=4).map(|node| cluster.address(node)).collect();
    for node in 1..4 {
        until("all is as it was", WITHIN, || {
            transcript.replay(&addresses, NodeChoice::Fixed(node))
        });
    }
}
