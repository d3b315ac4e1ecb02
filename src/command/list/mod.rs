//! List commands: push, pop, read and modify.
//!
//! Checks run in the same order as in Redis, which varies by command: LINDEX looks up the key
//! before it parses its index, LRANGE after.

pub mod blocking;
pub mod specs;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::ops::Range;

use kvorum_base::events::EventClass;
use kvorum_base::unlikely;
use kvorum_ring::database::name_of;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::view::{KeyView, ValueKind};

use super::spec::CommandContext;
use super::spec::error::{CommandError, reply_or_error};
use super::spec::event::{KeyEvent, KeyEvents};
use super::spec::parse::{is_keyword, parse_i64};

const LSET: KeyEvents = &[list_event("lset")];
const LINSERT: KeyEvents = &[list_event("linsert")];
const LREM: KeyEvents = &[list_event("lrem")];
const LTRIM: KeyEvents = &[list_event("ltrim")];

const fn list_event(name: &'static str) -> KeyEvent {
    KeyEvent::new(EventClass::List, name)
}

/// An end of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ListEnd {
    Left,
    Right,
}

impl ListEnd {
    /// `LEFT` or `RIGHT`.
    pub(super) fn parse<'a>(word: &[u8]) -> Result<ListEnd, CommandError<'a>> {
        match word {
            _ if is_keyword(word, "LEFT") => Ok(ListEnd::Left),
            _ if is_keyword(word, "RIGHT") => Ok(ListEnd::Right),
            _ => Err(CommandError::Syntax),
        }
    }

    /// The edit that pushes an element at this end.
    fn push(self, value: Cow<'_, [u8]>) -> Edit<'_> {
        match self {
            ListEnd::Left => Edit::PushLeft(value),
            ListEnd::Right => Edit::PushRight(value),
        }
    }

    /// Keyspace events of a push at this end.
    const fn push_events(self) -> KeyEvents {
        match self {
            ListEnd::Left => const { &[list_event("lpush")] },
            ListEnd::Right => const { &[list_event("rpush")] },
        }
    }

    /// Keyspace events of a pop from this end.
    const fn pop_events(self) -> KeyEvents {
        match self {
            ListEnd::Left => const { &[list_event("lpop")] },
            ListEnd::Right => const { &[list_event("rpop")] },
        }
    }

    /// Keyspace events of moving an element from this end to the end `to` of the same list.
    const fn rotate_events(self, to: ListEnd) -> KeyEvents {
        match (self, to) {
            (ListEnd::Left, ListEnd::Left) => const { &[list_event("lpush"), list_event("lpop")] },
            (ListEnd::Left, ListEnd::Right) => const { &[list_event("rpush"), list_event("lpop")] },
            (ListEnd::Right, ListEnd::Left) => const { &[list_event("lpush"), list_event("rpop")] },
            (ListEnd::Right, ListEnd::Right) => {
                const { &[list_event("rpush"), list_event("rpop")] }
            }
        }
    }

    /// Indices of up to `count` elements at this end of a list of length `len`.
    fn index_range(self, len: usize, count: usize) -> Range<usize> {
        let count = count.min(len);
        match self {
            ListEnd::Left => 0..count,
            ListEnd::Right => len - count..len,
        }
    }
}

/// The elements of a list, or `None` if the key does not exist.
#[inline(always)]
pub(super) fn elements<'v, 'b, 'a>(
    view: Option<&'v KeyView<'b>>,
) -> Result<Option<Cow<'v, CollectionView<'b>>>, CommandError<'a>> {
    let list = view.map(|view| view.collection(ValueKind::List)).transpose()?;
    // A cold list reads as empty, and the command runs again.
    Ok(list.filter(|list| !list.is_empty()))
}

/// The length of a list, or 0 if the key does not exist.
#[inline(always)]
fn len_of<'a>(call: &CommandContext<'a, '_>, key: &[u8]) -> Result<usize, CommandError<'a>> {
    match &call.views.view(key) {
        Some(view) => Ok(view.collection(ValueKind::List)?.len()),
        None => Ok(0),
    }
}

/// The mutation that removes the index range `indices` from a list of length `len`.
fn remove_range<'a>(len: usize, indices: Range<usize>) -> Mutation<'a> {
    if indices.len() == len {
        // A key deletion has constant size, however long the list is.
        return Mutation::Delete;
    }
    Mutation::edit_one(
        ValueKind::List,
        Edit::RemoveRange { index: indices.start, count: indices.len() },
    )
}

