//! The messages by which a node finds out whether a blocking write that it has forwarded has run.
//!
//! ```text
//! step u8 │ node u16, or 0 in an answer │ request id u64
//! ```

use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// What a [`super::Message::Pop`] says about its request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PopStep {
    /// The sender has served it for this node.
    Notice(NodeId),
    /// Has this coordinator served it for the sender?
    Query(NodeId),
    /// Whether the sender has a notice of it.
    Answer(bool),
}

impl PopStep {
    pub(super) fn encode(self, out: &mut impl WireWrite) {
        let (step, node) = match self {
            PopStep::Notice(origin) => (0, origin.0),
            PopStep::Query(coordinator) => (1, coordinator.0),
            PopStep::Answer(is_served) => (2 + u8::from(is_served), 0),
        };
        out.put_u8(step);
        out.put_u16(node);
    }

    pub(super) fn decode(cursor: &mut Cursor<'_>) -> Result<PopStep, WireError> {
        match (cursor.u8()?, cursor.u16()?) {
            (0, origin) => Ok(PopStep::Notice(NodeId(origin))),
            (1, coordinator) => Ok(PopStep::Query(NodeId(coordinator))),
            (step @ (2 | 3), 0) => Ok(PopStep::Answer(step == 3)),
            _ => Err(WireError::Malformed("step of a pop")),
        }
    }
}
