//! A node notices which files it lacks, and whatever happens to one of them costs the others
//! nothing.

use std::path::{Path, PathBuf};

use crate::simulation::seeds::simulate;
use crate::support::admin::await_status;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use kvorum_storage::log::disk::local_disk;

use super::{
    EVENTUAL, FILLERS, QUORUM, WITHIN, assert_never_wrong, await_equal, common_args, replica_size,
    run, run_each, settle, start, start_with_joiner, try_run,
};

/// What happens to a file.
#[derive(Clone, Copy, PartialEq, Debug)]
enum FileFault {
    Removed,
    Emptied,
    Halved,
    /// The lowest bit of the last byte but one, which is a digit in the files of text.
    Flipped,
}

impl FileFault {
    fn apply(self, cluster: &Cluster, node: usize, name: &str) {
        let mut bytes = cluster.read_file(node, name).unwrap_or_else(|| panic!("no {name}"));
        match self {
            FileFault::Removed => {
                let name = PathBuf::from(name);
                return cluster
                    .run_on(node, move |dir| local_disk().remove(&dir.join(name)).unwrap());
            }
            FileFault::Emptied => bytes.clear(),
            FileFault::Halved => bytes.truncate(bytes.len() / 2),
            FileFault::Flipped => *bytes.iter_mut().nth_back(1).expect("two bytes") ^= 1,
        }
        cluster.write_file(node, name, &bytes);
    }
}

fn remove_dir(cluster: &Cluster, node: usize, name: &'static str) {
    cluster.run_on(node, move |dir: &Path| local_disk().remove_dir(&dir.join(name)).unwrap());
}

fn stop(cluster: &mut Cluster, node: usize, is_clean: bool) {
    match is_clean {
        true => assert!(cluster.terminate(node).success()),
        false => cluster.kill(node),
    }
}

/// Gives n3 three more segments with keys, and stops it. Each start begins a segment.
fn write_segments(cluster: &mut Cluster, prefix: &str, is_clean: bool) {
    for nth in 0..3 {
        if nth > 0 {
            stop(cluster, 3, true);
            cluster.restart(3);
        }
        run_each(cluster, 1, 0..FILLERS / 4, &format!("SET {prefix}:{nth}:# 1"));
    }
    // The watermarks then pass all of these keys.
    run_each(cluster, 1, 0..FILLERS, "SET gone:# 1");
    run_each(cluster, 1, 0..FILLERS, "DEL gone:#");
    settle();
    stop(cluster, 3, is_clean);
}

const KEYS_PER_ROUND: usize = 3 * FILLERS / 4;

fn await_report(cluster: &Cluster, text: &str) {
    until(text, WITHIN, || {
        let problems = try_run(cluster, 1, "KV.DIAGNOSE").text();
        if problems.contains(text) { Ok(()) } else { Err(problems) }
    });
}

#[test]
fn missing_or_shortened_segment_is_restored_from_the_peers() {
    use FileFault::{Emptied, Halved, Removed};
    fn in_segment(cluster: &Cluster, from_newest: usize, fault: FileFault) {
        let segments = cluster.segments(3, "log");
        fault.apply(cluster, 3, &segments[(segments.len() - 1).saturating_sub(from_newest)]);
    }
    const FAULTS: [fn(&Cluster); 7] = [
        |cluster| in_segment(cluster, usize::MAX, Removed),
        |cluster| in_segment(cluster, 0, Removed),
        |cluster| in_segment(cluster, 0, Emptied),
        |cluster| remove_dir(cluster, 3, "log/lane-00"),
        |cluster| in_segment(cluster, 0, Halved),
        |cluster| remove_dir(cluster, 3, "log"),
        |cluster| in_segment(cluster, 1, Removed),
    ];
    simulate(|| {
        for (quorum, is_clean) in [(EVENTUAL, true), (QUORUM, false)] {
            let cluster = &mut start(3, quorum, "");
            for (round, fault) in FAULTS.iter().enumerate() {
                write_segments(cluster, &round.to_string(), is_clean);
                fault(cluster);
                cluster.restart(3);
                await_report(cluster, "Files of n3 were missing or damaged: log/lane-00/");
                await_equal(cluster);
                let count = Value::Integer(((round + 1) * KEYS_PER_ROUND) as i64);
                (1..=3).for_each(|node| assert_eq!(replica_size(cluster, node), count, "{round}"));
            }
        }
    });
}

