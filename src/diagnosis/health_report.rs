//! What only a member itself knows about its health, and how that is sent to the asked node.
//!
//! ```text
//!  unready s │ awaited: v × u16 │ damaged vnodes v │ in doubt v │ maxmemory v │ maxdisk v
//!  │ hints are nearly full u8 │ tombstones s │ certificate days + 1 v │ log error s
//!  │ v × (prefix s │ cause u8 │ rejects reads u8 │ vnodes u16)
//!  │ v × (group u64 │ state u8 │ voters: v × u16) │ v × restore s
//!  │ v × (database v │ incomplete key s) │ is following u8 │ awaited for repair: v × u16
//!  │ may have parts u8 │ cannot vote u8 │ v × marked database v
//!  │ unproven expiries v │ v × damaged file s │ silent losses v │ v × set-aside file s
//!  │ set-aside failures v │ v × superseded log s │ unlinked: v × u16
//!  │ restored keys v │ unreadable keys v │ v × (database v │ unreadable key s)
//!  │ damage in use u8 │ hours since the last scrub + 1 v │ is low on space u8 │ log bytes v
//!  │ page file bytes v │ release s │ client port is open u8 │ peer port is open u8
//!  │ looks like a cluster u8 │ Redis's dump s │ systemd unit s
//!  │ holders of the upgrade: v × u16 │ has taken its final step u8 │ outsiders: v × u16
//!  │ directory is gone u8 │ has a busy script u8 │ is at maxclients u8 │ v × client setting s
//!  │ seconds since the last round of a backup + 1 v │ the same of an export v
//!  │ freed search indexes v │ bytes of search indexes v
//! ```
//!
//! `v` is a varint, and `s` a string with its length, which is 0 for none. Further bytes are
//! ignored, so that a later release can append fields. 0.3.0 sends none of the last ten lines.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_ring::topology::groups::GroupId;

