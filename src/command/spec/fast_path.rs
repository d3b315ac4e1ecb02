//! Fast paths: the simplest forms of common commands, which a node may execute without calling the
//! handler.

use crate::resp::reply::Reply;
use crate::value::element_op::{ElementOp, ElementOpResult};

/// Extracts the element op from a request, if it is one. The arity has been checked.
pub type ElementOpParser = for<'a> fn(&[&'a [u8]]) -> Option<ElementOp<'a>>;

/// Extracts the increment from a request, if it is a valid integer. The arity has been checked.
pub type IncrementParser = fn(&[&[u8]]) -> Option<i64>;

/// A command's fast path. Clients cannot tell whether it was taken.
#[derive(Clone, Copy, Debug)]
pub enum FastPath {
    /// The command has no fast path.
    None,
    /// `name key` replies with the key's string, or null.
    Get,
    /// Increments the counter at the first argument and replies with the result.
    Increment(IncrementParser),
    /// `name key value` stores the value without a TTL and replies `+OK`.
    Put,
    /// An element op on the key at the first argument. Its outcome is the
    /// [reply](reply_element_op).
    ElementOp(ElementOpParser),
}

/// Writes the reply to [`FastPath::Get`]. Returns whether the string existed.
#[inline]
pub fn reply_string(reply: &mut Reply, string: Option<&[u8]>) -> bool {
    match string {
        Some(string) => reply.bulk(string),
        None => reply.null(),
    }
    string.is_some()
}

/// Writes the reply to an element op.
#[inline]
pub fn reply_element_op(reply: &mut Reply, outcome: ElementOpResult<'_>) {
    match outcome {
        ElementOpResult::Count(count) => reply.integer(count as i64),
        ElementOpResult::Value(value) => reply.bulk(value),
        ElementOpResult::Scored(name, score) => {
            reply.array(2);
            reply.bulk(name);
            reply.double(score);
        }
    }
}
