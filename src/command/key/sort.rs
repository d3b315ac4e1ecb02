//! SORT and SORT_RO: sorts a list, set or sorted set numerically or lexicographically, by the
//! elements themselves or by weights in other keys.
//!
//! ```text
//!  SORT {u}ids BY {u}weight_* GET {u}name_*->full LIMIT 0 10 DESC
//!                     └ per element: the weight to sort by, and the value to return
//! ```
//!
//! BY and GET read undeclared keys, built from a pattern and an element. Redis Cluster rejects
//! both. Kvorum allows them if one node coordinates all keys, and otherwise if the pattern's hash
//! tag puts all such keys in the slot of the sorted key. The vnode's lock then covers them, and
//! they are read from the local replica regardless of R. Strings are compared bytewise, as Redis
//! does in the C locale.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{DEL, KeyEvent, KeyEvents};
use crate::spec::parse::{is_keyword, parse_i64};
use crate::spec::{CommandContext, Spec};
use kvorum_base::events::EventClass;
use kvorum_ring::database::{Database, StoredKey, keyspace_vnode};
use kvorum_ring::slot::slot_of;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::mutation::Mutation;
use kvorum_value::number::parse_pair;
use kvorum_value::view::{KeyView, ValueKind, WrongType};

const SORTSTORE: KeyEvents = &[KeyEvent::new(EventClass::List, "sortstore")];

/// The pattern that stands for the element itself.
const SELF_PATTERN: &[u8] = b"#";

/// The options of a SORT.
#[derive(Default)]
struct Options<'a> {
    by: Option<&'a [u8]>,
    get: Vec<&'a [u8]>,
    /// LIMIT offset and count.
    limit: Option<(i64, i64)>,
    descending: bool,
    alpha: bool,
    store: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    /// With `allows_cross_slot`, patterns may name keys in any slot.
    fn parse(
        key: &[u8],
        words: &[&'a [u8]],
        may_store: bool,
        allows_cross_slot: bool,
    ) -> Result<Options<'a>, CommandError<'a>> {
        let mut options = Options::default();
        let is_allowed = |pattern: &[u8]| {
            !pattern.contains(&b'*') || allows_cross_slot || is_pattern_in_slot(pattern, key)
        };
        let mut words = words;
        while let [word, rest @ ..] = words {
            words = match rest {
                _ if is_keyword(word, "ASC") => {
                    options.descending = false;
                    rest
                }
                _ if is_keyword(word, "DESC") => {
                    options.descending = true;
                    rest
                }
                _ if is_keyword(word, "ALPHA") => {
                    options.alpha = true;
                    rest
                }
                [start, count, rest @ ..] if is_keyword(word, "LIMIT") => {
                    options.limit = Some((parse_i64(start)?, parse_i64(count)?));
                    rest
                }
                [target, rest @ ..] if may_store && is_keyword(word, "STORE") => {
                    options.store = Some(target);
                    rest
                }
                [pattern, rest @ ..] if is_keyword(word, "BY") => {
                    if !is_allowed(pattern) {
                        return Err(CommandError::SortCrossSlot("BY"));
                    }
                    options.by = Some(pattern);
                    rest
                }
                [pattern, rest @ ..] if is_keyword(word, "GET") => {
                    if !is_allowed(pattern) {
                        return Err(CommandError::SortCrossSlot("GET"));
                    }
                    options.get.push(pattern);
                    rest
                }
                _ => return Err(CommandError::Syntax),
            };
        }
        Ok(options)
    }

    /// Whether the BY pattern has no `*`, which disables sorting.
    fn keeps_order(&self) -> bool {
        self.by.is_some_and(|pattern| !pattern.contains(&b'*'))
    }

    /// The index range that LIMIT selects from `len` elements.
    fn limit_range(&self, len: usize) -> Range<usize> {
        let (start, count) = self.limit.unwrap_or((0, -1));
        let start = usize::try_from(start).unwrap_or(0).min(len);
        let count = usize::try_from(count).unwrap_or(len).min(len - start);
        start..start + count
    }
}

/// Whether a request may read undeclared keys through BY or GET.
pub fn has_key_patterns(spec: &Spec, args: &[&[u8]]) -> bool {
    pattern_prefixes(spec, args).next().is_some()
}

