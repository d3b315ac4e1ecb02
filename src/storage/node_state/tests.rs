//! Tests of a data directory across starts, crashes and restores.

use std::fs;

use super::dir_lock::is_in_use;
use super::state_file::{HEAD, HEAD_2};
use super::*;

const CLAIM: ClusterIdentity = ClusterIdentity { cluster: WANTED.cluster, seed: HashSeed(5) };
const WANTED: LogLayout = LogLayout { vnodes: 256, lanes: 4, cluster: 0xC0FFEE };

fn open_state(dir: &Path) -> io::Result<NodeState> {
    NodeState::open(dir, WANTED, &[CLAIM])
}

#[test]
fn unclean_restart_starts_new_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let inner = dir.path().join("n1");
    let first = open_state(&inner).unwrap();
    assert_eq!((first.boot(), first.is_resumed()), (Boot(1), false));
    assert!(first.was_clean() && !first.machine_restarted());
    let met = Incarnation { start: 6, boot: Boot(6), nonce: 1 };
    assert!(first.check_incarnation(&met).unwrap() && !first.check_incarnation(&met).unwrap());
    assert_eq!((first.boot(), first.incarnation().start), (Boot(7), 7));
    drop(first);
    let next = open_state(&inner).unwrap();
    assert_eq!((next.boot(), next.is_resumed()), (Boot(8), true));
    assert!(!next.was_clean() && !next.machine_restarted());
}

#[test]
fn clean_restart_continues_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let first = open_state(dir.path()).unwrap();
    first.record_clean_shutdown(true).unwrap();
    drop(first);
    let next = open_state(dir.path()).unwrap();
    assert_eq!((next.boot(), next.is_resumed(), next.was_clean()), (Boot(1), true, true));
    drop(next);
    let after = open_state(dir.path()).unwrap();
    assert_eq!((after.boot(), after.was_clean()), (Boot(2), false), "the clean flag was reset");
}

#[test]
fn only_a_cleanly_stopped_original_passes_its_actor_on() {
    let [dir, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let run = |dir: &Path, is_clean: bool| {
        let state = open_state(dir).unwrap();
        if is_clean {
            state.record_clean_shutdown(true).unwrap();
        }
        [state.incarnation().lasting_actor(NodeId(1)), state.unused_actor(NodeId(1))]
    };
    let [first, _] = run(dir.path(), true);
    for name in [FILE, "lock"] {
        fs::copy(dir.path().join(name), copy.path().join(name)).unwrap();
    }
    assert!(!run(copy.path(), true).contains(&first));
    let [lasting, interim] = run(dir.path(), false);
    assert!(lasting == first && interim != first);
    assert!(!run(dir.path(), true).contains(&first), "after a crash");
    let unchecked = open_state(dir.path()).unwrap();
    unchecked.record_clean_shutdown(false).unwrap();
    let unused = unchecked.incarnation().lasting_actor(NodeId(1));
    drop(unchecked);
    assert!(!run(dir.path(), true).contains(&unused), "another start may have used it");
}

#[test]
fn spare_actor_is_inherited_only_in_its_page_cache() {
    let dir = tempfile::tempdir().unwrap();
    let crash = || {
        let state = open_state(dir.path()).unwrap();
        state.record_recovery(true, &BTreeSet::new()).unwrap();
        state.update_actors(ActorPool::on_compared).unwrap();
        assert!(!state.continues_checked_start());
        let lasting = state.incarnation().lasting_actor(NodeId(1));
        assert_eq!(state.has_inherited_actor(), state.unused_actor(NodeId(1)) != lasting);
        (lasting, state.has_inherited_actor())
    };
    let [(first, _), (second, _)] = [crash(), crash()];
    assert_ne!(first, second);
    assert_eq!([crash(), crash()], [(first, true), (second, true)]);
    let rebooted = read(dir.path()).unwrap().unwrap();
    write(dir.path(), &NodeStateFile { machine_boot_id: "another".into(), ..rebooted }).unwrap();
    for (actor, _) in [crash(), crash(), crash()] {
        assert!(![first, second].contains(&actor));
    }
}

#[test]
fn machine_reboot_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_state(dir.path()).unwrap());
    let mut state = read(dir.path()).unwrap().unwrap();
    state.machine_boot_id = "another".into();
    write(dir.path(), &state).unwrap();
    let node_state = open_state(dir.path()).unwrap();
    assert!(node_state.machine_restarted());
    drop(node_state);
    let node_state = open_state(dir.path()).unwrap();
    assert!(node_state.machine_restarted(), "the previous recovery never completed");
    node_state.record_recovery(true, &BTreeSet::new()).unwrap();
    drop(node_state);
    assert!(!open_state(dir.path()).unwrap().machine_restarted());
    state.machine_boot_id = String::new();
    write(dir.path(), &state).unwrap();
    assert!(
        open_state(dir.path()).unwrap().machine_restarted(),
        "an unknown boot id counts as a reboot"
    );
}