/// A member's report about itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HealthReport {
    /// Why it is not ready, phrased to follow "it …".
    pub unready: Option<String>,
    /// The members that may hold writes or metadata that it has lost.
    pub awaited: BTreeSet<NodeId>,
    /// Vnodes that have lost records which no replica can restore.
    pub damaged_vnodes: u64,
    /// Requests across shards that are in doubt in the shards that it leads.
    pub in_doubt: u64,
    /// The settings of these names; 0 for no limit.
    pub maxmemory: u64,
    pub maxdisk: u64,
    pub are_hints_nearly_full: bool,
    /// Its overdue tombstones, phrased to follow its name.
    pub tombstones: Option<String>,
    /// Whole days for which its TLS certificate is still valid.
    pub certificate_days: Option<u32>,
    /// Why one of its logs is not writable.
    pub log_error: Option<String>,
    pub rejections: Vec<KeyspaceRejection>,
    /// Its part in the groups of which it knows no leader.
    pub leaderless_groups: Vec<GroupReport>,
    /// The commands that finish the unfinished restores, if it coordinates their marker. Clients
    /// can write that key.
    pub restores: Vec<String>,
    /// The database and the name of each key that those have written only in part.
    pub incomplete_keys: Vec<(u64, Vec<u8>)>,
    /// The databases that have their marker.
    pub marked_databases: BTreeSet<u64>,
    /// Whether it coordinates the marker of an import that has not cut over.
    pub is_following: bool,
    /// The unreachable members that may have the rest of its interrupted repair.
    pub awaited_for_repair: BTreeSet<NodeId>,
    /// Whether it may have a part of a transaction until its repair is done.
    pub may_have_parts: bool,
    /// Whether it is a replica of a Raft group in which it does not vote yet.
    pub cannot_vote: bool,
    /// The expired keys that it has just deleted, although their TTLs may have been extended.
    pub unproven_expiries: u64,
    /// The files that it has lately found missing or damaged.
    pub damaged_files: Vec<String>,
    /// Keys whose values it has taken back from the other replicas.
    pub silent_losses: u64,
    /// The paths of its files of keys that were set aside after the loss of a disk.
    pub set_aside_files: Vec<String>,
    /// Keys that it has dropped without room to keep a copy.
    pub set_aside_failures: u64,
    /// The paths of its `linear` logs that a recovery has superseded.
    pub superseded_logs: Vec<String>,
    /// The members that it takes for dead.
    pub unlinked: BTreeSet<NodeId>,
    /// The damaged values that it has replaced from other replicas since its start.
    pub restored_keys: u64,
    /// The keys whose values it cannot read or restore, and the database and name of some.
    pub unreadable_key_count: u64,
    pub unreadable_keys: Vec<(u64, Vec<u8>)>,
    /// Whether it has found damage in its log while it ran.
    pub has_damage_in_use: bool,
    /// Whole hours since its last scrub ended.
    pub scrub_age_hours: Option<u64>,
    /// Whether its disk has only the reserve for deletes left.
    pub is_low_on_space: bool,
    /// What its logs and its page files take of the disk.
    pub log_bytes: u64,
    pub page_file_bytes: u64,
    /// Its version; `None` for 0.3.0.
    pub release: Option<String>,
    /// Whether other machines can use its client port, or its peer port, without any credentials.
    pub is_client_port_open: bool,
    pub is_peer_port_open: bool,
    /// Whether it answers cluster clients although no other setting asks for that.
    pub looks_like_cluster: bool,
    /// The path of an RDB file that Redis has left in its directory.
    pub redis_dump: Option<String>,
    /// The members that it has last seen to keep an upgrade from becoming final.
    pub upgrade_holders: BTreeSet<NodeId>,
    /// Whether the previous release refuses its directory.
    pub has_taken_final_step: bool,
    /// The nodes that have lately tried to link with it as initial members, and are none.
    pub outsiders: BTreeSet<NodeId>,
    /// Whether its data directory is no longer where it was opened.
    pub is_directory_gone: bool,
    /// Whether a script has run past `busy-reply-threshold`.
    pub has_busy_script: bool,
    pub is_at_maxclients: bool,
    /// The settings that clients expect to be equal on all members, each as `NAME VALUE`. The
    /// value of a password is a digest.
    pub client_settings: Vec<String>,
    /// The age in seconds of the last round of `backup --follow`, and of `export --follow`.
    pub round_ages_s: [Option<u64>; 2],
    /// The search indexes that it has freed because they do not fit in `maxmemory`.
    pub freed_indexes: u64,
    pub index_bytes: u64,
    /// The systemd unit that runs it.
    pub systemd_unit: Option<String>,
}

/// Vnodes of a keyspace for which the member, as their coordinator or leader, rejects writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyspaceRejection {
    pub prefix: Vec<u8>,
    pub cause: RejectionCause,
    pub includes_reads: bool,
    pub vnodes: u16,
}

/// Why a coordinator rejects requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RejectionCause {
    TooFewReplicas,
    Maxmemory,
    Maxdisk,
    LogError,
    Damage,
}

/// A member's part in a `linear` group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupReport {
    pub id: GroupId,
    pub state: VoterState,
    /// The voters according to its log; empty if it has none.
    pub voters: BTreeSet<NodeId>,
}

/// Whether a replica can take part in an election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoterState {
    Ready,
    Loading,
    /// It has no log, or may have lost a part of it.
    LostData,
}