#[test]
fn linear_log_without_its_first_or_last_segment_is_replaced_by_a_copy() {
    simulate(|| {
        for is_oldest in [true, false] {
            let cluster = &mut start(3, EVENTUAL, "");
            run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
            write_segments(cluster, "bank", is_oldest);
            let segments = cluster.segments(3, "linear");
            let lost = if is_oldest { segments.first() } else { segments.last() };
            FileFault::Removed.apply(cluster, 3, lost.expect("a segment"));
            cluster.restart(3);
            await_report(cluster, "Files of n3 were missing or damaged: linear/");
            settle();
            cluster.kill(1);
            assert_eq!(run(cluster, 3, "EXISTS bank:0:0 bank:2:0"), Value::Integer(2));
        }
    });
}

/// Each log agrees with its own bounds, and the directory is no copy.
#[test]
fn older_log_beside_current_files_does_not_outvote_a_replica_that_has_the_write() {
    fn rename(cluster: &Cluster, from: &'static str, to: &'static str) {
        cluster.run_on(3, move |dir| local_disk().rename(&dir.join(from), &dir.join(to)).unwrap());
    }
    simulate(|| {
        for (log, key) in [("log", "key"), ("linear", "bank:key")] {
            let cluster = &mut start(3, QUORUM, "");
            run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
            run(cluster, 1, &format!("SET {key} old"));
            settle();
            stop(cluster, 3, true);
            cluster.run_on(3, move |dir| copy_tree(&dir.join(log), &dir.join("older")));
            cluster.restart(3);
            settle();
            cluster.kill(2);
            settle();
            run(cluster, 1, &format!("SET {key} new"));
            settle();
            [3, 1].into_iter().for_each(|node| stop(cluster, node, fastrand::bool()));
            remove_dir(cluster, 3, log);
            rename(cluster, "older", log);
            [2, 3].into_iter().for_each(|node| cluster.launch(node));
            (0..3).for_each(|_| settle());
            let reply = try_run(cluster, 3, &format!("GET {key}"));
            assert!(reply.error_code().is_some(), "{log}: {reply:?}");
            cluster.restart(1);
            await_report(cluster, &format!("Files of n3 were missing or damaged: {log}/"));
            assert_eq!(run(cluster, 3, &format!("GET {key}")), Value::bulk("new"));
        }
    });
}

fn copy_tree(from: &Path, to: &Path) {
    let disk = local_disk();
    match disk.read(from) {
        Ok(bytes) => disk.create(to).and_then(|file| file.write_at(0, &bytes)).unwrap(),
        Err(_) => {
            disk.create_dir(to).unwrap();
            disk.list(from).unwrap().iter().for_each(|it| copy_tree(&from.join(it), &to.join(it)));
        }
    }
}

#[test]
fn missing_linear_log_is_reported() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
        settle();
        stop(cluster, 3, true);
        let segment = PathBuf::from(cluster.segments(3, "linear").remove(0));
        let log = segment.ancestors().nth(2).expect("a log").to_owned();
        cluster.run_on(3, move |_| local_disk().remove_dir(&log).unwrap());
        cluster.restart(3);
        await_report(cluster, "Files of n3 were missing or damaged: linear/");
    });
}

#[test]
fn log_that_cannot_be_looked_up_is_not_taken_for_missing() {
    simulate(|| {
        let cluster = &mut start(1, (1, 1, 1), "");
        run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
        run(cluster, 1, "SET bank:alice 1");
        stop(cluster, 1, true);
        cluster.fail_lookups(1, Some("log"));
        cluster.launch(1);
        settle();
        assert!(try_run(cluster, 1, "GET bank:alice").error_code().is_some());
        cluster.fail_lookups(1, None);
        assert_eq!(run(cluster, 1, "GET bank:alice"), Value::bulk("1"));
    });
}

/// Overwrites `key`, stops `nodes`, and starts n1 without the segment that has the new value.
fn lose_overwrite(cluster: &mut Cluster, nodes: &[usize]) {
    for value in ["old", "new"] {
        run(cluster, 1, &format!("SET key {value}"));
        stop(cluster, 1, true);
        cluster.restart(1);
    }
    nodes.iter().for_each(|&node| stop(cluster, node, true));
    FileFault::Removed.apply(cluster, 1, &cluster.segments(1, "log")[1]);
    cluster.launch(1);
    settle();
}

