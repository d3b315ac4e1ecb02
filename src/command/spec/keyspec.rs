//! Key specs: the positions of a command's keys among its arguments.
//!
//! Nearly all commands have their keys at fixed positions: from `first` to `last` in strides of
//! `step`, with a negative `last` counted from the end. Finding them takes three additions, with no
//! allocation and without reading any argument. A few commands have a `numkeys` argument that the
//! keys follow (`SINTERCARD 2 a b`).

use kvorum_value::number::parse_strict_integer;

use super::flags::{Access, AccessFlags};
use super::stream_layout::StreamReadLayout;

/// One rule for where keys are and how they are accessed, as `COMMAND INFO` reports it.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    /// A human-readable note; often empty.
    pub notes: &'static str,
    /// How the command accesses the keys.
    pub accesses: AccessFlags,
    /// Position of the first key or of `numkeys`. The command name is at position 0.
    pub first: i32,
    /// Which arguments from there on are keys.
    pub extent: KeyExtent,
}

/// Which arguments a [`KeySpec`] selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyExtent {
    /// A range of positions.
    Range {
        /// Position of the last key relative to the first; -1 is the last argument.
        last: i32,
        /// Distance between consecutive keys.
        step: i32,
    },
    /// A `numkeys` argument, directly followed by that many keys.
    Counted,
    /// A `numkeys` argument, directly followed by that many pairs of a key and a value.
    CountedPairs,
    /// The argument after the last of two options that override each other, if that is `keyword`.
    AfterOption {
        /// The option whose key this is.
        keyword: &'static str,
        /// The other option.
        alternative: &'static str,
    },
    /// The argument after the last occurrence of this keyword, if any.
    AfterKeyword(&'static str),
    /// Keys that are derived from stored values and are not among the arguments.
    Derived,
    /// The first half of the arguments after STREAMS.
    Streams,
}

impl KeySpec {
    const fn new(first: i32, extent: KeyExtent, accesses: &[Access]) -> KeySpec {
        KeySpec { notes: "", accesses: AccessFlags::of(accesses), first, extent }
    }

    /// One key at position `first`.
    pub const fn at(first: i32, accesses: &[Access]) -> KeySpec {
        KeySpec::new(first, KeyExtent::Range { last: 0, step: 1 }, accesses)
    }

    /// Every `step`th argument from position `first` to the end.
    pub const fn from(first: i32, step: i32, accesses: &[Access]) -> KeySpec {
        KeySpec::new(first, KeyExtent::Range { last: -1, step }, accesses)
    }

    /// A `numkeys` argument at position `number`, followed by that many keys.
    pub const fn counted(number: i32, accesses: &[Access]) -> KeySpec {
        KeySpec::new(number, KeyExtent::Counted, accesses)
    }

    /// A `numkeys` argument at position `number`, followed by that many keys, each with a value.
    pub(crate) const fn counted_pairs(number: i32, accesses: &[Access]) -> KeySpec {
        KeySpec::new(number, KeyExtent::CountedPairs, accesses)
    }

    /// The key after the option `keyword`, unless a later `alternative` overrides it. The options
    /// start at position `first`.
    pub(crate) const fn after_option(
        first: i32,
        keyword: &'static str,
        alternative: &'static str,
        accesses: &[Access],
    ) -> KeySpec {
        KeySpec::new(first, KeyExtent::AfterOption { keyword, alternative }, accesses)
    }

    /// The key after the last occurrence of a keyword.
    pub(crate) const fn after_keyword(keyword: &'static str, accesses: &[Access]) -> KeySpec {
        KeySpec::new(0, KeyExtent::AfterKeyword(keyword), accesses)
    }

    /// Keys that are not among the arguments.
    pub(crate) const fn derived(accesses: &[Access]) -> KeySpec {
        KeySpec::new(0, KeyExtent::Derived, accesses)
    }

    /// The keys of XREAD or XREADGROUP, whose STREAMS is at position `first` or later.
    pub const fn streams(first: i32, accesses: &[Access]) -> KeySpec {
        KeySpec::new(first, KeyExtent::Streams, accesses)
    }

    /// Whether the key follows a keyword.
    pub(crate) fn is_after_keyword(&self) -> bool {
        matches!(self.extent, KeyExtent::AfterKeyword(_) | KeyExtent::AfterOption { .. })
    }

    /// Whether the keys are derived rather than given as arguments.
    pub(crate) fn is_derived(&self) -> bool {
        matches!(self.extent, KeyExtent::Derived)
    }

