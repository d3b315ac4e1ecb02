//! Adds items to a filter without copying it. The result is the bytes that change.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::filter::{
    BloomFilter, Growth, HEADER_SIZE, LAYER_COUNT_OFFSET, LAYER_HEADER_SIZE, LAYERS_MAX,
    encode_layer_header,
};
use crate::shape::{ItemHash, LayerShape};

/// Each byte at its own offset, so that a changed one needs no allocation.
static ALL_BYTES: [u8; 256] = {
    let (mut all, mut byte) = ([0; 256], 0);
    while byte < all.len() {
        all[byte] = byte as u8;
        byte += 1;
    }
    all
};

/// Why an item was not added.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AddError {
    /// The filter is full, and does not scale.
    Full,
    /// Another layer would make it too large.
    TooLarge,
}

/// Offsets, and the bytes to write there. Added bytes are zero unless they are among them.
pub type ChangedBytes = Vec<(usize, Cow<'static, [u8]>)>;

#[derive(Debug)]
struct EditedLayer {
    shape: LayerShape,
    count: u64,
    /// The offset of its bits.
    start: usize,
    is_changed: bool,
}

/// A filter, and the changes to its string.
#[derive(Debug)]
pub struct FilterEditor<'a> {
    string: &'a [u8],
    growth: Growth,
    layers: Vec<EditedLayer>,
    /// The bytes with new bits, by offset.
    changed: BTreeMap<usize, u8>,
    size: usize,
}

impl<'a> FilterEditor<'a> {
    /// `None` unless `string` is a valid filter.
    pub fn new(string: &'a [u8]) -> Option<FilterEditor<'a>> {
        let BloomFilter { growth, layers: stored } = BloomFilter::parse(string)?;
        let (layers, changed) = (Vec::with_capacity(stored.len()), BTreeMap::new());
        let mut editor = FilterEditor { string, growth, layers, changed, size: HEADER_SIZE };
        stored.iter().for_each(|layer| editor.push_layer(layer.shape, layer.count));
        Some(editor)
    }

    fn push_layer(&mut self, shape: LayerShape, count: u64) {
        let start = self.size + LAYER_HEADER_SIZE;
        self.layers.push(EditedLayer { shape, count, start, is_changed: false });
        self.size = start + shape.size;
    }

    fn stored_byte(&self, offset: usize) -> u8 {
        self.string.get(offset).copied().unwrap_or(0)
    }

    fn has_bit(&self, offset: usize, mask: u8) -> bool {
        self.stored_byte(offset) & mask != 0
            || self.changed.get(&offset).is_some_and(|byte| byte & mask != 0)
    }

    /// Returns whether the item is new. The string grows to `size_max` bytes at most.
    ///
    /// # Errors
    /// There is no room for a new item. Nothing was changed.
    pub fn add(&mut self, item: ItemHash, size_max: usize) -> Result<bool, AddError> {
        let has_item = |layer: &EditedLayer| {
            layer.shape.bits_of(item).all(|(at, mask)| self.has_bit(layer.start + at, mask))
        };
        if self.layers.iter().rev().any(has_item) {
            return Ok(false);
        }
        let last = &self.layers[self.layers.len() - 1];
        if last.count >= last.shape.capacity {
            self.push_layer(self.next_shape(&last.shape, size_max)?, 0);
        }
        let last = self.layers.last_mut().expect("a filter has a layer");
        (last.count, last.is_changed) = (last.count + 1, true);
        let start = last.start;
        for (at, mask) in last.shape.bits_of(item) {
            let stored = self.stored_byte(start + at);
            if stored & mask == 0 {
                *self.changed.entry(start + at).or_insert(stored) |= mask;
            }
        }
        Ok(true)
    }

    fn next_shape(&self, last: &LayerShape, size_max: usize) -> Result<LayerShape, AddError> {
        if !self.growth.is_scaling {
            return Err(AddError::Full);
        }
        let capacity = last.capacity.checked_mul(self.growth.expansion.into());
        capacity
            .and_then(|capacity| LayerShape::new(capacity, last.error_rate * 0.5))
            .filter(|shape| self.size + LAYER_HEADER_SIZE + shape.size <= size_max)
            .filter(|_| self.layers.len() < LAYERS_MAX)
            .ok_or(AddError::TooLarge)
    }

    /// The new length of the string, and its changes.
    pub fn finish(self) -> (usize, ChangedBytes) {
        let mut pieces = ChangedBytes::with_capacity(self.changed.len() + 1);
        if self.size > self.string.len() {
            let count = (self.layers.len() as u16).to_le_bytes();
            pieces.push((LAYER_COUNT_OFFSET, count.to_vec().into()));
        }
        for layer in self.layers.iter().filter(|layer| layer.is_changed) {
            let header = match layer.start > self.string.len() {
                true => encode_layer_header(&layer.shape, layer.count),
                false => layer.count.to_le_bytes().to_vec(),
            };
            pieces.push((layer.start - LAYER_HEADER_SIZE, header.into()));
        }
        let as_slice = |byte: u8| std::slice::from_ref(&ALL_BYTES[usize::from(byte)]).into();
        pieces.extend(self.changed.into_iter().map(|(offset, byte)| (offset, as_slice(byte))));
        (self.size, pieces)
    }
}