#[test]
fn two_processes_cannot_share_a_directory() {
    let dir = tempfile::tempdir().unwrap();
    assert!(!is_in_use(dir.path()));
    let first = open_state(dir.path()).unwrap();
    assert!(is_in_use(dir.path()));
    let why = open_state(dir.path()).unwrap_err().to_string();
    assert!(why.contains(&format!("(process {})", std::process::id())), "{why}");
    drop(first);
    assert!(!is_in_use(dir.path()));
    assert_eq!(
        open_state(dir.path()).unwrap().boot(),
        Boot(2),
        "the rejected open used no boot number"
    );
}

#[test]
fn foreign_directory_is_rejected_and_lane_count_is_fixed() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_state(dir.path()).unwrap());
    let before = fs::read_to_string(dir.path().join(FILE)).unwrap();
    let begin = |wanted: LogLayout| {
        let claim = ClusterIdentity { cluster: wanted.cluster, ..CLAIM };
        NodeState::open(dir.path(), wanted, &[claim])
    };
    let why = |wanted| begin(wanted).unwrap_err().to_string();
    let vnodes = why(LogLayout { vnodes: 64, ..WANTED });
    assert!(vnodes.contains("256 vnodes") && vnodes.contains("has 64"), "{vnodes}");
    let cluster = why(LogLayout { cluster: 0xBEEF, ..WANTED });
    let named = cluster.contains("0000000000c0ffee") && cluster.contains("000000000000beef");
    assert!(named, "{cluster}");
    assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), before);
    let node_state = begin(LogLayout { lanes: 9, ..WANTED }).unwrap();
    assert_eq!(node_state.layout(), WANTED);
}

#[test]
fn hash_seed_survives_secret_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let new = ClusterIdentity { cluster: 0xBEEF, seed: HashSeed(6) };
    for claims in [&[CLAIM][..], &[CLAIM, new], &[new, CLAIM], &[new]] {
        let wanted = LogLayout { cluster: claims[0].cluster, ..WANTED };
        let node_state = NodeState::open(dir.path(), wanted, claims).unwrap();
        assert_eq!((node_state.seed(), node_state.layout()), (CLAIM.seed, WANTED));
    }
    assert!(open_state(dir.path()).unwrap_err().to_string().contains("--secret-also"));
    let fresh = tempfile::tempdir().unwrap();
    let joined = open_state(fresh.path()).unwrap();
    joined.adopt_seed(HashSeed(9)).unwrap();
    drop(joined);
    assert_eq!(open_state(fresh.path()).unwrap().seed(), HashSeed(9));
}

#[test]
fn data_stays_incomplete_until_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let node_state = open_state(dir.path()).unwrap();
    assert!(node_state.is_complete());
    node_state.record_recovery(false, &BTreeSet::new()).unwrap();
    node_state.record_recovery(true, &BTreeSet::new()).unwrap();
    assert!(!node_state.is_complete(), "another start finds nothing new, and repairs nothing");
    node_state.record_clean_shutdown(true).unwrap();
    drop(node_state);
    let node_state = open_state(dir.path()).unwrap();
    assert!(node_state.was_clean() && !node_state.is_complete());
    node_state.record_repaired(|| false).unwrap();
    assert!(!node_state.is_complete());
    node_state.record_repaired(|| true).unwrap();
    drop(node_state);
    assert!(open_state(dir.path()).unwrap().is_complete());
}

/// The corrupt segment may have been compacted away by then.
#[test]
fn damaged_vnodes_are_remembered_until_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let node_state = open_state(dir.path()).unwrap();
    let (one, other) = (BTreeSet::from([VnodeId(17)]), BTreeSet::from([VnodeId(3)]));
    node_state.record_recovery(false, &one).unwrap();
    node_state.record_clean_shutdown(false).unwrap();
    drop(node_state);
    let text = fs::read_to_string(dir.path().join(FILE)).unwrap();
    assert!(text.contains("\ndamaged 17\nmarks "), "{text}");
    let node_state = open_state(dir.path()).unwrap();
    assert_eq!(node_state.damaged(), one);
    node_state.record_recovery(false, &other).unwrap();
    drop(node_state);
    let node_state = open_state(dir.path()).unwrap();
    assert_eq!(node_state.damaged(), BTreeSet::from([VnodeId(3), VnodeId(17)]));
    node_state.record_repaired(|| false).unwrap();
    assert!(!node_state.damaged().is_empty());
    node_state.record_repaired(|| true).unwrap();
    assert!(node_state.damaged().is_empty());
    drop(node_state);
    assert!(open_state(dir.path()).unwrap().damaged().is_empty());
}

