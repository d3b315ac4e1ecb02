//! Compares a running source with a cluster: types, contents, deadlines and function libraries.
//!
//! What Redis leaves unspecified is ignored: the order within hashes and sets, the encoding of a
//! HyperLogLog, and the times and counters of streams.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::iter::zip;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use kvorum_base::restore_marker::EXPORT_MARKER;
use kvorum_base::shared_sort::SharedSort;
use kvorum_command::string::hyperloglog_sketch::{HllRegisters, HllSketch, SketchEncoding};
use kvorum_json::error::JsonError;
use kvorum_json::parse::parse_json;
use kvorum_json::print::document_text;
use kvorum_json::value::{Json, JsonNumber};
use kvorum_rdb::encode::clamp_field_deadlines;
use kvorum_rdb::value::{RdbConsumer, RdbGroup, RdbValue};
use kvorum_rdb::{Dialect, payload};
use kvorum_resp::value::RespValue;

use super::connection::{Requester, successful};
use super::deadline::release;
use super::key_list::KeyList;
use super::key_scan::{
    DumpedKey, PAGE_KEYS_MAX, ask_each, dump_keys, for_each_page, libraries, source_libraries,
};
use super::report::{ROUNDED, TransferReport, counted};
use super::scope_map::ScopeMap;
use super::source::{LiveServer, Shard};
use super::source_check::read_completely;
use super::target::{TargetCluster, key_misfit};
use super::{about, describe_key};
use kvorum_net::resp_connection::RespConnection;

/// A key that differs is compared this often again, in case a command was on its way.
const RECHECKS: usize = 10;
const RECHECK_DELAY: Duration = Duration::from_millis(200);

/// The most differing keys that are remembered for that.
const SUSPECTS_MAX: usize = 100_000;

/// The most differences that are listed.
const LISTED_MAX: usize = 20;

/// How much a deadline that was computed from a TTL may be off.
const ESTIMATE_ERROR_MAX_MS: u64 = 2_000;

/// What is compared of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fingerprint {
    Absent,
    Unsupported,
    Present { type_name: &'static str, digest: u128, expire_at: Option<u64>, tolerance_ms: u64 },
}

impl Fingerprint {
    fn of(dumped: Option<&DumpedKey>, now_ms: u64) -> io::Result<Fingerprint> {
        let Some(dumped) = dumped else { return Ok(Fingerprint::Absent) };
        let mut value = match dumped.value() {
            Err(why) if why.kind() == ErrorKind::Unsupported => {
                return Ok(Fingerprint::Unsupported);
            }
            value => value?,
        };
        normalize(&mut value, now_ms);
        let expire_at = dumped.expire_at.map(release);
        if expire_at.is_some_and(|at| at <= now_ms) || value == RdbValue::Hash(Vec::new()) {
            return Ok(Fingerprint::Absent);
        }
        let digest = xxh3_128(&payload::encode(&value, Dialect::Redis));
        let tolerance_ms = if dumped.is_deadline_estimated { ESTIMATE_ERROR_MAX_MS } else { 0 };
        Ok(Fingerprint::Present { type_name: value.type_name(), digest, expire_at, tolerance_ms })
    }

    /// Takes the digest of `source` if both `keys` are documents that differ only by rounding.
    fn allow_rounding(&mut self, source: Fingerprint, keys: (&DumpedKey, &DumpedKey)) {
        if let (Fingerprint::Present { digest, .. }, Fingerprint::Present { digest: wanted, .. }) =
            (self, source)
            && *digest != wanted
            && let Ok(RdbValue::Document(one)) = keys.0.value()
            && let Ok(RdbValue::Document(other)) = keys.1.value()
            && let (Ok(one), Ok(other)) = (parse_sorted(&one), parse_sorted(&other))
            && are_close(&one, &other)
        {
            *digest = wanted;
        }
    }

    /// How `other` differs from this fingerprint of the source's key, if it does.
    fn difference(self, other: Fingerprint) -> Option<&'static str> {
        use Fingerprint::{Absent, Present, Unsupported};
        match (self, other) {
            (Absent, Absent) => None,
            (Unsupported, _) | (_, Unsupported) => Some("Kvorum cannot hold it"),
            (Absent, _) => Some("it is only in Kvorum"),
            (_, Absent) => Some("it is missing in Kvorum"),
            (
                Present { type_name, digest, expire_at, tolerance_ms },
                Present {
                    type_name: other_type, digest: other_digest, expire_at: other_at, ..
                },
            ) => match expire_at.zip(other_at) {
                _ if type_name != other_type => Some("the types differ"),
                _ if digest != other_digest => Some("the values differ"),
                Some((one, other)) if one.abs_diff(other) <= tolerance_ms => None,
                _ => (expire_at != other_at).then_some("the deadlines differ"),
            },
        }
    }
}

