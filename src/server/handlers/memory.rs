//! MEMORY DOCTOR, STATS, MALLOC-STATS and PURGE.

use crate::command::spec::handler;
use crate::node::engine::MemoryStats;
use crate::resp::reply::Reply;
use crate::ring::database::Database;

use super::info::keys_by_database;
use crate::server::Server;
use crate::server::stats::process;

/// Below this much memory there is nothing to diagnose.
const DIAGNOSIS_MIN: u64 = 5 << 20;

const EMPTY: &str = "This node holds less than 5 MiB of data, too little for a diagnosis.\n";

const NO_ISSUES: &str = "No memory problem found on this node. Other nodes were not checked.\n";

const ISSUES_HEADING: &str = "Memory findings on this node:\n\n";

const HIGH_PEAK: &str = "- Peak usage was more than 1.5 times the current usage. The allocator \
    returns freed memory to the system gradually; no action is needed.\n";

const HIGH_RSS: &str = "- The process's RSS is more than 1.4 times the size of its keys and \
    tables. The rest is client buffers, the replication backlog and fragmentation; see CLIENT \
    LIST, INFO peers and INFO memory.\n";

const MOSTLY_COLD: &str = "- Cold values: maxmemory is reached and most values are on disk only, \
    so reading them is slower. Raise maxmemory if they are read often.\n";

/// Runs one of MEMORY's reports.
pub(in crate::server) fn run(server: &Server, what: handler::Memory, out: &mut Reply) {
    let memory = server.node.engine.memory();
    match what {
        handler::Memory::Doctor => out.verbatim(&advice(&memory, process::resident())),
        handler::Memory::MallocStats => {
            let (used, resident) = (memory.used, process::resident());
            let overhead = resident.saturating_sub(used);
            out.verbatim(&format!(
                "jemalloc: {used} bytes for keys and tables, {resident} bytes resident, {overhead} for all \
                 else\n"
            ));
        }
        handler::Memory::Purge => out.ok(),
        handler::Memory::Stats => stats(server, &memory, out),
    }
}

fn advice(memory: &MemoryStats, resident: u64) -> String {
    if memory.used < DIAGNOSIS_MIN {
        return EMPTY.to_owned();
    }
    let mut issues = String::new();
    if memory.peak > memory.used / 2 * 3 {
        issues += HIGH_PEAK;
    }
    if resident > memory.used / 5 * 7 && resident - memory.used > 2 * DIAGNOSIS_MIN {
        issues += HIGH_RSS;
    }
    if memory.budget > 0 && memory.cold_keys > memory.hot_keys {
        issues += MOSTLY_COLD;
    }
    if issues.is_empty() { NO_ISSUES.to_owned() } else { ISSUES_HEADING.to_owned() + &issues }
}

fn percentage(part: u64, whole: u64) -> f64 {
    part as f64 * 100.0 / whole.max(1) as f64
}

fn stats(server: &Server, memory: &MemoryStats, out: &mut Reply) {
    let clients: u64 = server.clients.all().iter().map(|client| client.memory()).sum();
    let resident = process::resident();
    let keys = memory.hot_keys + memory.cold_keys;
    let databases = keys_by_database(server);
    let numbers = [
        ("peak.allocated", memory.peak),
        ("total.allocated", memory.used),
        ("replication.backlog", server.node.metrics().stream_backlog_bytes.value()),
        ("clients.slaves", 0),
        ("clients.normal", clients),
        ("aof.buffer", server.node.engine.persistence().pending_bytes),
        ("overhead.total", memory.tables),
        ("keys.count", keys),
        ("keys.bytes-per-key", memory.used / keys.max(1)),
        ("dataset.bytes", memory.blocks),
    ];
    let shares = [
        ("dataset.percentage", percentage(memory.blocks, memory.used)),
        ("peak.percentage", percentage(memory.used, memory.peak)),
        ("fragmentation", resident as f64 / memory.used.max(1) as f64),
    ];
    out.map(numbers.len() + databases.len() + shares.len() + 1);
    for (name, number) in numbers {
        out.bulk(name.as_bytes());
        out.integer(number as i64);
    }
    // All databases share one table.
    let all: u64 = databases.values().map(|keys| keys.live as u64).sum();
    for (Database(number), keys) in databases {
        out.bulk(format!("db.{number}").as_bytes());
        out.map(1);
        out.bulk(b"overhead.hashtable.main");
        out.integer((memory.tables * keys.live as u64 / all.max(1)) as i64);
    }
    for (name, share) in shares {
        out.bulk(name.as_bytes());
        out.double(share);
    }
    out.bulk(b"fragmentation.bytes");
    out.integer(resident as i64 - memory.used as i64);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_reports_only_actual_issues() {
        let memory = MemoryStats { used: 100 << 20, peak: 110 << 20, ..MemoryStats::default() };
        assert_eq!(advice(&MemoryStats::default(), 50 << 20), EMPTY);
        assert_eq!(advice(&memory, 120 << 20), NO_ISSUES);
        let report = advice(&MemoryStats { peak: 200 << 20, ..memory }, 200 << 20);
        assert!(
            report.starts_with(ISSUES_HEADING) && report.contains("Peak") && report.contains("RSS"),
            "{report}"
        );
        assert!(!report.contains("Cold"), "{report}");
    }
}