#[test]
fn unknown_remembered_incarnation_starts_a_fresh_one() {
    let dir = tempfile::tempdir().unwrap();
    let first = open_state(dir.path()).unwrap();
    let known = first.incarnation();
    assert!(!first.check_incarnation(&known).unwrap());
    drop(first);
    let node_state = open_state(dir.path()).unwrap();
    assert_eq!((node_state.boot(), node_state.incarnation().start), (Boot(2), 2));
    assert!(!node_state.check_incarnation(&known).unwrap() && node_state.is_complete());
    let other = Incarnation { nonce: !known.nonce, ..known };
    assert!(
        node_state.check_incarnation(&other).unwrap(),
        "the same start number in another directory"
    );
    assert_eq!(
        (node_state.boot(), node_state.incarnation().start, node_state.is_complete()),
        (Boot(3), 3, false)
    );
    let later = Incarnation { start: 9, boot: Boot(7), nonce: 1 };
    assert!(
        node_state.check_incarnation(&later).unwrap()
            && !node_state.check_incarnation(&other).unwrap()
    );
    drop(node_state);
    let node_state = open_state(dir.path()).unwrap();
    assert_eq!(
        (node_state.boot(), node_state.incarnation().start, node_state.is_complete()),
        (Boot(9), 11, false)
    );
    assert!(!node_state.check_incarnation(&later).unwrap(), "it is known to be lost");
}

#[test]
fn peer_incarnations_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("met");
    let node_state = open_state(dir.path()).unwrap();
    assert!(!node_state.has_known_peers());
    let (me, met) = (NodeId(1), Incarnation { start: 4, boot: Boot(2), nonce: 99 });
    let reported = IncarnationTable::from_iter([(NodeId(3), met), (me, met)]);
    node_state.record_peer(me, NodeId(2), met, &reported).unwrap();
    drop(node_state);
    let node_state = open_state(dir.path()).unwrap();
    assert_eq!(
        node_state.peer_incarnations(),
        IncarnationTable::from_iter([(NodeId(2), met), (NodeId(3), met)])
    );
    fs::remove_file(&file).unwrap();
    node_state.record_peer(me, NodeId(2), met, &reported).unwrap();
    assert!(!file.exists(), "nothing new, so nothing is written");
    node_state.record_peer(me, NodeId(2), Incarnation { start: 5, ..met }, &reported).unwrap();
    assert!(file.exists());
}

#[test]
fn older_formats_are_read_and_replaced() {
    let text_2 = "kvorum-life 2\nboot 40\nstart 41\nclean no\nmachine m\nvnodes 256\n\
                      lanes 4\ncluster 0000000000c0ffee\n";
    for (text, start) in [("kvorum-life 1\n40\n", 41), (text_2, 42)] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), text).unwrap();
        let node_state = open_state(dir.path()).unwrap();
        assert_eq!(
            (node_state.boot(), node_state.is_resumed(), node_state.layout()),
            (Boot(41), true, WANTED)
        );
        assert!(node_state.machine_restarted() && node_state.is_complete());
        assert_eq!(node_state.incarnation().start, start);
        assert!(
            !node_state
                .check_incarnation(&Incarnation { start: start - 1, boot: Boot(40), nonce: 5 })
                .unwrap()
        );
        node_state.record_recovery(true, &BTreeSet::new()).unwrap();
        let text = fs::read_to_string(dir.path().join(FILE)).unwrap();
        let stamp = node_state.state_file().stamp.unwrap();
        let born = node_state.directory().birth_stamp.unwrap();
        let (machine, mark) = (host::boot_id(), node_state.incarnation().nonce);
        let actor = mark >> 32;
        assert_eq!(
            text,
            checksum::insert(&format!(
                "kvorum-life 3\nboot 41\nstart {start}\nclean no\nwhole yes\n\
                     machine {machine}\nvnodes 256\nlanes 4\ncluster 0000000000c0ffee\n\
                     marks {mark:016x}\nstamp {stamp}\nid {mark:x}\nborn {born}\nmount 0\n\
                     actor {actor:x}\n"
            ))
        );
    }
}

#[test]
fn log_without_state_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("log/lane-00")).unwrap();
    assert!(open_state(dir.path()).unwrap_err().to_string().contains("no life file"));
}

