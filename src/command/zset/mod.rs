//! Sorted set commands on individual members and scores.
//!
//! Assignments and increments merge differently: of two concurrent ZADDs the later one wins, while
//! concurrent ZINCRBYs add up. ZINCRBY records exactly the difference that its rounded reply
//! implies (see [`ScoreUpdate::to_increment_edit`]), so later reads agree with the reply.
//!
//! A ZADD that repeats a member's current score is still a write, so that the member survives a
//! concurrent ZREM.

pub(crate) mod algebra;
pub mod pop;
pub mod range;
pub mod score;
pub mod specs;

#[cfg(test)]
mod tests;

use std::collections::HashMap;

use smallvec::SmallVec;

use kvorum_base::events::EventClass;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_value::element::Element;
use kvorum_value::mutation::{Amount, Edit, Mutation};
use kvorum_value::number::difference;
use kvorum_value::view::ValueKind;

use super::args::collection::{self, elements, parse_sample_count, sample_indices};
use super::spec::CommandContext;
use super::spec::error::{CommandError, reply_or_error};
use super::spec::event::{KeyEvent, KeyEvents, NO_EVENTS};
use super::spec::parse::is_keyword;

use score::{normalize_zero, parse_score};

const ZADD: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zadd")];
const ZINCR: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zincr")];
const ZREM: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zrem")];

/// Larger increments are recorded as assignments, so that a replica's accumulated total remains a
/// finite double.
const INCREMENT_MAX: f64 = 1e300;

/// Replies with `len` members in the given order, optionally with scores. In RESP3 each member and
/// its score form a pair.
pub(super) fn reply_members<'e>(
    reply: &mut Reply,
    len: usize,
    members: impl IntoIterator<Item = Element<'e>>,
    with_scores: bool,
) {
    let nested = with_scores && reply.protocol == Protocol::Resp3;
    let flat = with_scores && !nested;
    reply.array(len * (1 + usize::from(flat)));
    for member in members {
        if nested {
            reply.array(2);
        }
        reply.bulk(&member.name);
        if with_scores {
            reply.double(member.score);
        }
    }
}

/// The options of ZADD.
#[derive(Clone, Copy, Default)]
pub(super) struct ZaddOptions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
    changed: bool,
    incr: bool,
}

impl ZaddOptions {
    /// Parses the leading options. Also returns the remaining arguments.
    fn parse<'c, 'a>(mut words: &'c [&'a [u8]], incr: bool) -> (ZaddOptions, &'c [&'a [u8]]) {
        let mut options = ZaddOptions { incr, ..ZaddOptions::default() };
        while let [word, rest @ ..] = words {
            let flag = match word {
                [b'0'..=b'9', ..] => break,
                _ if is_keyword(word, "NX") => &mut options.nx,
                _ if is_keyword(word, "XX") => &mut options.xx,
                _ if is_keyword(word, "GT") => &mut options.gt,
                _ if is_keyword(word, "LT") => &mut options.lt,
                _ if is_keyword(word, "CH") => &mut options.changed,
                _ if is_keyword(word, "INCR") => &mut options.incr,
                _ => break,
            };
            *flag = true;
            words = rest;
        }
        (options, words)
    }

    /// Like [`Self::parse`] for GEOADD, which has only NX, XX and CH.
    pub(super) fn parse_for_geoadd<'c, 'a>(
        words: &'c [&'a [u8]],
    ) -> Result<(ZaddOptions, &'c [&'a [u8]]), CommandError<'a>> {
        let is_option = |word: &&&[u8]| ["NX", "XX", "CH"].iter().any(|one| is_keyword(word, one));
        let (options, rest) = words.split_at(words.iter().take_while(is_option).count());
        let (options, _) = ZaddOptions::parse(options, false);
        if options.nx && options.xx { Err(CommandError::Syntax) } else { Ok((options, rest)) }
    }

    fn check<'a>(&self, pairs: usize) -> Result<(), CommandError<'a>> {
        if self.nx && self.xx {
            return Err(CommandError::NxXx);
        }
        if (self.nx && (self.gt || self.lt)) || (self.gt && self.lt) {
            return Err(CommandError::GtLtNx);
        }
        if self.incr && pairs > 1 { Err(CommandError::IncrOnePair) } else { Ok(()) }
    }

    /// The new score of a member whose score is `old`, or `None` if a condition prevents the
    /// update.
    fn new_score<'a>(
        &self,
        old: Option<f64>,
        requested: f64,
    ) -> Result<Option<f64>, CommandError<'a>> {
        let Some(old) = old else { return Ok((!self.xx).then_some(requested)) };
        if self.nx {
            return Ok(None);
        }
        let new = if self.incr { old + requested } else { requested };
        if new.is_nan() {
            return Err(CommandError::NotANumber);
        }
        let is_blocked = (self.gt && new <= old) || (self.lt && new >= old);
        Ok((!is_blocked).then_some(new))
    }
}

