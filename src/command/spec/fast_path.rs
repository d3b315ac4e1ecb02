//! Fast paths: the simplest forms of common commands, which a node may execute without calling the
//! handler.

use kvorum_resp::reply::Reply;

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