/// Whether a pattern of the request can produce keys outside the slot of the sorted key.
pub fn has_cross_slot_pattern(spec: &Spec, args: &[&[u8]]) -> bool {
    patterns(spec, args)
        .any(|pattern| pattern.contains(&b'*') && !is_pattern_in_slot(pattern, args[1]))
}

/// The first option of a SORT that needs read access to all keys: BY with a `*`, or GET of anything
/// but the element itself.
pub(crate) fn pattern_option(args: &[&[u8]]) -> Option<&'static str> {
    args[2..].windows(2).find_map(|pair| match *pair {
        [word, pattern] if is_keyword(word, "BY") && pattern.contains(&b'*') => Some("BY"),
        [word, pattern] if is_keyword(word, "GET") && pattern != SELF_PATTERN => Some("GET"),
        _ => None,
    })
}

/// The BY and GET patterns of a request.
fn patterns<'a>(spec: &Spec, args: &[&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
    let options = if matches!(spec.name, "sort" | "sort_ro") { &args[2..] } else { &[] };
    options
        .windows(2)
        .filter(|pair| is_keyword(pair[0], "BY") || is_keyword(pair[0], "GET"))
        .map(|pair| pair[1])
}

/// The literal prefix, up to the first `*`, of each pattern that has one.
pub(super) fn pattern_prefixes<'a>(
    spec: &Spec,
    args: &[&'a [u8]],
) -> impl Iterator<Item = &'a [u8]> {
    patterns(spec, args).filter_map(|pattern| Some(&pattern[..memchr::memchr(b'*', pattern)?]))
}

/// Whether every key that the pattern produces is in the slot of `key`. This requires a hash tag
/// that closes before the `*`, or no `*` at all.
fn is_pattern_in_slot(pattern: &[u8], key: &[u8]) -> bool {
    let fixed = match pattern.iter().position(|&byte| byte == b'*') {
        Some(star) => {
            let fixed = &pattern[..star];
            let open = fixed.iter().position(|&byte| byte == b'{');
            let tag = open.map_or(&[][..], |open| &fixed[open + 1..]);
            if tag.iter().position(|&byte| byte == b'}').is_none_or(|close| close == 0) {
                return false;
            }
            fixed
        }
        None => pattern,
    };
    slot_of(fixed) == slot_of(key)
}

/// Resolves a pattern for an element: the element itself, a string value or a hash field.
fn lookup_pattern<'e>(
    call: &CommandContext<'_, '_>,
    pattern: &[u8],
    element: &'e [u8],
) -> Option<Cow<'e, [u8]>> {
    if pattern == SELF_PATTERN {
        return Some(Cow::Borrowed(element));
    }
    let star = pattern.iter().position(|&byte| byte == b'*')?;
    let (prefix, suffix) = (&pattern[..star], &pattern[star + 1..]);
    let arrow = suffix.windows(2).position(|pair| pair == b"->");
    let (suffix, field) = match arrow {
        Some(at) if at + 2 < suffix.len() => (&suffix[..at], Some(&suffix[at + 2..])),
        _ => (suffix, None),
    };
    let key = colocated_key(call.args[1], &[prefix, element, suffix].concat());
    let view = call.views.view(&key)?;
    let value = match field {
        Some(field) => view.collection(ValueKind::Hash).ok()?.get(field)?.value.into_owned(),
        None => view.string().ok()?.into_owned(),
    };
    Some(Cow::Owned(value))
}

/// Parses a whole C string like `strtod`: leading whitespace is skipped, and an empty string is
/// zero.
fn parse_weight<'a>(text: &[u8]) -> Result<f64, CommandError<'a>> {
    let text = text.split(|&byte| byte == 0).next().unwrap_or_default();
    if text.is_empty() {
        return Ok(0.0);
    }
    let blanks = text.iter().take_while(|byte| byte.is_ascii_whitespace() || **byte == 0x0b);
    let text = &text[blanks.count()..];
    parse_pair(text).map(|(nearest, _)| nearest).ok_or(CommandError::SortScore)
}

/// The elements of a sortable collection, in its native order.
fn fields_of<'v, 'b>(view: &'v KeyView<'b>) -> Result<Cow<'v, CollectionView<'b>>, WrongType> {
    match view.kind {
        kind @ (ValueKind::List | ValueKind::Set | ValueKind::Zset) => view.collection(kind),
        ValueKind::String | ValueKind::Hash | ValueKind::Stream | ValueKind::Json => Err(WrongType),
    }
}

