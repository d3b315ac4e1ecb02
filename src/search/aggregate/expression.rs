//! The expressions of APPLY and FILTER, and their evaluation.

use std::borrow::Cow;
use std::cmp::Ordering;

use super::budget::AggregateBudget;
use super::function::Function;
use super::value::{CELL_SIZE, Row, Value};
use crate::arguments::quoted;
use crate::error::SearchError;

/// A binary operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operator {
    And,
    Or,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
}

/// A parsed expression. The parser bounds its depth.
#[derive(Debug)]
pub(super) enum Expression {
    Literal(Value),
    Property {
        name: Vec<u8>,
        slot: usize,
    },
    /// Whether the row has a value in this slot.
    Exists(usize),
    Not(Box<Expression>),
    /// Operators applied from left to right. A long chain adds no depth.
    Chain(Box<Expression>, Vec<(Operator, Expression)>),
    Call(&'static Function, Vec<Expression>),
}

impl Expression {
    /// Its value for a row. Temporary values stay charged to `budget`.
    pub(super) fn evaluate<'a>(
        &'a self,
        row: &'a Row,
        budget: &mut AggregateBudget<'_>,
    ) -> Result<Cow<'a, Value>, SearchError> {
        budget.work(CELL_SIZE)?;
        let value = match self {
            Expression::Literal(value) => Cow::Borrowed(value),
            Expression::Property { name, slot } => {
                Cow::Borrowed(row.cells[*slot].as_ref().ok_or_else(|| {
                    let name = quoted(name);
                    SearchError(format!(
                        "{name}: has no value, consider using EXISTS if applicable"
                    ))
                })?)
            }
            Expression::Exists(slot) => Cow::Owned(Value::of_bool(row.cells[*slot].is_some())),
            Expression::Not(operand) => {
                Cow::Owned(Value::of_bool(!operand.evaluate(row, budget)?.is_true()))
            }
            Expression::Chain(first, rest) => {
                let mut left = first.evaluate(row, budget)?;
                for (operator, right) in rest {
                    budget.work(CELL_SIZE)?;
                    left = Cow::Owned(match (operator, left.is_true()) {
                        (Operator::And, false) => Value::of_bool(false),
                        (Operator::Or, true) => Value::of_bool(true),
                        _ => operator.apply(&left, &*right.evaluate(row, budget)?)?,
                    });
                }
                left
            }
            Expression::Call(function, args) => {
                let args = args.iter().map(|arg| arg.evaluate(row, budget));
                let args = args.collect::<Result<Vec<_>, _>>()?;
                Cow::Owned(function.call(&args, budget)?)
            }
        };
        // Whatever takes the value reads all of it.
        if matches!(*value, Value::Text(_) | Value::List(_)) {
            budget.work(value.size())?;
        }
        Ok(value)
    }
}

impl Operator {
    fn apply(self, left: &Value, right: &Value) -> Result<Value, SearchError> {
        let is_equal = || left.compare(right).is_ok_and(Ordering::is_eq);
        let order = |test: fn(Ordering) -> bool| Ok(Value::of_bool(test(left.compare(right)?)));
        let compute = |operation: fn(f64, f64) -> f64| match (left.to_number(), right.to_number()) {
            (Some(left), Some(right)) => Ok(Value::Number(operation(left, right))),
            _ => Err(SearchError::new("Could not convert value to a number")),
        };
        match self {
            Operator::And => Ok(Value::of_bool(left.is_true() && right.is_true())),
            Operator::Or => Ok(Value::of_bool(left.is_true() || right.is_true())),
            Operator::Equal => Ok(Value::of_bool(is_equal())),
            Operator::NotEqual => Ok(Value::of_bool(!is_equal())),
            Operator::Less => order(Ordering::is_lt),
            Operator::LessOrEqual => order(Ordering::is_le),
            Operator::Greater => order(Ordering::is_gt),
            Operator::GreaterOrEqual => order(Ordering::is_ge),
            Operator::Add => compute(|a, b| a + b),
            Operator::Subtract => compute(|a, b| a - b),
            Operator::Multiply => compute(|a, b| a * b),
            Operator::Divide => compute(|a, b| a / b),
            Operator::Remainder => compute(|a, b| a.trunc() % b.trunc()),
            Operator::Power => compute(f64::powf),
        }
    }
}
