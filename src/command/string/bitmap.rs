//! Bitmap commands on strings: SETBIT, GETBIT, BITCOUNT, BITPOS and BITOP.
//!
//! ```text
//! byte        0                       1
//!        ┌──┬──┬──┬──┬──┬──┬──┬──┐┌──┬──┬─
//! bit    │ 0│ 1│ 2│ 3│ 4│ 5│ 6│ 7││ 8│ 9│ …      bit 0 is the first byte's highest
//!        └──┴──┴──┴──┴──┴──┴──┴──┘└──┴──┴─
//! ```
//!
//! Bits past the end of a string read as zero. A bitmap is a string and merges like one: of two
//! concurrent SETBITs, only one is visible.

use std::borrow::Cow;
use std::ops::Range;

use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{DEL, KeyEvent, KeyEvents};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::cpu_features::with_wide_vectors;
use kvorum_base::events::EventClass;
use kvorum_base::limits::VALUE_SIZE_MAX;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::number::parse_strict_integer;
use kvorum_value::open_string::OpenString;
use kvorum_value::string_patch::StringEdit;
use kvorum_value::view::KeyView;

use super::SET;

pub(super) const SETBIT: KeyEvents = &[KeyEvent::new(EventClass::String, "setbit")];

/// Why a bitmap command failed. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BitmapError {
    /// The bit offset is invalid or out of range.
    Offset,
    /// The value of SETBIT is not 0 or 1.
    Bit,
    /// The bit argument of BITPOS is not 0 or 1.
    SearchBit,
    /// Invalid BITFIELD type.
    FieldType,
    /// Invalid BITFIELD OVERFLOW mode.
    Overflow,
    /// BITFIELD_RO with a write operation.
    ReadOnly,
}

impl BitmapError {
    /// The error line, without the leading `-`.
    pub const fn text(self) -> &'static str {
        match self {
            BitmapError::Offset => "ERR bit offset is not an integer or out of range",
            BitmapError::Bit => "ERR bit is not an integer or out of range",
            BitmapError::SearchBit => "ERR The bit argument must be 1 or 0.",
            BitmapError::FieldType => {
                "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                 supported but i64 is."
            }
            BitmapError::Overflow => "ERR Invalid OVERFLOW type specified",
            BitmapError::ReadOnly => "ERR BITFIELD_RO only supports the GET subcommand",
        }
    }
}

impl From<BitmapError> for CommandError<'_> {
    fn from(error: BitmapError) -> Self {
        CommandError::Custom(error.text())
    }
}

/// Parses a bit offset, which must be within the maximum string size.
pub(super) fn parse_offset<'a>(text: &[u8]) -> Result<u64, CommandError<'a>> {
    parse_strict_integer(text).and_then(checked_offset).ok_or(BitmapError::Offset.into())
}

/// Returns the offset if it is within the maximum string size.
pub(super) fn checked_offset(position: i64) -> Option<u64> {
    u64::try_from(position).ok().filter(|position| position >> 3 < VALUE_SIZE_MAX as u64)
}

/// Whether the bit at `position` is set.
fn bit_at(string: &[u8], position: u64) -> bool {
    let byte = usize::try_from(position >> 3).ok().and_then(|at| string.get(at));
    byte.is_some_and(|byte| byte << (position & 7) & 0x80 != 0)
}

/// `SETBIT key offset 0 | 1`. Writes nothing if the bit exists and already has that value.
pub(crate) fn setbit(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let position = parse_offset(call.args[2])?;
        let on = match call.args[3] {
            b"0" => false,
            b"1" => true,
            _ => return Err(BitmapError::Bit.into()),
        };
        let view = call.views.view(key);
        let string = OpenString::of(call.views, key, view.as_ref())?;
        let (at, mask) = ((position >> 3) as usize, 0x80 >> (position & 7));
        let was = bit_at(&string, position);
        if was != on || at >= string.len() {
            let old = string.get(at).copied().unwrap_or(0);
            let new = if on { old | mask } else { old & !mask };
            let edit = StringEdit::at(string.len(), at, vec![new].into());
            call.mutations.push((key, Mutation::edit_string(view.as_ref(), edit)?, SETBIT));
        }
        call.reply.integer(i64::from(was));
        Ok(())
    });
}

