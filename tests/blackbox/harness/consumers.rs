//! A consumer group on each stream of a round. It must deliver every acknowledged entry.

use std::collections::BTreeSet;
use std::io;

use crate::support::client::{Client, Value, text};

use super::ledger::{GROUPS, Kind, Ledger, Outcome};
use super::nodes::Nodes;
use super::{WITHIN, eventually};

/// The ids and values of the entries anywhere in a reply. Each has the one field `f`.
pub(crate) fn entries_in(reply: &Value) -> Vec<(String, String)> {
    let Value::Array(items) = reply else { return Vec::new() };
    match &items[..] {
        [id, Value::Array(fields)] if fields.first() == Some(&Value::bulk("f")) => {
            vec![(text(id), text(&fields[1]))]
        }
        _ => items.iter().flat_map(entries_in).collect(),
    }
}

/// Runs a command that delivers entries of `key`, records them, and acknowledges them.
fn take(ledger: &Ledger, client: &mut Client, key: &str, command: &str) -> io::Result<()> {
    let mut reply = client.run(command)?;
    if reply.error_code() == Some("NOGROUP") {
        client.run(&format!("XGROUP CREATE {key} g 0 MKSTREAM"))?;
        reply = client.run(command)?;
    }
    for (id, value) in entries_in(&reply) {
        ledger.entries().delivered.insert(value);
        client.run(&format!("XACK {key} g {id}"))?;
    }
    Ok(())
}

/// One read of a consumer at `node`.
pub(crate) fn consume(
    ledger: &Ledger,
    client: &mut Client,
    node: usize,
    group: usize,
) -> io::Result<()> {
    let key = ledger.key(group, "stream");
    take(
        ledger,
        client,
        &key,
        &format!("XREADGROUP GROUP g n{node} COUNT 4 BLOCK 5 STREAMS {key} >"),
    )
}

/// Takes what is new or pending, until every acknowledged entry was delivered.
pub(crate) fn check_delivery(nodes: &Nodes, ledger: &Ledger) -> Result<(), String> {
    let (node, _) = nodes.client_addresses().into_iter().next().ok_or("no node is up")?;
    eventually("every acknowledged entry is delivered", WITHIN, || {
        let mut client = nodes.connect(node)?;
        for key in (0..GROUPS).map(|group| ledger.key(group, "stream")) {
            for command in [
                format!("XREADGROUP GROUP g last STREAMS {key} >"),
                format!("XAUTOCLAIM {key} g last 0 0"),
            ] {
                take(ledger, &mut client, &key, &command).map_err(|error| error.to_string())?;
            }
        }
        let entries = ledger.entries();
        let writes = entries.writes.iter().filter(|one| one.call.outcome == Outcome::Acknowledged);
        let added = writes.flat_map(|write| &write.items).filter(|item| item.kind == Kind::Stream);
        let missing: BTreeSet<_> = added
            .filter(|item| !entries.delivered.contains(&item.name))
            .map(|item| (&item.key, &item.name))
            .collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?}")) }
    })
}
