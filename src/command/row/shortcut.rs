//! The plainest form of a common write, which a node may carry out without the command's function.

use crate::resp::reply::Reply;
use crate::value::step::{Step, Stepped};

/// The step that a request is, if it is one. Its arity has been checked.
pub type StepOf = for<'a> fn(&[&'a [u8]]) -> Option<Step<'a>>;

/// What a command's plainest form is. Nobody can tell whether that way was taken.
#[derive(Clone, Copy, Debug)]
pub enum Shortcut {
    /// It has none.
    None,
    /// `name key value` makes the key hold the value for ever, and is answered `+OK`.
    Put,
    /// A step on the key in its first argument, which is [answered](answer_step) by what came of it.
    Step(StepOf),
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
