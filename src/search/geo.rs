//! Points and circles on the earth.
//!
//! A point is a `u64` whose order lets a circle be covered by a few ranges, one or two for each
//! band of latitude (10 km high). Each coordinate has 32 bits, so it is exact to a centimetre.
//!
//! ```text
//! │ latitude, high 11 bits │ longitude, 32 bits │ latitude, low 21 bits │
//! ```

use std::ops::RangeInclusive;

use crate::number::parse_number;

/// The radius that Redis uses.
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;

/// The limit of the Web Mercator projection, as for GEOADD.
const LATITUDE_MAX: f64 = 85.051_128_78;

const LOW_BITS: u32 = 21;
const LOW_MASK: u32 = (1 << LOW_BITS) - 1;

/// A position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GeoPoint(pub(crate) u64);

/// The points within a distance of a centre.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GeoCircle {
    pub(crate) centre: GeoPoint,
    pub(crate) radius_m: f64,
}

/// Maps `-limit..=limit` to all of `u32`. Other angles saturate.
fn quantize(degrees: f64, limit: f64) -> u32 {
    ((degrees + limit) / (2.0 * limit) * f64::from(u32::MAX)).round() as u32
}

fn degrees(quantized: u32, limit: f64) -> f64 {
    f64::from(quantized) / f64::from(u32::MAX) * 2.0 * limit - limit
}

fn pack(longitude: u32, latitude: u32) -> u64 {
    u64::from(latitude >> LOW_BITS) << (32 + LOW_BITS)
        | u64::from(longitude) << LOW_BITS
        | u64::from(latitude & LOW_MASK)
}

impl GeoPoint {
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<GeoPoint> {
        (longitude.abs() <= 180.0 && latitude.abs() <= LATITUDE_MAX)
            .then(|| GeoPoint(pack(quantize(longitude, 180.0), quantize(latitude, 90.0))))
    }

    /// Parses a longitude and a latitude, with a comma or a space between them.
    pub(crate) fn parse(text: &[u8]) -> Option<GeoPoint> {
        let comma = text.iter().position(|&byte| byte == b',');
        let middle = comma.or_else(|| text.iter().position(|&byte| byte == b' '))?;
        let number = |text: &[u8]| parse_number(text.trim_ascii());
        GeoPoint::new(number(&text[..middle])?, number(&text[middle + 1..])?)
    }

    /// The longitude and the latitude.
    fn coordinates(self) -> (f64, f64) {
        let latitude = ((self.0 >> (32 + LOW_BITS)) as u32) << LOW_BITS | self.0 as u32 & LOW_MASK;
        (degrees((self.0 >> LOW_BITS) as u32, 180.0), degrees(latitude, 90.0))
    }

    /// The haversine formula.
    fn distance_m(self, other: GeoPoint) -> f64 {
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let ((x, y), (other_x, other_y)) = (self.coordinates(), other.coordinates());
        let narrowing = y.to_radians().cos() * other_y.to_radians().cos();
        let sum = haversine(y - other_y) + narrowing * haversine(x - other_x);
        2.0 * EARTH_RADIUS_M * sum.sqrt().min(1.0).asin()
    }
}

impl GeoCircle {
    pub(crate) fn contains(&self, point: GeoPoint) -> bool {
        self.centre.distance_m(point) <= self.radius_m
    }

    /// Ascending, disjoint ranges of points that cover the circle.
    pub(crate) fn ranges(&self) -> Vec<RangeInclusive<u64>> {
        let (longitude, latitude) = self.centre.coordinates();
        // The extra metre outweighs all rounding.
        let height = ((self.radius_m + 1.0) / EARTH_RADIUS_M).to_degrees();
        let has_pole = latitude.abs() + height >= 90.0;
        let sine = height.to_radians().sin() / latitude.to_radians().cos();
        let width = sine.min(1.0).asin().to_degrees();
        let spans = match (longitude - width, longitude + width) {
            _ if has_pole => vec![(-180.0, 180.0)],
            (west, east) if west < -180.0 => vec![(-180.0, east), (west + 360.0, 180.0)],
            (west, east) if east > 180.0 => vec![(-180.0, east - 360.0), (west, 180.0)],
            span => vec![span],
        };
        let band_of = |latitude| quantize(latitude, 90.0) >> LOW_BITS;
        let mut ranges = Vec::new();
        for band in band_of(latitude - height)..=band_of(latitude + height) {
            let (south, north) = (band << LOW_BITS, band << LOW_BITS | LOW_MASK);
            ranges.extend(spans.iter().map(|&(west, east)| {
                pack(quantize(west, 180.0), south)..=pack(quantize(east, 180.0), north)
            }));
        }
        ranges
    }
}