/// Whether two states of a key are known to be equal, or `one` has expired.
pub(super) fn is_covered_by(one: &DumpedKey, other: &DumpedKey, now_ms: u64) -> bool {
    match [one, other].map(|key| Fingerprint::of(Some(key), now_ms)) {
        [Ok(one), Ok(other)] => one == Fingerprint::Absent || one.difference(other).is_none(),
        _ => false,
    }
}

/// Servers differ in the order of members that removals leave.
fn parse_sorted(text: &[u8]) -> Result<Json<'_>, JsonError> {
    let mut root = parse_json(text, None)?;
    root.sort_members();
    Ok(root)
}

/// Whether two documents are equal but for the last bits of doubles. Redis does not always read a
/// decimal as the nearest double, so about one in ten differs.
fn are_close(one: &Json<'_>, other: &Json<'_>) -> bool {
    match (one, other) {
        (&Json::Number(JsonNumber::Float(one)), &Json::Number(JsonNumber::Float(other))) => {
            (one - other).abs() <= 4.0 * f64::EPSILON * one.abs()
        }
        (Json::Array(one), Json::Array(other)) => {
            one.len() == other.len() && zip(one, other).all(|(one, other)| are_close(one, other))
        }
        (Json::Object(one), Json::Object(other)) => {
            one.len() == other.len()
                && zip(one, other)
                    .all(|(one, other)| one.0 == other.0 && are_close(&one.1, &other.1))
        }
        _ => one == other,
    }
}

fn normalize(value: &mut RdbValue<'_>, now_ms: u64) {
    clamp_field_deadlines(value);
    match value {
        RdbValue::String(string) => {
            if let Ok(sketch) = HllSketch::parse(string) {
                let mut registers = HllRegisters::new();
                registers.merge(&sketch);
                *string = Cow::Owned(registers.encode(SketchEncoding::Dense));
            }
        }
        RdbValue::Document(text) => {
            let sorted = parse_sorted(text).and_then(|root| document_text(&root, text.len()));
            if let Ok(sorted) = sorted {
                *text = sorted.into();
            }
        }
        RdbValue::List(_) => {}
        RdbValue::Set(members) => members.sort_unstable(),
        RdbValue::Zset(members) => {
            members.sort_unstable_by(|one, other| one.0.cmp(&other.0));
            // Turns -0 into 0.
            members.iter_mut().for_each(|(_, score)| *score += 0.0);
        }
        RdbValue::Hash(fields) => {
            fields.iter_mut().for_each(|field| field.expire_at = field.expire_at.map(release));
            fields.retain(|field| field.expire_at.is_none_or(|at| at > now_ms));
            fields.sort_unstable();
        }
        RdbValue::Stream(_, metadata) => {
            (metadata.entries_added, metadata.max_deleted_id) = (0, (0, 0));
            metadata.groups.sort_unstable_by(|one, other| one.name.cmp(&other.name));
            metadata.groups.iter_mut().for_each(normalize_group);
        }
    }
}

/// Leaves a group's position, and the owner and count of each pending delivery.
fn normalize_group(group: &mut RdbGroup) {
    let owner =
        |delivery| RdbConsumer { name: group.owner_of(delivery).into(), ..Default::default() };
    group.consumers = group.pending.iter().map(owner).collect();
    for (nth, delivery) in group.pending.iter_mut().enumerate() {
        (delivery.consumer, delivery.delivered_at) = (Some(nth), 0);
    }
    group.entries_read = None;
}

/// A key that differs.
pub(super) struct KeyDifference {
    pub(super) database: u64,
    pub(super) key: Bytes,
    /// The source's key, if it has one.
    pub(super) dumped: Option<DumpedKey>,
    source: Fingerprint,
    reason: &'static str,
}

/// Connections to both sides.
pub(super) struct Comparison<'a> {
    source: &'a LiveServer,
    target: &'a TargetCluster,
    shards: Vec<(Shard, RespConnection)>,
    node: RespConnection,
    scopes: ScopeMap,
    skips_unsupported: bool,
    /// The documents that are equal only once the source's numbers are rounded.
    rounded: KeyList,
}

