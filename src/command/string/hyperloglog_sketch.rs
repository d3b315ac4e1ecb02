//! Redis's HyperLogLog representation and the cardinality estimate (Flajolet et al., 2007, with the
//! estimator of Ertl, 2017).
//!
//! ```text
//! ┌──────┬─────────────┬───────┬─────────────────────────────────────┬───────────┐
//! │ HYLL │ encoding u8 │ 3 × 0 │ cached estimate u64, top bit: stale │ registers │
//! └──────┴─────────────┴───────┴─────────────────────────────────────┴───────────┘
//! encoding 0, dense    16,384 registers of 6 bits, the lowest bits of a byte first
//! encoding 1, sparse   00nnnnnn            n + 1 registers are 0
//!                      01nnnnnn nnnnnnnn   the same
//!                      1vvvvvnn            n + 1 registers are v + 1
//! ```
//!
//! An element's hash selects a register, and the run of zeros in the rest of the hash gives a lower
//! bound for that register. Registers only increase, so the register-wise maximum of two sketches
//! is the sketch of the union.

use std::borrow::Cow;
use std::cmp::Reverse;

use smallvec::SmallVec;

use crate::spec::error::CommandError;
use kvorum_base::cpu_features::with_wide_vectors;
use kvorum_base::unlikely;
use kvorum_value::string_patch::StringEdit;

/// Number of registers, which gives a standard error of 0.81 %.
const REGISTERS: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 14;

/// Bits of a hash in which zeros are counted.
const RANK_BITS: u32 = 64 - INDEX_BITS;

/// The highest value of a register.
const RANK_MAX: u32 = RANK_BITS + 1;

/// Six bits can hold values that no hash produces. As in Redis, such registers are ignored.
const RANKS: usize = 64;

const HEADER_SIZE: usize = 16;
const DENSE_SIZE: usize = HEADER_SIZE + REGISTERS * 6 / 8;

/// Size limit of the sparse encoding: Redis's `hll-sparse-max-bytes`.
const SPARSE_SIZE_MAX: usize = HEADER_SIZE + 3_000;

/// Highest register value that the sparse encoding can hold.
const SPARSE_RANK_MAX: u8 = 32;

/// Flag in the last header byte: the cached estimate is stale.
const STALE: u8 = 0x80;

/// Why a string is not a usable sketch. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SketchError {
    /// The header or the size is not that of a HyperLogLog.
    NotASketch,
    /// The header is valid, but the registers do not decode.
    Corrupted,
}

impl SketchError {
    /// The error line, without the leading `-`.
    pub const fn text(self) -> &'static str {
        match self {
            SketchError::NotASketch => "WRONGTYPE Key is not a valid HyperLogLog string value.",
            SketchError::Corrupted => "INVALIDOBJ Corrupted HLL object detected",
        }
    }
}

impl From<SketchError> for CommandError<'_> {
    fn from(error: SketchError) -> Self {
        CommandError::Custom(error.text())
    }
}

/// The effect of adding an element: a register and its minimum value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RegisterUpdate {
    index: usize,
    rank: u8,
}

impl RegisterUpdate {
    /// Computes the update for `element`.
    pub fn of(element: &[u8]) -> RegisterUpdate {
        let hash = hash(element);
        // A sentinel bit bounds the run of zeros.
        let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() + 1;
        RegisterUpdate { index: hash as usize % REGISTERS, rank: rank as u8 }
    }
}

/// The hash of an element, with Redis's seed.
fn hash(bytes: &[u8]) -> u64 {
    kvorum_bloom::murmur::murmur_hash(bytes, 0xadc8_3b19)
}

/// The encoding of the registers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SketchEncoding {
    /// Six bits per register.
    Dense,
    /// Run-length encoded.
    Sparse,
}

/// A string that has been validated as a HyperLogLog sketch.
#[derive(Clone, Copy, Debug)]
pub struct HllSketch<'a> {
    encoding: SketchEncoding,
    bytes: &'a [u8],
}