/// Resolves an index, counted from the end if negative. `None` if it is out of range.
fn resolve_index(index: i64, len: usize) -> Option<usize> {
    let place = if index < 0 { index.checked_add(len as i64)? } else { index };
    usize::try_from(place).ok().filter(|&place| place < len)
}

/// Resolves the inclusive range `start` to `stop` as LRANGE and LTRIM do.
fn resolve_range(start: i64, stop: i64, len: usize) -> Range<usize> {
    let len = len as i64;
    let from_end = |index: i64| if index < 0 { index.saturating_add(len) } else { index };
    let (start, stop) = (from_end(start).max(0), from_end(stop).min(len - 1));
    if start > stop { 0..0 } else { start as usize..stop as usize + 1 }
}

// LPUSH, RPUSH, LPUSHX, RPUSHX

fn push<'a>(
    call: &mut CommandContext<'a, '_>,
    end: ListEnd,
    only_if_exists: bool,
) -> Result<(), CommandError<'a>> {
    let (key, values) = (call.args[1], &call.args[2..]);
    let len = len_of(call, key)?;
    if unlikely!(only_if_exists) && len == 0 {
        call.reply.integer(0);
        return Ok(());
    }
    let edit = |&value: &&'a [u8]| end.push(Cow::Borrowed(value));
    let change = match values {
        [value] => Mutation::edit_one(ValueKind::List, edit(value)),
        values => Mutation::edit(ValueKind::List, values.iter().map(edit)),
    };
    call.mutations.push((key, change, end.push_events()));
    call.reply.integer((len + values.len()) as i64);
    Ok(())
}

/// `LPUSH key element [element …]`.
pub(crate) fn lpush(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| push(call, ListEnd::Left, false));
}

/// `RPUSH key element [element …]`.
pub fn rpush(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| push(call, ListEnd::Right, false));
}

/// `LPUSHX key element [element …]`.
pub(crate) fn lpushx(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| push(call, ListEnd::Left, true));
}

/// `RPUSHX key element [element …]`.
pub(crate) fn rpushx(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| push(call, ListEnd::Right, true));
}

// LPOP, RPOP

/// Pops up to `count` elements from an end of the list at `key` and replies with them as an array,
/// outermost first. Returns `false` without replying if the list does not exist.
pub(super) fn pop_many<'a>(
    call: &mut CommandContext<'a, '_>,
    key: &'a [u8],
    end: ListEnd,
    count: usize,
    write_prefix: impl FnOnce(&mut CommandContext<'a, '_>),
) -> Result<bool, CommandError<'a>> {
    let views = call.views;
    let view = views.view(key);
    let Some(list) = elements(view.as_ref())? else { return Ok(false) };
    write_prefix(call);
    let indices = end.index_range(list.len(), count);
    call.reply.array(indices.len());
    list.scan_values(indices.clone(), end == ListEnd::Right, |value| {
        call.reply.bulk(value);
        true
    });
    if !indices.is_empty() {
        call.mutations.push((key, remove_range(list.len(), indices), end.pop_events()));
    }
    Ok(true)
}

/// Replies with the element at an end of the list at `key`, and removes it.
#[inline(always)]
fn pop_one<'a>(
    call: &mut CommandContext<'a, '_>,
    key: &'a [u8],
    list: &CollectionView<'_>,
    end: ListEnd,
) {
    let len = list.len();
    let indices = end.index_range(len, 1);
    call.reply.bulk(&list.value_at(indices.start).expect("an existing list is not empty"));
    call.mutations.push((key, remove_range(len, indices), end.pop_events()));
}

/// Pops one element from an end of the list at `key` and replies with the key and the element.
/// Returns `false` without replying if the list does not exist.
pub(super) fn pop_with_key<'a>(
    call: &mut CommandContext<'a, '_>,
    key: &'a [u8],
    end: ListEnd,
) -> Result<bool, CommandError<'a>> {
    let view = call.views.view(key);
    let Some(list) = elements(view.as_ref())? else { return Ok(false) };
    call.reply.array(2);
    call.reply.bulk(name_of(key));
    pop_one(call, key, &list, end);
    Ok(true)
}

fn pop<'a>(
    call: &mut CommandContext<'a, '_>,
    end: ListEnd,
    name: &'static str,
) -> Result<(), CommandError<'a>> {
    let key = call.args[1];
    match call.args[2..] {
        [] => {}
        [count] => return pop_counted(call, end, count),
        _ => return Err(CommandError::Arity(name)),
    }
    let view = call.views.view(key);
    match elements(view.as_ref())? {
        Some(list) => pop_one(call, key, &list, end),
        None => call.reply.null(),
    }
    Ok(())
}