/// `GETBIT key offset`.
pub(crate) fn getbit(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let position = parse_offset(call.args[2])?;
        let view = call.views.view(call.args[1]);
        let string = OpenString::of(call.views, call.args[1], view.as_ref())?;
        call.reply.integer(i64::from(bit_at(&string, position)));
        Ok(())
    });
}

/// The range argument of BITCOUNT and BITPOS.
#[derive(Clone, Copy)]
struct BitRange {
    start: i64,
    /// Inclusive; `None` means the end of the string.
    end: Option<i64>,
    is_bit_unit: bool,
}

impl BitRange {
    const WHOLE: BitRange = BitRange { start: 0, end: None, is_bit_unit: false };

    /// Parses the unit: `true` for BIT, `false` for BYTE.
    fn is_bit_unit<'a>(word: &[u8]) -> Result<bool, CommandError<'a>> {
        match word {
            _ if is_keyword(word, "BIT") => Ok(true),
            _ if is_keyword(word, "BYTE") => Ok(false),
            _ => Err(CommandError::Syntax),
        }
    }

    /// Resolves the range to bit offsets in a string of `len` bytes. Negative positions count from
    /// the end, and the range is clamped to the string.
    fn bits(self, len: usize) -> Range<u64> {
        let unit = if self.is_bit_unit { 1 } else { 8 };
        let total = len as i64 * 8 / unit;
        let position = |at: i64| if at < 0 { at.saturating_add(total).max(0) } else { at };
        let (start, end) =
            (position(self.start), self.end.map_or(total - 1, position).min(total - 1));
        if start > end { 0..0 } else { (start * unit) as u64..((end + 1) * unit) as u64 }
    }
}

/// Counts the set bits in a range, which must be within the string.
fn count_ones(string: &[u8], bits: Range<u64>) -> u64 {
    if bits.is_empty() {
        return 0;
    }
    let (first, last) = ((bits.start >> 3) as usize, ((bits.end - 1) >> 3) as usize);
    let (words, rest) = string[first..=last].as_chunks();
    let in_rest: u32 = rest.iter().map(|byte| byte.count_ones()).sum();
    let before = string[first] & !(0xFF >> (bits.start & 7));
    let after = u32::from(string[last]) & (0xFF >> (((bits.end - 1) & 7) + 1));
    let at_ends = u64::from(before.count_ones() + after.count_ones());
    count_in_words(words) + u64::from(in_rest) - at_ends
}

fn count_in_words(words: &[[u8; 8]]) -> u64 {
    with_wide_vectors(
        #[inline(always)]
        || words.iter().map(|word| u64::from(u64::from_le_bytes(*word).count_ones())).sum(),
    )
}

/// Finds the first bit equal to `wanted` in a range, which must be within the string.
fn find_bit(string: &[u8], bits: Range<u64>, wanted: bool) -> Option<u64> {
    // Flip the bytes so that the search is always for a set bit.
    let flip = if wanted { 0 } else { 0xFF };
    let mut position = bits.start;
    while position < bits.end {
        let byte = (string[(position >> 3) as usize] ^ flip) & (0xFF >> (position & 7));
        if byte != 0 {
            let found = (position & !7) + u64::from(byte.leading_zeros());
            return Some(found).filter(|found| *found < bits.end);
        }
        let at = (position >> 3) as usize + 1;
        let rest = &string[at..];
        let words = rest.as_chunks::<8>().0;
        let skipped = words.iter().position(|word| *word != [flip; 8]).unwrap_or(words.len());
        position = (at + skipped * 8) as u64 * 8;
    }
    None
}

/// `BITCOUNT key [start [end [BYTE | BIT]]]`.
pub(crate) fn bitcount(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let span = match call.args[2..] {
            [] => BitRange::WHOLE,
            [start] => BitRange { start: parse_i64(start)?, ..BitRange::WHOLE },
            [start, end, ref unit @ ..] if unit.len() <= 1 => {
                let (start, end) = (parse_i64(start)?, Some(parse_i64(end)?));
                let is_bit_unit =
                    unit.first().map_or(Ok(false), |word| BitRange::is_bit_unit(word))?;
                BitRange { start, end, is_bit_unit }
            }
            _ => return Err(CommandError::Syntax),
        };
        let view = call.views.view(call.args[1]);
        let string = OpenString::of(call.views, call.args[1], view.as_ref())?;
        // Checked before clamping, as in Redis. It matters if both ends precede the string.
        let backward = span.start < 0 && span.end.is_some_and(|end| end < 0 && span.start > end);
        let bits = if backward { 0..0 } else { span.bits(string.len()) };
        call.reply.integer(count_ones(&string, bits) as i64);
        Ok(())
    });
}

