//! The node state file `life`: its content and text format.
//!
//! ```text
//! kvorum-life 3
//! check 1c291ca3        of the other lines ([`super::checksum`])
//! boot 7
//! start 12              number of starts from this directory; never repeats
//! clean no
//! whole no              acknowledged writes may be missing and are not yet restored
//! machine 7cd9b1c5-…    the page cache's id when recovery last completed
//! vnodes 256
//! lanes 4
//! cluster 00c0ffee00c0ffee
//! damaged 17 233        vnodes that had corrupt records; only with `whole no`
//! apart 2               absent peers ([`super::absent_peers`]); only if there are any
//! sole yes              a client has asked this directory for W=1; only if so
//! partial yes           a repair has changed some keys and is not over; only if so
//! remote yes            the same for a repair from another region
//! heir yes              the next start inherits the lasting actor; only after a clean shutdown
//! marks 9fd3… 10b2…     nonces of the latest starts ([`kvorum_membership::incarnation`])
//! stamp 1835021-17…     of the file `lock` ([`super::dir_lock`])
//! lineage 1c0ffee00c0 0 0   fork, resets and continuity ([`kvorum_membership::lineage`])
//! forked 1a2b3c4d5e60000    the timestamp at which the node learned of that fork
//! seed 5eed5eed5eed5eed these two only after a secret rotation ([`super::cluster_identity`])
//! clusters 00c0ffee00c0ffee 0badcafe0badcafe
//! node 3                and further lines about the directory ([`super::directory_record`])
//! ```
//!
//! Corruption is recorded here because compaction may remove the corrupt segment, and with it the
//! only evidence that an older value has replaced a lost one.
//!
//! Format 4 is format 3 in a directory that may have JSON documents. 0.2.0 refuses it, and so never
//! replays records that it would take for corrupt. Format 5 is the same for document patches and 0.3.0.
//!
//! Format 2 has neither `complete` nor `marks`. Format 1, which predates the log, is the header
//! line and the boot number in decimal.

use std::collections::BTreeSet;

use crate::log::LogLayout;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Boot, VnodeId};
use kvorum_base::time::Hlc;
use kvorum_membership::incarnation::StartHistory;
use kvorum_membership::lineage::{Continuity, Lineage};

use super::absent_peers::AbsentPeers;
use super::cluster_identity::RotatedIdentity;
use super::directory_record::DirectoryRecord;

const HEAD_WITH_PATCHES: &str = "kvorum-life 5\n";
const HEAD_WITH_DOCUMENTS: &str = "kvorum-life 4\n";
pub(super) const HEAD: &str = "kvorum-life 3\n";
pub(super) const HEAD_2: &str = "kvorum-life 2\n";
pub(super) const HEAD_1: &str = "kvorum-life 1\n";

/// The records that a directory may have beyond those of 0.2.0. Each level includes the one before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum RecordLevel {
    /// No others.
    #[default]
    Basic,
    /// JSON documents, which 0.3.0 reads.
    Documents,
    /// Patches of documents, which 0.4.0 reads.
    DocumentPatches,
}

impl RecordLevel {
    /// The last step of the upgrade to this release.
    pub const LATEST: RecordLevel = RecordLevel::DocumentPatches;
}

/// The first line of the file at each level.
const HEADS: [(RecordLevel, &str); 3] = [
    (RecordLevel::Basic, HEAD),
    (RecordLevel::Documents, HEAD_WITH_DOCUMENTS),
    (RecordLevel::DocumentPatches, HEAD_WITH_PATCHES),
];

/// The content of the node state file: the node's latest incarnation and the state of its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeStateFile {
    /// The boot number of the incarnation.
    pub boot: Boot,
    /// The history of starts. It exposes a restore from an older copy, even one that was shut down
    /// cleanly.
    pub starts: StartHistory,
    /// Whether the process shut down with everything synced.
    pub clean: bool,
    /// Whether it did, and the next start may inherit its lasting actor.
    pub passes_actor_on: bool,
    /// Whether all acknowledged writes are present. If not, they still have to be restored from
    /// peers.
    pub complete: bool,
    /// Vnodes that may be stale because some of their records were corrupt.
    pub damaged: BTreeSet<VnodeId>,
    /// The peers recorded as absent.
    pub absent_peers: AbsentPeers,
    /// The records that the cluster takes.
    pub record_level: RecordLevel,
    /// The machine's boot id when recovery last completed; empty if unknown.
    pub machine_boot_id: String,
    /// The directory's layout; `None` in format 1.
    pub layout: Option<LogLayout>,
    /// The record of secret rotation; `None` if the last run used only the original secret.
    pub rotated_identity: Option<RotatedIdentity>,
    /// The directory's stamp after the last start; `None` if an earlier release made that.
    pub stamp: Option<String>,
    /// The directory's lineage.
    pub lineage: Lineage,
    /// When it learned of its last fork.
    pub forked_at: Hlc,
    /// Whether it has acknowledged a write alone, although the contract asks for more copies.
    pub has_sole_copies: bool,
    /// The unfinished repairs.
    pub partial_repair: PartialRepair,
    /// Whose directory it is, and which files it must have.
    pub directory: DirectoryRecord,
}