#[inline(never)] // Common requests skip it.
fn pop_counted<'a>(
    call: &mut CommandContext<'a, '_>,
    end: ListEnd,
    count: &[u8],
) -> Result<(), CommandError<'a>> {
    let count = parse_i64(count).ok().and_then(|count| usize::try_from(count).ok());
    if !pop_many(call, call.args[1], end, count.ok_or(CommandError::NotPositive)?, |_| ())? {
        call.reply.null_array();
    }
    Ok(())
}

/// `LPOP key [count]`.
pub(crate) fn lpop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| pop(call, ListEnd::Left, "lpop"));
}

/// `RPOP key [count]`.
pub(crate) fn rpop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| pop(call, ListEnd::Right, "rpop"));
}

// LLEN, LRANGE, LINDEX

/// `LLEN key`.
pub(crate) fn llen(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let len = len_of(call, call.args[1])?;
        call.reply.integer(len as i64);
        Ok(())
    });
}

/// `LRANGE key start stop`.
pub fn lrange(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (start, stop) = (parse_i64(call.args[2])?, parse_i64(call.args[3])?);
        let view = call.views.view(call.args[1]);
        let Some(list) = elements(view.as_ref())? else {
            call.reply.array(0);
            return Ok(());
        };
        let indices = resolve_range(start, stop, list.len());
        call.reply.array(indices.len());
        list.for_each_value(indices, |value| call.reply.bulk(value));
        Ok(())
    });
}

/// `LINDEX key index`.
pub(crate) fn lindex(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let Some(list) = elements(view.as_ref())? else {
            call.reply.null();
            return Ok(());
        };
        let place = resolve_index(parse_i64(call.args[2])?, list.len());
        match place.and_then(|place| list.value_at(place)) {
            Some(value) => call.reply.bulk(&value),
            None => call.reply.null(),
        }
        Ok(())
    });
}

// LSET, LINSERT, LREM, LTRIM

/// `LSET key index element`.
pub(crate) fn lset(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, value) = (call.args[1], call.args[3]);
        let view = call.views.view(key);
        let list = elements(view.as_ref())?.ok_or(CommandError::NoSuchKey)?;
        let index = resolve_index(parse_i64(call.args[2])?, list.len())
            .ok_or(CommandError::IndexOutOfRange)?;
        let edit = Edit::SetAt { index, value: Cow::Borrowed(value) };
        call.mutations.push((key, Mutation::edit(ValueKind::List, [edit]), LSET));
        call.reply.ok();
        Ok(())
    });
}

/// `LINSERT key BEFORE|AFTER pivot element`: uses the first occurrence of the pivot.
pub(crate) fn linsert(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let [_, key, side, pivot, value] = *call.args else { unreachable!("arity") };
        let after = match side {
            _ if is_keyword(side, "AFTER") => 1,
            _ if is_keyword(side, "BEFORE") => 0,
            _ => return Err(CommandError::Syntax),
        };
        let view = call.views.view(key);
        let Some(list) = elements(view.as_ref())? else {
            call.reply.integer(0);
            return Ok(());
        };
        match matching_indices(&list, pivot, (ListEnd::Left, usize::MAX), 0..1).pop() {
            Some(at) => {
                let edit = Edit::Insert { index: at + after, value: Cow::Borrowed(value) };
                call.mutations.push((key, Mutation::edit(ValueKind::List, [edit]), LINSERT));
                call.reply.integer(list.len() as i64 + 1);
            }
            None => call.reply.integer(-1),
        }
        Ok(())
    });
}

/// `LREM key count element`: removes the first `count` matches, the last ones if `count` is
/// negative, or all if it is 0.
pub(crate) fn lrem(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, value) = (call.args[1], call.args[3]);
        let count = parse_negatable(call.args[2])?;
        let limit = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
        let view = call.views.view(key);
        let Some(list) = elements(view.as_ref())? else {
            call.reply.integer(0);
            return Ok(());
        };
        let end = if count < 0 { ListEnd::Right } else { ListEnd::Left };
        let mut indices = matching_indices(&list, value, (end, usize::MAX), 0..limit);
        indices.sort_unstable();
        call.reply.integer(indices.len() as i64);
        if indices.len() == list.len() {
            call.mutations.push((key, Mutation::Delete, LREM));
        } else if !indices.is_empty() {
            call.mutations.push((key, Mutation::edit(ValueKind::List, removals(&indices)), LREM));
        }
        Ok(())
    });
}

