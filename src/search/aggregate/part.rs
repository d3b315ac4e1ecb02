//! The rows that a source sends to the client's node.

use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::value::{Row, Value};
use crate::order::{Rank, SortValue};

/// What one source has found.
///
/// ```text
/// part   total: varint │ hits: varint │ hit …
/// hit    key: bytes │ written_at: u64 │ KNN distance: f64 │ cells: varint │ cell … │
///        fields: varint │ ( name: bytes │ text: bytes ) …
/// cell   0 (missing)  or  1 (null)  or  2 │ f64  or  3 │ bytes
/// ```
#[derive(Debug)]
pub(crate) struct AggregatePart {
    /// The matches, including those that the first step cannot need.
    pub(super) total: u64,
    pub(super) hits: Vec<AggregateHit>,
}

/// A document's row, and its place among those of all sources.
#[derive(Default, Debug)]
pub(super) struct AggregateHit {
    pub(super) key: Vec<u8>,
    pub(super) written_at: u64,
    /// 0 without KNN.
    pub(super) knn_distance: f64,
    pub(super) row: Row,
}

impl AggregateHit {
    /// The bytes that it takes.
    pub(super) fn size(&self) -> usize {
        size_of::<AggregateHit>() - size_of::<Row>() + self.key.len() + self.row.size()
    }

    fn rank(&self) -> Rank<'_> {
        let value = SortValue::Number(self.knn_distance);
        Rank { value, written_at: self.written_at, key: &self.key }
    }
}

/// Puts hits in the order in which they enter the pipeline.
pub(super) fn sort_hits(hits: &mut [AggregateHit]) {
    hits.sort_by(|a, b| a.rank().compare(&b.rank(), false));
}

impl AggregatePart {
    pub(crate) fn row_count(&self) -> usize {
        self.hits.len()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.total);
        out.put_varint(self.hits.len() as u64);
        for hit in &self.hits {
            out.put_bytes(&hit.key);
            out.put_u64(hit.written_at);
            out.put_u64(hit.knn_distance.to_bits());
            out.put_varint(hit.row.cells.len() as u64);
            hit.row.cells.iter().for_each(|cell| encode_cell(cell.as_ref(), out));
            out.put_varint(hit.row.all_fields.len() as u64);
            for (name, text) in &hit.row.all_fields {
                out.put_bytes(name);
                out.put_bytes(text);
            }
        }
    }

    pub(crate) fn decode(input: &mut Cursor<'_>) -> Result<AggregatePart, WireError> {
        let total = input.varint()?;
        let hits = decode_list(input, |input| {
            Ok(AggregateHit {
                key: input.bytes()?.to_vec(),
                written_at: input.u64()?,
                knn_distance: f64::from_bits(input.u64()?),
                row: Row {
                    cells: decode_list(input, decode_cell)?,
                    all_fields: decode_list(input, |input| {
                        Ok((input.bytes()?.to_vec(), input.bytes()?.to_vec()))
                    })?,
                },
            })
        })?;
        Ok(AggregatePart { total, hits })
    }
}

fn encode_cell(cell: Option<&Value>, out: &mut Vec<u8>) {
    match cell {
        None => out.put_u8(0),
        Some(Value::Null) => out.put_u8(1),
        Some(Value::Number(number)) => {
            out.put_u8(2);
            out.put_u64(number.to_bits());
        }
        Some(Value::Text(text)) => {
            out.put_u8(3);
            out.put_bytes(text);
        }
        Some(Value::List(_)) => unreachable!("only steps make lists"),
    }
}

fn decode_cell(input: &mut Cursor<'_>) -> Result<Option<Value>, WireError> {
    match input.u8()? {
        0 => Ok(None),
        1 => Ok(Some(Value::Null)),
        2 => Ok(Some(Value::Number(f64::from_bits(input.u64()?)))),
        3 => Ok(Some(Value::Text(input.bytes()?.to_vec()))),
        _ => Err(WireError::Malformed("kind of cell")),
    }
}

fn decode_list<T>(
    input: &mut Cursor<'_>,
    item: fn(&mut Cursor<'_>) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let mut items = (0..input.varint()?).map(|_| item(input)).collect::<Result<Vec<_>, _>>()?;
    items.shrink_to_fit();
    Ok(items)
}