/// The repairs that have changed some keys and are not over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartialRepair {
    /// One from a replica in the node's quorums.
    pub is_local: bool,
    /// One from another region.
    pub is_remote: bool,
}

impl NodeStateFile {
    /// The cluster ids for the secrets that were accepted in the last run, in that run's order.
    pub fn cluster_ids(self) -> Vec<u64> {
        match self.rotated_identity {
            Some(rotated) => rotated.clusters,
            None => self.layout.iter().map(|layout| layout.cluster).collect(),
        }
    }
}

/// Formats the file's text.
pub(super) fn format(state: &NodeStateFile) -> String {
    let NodeStateFile {
        boot,
        starts,
        clean,
        complete,
        damaged,
        absent_peers,
        machine_boot_id,
        layout,
        rotated_identity,
        record_level,
        stamp,
        lineage,
        forked_at,
        has_sole_copies,
        partial_repair,
        passes_actor_on,
        directory,
    } = state;
    let yes = |flag: &bool| if *flag { "yes" } else { "no" };
    let (start, clean, complete) = (starts.last(), yes(clean), yes(complete));
    let (_, head) = HEADS[*record_level as usize];
    let mut text =
        format!("{head}boot {}\nstart {start}\nclean {clean}\nwhole {complete}\n", boot.0);
    text += &format!("machine {machine_boot_id}\n");
    if let Some(LogLayout { vnodes, lanes, cluster }) = layout {
        text += &format!("vnodes {vnodes}\nlanes {lanes}\ncluster {cluster:016x}\n");
    }
    if !damaged.is_empty() {
        let vnodes: String = damaged.iter().map(|vnode| format!(" {}", vnode.0)).collect();
        text += &format!("damaged{vnodes}\n");
    }
    text += &absent_peers.lines();
    if *has_sole_copies {
        text += "sole yes\n";
    }
    if partial_repair.is_local {
        text += "partial yes\n";
    }
    if partial_repair.is_remote {
        text += "remote yes\n";
    }
    if *passes_actor_on {
        text += "heir yes\n";
    }
    let (_, marks) = starts.retained();
    let marks: String = marks.map(|mark| format!(" {mark:016x}")).collect();
    text += &format!("marks{marks}\n");
    if let Some(stamp) = stamp {
        text += &format!("stamp {stamp}\n");
    }
    if *lineage != Lineage::default() {
        let Lineage { fork, resets, continuity } = *lineage;
        text += &format!("lineage {fork:x} {resets:x} {}\n", continuity as u8);
    }
    if *forked_at > Hlc::ZERO {
        text += &format!("forked {:x}\n", forked_at.0);
    }
    if let Some(RotatedIdentity { seed, clusters }) = rotated_identity {
        let clusters: String = clusters.iter().map(|cluster| format!(" {cluster:016x}")).collect();
        text += &format!("seed {:016x}\nclusters{clusters}\n", seed.0);
    }
    text + &directory.lines()
}

/// Parses the file's text; `None` if it is corrupt or has an unknown format.
pub(super) fn parse(text: &str) -> Option<NodeStateFile> {
    if let Some(number) = text.strip_prefix(HEAD_1) {
        let boot = Boot(number.trim_end().parse().ok()?);
        // In format 1, every start was a new incarnation.
        let starts = StartHistory::without_nonces(u32::from(boot.0));
        let (damaged, machine_boot_id, layout) = (BTreeSet::new(), String::new(), None);
        let (clean, complete, rotated_identity, absent_peers) =
            (false, true, None, AbsentPeers::default());
        return Some(NodeStateFile {
            boot,
            starts,
            clean,
            complete,
            damaged,
            absent_peers,
            machine_boot_id,
            layout,
            rotated_identity,
            record_level: RecordLevel::Basic,
            stamp: None,
            lineage: Lineage::default(),
            forked_at: Hlc::ZERO,
            has_sole_copies: false,
            partial_repair: PartialRepair::default(),
            passes_actor_on: false,
            directory: DirectoryRecord::default(),
        });
    }
    let marked =
        HEADS.into_iter().find_map(|(level, head)| Some((level, text.strip_prefix(head)?)));
    let rest = marked.map(|(_, rest)| rest).or_else(|| text.strip_prefix(HEAD_2))?;
    let value = |name: &str| {
        let mut lines = rest.lines().filter_map(|line| line.split_once(' '));
        lines.find_map(|(field, value)| (field == name).then_some(value))
    };
    let flag = |name: &str| match value(name)? {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    };
    let layout = LogLayout {
        vnodes: value("vnodes")?.parse().ok().filter(|vnodes| *vnodes > 0)?,
        lanes: value("lanes")?.parse().ok().filter(|lanes| *lanes > 0)?,
        cluster: u64::from_str_radix(value("cluster")?, 16).ok()?,
    };
    let damaged = value("damaged").into_iter().flat_map(|vnodes| vnodes.split(' '));
    let damaged = damaged.map(|vnode| vnode.parse().map(VnodeId).ok()).collect::<Option<_>>()?;
    let rotated_identity = match (value("seed"), value("clusters")) {
        (None, None) => None,
        (seed, clusters) => Some(RotatedIdentity {
            seed: HashSeed(u64::from_str_radix(seed?, 16).ok()?),
            clusters: parse_hex_list(clusters?)?,
        }),
    };
    let start = value("start")?.parse().ok()?;
    let starts = match marked {
        // A file in this format has the nonce of at least one start.
        Some(_) => marked_starts(start, value("marks")?)?,
        None => StartHistory::without_nonces(start),
    };
    Some(NodeStateFile {
        boot: Boot(value("boot")?.parse().ok()?),
        starts,
        clean: flag("clean")?,
        complete: if marked.is_some() { flag("whole")? } else { true },
        damaged,
        absent_peers: AbsentPeers::parse(value)?,
        record_level: marked.map(|(level, _)| level).unwrap_or_default(),
        machine_boot_id: value("machine")?.to_owned(),
        layout: Some(layout),
        rotated_identity,
        stamp: value("stamp").map(str::to_owned),
        lineage: value("lineage").map_or(Some(Lineage::default()), parse_lineage)?,
        forked_at: Hlc(u64::from_str_radix(value("forked").unwrap_or("0"), 16).ok()?),
        has_sole_copies: flag("sole") == Some(true),
        partial_repair: PartialRepair {
            is_local: flag("partial") == Some(true),
            is_remote: flag("remote") == Some(true),
        },
        passes_actor_on: flag("heir") == Some(true),
        directory: DirectoryRecord::parse(value)?,
    })
}

