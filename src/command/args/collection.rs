//! Helpers shared by the collection commands.

use std::borrow::Cow;
use std::collections::HashSet;

use smallvec::SmallVec;

use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::event::KeyEvents;
use crate::spec::parse::parse_i64;
use kvorum_base::limits::{RANDOM_SAMPLES_MAX, VALUE_SIZE_MAX};
use kvorum_base::rng::SplitMix64;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::{KeyView, ValueKind, WrongType};

/// The elements of a key; empty if the key does not exist.
pub(crate) fn elements<'v, 'a>(
    view: Option<&'v KeyView<'a>>,
    kind: ValueKind,
) -> Result<Cow<'v, CollectionView<'a>>, WrongType> {
    match view {
        Some(view) => view.collection(kind),
        None => Ok(Cow::Owned(CollectionView::empty(kind))),
    }
}

/// A set of names. Most commands have so few that comparing them is cheaper than hashing.
#[derive(Default)]
pub(crate) struct SeenNames<'a> {
    first: SmallVec<&'a [u8], 8>,
    rest: Option<HashSet<&'a [u8]>>,
}

impl<'a> SeenNames<'a> {
    /// Adds a name, and returns whether it is new.
    pub(crate) fn insert(&mut self, name: &'a [u8]) -> bool {
        if self.first.contains(&name) {
            return false;
        }
        if self.first.len() < self.first.capacity() {
            self.first.push(name);
            return true;
        }
        self.rest.get_or_insert_with(|| HashSet::with_capacity(100)).insert(name)
    }
}

/// `names` without duplicates, in order of first occurrence.
pub(crate) fn distinct<'a>(
    names: impl Iterator<Item = &'a [u8]>,
) -> impl Iterator<Item = &'a [u8]> {
    let mut seen = SeenNames::default();
    names.filter(move |name| seen.insert(name))
}

/// How many distinct names are not among the elements. Every `stride`-th argument is a name.
pub(crate) fn count_absent(elements: &CollectionView<'_>, args: &[&[u8]], stride: usize) -> usize {
    if args.len() == stride {
        return usize::from(!elements.contains(args[0]));
    }
    let lookups = elements.look_up(args.iter().step_by(stride).copied());
    distinct(lookups.filter(|it| !it.exists()).map(|it| it.name)).count()
}

/// To remove so many names, and a large share of the elements, a table costs less than searches.
const TABLE_LEN_MIN: usize = 24;

/// A longer collection is not scanned by a search.
const TABLE_LEN_MAX: usize = 256;

/// The removals of the distinct `names` that are among the elements.
#[inline]
fn removals_of<'a>(fields: &CollectionView<'_>, names: &[&'a [u8]]) -> Vec<Edit<'a>> {
    let names = names.iter().copied();
    let lens = TABLE_LEN_MIN..=(2 * names.len()).min(TABLE_LEN_MAX);
    if names.len() < TABLE_LEN_MIN || !lens.contains(&fields.len()) {
        let present = fields.look_up(names).filter(|it| it.exists()).map(|it| it.name);
        return distinct(present).map(Edit::remove).collect();
    }
    let mut left: HashSet<_> = fields.members().map(|member| member.name).collect();
    names.filter(|&name| left.remove(name)).map(Edit::remove).collect()
}

/// Removes the named elements and replies with the number that existed (HDEL, SREM, ZREM).
pub(crate) fn remove_named<'a>(
    call: &mut CommandContext<'a, '_>,
    kind: ValueKind,
    events: KeyEvents,
) -> Result<(), CommandError<'a>> {
    let key = call.args[1];
    let view = call.views.view(key);
    let fields = elements(view.as_ref(), kind)?;
    let removals = removals_of(&fields, &call.args[2..]);
    call.reply.integer(removals.len() as i64);
    if !removals.is_empty() {
        call.mutations.push((key, Mutation::edit(kind, removals), events));
    }
    Ok(())
}

/// Replies with the number of elements (HLEN, SCARD, ZCARD).
pub(crate) fn reply_len<'a>(
    call: &mut CommandContext<'a, '_>,
    kind: ValueKind,
) -> Result<(), CommandError<'a>> {
    let view = call.views.view(call.args[1]);
    let len = elements(view.as_ref(), kind)?.len();
    call.reply.integer(len as i64);
    Ok(())
}

/// Replies whether the named element exists (HEXISTS, SISMEMBER).
pub(crate) fn reply_contains<'a>(
    call: &mut CommandContext<'a, '_>,
    kind: ValueKind,
) -> Result<(), CommandError<'a>> {
    let view = call.views.view(call.args[1]);
    let exists = elements(view.as_ref(), kind)?.contains(call.args[2]);
    call.reply.integer(i64::from(exists));
    Ok(())
}

/// Parses the count of a random sample. A negative count allows repeated elements.
pub(crate) fn parse_sample_count<'a>(text: &[u8]) -> Result<i64, CommandError<'a>> {
    let count = parse_i64(text)?;
    if count == i64::MIN { Err(CommandError::NotNegatable) } else { Ok(count) }
}

/// Picks the indices of `count` random elements of `fields`. Rejects a request that would build an
/// unbounded reply from a small collection.
pub(crate) fn sample_indices<'a>(
    fields: &CollectionView<'_>,
    count: i64,
    with_values: bool,
    random: u64,
) -> Result<Vec<usize>, CommandError<'a>> {
    let mut rng = SplitMix64::new(random);
    let number = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count >= 0 || fields.is_empty() {
        return Ok(rng.sample_indexes(fields.len(), number));
    }
    if number > RANDOM_SAMPLES_MAX {
        return Err(CommandError::OutOfRange);
    }
    let indices: Vec<usize> = (0..number).map(|_| rng.next_index(fields.len())).collect();
    let elements = fields.at_each(indices.clone());
    let reply_size = |element: Element<'_>| {
        element.name.len() + if with_values { element.value.len() } else { 0 }
    };
    let size: usize = elements.map(reply_size).sum();
    if size > VALUE_SIZE_MAX { Err(CommandError::OutOfRange) } else { Ok(indices) }
}

/// A slice of request arguments.
type CollectionArgs<'c, 'a> = &'c [&'a [u8]];

/// Splits `numkeys key [key …] rest…` into the keys and the remaining arguments (SINTERCARD).
pub(crate) fn split_numkeys<'c, 'a>(
    words: CollectionArgs<'c, 'a>,
) -> Result<(CollectionArgs<'c, 'a>, CollectionArgs<'c, 'a>), CommandError<'a>> {
    let [number, words @ ..] = words else { return Err(CommandError::Syntax) };
    let number = parse_strict_integer(number)
        .filter(|&number| number > 0)
        .ok_or(CommandError::InvalidNumKeys)?;
    let number = usize::try_from(number).ok();
    number.and_then(|number| words.split_at_checked(number)).ok_or(CommandError::TooFewKeys)
}