impl HealthReport {
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_text(self.unready.as_deref(), &mut out);
        put_nodes(&self.awaited, &mut out);
        for number in [self.damaged_vnodes, self.in_doubt, self.maxmemory, self.maxdisk] {
            out.put_varint(number);
        }
        out.put_u8(self.are_hints_nearly_full.into());
        put_text(self.tombstones.as_deref(), &mut out);
        out.put_varint(self.certificate_days.map_or(0, |days| u64::from(days) + 1));
        put_text(self.log_error.as_deref(), &mut out);
        out.put_varint(self.rejections.len() as u64);
        for rejection in &self.rejections {
            out.put_bytes(&rejection.prefix);
            out.put_u8(rejection.cause as u8);
            out.put_u8(rejection.includes_reads.into());
            out.put_u16(rejection.vnodes);
        }
        out.put_varint(self.leaderless_groups.len() as u64);
        for group in &self.leaderless_groups {
            out.put_u64(group.id.0);
            out.put_u8(group.state as u8);
            put_nodes(&group.voters, &mut out);
        }
        put_texts(&self.restores, &mut out);
        put_keys(&self.incomplete_keys, &mut out);
        out.put_u8(self.is_following.into());
        put_nodes(&self.awaited_for_repair, &mut out);
        out.put_u8(self.may_have_parts.into());
        out.put_u8(self.cannot_vote.into());
        out.put_varint(self.marked_databases.len() as u64);
        self.marked_databases.iter().for_each(|&database| out.put_varint(database));
        out.put_varint(self.unproven_expiries);
        put_texts(&self.damaged_files, &mut out);
        out.put_varint(self.silent_losses);
        put_texts(&self.set_aside_files, &mut out);
        out.put_varint(self.set_aside_failures);
        put_texts(&self.superseded_logs, &mut out);
        put_nodes(&self.unlinked, &mut out);
        out.put_varint(self.restored_keys);
        out.put_varint(self.unreadable_key_count);
        put_keys(&self.unreadable_keys, &mut out);
        out.put_u8(self.has_damage_in_use.into());
        out.put_varint(self.scrub_age_hours.map_or(0, |hours| hours + 1));
        out.put_u8(self.is_low_on_space.into());
        out.put_varint(self.log_bytes);
        out.put_varint(self.page_file_bytes);
        put_text(self.release.as_deref(), &mut out);
        for flag in [self.is_client_port_open, self.is_peer_port_open, self.looks_like_cluster] {
            out.put_u8(flag.into());
        }
        put_text(self.redis_dump.as_deref(), &mut out);
        put_text(self.systemd_unit.as_deref(), &mut out);
        put_nodes(&self.upgrade_holders, &mut out);
        out.put_u8(self.has_taken_final_step.into());
        put_nodes(&self.outsiders, &mut out);
        for flag in [self.is_directory_gone, self.has_busy_script, self.is_at_maxclients] {
            out.put_u8(flag.into());
        }
        put_texts(&self.client_settings, &mut out);
        self.round_ages_s.iter().for_each(|age| out.put_varint(age.map_or(0, |age| age + 1)));
        out.put_varint(self.freed_indexes);
        out.put_varint(self.index_bytes);
        out
    }

    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<HealthReport, WireError> {
        let at = &mut Cursor::new(bytes);
        Ok(HealthReport {
            unready: decode_text(at)?,
            awaited: decode_nodes(at)?,
            damaged_vnodes: at.varint()?,
            in_doubt: at.varint()?,
            maxmemory: at.varint()?,
            maxdisk: at.varint()?,
            are_hints_nearly_full: at.u8()? != 0,
            tombstones: decode_text(at)?,
            certificate_days: at.varint()?.checked_sub(1).and_then(|days| days.try_into().ok()),
            log_error: decode_text(at)?,
            rejections: decode_list(at, decode_rejection)?,
            leaderless_groups: decode_list(at, decode_group)?,
            restores: decode_texts(at)?,
            incomplete_keys: decode_keys(at)?,
            is_following: at.u8()? != 0,
            awaited_for_repair: decode_nodes(at)?,
            may_have_parts: at.u8()? != 0,
            cannot_vote: at.u8()? != 0,
            marked_databases: decode_list(at, |at| at.varint())?,
            unproven_expiries: if at.is_empty() { 0 } else { at.varint()? },
            damaged_files: if at.is_empty() { Vec::new() } else { decode_texts(at)? },
            silent_losses: if at.is_empty() { 0 } else { at.varint()? },
            set_aside_files: if at.is_empty() { Vec::new() } else { decode_texts(at)? },
            set_aside_failures: if at.is_empty() { 0 } else { at.varint()? },
            superseded_logs: if at.is_empty() { Vec::new() } else { decode_texts(at)? },
            unlinked: if at.is_empty() { BTreeSet::new() } else { decode_nodes(at)? },
            restored_keys: if at.is_empty() { 0 } else { at.varint()? },
            unreadable_key_count: if at.is_empty() { 0 } else { at.varint()? },
            unreadable_keys: if at.is_empty() { Vec::new() } else { decode_keys(at)? },
            has_damage_in_use: !at.is_empty() && at.u8()? != 0,
            scrub_age_hours: if at.is_empty() { None } else { at.varint()?.checked_sub(1) },
            is_low_on_space: !at.is_empty() && at.u8()? != 0,
            log_bytes: if at.is_empty() { 0 } else { at.varint()? },
            page_file_bytes: if at.is_empty() { 0 } else { at.varint()? },
            release: if at.is_empty() { None } else { decode_text(at)? },
            is_client_port_open: !at.is_empty() && at.u8()? != 0,
            is_peer_port_open: !at.is_empty() && at.u8()? != 0,
            looks_like_cluster: !at.is_empty() && at.u8()? != 0,
            redis_dump: if at.is_empty() { None } else { decode_text(at)? },
            systemd_unit: if at.is_empty() { None } else { decode_text(at)? },
            upgrade_holders: if at.is_empty() { BTreeSet::new() } else { decode_nodes(at)? },
            has_taken_final_step: !at.is_empty() && at.u8()? != 0,
            outsiders: if at.is_empty() { BTreeSet::new() } else { decode_nodes(at)? },
            is_directory_gone: !at.is_empty() && at.u8()? != 0,
            has_busy_script: !at.is_empty() && at.u8()? != 0,
            is_at_maxclients: !at.is_empty() && at.u8()? != 0,
            client_settings: if at.is_empty() { Vec::new() } else { decode_texts(at)? },
            round_ages_s: match at.is_empty() {
                true => [None; 2],
                false => [at.varint()?.checked_sub(1), at.varint()?.checked_sub(1)],
            },
            freed_indexes: if at.is_empty() { 0 } else { at.varint()? },
            index_bytes: if at.is_empty() { 0 } else { at.varint()? },
        })
    }
}