fn parse_lineage(text: &str) -> Option<Lineage> {
    let [fork, resets, continuity] = parse_hex_list(text)?[..] else { return None };
    let continuity = Continuity::from_code(continuity.try_into().ok()?)?;
    Some(Lineage { fork, resets: resets.try_into().ok()?, continuity })
}

/// The starts up to `last`, the latest of which have the nonces in `marks`.
fn marked_starts(last: u32, marks: &str) -> Option<StartHistory> {
    let marks = parse_hex_list(marks)?;
    let first = last.checked_add(1)?.checked_sub(marks.len() as u32).filter(|first| *first > 0)?;
    Some(StartHistory::with_nonces(first, marks))
}

/// Parses space-separated hexadecimal numbers.
pub(super) fn parse_hex_list(text: &str) -> Option<Vec<u64>> {
    text.split(' ').map(|number| u64::from_str_radix(number, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WANTED: LogLayout = LogLayout { vnodes: 256, lanes: 4, cluster: 0xC0FFEE };

    #[test]
    fn format_is_stable_and_round_trips() {
        let state = NodeStateFile {
            record_level: RecordLevel::Basic,
            stamp: None,
            lineage: Lineage::default(),
            forked_at: Hlc::ZERO,
            has_sole_copies: false,
            partial_repair: PartialRepair::default(),
            passes_actor_on: false,
            directory: DirectoryRecord::default(),
            boot: Boot(7),
            starts: StartHistory::with_nonces(11, [0x9FD3, 0xC0FF_EE00_C0FF_EE00]),
            clean: false,
            complete: true,
            damaged: BTreeSet::new(),
            absent_peers: AbsentPeers::default(),
            machine_boot_id: "7cd9b1c5".to_owned(),
            layout: Some(WANTED),
            rotated_identity: None,
        };
        let text = "kvorum-life 3\nboot 7\nstart 12\nclean no\nwhole yes\nmachine 7cd9b1c5\n\
                    vnodes 256\nlanes 4\ncluster 0000000000c0ffee\n\
                    marks 0000000000009fd3 c0ffee00c0ffee00\n";
        assert_eq!(format(&state), text);
        assert_eq!(parse(text), Some(state));
        let claimed = RotatedIdentity { seed: HashSeed(0x5EED), clusters: vec![0xC0FFEE, 7] };
        let changed = NodeStateFile { rotated_identity: Some(claimed), ..parse(text).unwrap() };
        let recorded = "seed 0000000000005eed\nclusters 0000000000c0ffee 0000000000000007\n";
        assert_eq!(format(&changed), format!("{text}{recorded}"));
        assert_eq!(parse(&format(&changed)), Some(changed));
        assert_eq!(parse(&format!("{text}seed 1\n")), None);
        let sole = text.replace("marks", "sole yes\nmarks");
        assert_eq!(parse(&sole).map(|it| (it.has_sole_copies, format(&it))), Some((true, sole)));
        let stamped = format!("{text}stamp 1-2.3\nlineage 1c0ffee00c0 b 2\nforked 1a\n");
        let continuity = Continuity::ReplacedWithOthers;
        let lineage = Lineage { fork: 0x1C0_FFEE_00C0, resets: 11, continuity };
        assert_eq!(parse(&stamped).map(|it| (it.lineage, format(&it))), Some((lineage, stamped)));
        // Truncation within the last number goes undetected, which is why the file is replaced
        // atomically.
        for at in 0..text.len() - 17 {
            assert_eq!(parse(&text[..at]).filter(|_| !text[..at].contains("marks")), None, "{at}");
        }
    }
}