impl<'a> HllSketch<'a> {
    /// Validates a string as a sketch.
    pub fn parse(bytes: &'a [u8]) -> Result<HllSketch<'a>, SketchError> {
        let encoding = match bytes {
            [b'H', b'Y', b'L', b'L', 0, ..] if bytes.len() == DENSE_SIZE => SketchEncoding::Dense,
            [b'H', b'Y', b'L', b'L', 1, ..] if bytes.len() >= HEADER_SIZE => SketchEncoding::Sparse,
            _ => return Err(SketchError::NotASketch),
        };
        let sketch = HllSketch { encoding, bytes };
        let count: Option<usize> = match encoding {
            SketchEncoding::Dense => Some(REGISTERS),
            SketchEncoding::Sparse => {
                let (offset, count) = sketch.skip_runs(usize::MAX).1;
                (offset == bytes.len()).then_some(count)
            }
        };
        if count == Some(REGISTERS) { Ok(sketch) } else { Err(SketchError::Corrupted) }
    }

    /// A string that [`HllSketch::parse`] has accepted.
    pub(crate) fn of_valid(bytes: &'a [u8]) -> HllSketch<'a> {
        let encoding = if bytes[4] == 0 { SketchEncoding::Dense } else { SketchEncoding::Sparse };
        HllSketch { encoding, bytes }
    }

    /// Estimates the number of distinct elements added.
    pub fn estimate(&self) -> u64 {
        self.cached_estimate().unwrap_or_else(|| match self.encoding {
            SketchEncoding::Dense => estimate_from_counts(&count_ranks(self.dense_registers())),
            SketchEncoding::Sparse => {
                let (mut counts, runs) = ([0; RANKS], self.runs().flatten());
                runs.for_each(|run| counts[usize::from(run.rank)] += run.count as u32);
                estimate_from_counts(&counts)
            }
        })
    }

    /// The encoding of the registers.
    pub(crate) const fn encoding(&self) -> SketchEncoding {
        self.encoding
    }

    /// The estimate cached in the header, unless it is stale.
    pub(crate) fn cached_estimate(&self) -> Option<u64> {
        let cached = u64::from_le_bytes(self.bytes[8..16].try_into().expect("eight bytes"));
        (cached >> 63 == 0).then_some(cached)
    }

    /// The runs of a sparse sketch. A truncated run yields `None`.
    fn runs(&self) -> SparseRuns<'a> {
        SparseRuns(&self.bytes[HEADER_SIZE..])
    }

    /// Skips the runs of a sparse sketch that end at or before register `index`. Returns the byte
    /// offset and first register of the last run skipped, and of the next one.
    #[inline(never)] // Common requests skip it.
    fn skip_runs(&self, index: usize) -> ((usize, usize), (usize, usize)) {
        let (mut last, (mut offset, mut at)) = ((HEADER_SIZE, 0), (HEADER_SIZE, 0));
        while let Some(&first) = self.bytes.get(offset) {
            // Without branches, which the mix of opcodes would make unpredictable.
            let is_long = first >> 6 == 1;
            let second = self.bytes.get(offset + 1).copied().unwrap_or_default();
            let short = usize::from(first & if first & 0x80 != 0 { 3 } else { 0x3F });
            let count = 1 + if is_long { short << 8 | usize::from(second) } else { short };
            if at + count > index {
                break;
            }
            (last, offset, at) = ((offset, at), offset + 1 + usize::from(is_long), at + count);
        }
        (last, (offset, at))
    }

    /// The registers of a dense sketch, in order and as the eight bytes of a word.
    fn dense_registers(&self) -> impl Iterator<Item = u64> + use<'a> {
        self.bytes[HEADER_SIZE..].as_chunks::<6>().0.iter().map(|&[a, b, c, d, e, f]| {
            // Spread groups of 24, then 12, then 6 bits.
            let (low, high) = (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([c, d, e, f]));
            let word = u64::from(low & 0x00FF_FFFF) | u64::from(high >> 8) << 32;
            let word = word & 0x0000_0FFF_0000_0FFF | (word & 0x00FF_F000_00FF_F000) << 4;
            word & 0x003F_003F_003F_003F | (word & 0x0FC0_0FC0_0FC0_0FC0) << 2
        })
    }

