//! Tests of a data directory across starts, crashes and restores.

use super::lived::{HEAD, HEAD_2};
use super::*;

const CLAIM: Claim = Claim { cluster: WANTED.cluster, seed: HashSeed(5) };
const WANTED: Layout = Layout { vnodes: 256, lanes: 4, cluster: 0xC0FFEE };

fn begin(folder: &Path) -> io::Result<Life> {
    Life::begin(folder, WANTED, &[CLAIM])
}

#[test]
fn a_start_without_a_clean_end_is_another_life() {
    let folder = tempfile::tempdir().unwrap();
    let inner = folder.path().join("n1");
    let first = begin(&inner).unwrap();
    assert_eq!((first.boot(), first.is_resumed()), (Boot(1), false));
    assert!(first.was_clean() && !first.machine_restarted());
    let met = Met { start: 6, boot: Boot(6), mark: 1 };
    assert!(first.remind(&met).unwrap() && !first.remind(&met).unwrap());
    assert_eq!((first.boot(), first.own().start), (Boot(7), 7));
    drop(first);
    let next = begin(&inner).unwrap();
    assert_eq!((next.boot(), next.is_resumed()), (Boot(8), true));
    assert!(!next.was_clean() && !next.machine_restarted());
}

#[test]
fn a_life_that_ended_cleanly_goes_on() {
    let folder = tempfile::tempdir().unwrap();
    let first = begin(folder.path()).unwrap();
    first.end_cleanly().unwrap();
    drop(first);
    let next = begin(folder.path()).unwrap();
    assert_eq!((next.boot(), next.is_resumed(), next.was_clean()), (Boot(1), true, true));
    drop(next);
    let after = begin(folder.path()).unwrap();
    assert_eq!((after.boot(), after.was_clean()), (Boot(2), false), "the mark was taken back");
}

#[test]
fn another_boot_of_the_machine_is_noticed() {
    let folder = tempfile::tempdir().unwrap();
    drop(begin(folder.path()).unwrap());
    let mut lived = read(folder.path()).unwrap().unwrap();
    lived.machine = "another".into();
    write(folder.path(), &lived).unwrap();
    let life = begin(folder.path()).unwrap();
    assert!(life.machine_restarted());
    drop(life);
    let life = begin(folder.path()).unwrap();
    assert!(life.machine_restarted(), "the life before never settled the log");
    life.settle(true, &BTreeSet::new()).unwrap();
    drop(life);
    assert!(!begin(folder.path()).unwrap().machine_restarted());
    lived.machine = String::new();
    write(folder.path(), &lived).unwrap();
    assert!(begin(folder.path()).unwrap().machine_restarted(), "not known: the worse");
}

#[test]
fn two_processes_cannot_share_a_folder() {
    let folder = tempfile::tempdir().unwrap();
    assert!(!is_in_use(folder.path()));
    let first = begin(folder.path()).unwrap();
    assert!(is_in_use(folder.path()));
    let why = begin(folder.path()).unwrap_err().to_string();
    assert!(why.contains(&format!("(process {})", std::process::id())), "{why}");
    drop(first);
    assert!(!is_in_use(folder.path()));
    assert_eq!(begin(folder.path()).unwrap().boot(), Boot(2), "the refused one began nothing");
}

#[test]
fn a_folder_of_another_cluster_is_refused_and_its_lanes_stay() {
    let folder = tempfile::tempdir().unwrap();
    drop(begin(folder.path()).unwrap());
    let before = fs::read_to_string(folder.path().join(FILE)).unwrap();
    let begin = |wanted: Layout| {
        let claim = Claim { cluster: wanted.cluster, ..CLAIM };
        Life::begin(folder.path(), wanted, &[claim])
    };
    let why = |wanted| begin(wanted).unwrap_err().to_string();
    let vnodes = why(Layout { vnodes: 64, ..WANTED });
    assert!(vnodes.contains("256 vnodes") && vnodes.contains("has 64"), "{vnodes}");
    let cluster = why(Layout { cluster: 0xBEEF, ..WANTED });
    let named = cluster.contains("0000000000c0ffee") && cluster.contains("000000000000beef");
    assert!(named, "{cluster}");
    assert_eq!(fs::read_to_string(folder.path().join(FILE)).unwrap(), before);
    let life = begin(Layout { lanes: 9, ..WANTED }).unwrap();
    assert_eq!(life.layout(), WANTED);
}