    /// Extends the keys up to, but excluding, the last argument.
    #[must_use]
    pub(crate) const fn except_last(mut self) -> KeySpec {
        self.extent = KeyExtent::Range { last: -2, step: 1 };
        self
    }

    /// Selects `count` consecutive keys.
    #[must_use]
    pub const fn count(mut self, count: i32) -> KeySpec {
        self.extent = KeyExtent::Range { last: count - 1, step: 1 };
        self
    }

    /// Sets the note.
    #[must_use]
    pub const fn notes(mut self, notes: &'static str) -> KeySpec {
        self.notes = notes;
        self
    }

    /// The key range of this spec alone.
    pub const fn range(&self) -> KeyRange {
        match self.extent {
            KeyExtent::Range { last, step } => {
                let last = if last < 0 { last } else { self.first + last };
                KeyRange { first: self.first, last, step, numkeys_index: 0 }
            }
            KeyExtent::Counted | KeyExtent::CountedPairs => {
                KeyRange { numkeys_index: self.first, ..KeyRange::NONE }
            }
            KeyExtent::AfterOption { .. } | KeyExtent::Streams => KeyRange::NONE,
            KeyExtent::AfterKeyword(_) | KeyExtent::Derived => KeyRange::NONE,
        }
    }
}

impl KeySpec {
    /// The key positions of this spec alone.
    pub fn positions(&self, args: &[&[u8]]) -> Result<KeyPositions, NoKeysError> {
        match self.extent {
            // A list of keys after other arguments may be empty, if the arity allows it.
            KeyExtent::Range { last: -1, .. } if self.first as usize == args.len() => {
                Ok(KeyPositions::NONE)
            }
            KeyExtent::Range { .. } | KeyExtent::Counted => self.range().positions(args),
            KeyExtent::CountedPairs => {
                let (next, end) = self.range().positions(args)?.extra;
                let end = end + (end - next);
                let pairs = KeyPositions { next, end, step: 2, extra: (0, 0) };
                if end <= args.len() { Ok(pairs) } else { Err(NoKeysError::InvalidNumKeys) }
            }
            KeyExtent::AfterOption { keyword, .. } => {
                let is_own = |key: usize| args[key - 1].eq_ignore_ascii_case(keyword.as_bytes());
                Ok(match self.position_after_keyword(args) {
                    Some(key) if is_own(key) => KeyPositions::NONE.with_keyword_key(self, args),
                    _ => KeyPositions::NONE,
                })
            }
            KeyExtent::AfterKeyword(_) => Ok(KeyPositions::NONE.with_keyword_key(self, args)),
            KeyExtent::Derived => Ok(KeyPositions::NONE),
            KeyExtent::Streams => {
                let keys = StreamReadLayout::of(args).ok_or(NoKeysError::InvalidNumKeys)?.keys;
                Ok(KeyPositions { extra: (keys.start, keys.end), ..KeyPositions::NONE })
            }
        }
    }

    /// The position of the key after the last option that is the keyword. Of two options that
    /// override each other, either counts.
    fn position_after_keyword(&self, args: &[&[u8]]) -> Option<usize> {
        match self.extent {
            KeyExtent::AfterOption { keyword, alternative } => {
                position_after_options(args, self.first as usize, &[keyword, alternative])
            }
            KeyExtent::AfterKeyword(keyword) => position_after_options(args, 2, &[keyword]),
            _ => None,
        }
    }
}

/// The position of the key after the last of `options`, searching from position `first`. A key, or
/// a pattern of SORT, that is spelled like an option is not one: the handler must not use another
/// key than the one that was locked and checked.
fn position_after_options(args: &[&[u8]], first: usize, options: &[&str]) -> Option<usize> {
    let (mut index, mut found) = (first, None);
    while index + 1 < args.len() {
        let is = |option: &&str| args[index].eq_ignore_ascii_case(option.as_bytes());
        if options.iter().any(is) {
            index += 1;
            found = Some(index);
        } else if ["BY", "GET"].iter().any(is) {
            index += 1;
        }
        index += 1;
    }
    found
}

/// First key, last key and step: the legacy triple of `COMMAND INFO`, which omits keys counted by
/// `numkeys`. All zeros means no keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyRange {
    /// Position of the first key, or 0.
    pub first: i32,
    /// Position of the last key; counted from the end if negative.
    pub last: i32,
    /// Distance between consecutive keys.
    pub step: i32,
    /// Position of a `numkeys` argument that further keys follow, or 0.
    pub numkeys_index: i32,
}

