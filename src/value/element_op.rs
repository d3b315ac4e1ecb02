//! Element operations: the simplest form of a command that changes one element and whose reply
//! follows from what it finds.
//!
//! The general path reads the key, replies, and then applies a [mutation](super::mutation), which
//! looks the element up again. An element operation looks it up once, and [consecutive
//! operations](super::element_op_batch) share all per-key work. This is purely a fast path: reply,
//! entry and record are identical.

use super::view::ValueKind;

/// An operation on one element of a collection.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum ElementOp<'a> {
    /// Sets a hash field to a value.
    SetField(&'a [u8], &'a [u8]),
    /// Adds a member to a set.
    AddMember(&'a [u8]),
    /// Sets the score of a sorted set member. The score is neither NaN nor negative zero.
    SetScore(&'a [u8], f64),
    /// Pushes an element onto a list.
    Push(CollectionEnd, &'a [u8]),
    /// Pops an element from a list.
    Pop(CollectionEnd),
    /// Pops a member from a sorted set.
    PopScored(CollectionEnd),
}

/// One end of a list or sorted set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CollectionEnd {
    /// Left, or the lowest score.
    First,
    /// Right, or the highest score.
    Last,
}

/// The result of an element operation.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum ElementOpResult<'a> {
    /// The number of elements added; for a list, its new length.
    Count(usize),
    /// The value popped from a list.
    Value(&'a [u8]),
    /// The member and score popped from a sorted set.
    Scored(&'a [u8], f64),
}

impl<'a> ElementOp<'a> {
    /// The collection type that it applies to.
    pub(super) const fn kind(&self) -> ValueKind {
        match self {
            ElementOp::SetField(..) => ValueKind::Hash,
            ElementOp::AddMember(_) => ValueKind::Set,
            ElementOp::SetScore(..) | ElementOp::PopScored(_) => ValueKind::Zset,
            ElementOp::Push(..) | ElementOp::Pop(_) => ValueKind::List,
        }
    }

    /// The name of its element; empty for pushes and pops.
    pub(super) const fn name(&self) -> &'a [u8] {
        match self {
            ElementOp::SetField(name, _)
            | ElementOp::AddMember(name)
            | ElementOp::SetScore(name, _) => name,
            ElementOp::Push(..) | ElementOp::Pop(_) | ElementOp::PopScored(_) => &[],
        }
    }

    /// Bytes of its name and its value.
    pub(super) const fn size(&self) -> usize {
        match self {
            ElementOp::SetField(_, value) | ElementOp::Push(_, value) => {
                self.name().len() + value.len()
            }
            _ => self.name().len(),
        }
    }
}
