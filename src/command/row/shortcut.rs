//! The plainest form of a common command, which a node may carry out without the command's function.

use crate::resp::reply::Reply;
use crate::value::step::{Step, Stepped};

/// The step that a request is, if it is one. Its arity has been checked.
pub type StepOf = for<'a> fn(&[&'a [u8]]) -> Option<Step<'a>>;

/// By how much a request counts, if that is a number. Its arity has been checked.
pub type AmountOf = fn(&[&[u8]]) -> Option<i64>;

/// What a command's plainest form is. Nobody can tell whether that way was taken.
#[derive(Clone, Copy, Debug)]
pub enum Shortcut {
    /// It has none.
    None,
    /// `name key` is answered the key's string, or null.
    Get,
    /// The counter in its first argument counts further, and is answered.
    Count(AmountOf),
    /// `name key value` makes the key hold the value for ever, and is answered `+OK`.
    Put,
    /// A step on the key in its first argument, which is [answered](answer_step) by what came of it.
    Step(StepOf),
}

/// Writes the reply to [`Shortcut::Get`]; whether there was a string.
#[inline]
pub fn answer_string(reply: &mut Reply, string: Option<&[u8]>) -> bool {
    match string {
        Some(string) => reply.bulk(string),
        None => reply.null(),
    }
    string.is_some()
}

/// Writes the reply to a step.
#[inline]
pub fn answer_step(reply: &mut Reply, stepped: Stepped<'_>) {
    match stepped {
        Stepped::Count(count) => reply.integer(count as i64),
        Stepped::Value(value) => reply.bulk(value),
        Stepped::Scored(name, score) => {
            reply.array(2);
            reply.bulk(name);
            reply.double(score);
        }
    }
}
