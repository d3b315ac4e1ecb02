//! Sorted set ranges by rank, score or lexicographic order: ZRANGE, its legacy variants,
//! ZRANGESTORE, and the commands that count or remove a range.
//!
//! Every range is resolved to a range of ranks by searching for its bounds, so only the returned
//! members are visited.

use std::ops::Range;

use crate::args::collection::elements;
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{DEL, KeyEvent, KeyEvents};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::events::EventClass;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::range_removal::REMOVED_MIN;
use kvorum_value::view::ValueKind;

use super::reply_members;
use super::score::{LexRange, ScoreRange};

const ZRANGESTORE: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zrangestore")];
const BY_RANK: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zremrangebyrank")];
const BY_SCORE: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zremrangebyscore")];
const BY_LEX: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zremrangebylex")];

/// What the bounds of a range refer to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeBy {
    Rank,
    Score,
    Lex,
}

/// A range of members between two bounds.
enum ZsetRange<'a> {
    /// Negative ranks count from the end.
    Rank(i64, i64),
    Score(ScoreRange),
    Lex(LexRange<'a>),
}

impl<'a> ZsetRange<'a> {
    fn parse(by: RangeBy, min: &'a [u8], max: &'a [u8]) -> Result<ZsetRange<'a>, CommandError<'a>> {
        Ok(match by {
            RangeBy::Rank => ZsetRange::Rank(parse_i64(min)?, parse_i64(max)?),
            RangeBy::Score => ZsetRange::Score(ScoreRange::parse(min, max)?),
            RangeBy::Lex => ZsetRange::Lex(LexRange::parse(min, max)?),
        })
    }

    /// The ranks of the members in the range. `from_last` counts rank bounds from the other end.
    fn rank_range(&self, fields: &CollectionView<'_>, from_last: bool) -> Range<usize> {
        match self {
            ZsetRange::Rank(first, last) => {
                let len = fields.len();
                let ranks = resolve_ranks(*first, *last, len);
                if from_last { len - ranks.end..len - ranks.start } else { ranks }
            }
            ZsetRange::Score(range) => range.rank_range(fields),
            ZsetRange::Lex(range) => range.rank_range(fields),
        }
    }
}

/// Resolves the inclusive ranks `first` to `last` in a set of `len` members.
fn resolve_ranks(first: i64, last: i64, len: usize) -> Range<usize> {
    let len = len as i64;
    let rank = |rank: i64| if rank < 0 { rank.saturating_add(len) } else { rank };
    let (first, last) = (rank(first).max(0), rank(last).min(len - 1));
    if first > last { 0..0 } else { first as usize..last as usize + 1 }
}

/// What a particular range command fixes, and what it leaves to its options.
#[derive(Clone, Copy)]
struct RangeVariant {
    /// The kind of bounds; `None` if an option selects it.
    by: Option<RangeBy>,
    /// Whether the order is reversed; `None` if an option selects it.
    is_reversed: Option<bool>,
    /// Whether the result is stored.
    stores: bool,
}

const ZRANGE_VARIANT: RangeVariant = RangeVariant { by: None, is_reversed: None, stores: false };
const ZRANGESTORE_VARIANT: RangeVariant = RangeVariant { stores: true, ..ZRANGE_VARIANT };

impl RangeVariant {
    const fn of(by: RangeBy, is_reversed: bool) -> RangeVariant {
        RangeVariant { by: Some(by), is_reversed: Some(is_reversed), stores: false }
    }
}

/// A parsed range query.
struct RangeQuery<'a> {
    span: ZsetRange<'a>,
    is_reversed: bool,
    with_scores: bool,
    offset: i64,
    /// Negative means all.
    count: i64,
}

