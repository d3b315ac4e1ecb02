//! Whose directory this is, and which files it must have: optional lines of the file `life`.
//!
//! ```text
//! node 3                       the node that it belongs to
//! id 5f3a…                     random; its [lanes](super::log_owner) name it
//! history 2 6b2f01c09e…        the stage and the ids of its [history](kvorum_membership::history)
//! unmet 4 5                    the members that this history has not met yet
//! bounds yes                   the logs keep their [bounds](crate::log::bounds)
//! epoch 7                      the file `topology` has at least this epoch
//! files met group              those of these files that were seen
//! active 9fd310b2              the nonce of its last [active](kvorum_membership::divergence) start
//! copied 10b29fd3              that of the last start that found it to be a copy
//! born 1835021-1799…           its [stamp](super::birth_stamp), which differs in a copy
//! mount 2                      how many starts have found that its page cache may have been lost
//! actor 9fd310b2               its [pool of actors](kvorum_membership::actor_pool): the current one,
//! ended 10b29fd3 …             those that have ended,
//! spares 5c1e07aa …            and the spares
//! ```
//!
//! An earlier release drops these lines when it starts. So a directory that it has run last is
//! taken as found.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use kvorum_base::id::NodeId;
use kvorum_membership::actor_pool::ActorPool;
use kvorum_membership::history::{History, HistoryStage};
use kvorum_runtime::host;

use super::NodeState;
use super::state_file::parse_hex_list;

/// What a directory records about itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DirectoryRecord {
    /// The node that it belongs to.
    pub owner: Option<NodeId>,
    /// Its random id; 0 if it has none yet.
    pub(crate) id: u64,
    /// The histories that it has been part of.
    pub history: Option<History>,
    /// Whether the bounds in its logs are valid, and every lane of the node's own log has had them.
    pub has_bounds: bool,
    /// A lower bound on the epoch of its stored topology; 0 if it need not have one.
    pub(crate) topology_epoch: u64,
    /// The names of the metadata files that it has had.
    pub(crate) files: BTreeSet<String>,
    /// The nonce of the last start in which it had a link or changed its topology.
    pub last_active: Option<u32>,
    /// That of the last start that found it to be a copy.
    pub last_copied: Option<u32>,
    /// The stamp that the last start has given it.
    pub(crate) birth_stamp: Option<String>,
    /// How often it may have been mounted again; `None` if the last start has not marked the cache.
    pub(crate) mount: Option<u64>,
    /// The actors that it may use again.
    pub(crate) actors: ActorPool,
}

/// A line that lists `values`, unless there are none.
fn line(name: &str, values: impl IntoIterator<Item = impl ToString>) -> String {
    let values: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    if values.is_empty() { String::new() } else { format!("{name} {}\n", values.join(" ")) }
}

impl DirectoryRecord {
    /// Formats the lines of the state file.
    pub(super) fn lines(&self) -> String {
        let mut text = line("node", self.owner.map(|node| node.0));
        text += &line("id", (self.id > 0).then(|| format!("{:x}", self.id)));
        if let Some(History { stage, ids, unmet }) = &self.history {
            let numbers = [*stage as u64].into_iter().chain(ids.iter().copied());
            text += &line("history", numbers.map(|number| format!("{number:x}")));
            text += &line("unmet", unmet.iter().map(|node| node.0));
        }
        text += &line("bounds", self.has_bounds.then_some("yes"));
        text += &line("epoch", Some(self.topology_epoch).filter(|epoch| *epoch > 0));
        text += &line("files", &self.files);
        text += &line("active", self.last_active.map(|nonce| format!("{nonce:x}")));
        text += &line("copied", self.last_copied.map(|nonce| format!("{nonce:x}")));
        text += &line("born", &self.birth_stamp);
        text += &line("mount", self.mount);
        let ActorPool { current, ended, spares } = &self.actors;
        for (name, actors) in [("actor", current.as_slice()), ("ended", ended), ("spares", spares)]
        {
            text += &line(name, actors.iter().map(|actor| format!("{actor:x}")));
        }
        text
    }

