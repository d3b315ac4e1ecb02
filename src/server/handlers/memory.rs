//! MEMORY DOCTOR, STATS, MALLOC-STATS and PURGE.

use kvorum_base::size::format_bytes;
use kvorum_command::spec::handler;
use kvorum_node::engine::MemoryStats;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_storage::allocator::HeapStats;

use super::info::keys_by_database;
use crate::Server;
use crate::stats::process;

/// Below this much memory there is nothing to diagnose.
const DIAGNOSIS_MIN: u64 = 5 << 20;

const EMPTY: &str = "This node holds less than 5 MiB of data, too little for a diagnosis.\n";

const NO_ISSUES: &str = "No memory problem found on this node. Other nodes were not checked.\n";

const ISSUES_HEADING: &str = "Memory findings on this node:\n\n";

/// Less memory beside the data is not worth a finding.
const OVERHEAD_MIN: u64 = 16 << 20;

const MOSTLY_COLD: &str = "- Cold values: maxmemory is reached and most values are on disk only, \
    so reading them is slower. Raise maxmemory if they are read often.\n";

/// Runs one of MEMORY's reports.
pub(crate) fn run(server: &Server, what: handler::Memory, out: &mut Reply) {
    let memory = server.node.engine.memory();
    match what {
        handler::Memory::Doctor => out.verbatim(&advice(
            &memory,
            HeapStats::read().unwrap_or_default(),
            process::resident(),
        )),
        handler::Memory::MallocStats => {
            let (used, resident) = (memory.used, process::resident());
            let overhead = resident.saturating_sub(used);
            out.verbatim(&format!(
                "jemalloc: {used} bytes for keys and tables, {resident} bytes resident, {overhead} for all \
                 else\n"
            ));
        }
        handler::Memory::Purge => {
            server.node.engine.purge_memory();
            out.ok();
        }
        handler::Memory::Stats => stats(server, &memory, out),
    }
}

fn advice(memory: &MemoryStats, heap: HeapStats, resident: u64) -> String {
    let mut issues = String::new();
    let is_large = |bytes: u64| bytes > OVERHEAD_MIN.max(memory.used / 5);
    // A slab's pages are resident only once they have been used.
    let beside_data = resident.saturating_sub(memory.used);
    let fragmented = heap.fragmented().min(beside_data);
    if is_large(fragmented) {
        let remedy = match memory.defrag_percent {
            0 => "MEMORY PURGE moves the keys out of them, but it cannot move buffers.",
            _ => "Defragmentation is running, and returns them to the system.",
        };
        let size = format_bytes(fragmented);
        issues += &format!("- Fragmentation: {size} are free in partly used pages. {remedy}\n");
    }
    let buffers = heap.allocated.saturating_sub(memory.used).min(beside_data);
    if is_large(buffers) {
        issues += &format!(
            "- Buffers: {} hold neither keys nor tables, but requests, replies, scripts, expiry \
             indexes or the replication backlog; see CLIENT LIST and INFO peers.\n",
            format_bytes(buffers)
        );
    }
    let excess = memory.used.saturating_sub(memory.budget);
    if memory.budget > 0 && is_large(excess) {
        issues += &format!(
            "- Over the limit: the data exceeds maxmemory by {}. It is moving to disk, unless \
             the index of the keys does not fit or the disk cannot be written.\n",
            format_bytes(excess)
        );
    }
    if issues.is_empty() && memory.used < DIAGNOSIS_MIN {
        return EMPTY.to_owned();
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
        let heap = |allocated: u64, active: u64| HeapStats {
            allocated: allocated << 20,
            active: active << 20,
            resident: 0,
        };
        assert_eq!(advice(&MemoryStats::default(), heap(5, 15), 50 << 20), EMPTY);
        assert_eq!(advice(&memory, heap(105, 115), 130 << 20), NO_ISSUES);
        for (memory, heap, expected) in [
            (memory, heap(105, 300), "MEMORY PURGE"),
            (MemoryStats { used: 1, defrag_percent: 10, ..memory }, heap(5, 300), "is running"),
            (MemoryStats { budget: 16 << 20, ..memory }, heap(105, 115), "Over the limit"),
            (memory, heap(295, 300), "Buffers"),
        ] {
            let report = advice(&memory, heap, 320 << 20);
            assert!(report.contains(expected) && report.matches("\n- ").count() == 1, "{report}");
        }
    }
}