impl KeyRange {
    /// No keys.
    pub const NONE: KeyRange = KeyRange { first: 0, last: 0, step: 0, numkeys_index: 0 };

    /// The combined range of all `specs`. Multiple specs must describe adjacent keys; keys counted
    /// by `numkeys` must come last, after a single key.
    pub const fn of(specs: &[KeySpec]) -> KeyRange {
        match specs {
            [] => KeyRange::NONE,
            [only] => only.range(),
            [head, .., tail] => match tail.extent {
                KeyExtent::Counted => KeyRange { numkeys_index: tail.first, ..head.range() },
                KeyExtent::CountedPairs => panic!("pairs must be a command's only keys"),
                KeyExtent::AfterOption { .. } | KeyExtent::Streams => head.range(),
                KeyExtent::AfterKeyword(_) | KeyExtent::Derived => head.range(),
                KeyExtent::Range { .. } => KeyRange {
                    first: head.range().first,
                    last: tail.range().last,
                    step: 1,
                    numkeys_index: 0,
                },
            },
        }
    }

    /// Whether there are no keys.
    pub const fn is_empty(self) -> bool {
        self.first == 0 && self.numkeys_index == 0
    }

    /// The key positions in a request, which includes the command name. Fails with
    /// [`NoKeysError::TooShort`] if the request ends before the last key, which the arity check
    /// rules out.
    pub fn positions(self, args: &[&[u8]]) -> Result<KeyPositions, NoKeysError> {
        let fixed = match self.first {
            0 => KeyPositions { next: 0, end: 0, step: 1, extra: (0, 0) },
            _ => self.fixed_positions(args.len())?,
        };
        match self.numkeys_index {
            0 if self.first == 0 => Err(NoKeysError::TakesNoKeys),
            0 => Ok(fixed),
            number => {
                let first_key = number as usize + 1;
                let count = args.get(number as usize).ok_or(NoKeysError::TooShort)?;
                let count =
                    parse_strict_integer(count).and_then(|count| usize::try_from(count).ok());
                let count = count.filter(|&count| count > 0 && count <= args.len() - first_key);
                let count = count.ok_or(NoKeysError::InvalidNumKeys)?;
                Ok(KeyPositions { extra: (first_key, first_key + count), ..fixed })
            }
        }
    }

    fn fixed_positions(self, count: usize) -> Result<KeyPositions, NoKeysError> {
        let (first, step) = (self.first as usize, self.step as usize);
        let end = if self.last < 0 {
            count.saturating_sub(self.last.unsigned_abs() as usize - 1)
        } else {
            self.last as usize + 1
        };
        if end > count || first >= end {
            return Err(NoKeysError::TooShort);
        }
        Ok(KeyPositions { next: first, end, step, extra: (0, 0) })
    }
}

/// Why a request has no keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoKeysError {
    /// The command takes none.
    TakesNoKeys,
    /// The command takes keys, but the request ends before them.
    TooShort,
    /// `numkeys` is not a positive integer, or is too large.
    InvalidNumKeys,
}

/// Iterator over the positions of a request's keys, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyPositions {
    next: usize,
    end: usize,
    step: usize,
    /// A second range of positions, yielded after the first.
    extra: (usize, usize),
}

impl KeyPositions {
    /// No keys.
    pub const NONE: KeyPositions = KeyPositions { next: 0, end: 0, step: 1, extra: (0, 0) };

    /// Appends the key that follows the keyword of `spec`, if there is one.
    #[must_use]
    pub(crate) fn with_keyword_key(self, spec: &KeySpec, args: &[&[u8]]) -> KeyPositions {
        match spec.position_after_keyword(args) {
            Some(position) => KeyPositions { extra: (position, position + 1), ..self },
            None => self,
        }
    }
}

impl Iterator for KeyPositions {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        if self.next >= self.end {
            if self.extra.0 >= self.extra.1 {
                return None;
            }
            (self.next, self.end) = self.extra;
            (self.step, self.extra) = (1, (0, 0));
        }
        let position = self.next;
        self.next += self.step;
        Some(position)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.end.saturating_sub(self.next).div_ceil(self.step);
        let left = left + (self.extra.1 - self.extra.0);
        (left, Some(left))
    }
}

impl ExactSizeIterator for KeyPositions {}

#[cfg(test)]
mod tests {
    use super::*;

    fn positions(range: KeyRange, count: usize) -> Vec<usize> {
        range.positions(&vec![&b"x"[..]; count]).expect("keys").collect()
    }

