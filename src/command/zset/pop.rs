//! Popping the lowest or highest members of a sorted set: ZPOPMIN, ZPOPMAX, ZMPOP and their
//! blocking variants.
//!
//! The handlers of BZPOPMIN, BZPOPMAX and BZMPOP make one non-blocking attempt. If none of the keys
//! has a member, they reply null and change nothing, and the node blocks the request
//! ([`crate::args::blocking`]).

use std::ops::Range;

use crate::args::blocking::parse_timeout;
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{KeyEvent, KeyEvents};
use crate::spec::parse::is_keyword;
use kvorum_base::events::EventClass;
use kvorum_resp::reply::Protocol;
use kvorum_ring::database::name_of;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::{KeyView, ValueKind};

use super::range::removal;

/// The end to pop from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ZsetEnd {
    Min,
    Max,
}

impl ZsetEnd {
    fn parse<'a>(word: &[u8]) -> Result<ZsetEnd, CommandError<'a>> {
        match word {
            _ if is_keyword(word, "MIN") => Ok(ZsetEnd::Min),
            _ if is_keyword(word, "MAX") => Ok(ZsetEnd::Max),
            _ => Err(CommandError::Syntax),
        }
    }

    const fn events(self) -> KeyEvents {
        match self {
            ZsetEnd::Min => const { &[KeyEvent::new(EventClass::Zset, "zpopmin")] },
            ZsetEnd::Max => const { &[KeyEvent::new(EventClass::Zset, "zpopmax")] },
        }
    }

    /// The ranks of the members to pop.
    fn rank_range(self, fields: &CollectionView<'_>, count: usize) -> Range<usize> {
        let len = fields.len();
        let count = count.min(len);
        match self {
            ZsetEnd::Min => 0..count,
            ZsetEnd::Max => len - count..len,
        }
    }
}

/// The layout of the popped members in the reply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PopReplyShape {
    /// Members and scores alternate in one array.
    Flat,
    /// A pair for each member.
    Pairs,
}

/// Pops up to `count` members from `view` and replies with them.
fn pop_members<'a>(
    call: &mut CommandContext<'a, '_>,
    key: &'a [u8],
    view: &KeyView<'_>,
    (end, count): (ZsetEnd, usize),
    shape: PopReplyShape,
) -> Result<(), CommandError<'a>> {
    let fields = view.collection(ValueKind::Zset)?;
    let ranks = end.rank_range(&fields, count);
    call.reply.array(ranks.len() * if shape == PopReplyShape::Flat { 2 } else { 1 });
    let mut reply_member = |member: &Element<'_>| {
        if shape == PopReplyShape::Pairs {
            call.reply.array(2);
        }
        call.reply.bulk(&member.name);
        call.reply.double(member.score);
    };
    // Common case: one member of many.
    if ranks.len() == 1
        && fields.len() > 1
        && let Some(member) = fields.at(ranks.start)
    {
        reply_member(&member);
        let edit = Edit::remove(member.name.into_owned());
        call.mutations.push((key, Mutation::edit_one(ValueKind::Zset, edit), end.events()));
        return Ok(());
    }
    let taken = match end {
        ZsetEnd::Min => fields.range(ranks.clone()),
        ZsetEnd::Max => fields.range_rev(ranks.clone()),
    };
    taken.for_each(|member| reply_member(&member));
    call.mutations.extend(removal(&fields, ranks).map(|change| (key, change, end.events())));
    Ok(())
}

/// The first of `keys` that exists. It must be a sorted set.
fn first_existing<'a, 'r>(
    call: &CommandContext<'a, 'r>,
    keys: &[&'a [u8]],
) -> Result<Option<(&'a [u8], KeyView<'r>)>, CommandError<'a>> {
    let mut views = keys.iter().filter_map(|key| Some((*key, call.views.view(key)?)));
    match views.next() {
        Some((_, view)) if view.kind != ValueKind::Zset => Err(CommandError::WrongType),
        first => Ok(first),
    }
}

/// `ZPOPMIN key [count]`.
pub(crate) fn zpopmin(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| pop(call, ZsetEnd::Min));
}

/// `ZPOPMAX key [count]`.
pub(crate) fn zpopmax(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| pop(call, ZsetEnd::Max));
}