/// Builds the edits that remove the given ascending indices. Adjacent indices are coalesced, and
/// edits run from last to first because each one shifts the indices after it.
fn removals<'a>(indices: &[usize]) -> Vec<Edit<'a>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for &place in indices {
        match runs.last_mut() {
            Some(run) if run.end == place => run.end += 1,
            _ => runs.push(place..place + 1),
        }
    }
    let remove = |run: Range<usize>| Edit::RemoveRange { index: run.start, count: run.len() };
    runs.into_iter().rev().map(remove).collect()
}

/// `LTRIM key start stop`.
pub(crate) fn ltrim(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let (start, stop) = (parse_i64(call.args[2])?, parse_i64(call.args[3])?);
        let view = call.views.view(key);
        let len = elements(view.as_ref())?.map_or(0, |list| list.len());
        let kept = resolve_range(start, stop, len);
        let trim_tail = Edit::RemoveRange { index: kept.end, count: len - kept.end };
        let trim_head = Edit::RemoveRange { index: 0, count: kept.start };
        let is_some = |edit: &Edit<'_>| !matches!(edit, Edit::RemoveRange { count: 0, .. });
        if len > 0 && kept.is_empty() {
            call.mutations.push((key, Mutation::Delete, LTRIM));
        } else if kept.len() < len {
            let edits = [trim_tail, trim_head].into_iter().filter(is_some);
            call.mutations.push((key, Mutation::edit(ValueKind::List, edits), LTRIM));
        } else if len > 0 {
            call.events.push((key, LTRIM));
        }
        call.reply.ok();
        Ok(())
    });
}

/// Parses an integer that can be negated, that is, any but `i64::MIN`.
fn parse_negatable<'a>(text: &[u8]) -> Result<i64, CommandError<'a>> {
    match parse_i64(text)? {
        i64::MIN => Err(CommandError::NotNegatable),
        number => Ok(number),
    }
}

/// Indices of the elements equal to `value` among the `limit` elements at one end, outermost first.
/// Of those matches, only the `wanted` ones are returned.
fn matching_indices(
    list: &CollectionView<'_>,
    value: &[u8],
    (end, limit): (ListEnd, usize),
    wanted: Range<usize>,
) -> Vec<usize> {
    let (indices, is_reversed) = (end.index_range(list.len(), limit), end == ListEnd::Right);
    let (mut left, mut found, mut matches) = (indices.clone(), Vec::new(), 0);
    list.scan_values(indices, is_reversed, |element| {
        let index = if is_reversed { left.next_back() } else { left.next() };
        if element == value {
            found.extend(index.filter(|_| matches >= wanted.start));
            matches += 1;
        }
        matches < wanted.end
    });
    found
}

// LPOS

/// The options of LPOS.
struct LposOptions {
    /// Which match to return first; counted from the end if negative.
    rank: i64,
    /// Number of matches to return as an array; 0 means all.
    count: Option<usize>,
    /// Maximum number of elements to examine.
    max_len: usize,
}

impl LposOptions {
    fn parse<'a>(words: &[&'a [u8]]) -> Result<LposOptions, CommandError<'a>> {
        let mut search = LposOptions { rank: 1, count: None, max_len: usize::MAX };
        for option in words.chunks(2) {
            let [word, number] = *option else { return Err(CommandError::Syntax) };
            let at_least_zero = |name| {
                let number = parse_i64(number).ok().and_then(|number| usize::try_from(number).ok());
                number.ok_or(CommandError::Negative(name))
            };
            match word {
                _ if is_keyword(word, "RANK") => {
                    search.rank = parse_negatable(number)?;
                    if search.rank == 0 {
                        return Err(CommandError::RankZero);
                    }
                }
                _ if is_keyword(word, "COUNT") => {
                    search.count = Some(at_least_zero("COUNT")?);
                }
                _ if is_keyword(word, "MAXLEN") => {
                    search.max_len = match at_least_zero("MAXLEN")? {
                        0 => usize::MAX,
                        limit => limit,
                    };
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(search)
    }

    /// Indices of the matches to return, in search order.
    fn find(&self, list: &CollectionView<'_>, value: &[u8]) -> Vec<usize> {
        let end = if self.rank < 0 { ListEnd::Right } else { ListEnd::Left };
        let skipped = self.rank.unsigned_abs() as usize - 1;
        let limit = match self.count {
            Some(0) => usize::MAX,
            count => count.unwrap_or(1),
        };
        matching_indices(list, value, (end, self.max_len), skipped..skipped.saturating_add(limit))
    }
}

/// `LPOS key element [RANK rank] [COUNT num-matches] [MAXLEN len]`.
pub(crate) fn lpos(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (key, value) = (call.args[1], call.args[2]);
        let search = LposOptions::parse(&call.args[3..])?;
        let view = call.views.view(key);
        let found = match elements(view.as_ref())? {
            Some(list) => search.find(&list, value),
            None => Vec::new(),
        };
        match (search.count, found.first()) {
            (Some(_), _) => {
                call.reply.array(found.len());
                found.iter().for_each(|&place| call.reply.integer(place as i64));
            }
            (None, Some(&place)) => call.reply.integer(place as i64),
            (None, None) => call.reply.null(),
        }
        Ok(())
    });
}

