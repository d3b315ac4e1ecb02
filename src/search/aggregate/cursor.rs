//! The rows of an aggregation that the client has yet to read, and their replies.

use std::collections::{BTreeSet, VecDeque};

use kvorum_resp::reply::{Protocol, Reply};

use super::value::{Row, Value};
use crate::number::format_number;

/// The rows that a pipeline has produced.
#[derive(Debug)]
pub(super) struct AggregateResult {
    /// The name and the slot of each column.
    pub(super) columns: Vec<(Vec<u8>, usize)>,
    pub(super) rows: VecDeque<Row>,
    /// The rows that the query, or else the last FILTER or GROUPBY, has produced.
    pub(super) total: i64,
}

/// The options of WITHCURSOR.
#[derive(Clone, Copy, Debug)]
pub(super) struct CursorOptions {
    pub(super) count: usize,
    pub(super) max_idle_ms: u64,
}

/// The rows that WITHCURSOR has yet to return. It is a snapshot: later writes do not change it.
#[derive(Debug)]
pub struct AggregateCursor {
    id: u64,
    options: CursorOptions,
    result: AggregateResult,
    memory: usize,
}

impl AggregateCursor {
    pub(super) fn new(id: u64, options: CursorOptions, result: AggregateResult) -> AggregateCursor {
        let names = result.columns.iter().map(|column| size_of_val(column) + column.0.len());
        let memory = names.chain(result.rows.iter().map(Row::size)).sum();
        AggregateCursor { id, options, result, memory }
    }

    /// Writes the reply of FT.CURSOR READ. A `count` above 0 also holds for later reads.
    pub fn read(&mut self, count: Option<usize>, out: &mut Reply) {
        if let Some(count @ 1..) = count {
            self.options.count = count;
        }
        let rows = self.result.rows.iter().take(self.options.count);
        // The queue keeps its capacity.
        self.memory -= rows.map(|row| row.size() - size_of::<Row>()).sum::<usize>();
        out.array(2);
        self.result.write(self.options.count, out);
        out.integer(if self.is_done() { 0 } else { self.id as i64 });
    }

    /// Whether all rows have been read.
    pub fn is_done(&self) -> bool {
        self.result.rows.is_empty()
    }

    /// How long the cursor is kept without a read.
    pub fn max_idle_ms(&self) -> u64 {
        self.options.max_idle_ms
    }

    /// The bytes that it holds.
    pub fn memory(&self) -> usize {
        self.memory
    }
}

impl AggregateResult {
    /// Writes and drops the next `count` rows, or all that are left.
    pub(super) fn write(&mut self, count: usize, out: &mut Reply) {
        let count = count.min(self.rows.len());
        let is_resp3 = out.protocol == Protocol::Resp3;
        if is_resp3 {
            out.map(5);
            out.simple("attributes");
            out.array(0);
            out.simple("total_results");
            out.integer(self.total);
            out.simple("format");
            out.simple("STRING");
            out.simple("results");
            out.array(count);
        } else {
            out.array(1 + count);
            out.integer(self.total);
        }
        let names: BTreeSet<&[u8]> = self.columns.iter().map(|(name, _)| &name[..]).collect();
        for mut row in self.rows.drain(..count) {
            if is_resp3 {
                out.map(2);
                out.simple("extra_attributes");
            }
            row.all_fields.retain(|(name, _)| !names.contains(&name[..]));
            write_row(&self.columns, &row, out);
            if is_resp3 {
                out.simple("values");
                out.array(0);
            }
        }
        if is_resp3 {
            out.simple("warning");
            out.array(0);
        }
    }
}

fn write_row(columns: &[(Vec<u8>, usize)], row: &Row, out: &mut Reply) {
    let cells = columns.iter().filter_map(|(name, slot)| Some((name, row.cells[*slot].as_ref()?)));
    out.map(cells.clone().count() + row.all_fields.len());
    for (name, value) in cells {
        out.bulk(name);
        write_value(value, out);
    }
    for (name, text) in &row.all_fields {
        out.bulk(name);
        out.bulk(text);
    }
}

fn write_value(value: &Value, out: &mut Reply) {
    match value {
        Value::Null => out.null(),
        Value::Number(number) => out.bulk(format_number(*number).as_bytes()),
        Value::Text(text) => out.bulk(text),
        Value::List(items) => {
            out.array(items.len());
            items.iter().for_each(|item| write_value(item, out));
        }
    }
}