    /// The encoded sketch after applying `updates`, or `None` if no register increases.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn with_updates(
        &self,
        updates: impl Iterator<Item = RegisterUpdate>,
    ) -> Option<Vec<u8>> {
        match self.encoding {
            SketchEncoding::Dense => Some(self.dense_edit(updates)?.applied_to(self.bytes)),
            SketchEncoding::Sparse => self.sparse_with_updates(updates.collect()),
        }
    }

    /// The edit that applies `updates` to a dense sketch, or `None` if no register increases.
    pub(crate) fn dense_edit(
        &self,
        updates: impl Iterator<Item = RegisterUpdate>,
    ) -> Option<StringEdit<'static>> {
        let mut raising = SmallVec::<RegisterUpdate, 4>::new();
        updates
            .filter(|one| dense_rank(self.bytes, one.index) < one.rank)
            .for_each(|one| raising.push(one));
        raising.first()?;
        // Of several updates to one register, the last is the highest.
        if unlikely!(raising.len() > 1) {
            raising.sort_unstable_by_key(|update| (update.index, update.rank));
        }
        let mut pieces: Vec<(usize, Cow<'_, [u8]>)> = Vec::with_capacity(raising.len() + 1);
        if unlikely!(self.cached_estimate().is_some()) {
            pieces.push((HEADER_SIZE - 1, vec![self.bytes[HEADER_SIZE - 1] | STALE].into()));
        }
        for update in &raising {
            // Neighbouring registers share a byte, and so a piece.
            let (at, shift) = dense_position(update.index);
            let joined = pieces.pop_if(|(start, bytes)| *start + bytes.len() > at);
            let (start, mut bytes) =
                joined.map_or((at, Vec::new()), |(at, old)| (at, old.into_owned()));
            bytes.extend_from_slice(&self.bytes[start + bytes.len()..DENSE_SIZE.min(at + 2)]);
            set_dense(&mut bytes, (at - start, shift), update.rank);
            pieces.push((start, bytes.into()));
        }
        Some(StringEdit { len: DENSE_SIZE, pieces })
    }

    /// Applies updates to a sparse sketch. The runs before the first update and after the last one
    /// are copied.
    fn sparse_with_updates(&self, mut updates: SmallVec<RegisterUpdate, 4>) -> Option<Vec<u8>> {
        // Of several updates to one register, the first is the highest.
        updates.sort_unstable_by_key(|update| (update.index, Reverse(update.rank)));
        updates.dedup_by_key(|update| update.index);
        // The preceding run is encoded again, because the update may continue it.
        let (offset, mut at) = self.skip_runs(updates.first()?.index).0;
        let mut encoder = SparseEncoder::new(self.bytes.len() + 5 * updates.len());
        encoder.out.extend_from_slice(&self.bytes[HEADER_SIZE..offset]);
        let (mut runs, mut left) = (SparseRuns(&self.bytes[offset..]), &updates[..]);
        let mut is_raised = false;
        while let (rest, Some(Some(SparseRun { rank, count }))) = (runs.0, runs.next()) {
            if left.is_empty() && rank != encoder.open.rank {
                encoder.close_run();
                encoder.out.extend_from_slice(rest);
                break;
            }
            let end = at + count;
            while let [update, rest @ ..] = left
                && update.index < end
            {
                if update.rank > rank {
                    encoder.push(rank, update.index - at);
                    encoder.push(update.rank, 1);
                    (at, is_raised) = (update.index + 1, true);
                }
                left = rest;
            }
            if left.is_empty() && !is_raised {
                return None;
            }
            encoder.push(rank, end - at);
            at = end;
        }
        encoder.finish().or_else(|| {
            let mut registers = HllRegisters::new();
            registers.merge(self);
            updates.iter().for_each(|&update| _ = registers.update(update));
            Some(registers.encode_dense())
        })
    }
}

/// Writes the shortest sparse encoding of a sequence of runs.
struct SparseEncoder {
    out: Vec<u8>,
    /// The last run, which the next may continue.
    open: SparseRun,
    has_rank_too_high: bool,
}

impl SparseEncoder {
    fn new(size: usize) -> SparseEncoder {
        let mut out = Vec::with_capacity(size);
        out.extend_from_slice(&header(1));
        SparseEncoder { out, open: SparseRun { rank: 0, count: 0 }, has_rank_too_high: false }
    }

    #[inline]
    fn push(&mut self, rank: u8, count: usize) {
        if count > 0 && rank != self.open.rank {
            self.close_run();
            self.open.rank = rank;
        }
        self.open.count += count;
    }