impl<'a> RangeQuery<'a> {
    /// Parses two bounds and the options after them.
    fn parse(
        words: &[&'a [u8]],
        variant: RangeVariant,
    ) -> Result<RangeQuery<'a>, CommandError<'a>> {
        let [min, max, options @ ..] = words else { return Err(CommandError::Syntax) };
        let (mut by, mut is_reversed, mut with_scores) = (variant.by, variant.is_reversed, false);
        let (mut offset, mut count) = (0, -1);
        let mut options = options.iter();
        while let Some(word) = options.next() {
            match word {
                _ if !variant.stores && is_keyword(word, "WITHSCORES") => with_scores = true,
                _ if is_keyword(word, "LIMIT") && options.len() >= 2 => {
                    let mut number = || parse_i64(options.next().copied().unwrap_or_default());
                    (offset, count) = (number()?, number()?);
                }
                _ if is_reversed.is_none() && is_keyword(word, "REV") => is_reversed = Some(true),
                _ if by.is_none() && is_keyword(word, "BYLEX") => by = Some(RangeBy::Lex),
                _ if by.is_none() && is_keyword(word, "BYSCORE") => by = Some(RangeBy::Score),
                _ => return Err(CommandError::Syntax),
            }
        }
        let (by, is_reversed) = (by.unwrap_or(RangeBy::Rank), is_reversed.unwrap_or(false));
        if count != -1 && by == RangeBy::Rank {
            return Err(CommandError::LimitByRank);
        }
        if with_scores && by == RangeBy::Lex {
            return Err(CommandError::ScoresByLex);
        }
        if by == RangeBy::Rank {
            // LIMIT with a count of -1 is accepted and ignored.
            offset = 0;
        }
        // In reverse order the upper bound comes first.
        let (min, max) = if is_reversed && by != RangeBy::Rank { (max, min) } else { (min, max) };
        Ok(RangeQuery {
            span: ZsetRange::parse(by, min, max)?,
            is_reversed,
            with_scores,
            offset,
            count,
        })
    }

    /// The ranks that the query selects.
    fn rank_range(&self, fields: &CollectionView<'_>) -> Range<usize> {
        let Range { start, end } = self.span.rank_range(fields, self.is_reversed);
        let len = end - start;
        // A negative offset skips everything.
        let offset = usize::try_from(self.offset).unwrap_or(usize::MAX).min(len);
        let count = usize::try_from(self.count).unwrap_or(usize::MAX).min(len - offset);
        if self.is_reversed {
            end - offset - count..end - offset
        } else {
            start + offset..start + offset + count
        }
    }
}

fn range(call: &mut CommandContext<'_, '_>, variant: RangeVariant) {
    reply_or_error(call, |call| {
        let query = RangeQuery::parse(&call.args[2..], variant)?;
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Zset)?;
        let ranks = query.rank_range(&fields);
        let len = ranks.len();
        let members = if query.is_reversed { fields.range_rev(ranks) } else { fields.range(ranks) };
        reply_members(call.reply, len, members, query.with_scores);
        Ok(())
    });
}

/// `ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`.
pub(crate) fn zrange(call: &mut CommandContext<'_, '_>) {
    range(call, ZRANGE_VARIANT);
}

/// `ZREVRANGE key start stop [WITHSCORES]`.
pub(crate) fn zrevrange(call: &mut CommandContext<'_, '_>) {
    range(call, RangeVariant::of(RangeBy::Rank, true));
}

/// `ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]`.
pub(crate) fn zrangebyscore(call: &mut CommandContext<'_, '_>) {
    range(call, RangeVariant::of(RangeBy::Score, false));
}

/// `ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]`.
pub(crate) fn zrevrangebyscore(call: &mut CommandContext<'_, '_>) {
    range(call, RangeVariant::of(RangeBy::Score, true));
}

/// `ZRANGEBYLEX key min max [LIMIT offset count]`.
pub(crate) fn zrangebylex(call: &mut CommandContext<'_, '_>) {
    range(call, RangeVariant::of(RangeBy::Lex, false));
}

/// `ZREVRANGEBYLEX key max min [LIMIT offset count]`.
pub(crate) fn zrevrangebylex(call: &mut CommandContext<'_, '_>) {
    range(call, RangeVariant::of(RangeBy::Lex, true));
}

