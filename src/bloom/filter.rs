//! A filter, and the string that holds it. Numbers are little-endian.
//!
//! ```text
//!  filter  "KVBLOOM" │ version u8 = 1 │ layers u16 │ is scaling u8 │ expansion u32 │ layer …
//!  layer   count u64 │ capacity u64 │ error rate f64 │ bits per item f64 │ hashes u32
//!          │ bits in use u64 │ size u32 │ so many bytes, each from its lowest bit
//! ```
//!
//! So an add changes a few bytes, and growth appends.

use std::borrow::Cow;

use crate::shape::{ItemHash, LayerShape};

/// How every filter begins.
pub const MAGIC: &[u8; 7] = b"KVBLOOM";
const VERSION: u8 = 1;

pub(crate) const LAYER_COUNT_OFFSET: usize = 8;
pub(crate) const HEADER_SIZE: usize = 15;
pub(crate) const LAYER_HEADER_SIZE: usize = 48;

/// Growth ends at about 1,070, where the error rate becomes 0. A union may have more.
pub const LAYERS_MAX: usize = 8_192;

/// How a filter grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Growth {
    /// Whether it gets another layer when it is full.
    pub is_scaling: bool,
    /// The capacity of that layer, as a multiple of the last one's.
    pub expansion: u32,
}

/// What a new filter is made from.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct FilterOptions {
    /// The items that its first layer takes.
    pub capacity: u64,
    /// Its share of false positives.
    pub error_rate: f64,
    /// How it grows.
    pub growth: Growth,
}

impl Default for FilterOptions {
    fn default() -> FilterOptions {
        let growth = Growth { is_scaling: true, expansion: 2 };
        FilterOptions { capacity: 100, error_rate: 0.01, growth }
    }
}

impl FilterOptions {
    /// The halved error rates of all layers add up to the requested one.
    pub(crate) fn first_layer(&self) -> Option<LayerShape> {
        let share = if self.growth.is_scaling { 0.5 } else { 1.0 };
        LayerShape::new(self.capacity, self.error_rate * share)
    }

    /// The bytes of the new filter; `None` if no string could hold it.
    pub fn size(&self) -> Option<usize> {
        Some(HEADER_SIZE + LAYER_HEADER_SIZE + self.first_layer()?.size)
    }
}

/// A plain Bloom filter.
#[derive(Clone, PartialEq, Debug)]
pub struct Layer<'a> {
    /// Its size and hashes.
    pub shape: LayerShape,
    /// The items that were new to it.
    pub count: u64,
    /// As many bytes as the shape says.
    pub bits: Cow<'a, [u8]>,
}

/// A filter with at least one layer.
#[derive(Clone, PartialEq, Debug)]
pub struct BloomFilter<'a> {
    pub(crate) growth: Growth,
    pub(crate) layers: Vec<Layer<'a>>,
}

fn take<const SIZE: usize>(rest: &mut &[u8]) -> Option<[u8; SIZE]> {
    rest.split_off(..SIZE)?.try_into().ok()
}

impl<'a> BloomFilter<'a> {
    /// `None` unless the parts are valid.
    pub fn new(growth: Growth, layers: Vec<Layer<'a>>) -> Option<BloomFilter<'a>> {
        let is_valid = |it: &Layer<'_>| it.shape.is_valid() && it.bits.len() == it.shape.size;
        ((1..=LAYERS_MAX).contains(&layers.len())
            && layers.iter().all(is_valid)
            && (growth.expansion > 0 || !growth.is_scaling))
            .then_some(BloomFilter { growth, layers })
    }

    /// `None` unless all of `string` is a valid filter.
    pub fn parse(string: &'a [u8]) -> Option<BloomFilter<'a>> {
        let rest = &mut string.strip_prefix(MAGIC)?.strip_prefix(&[VERSION])?;
        let (count, [scaling @ (0 | 1)]) = (u16::from_le_bytes(take(rest)?), take(rest)?) else {
            return None;
        };
        let growth =
            Growth { is_scaling: scaling == 1, expansion: u32::from_le_bytes(take(rest)?) };
        let mut layers = Vec::new();
        for _ in 0..count {
            let count = u64::from_le_bytes(take(rest)?);
            let shape = LayerShape {
                capacity: u64::from_le_bytes(take(rest)?),
                error_rate: f64::from_le_bytes(take(rest)?),
                bits_per_item: f64::from_le_bytes(take(rest)?),
                hashes: u32::from_le_bytes(take(rest)?),
                bit_count: u64::from_le_bytes(take(rest)?),
                size: u32::from_le_bytes(take(rest)?) as usize,
            };
            layers.push(Layer { shape, count, bits: rest.split_off(..shape.size)?.into() });
        }
        BloomFilter::new(growth, layers).filter(|_| rest.is_empty())
    }

    /// The string of a filter without items; `None` if it would exceed `size_max`.
    pub fn empty_string(options: &FilterOptions, size_max: usize) -> Option<Vec<u8>> {
        let size = options.size().filter(|&size| size <= size_max)?;
        let mut head = encode_header(options.growth, 1);
        head.extend(encode_layer_header(&options.first_layer()?, 0));
        // The allocator need not touch zeroed pages.
        let mut string = vec![0; size];
        string[..head.len()].copy_from_slice(&head);
        Some(string)
    }

    /// Its string.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = encode_header(self.growth, self.layers.len());
        out.reserve_exact(self.size() - out.len());
        for layer in &self.layers {
            out.extend(encode_layer_header(&layer.shape, layer.count));
            out.extend_from_slice(&layer.bits);
        }
        out
    }

    /// The bytes of that.
    pub fn size(&self) -> usize {
        HEADER_SIZE + self.layers.iter().map(|it| LAYER_HEADER_SIZE + it.shape.size).sum::<usize>()
    }

    /// How it grows.
    pub fn growth(&self) -> Growth {
        self.growth
    }

    /// Its layers, the one that takes new items last.
    pub fn layers(&self) -> &[Layer<'a>] {
        &self.layers
    }

    /// The items that were new to it.
    pub fn count(&self) -> u64 {
        self.layers.iter().map(|layer| layer.count).fold(0, u64::saturating_add)
    }

    /// Whether `item` may have been added.
    pub fn contains(&self, item: ItemHash) -> bool {
        // The last layers are the largest.
        self.layers
            .iter()
            .rev()
            .any(|layer| layer.shape.bits_of(item).all(|(at, mask)| layer.bits[at] & mask != 0))
    }
}

fn encode_header(growth: Growth, layers: usize) -> Vec<u8> {
    let (layers, expansion) = ((layers as u16).to_le_bytes(), growth.expansion.to_le_bytes());
    [&MAGIC[..], &[VERSION], &layers, &[growth.is_scaling.into()], &expansion].concat()
}

pub(crate) fn encode_layer_header(shape: &LayerShape, count: u64) -> Vec<u8> {
    let fields: [&[u8]; 7] = [
        &count.to_le_bytes(),
        &shape.capacity.to_le_bytes(),
        &shape.error_rate.to_le_bytes(),
        &shape.bits_per_item.to_le_bytes(),
        &shape.hashes.to_le_bytes(),
        &shape.bit_count.to_le_bytes(),
        &(shape.size as u32).to_le_bytes(),
    ];
    fields.concat()
}