    #[inline]
    fn close_run(&mut self) {
        let (rank, mut count) = (self.open.rank, std::mem::take(&mut self.open.count));
        match rank {
            0 if count == 0 => {}
            0 if count <= 64 => self.out.push(count as u8 - 1),
            0 => self.out.extend_from_slice(&(0x4000 | (count - 1) as u16).to_be_bytes()),
            1..=SPARSE_RANK_MAX => {
                while count > 0 {
                    let part = count.min(4);
                    self.out.push(0x80 | (rank - 1) << 2 | (part - 1) as u8);
                    count -= part;
                }
            }
            _ => self.has_rank_too_high = true,
        }
    }

    /// The sketch, or `None` if it must be dense.
    fn finish(mut self) -> Option<Vec<u8>> {
        self.close_run();
        (!self.has_rank_too_high && self.out.len() <= SPARSE_SIZE_MAX).then_some(self.out)
    }
}

/// The byte and bit offset at which a dense register starts.
const fn dense_position(index: usize) -> (usize, usize) {
    (HEADER_SIZE + index * 6 / 8, index * 6 % 8)
}

fn dense_rank(bytes: &[u8], index: usize) -> u8 {
    let (at, shift) = dense_position(index);
    let second = bytes.get(at + 1).copied().unwrap_or(0);
    (u16::from_le_bytes([bytes[at], second]) >> shift) as u8 & 0x3F
}

fn set_dense(bytes: &mut [u8], (at, shift): (usize, usize), rank: u8) {
    let (clear, set) = (!(0x3F << shift), u16::from(rank) << shift);
    let [low, high] = set.to_le_bytes();
    let [keep_low, keep_high] = u16::to_le_bytes(clear);
    bytes[at] = bytes[at] & keep_low | low;
    if let Some(second) = bytes.get_mut(at + 1) {
        *second = *second & keep_high | high;
    }
}

/// A run of equal registers.
#[derive(Clone, Copy)]
struct SparseRun {
    rank: u8,
    count: usize,
}

struct SparseRuns<'a>(&'a [u8]);

impl Iterator for SparseRuns<'_> {
    type Item = Option<SparseRun>;

    fn next(&mut self) -> Option<Option<SparseRun>> {
        let (&first, mut rest) = self.0.split_first()?;
        let run = if first & 0x80 != 0 {
            Some(SparseRun { rank: (first >> 2 & 0x1F) + 1, count: usize::from(first & 3) + 1 })
        } else if first & 0x40 == 0 {
            Some(SparseRun { rank: 0, count: usize::from(first) + 1 })
        } else {
            rest.split_off_first().map(|&second| {
                let count = u16::from_be_bytes([first & 0x3F, second]);
                SparseRun { rank: 0, count: usize::from(count) + 1 }
            })
        };
        self.0 = rest;
        Some(run)
    }
}

/// All registers, unpacked to one byte each.
#[derive(Clone, PartialEq, Eq)]
pub struct HllRegisters(Box<[u8]>);

impl std::fmt::Debug for HllRegisters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Registers(about {} elements)", self.estimate())
    }
}

impl Default for HllRegisters {
    fn default() -> HllRegisters {
        HllRegisters::new()
    }
}

impl HllRegisters {
    /// The registers of the empty set.
    pub fn new() -> HllRegisters {
        HllRegisters(vec![0; REGISTERS].into())
    }

    /// Takes the register-wise maximum with `sketch`.
    pub fn merge(&mut self, sketch: &HllSketch<'_>) {
        match sketch.encoding {
            SketchEncoding::Dense => with_wide_vectors(
                #[inline(always)]
                || {
                    let words = self.0.as_chunks_mut().0.iter_mut();
                    for (ours, theirs) in words.zip(sketch.dense_registers()) {
                        *ours = max_of_each_byte(u64::from_le_bytes(*ours), theirs).to_le_bytes();
                    }
                },
            ),
            SketchEncoding::Sparse => {
                let mut at = 0;
                for run in sketch.runs().flatten() {
                    if run.rank > 0 {
                        self.0[at..at + run.count].iter_mut().for_each(|register| {
                            *register = run.rank.max(*register);
                        });
                    }
                    at += run.count;
                }
            }
        }
    }

    /// Adds an element. Returns whether a register increased.
    pub fn update(&mut self, update: RegisterUpdate) -> bool {
        let register = &mut self.0[update.index];
        let raised = *register < update.rank;
        *register = update.rank.max(*register);
        raised
    }

