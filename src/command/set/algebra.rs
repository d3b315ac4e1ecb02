//! Set algebra: SINTER, SUNION, SDIFF and their STORE variants.
//!
//! A stored result replaces the destination key and has no TTL. An empty result deletes the key.

use std::borrow::Cow;
use std::collections::HashSet;

use crate::args::collection::{elements, split_numkeys};
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{DEL, KeyEvent, KeyEvents};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::events::EventClass;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::mutation::Mutation;
use kvorum_value::view::{KeyView, ValueKind, WrongType};

const SINTERSTORE: KeyEvents = &[KeyEvent::new(EventClass::Set, "sinterstore")];
const SUNIONSTORE: KeyEvents = &[KeyEvent::new(EventClass::Set, "sunionstore")];
const SDIFFSTORE: KeyEvents = &[KeyEvent::new(EventClass::Set, "sdiffstore")];

/// The input sets, in argument order.
type SetOperands<'v, 'a> = [Cow<'v, CollectionView<'a>>];

/// An operation that combines sets.
type SetOperation =
    for<'s> fn(&'s SetOperands<'_, '_>) -> Box<dyn Iterator<Item = Cow<'s, [u8]>> + 's>;

/// The sets in `views`. Every key is type-checked, even if an empty set already determines the
/// result.
fn operands<'v, 'a>(
    views: &'v [Option<KeyView<'a>>],
) -> Result<Vec<Cow<'v, CollectionView<'a>>>, WrongType> {
    views.iter().map(|view| elements(view.as_ref(), ValueKind::Set)).collect()
}

/// Iterates over the smallest set and probes the others, smaller ones first.
fn intersection<'s>(sets: &'s SetOperands<'_, '_>) -> Box<dyn Iterator<Item = Cow<'s, [u8]>> + 's> {
    let mut sets: Vec<&CollectionView<'_>> = sets.iter().map(|set| &**set).collect();
    sets.sort_by_key(|set| set.len());
    let Some((smallest, others)) = sets.split_first() else { return Box::new(std::iter::empty()) };
    let mut others: Vec<_> = others.iter().map(|set| set.probe(smallest.len())).collect();
    let names = smallest.members().map(|member| member.name);
    Box::new(names.filter(move |name| others.iter_mut().all(|set| set.contains(name))))
}

/// Yields each member once. The first largest set is probed directly; only members of the other
/// sets are recorded for deduplication.
fn union<'s>(sets: &'s SetOperands<'_, '_>) -> Box<dyn Iterator<Item = Cow<'s, [u8]>> + 's> {
    let sizes = sets.iter().map(|set| std::cmp::Reverse(set.len()));
    let largest = sizes.enumerate().min_by_key(|(_, size)| *size).map_or(0, |(nth, _)| nth);
    let mut seen = HashSet::new();
    let names = sets.iter().enumerate().flat_map(move |(nth, set)| {
        let mut probe = (nth > largest).then(|| sets[largest].probe(set.len()));
        let names = set.members().map(move |member| (nth, member.name));
        names.filter(move |(_, name)| !probe.as_mut().is_some_and(|probe| probe.contains(name)))
    });
    // No later set is compared with the last one.
    let unseen = names.filter(move |(nth, name)| match *nth == largest || nth + 1 == sets.len() {
        true => seen.is_empty() || !seen.contains(name),
        false => seen.insert(name.clone()),
    });
    Box::new(unseen.map(|(_, name)| name))
}

/// Members of the first set that are in no other. The largest of the others is probed first.
fn difference<'s>(sets: &'s SetOperands<'_, '_>) -> Box<dyn Iterator<Item = Cow<'s, [u8]>> + 's> {
    let Some((first, others)) = sets.split_first() else { return Box::new(std::iter::empty()) };
    let mut others: Vec<&CollectionView<'_>> = others.iter().map(|set| &**set).collect();
    others.sort_by_key(|set| std::cmp::Reverse(set.len()));
    let mut others: Vec<_> = others.into_iter().map(|set| set.probe(first.len())).collect();
    let names = first.members().map(|member| member.name);
    Box::new(names.filter(move |name| others.iter_mut().all(|set| !set.contains(name))))
}

