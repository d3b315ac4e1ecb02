//! The tree of a JSON value. It lives for one command, so its strings borrow from the text, and an
//! object is a list without an index.

use std::borrow::Cow;
use std::cmp::Ordering;

use crate::error::JsonError;
use crate::limits::WorkBudget;

/// A name and its value.
pub type Member<'a> = (Cow<'a, str>, Json<'a>);

/// A JSON value.
#[derive(Clone, PartialEq, Debug, Default)]
pub enum Json<'a> {
    /// `null`.
    #[default]
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number.
    Number(JsonNumber),
    /// A string.
    String(Cow<'a, str>),
    /// An array.
    Array(Vec<Json<'a>>),
    /// Members in the order of their insertion. No name occurs twice.
    Object(Vec<Member<'a>>),
}

/// A number. `3` and `3.0` stay distinct.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum JsonNumber {
    /// An integer.
    Signed(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    /// A finite double.
    Float(f64),
}

/// An operation on two numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arithmetic {
    /// The sum.
    Add,
    /// The product.
    Multiply,
    /// The first to the power of the second.
    Power,
}

impl From<u64> for JsonNumber {
    fn from(number: u64) -> JsonNumber {
        i64::try_from(number).map_or(JsonNumber::Unsigned(number), JsonNumber::Signed)
    }
}

impl JsonNumber {
    pub(crate) fn finite(number: f64) -> Result<JsonNumber, JsonError> {
        number.is_finite().then_some(JsonNumber::Float(number)).ok_or(JsonError::NotFinite)
    }

    /// The nearest double.
    pub fn as_f64(self) -> f64 {
        match self {
            JsonNumber::Signed(number) => number as f64,
            JsonNumber::Unsigned(number) => number as f64,
            JsonNumber::Float(number) => number,
        }
    }

    fn as_integer(self) -> Option<i128> {
        match self {
            JsonNumber::Signed(number) => Some(number.into()),
            JsonNumber::Unsigned(number) => Some(number.into()),
            JsonNumber::Float(_) => None,
        }
    }

    /// The result of an operation, which is a double unless both numbers are signed integers. As in
    /// Redis, an array's element may also be or become an unsigned one.
    pub(crate) fn combine(
        self,
        (operation, other): (Arithmetic, JsonNumber),
        is_element: bool,
    ) -> Result<JsonNumber, JsonError> {
        let is_exact = |number: &i128| is_element || i64::try_from(*number).is_ok();
        let integer = |number: JsonNumber| number.as_integer().filter(is_exact);
        let Some((left, right)) = integer(self).zip(integer(other)) else {
            let (left, right) = (self.as_f64(), other.as_f64());
            let result = JsonNumber::finite(match operation {
                Arithmetic::Add => left + right,
                Arithmetic::Multiply => left * right,
                Arithmetic::Power => left.powf(right),
            });
            return result.map_err(|error| if is_element { JsonError::Overflow } else { error });
        };
        let result = match operation {
            Arithmetic::Add => left.checked_add(right),
            Arithmetic::Multiply => left.checked_mul(right),
            Arithmetic::Power => right.try_into().ok().and_then(|right| left.checked_pow(right)),
        };
        let result = result.filter(is_exact).ok_or(JsonError::Overflow)?;
        let signed = result.try_into().map(JsonNumber::Signed);
        signed.or(result.try_into().map(JsonNumber::Unsigned)).or(Err(JsonError::Overflow))
    }

    pub(crate) fn compare(self, other: JsonNumber) -> Option<Ordering> {
        match self.as_integer().zip(other.as_integer()) {
            Some((left, right)) => Some(left.cmp(&right)),
            None => self.as_f64().partial_cmp(&other.as_f64()),
        }
    }
}

/// Up to so many members are compared in pairs, which is faster than sorting them.
const FEW_MEMBERS: usize = 24;

/// The positions of `members` in the order of their names. Equal names keep their order.
pub(crate) fn positions_by_name(members: &[Member<'_>]) -> Vec<usize> {
    let mut positions = Vec::from_iter(0..members.len());
    positions.sort_by_key(|&at| &members[at].0);
    positions
}

impl<'a> Json<'a> {
    /// An object in which a repeated name has its first position and its last value.
    pub(crate) fn object(mut members: Vec<Member<'a>>) -> Json<'a> {
        let is_new = |at: usize| members[..at].iter().all(|(name, _)| *name != members[at].0);
        if members.len() > FEW_MEMBERS || !(1..members.len()).all(is_new) {
            let mut is_kept = vec![true; members.len()];
            for pair in positions_by_name(&members).windows(2).rev() {
                if members[pair[0]].0 == members[pair[1]].0 {
                    members.swap(pair[0], pair[1]);
                    is_kept[pair[1]] = false;
                }
            }
            let mut is_kept = is_kept.into_iter();
            members.retain(|_| is_kept.next() == Some(true));
        }
        Json::Object(members)
    }

    /// The name that JSON.TYPE returns.
    pub fn type_name(&self) -> &'static str {
        match self {
            Json::Null => "null",
            Json::Bool(_) => "boolean",
            Json::Number(JsonNumber::Float(_)) => "number",
            Json::Number(_) => "integer",
            Json::String(_) => "string",
            Json::Array(_) => "array",
            Json::Object(_) => "object",
        }
    }

    /// The element or member at a position.
    pub(crate) fn child(&self, at: usize) -> Option<&Json<'a>> {
        match self {
            Json::Array(items) => items.get(at),
            Json::Object(members) => members.get(at).map(|(_, value)| value),
            _ => None,
        }
    }

    pub(crate) fn child_mut(&mut self, at: usize) -> Option<&mut Json<'a>> {
        match self {
            Json::Array(items) => items.get_mut(at),
            Json::Object(members) => members.get_mut(at).map(|(_, value)| value),
            _ => None,
        }
    }

    /// The number of elements or members; 0 for a scalar.
    pub fn child_count(&self) -> usize {
        match self {
            Json::Array(items) => items.len(),
            Json::Object(members) => members.len(),
            _ => 0,
        }
    }

    /// Whether both are equal, whatever the order of their members.
    pub fn is_same(&self, other: &Json<'_>, budget: &WorkBudget) -> Result<bool, JsonError> {
        let all_same = |pairs: &mut dyn Iterator<Item = Result<bool, JsonError>>| {
            Iterator::find(&mut { pairs }, |is_same| *is_same != Ok(true)).unwrap_or(Ok(true))
        };
        budget.spend(1)?;
        match (self, other) {
            _ if self.child_count() != other.child_count() => Ok(false),
            (Json::Array(left), Json::Array(right)) => {
                all_same(&mut left.iter().zip(right).map(|(one, other)| one.is_same(other, budget)))
            }
            (Json::Object(left), Json::Object(right)) => {
                spend_on_sorting(left, budget).and(spend_on_sorting(right, budget))?;
                let pairs = positions_by_name(left).into_iter().zip(positions_by_name(right));
                all_same(&mut pairs.map(|(one, other)| {
                    let (one, other) = (&left[one], &right[other]);
                    Ok(one.0 == other.0 && one.1.is_same(&other.1, budget)?)
                }))
            }
            (Json::String(left), Json::String(right)) => {
                budget.spend_bytes(left.len().min(right.len())).map(|()| left == right)
            }
            _ => Ok(self == other),
        }
    }

    /// Orders the members of all objects by name.
    pub fn sort_members(&mut self) {
        if let Json::Object(members) = self {
            members.sort_by(|one, other| one.0.cmp(&other.0));
        }
        for at in 0..self.child_count() {
            self.child_mut(at).into_iter().for_each(Json::sort_members);
        }
    }
}

/// Pays for sorting or indexing `members` by name.
pub(crate) fn spend_on_sorting(
    members: &[Member<'_>],
    budget: &WorkBudget,
) -> Result<(), JsonError> {
    let rounds = 1 + members.len().max(1).ilog2() as usize;
    budget.spend(rounds * members.len())?;
    budget.spend_bytes(rounds * members.iter().map(|(name, _)| name.len()).sum::<usize>())
}
