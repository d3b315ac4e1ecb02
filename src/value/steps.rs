//! [Steps](super::step) in a row on one large collection.
//!
//! They end before the first one that meets anything unusual: concurrent values, fields that expire, a collection
//! that would be small or too large afterwards. That one has changed nothing, and goes the general way.

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::limits::COLLECTION_SIZE_MAX;
use crate::base::time::{Dot, UnixMs};
use crate::version::context::{Context, Mark};

use super::body::cell::{score_in, score_of};
use super::body::leaf::{Cell, New};
use super::body::{Body, Near};
use super::entry::{Entry, SMALL_LEN_MAX};
use super::packed::{Packed, pack};
use super::record::encode_step;
use super::short::Short;
use super::step::{Side, Step, Stepped};
use super::view::Kind;

/// More than an element takes beside its name and its value.
const AROUND: usize = 1 << 10;

/// Long values gain nothing here, and their records would lie in memory all at once.
const ADDED_MAX: usize = 128 << 10;

/// Who takes steps, and what he has written.
#[derive(Debug)]
pub struct Steps<'a> {
    /// The collection's key.
    pub key: &'a [u8],
    /// The author and his clock, which each write moves on.
    pub last: Dot,
    /// The moment of all of them.
    pub now: UnixMs,
    /// Whether no other node holds the key: what is there already need not be written again.
    pub is_sole: bool,
    /// Where records are appended.
    pub records: &'a mut BytesMut,
    /// Where each of them ends.
    pub ends: SmallVec<[usize; 16]>,
}

/// Steps at work.
struct Work<'w, 'a, A> {
    steps: &'w mut Steps<'a>,
    body: &'w mut Body,
    context: &'w mut Context,
    /// An element of this dot cannot be told of in the short form.
    meta: Dot,
    answer: A,
}

impl Steps<'_> {
    /// Takes steps until one cannot be, or `answer`, which is told what came of each, says `false`. So many were
    /// taken.
    pub fn take(
        &mut self,
        entry: &mut Entry,
        steps: &[Step<'_>],
        mut answer: impl FnMut(Stepped<'_>) -> bool,
    ) -> usize {
        let Some((&meta, body)) = entry.only_shown(self.now) else { return 0 };
        let added: usize = steps.iter().map(|step| step.size() + AROUND).sum();
        let is_usual = steps.iter().all(|step| step.kind() == meta.kind)
            && !body.has_expiring()
            && body.len() > SMALL_LEN_MAX + steps.len()
            && added <= ADDED_MAX
            && entry.size() + added <= COLLECTION_SIZE_MAX;
        if !is_usual {
            return 0;
        }
        assert!(self.next().hlc > entry.hlc_max(), "a new dot is above every dot seen on the key");
        let nears = body.approach_steps(steps);
        let (body, context) = (&mut entry.bodies[0], &mut entry.context);
        for (taken, step) in steps.iter().enumerate() {
            let mut goes_on = None;
            let answer = |stepped: Stepped<'_>| goes_on = Some(answer(stepped));
            Work { steps: self, body, context, meta: meta.dot, answer }
                .take(step, nears.get(taken));
            match goes_on {
                Some(true) => {}
                Some(false) => return taken + 1,
                None => return taken,
            }
        }
        steps.len()
    }

    /// The dot of the next write.
    #[inline]
    fn next(&self) -> Dot {
        Dot::new(self.last.hlc.next(self.now), self.last.actor)
    }
}

/// The one write that a cell holds, unless it is `meta`.
#[inline]
fn single<'c>(cell: &Cell<'c>, meta: Dot) -> Option<(Dot, Packed<'c>)> {
    match *cell {
        Cell::Single { dot, value, .. } if dot != meta => Some((dot, value)),
        _ => None,
    }
}

impl<A: FnMut(Stepped<'_>)> Work<'_, '_, A> {
    /// Answers a step and carries it out, or does neither.
    fn take(&mut self, step: &Step<'_>, near: Option<&Near>) {
        match *step {
            Step::Field(name, value) => self.set(name, near, pack(value, &mut Vec::new())),
            Step::Member(name) => self.set(name, near, Packed::raw(&[])),
            Step::Score(name, score) => self.set(name, near, Packed::raw(&score.to_le_bytes())),
            Step::Push(side, value) => self.push(side == Side::First, pack(value, &mut Vec::new())),
            Step::Pop(side) => self.pop(side == Side::First),
            Step::PopScored(side) => self.pop_scored(side == Side::First, near),
        }
    }

    fn set(&mut self, name: &[u8], near: Option<&Near>, value: Packed<'_>) {
        let (dot, kind) = (self.steps.next(), self.body.kind());
        let new = New::Single { dot, value, expire_at: None };
        let put = self.body.put_if(name, near, &new, |held| {
            let Some(held) = held else {
                (self.answer)(Stepped::Count(1));
                return Some(None);
            };
            let (old, _) = single(held, self.meta)?;
            (self.answer)(Stepped::Count(0));
            let is_same =
                kind == Kind::Set || kind == Kind::Zset && score_of(held) == score_in(&value);
            (!(is_same && self.steps.is_sole)).then_some(Some(old))
        });
        if let Some(old) = put {
            self.tell(dot, old, name, Some(value));
        }
    }

    fn push(&mut self, first: bool, value: Packed<'_>) {
        let dot = self.steps.next();
        let Ok(name) = &self.body.name_beyond(first, dot) else { return };
        (self.answer)(Stepped::Count(self.body.len() + 1));
        self.body.push(first, name, &New::Single { dot, value, expire_at: None });
        self.tell(dot, None, name, Some(value));
    }

    fn pop(&mut self, first: bool) {
        let popped = self.body.pop_if(first, |held| {
            let (old, value) = single(held, self.meta)?;
            (self.answer)(Stepped::Value(&value.unpack()?));
            Some(old)
        });
        if let Some((name, old)) = &popped {
            self.tell(self.steps.next(), Some(*old), name, None);
        }
    }

    fn pop_scored(&mut self, first: bool, near: Option<&Near>) {
        let Some(name) = &self.body.outermost(first) else { return };
        let old = self.body.put_if(name, near, &New::Gone, |held| {
            let (old, score) = single(held?, self.meta)?;
            (self.answer)(Stepped::Scored(name, score_in(&score)));
            Some(old)
        });
        if old.is_some() {
            self.tell(self.steps.next(), old, name, None);
        }
    }

    /// Notes the write `dot`, which took the place of `old`, and appends its record.
    #[inline]
    fn tell(&mut self, dot: Dot, old: Option<Dot>, name: &[u8], value: Option<Packed<'_>>) {
        let (n, prev) = self.context.go_on(dot);
        let old = old.map(|dot| Mark { dot, n: self.context.n_at(dot) });
        let (kind, value) = (self.body.kind(), value.map(|value| (value, None)));
        let short = Short { dot, n, prev, named: old.as_slice(), kind, name, value };
        encode_step(self.steps.records, self.steps.key, &short);
        self.steps.ends.push(self.steps.records.len());
        self.steps.last = dot;
    }
}
