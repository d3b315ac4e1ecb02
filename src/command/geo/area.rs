//! Distances on the globe, search areas, and the grid cells that cover an area.
//!
//! A search reads the cell of its centre and up to eight neighbours, in a grid whose cells are
//! about as large as the area. An unsorted reply lists members cell by cell, and COUNT ANY keeps the
//! first ones, so both the choice of the grid and the order of the cells follow Redis.

use std::ops::Range;

use smallvec::SmallVec;

use super::geohash::{GridCell, PRECISION_MAX, Position};

/// The radius of the sphere on which Redis measures.
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;

/// Half the width of the Mercator map.
const HALF_MAP_WIDTH_M: f64 = 20_037_726.37;

/// The great-circle distance, by the haversine formula.
pub(super) fn distance_m(from: Position, to: Position) -> f64 {
    let half_sine = |from: f64, to: f64| ((to.to_radians() - from.to_radians()) / 2.0).sin();
    let across = half_sine(from.longitude, to.longitude);
    if across == 0.0 {
        return meridian_distance_m(from, to);
    }
    let along = half_sine(from.latitude, to.latitude);
    let cosines = from.latitude.to_radians().cos() * to.latitude.to_radians().cos();
    // Rounding can take the haversine of antipodes above 1.
    let haversine = (along * along + cosines * across * across).min(1.0);
    2.0 * EARTH_RADIUS_M * haversine.sqrt().asin()
}

/// The north-south distance.
fn meridian_distance_m(from: Position, to: Position) -> f64 {
    EARTH_RADIUS_M * (to.latitude.to_radians() - from.latitude.to_radians()).abs()
}

/// The shape of a search area. Sizes are not negative, and may be infinite.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum AreaShape {
    Circle { radius_m: f64 },
    Box { width_m: f64, height_m: f64 },
}

/// A shape around a centre.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchArea {
    pub(super) center: Position,
    pub(super) shape: AreaShape,
}

/// The steps east and north to the cells of a search, in the order in which they are read.
const NEIGHBORHOOD: [(i32, i32); 9] =
    [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];

impl SearchArea {
    /// The distance of `point` from the centre, or `None` if it is outside the area.
    pub(super) fn distance_if_inside_m(&self, point: Position) -> Option<f64> {
        match self.shape {
            AreaShape::Circle { radius_m } => {
                Some(distance_m(self.center, point)).filter(|&distance| distance <= radius_m)
            }
            AreaShape::Box { width_m, height_m } => {
                // The width is measured at the point's latitude.
                let abreast = Position { latitude: point.latitude, ..self.center };
                let is_inside = meridian_distance_m(point, self.center) <= height_m / 2.0
                    && distance_m(point, abreast) <= width_m / 2.0;
                is_inside.then(|| distance_m(self.center, point))
            }
        }
    }

    /// The distinct cells that a search must read.
    pub(super) fn covering_cells(&self) -> SmallVec<GridCell, 9> {
        let (longitudes, latitudes) = self.bounding_box();
        let mut precision = self.estimate_precision();
        let mut home = GridCell::containing(self.center, precision);
        let is_too_fine = home.neighbor(0, 1).latitudes().end < latitudes.end
            || home.neighbor(0, -1).latitudes().start > latitudes.start
            || home.neighbor(1, 0).longitudes().end < longitudes.end
            || home.neighbor(-1, 0).longitudes().start > longitudes.start;
        if is_too_fine && precision > 1 {
            precision -= 1;
            home = GridCell::containing(self.center, precision);
        }
        // In the coarsest grid, the neighbours on opposite sides are the same cell.
        let ends_within = |step: i32, cell: Range<f64>, area: &Range<f64>| match step {
            1 => precision > 1 && cell.end > area.end,
            -1 => precision > 1 && cell.start < area.start,
            _ => false,
        };
        let mut cells = SmallVec::new();
        for (east, north) in NEIGHBORHOOD {
            let is_out_of_reach = ends_within(east, home.longitudes(), &longitudes)
                || ends_within(north, home.latitudes(), &latitudes);
            let cell = home.neighbor(east, north);
            if !is_out_of_reach && !cells.contains(&cell) {
                cells.push(cell);
            }
        }
        cells
    }

    /// The longitudes and latitudes that the area spans, not wrapped at the edges of the map.
    fn bounding_box(&self) -> (Range<f64>, Range<f64>) {
        let (half_width_m, half_height_m) = match self.shape {
            AreaShape::Circle { radius_m } => (radius_m, radius_m),
            AreaShape::Box { width_m, height_m } => (width_m / 2.0, height_m / 2.0),
        };
        let Position { longitude, latitude } = self.center;
        let half_height = (half_height_m / EARTH_RADIUS_M).to_degrees();
        // A width takes the most degrees on the side that faces the pole.
        let poleward = (latitude.abs() + half_height).to_radians();
        let half_width = (half_width_m / EARTH_RADIUS_M / poleward.cos()).to_degrees();
        (
            longitude - half_width..longitude + half_width,
            latitude - half_height..latitude + half_height,
        )
    }

    /// The precision of a grid whose cells are somewhat larger than the area's radius.
    fn estimate_precision(&self) -> u32 {
        let radius_m = match self.shape {
            AreaShape::Circle { radius_m } => radius_m,
            AreaShape::Box { width_m, height_m } => width_m.hypot(height_m) / 2.0,
        };
        // Cells get narrower towards the poles.
        let margin = match self.center.latitude.abs() {
            ..=66.0 => 1,
            ..=80.0 => 2,
            _ => 3,
        };
        let is_fine_enough = |precision: &u32| {
            radius_m * f64::from(1u32 << (precision + margin)) >= HALF_MAP_WIDTH_M
        };
        (1..PRECISION_MAX).find(is_fine_enough).unwrap_or(PRECISION_MAX)
    }
}