#[test]
fn the_seed_stays_when_the_secret_changes() {
    let folder = tempfile::tempdir().unwrap();
    let new = Claim { cluster: 0xBEEF, seed: HashSeed(6) };
    for claims in [&[CLAIM][..], &[CLAIM, new], &[new, CLAIM], &[new]] {
        let wanted = Layout { cluster: claims[0].cluster, ..WANTED };
        let life = Life::begin(folder.path(), wanted, claims).unwrap();
        assert_eq!((life.seed(), life.layout()), (CLAIM.seed, WANTED));
    }
    assert!(begin(folder.path()).unwrap_err().to_string().contains("--secret-also"));
    let fresh = tempfile::tempdir().unwrap();
    let joined = begin(fresh.path()).unwrap();
    joined.take_seed(HashSeed(9)).unwrap();
    drop(joined);
    assert_eq!(begin(fresh.path()).unwrap().seed(), HashSeed(9));
}

#[test]
fn what_is_lost_is_lost_until_it_is_mended() {
    let folder = tempfile::tempdir().unwrap();
    let life = begin(folder.path()).unwrap();
    assert!(life.is_whole());
    life.settle(false, &BTreeSet::new()).unwrap();
    life.settle(true, &BTreeSet::new()).unwrap();
    assert!(!life.is_whole(), "another start finds nothing new, and mends nothing");
    life.end_cleanly().unwrap();
    drop(life);
    let life = begin(folder.path()).unwrap();
    assert!(life.was_clean() && !life.is_whole());
    life.mend(|| false).unwrap();
    assert!(!life.is_whole());
    life.mend(|| true).unwrap();
    drop(life);
    assert!(begin(folder.path()).unwrap().is_whole());
}

/// Its segment may be gone by then.
#[test]
fn what_was_damaged_is_known_until_it_is_mended() {
    let folder = tempfile::tempdir().unwrap();
    let life = begin(folder.path()).unwrap();
    let (one, other) = (BTreeSet::from([VnodeId(17)]), BTreeSet::from([VnodeId(3)]));
    life.settle(false, &one).unwrap();
    life.end_cleanly().unwrap();
    drop(life);
    let text = fs::read_to_string(folder.path().join(FILE)).unwrap();
    assert!(text.contains("\ndamaged 17\nmarks "), "{text}");
    let life = begin(folder.path()).unwrap();
    assert_eq!(life.damaged(), one);
    life.settle(false, &other).unwrap();
    drop(life);
    let life = begin(folder.path()).unwrap();
    assert_eq!(life.damaged(), BTreeSet::from([VnodeId(3), VnodeId(17)]));
    life.mend(|| false).unwrap();
    assert!(!life.damaged().is_empty());
    life.mend(|| true).unwrap();
    assert!(life.damaged().is_empty());
    drop(life);
    assert!(begin(folder.path()).unwrap().damaged().is_empty());
}

#[test]
fn a_life_that_the_folder_does_not_know_is_followed_by_one_that_nobody_knows() {
    let folder = tempfile::tempdir().unwrap();
    let first = begin(folder.path()).unwrap();
    let known = first.own();
    assert!(!first.remind(&known).unwrap());
    drop(first);
    let life = begin(folder.path()).unwrap();
    assert_eq!((life.boot(), life.own().start), (Boot(2), 2));
    assert!(!life.remind(&known).unwrap() && life.is_whole());
    let other = Met { mark: !known.mark, ..known };
    assert!(life.remind(&other).unwrap(), "the same start of another folder");
    assert_eq!((life.boot(), life.own().start, life.is_whole()), (Boot(3), 3, false));
    let later = Met { start: 9, boot: Boot(7), mark: 1 };
    assert!(life.remind(&later).unwrap() && !life.remind(&other).unwrap());
    drop(life);
    let life = begin(folder.path()).unwrap();
    assert_eq!((life.boot(), life.own().start, life.is_whole()), (Boot(9), 11, false));
    assert!(!life.remind(&later).unwrap(), "it is known to be lost");
}

