//! BITFIELD and BITFIELD_RO: integers of arbitrary width at arbitrary bit offsets in a string.
//!
//! ```text
//! BITFIELD k SET i5 3 -7      bit  0     3         8
//!                                  │ . . . 1 1 0 0 1 │      most significant bit first
//! ```
//!
//! A field of `n` bits at `#k` starts at bit `n * k`. The most recent OVERFLOW argument determines
//! what happens to a value that does not fit.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::limits::VALUE_SIZE_MAX;
use kvorum_value::mutation::Mutation;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::open_string::OpenString;
use kvorum_value::string_patch::StringEdit;

use super::bitmap::{BitmapError, SETBIT, checked_offset, parse_offset};

/// The type of a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct BitfieldType {
    signed: bool,
    /// 1 to 63; signed up to 64.
    bits: u32,
}

impl BitfieldType {
    fn parse<'a>(text: &[u8]) -> Result<BitfieldType, CommandError<'a>> {
        let parsed = text.split_first().and_then(|(sign, digits)| {
            let signed = match sign {
                b'i' => true,
                b'u' => false,
                _ => return None,
            };
            let bits = u32::try_from(parse_strict_integer(digits)?).ok()?;
            let fits = bits >= 1 && bits <= 63 + u32::from(signed);
            fits.then_some(BitfieldType { signed, bits })
        });
        parsed.ok_or(BitmapError::FieldType.into())
    }

    /// Parses a field's offset: a bit offset, or `#` followed by a multiple of the field's width.
    fn parse_offset<'a>(self, text: &[u8]) -> Result<u64, CommandError<'a>> {
        let Some(text) = text.strip_prefix(b"#") else { return parse_offset(text) };
        let bit_offset =
            parse_strict_integer(text).and_then(|nth| nth.checked_mul(i64::from(self.bits)));
        bit_offset.and_then(checked_offset).ok_or(BitmapError::Offset.into())
    }

    /// The minimum and maximum value.
    const fn bounds(self) -> (i128, i128) {
        match self.signed {
            true => (-(1 << (self.bits - 1)), (1 << (self.bits - 1)) - 1),
            false => (0, (1 << self.bits) - 1),
        }
    }

    /// Interprets the low bits of `raw` as a value of this type.
    const fn wrap(self, raw: i128) -> i128 {
        let unused = i128::BITS - self.bits;
        if self.signed {
            raw << unused >> unused
        } else {
            ((raw as u128) << unused >> unused) as i128
        }
    }

    /// The first and last byte that a field at `bit_offset` touches, and the number of bits after
    /// the field in the last byte.
    const fn byte_span(self, bit_offset: u64) -> (usize, usize, u32) {
        let end = bit_offset + self.bits as u64;
        let (first, last) = ((bit_offset >> 3) as usize, ((end - 1) >> 3) as usize);
        (first, last, (last as u64 * 8 + 8 - end) as u32)
    }

    /// Reads the field at `bit_offset`. Bits past the end of the string are zero.
    fn read(self, string: &[u8], bit_offset: u64) -> i128 {
        let (first, last, shift) = self.byte_span(bit_offset);
        let byte = |at: usize| i128::from(string.get(at).copied().unwrap_or(0));
        let raw = (first..=last).fold(0, |raw, at| raw << 8 | byte(at));
        self.wrap(raw >> shift)
    }

    /// Writes the field at `bit_offset`, which must be within the string.
    fn write(self, string: &mut [u8], bit_offset: u64, number: i128) {
        let (first, last, shift) = self.byte_span(bit_offset);
        let mask = ((1u128 << self.bits) - 1) << shift;
        let raw = ((number as u128) << shift) & mask;
        for (nth, byte) in string[first..=last].iter_mut().rev().enumerate() {
            let at = nth * 8;
            *byte = *byte & !((mask >> at) as u8) | (raw >> at) as u8;
        }
    }
}

/// How a value that does not fit its field is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OverflowMode {
    /// Keep the low bits.
    Wrap,
    /// Clamp to the nearest value that fits.
    Saturate,
    /// Nothing is written.
    Fail,
}

impl OverflowMode {
    fn parse<'a>(word: &[u8]) -> Result<OverflowMode, CommandError<'a>> {
        match word {
            _ if is_keyword(word, "WRAP") => Ok(OverflowMode::Wrap),
            _ if is_keyword(word, "SAT") => Ok(OverflowMode::Saturate),
            _ if is_keyword(word, "FAIL") => Ok(OverflowMode::Fail),
            _ => Err(BitmapError::Overflow.into()),
        }
    }

    /// The value to write for `number`. Because of an internal overflow, Redis saturates some
    /// values far below the minimum to the maximum; that is not reproduced.
    fn fit(self, field_type: BitfieldType, number: i128) -> Option<i128> {
        let (min, max) = field_type.bounds();
        match self {
            _ if (min..=max).contains(&number) => Some(number),
            OverflowMode::Wrap => Some(field_type.wrap(number)),
            OverflowMode::Saturate => Some(number.clamp(min, max)),
            OverflowMode::Fail => None,
        }
    }
}

/// The action of a BITFIELD operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BitfieldAction {
    Get,
    Set(i64, OverflowMode),
    Add(i64, OverflowMode),
}