impl<'a> Comparison<'a> {
    pub(super) fn open(
        source: &'a LiveServer,
        shards: &[Shard],
        target: &'a TargetCluster,
        skips_unsupported: bool,
    ) -> io::Result<Comparison<'a>> {
        let connect = |it: &Shard| source.connect(&it.address).map(|link| (it.clone(), link));
        let shards = shards.iter().map(connect).collect::<io::Result<_>>()?;
        let (node, scopes) = (target.connect()?, ScopeMap::discover(Some(target))?);
        let rounded = KeyList::default();
        Ok(Comparison { source, target, shards, node, scopes, skips_unsupported, rounded })
    }

    /// The source's function libraries, if the cluster has others.
    pub(super) fn differing_libraries(
        &mut self,
        report: &mut TransferReport,
    ) -> io::Result<Option<Vec<Vec<u8>>>> {
        let mut texts = Vec::new();
        for (_, connection) in &mut self.shards {
            let Some(own) = source_libraries(connection, report)? else { return Ok(None) };
            texts.extend(own);
        }
        texts.shared_sort();
        texts.dedup();
        Ok((texts != libraries(&mut self.node)?).then_some(texts))
    }

    /// Compares every key of either side. `visit` gets the number of the source's keys that were
    /// compared since its last call, and the differences.
    pub(super) fn compare_all(
        &mut self,
        mut visit: impl FnMut(usize, Vec<KeyDifference>) -> io::Result<()>,
    ) -> io::Result<()> {
        for address in
            self.shards.iter().map(|(shard, _)| shard.address.clone()).collect::<Vec<_>>()
        {
            for_each_page(&mut self.source.connect(&address)?, |_, database, keys| {
                visit(keys.len(), self.compare(database, keys)?)
            })?;
        }
        let target = self.target;
        target.for_each_page(|_, database, keys| {
            let mut extra: Vec<Bytes> = keys.to_vec();
            for (shard, connection) in &mut self.shards {
                let own = keys_of(shard, connection, database, keys)?;
                for (key, reply) in own.iter().zip(ask_each(connection, "EXISTS", &own)?) {
                    if successful(reply)? != RespValue::Integer(0) {
                        extra.retain(|other| other != key);
                    }
                }
            }
            visit(0, self.compare(database, &extra)?)
        })
    }

    fn compare(&mut self, database: u64, keys: &[Bytes]) -> io::Result<Vec<KeyDifference>> {
        let is_marker = |key: &Bytes| {
            self.scopes.is_marker(database, key) || database == 0 && key == EXPORT_MARKER
        };
        let keys: Vec<Bytes> = keys.iter().filter(|key| !is_marker(key)).cloned().collect();
        let mut originals = std::collections::HashMap::new();
        for (shard, connection) in &mut self.shards {
            let own = keys_of(shard, connection, database, &keys)?;
            originals.extend(own.iter().cloned().zip(dump_keys(connection, &own)?));
        }
        let (fitting, misfits): (Vec<Bytes>, Vec<Bytes>) = keys
            .into_iter()
            .partition(|key| key_misfit(Some(self.target), database, key).is_none());
        if !fitting.is_empty() {
            self.node.select(database)?;
        }
        let copies = dump_keys(&mut self.node, &fitting)?.into_iter().map(Some);
        let (now_ms, mut differences) = (self.target.clock.now_ms(), Vec::new());
        for (key, copy) in
            fitting.into_iter().zip(copies).chain(misfits.into_iter().map(|it| (it, None)))
        {
            let fingerprint = |dumped: &Option<DumpedKey>| {
                let fingerprint = Fingerprint::of(dumped.as_ref(), now_ms);
                fingerprint.map_err(|why| about(describe_key(database, &key), why))
            };
            let dumped = originals.remove(&key).flatten();
            let source = fingerprint(&dumped)?;
            let (dumped_copy, mut copy) = (&copy, Fingerprint::Unsupported);
            if let Some(dumped_copy) = dumped_copy {
                copy = fingerprint(dumped_copy)?;
                if let Some(pair) = dumped.as_ref().zip(dumped_copy.as_ref()) {
                    copy.allow_rounding(source, pair);
                }
            }
            if self.skips_unsupported && [source, copy].contains(&Fingerprint::Unsupported) {
                continue;
            }
            if let Some(reason) = source.difference(copy) {
                differences.push(KeyDifference { database, key, dumped, source, reason });
            } else if dumped.as_ref().is_some_and(DumpedKey::is_rounded) {
                self.rounded.add(database, &key);
            }
        }
        Ok(differences)
    }
}

