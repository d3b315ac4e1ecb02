//! Merges the numeric replies of several nodes into one reply, column by column.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;
use kvorum_resp::reply::Reply;

/// The meaning of the columns, which decides how they are merged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ColumnMerge {
    /// The number of exchanges or scrubs started.
    Started,
    /// The counters in [`PROGRESS`].
    Progress,
    /// The counters in [`SCRUB_PROGRESS`].
    ScrubProgress,
    /// Vnodes compared, vnodes that differ, keys that differ, the stalest replica, and its
    /// staleness in milliseconds; then every unreachable replica. The last part is this node's own:
    /// its overdue tombstones, their age in milliseconds, and the nodes that they wait for.
    Divergence,
}

/// The fields of `KV.REPAIR STATUS`.
const PROGRESS: [&str; 8] = [
    "pending",
    "done",
    "given-up",
    "keys-differing",
    "keys-sent",
    "keys-received",
    "bytes-sent",
    "bytes-received",
];

/// The fields of `KV.REPAIR SCRUB STATUS`.
const SCRUB_PROGRESS: [&str; 8] = [
    "nodes",
    "running",
    "failed",
    "bytes",
    "bytes-done",
    "damage-found",
    "keys-restored",
    "keys-unreadable",
];

impl ColumnMerge {
    /// Writes the merged reply.
    pub(crate) fn write<'a>(self, parts: impl Iterator<Item = &'a [u8]>, reply: &mut Reply) {
        let mut parts: Vec<Vec<i64>> = parts.map(numbers).collect();
        let own = if self == ColumnMerge::Divergence { parts.pop() } else { None };
        let at = |part: &Vec<i64>, column: usize| part.get(column).copied().unwrap_or(0);
        let sum = |column| parts.iter().map(|part| at(part, column)).sum::<i64>();
        match self {
            ColumnMerge::Started => reply.integer(sum(0)),
            ColumnMerge::Progress | ColumnMerge::ScrubProgress => {
                let names = if self == ColumnMerge::Progress { PROGRESS } else { SCRUB_PROGRESS };
                reply.map(names.len());
                for (column, name) in names.iter().enumerate() {
                    reply.bulk(name.as_bytes());
                    reply.integer(sum(column));
                }
            }
            ColumnMerge::Divergence => {
                let tombstones = own.unwrap_or_default();
                let worst = parts.iter().filter(|part| at(part, 3) > 0).max_by_key(|p| at(p, 4));
                let unreachable = parts.iter().flat_map(|part| part.iter().skip(5));
                let unreachable: BTreeSet<i64> = unreachable.copied().collect();
                reply.map(9);
                for (column, name) in
                    ["vnodes-compared", "vnodes-differing", "keys-differing"].iter().enumerate()
                {
                    reply.bulk(name.as_bytes());
                    reply.integer(sum(column));
                }
                reply.bulk(b"worst-replica");
                match worst {
                    Some(part) => reply.bulk(name_of(at(part, 3)).as_bytes()),
                    None => reply.null(),
                }
                reply.bulk(b"stale-ms");
                reply.integer(worst.map_or(0, |part| at(part, 4)));
                reply.bulk(b"unreachable");
                reply.array(unreachable.len());
                unreachable.iter().for_each(|node| reply.bulk(name_of(*node).as_bytes()));
                for (column, name) in
                    ["deletes-remembered", "deletes-remembered-ms"].iter().enumerate()
                {
                    reply.bulk(name.as_bytes());
                    reply.integer(tombstones.get(column).copied().unwrap_or(0));
                }
                reply.bulk(b"deletes-remembered-for");
                let waited_for = tombstones.get(2..).unwrap_or_default();
                reply.array(waited_for.len());
                waited_for.iter().for_each(|node| reply.bulk(name_of(*node).as_bytes()));
            }
        }
    }
}

fn name_of(node: i64) -> String {
    NodeId(u16::try_from(node).unwrap_or(0)).to_string()
}

/// Parses a part's numbers, which our own encoder wrote.
fn numbers(part: &[u8]) -> Vec<i64> {
    let lines = part.split(|&byte| byte == b'\n').skip(1);
    let digits = lines.filter_map(|line| std::str::from_utf8(line.strip_prefix(b":")?).ok());
    digits.filter_map(|text| text.trim_end().parse().ok()).collect()
}