/// One BITFIELD operation: a field and an action.
#[derive(Clone, Copy, Debug)]
struct BitfieldOp {
    field_type: BitfieldType,
    bit_offset: u64,
    action: BitfieldAction,
}

impl BitfieldOp {
    const fn is_write(&self) -> bool {
        !matches!(self.action, BitfieldAction::Get)
    }

    /// The string length needed to hold the field.
    const fn required_len(&self) -> usize {
        self.field_type.byte_span(self.bit_offset).1 + 1
    }

    /// Executes the operation on `string` with the bytes in `changed` replaced, adds those that it
    /// changes, and returns the value for the reply.
    fn run(&self, string: &[u8], changed: &mut BTreeMap<usize, u8>) -> Option<i128> {
        let (first, last, _) = self.field_type.byte_span(self.bit_offset);
        let byte = |at: usize| changed.get(&at).or(string.get(at)).copied().unwrap_or(0);
        let mut bytes: SmallVec<u8, 9> = (first..=last).map(byte).collect();
        let old = self.field_type.read(&bytes, self.bit_offset % 8);
        let (wanted, overflow) = match self.action {
            BitfieldAction::Get => return Some(old),
            // An unsigned field takes the argument's bit pattern, so -1 is the largest value.
            BitfieldAction::Set(number, overflow) if !self.field_type.signed => {
                (i128::from(number as u64), overflow)
            }
            BitfieldAction::Set(number, overflow) => (i128::from(number), overflow),
            BitfieldAction::Add(by, overflow) => (old + i128::from(by), overflow),
        };
        let new = overflow.fit(self.field_type, wanted)?;
        if new != old {
            self.field_type.write(&mut bytes, self.bit_offset % 8, new);
            changed.extend((first..).zip(bytes));
        }
        Some(if matches!(self.action, BitfieldAction::Set(..)) { old } else { new })
    }
}

/// Parses the operations of a request.
fn parse_ops<'a>(mut words: &[&'a [u8]]) -> Result<Vec<BitfieldOp>, CommandError<'a>> {
    let mut ops = Vec::new();
    let mut overflow = OverflowMode::Wrap;
    loop {
        words = match *words {
            [] => return Ok(ops),
            [word, kind, ref rest @ ..] if is_keyword(word, "OVERFLOW") => {
                overflow = OverflowMode::parse(kind)?;
                rest
            }
            [word, field_type, bit_offset, ref rest @ ..] if is_keyword(word, "GET") => {
                let field_type = BitfieldType::parse(field_type)?;
                ops.push(BitfieldOp {
                    field_type,
                    bit_offset: field_type.parse_offset(bit_offset)?,
                    action: BitfieldAction::Get,
                });
                rest
            }
            [word, field_type, bit_offset, number, ref rest @ ..] if is_keyword(word, "SET") => {
                let field_type = BitfieldType::parse(field_type)?;
                let bit_offset = field_type.parse_offset(bit_offset)?;
                let action = BitfieldAction::Set(parse_i64(number)?, overflow);
                ops.push(BitfieldOp { field_type, bit_offset, action });
                rest
            }
            [word, field_type, bit_offset, number, ref rest @ ..] if is_keyword(word, "INCRBY") => {
                let field_type = BitfieldType::parse(field_type)?;
                let bit_offset = field_type.parse_offset(bit_offset)?;
                let action = BitfieldAction::Add(parse_i64(number)?, overflow);
                ops.push(BitfieldOp { field_type, bit_offset, action });
                rest
            }
            _ => return Err(CommandError::Syntax),
        };
    }
}

/// `BITFIELD key [GET type offset | [OVERFLOW WRAP | SAT | FAIL] SET type offset value | INCRBY
/// type offset increment] …`. The string grows to hold the field of every write operation, even of
/// those that fail.
pub(crate) fn bitfield(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let key = call.args[1];
        let ops = parse_ops(&call.args[2..])?;
        let len =
            ops.iter().filter(|op| op.is_write()).map(BitfieldOp::required_len).max().unwrap_or(0);
        let view = call.views.view(key);
        let string = OpenString::of(call.views, key, view.as_ref())?;
        if len > VALUE_SIZE_MAX {
            return Err(CommandError::TooLong);
        }
        let mut changed = BTreeMap::new();
        call.reply.array(ops.len());
        for op in &ops {
            match op.run(&string, &mut changed) {
                // Every field value fits in 64 bits.
                Some(number) => call.reply.integer(number as i64),
                None => call.reply.null(),
            }
        }
        if len > string.len() || !changed.is_empty() {
            let pieces = changed.into_iter().map(|(at, byte)| (at, vec![byte].into())).collect();
            let edit = StringEdit { len: len.max(string.len()), pieces };
            call.mutations.push((key, Mutation::edit_string(view.as_ref(), edit)?, SETBIT));
        }
        Ok(())
    });
}

/// `BITFIELD_RO key [GET type offset …]`.
pub(crate) fn bitfield_ro(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let ops = parse_ops(&call.args[2..])?;
        if ops.iter().any(BitfieldOp::is_write) {
            return Err(BitmapError::ReadOnly.into());
        }
        let view = call.views.view(call.args[1]);
        let string = OpenString::of(call.views, call.args[1], view.as_ref())?;
        call.reply.array(ops.len());
        for op in &ops {
            call.reply.integer(op.field_type.read(&string, op.bit_offset) as i64);
        }
        Ok(())
    });
}