/// Reads `keys` in order, up to the first that is of none of these `kinds`.
pub(crate) fn views_of<'a, 'r>(
    call: &mut CommandContext<'a, 'r>,
    keys: &[&'a [u8]],
    kinds: &[ValueKind],
) -> Result<Vec<Option<KeyView<'r>>>, WrongType> {
    let read = |&key: &&'a [u8]| match call.read(key) {
        Some(view) if !kinds.contains(&view.kind) => Err(WrongType),
        view => Ok(view),
    };
    keys.iter().map(read).collect()
}

fn reply_result(call: &mut CommandContext<'_, '_>, operation: SetOperation) {
    reply_or_error(call, |call| {
        let views = views_of(call, &call.args[1..], &[ValueKind::Set])?;
        let sets = operands(&views)?;
        let members: Vec<Cow<'_, [u8]>> = operation(&sets).collect();
        call.reply.set(members.len());
        members.iter().for_each(|member| call.reply.bulk(member));
        Ok(())
    });
}

fn store_result(call: &mut CommandContext<'_, '_>, operation: SetOperation, events: KeyEvents) {
    reply_or_error(call, |call| {
        let target = call.args[1];
        let views = views_of(call, &call.args[2..], &[ValueKind::Set])?;
        let sets = operands(&views)?;
        let members: Vec<Element<'_>> =
            operation(&sets).map(|name| Element::member(name.into_owned())).collect();
        call.reply.integer(members.len() as i64);
        if !members.is_empty() || call.views.view(target).is_some() {
            let events = if members.is_empty() { DEL } else { events };
            call.mutations.push((target, Mutation::create(ValueKind::Set, None, members), events));
        }
        Ok(())
    });
}

/// `SINTER key [key …]`.
pub(crate) fn sinter(call: &mut CommandContext<'_, '_>) {
    reply_result(call, intersection);
}

/// `SUNION key [key …]`.
pub(crate) fn sunion(call: &mut CommandContext<'_, '_>) {
    reply_result(call, union);
}

/// `SDIFF key [key …]`.
pub(crate) fn sdiff(call: &mut CommandContext<'_, '_>) {
    reply_result(call, difference);
}

/// `SINTERSTORE destination key [key …]`.
pub(crate) fn sinterstore(call: &mut CommandContext<'_, '_>) {
    store_result(call, intersection, SINTERSTORE);
}

/// `SUNIONSTORE destination key [key …]`.
pub(crate) fn sunionstore(call: &mut CommandContext<'_, '_>) {
    store_result(call, union, SUNIONSTORE);
}

/// `SDIFFSTORE destination key [key …]`.
pub(crate) fn sdiffstore(call: &mut CommandContext<'_, '_>) {
    store_result(call, difference, SDIFFSTORE);
}

/// Parses LIMIT. The last occurrence wins, and 0 means no limit.
pub(crate) fn parse_limit<'a>(mut words: &[&'a [u8]]) -> Result<usize, CommandError<'a>> {
    let mut limit = 0;
    while let [word, number, rest @ ..] = words
        && is_keyword(word, "LIMIT")
    {
        limit = parse_i64(number)
            .ok()
            .filter(|&number| number >= 0)
            .ok_or(CommandError::InvalidLimit)?;
        words = rest;
    }
    if !words.is_empty() {
        return Err(CommandError::Syntax);
    }
    Ok(usize::try_from(limit).unwrap_or(usize::MAX))
}

/// `SINTERCARD numkeys key [key …] [LIMIT limit]`.
pub(crate) fn sintercard(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (keys, words) = split_numkeys(&call.args[1..])?;
        let limit = parse_limit(words)?;
        let views = views_of(call, keys, &[ValueKind::Set])?;
        let sets = operands(&views)?;
        let max_count = if limit == 0 { usize::MAX } else { limit };
        call.reply.integer(intersection(&sets).take(max_count).count() as i64);
        Ok(())
    });
}