    /// Estimates the number of distinct elements added.
    pub fn estimate(&self) -> u64 {
        // Most registers of a small set are zero.
        let blocks = self.0.as_chunks::<64>().0.iter().filter(|block| **block != [0; 64]);
        let words = blocks.flat_map(|block| block.as_chunks().0).copied();
        estimate_from_counts(&count_ranks(words.map(u64::from_le_bytes)))
    }

    /// Encodes the registers as a string: sparse if that is requested and they fit, otherwise
    /// dense.
    pub fn encode(&self, preferred: SketchEncoding) -> Vec<u8> {
        let sparse = if preferred == SketchEncoding::Sparse { self.encode_sparse() } else { None };
        sparse.unwrap_or_else(|| self.encode_dense())
    }

    fn encode_dense(&self) -> Vec<u8> {
        let mut out = header(0).to_vec();
        out.reserve_exact(DENSE_SIZE - HEADER_SIZE);
        for eight in self.0.as_chunks::<8>().0 {
            let packed = eight.iter().rev().fold(0, |packed, &rank| packed << 6 | u64::from(rank));
            out.extend_from_slice(&packed.to_le_bytes()[..6]);
        }
        out
    }

    fn encode_sparse(&self) -> Option<Vec<u8>> {
        let (mut encoder, mut rest) = (SparseEncoder::new(SPARSE_SIZE_MAX), &self.0[..]);
        while let Some(&rank) = rest.first() {
            let count = leading_run_len(rest);
            encoder.push(rank, count);
            rest = &rest[count..];
        }
        encoder.finish()
    }
}

/// The greater of each pair of bytes, which must be below 128.
#[inline]
const fn max_of_each_byte(one: u64, other: u64) -> u64 {
    const HIGH_BITS: u64 = 0x8080_8080_8080_8080;
    let is_one = ((one | HIGH_BITS) - other) & HIGH_BITS;
    other ^ (one ^ other) & (is_one - (is_one >> 7))
}

/// How many registers have each rank, if those that are left out are zero. Neighbours often have
/// the same, so they are counted apart: otherwise each increment would wait for the one before.
fn count_ranks(registers: impl Iterator<Item = u64>) -> [u32; RANKS] {
    let mut counts = [[0; RANKS]; 8];
    registers.for_each(|eight| {
        for (counts, rank) in counts.iter_mut().zip(eight.to_le_bytes()) {
            counts[usize::from(rank) % RANKS] += 1;
        }
    });
    let mut sums: [u32; RANKS] =
        std::array::from_fn(|rank| counts.iter().map(|counts| counts[rank]).sum());
    sums[0] = REGISTERS as u32 - sums[1..].iter().sum::<u32>();
    sums
}

/// The estimate for a sketch in which `counts[rank]` registers have each rank.
fn estimate_from_counts(counts: &[u32; RANKS]) -> u64 {
    let all = REGISTERS as f64;
    let highest = f64::from(counts[RANK_MAX as usize]);
    let mut sum = all * tau((all - highest) / all);
    for &count in counts[1..RANK_MAX as usize].iter().rev() {
        sum = (sum + f64::from(count)) * 0.5;
    }
    sum += all * sigma(f64::from(counts[0]) / all);
    const ALPHA: f64 = 0.721_347_520_444_481_7;
    (ALPHA * all * all / sum).round() as u64
}

/// The number of leading registers that equal the first.
fn leading_run_len(registers: &[u8]) -> usize {
    let words = registers.as_chunks::<8>().0;
    let same = words.iter().take_while(|word| **word == [registers[0]; 8]).count() * 8;
    let rest = registers[same..].iter().take_while(|rank| **rank == registers[0]);
    same + rest.count()
}

/// A header without a cached estimate.
fn header(encoding: u8) -> [u8; HEADER_SIZE] {
    let mut out = [0; HEADER_SIZE];
    out[..4].copy_from_slice(b"HYLL");
    out[4] = encoding;
    out[HEADER_SIZE - 1] = STALE;
    out
}

/// Ertl's correction for registers that are zero.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut power, mut sum) = (1.0, x);
    loop {
        x *= x;
        let before = sum;
        sum += x * power;
        power += power;
        if before == sum {
            return sum;
        }
    }
}

/// Ertl's correction for registers at their maximum.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut power, mut sum) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = sum;
        power *= 0.5;
        sum -= (1.0 - x).powi(2) * power;
        if before == sum {
            return sum / 3.0;
        }
    }
}