#[test]
fn damaged_node_gives_up_its_only_source_only_if_it_accepts_damage() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(2, 3, 1, 2).args(&common_args()));
        lose_overwrite(cluster, &[2, 1]);
        let (status, said) = cluster.tool(1, &["give-up", "n2"]);
        assert!(!status.success() && said.contains("--accept-damage"), "{said}");
        assert_never_wrong(cluster, 1, "GET key", &Value::bulk("new"));
        stop(cluster, 1, true);
        cluster.add_args(&["--accept-damage", "yes"]);
        cluster.launch(1);
        run(cluster, 1, "KV.GIVEUP n2");
        assert_eq!(run(cluster, 1, "GET key"), Value::bulk("old"));
        stop(cluster, 1, true);
        cluster.set_args(&common_args());
        cluster.launch(1);
        await_report(cluster, "lost records that no replica has");
        assert_eq!(try_run(cluster, 1, "GET key").error_code(), Some("CLUSTERDOWN"));
    });
}

#[test]
fn damaged_survivor_of_an_abandon_serves_no_outdated_value() {
    simulate(|| {
        let cluster = &mut start(2, EVENTUAL, "");
        lose_overwrite(cluster, &[2, 1]);
        until("n2 is abandoned", WITHIN, || {
            let (status, said) = cluster.tool(1, &["cluster", "abandon", "n2", "--forever"]);
            if status.success() { Ok(()) } else { Err(said) }
        });
        await_report(cluster, "lost records that no replica has");
        assert_eq!(try_run(cluster, 1, "GET key").error_code(), Some("CLUSTERDOWN"));
    });
}

#[test]
fn new_member_does_not_make_a_damaged_single_node_pass_for_intact() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(1, 3, 1, 2).joiners(1).args(&common_args()));
        lose_overwrite(cluster, &[1]);
        cluster.set_args(&format!("{} --join {}", common_args(), cluster.address(1)));
        let joiner = cluster.join();
        cluster.launch(joiner);
        (0..3).for_each(|_| settle());
        assert!(run(cluster, 1, "KV.CLUSTER STATUS").text().contains("change forth"));
        stop(cluster, 1, true);
        cluster.set_args(&common_args());
        cluster.launch(1);
        (0..3).for_each(|_| settle());
        assert_eq!(try_run(cluster, 1, "GET key").error_code(), Some("CLUSTERDOWN"));
        stop(cluster, 1, true);
        cluster.set_args(&format!("{} --accept-damage yes", common_args()));
        cluster.launch(1);
        await_status(cluster, 1, |line| line == "change none");
        assert_eq!(run(cluster, joiner, "GET key"), Value::bulk("old"));
    });
}

#[test]
fn single_node_without_the_directory_of_its_linear_keyspaces_does_not_serve_them_empty() {
    simulate(|| {
        let cluster = &mut start(1, (1, 1, 1), "");
        run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
        settle();
        run(cluster, 1, "SET bank:alice 1");
        stop(cluster, 1, true);
        cluster.run_on(1, |dir| local_disk().remove_dir(&dir.join("linear")).unwrap());
        for _ in 0..2 {
            cluster.restart(1);
            settle();
            assert!(try_run(cluster, 1, "GET bank:alice").error_code().is_some());
            stop(cluster, 1, true);
        }
    });
}

/// The previous release writes `life` without the lines that it does not know, and compacts the
/// log without changing its bounds.
#[test]
fn directory_that_an_earlier_release_ran_last_is_taken_as_found() {
    simulate(|| {
        let cluster = &mut start(1, (1, 1, 1), "--cluster-enabled no");
        stop(cluster, 1, true);
        cluster.restart(1);
        run(cluster, 1, "SET key kept");
        stop(cluster, 1, true);
        let life = String::from_utf8(cluster.read_file(1, "life").unwrap()).unwrap();
        let is_known = |line: &&str| !line.starts_with("check ") && !line.starts_with("bounds ");
        let life = String::from_iter(life.split_inclusive('\n').filter(is_known));
        cluster.write_file(1, "life", life.as_bytes());
        FileFault::Removed.apply(cluster, 1, &cluster.segments(1, "log")[0]);
        cluster.restart(1);
        assert_eq!(run(cluster, 1, "GET key"), Value::bulk("kept"));
        assert_eq!(run(cluster, 1, "KV.DIAGNOSE"), Value::Array(Vec::new()));
    });
}

/// Starts n3 on a damaged file. If it refuses, it must name that, and gets the `intact` one back.
fn start_or_repair(cluster: &mut Cluster, name: &str, intact: &[u8]) {
    let logged = cluster.log_text(3).len();
    cluster.launch(3);
    settle();
    if let Some((_, why)) = cluster.log_text(3)[logged..].split_once("cannot serve") {
        assert!(why.contains(name), "{name}: {why}");
        cluster.await_exit(3);
        cluster.write_file(3, name, intact);
        cluster.launch(3);
    }
    cluster.await_node(3);
}