/// The client-visible text of an element: a list item's value, otherwise the member name.
fn element_text<'e>(fields: &CollectionView<'_>, element: Element<'e>) -> Cow<'e, [u8]> {
    if fields.kind() == ValueKind::List { element.value } else { element.name }
}

/// The elements of `fields` that LIMIT selects, in their native order.
fn unsorted<'f>(fields: &'f CollectionView<'_>, options: &Options<'_>) -> Vec<Cow<'f, [u8]>> {
    let (len, range) = (fields.len(), options.limit_range(fields.len()));
    let elements = if options.descending && fields.kind() != ValueKind::Set {
        fields.range_rev(len - range.end..len - range.start)
    } else {
        fields.range(range)
    };
    elements.map(|element| element_text(fields, element)).collect()
}

/// The sort key of an element.
enum SortWeight<'e> {
    Number(f64),
    /// The element's own text.
    OwnText,
    /// The value of another key, if it exists.
    Text(Option<Cow<'e, [u8]>>),
}

impl<'e> SortWeight<'e> {
    fn of<'a>(
        call: &CommandContext<'a, '_>,
        options: &Options<'_>,
        element: &'e [u8],
    ) -> Result<SortWeight<'e>, CommandError<'a>> {
        let text = match options.by {
            Some(pattern) => lookup_pattern(call, pattern, element),
            None if options.alpha => return Ok(SortWeight::OwnText),
            None => Some(Cow::Borrowed(element)),
        };
        Ok(match text {
            text if options.alpha => SortWeight::Text(text),
            Some(text) => SortWeight::Number(parse_weight(&text)?),
            None => SortWeight::Number(0.0),
        })
    }
}

/// Compares two elements. Ties between numeric weights are broken by the elements' text.
fn compare(a: &(&[u8], SortWeight<'_>), b: &(&[u8], SortWeight<'_>)) -> Ordering {
    match (&a.1, &b.1) {
        (SortWeight::Number(left), SortWeight::Number(right)) => {
            let numbers = left.partial_cmp(right).unwrap_or(Ordering::Equal);
            numbers.then_with(|| a.0.cmp(b.0))
        }
        (SortWeight::Text(left), SortWeight::Text(right)) => left.cmp(right),
        _ => a.0.cmp(b.0),
    }
}

/// Sorts the elements and applies LIMIT.
fn sorted<'f, 'a>(
    call: &CommandContext<'a, '_>,
    fields: &'f CollectionView<'_>,
    options: &Options<'_>,
) -> Result<Vec<Cow<'f, [u8]>>, CommandError<'a>> {
    let elements: Vec<Cow<'f, [u8]>> =
        fields.iter().map(|element| element_text(fields, element)).collect();
    let weights = elements.iter().map(|element| {
        let element = &element[..];
        Ok((element, SortWeight::of(call, options, element)?))
    });
    let mut weighted: Vec<(&[u8], SortWeight<'_>)> =
        weights.collect::<Result<_, CommandError<'a>>>()?;
    if options.descending {
        weighted.sort_by(|a, b| compare(b, a));
    } else {
        weighted.sort_by(compare);
    }
    let range = options.limit_range(weighted.len());
    Ok(weighted[range].iter().map(|(element, _)| Cow::Owned(element.to_vec())).collect())
}

fn run<'a>(call: &mut CommandContext<'a, '_>, may_store: bool) -> Result<(), CommandError<'a>> {
    let key = call.args[1];
    let mut options =
        Options::parse(key, &call.args[2..], may_store, call.views.can_read_any_key())?;
    let view = call.read(key);
    let fields = view.as_ref().map(fields_of).transpose()?;
    let chosen = match &fields {
        None => Vec::new(),
        Some(fields) if options.keeps_order() => {
            if fields.kind() == ValueKind::Set && (options.store.is_some() || call.is_in_script) {
                // A set has no defined order. What is stored, or seen by a script, is repeatable.
                options.by = None;
                options.alpha = true;
                sorted(call, fields, &options)?
            } else {
                unsorted(fields, &options)
            }
        }
        Some(fields) => sorted(call, fields, &options)?,
    };
    match options.store {
        Some(target) => store(call, target, &options, &chosen),
        None => reply(call, &options, &chosen),
    }
    Ok(())
}

fn reply(call: &mut CommandContext<'_, '_>, options: &Options<'_>, chosen: &[Cow<'_, [u8]>]) {
    call.reply.array(chosen.len() * options.get.len().max(1));
    for element in chosen {
        if options.get.is_empty() {
            call.reply.bulk(element);
        }
        for pattern in &options.get {
            match lookup_pattern(call, pattern, element) {
                Some(value) => call.reply.bulk(&value),
                None => call.reply.null(),
            }
        }
    }
}