/// `BITPOS key 0 | 1 [start [end [BYTE | BIT]]]`. The zeros past the end of the string count only
/// if no end is given.
pub(crate) fn bitpos(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let wanted = match parse_i64(call.args[2])? {
            0 => false,
            1 => true,
            _ => return Err(BitmapError::SearchBit.into()),
        };
        let span = match call.args[3..] {
            [] => BitRange::WHOLE,
            [start] => BitRange { start: parse_i64(start)?, ..BitRange::WHOLE },
            [start, end, ref unit @ ..] if unit.len() <= 1 => {
                let start = parse_i64(start)?;
                let is_bit_unit =
                    unit.first().map_or(Ok(false), |word| BitRange::is_bit_unit(word))?;
                BitRange { start, end: Some(parse_i64(end)?), is_bit_unit }
            }
            _ => return Err(CommandError::Syntax),
        };
        let view = call.views.view(call.args[1]);
        let string = OpenString::of(call.views, call.args[1], view.as_ref())?;
        let bits = span.bits(string.len());
        let found = match find_bit(&string, bits.clone(), wanted) {
            Some(position) => position as i64,
            // A missing key is all zeros, whereas an empty range of an existing key has none.
            None if !wanted && view.is_none() => 0,
            None if !wanted && span.end.is_none() && !bits.is_empty() => bits.end as i64,
            None => -1,
        };
        call.reply.integer(found);
        Ok(())
    });
}

/// A BITOP operation: which bits are set in the result.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BitOperation {
    And,
    Or,
    Xor,
    Not,
    /// Those of the first string that are in no other.
    Diff,
    /// Those of the other strings that are not in the first.
    Diff1,
    /// Those of the first string that are in another too.
    AndOr,
    /// Those that are in exactly one string.
    One,
}

impl BitOperation {
    /// Parses an operation on `count` strings.
    fn parse<'a>(word: &[u8], count: usize) -> Result<BitOperation, CommandError<'a>> {
        use BitOperation::{And, AndOr, Diff, Diff1, Not, One, Or, Xor};
        const WORDS: [(&str, BitOperation); 8] = [
            ("AND", And),
            ("OR", Or),
            ("XOR", Xor),
            ("NOT", Not),
            ("DIFF", Diff),
            ("DIFF1", Diff1),
            ("ANDOR", AndOr),
            ("ONE", One),
        ];
        let known = WORDS.iter().find(|(name, _)| is_keyword(word, name));
        let &(_, operation) = known.ok_or(CommandError::Syntax)?;
        let error = match (operation, count) {
            (Not, 2..) => "ERR BITOP NOT must be called with a single source key.",
            (Diff, 1) => "ERR BITOP DIFF must be called with at least two source keys.",
            (Diff1, 1) => "ERR BITOP DIFF1 must be called with at least two source keys.",
            (AndOr, 1) => "ERR BITOP ANDOR must be called with at least two source keys.",
            _ => return Ok(operation),
        };
        Err(CommandError::Custom(error))
    }

