//! The values and rows that an aggregation works on.

use std::cmp::Ordering;

use crate::arguments::quoted;
use crate::content::FieldValue;
use crate::error::SearchError;
use crate::number::format_number;
use crate::vector::distance::compare_distances;

/// A dynamically typed value. [`Ord`] is the total order of sorting and grouping: null, numbers
/// with NaN last, texts, lists. Expressions use [`Value::compare`] instead.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Null,
    Number(f64),
    Text(Vec<u8>),
    /// Its items are not lists.
    List(Vec<Value>),
}

/// A document or a group.
#[derive(Clone, Default, Debug)]
pub(super) struct Row {
    /// By slot. `None` is a field that the document lacks, which differs from null.
    pub(super) cells: Vec<Option<Value>>,
    /// What `LOAD *` adds.
    pub(super) all_fields: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Row {
    pub(super) fn value_or_null(&self, slot: usize) -> &Value {
        self.cells[slot].as_ref().unwrap_or(&Value::Null)
    }

    /// The bytes that it takes.
    pub(super) fn size(&self) -> usize {
        let cells = self.cells.iter().map(|cell| cell.as_ref().map_or(CELL_SIZE, Value::size));
        let fields = self.all_fields.iter().map(|(name, text)| name.len() + text.len());
        size_of::<Row>() + cells.chain(fields.map(|len| len + 2 * CELL_SIZE)).sum::<usize>()
    }
}

pub(super) const CELL_SIZE: usize = size_of::<Option<Value>>();

impl Value {
    pub(super) fn of_bool(flag: bool) -> Value {
        Value::Number(flag.into())
    }

    /// The bytes that it takes.
    pub(super) fn size(&self) -> usize {
        CELL_SIZE
            + match self {
                Value::Null | Value::Number(_) => 0,
                Value::Text(text) => text.len(),
                Value::List(items) => items.iter().map(Value::size).sum(),
            }
    }

    /// The items of a list, or else the value itself.
    pub(super) fn items(&self) -> &[Value] {
        match self {
            Value::List(items) => items,
            value => std::slice::from_ref(value),
        }
    }

    pub(super) fn is_true(&self) -> bool {
        match self {
            Value::Null => false,
            Value::Number(number) => *number != 0.0,
            Value::Text(text) => !text.is_empty(),
            Value::List(items) => !items.is_empty(),
        }
    }

    /// A number, or a text that spells one.
    pub(super) fn to_number(&self) -> Option<f64> {
        match self {
            Value::Number(number) => Some(*number),
            Value::Text(text) => str::from_utf8(text.trim_ascii_start()).ok()?.parse().ok(),
            Value::Null | Value::List(_) => None,
        }
    }

    /// A text, or a number as a reply shows it. Null and lists are empty.
    pub(super) fn to_text(&self) -> Vec<u8> {
        match self {
            Value::Number(number) => format_number(*number).into_bytes(),
            Value::Text(text) => text.clone(),
            Value::Null | Value::List(_) => Vec::new(),
        }
    }

    /// Compares as Redis's expressions do: NaN equals every number, a list counts by its first
    /// item, and what meets a number is converted to one.
    ///
    /// # Errors
    /// That conversion fails.
    pub(super) fn compare(&self, other: &Value) -> Result<Ordering, SearchError> {
        let number_of = |value: &Value| {
            value.to_number().ok_or_else(|| {
                SearchError(format!("Error converting string '{}' to number", value.excerpt()))
            })
        };
        Ok(match (self, other) {
            (Value::Null, _) | (_, Value::Null) => self.cmp(other),
            (Value::Number(_), _) | (_, Value::Number(_)) => {
                number_of(self)?.partial_cmp(&number_of(other)?).unwrap_or(Ordering::Equal)
            }
            (Value::List(a), Value::List(b)) => match (a.first(), b.first()) {
                (Some(a), Some(b)) => a.compare(b)?,
                _ => a.len().cmp(&b.len()),
            },
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            (Value::Text(text), Value::List(_)) => text.len().cmp(&0),
            (Value::List(_), Value::Text(text)) => 0.cmp(&text.len()),
        })
    }

    /// How an error names it.
    pub(super) fn excerpt(&self) -> String {
        match self {
            Value::Number(number) => format_number(*number),
            Value::Text(text) => quoted(text).into_owned(),
            Value::Null | Value::List(_) => "(null)".to_owned(),
        }
    }

    fn type_rank(&self) -> u8 {
        match self {
            Value::Null => 0,
            Value::Number(_) => 1,
            Value::Text(_) => 2,
            Value::List(_) => 3,
        }
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Value) -> Ordering {
        match (self, other) {
            (Value::Number(a), Value::Number(b)) => compare_distances(*a, *b),
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            (Value::List(a), Value::List(b)) => a.cmp(b),
            _ => self.type_rank().cmp(&other.type_rank()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Value) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

impl From<FieldValue> for Value {
    fn from(value: FieldValue) -> Value {
        match value {
            FieldValue::Null => Value::Null,
            FieldValue::Number(number) => Value::Number(number),
            FieldValue::Text(text) => Value::Text(text),
        }
    }
}