fn put_text(text: Option<&str>, out: &mut Vec<u8>) {
    out.put_bytes(text.unwrap_or_default().as_bytes());
}

fn put_texts(texts: &[String], out: &mut Vec<u8>) {
    out.put_varint(texts.len() as u64);
    texts.iter().for_each(|text| put_text(Some(text), out));
}

fn put_nodes(nodes: &BTreeSet<NodeId>, out: &mut Vec<u8>) {
    out.put_varint(nodes.len() as u64);
    nodes.iter().for_each(|node| out.put_u16(node.0));
}

fn put_keys(keys: &[(u64, Vec<u8>)], out: &mut Vec<u8>) {
    out.put_varint(keys.len() as u64);
    for (database, name) in keys {
        out.put_varint(*database);
        out.put_bytes(name);
    }
}

fn decode_keys(at: &mut Cursor<'_>) -> Result<Vec<(u64, Vec<u8>)>, WireError> {
    decode_list(at, |at| Ok((at.varint()?, at.bytes()?.to_vec())))
}

/// Control characters become spaces, because the text ends on a terminal.
fn decode_text(at: &mut Cursor<'_>) -> Result<Option<String>, WireError> {
    let text = String::from_utf8_lossy(at.bytes()?).replace(char::is_control, " ");
    Ok((!text.is_empty()).then_some(text))
}