    /// The result for `strings`, of which the longest has `len` bytes.
    fn apply(self, strings: &[Cow<'_, [u8]>], len: usize) -> Vec<u8> {
        let union_of_others = || fold_strings(&strings[1..], len, |a, b| a | b);
        match self {
            BitOperation::And => fold_strings(strings, len, |a, b| a & b),
            BitOperation::Or => fold_strings(strings, len, |a, b| a | b),
            BitOperation::Xor => fold_strings(strings, len, |a, b| a ^ b),
            BitOperation::Not => strings[0].iter().map(|byte| !byte).collect(),
            BitOperation::Diff => combined(union_of_others(), &strings[0], |or, first| first & !or),
            BitOperation::Diff1 => {
                combined(union_of_others(), &strings[0], |or, first| or & !first)
            }
            BitOperation::AndOr => combined(union_of_others(), &strings[0], |or, first| first & or),
            BitOperation::One => {
                let (mut seen, mut repeated) = (vec![0; len], vec![0; len]);
                for string in strings {
                    for ((seen, repeated), byte) in
                        seen.iter_mut().zip(&mut repeated).zip(&**string)
                    {
                        *repeated |= *seen & byte;
                        *seen |= byte;
                    }
                }
                combined(seen, &repeated, |seen, repeated| seen & !repeated)
            }
        }
    }
}

/// Combines `result` with a zero-padded `string`. Generic, so that the loops are vectorized.
fn combined(mut result: Vec<u8>, string: &[u8], operation: impl Fn(u8, u8) -> u8) -> Vec<u8> {
    let (beginning, rest) = result.split_at_mut(string.len());
    beginning.iter_mut().zip(string).for_each(|(a, &b)| *a = operation(*a, b));
    rest.iter_mut().for_each(|a| *a = operation(*a, 0));
    result
}

/// Combines one or more strings, each zero-padded to `len` bytes.
fn fold_strings(
    strings: &[Cow<'_, [u8]>],
    len: usize,
    operation: impl Fn(u8, u8) -> u8 + Copy,
) -> Vec<u8> {
    let mut first = strings[0].to_vec();
    first.resize(len, 0);
    strings[1..].iter().fold(first, |result, string| combined(result, string, operation))
}

/// `BITOP operation destkey key [key …]`: shorter strings are zero-padded. An empty result deletes
/// the destination.
pub(crate) fn bitop(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (target, sources) = (call.args[2], &call.args[3..]);
        let operation = BitOperation::parse(call.args[1], sources.len())?;
        let mut views = Vec::with_capacity(sources.len());
        for source in sources {
            let view = call.read(source);
            // The keys after one of the wrong type are not read, so they emit no `keymiss`.
            view.as_ref().map(KeyView::string_len).transpose()?;
            views.push(view);
        }
        let mut strings = Vec::with_capacity(views.len());
        for view in &views {
            strings.push(view.as_ref().map_or(Ok(Cow::default()), KeyView::string)?);
        }
        let len = strings.iter().map(|string| string.len()).max().unwrap_or(0);
        if len > 0 {
            let value = Cow::Owned(operation.apply(&strings, len));
            call.mutations.push((target, Mutation::Put { value, expire: Expire::Clear }, SET));
        } else if call.views.view(target).is_some() {
            call.mutations.push((target, Mutation::Delete, DEL));
        }
        call.reply.integer(len as i64);
        Ok(())
    });
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The bits of a string, one by one.
    fn to_bits(string: &[u8]) -> Vec<bool> {
        (0..string.len() as u64 * 8).map(|position| bit_at(string, position)).collect()
    }

    proptest! {
        #[test]
        fn count_of_many_words_matches_that_of_their_bytes(string in prop::collection::vec(any::<u8>(), 1..2_000)) {
            let ones = string.iter().map(|byte| u64::from(byte.count_ones())).sum::<u64>();
            prop_assert_eq!(count_ones(&string, 0..8 * string.len() as u64), ones);
        }

        #[test]
        fn count_and_find_match_bitwise_reference(
            // Long runs of equal bytes exercise the skipping of whole words.
            runs in prop::collection::vec((prop_oneof![Just(0), Just(0xFF), any::<u8>()], 1..20usize), 0..6),
            a in 0..700u64,
            b in 0..700u64,
        ) {
            let string: Vec<u8> =
                runs.iter().flat_map(|&(byte, count)| std::iter::repeat_n(byte, count)).collect();
            let all_bits = to_bits(&string);
            let end = b.min(all_bits.len() as u64);
            let bits = a.min(end)..end;
            let part = &all_bits[bits.start as usize..bits.end as usize];
            let ones = part.iter().filter(|bit| **bit).count();
            prop_assert_eq!(count_ones(&string, bits.clone()), ones as u64);
            for wanted in [false, true] {
                let found = part.iter().position(|bit| *bit == wanted);
                let found = found.map(|position| position as u64 + bits.start);
                prop_assert_eq!(find_bit(&string, bits.clone(), wanted), found);
            }
        }
    }

    #[test]
    fn offset_is_limited_by_max_string_size() {
        assert_eq!(parse_offset(b"4294967295"), Ok(u64::from(u32::MAX)));
        for text in ["4294967296", "-1", "01", "9223372036854775808", "#1", ""] {
            assert_eq!(parse_offset(text.as_bytes()), Err(BitmapError::Offset.into()), "{text}");
        }
    }
}
