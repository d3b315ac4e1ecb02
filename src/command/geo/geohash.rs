//! Geohashes: the encoding of a position as a sorted set score, and as text.
//!
//! The map is a grid of 2^26 columns and rows. A score interleaves the bits of a cell's column and
//! row (a Z-order curve), so the members in any cell of a coarser grid form one range of scores.
//!
//! ```text
//! bit   51    50    49    48         1    0
//!     ┌─────┬─────┬─────┬─────┬───┬────┬────┐
//!     │col25│row25│col24│row24│ … │col0│row0│      52 bits: exact in a double
//!     └─────┴─────┴─────┴─────┴───┴────┴────┘
//! ```
//!
//! Clients see the scores and store them elsewhere, so they equal Redis's bit for bit. That
//! includes the east and north edges of the map, which are in column or row 2^26, outside the grid.

use std::ops::Range;

/// Bits per coordinate in a score.
pub(super) const PRECISION_MAX: u32 = 26;

/// One coordinate, which runs from `-limit` to `limit` degrees.
#[derive(Clone, Copy)]
struct Axis {
    limit: f64,
}

const LONGITUDE: Axis = Axis { limit: 180.0 };

/// Scores cover the latitudes of the Web Mercator projection.
const LATITUDE: Axis = Axis { limit: 85.051_128_78 };

/// Text geohashes reach the poles.
const TEXT_LATITUDE: Axis = Axis { limit: 90.0 };

impl Axis {
    fn contains(self, degrees: f64) -> bool {
        degrees.abs() <= self.limit
    }

    /// The index of the interval that contains `degrees`, among 2^`precision` equal ones.
    fn index_of(self, degrees: f64, precision: u32) -> u32 {
        ((degrees + self.limit) / (2.0 * self.limit) * f64::from(1u32 << precision)) as u32
    }

    /// The interval with this index, in degrees.
    fn interval(self, index: u32, precision: u32) -> Range<f64> {
        let edge = |index| index / f64::from(1u32 << precision) * (2.0 * self.limit) - self.limit;
        edge(f64::from(index))..edge(f64::from(index) + 1.0)
    }

    fn midpoint(self, index: u32, precision: u32) -> f64 {
        let Range { start, end } = self.interval(index, precision);
        ((start + end) / 2.0).clamp(-self.limit, self.limit)
    }
}

/// A point on the map, in degrees.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Position {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Position {
    /// `None` if the point is outside the map.
    pub(super) fn new(longitude: f64, latitude: f64) -> Option<Position> {
        (LONGITUDE.contains(longitude) && LATITUDE.contains(latitude))
            .then_some(Position { longitude, latitude })
    }

    /// The centre of the cell that a score names. ZADD can store any score, so every score has a
    /// position.
    pub(super) fn from_score(score: f64) -> Position {
        let bits = score as u64;
        Position {
            longitude: LONGITUDE.midpoint(even_bits(bits >> 1), PRECISION_MAX),
            latitude: LATITUDE.midpoint(even_bits(bits), PRECISION_MAX),
        }
    }

    pub(super) fn to_score(self) -> f64 {
        GridCell::containing(self, PRECISION_MAX).score_range().start
    }

    /// The standard base-32 geohash. The bits fill ten characters; like Redis, this appends `0`.
    pub(super) fn to_text(self) -> [u8; 11] {
        const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = interleave(
            LONGITUDE.index_of(self.longitude, PRECISION_MAX),
            TEXT_LATITUDE.index_of(self.latitude, PRECISION_MAX),
        );
        let mut text = [b'0'; 11];
        for (index, character) in (1..).zip(&mut text[..10]) {
            *character = ALPHABET[(bits >> (2 * PRECISION_MAX - 5 * index)) as usize % 32];
        }
        text
    }
}

/// A cell of the grid with 2^`precision` columns and rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct GridCell {
    column: u32,
    row: u32,
    precision: u32,
}

impl GridCell {
    pub(super) fn containing(position: Position, precision: u32) -> GridCell {
        GridCell {
            column: LONGITUDE.index_of(position.longitude, precision),
            row: LATITUDE.index_of(position.latitude, precision),
            precision,
        }
    }

    /// The cell so many columns to the east and rows to the north. The grid wraps around.
    pub(super) fn neighbor(self, east: i32, north: i32) -> GridCell {
        let shift = |index: u32, by: i32| match by {
            0 => index,
            _ => index.wrapping_add_signed(by) % (1 << self.precision),
        };
        GridCell { column: shift(self.column, east), row: shift(self.row, north), ..self }
    }

    pub(super) fn longitudes(self) -> Range<f64> {
        LONGITUDE.interval(self.column, self.precision)
    }

    pub(super) fn latitudes(self) -> Range<f64> {
        LATITUDE.interval(self.row, self.precision)
    }

    /// The scores of the positions in this cell.
    pub(super) fn score_range(self) -> Range<f64> {
        let prefix = interleave(self.column, self.row);
        let free_bits = 2 * (PRECISION_MAX - self.precision);
        (prefix << free_bits) as f64..((prefix + 1) << free_bits) as f64
    }
}

/// `MASKS[n]` selects every other group of 2^n bits.
const MASKS: [u64; 6] = [
    0x5555_5555_5555_5555,
    0x3333_3333_3333_3333,
    0x0F0F_0F0F_0F0F_0F0F,
    0x00FF_00FF_00FF_00FF,
    0x0000_FFFF_0000_FFFF,
    0x0000_0000_FFFF_FFFF,
];

/// The Morton code with the column in its odd bits and the row in its even bits.
fn interleave(column: u32, row: u32) -> u64 {
    let spread = |index: u32| {
        (0..5).rev().fold(u64::from(index), |bits, n| (bits | bits << (1 << n)) & MASKS[n])
    };
    spread(column) << 1 | spread(row)
}

/// Packs bits 0, 2, 4 … of `bits`.
fn even_bits(bits: u64) -> u32 {
    (0..5).fold(bits & MASKS[0], |bits, n| (bits | bits >> (1 << n)) & MASKS[n + 1]) as u32
}