#[test]
fn whom_a_node_has_met_it_knows_in_its_next_life() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("met");
    let life = begin(folder.path()).unwrap();
    assert!(!life.has_met_anybody());
    let (me, met) = (NodeId(1), Met { start: 4, boot: Boot(2), mark: 99 });
    let heard = Lives::from_iter([(NodeId(3), met), (me, met)]);
    life.meet(me, NodeId(2), met, &heard).unwrap();
    drop(life);
    let life = begin(folder.path()).unwrap();
    assert_eq!(life.met(), Lives::from_iter([(NodeId(2), met), (NodeId(3), met)]));
    fs::remove_file(&file).unwrap();
    life.meet(me, NodeId(2), met, &heard).unwrap();
    assert!(!file.exists(), "no news, no writing");
    life.meet(me, NodeId(2), Met { start: 5, ..met }, &heard).unwrap();
    assert!(file.exists());
}

#[test]
fn older_formats_are_read_and_replaced() {
    let text_2 = "kvorum-life 2\nboot 40\nstart 41\nclean no\nmachine m\nvnodes 256\n\
                      lanes 4\ncluster 0000000000c0ffee\n";
    for (text, start) in [("kvorum-life 1\n40\n", 41), (text_2, 42)] {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(FILE), text).unwrap();
        let life = begin(folder.path()).unwrap();
        assert_eq!((life.boot(), life.is_resumed(), life.layout()), (Boot(41), true, WANTED));
        assert!(life.machine_restarted() && life.is_whole());
        assert_eq!(life.own().start, start);
        assert!(!life.remind(&Met { start: start - 1, boot: Boot(40), mark: 5 }).unwrap());
        life.settle(true, &BTreeSet::new()).unwrap();
        let text = fs::read_to_string(folder.path().join(FILE)).unwrap();
        let (machine, mark) = (machine(), life.own().mark);
        assert_eq!(
            text,
            format!(
                "kvorum-life 3\nboot 41\nstart {start}\nclean no\nwhole yes\n\
                     machine {machine}\nvnodes 256\nlanes 4\ncluster 0000000000c0ffee\n\
                     marks {mark:016x}\n"
            )
        );
    }
}

#[test]
fn a_log_without_a_life_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir_all(folder.path().join("log/lane-00")).unwrap();
    assert!(begin(folder.path()).unwrap_err().to_string().contains("no life file"));
}

#[test]
fn a_damaged_file_is_an_error_and_stays() {
    let folder = tempfile::tempdir().unwrap();
    let layout = "vnodes 256\nlanes 4\ncluster 0000000000c0ffee\n";
    let said = |what: &str| format!("{HEAD}boot 1\nstart 1\nclean no\n{what}");
    let texts = [
        "".to_owned(),
        "kvorum-life 4\n3\n".to_owned(),
        "kvorum-life 1\nx\n".to_owned(),
        "kvorum-life 1\n65535\n".to_owned(),
        said("whole no\nmachine m\nmarks 1\n"),
        said(&format!("machine m\n{layout}marks 1\n")),
        said(&format!("whole no\nmachine m\n{layout}")),
        said(&format!("whole no\nmachine m\n{layout}marks \n")),
        said(&format!("whole no\nmachine m\n{layout}marks 1 2\n")),
        said(&format!("whole maybe\nmachine m\n{layout}marks 1\n")),
        said(&format!("whole no\nmachine m\n{layout}damaged 3 x\nmarks 1\n")),
        format!("{HEAD}boot x\nstart 1\nclean no\nwhole no\nmachine m\n{layout}marks 1\n"),
        format!("{HEAD}boot 1\nstart 1\nclean x\nwhole no\nmachine m\n{layout}marks 1\n"),
        format!("{HEAD_2}boot x\nstart 1\nclean no\nmachine m\n{layout}"),
        format!("{HEAD_2}boot 65535\nstart 1\nclean no\nmachine m\n{layout}"),
        format!("{HEAD_2}boot 1\nstart 1\nclean no\nmachine m\nvnodes 256\nlanes 0\ncluster 1\n"),
    ];
    for text in texts {
        fs::write(folder.path().join(FILE), &text).unwrap();
        assert!(begin(folder.path()).is_err(), "{text:?}");
        assert_eq!(fs::read_to_string(folder.path().join(FILE)).unwrap(), text);
    }
}