    /// Parses the lines that `field` looks up by name; `None` if one is invalid.
    pub(super) fn parse<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Option<DirectoryRecord> {
        let words = |name| field(name).into_iter().flat_map(|words| words.split(' '));
        let unmet = words("unmet").map(|node| node.parse().map(NodeId).ok());
        let history = match field("history") {
            None => None,
            Some(numbers) => {
                let numbers = parse_hex_list(numbers)?;
                let (stage, ids) = numbers.split_first().filter(|(_, ids)| !ids.is_empty())?;
                let stage = HistoryStage::from_code((*stage).try_into().ok()?)?;
                let (ids, unmet) = (ids.iter().copied().collect(), unmet.collect::<Option<_>>()?);
                Some(History { stage, ids, unmet })
            }
        };
        let nonce = |name| field(name).map(|it| u32::from_str_radix(it, 16)).transpose().ok();
        let actors = |name| words(name).map(|it| u32::from_str_radix(it, 16).ok()).collect();
        let [ended, spares]: [Option<Vec<u32>>; 2] = ["ended", "spares"].map(actors);
        Some(DirectoryRecord {
            actors: ActorPool { current: nonce("actor")?, ended: ended?, spares: spares? },
            last_active: nonce("active")?,
            last_copied: nonce("copied")?,
            owner: field("node").map(str::parse).transpose().ok()?.map(NodeId),
            id: u64::from_str_radix(field("id").unwrap_or("0"), 16).ok()?,
            history,
            has_bounds: field("bounds") == Some("yes"),
            topology_epoch: field("epoch").unwrap_or("0").parse().ok()?,
            files: words("files").map(str::to_owned).collect(),
            birth_stamp: field("born").map(str::to_owned),
            mount: field("mount").map(str::parse).transpose().ok()?,
        })
    }

    /// Records a start. Without a mark in the cache, that is on a new mount.
    pub(super) fn count_mount(&mut self, has_cache_mark: bool) {
        self.mount = Some(self.mount.map_or(0, |count| count + u64::from(!has_cache_mark)));
    }

    /// Names the page cache that has the directory's unsynced writes; empty if the system does not say.
    pub(super) fn cache_id(&self) -> String {
        match (host::boot_id(), self.mount) {
            (boot, Some(mount @ 1..)) if !boot.is_empty() => format!("{boot}+{mount}"),
            (boot, _) => boot,
        }
    }
}

/// The node that the directory `dir` belongs to, if it records one. Changes nothing.
///
/// # Errors
/// The state file cannot be read or is invalid.
pub fn owner_of(dir: &Path) -> io::Result<Option<NodeId>> {
    Ok(super::read(dir)?.and_then(|state| state.directory.owner))
}

impl NodeState {
    /// What the directory records about itself.
    pub fn directory(&self) -> DirectoryRecord {
        self.with_state(|state| state.directory.clone())
    }

    /// Names the page cache that has the directory's unsynced writes. It changes with a reboot, and
    /// when the volume is mounted again. It is empty if the system does not say.
    pub fn cache_id(&self) -> String {
        self.with_state(|state| state.directory.cache_id())
    }

    /// Persists the directory's owner and history.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_identity(&self, owner: NodeId, history: History) -> io::Result<()> {
        self.update(|state| {
            (state.directory.owner, state.directory.history) = (Some(owner), Some(history));
        })
    }

    /// Records that the directory is active in the start with this nonce.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_activity(&self, nonce: u32) -> io::Result<()> {
        self.update(|state| state.directory.last_active = Some(nonce))
    }

    /// Changes the pool of actors. The file is written only if that makes a difference.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn update_actors(&self, change: impl Fn(&mut ActorPool)) -> io::Result<()> {
        let before = self.with_state(|state| state.directory.actors.clone());
        let mut after = before.clone();
        change(&mut after);
        match after == before {
            true => Ok(()),
            false => self.update(|state| change(&mut state.directory.actors)),
        }
    }

    /// Records that every lane of the log has its bounds.
    ///
    /// # Errors
    /// The directory cannot be written. The next start takes the log as found.
    pub fn record_bounds(&self) -> io::Result<()> {
        self.update(|state| state.directory.has_bounds = true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_stable_and_round_trip() {
        let history = History {
            stage: HistoryStage::Established,
            ids: [0xA, 0xB0].into(),
            unmet: [NodeId(4)].into(),
        };
        let record = DirectoryRecord {
            owner: Some(NodeId(3)),
            id: 0xC1,
            history: Some(history),
            has_bounds: true,
            topology_epoch: 7,
            files: ["group", "met"].map(str::to_owned).into(),
            last_active: Some(0x1a),
            last_copied: Some(0x2b),
            birth_stamp: Some("12-34".to_owned()),
            mount: Some(2),
            actors: ActorPool { current: Some(0x3c), ended: vec![0x4d], spares: vec![5, 6] },
        };
        let text = "node 3\nid c1\nhistory 2 a b0\nunmet 4\nbounds yes\nepoch 7\nfiles group met\n\
                    active 1a\ncopied 2b\nborn 12-34\nmount 2\nactor 3c\nended 4d\nspares 5 6\n";
        assert_eq!(record.lines(), text);
        let field =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        assert_eq!(DirectoryRecord::parse(field), Some(record));
        assert_eq!(DirectoryRecord::default().lines(), "");
    }
}