fn store<'a>(
    call: &mut CommandContext<'a, '_>,
    target: &'a [u8],
    options: &Options<'_>,
    chosen: &[Cow<'_, [u8]>],
) {
    let mut items: Vec<Element<'a>> = Vec::new();
    for element in chosen {
        if options.get.is_empty() {
            items.push(Element::item(element.to_vec()));
        }
        for pattern in &options.get {
            let value = lookup_pattern(call, pattern, element).unwrap_or_default();
            items.push(Element::item(value.into_owned()));
        }
    }
    call.reply.integer(items.len() as i64);
    if !items.is_empty() || call.views.view(target).is_some() {
        let events = if items.is_empty() { DEL } else { SORTSTORE };
        call.mutations.push((target, Mutation::create(ValueKind::List, None, items), events));
    }
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern …] [ASC | DESC] [ALPHA] [STORE key]`.
pub fn sort(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| run(call, true));
}

/// `SORT_RO`: SORT without STORE.
pub(crate) fn sort_ro(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| run(call, false));
}

/// The stored key for `name` in the same database as the stored key `anchor`, and in the same vnode
/// if that is on a keyspace ring.
fn colocated_key(anchor: &[u8], name: &[u8]) -> StoredKey {
    Database::of(anchor).stored_in(keyspace_vnode(anchor), name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_tag_pins_pattern_to_slot() {
        for (pattern, key, stays) in [
            (&b"{u}w_*"[..], &b"{u}ids"[..], true),
            (b"w_{u}*->f", b"u", true),
            (b"w_*", b"w_*", false),
            (b"w_*{u}", b"u", false),
            (b"{}{u}*", b"u", false),
            (b"{u*}", b"u", false),
            (b"{v}*", b"u", false),
            (b"u", b"{u}ids", true),
            (b"v", b"{u}ids", false),
        ] {
            let text = String::from_utf8_lossy(pattern);
            assert_eq!(is_pattern_in_slot(pattern, key), stays, "{text}");
        }
    }

    #[test]
    fn only_star_patterns_read_other_keys() {
        let [spec, ..] = crate::key::sort_specs::SPECS else { panic!("no SORT") };
        for (words, expected) in [
            ("SORT k BY w_*", true),
            ("SORT k get v_*->f ALPHA", true),
            ("SORT k BY nosort GET # STORE other", false),
            ("SORT k BY", false),
            ("SORT k", false),
        ] {
            let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            assert_eq!(has_key_patterns(spec, &args), expected, "{words}");
        }
    }

    #[test]
    fn weights_parse_like_strtod() {
        for (text, expected) in [
            (&b""[..], Ok(0.0)),
            (b" 1.5", Ok(1.5)),
            (b"-inf", Ok(f64::NEG_INFINITY)),
            (b"1\0x", Ok(1.0)),
            (b"1 ", Err(CommandError::SortScore)),
            (b" ", Err(CommandError::SortScore)),
            (b"nan", Err(CommandError::SortScore)),
            (b"1e999", Err(CommandError::SortScore)),
        ] {
            assert_eq!(parse_weight(text), expected, "{text:?}");
        }
    }

    #[test]
    fn limit_is_clamped_to_length() {
        let range = |start, count| {
            Options { limit: Some((start, count)), ..Options::default() }.limit_range(5)
        };
        assert_eq!(range(1, 2), 1..3);
        assert_eq!(range(-3, 2), 0..2);
        assert_eq!(range(3, 9), 3..5);
        assert_eq!(range(2, -1), 2..5);
        assert_eq!(range(7, 1), 5..5);
        assert_eq!(range(1, 0), 1..1);
    }
}