/// The update of one member's score.
struct ScoreUpdate<'a> {
    name: &'a [u8],
    old: Option<f64>,
    new: f64,
}

impl<'a> ScoreUpdate<'a> {
    fn to_set_edit(&self) -> Edit<'a> {
        // Reuse the old score if it compares equal, since zeros may differ in sign.
        let score = self.old.filter(|old| *old == self.new).unwrap_or(self.new);
        Edit::score(self.name, normalize_zero(score))
    }

    /// The exact increment from the old score to the rounded new one. The stored sum therefore
    /// equals the reply, and a chain of increments gives the same digits as Redis. Infinite or huge
    /// values cannot be expressed as an increment and are assigned instead.
    #[inline(never)] // Common requests skip it.
    fn to_increment_edit(&self) -> Edit<'a> {
        let (old, new) = (self.old.unwrap_or(0.0), self.new);
        let (hi, lo) = difference(new, old);
        if !new.is_finite() || !old.is_finite() || hi.abs() > INCREMENT_MAX {
            return self.to_set_edit();
        }
        let amount = Amount::Float(normalize_zero(hi), normalize_zero(lo));
        Edit::Add { name: self.name.into(), amount }
    }
}

/// The scores that earlier pairs of a request have set.
struct PendingScores<'a>(HashMap<&'a [u8], f64>);

