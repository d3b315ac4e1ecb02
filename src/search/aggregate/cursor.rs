//! The rows of an aggregation that the client has yet to read.

use std::collections::VecDeque;

use kvorum_resp::reply::Reply;

/// The rows that WITHCURSOR has yet to return. It is a snapshot: later writes do not change it.
#[derive(Debug)]
pub struct AggregateCursor {
    id: u64,
    rows: VecDeque<Vec<(Vec<u8>, Vec<u8>)>>,
    count: usize,
    max_idle_ms: u64,
    memory: usize,
}

impl AggregateCursor {
    /// Writes the reply of FT.CURSOR READ.
    pub fn read(&mut self, count: Option<usize>, out: &mut Reply) {
        let count = count.unwrap_or(self.count).min(self.rows.len());
        out.array(2);
        out.array(1 + count);
        out.integer(count as i64);
        for row in self.rows.drain(..count) {
            out.map(row.len());
            for (name, value) in row {
                out.bulk(&name);
                out.bulk(&value);
            }
        }
        out.integer(if self.is_done() { 0 } else { self.id as i64 });
    }

    /// Whether all rows have been read.
    pub fn is_done(&self) -> bool {
        self.rows.is_empty()
    }

    /// How long the cursor is kept without a read.
    pub fn max_idle_ms(&self) -> u64 {
        self.max_idle_ms
    }

    /// The bytes that it holds.
    pub fn memory(&self) -> usize {
        self.memory
    }
}