#[test]
fn node_that_has_lost_its_users_lets_nobody_in() {
    use FileFault::{Flipped, Removed};
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "");
        run(cluster, 1, "ACL SETUSER earlier");
        run(cluster, 1, "ACL SETUSER default resetkeys");
        settle();
        (1..=3).for_each(|node| stop(cluster, node, fastrand::bool()));
        [Removed, Flipped][fastrand::usize(..2)].apply(cluster, 3, "users");
        for has_group in [true, false] {
            if !has_group {
                Removed.apply(cluster, 3, "group");
            }
            cluster.launch(3);
            settle();
            for command in ["GET key", "CONFIG SET timeout 7"] {
                assert_eq!(try_run(cluster, 3, command).error_code(), Some("LOADING"), "{command}");
            }
            cluster.kill(3);
        }
        [3, 1].into_iter().for_each(|node| cluster.launch(node));
        await_denial(cluster, 3);
    });
}

#[test]
fn single_node_takes_its_lost_users_from_the_metadata_group() {
    simulate(|| {
        let cluster = &mut super::Level::Quorum.start(1, "");
        run(cluster, 1, "ACL SETUSER earlier");
        run(cluster, 1, "ACL SETUSER default resetkeys");
        stop(cluster, 1, fastrand::bool());
        FileFault::Removed.apply(cluster, 1, "users");
        cluster.launch(1);
        await_denial(cluster, 1);
    });
}

/// Waits until the user `default` is in force that may use no key. No read may succeed before.
fn await_denial(cluster: &Cluster, node: usize) {
    until("the users are back", WITHIN, || match try_run(cluster, node, "GET key") {
        Value::Error(why) if why.starts_with("NOPERM") => Ok(()),
        Value::Error(why) => Err(why),
        reply => panic!("a client has read {reply:?}"),
    });
}

#[test]
fn damaged_or_older_metadata_file_costs_the_other_nodes_nothing() {
    use FileFault::{Emptied, Flipped, Halved, Removed};
    const FILES: [&str; 8] =
        ["life", "met", "topology", "group", "users", "resumed", "moved", "log/lane-00/bounds"];
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "");
        let change = |cluster: &Cluster, name: &str| {
            run(cluster, 1, &format!("KV.KEYSPACE CREATE {name}: LEVEL linear"));
            run(cluster, 1, &format!("ACL SETUSER {name}"));
            run(cluster, 1, &format!("SET {name}:key 1"));
        };
        change(cluster, "first");
        settle();
        stop(cluster, 3, true);
        let older = FILES.map(|name| cluster.read_file(3, name).expect(name));
        cluster.restart(3);
        change(cluster, "second");
        write_segments(cluster, "key", true);
        for (name, older) in FILES.into_iter().zip(older) {
            for fault in [Some(Removed), Some(Emptied), Some(Halved), Some(Flipped), None] {
                let intact = cluster.read_file(3, name).expect(name);
                match fault {
                    Some(fault) => fault.apply(cluster, 3, name),
                    None => cluster.write_file(3, name, &older),
                }
                start_or_repair(cluster, name, &intact);
                let case = format!("{name}, {fault:?}");
                if ["met", "topology", "group"].contains(&name) && fault.is_some() {
                    await_report(cluster, &format!("Files of n3 were missing or damaged: {name}"));
                }
                for node in 1..=3 {
                    let exists = |key| run(cluster, node, &format!("EXISTS {key}"));
                    let found = ["first:key", "second:key", "key:0:0", "gone:0"].map(exists);
                    assert_eq!(found, [1, 1, 1, 0].map(Value::Integer), "{case}");
                    assert!(run(cluster, node, "ACL USERS").text().contains("second"), "{case}");
                }
                let has_recovered = |node| cluster.log_text(node).contains("directory is older");
                assert!(!has_recovered(1) && !has_recovered(2), "{case}");
                stop(cluster, 3, fastrand::bool());
            }
        }
        cluster.restart(3);
        await_equal(cluster);
        assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(KEYS_PER_ROUND as i64 + 2));
    });
}

/// Its flags name no other member.
#[test]
fn joined_node_without_its_topology_does_not_serve_alone() {
    simulate(|| {
        let (ref mut cluster, joiner) = start_with_joiner();
        stop(cluster, joiner, true);
        cluster.omit_members();
        ["topology", "group"]
            .iter()
            .for_each(|name| FileFault::Removed.apply(cluster, joiner, name));
        let (status, log) = cluster.launch_expecting_exit(joiner);
        assert!(!status.success() && log.contains("topology is missing"), "{log}");
    });
}