impl<'a> PendingScores<'a> {
    #[inline(never)] // Common requests skip it.
    fn new(pairs: usize) -> PendingScores<'a> {
        PendingScores(HashMap::with_capacity(pairs))
    }

    #[inline(never)] // Common requests skip it.
    fn get(&self, name: &[u8]) -> Option<f64> {
        self.0.get(name).copied()
    }

    #[inline(never)] // Common requests skip it.
    fn insert(&mut self, name: &'a [u8], score: f64) {
        self.0.insert(name, score);
    }
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member …]`.
pub(crate) fn zadd(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| add(call, false));
}

/// `ZINCRBY key increment member`.
pub(crate) fn zincrby(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| add(call, true));
}

fn add<'a>(call: &mut CommandContext<'a, '_>, incr: bool) -> Result<(), CommandError<'a>> {
    let (options, pairs) = ZaddOptions::parse(&call.args[2..], incr);
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    options.check(pairs.len() / 2)?;
    let mut scores = SmallVec::<_, 4>::with_capacity(pairs.len() / 2);
    for &[score, member] in pairs.as_chunks().0 {
        scores.push((parse_score(score)?, member));
    }
    update_scores(call, options, &scores)
}

/// Sets or increments the scores of members of the command's key, and replies as ZADD does.
pub(super) fn update_scores<'a>(
    call: &mut CommandContext<'a, '_>,
    options: ZaddOptions,
    scores: &[(f64, &'a [u8])],
) -> Result<(), CommandError<'a>> {
    let key = call.args[1];
    let view = call.views.view(key);
    let fields = elements(view.as_ref(), ValueKind::Zset)?;
    let mut pending = (scores.len() > 1).then(|| PendingScores::new(scores.len()));
    let mut edits = None;
    let (mut added, mut updated, mut result) = (0, 0, None);
    let lookups = fields.look_up(scores.iter().map(|&(_, name)| name));
    for (&(requested, name), lookup) in scores.iter().zip(lookups) {
        let earlier = pending.as_ref().and_then(|pending| pending.get(name));
        let old = earlier.or_else(|| Some(lookup.element()?.score));
        let Some(new) = options.new_score(old, requested)? else { continue };
        let pair = ScoreUpdate { name, old, new };
        // Another replica may concurrently remove an existing member, and the add must win.
        if old != Some(new) || !call.views.is_only_replica() {
            let is_increment = options.incr && !call.views.is_single_node();
            let edit = if is_increment { pair.to_increment_edit() } else { pair.to_set_edit() };
            Mutation::add_edit(&mut edits, ValueKind::Zset, edit);
        }
        added += i64::from(old.is_none());
        updated += i64::from(old.is_some_and(|old| old != new));
        if let Some(pending) = &mut pending {
            pending.insert(name, new);
        }
        result = Some(new);
    }
    match result {
        Some(score) if options.incr => call.reply.double(score),
        None if options.incr => call.reply.null(),
        _ => call.reply.integer(if options.changed { added + updated } else { added }),
    }
    if let Some(edits) = edits {
        let events = match () {
            () if added + updated == 0 => NO_EVENTS,
            () if options.incr => ZINCR,
            () => ZADD,
        };
        call.mutations.push((key, edits, events));
    }
    Ok(())
}

/// `ZREM key member [member …]`.
pub(crate) fn zrem(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| collection::remove_named(call, ValueKind::Zset, ZREM));
}

/// `ZCARD key`.
pub(crate) fn zcard(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| collection::reply_len(call, ValueKind::Zset));
}

fn reply_score(reply: &mut Reply, score: Option<f64>) {
    match score {
        Some(score) => reply.double(score),
        None => reply.null(),
    }
}

/// `ZSCORE key member`.
pub(crate) fn zscore(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Zset)?;
        reply_score(call.reply, fields.score(call.args[2]));
        Ok(())
    });
}

/// `ZMSCORE key member [member …]`.
pub(crate) fn zmscore(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Zset)?;
        let members = &call.args[2..];
        call.reply.array(members.len());
        for lookup in fields.look_up(members.iter().copied()) {
            reply_score(call.reply, lookup.element().map(|member| member.score));
        }
        Ok(())
    });
}

/// `ZRANK key member [WITHSCORE]`.
pub(crate) fn zrank(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| rank(call, "zrank", false));
}

/// `ZREVRANK key member [WITHSCORE]`.
pub(crate) fn zrevrank(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| rank(call, "zrevrank", true));
}

fn rank<'a>(
    call: &mut CommandContext<'a, '_>,
    command: &'static str,
    from_last: bool,
) -> Result<(), CommandError<'a>> {
    let with_score = match &call.args[3..] {
        [] => false,
        [word] if is_keyword(word, "WITHSCORE") => true,
        [_] => return Err(CommandError::Syntax),
        _ => return Err(CommandError::Arity(command)),
    };
    let view = call.views.view(call.args[1]);
    let fields = elements(view.as_ref(), ValueKind::Zset)?;
    let member = call.args[2];
    let Some(index) = fields.rank(member) else {
        if with_score {
            call.reply.null_array()
        } else {
            call.reply.null()
        }
        return Ok(());
    };
    let index = if from_last { fields.len() - 1 - index } else { index };
    if with_score {
        call.reply.array(2);
    }
    call.reply.integer(index as i64);
    if with_score {
        reply_score(call.reply, fields.score(member));
    }
    Ok(())
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`.
pub(crate) fn zrandmember(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let Some(count) = call.args.get(2) else { return reply_random_member(call) };
        let count = parse_sample_count(count)?;
        let with_scores = match &call.args[3..] {
            [] => false,
            [word] if is_keyword(word, "WITHSCORES") => true,
            _ => return Err(CommandError::Syntax),
        };
        // Redis counts members and scores together against the limit.
        if with_scores && count.unsigned_abs() > i64::MAX as u64 / 2 {
            return Err(CommandError::OutOfRange);
        }
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Zset)?;
        let indices = sample_indices(&fields, count, false, call.random)?;
        let member = |index: usize| fields.at(index).expect("the index is below the length");
        reply_members(call.reply, indices.len(), indices.into_iter().map(member), with_scores);
        Ok(())
    });
}

fn reply_random_member<'a>(call: &mut CommandContext<'a, '_>) -> Result<(), CommandError<'a>> {
    let view = call.views.view(call.args[1]);
    let fields = elements(view.as_ref(), ValueKind::Zset)?;
    match sample_indices(&fields, 1, false, call.random)?
        .first()
        .and_then(|index| fields.at(*index))
    {
        Some(member) => call.reply.bulk(&member.name),
        None => call.reply.null(),
    }
    Ok(())
}