#[test]
fn corrupt_state_file_is_rejected_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let layout = "vnodes 256\nlanes 4\ncluster 0000000000c0ffee\n";
    let file_with = |what: &str| format!("{HEAD}boot 1\nstart 1\nclean no\n{what}");
    let texts = [
        "".to_owned(),
        "kvorum-life 4\n3\n".to_owned(),
        "kvorum-life 1\nx\n".to_owned(),
        "kvorum-life 1\n65535\n".to_owned(),
        file_with("whole no\nmachine m\nmarks 1\n"),
        file_with(&format!("machine m\n{layout}marks 1\n")),
        file_with(&format!("whole no\nmachine m\n{layout}")),
        file_with(&format!("whole no\nmachine m\n{layout}marks \n")),
        file_with(&format!("whole no\nmachine m\n{layout}marks 1 2\n")),
        file_with(&format!("whole maybe\nmachine m\n{layout}marks 1\n")),
        file_with(&format!("whole no\nmachine m\n{layout}damaged 3 x\nmarks 1\n")),
        format!("{HEAD}boot x\nstart 1\nclean no\nwhole no\nmachine m\n{layout}marks 1\n"),
        format!("{HEAD}boot 1\nstart 1\nclean x\nwhole no\nmachine m\n{layout}marks 1\n"),
        format!("{HEAD_2}boot x\nstart 1\nclean no\nmachine m\n{layout}"),
        format!("{HEAD_2}boot 65535\nstart 1\nclean no\nmachine m\n{layout}"),
        format!("{HEAD_2}boot 1\nstart 1\nclean no\nmachine m\nvnodes 256\nlanes 0\ncluster 1\n"),
    ];
    for text in texts {
        fs::write(dir.path().join(FILE), &text).unwrap();
        assert!(open_state(dir.path()).is_err(), "{text:?}");
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), text);
    }
}

#[test]
fn no_flipped_bit_or_truncation_changes_what_the_state_file_says() {
    let dir = tempfile::tempdir().unwrap();
    let node_state = open_state(dir.path()).unwrap();
    node_state.record_lineage(Lineage { fork: 7 << 48, ..Lineage::default() }, Hlc(9)).unwrap();
    let path = dir.path().join(FILE);
    let (intact, bytes) = (node_state.state_file(), fs::read(&path).unwrap());
    let flips = (0..8 * bytes.len()).map(|bit| {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        flipped
    });
    for damaged in flips.chain((0..bytes.len()).map(|end| bytes[..end].to_vec())) {
        fs::write(&path, &damaged).unwrap();
        if let Ok(Some(found)) = read(dir.path()) {
            let (machine_boot_id, stamp) = (intact.machine_boot_id.clone(), intact.stamp.clone());
            let birth_stamp = intact.directory.birth_stamp.clone();
            let directory = DirectoryRecord { birth_stamp, ..found.directory.clone() };
            assert_eq!(NodeStateFile { machine_boot_id, stamp, directory, ..found }, intact);
        }
    }
}

fn run_in(dir: &Path, script: &str) {
    let mut command = std::process::Command::new("sh");
    assert!(command.args(["-ec", script]).current_dir(dir).status().unwrap().success());
}

#[test]
fn only_replaced_files_make_a_directory_a_copy() {
    let cases = [
        ("chmod -R u+w data; chown -R $(id -u) data; touch data/lock", false),
        ("mv data moved; mv moved data", false),
        ("cp -a data copy; rm -r data; mv copy data", true),
        ("cp -a data copy; ln -P data/stamp old; cp -a copy/. data", true),
        // As rsync replaces a file, once the file system's clock has ticked.
        (
            "until touch new; [ new -nt data/life ]; do :; done; cp -p data/life it; mv it data/life",
            true,
        ),
    ];
    for (script, is_copy) in cases {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        open_state(&dir).unwrap().record_lineage(Lineage::default(), Hlc::ZERO).unwrap();
        run_in(parent.path(), script);
        assert_eq!(open_state(&dir).unwrap().lineage().is_intact(), !is_copy, "{script}");
        open_state(&dir).unwrap().record_lineage(Lineage::default(), Hlc::ZERO).unwrap();
        assert!(open_state(&dir).unwrap().lineage().is_intact(), "again after {script}");
    }
}

/// A new inode has no mark, like one that is read from the disk again.
#[test]
fn lost_page_cache_counts_as_a_reboot_until_the_log_is_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let first = open_state(dir.path()).unwrap().cache_id();
    assert_eq!(open_state(dir.path()).unwrap().cache_id(), first);
    fs::remove_file(dir.path().join("lock")).unwrap();
    assert!(open_state(dir.path()).unwrap().machine_restarted());
    let node_state = open_state(dir.path()).unwrap();
    assert!(node_state.machine_restarted() && node_state.cache_id() != first);
    node_state.record_recovery(true, &BTreeSet::new()).unwrap();
    drop(node_state);
    assert!(!open_state(dir.path()).unwrap().machine_restarted());
}