/// Selects `database` at a shard, and returns those of `keys` that it may have there.
fn keys_of(
    shard: &Shard,
    connection: &mut RespConnection,
    database: u64,
    keys: &[Bytes],
) -> io::Result<Vec<Bytes>> {
    let own: Vec<Bytes> = keys.iter().filter(|key| shard.slots.has_key(key)).cloned().collect();
    let select: [&[u8]; 2] = [b"SELECT", &database.to_string().into_bytes()];
    let lacks_database = !own.is_empty() && matches!(connection.ask(&select)?, RespValue::Error(_));
    Ok(if lacks_database { Vec::new() } else { own })
}

/// Compares both sides. Returns a line that says they are equal, or an error that lists the
/// differences.
pub fn verify(
    source: &LiveServer,
    target: &TargetCluster,
    report: &mut TransferReport,
) -> io::Result<String> {
    read_completely(source, report, |shards, report| {
        let comparison = Comparison::open(source, shards, target, report.skips_unsupported())?;
        list_differences(comparison, report)
    })
}

fn list_differences(
    mut comparison: Comparison<'_>,
    report: &mut TransferReport,
) -> io::Result<String> {
    let (mut suspects, mut compared, mut overflow) = (Vec::new(), 0, 0);
    comparison.compare_all(|count, differences| {
        for difference in differences {
            match suspects.len() < SUSPECTS_MAX {
                true => suspects.push(KeyDifference { dumped: None, ..difference }),
                false => overflow += 1,
            }
        }
        compared += count as u64;
        report.show_status(|_| format!("compared {}", counted(compared, "key")));
        Ok(())
    })?;
    suspects
        .shared_sort_by(|one, other| (one.database, &one.key).cmp(&(other.database, &other.key)));
    suspects.dedup_by(|one, other| (one.database, &one.key) == (other.database, &other.key));
    for _ in 0..RECHECKS {
        if suspects.is_empty() || overflow > 0 {
            break;
        }
        thread::sleep(RECHECK_DELAY);
        suspects = recheck(&mut comparison, &suspects)?;
    }
    let line = |one: &KeyDifference| {
        format!("\n  {}: {}", describe_key(one.database, &one.key), one.reason)
    };
    let mut list: String = suspects.iter().take(LISTED_MAX).map(line).collect();
    let do_libraries_differ = comparison.differing_libraries(report)?.is_some();
    if do_libraries_differ {
        list += "\n  the function libraries differ";
    }
    let compared = format!("compared {}", counted(compared, "key"));
    let (verdict, rounded) = match comparison.rounded {
        keys if keys.is_empty() => ("no difference", String::new()),
        // No import could remove this difference, so it is no error.
        keys => ("equal except for rounded numbers", format!("\n{ROUNDED}{keys}")),
    };
    if list.is_empty() {
        return Ok(report.with_remarks(format!("{compared}: {verdict}{rounded}")));
    }
    list += &rounded;
    let differing = suspects.len() as u64 + overflow + u64::from(do_libraries_differ);
    Err(io::Error::other(format!("{compared}: {} found{list}", counted(differing, "difference"))))
}

/// Those of `suspects` that still differ.
fn recheck(
    comparison: &mut Comparison<'_>,
    suspects: &[KeyDifference],
) -> io::Result<Vec<KeyDifference>> {
    let mut remaining = Vec::new();
    let databases = suspects.chunk_by(|one, other| one.database == other.database);
    for page in databases.flat_map(|all| all.chunks(PAGE_KEYS_MAX)) {
        let keys: Vec<Bytes> = page.iter().map(|one| one.key.clone()).collect();
        for mut now in comparison.compare(page[0].database, &keys)? {
            let before = page.iter().find(|before| before.key == now.key);
            if before.is_some_and(|before| before.source.difference(now.source).is_some())
                && now.source != Fingerprint::Unsupported
            {
                now.reason = "it keeps changing at the source; pause the writers to compare it";
            }
            remaining.push(KeyDifference { dumped: None, ..now });
        }
    }
    Ok(remaining)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_are_close_only_if_doubles_differ_in_their_last_bits() {
        let original = parse_sorted(br#"{"a":[0.9556595384052861,1],"b":"x"}"#).unwrap();
        for (text, is_close) in [
            (r#"{"b":"x","a":[0.955659538405286,1]}"#, true),
            (r#"{"a":[0.95565953840528,1],"b":"x"}"#, false),
            (r#"{"a":[0.9556595384052861,1.0],"b":"x"}"#, false),
            (r#"{"a":[0.9556595384052861],"b":"x"}"#, false),
            (r#"{"a":[0.9556595384052861,1],"c":"x"}"#, false),
        ] {
            let other = parse_sorted(text.as_bytes()).unwrap();
            assert_eq!(are_close(&original, &other), is_close, "{text}");
        }
    }
}