fn pop<'a>(call: &mut CommandContext<'a, '_>, end: ZsetEnd) -> Result<(), CommandError<'a>> {
    let count = match &call.args[2..] {
        [] => None,
        [count] => {
            let count = parse_strict_integer(count).filter(|count| *count >= 0);
            Some(count.ok_or(CommandError::NotPositive)?)
        }
        _ => return Err(CommandError::Syntax),
    };
    let key = call.args[1];
    let Some(view) = call.views.view(key) else {
        call.reply.array(0);
        return Ok(());
    };
    let is_nested = count.is_some() && call.reply.protocol == Protocol::Resp3;
    let shape = if is_nested { PopReplyShape::Pairs } else { PopReplyShape::Flat };
    let count = count.map_or(1, |count| usize::try_from(count).unwrap_or(usize::MAX));
    pop_members(call, key, &view, (end, count), shape)
}

/// Parsed arguments of ZMPOP and BZMPOP.
struct ZmpopArgs<'c, 'a> {
    keys: &'c [&'a [u8]],
    end: ZsetEnd,
    count: usize,
}

impl<'c, 'a> ZmpopArgs<'c, 'a> {
    /// Parses `numkeys` and the arguments after it.
    fn parse(words: &'c [&'a [u8]]) -> Result<ZmpopArgs<'c, 'a>, CommandError<'a>> {
        let (number, words) = words.split_first().ok_or(CommandError::Syntax)?;
        let number = parse_positive(number).ok_or(CommandError::InvalidNumKeys)?;
        let (keys, words) = words.split_at_checked(number).ok_or(CommandError::Syntax)?;
        let (end, words) = words.split_first().ok_or(CommandError::Syntax)?;
        let end = ZsetEnd::parse(end)?;
        let count = match words {
            [] => 1,
            [word, count, rest @ ..] if is_keyword(word, "COUNT") => {
                let count = parse_positive(count).ok_or(CommandError::InvalidPopCount)?;
                if rest.is_empty() { count } else { return Err(CommandError::Syntax) }
            }
            _ => return Err(CommandError::Syntax),
        };
        Ok(ZmpopArgs { keys, end, count })
    }

    /// Pops from the first key that exists, if any.
    fn pop_from_first(&self, call: &mut CommandContext<'a, '_>) -> Result<(), CommandError<'a>> {
        match first_existing(call, self.keys)? {
            None => call.reply.null_array(),
            Some((key, view)) => {
                call.reply.array(2);
                call.reply.bulk(name_of(key));
                pop_members(call, key, &view, (self.end, self.count), PopReplyShape::Pairs)?;
            }
        }
        Ok(())
    }
}

/// Parses a positive integer.
fn parse_positive(text: &[u8]) -> Option<usize> {
    let number = parse_strict_integer(text).filter(|number| *number > 0)?;
    Some(usize::try_from(number).unwrap_or(usize::MAX))
}

/// `ZMPOP numkeys key [key …] MIN | MAX [COUNT count]`.
pub(crate) fn zmpop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| ZmpopArgs::parse(&call.args[1..])?.pop_from_first(call));
}

/// `BZMPOP timeout numkeys key [key …] MIN | MAX [COUNT count]`: the non-blocking attempt.
pub(crate) fn bzmpop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let zmpop_args = ZmpopArgs::parse(&call.args[2..])?;
        parse_timeout(call.args[1], call.now)?;
        zmpop_args.pop_from_first(call)
    });
}

/// `BZPOPMIN key [key …] timeout`: the non-blocking attempt.
pub(crate) fn bzpopmin(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| pop_first(call, ZsetEnd::Min));
}

/// `BZPOPMAX key [key …] timeout`: the non-blocking attempt.
pub(crate) fn bzpopmax(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| pop_first(call, ZsetEnd::Max));
}

fn pop_first<'a>(call: &mut CommandContext<'a, '_>, end: ZsetEnd) -> Result<(), CommandError<'a>> {
    let (last, keys) = call.args[1..].split_last().ok_or(CommandError::Syntax)?;
    parse_timeout(last, call.now)?;
    let Some((key, view)) = first_existing(call, keys)? else {
        call.reply.null_array();
        return Ok(());
    };
    let fields = view.collection(ValueKind::Zset)?;
    let ranks = end.rank_range(&fields, 1);
    call.reply.array(3);
    call.reply.bulk(name_of(key));
    for member in fields.range(ranks.clone()) {
        call.reply.bulk(&member.name);
        call.reply.double(member.score);
    }
    call.mutations.extend(removal(&fields, ranks).map(|change| (key, change, end.events())));
    Ok(())
}
