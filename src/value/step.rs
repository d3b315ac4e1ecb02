//! A step: the plainest form of a command that changes one element, whose reply follows from what it finds.
//!
//! The general way looks at the key, answers, and then carries out a [change](super::change), which looks again.
//! A step looks once, and [steps in a row](super::steps) share all that is about the key. It is only ever a
//! shorter way: reply, entry and record are the same.

use super::view::Kind;

/// What is asked.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step<'a> {
    /// A field of a hash holds this value.
    Field(&'a [u8], &'a [u8]),
    /// A set has this member.
    Member(&'a [u8]),
    /// A member of a sorted set has this score, which is neither NaN nor a zero with a sign.
    Score(&'a [u8], f64),
    /// A list has a new element.
    Push(Side, &'a [u8]),
    /// An element is taken from a list.
    Pop(Side),
    /// A member is taken from a sorted set.
    PopScored(Side),
}

/// An end of what has an order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// Left, or the lowest score.
    First,
    /// Right, or the highest score.
    Last,
}

/// What came of a step.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Stepped<'a> {
    /// How many elements are new; of a list, how many it has.
    Count(usize),
    /// What was taken from a list.
    Value(&'a [u8]),
    /// What was taken from a sorted set.
    Scored(&'a [u8], f64),
}

impl<'a> Step<'a> {
    /// The type that it is for.
    pub(super) const fn kind(&self) -> Kind {
        match self {
            Step::Field(..) => Kind::Hash,
            Step::Member(_) => Kind::Set,
            Step::Score(..) | Step::PopScored(_) => Kind::Zset,
            Step::Push(..) | Step::Pop(_) => Kind::List,
        }
    }

    /// The element that it names; else nothing.
    pub(super) const fn name(&self) -> &'a [u8] {
        match self {
            Step::Field(name, _) | Step::Member(name) | Step::Score(name, _) => name,
            Step::Push(..) | Step::Pop(_) | Step::PopScored(_) => &[],
        }
    }

    /// Bytes of its name and its value.
    pub(super) const fn size(&self) -> usize {
        match self {
            Step::Field(_, value) | Step::Push(_, value) => self.name().len() + value.len(),
            _ => self.name().len(),
        }
    }
}
