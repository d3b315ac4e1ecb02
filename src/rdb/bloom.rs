//! Bloom filters, which Redis saves as values of the module type `MBbloom--`, and Kvorum keeps as
//! strings.
//!
//! ```text
//! filter   module id + 4 │ count │ layers │ options │ expansion │ layer … │ 0
//! layer    capacity │ error rate │ hashes │ bits per item │ bits │ their logarithm, or 0 │ string │ count
//! ```
//!
//! Each field follows its kind: 2 for an integer, 4 for a double, and 5 for a string.

use std::io::{self, BufRead};

use kvorum_bloom::filter::{BloomFilter, Growth, LAYERS_MAX, Layer};
use kvorum_bloom::shape::LayerShape;

use super::decode::{PartSink, ValueOutcome, skip_module_fields};
use super::encode::{put_length, put_string};
use super::input::RdbInput;
use super::value::ValuePart;

/// The type's name, without the ten bits of the encoding.
const MODULE_ID: u64 = 0x3016_e5a2_89be_f800;
const ENCODING: u64 = 4;

const END: u64 = 0;
const INTEGER_FIELD: u64 = 2;
const DOUBLE_FIELD: u64 = 4;
const STRING_FIELD: u64 = 5;

/// The options: sizes are no powers of two, hashes have 64 bits, and the filter does not scale.
const EXACT_SIZES: u64 = 1;
const WIDE_HASHES: u64 = 4;
const NONSCALING: u64 = 8;

const DAMAGED: &str = "a Bloom filter is damaged";

/// The encoding, if `id` is that of a filter.
pub(super) fn encoding_of(id: u64) -> Option<u64> {
    id.checked_sub(MODULE_ID).filter(|encoding| *encoding < 1 << 10)
}

fn expect_field<R: BufRead>(input: &mut RdbInput<R>, kind: u64) -> io::Result<&mut RdbInput<R>> {
    if input.length()? == kind { Ok(input) } else { Err(input.malformed(DAMAGED)) }
}

fn read_integer<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<u64> {
    expect_field(input, INTEGER_FIELD)?.length()
}

fn read_double<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<f64> {
    expect_field(input, DOUBLE_FIELD)?.array().map(f64::from_le_bytes)
}

fn read_layer<R: BufRead>(input: &mut RdbInput<R>) -> io::Result<Layer<'static>> {
    let (capacity, error_rate) = (read_integer(input)?, read_double(input)?);
    let hashes = u32::try_from(read_integer(input)?).unwrap_or(0);
    let bits_per_item = read_double(input)?;
    let bit_count = match (read_integer(input)?, read_integer(input)?) {
        (bit_count, 0) => bit_count,
        (_, logarithm) => 1 << logarithm.min(63),
    };
    let (bits, count) = (expect_field(input, STRING_FIELD)?.string()?, read_integer(input)?);
    let size = bits.len();
    let shape = LayerShape { capacity, error_rate, bits_per_item, hashes, bit_count, size };
    Ok(Layer { shape, count, bits: bits.into() })
}

/// Reads what follows the module id.
pub(super) fn read<R: BufRead>(
    input: &mut RdbInput<R>,
    encoding: u64,
    sink: PartSink<'_>,
) -> io::Result<ValueOutcome> {
    let skip = |input: &mut RdbInput<R>, what: String| {
        skip_module_fields(input).map(|()| ValueOutcome::Unsupported(what))
    };
    if encoding != ENCODING {
        return skip(input, format!("module type MBbloom-- in encoding {encoding}"));
    }
    let (_count, layer_count) = (read_integer(input)?, read_integer(input)?);
    let (options, expansion) = (read_integer(input)?, read_integer(input)?);
    if options & WIDE_HASHES == 0 {
        return skip(input, "a Bloom filter with 32-bit hashes".into());
    } else if layer_count > LAYERS_MAX as u64 {
        return skip(input, format!("a Bloom filter with more than {LAYERS_MAX} layers"));
    }
    let layers = (0..layer_count).map(|_| read_layer(input)).collect::<io::Result<_>>()?;
    expect_field(input, END)?;
    let growth = u32::try_from(expansion).map(|expansion| Growth {
        is_scaling: options & NONSCALING == 0 && expansion > 0,
        expansion,
    });
    match growth.ok().and_then(|growth| BloomFilter::new(growth, layers)) {
        Some(filter) => sink(ValuePart::String(filter.encode())).map(|()| ValueOutcome::Read),
        None => Ok(ValueOutcome::Unsupported("a Bloom filter with invalid parameters".into())),
    }
}

pub(super) fn write(out: &mut Vec<u8>, filter: &BloomFilter<'_>) {
    let put_integers = |out: &mut Vec<u8>, integers: &[u64]| {
        integers.iter().flat_map(|&it| [INTEGER_FIELD, it]).for_each(|it| put_length(out, it));
    };
    let put_double = |out: &mut Vec<u8>, double: f64| {
        put_length(out, DOUBLE_FIELD);
        out.extend(double.to_le_bytes());
    };
    let (growth, layers) = (filter.growth(), filter.layers());
    let options = EXACT_SIZES | WIDE_HASHES | if growth.is_scaling { 0 } else { NONSCALING };
    put_length(out, MODULE_ID + ENCODING);
    put_integers(out, &[filter.count(), layers.len() as u64, options, growth.expansion.into()]);
    for Layer { shape, count, bits } in layers {
        put_integers(out, &[shape.capacity]);
        put_double(out, shape.error_rate);
        put_integers(out, &[shape.hashes.into()]);
        put_double(out, shape.bits_per_item);
        put_integers(out, &[shape.bit_count, 0]);
        put_length(out, STRING_FIELD);
        put_string(out, bits);
        put_integers(out, &[*count]);
    }
    put_length(out, END);
}
