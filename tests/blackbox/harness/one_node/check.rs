//! Compares what nodes hold and report with the ledger.

use std::collections::BTreeSet;
use std::time::Duration;

use memchr::memmem;

use crate::harness::nodes::Nodes;
use crate::harness::{WITHIN, eventually};
use crate::platform::{Instant, thread};
use crate::support::client::{Value, pairs, text};

use super::ledger::{Ledger, Story};

/// How many violations of one check a failure shows.
const SHOWN_MAX: usize = 4;

/// How often a node's keys are read before a difference counts.
const READS_MAX: usize = 4;

/// The one user that the cluster has besides `default`.
pub(super) const USER: &str = "shop";

/// A key that only another cluster has.
pub(super) const FOREIGN_KEY: &str = "foreign";

/// The sections and fields of INFO that count a node's losses.
pub(super) const DAMAGE_FIELDS: [(&str, &str); 2] =
    [("persistence", "damaged_vnodes"), ("peers", "silent_losses")];

/// The first few of `violations`, if there are any.
pub(super) fn summary(what: &str, violations: &[String]) -> Option<String> {
    let shown = violations[..violations.len().min(SHOWN_MAX)].join("\n  ");
    (!violations.is_empty()).then(|| format!("{what}: {}\n  {shown}", violations.len()))
}

/// The stories whose keys differ from the ledger in a node's own replicas. If `may_set_aside`,
/// deleted values may be back, and a value may be in a set-aside file instead.
pub(super) fn wrong_keys(
    nodes: &Nodes,
    id: usize,
    ledger: &Ledger,
    may_set_aside: bool,
) -> Result<Vec<String>, String> {
    let (mut suspects, mut wrong) = (ledger.stories(), Vec::new());
    for attempt in 0..READS_MAX {
        thread::sleep(Duration::from_secs(attempt.min(1) as u64));
        let read_at = Instant::now();
        let states = eventually("the keys are read", WITHIN, || read_all(nodes, id, &suspects))?;
        let set_aside = if may_set_aside { set_aside_content(nodes) } else { Vec::new() };
        let is_set_aside = |trace: String| memmem::find(&set_aside, trace.as_bytes()).is_some();
        let is_excused = |story: &Story, state: &str| {
            may_set_aside && story.is_earlier_state(state) && story.trace().is_none_or(is_set_aside)
        };
        let judge = |(story, state): (Story, String)| {
            let allowed = story.allowed_states(read_at);
            (!allowed.contains(&state) && !is_excused(&story, &state)).then(|| {
                let (read, allowed) = (story.read(), allowed.join(" or "));
                let violation = format!("{read} is {state}, not {allowed} ({})", story.history());
                (story, violation)
            })
        };
        (suspects, wrong) = suspects.into_iter().zip(states).filter_map(judge).unzip();
        if wrong.is_empty() {
            break;
        }
    }
    let users = nodes.request(id, "ACL USERS")?;
    if users != Value::Array(vec![Value::bulk("default"), Value::bulk(USER)]) {
        wrong.insert(0, format!("the users are {}", users.lines().concat()));
    }
    let exists = || nodes.request(id, &format!("EXISTS {FOREIGN_KEY}"));
    if eventually("a key is read", WITHIN, exists)? != Value::Integer(0) {
        wrong.insert(0, "it has a key of another cluster".to_owned());
    }
    Ok(wrong)
}

fn read_all(nodes: &Nodes, id: usize, stories: &[Story]) -> Result<Vec<String>, String> {
    let reads = Vec::from_iter(stories.iter().map(Story::read));
    let reads = ["READONLY"].into_iter().chain(reads.iter().map(String::as_str));
    let replies = nodes.connect(id)?.pipeline(reads.map(|words| words.split(' ').collect()));
    let state = |reply: &Value| match reply {
        Value::Error(error) => Err(format!("n{id}: {error}")),
        _ => Ok(reply.lines().concat()),
    };
    replies.map_err(|error| format!("n{id}: {error}"))?[1..].iter().map(state).collect()
}

/// The contents of the backups in which a node has set values aside.
pub(super) fn set_aside_files(nodes: &Nodes, id: usize) -> Vec<Vec<u8>> {
    let dir = nodes.testbed.data_dir(id).join("set-aside");
    let mut paths = nodes.testbed.files(id);
    paths
        .retain(|path| path.starts_with(&dir) && path.extension().is_some_and(|it| it == "backup"));
    paths.iter().filter_map(|path| nodes.testbed.read_file(id, path)).collect()
}

/// The blocks of all members' set-aside files, decompressed by the documented format.
fn set_aside_content(nodes: &Nodes) -> Vec<u8> {
    const HEADER_SIZE: usize = 12;
    const CHECKSUM_SIZE: usize = 8;
    let mut content = Vec::new();
    for file in nodes.ids().into_iter().flat_map(|id| set_aside_files(nodes, id)) {
        let mut rest = file.get(HEADER_SIZE..).unwrap_or_default();
        while let Some((size, tail)) = rest.split_first_chunk()
            && let Some((block, tail)) = tail.split_at_checked(u32::from_le_bytes(*size) as usize)
            && let Ok(block) = lz4_flex::block::decompress_size_prepended(block)
        {
            content.extend(block);
            rest = tail.get(CHECKSUM_SIZE..).unwrap_or_default();
        }
    }
    content
}

/// Fails unless a problem in the status of `witness` names `victim`, and mentions `topic`.
pub(super) fn status_names(
    nodes: &Nodes,
    witness: usize,
    victim: usize,
    topic: &str,
) -> Result<(), String> {
    let Value::Array(problems) = nodes.request(witness, "KV.DIAGNOSE")? else {
        return Err("KV.DIAGNOSE answers no list".to_owned());
    };
    let summary = |problem: &Value| text(&pairs(problem)["summary"]);
    let names_victim = |problem: &Value| {
        summary(problem)
            .split(|it: char| !it.is_alphanumeric())
            .any(|it| it == format!("n{victim}"))
    };
    match problems.iter().any(|it| names_victim(it) && it.text().to_lowercase().contains(topic)) {
        true => Ok(()),
        false => {
            Err(format!("n{witness} reports {:?}", Vec::from_iter(problems.iter().map(summary))))
        }
    }
}

/// The fields of INFO by which these nodes call a replica damaged. Nodes that do not answer have
/// none.
pub(super) fn damage_reports(nodes: &Nodes, ids: &BTreeSet<usize>) -> Vec<String> {
    let report = |id, (section, field)| {
        let value = nodes.info(id, section, field).ok()?;
        (!value.is_empty() && value != "0").then(|| format!("n{id} has {field}:{value}"))
    };
    ids.iter().flat_map(|&id| DAMAGE_FIELDS.map(|field| report(id, field))).flatten().collect()
}