/// `ZRANGESTORE dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]`: replaces dst,
/// including its TTL. An empty range deletes it.
pub(crate) fn zrangestore(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (target, source) = (call.args[1], call.args[2]);
        let query = RangeQuery::parse(&call.args[3..], ZRANGESTORE_VARIANT)?;
        let view = call.read(source);
        let fields = elements(view.as_ref(), ValueKind::Zset)?;
        let members = fields.range(query.rank_range(&fields)).map(Element::into_owned).collect();
        store(call, target, members, ZRANGESTORE);
        Ok(())
    });
}

/// Approximate bytes that a ZRANGESTORE with these arguments copies from its source.
pub fn copied_size(args: &[&[u8]], source: &CollectionView<'_>) -> usize {
    let query = RangeQuery::parse(&args[3..], ZRANGESTORE_VARIANT).ok();
    let query = query.filter(|_| source.kind() == ValueKind::Zset);
    let count = query.map_or(0, |query| query.rank_range(source).len());
    count * source.stored_size().div_ceil(source.len().max(1))
}

/// Replaces `target` with the members and replies with their number.
pub(crate) fn store<'a>(
    call: &mut CommandContext<'a, '_>,
    target: &'a [u8],
    members: Vec<Element<'a>>,
    events: KeyEvents,
) {
    call.reply.integer(members.len() as i64);
    if !members.is_empty() || call.views.view(target).is_some() {
        let events = if members.is_empty() { DEL } else { events };
        call.mutations.push((target, Mutation::create(ValueKind::Zset, None, members), events));
    }
}

fn count(call: &mut CommandContext<'_, '_>, by: RangeBy) {
    reply_or_error(call, |call| {
        let span = ZsetRange::parse(by, call.args[2], call.args[3])?;
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), ValueKind::Zset)?;
        call.reply.integer(span.rank_range(&fields, false).len() as i64);
        Ok(())
    });
}

/// `ZCOUNT key min max`.
pub(crate) fn zcount(call: &mut CommandContext<'_, '_>) {
    count(call, RangeBy::Score);
}

/// `ZLEXCOUNT key min max`.
pub(crate) fn zlexcount(call: &mut CommandContext<'_, '_>) {
    count(call, RangeBy::Lex);
}

/// The mutation that removes the members at these ranks; `None` if the range is empty.
pub(super) fn removal<'a>(
    fields: &CollectionView<'_>,
    ranks: Range<usize>,
) -> Option<Mutation<'a>> {
    if ranks.is_empty() {
        return None;
    }
    if ranks.len() == fields.len() {
        return Some(Mutation::Delete);
    }
    if ranks.len() >= REMOVED_MIN.get() {
        let range = Edit::RemoveRange { index: ranks.start, count: ranks.len() };
        return Some(Mutation::edit_one(ValueKind::Zset, range));
    }
    let names = fields.range(ranks).map(|member| Edit::remove(member.name.into_owned()));
    Some(Mutation::edit(ValueKind::Zset, names))
}

fn remove(call: &mut CommandContext<'_, '_>, by: RangeBy, events: KeyEvents) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let span = ZsetRange::parse(by, call.args[2], call.args[3])?;
        let view = call.views.view(key);
        let fields = elements(view.as_ref(), ValueKind::Zset)?;
        let ranks = span.rank_range(&fields, false);
        call.reply.integer(ranks.len() as i64);
        call.mutations.extend(removal(&fields, ranks).map(|change| (key, change, events)));
        Ok(())
    });
}

/// `ZREMRANGEBYRANK key start stop`.
pub(crate) fn zremrangebyrank(call: &mut CommandContext<'_, '_>) {
    remove(call, RangeBy::Rank, BY_RANK);
}

/// `ZREMRANGEBYSCORE key min max`.
pub(crate) fn zremrangebyscore(call: &mut CommandContext<'_, '_>) {
    remove(call, RangeBy::Score, BY_SCORE);
}

/// `ZREMRANGEBYLEX key min max`.
pub(crate) fn zremrangebylex(call: &mut CommandContext<'_, '_>) {
    remove(call, RangeBy::Lex, BY_LEX);
}