    #[test]
    fn range_spec_yields_key_positions() {
        let get = KeyRange::of(&[KeySpec::at(1, &[Access::Ro])]);
        assert_eq!(positions(get, 2), [1]);
        let mset = KeyRange::of(&[KeySpec::from(1, 2, &[Access::Ow])]);
        assert_eq!(mset, KeyRange { first: 1, last: -1, step: 2, numkeys_index: 0 });
        assert_eq!(positions(mset, 5), [1, 3]);
        let rename = KeyRange::of(&[KeySpec::at(1, &[Access::Rw]), KeySpec::at(2, &[Access::Ow])]);
        assert_eq!(rename, KeyRange { first: 1, last: 2, step: 1, numkeys_index: 0 });
        assert_eq!(positions(rename, 3), [1, 2]);
        let lcs = KeyRange::of(&[KeySpec::at(1, &[Access::Ro]).count(2)]);
        assert_eq!(positions(lcs, 6), [1, 2]);
    }

    #[test]
    fn short_request_yields_error_without_panic() {
        for range in [
            KeyRange { first: 1, last: 1, step: 1, numkeys_index: 0 },
            KeyRange { first: 1, last: -1, step: 2, numkeys_index: 0 },
            KeyRange { first: 2, last: 2, step: 1, numkeys_index: 0 },
            KeyRange { first: 0, last: 0, step: 0, numkeys_index: 1 },
            KeyRange { first: 1, last: 1, step: 1, numkeys_index: 2 },
        ] {
            assert_eq!(range.positions(&[]), Err(NoKeysError::TooShort));
            assert_eq!(range.positions(&[b"x"]), Err(NoKeysError::TooShort));
        }
        assert_eq!(KeyRange::NONE.positions(&[b"x", b"1", b"y"]), Err(NoKeysError::TakesNoKeys));
    }

    #[test]
    fn keyword_spec_finds_following_key() {
        const SORT: &[KeySpec] = &[
            KeySpec::at(1, &[Access::Ro]),
            KeySpec::derived(&[Access::Ro]),
            KeySpec::after_keyword("store", &[Access::Ow]),
        ];
        let found = |words: &str| {
            let words: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            let places = KeyRange::of(SORT).positions(&words)?;
            Ok(places.with_keyword_key(&SORT[2], &words).collect::<Vec<usize>>())
        };
        assert_eq!(KeyRange::of(SORT), KeyRange { first: 1, last: 1, step: 1, numkeys_index: 0 });
        assert_eq!(found("sort k"), Ok(vec![1]));
        assert_eq!(found("sort store desc STORE d alpha"), Ok(vec![1, 4]));
        assert_eq!(found("sort k store a store b"), Ok(vec![1, 5]));
        assert_eq!(found("sort k store"), Ok(vec![1]));
        assert_eq!(found("sort"), Err(NoKeysError::TooShort));
        let blpop = KeyRange::of(&[KeySpec::from(1, 1, &[Access::Rw]).except_last()]);
        assert_eq!((blpop.first, blpop.last, blpop.step), (1, -2, 1));
        assert_eq!(positions(blpop, 4), [1, 2]);
    }

    #[test]
    fn numkeys_spec_finds_counted_keys() {
        let found = |range: KeyRange, words: &str| {
            let words: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            let positions = range.positions(&words)?;
            let count = positions.len();
            let positions: Vec<usize> = positions.collect();
            assert_eq!(positions.len(), count);
            Ok(positions)
        };
        let card = KeyRange::of(&[KeySpec::counted(1, &[Access::Ro])]);
        assert!(!card.is_empty() && (card.first, card.last, card.step) == (0, 0, 0));
        assert_eq!(found(card, "sintercard 2 a b limit 1"), Ok(vec![2, 3]));
        assert_eq!(found(card, "sintercard 1 a"), Ok(vec![2]));
        for words in ["x 0 a", "x -1 a", "x 2 a", "x a b", "x 9223372036854775807 a"] {
            assert_eq!(found(card, words), Err(NoKeysError::InvalidNumKeys), "{words}");
        }
        let store =
            KeyRange::of(&[KeySpec::at(1, &[Access::Ow]), KeySpec::counted(2, &[Access::Ro])]);
        assert_eq!((store.first, store.last, store.step), (1, 1, 1));
        assert_eq!(found(store, "zunionstore d 2 a b weights 1 2"), Ok(vec![1, 3, 4]));
        assert_eq!(found(store, "zunionstore d 3 a b"), Err(NoKeysError::InvalidNumKeys));
    }
}