/// Each item takes at least a byte, so a false count ends with the input.
fn decode_list<T, List: FromIterator<T>>(
    at: &mut Cursor<'_>,
    decode: fn(&mut Cursor<'_>) -> Result<T, WireError>,
) -> Result<List, WireError> {
    (0..at.varint()?).map(|_| decode(at)).collect()
}

fn decode_texts(at: &mut Cursor<'_>) -> Result<Vec<String>, WireError> {
    decode_list(at, |at| Ok(decode_text(at)?.unwrap_or_default()))
}

fn decode_nodes(at: &mut Cursor<'_>) -> Result<BTreeSet<NodeId>, WireError> {
    decode_list(at, |at| at.u16().map(NodeId))
}

fn decode_rejection(at: &mut Cursor<'_>) -> Result<KeyspaceRejection, WireError> {
    use RejectionCause::{Damage, LogError, Maxdisk, Maxmemory, TooFewReplicas};
    let prefix = at.bytes()?.to_vec();
    let cause = [TooFewReplicas, Maxmemory, Maxdisk, LogError, Damage].get(usize::from(at.u8()?));
    let cause = *cause.ok_or(WireError::Malformed("cause of a rejection"))?;
    Ok(KeyspaceRejection { prefix, cause, includes_reads: at.u8()? != 0, vnodes: at.u16()? })
}

fn decode_group(at: &mut Cursor<'_>) -> Result<GroupReport, WireError> {
    use VoterState::{Loading, LostData, Ready};
    let id = GroupId(at.u64()?);
    let state = [Ready, Loading, LostData].get(usize::from(at.u8()?));
    let state = *state.ok_or(WireError::Malformed("state of a voter"))?;
    Ok(GroupReport { id, state, voters: decode_nodes(at)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_round_trips_and_a_truncated_one_is_rejected() {
        let nodes = BTreeSet::from([NodeId(2), NodeId(7)]);
        let report = HealthReport {
            unready: Some("is loading its log".to_owned()),
            awaited: nodes.clone(),
            damaged_vnodes: 1,
            in_doubt: 2,
            maxmemory: 3 << 30,
            maxdisk: 4,
            are_hints_nearly_full: true,
            tombstones: None,
            certificate_days: Some(0),
            log_error: Some("No space left on device".to_owned()),
            rejections: vec![KeyspaceRejection {
                prefix: b"q:".to_vec(),
                cause: RejectionCause::Damage,
                includes_reads: true,
                vnodes: 9,
            }],
            leaderless_groups: vec![GroupReport {
                id: GroupId(5),
                state: VoterState::LostData,
                voters: nodes,
            }],
            restores: vec!["kvorum restore -".to_owned()],
            incomplete_keys: vec![(3, b"queue".to_vec())],
            is_following: true,
            may_have_parts: true,
            cannot_vote: true,
            unproven_expiries: 6,
            damaged_files: vec!["met".to_owned()],
            silent_losses: 4,
            set_aside_files: vec!["/data/set-aside/1-after-loss.backup".to_owned()],
            set_aside_failures: 2,
            superseded_logs: vec!["/data/linear/0/old-1".to_owned()],
            unlinked: BTreeSet::from([NodeId(4)]),
            restored_keys: 5,
            unreadable_key_count: 9,
            unreadable_keys: vec![(1, b"user:7".to_vec())],
            has_damage_in_use: true,
            scrub_age_hours: Some(0),
            round_ages_s: [Some(0), None],
            freed_indexes: 2,
            index_bytes: 7,
            is_low_on_space: true,
            log_bytes: 9,
            page_file_bytes: 8,
            release: Some("0.4.0".to_owned()),
            is_client_port_open: true,
            is_peer_port_open: false,
            looks_like_cluster: true,
            redis_dump: Some("/data/dump.rdb".to_owned()),
            upgrade_holders: BTreeSet::from([NodeId(1)]),
            has_taken_final_step: true,
            outsiders: BTreeSet::from([NodeId(5)]),
            is_directory_gone: true,
            has_busy_script: false,
            is_at_maxclients: true,
            client_settings: vec!["databases 16".to_owned()],
            systemd_unit: Some("kvorum".to_owned()),
            marked_databases: BTreeSet::from([0, 3]),
            awaited_for_repair: BTreeSet::from([NodeId(3)]),
        };
        let bytes = report.to_bytes();
        assert_eq!(HealthReport::decode(&[&bytes[..], b"later"].concat()), Ok(report));
        let later_fields = b"\x06\x01\x03met";
        let released = bytes.windows(later_fields.len()).position(|it| it == later_fields).unwrap();
        assert_eq!(HealthReport::decode(&bytes[..released]).map(|it| it.unproven_expiries), Ok(0));
        assert!((0..released).all(|end| HealthReport::decode(&bytes[..end]).is_err()));
    }
}
