//! The string that stands for a key when it is copied. The siblings of a HyperLogLog or a Bloom
//! filter have a union, and of other siblings only the visible one counts.

use std::borrow::Cow;

use kvorum_base::time::UnixMs;
use kvorum_bloom::filter::BloomFilter;
use kvorum_value::view::{KeyReader, KeyView};

use super::bloom::merged_filter;
use super::hyperloglog::merged_sketch;
use super::hyperloglog_sketch::HllSketch;
use crate::spec::error::CommandError;

/// That string for `view`, which is the value of `key`.
pub(crate) fn merged_string<'v, 'a>(
    views: &dyn KeyReader,
    key: &[u8],
    now: UnixMs,
    view: &'v KeyView<'_>,
) -> Result<Cow<'v, [u8]>, CommandError<'a>> {
    let string = view.string()?;
    let union = if HllSketch::parse(&string).is_ok() {
        merged_sketch(views, key, now)
    } else if BloomFilter::parse(&string).is_some() {
        merged_filter(views, key, now)?
    } else {
        None
    };
    Ok(union.map_or(string, Cow::Owned))
}