// LMOVE, RPOPLPUSH, LMPOP

/// Moves an element from an end of one list to an end of another or the same list. Returns `false`
/// without replying if the source does not exist.
pub(super) fn move_element<'a>(
    call: &mut CommandContext<'a, '_>,
    from: ListEnd,
    to: ListEnd,
) -> Result<bool, CommandError<'a>> {
    let (source, target) = (call.args[1], call.args[2]);
    let view = call.views.view(source);
    let Some(list) = elements(view.as_ref())? else { return Ok(false) };
    if target != source {
        elements(call.views.view(target).as_ref())?;
    }
    let indices = from.index_range(list.len(), 1);
    let value = list.value_at(indices.start).expect("an existing list is not empty");
    let value: Cow<'a, [u8]> = Cow::Owned(value.into_owned());
    call.reply.bulk(&value);
    if target == source {
        let removal = Edit::RemoveRange { index: indices.start, count: 1 };
        let change = Mutation::edit(ValueKind::List, [removal, to.push(value)]);
        call.mutations.push((source, change, from.rotate_events(to)));
    } else {
        call.mutations.push((
            target,
            Mutation::edit(ValueKind::List, [to.push(value)]),
            to.push_events(),
        ));
        call.mutations.push((source, remove_range(list.len(), indices), from.pop_events()));
    }
    Ok(true)
}

/// `LMOVE source destination LEFT|RIGHT LEFT|RIGHT`.
pub(crate) fn lmove(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (from, to) = (ListEnd::parse(call.args[3])?, ListEnd::parse(call.args[4])?);
        if !move_element(call, from, to)? {
            call.reply.null();
        }
        Ok(())
    });
}

/// `RPOPLPUSH source destination`.
pub(crate) fn rpoplpush(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        if !move_element(call, ListEnd::Right, ListEnd::Left)? {
            call.reply.null();
        }
        Ok(())
    });
}

/// Parsed arguments of LMPOP and BLMPOP.
pub(super) struct LmpopArgs<'a> {
    pub(super) keys: &'a [&'a [u8]],
    pub(super) end: ListEnd,
    pub(super) count: usize,
}

impl<'a> LmpopArgs<'a> {
    /// Parses `numkeys key [key …] LEFT|RIGHT [COUNT count]`.
    pub(super) fn parse(words: &'a [&'a [u8]]) -> Result<LmpopArgs<'a>, CommandError<'a>> {
        let (numkeys, words) = words.split_first().ok_or(CommandError::Syntax)?;
        let numkeys = parse_positive(numkeys).ok_or(CommandError::InvalidNumKeys)?;
        if numkeys >= words.len() {
            return Err(CommandError::Syntax);
        }
        let (keys, words) = words.split_at(numkeys);
        let end = ListEnd::parse(words[0])?;
        let mut count = None;
        for option in words[1..].chunks(2) {
            match *option {
                [word, number] if count.is_none() && is_keyword(word, "COUNT") => {
                    count = Some(parse_positive(number).ok_or(CommandError::InvalidPopCount)?);
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(LmpopArgs { keys, end, count: count.unwrap_or(1) })
    }

    /// Pops from the first list that exists and replies with its key and the elements. Returns
    /// `false` without replying if none exists.
    pub(super) fn pop_many(
        &self,
        call: &mut CommandContext<'a, '_>,
    ) -> Result<bool, CommandError<'a>> {
        for &key in self.keys {
            let name = |call: &mut CommandContext<'a, '_>| {
                call.reply.array(2);
                call.reply.bulk(name_of(key));
            };
            if pop_many(call, key, self.end, self.count, name)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn parse_positive(text: &[u8]) -> Option<usize> {
    parse_i64(text).ok().and_then(|number| usize::try_from(number).ok()).filter(|&n| n > 0)
}

/// `LMPOP numkeys key [key …] LEFT|RIGHT [COUNT count]`.
pub(crate) fn lmpop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        if !LmpopArgs::parse(&call.args[1..])?.pop_many(call)? {
            call.reply.null_array();
        }
        Ok(())
    });
}
