//! Tests of the geo commands: the encoding, the cells that a search reads, and key positions.
//! Replies are checked against Redis by the transcripts in `tests/scenarios/geo`.

use proptest::prelude::*;

use crate::table;
use crate::tests::model::{Model, run, split_args};

use super::area::{AreaShape, SearchArea, distance_m};
use super::geohash::{GridCell, PRECISION_MAX, Position};

fn position(longitude: f64, latitude: f64) -> Position {
    Position::new(longitude, latitude).expect("on the map")
}

fn is_covered(area: &SearchArea, score: f64) -> bool {
    area.covering_cells().iter().any(|cell| cell.score_range().contains(&score))
}

#[test]
fn scores_equal_those_of_redis() {
    for (longitude, latitude, score) in [
        (13.361389, 38.115556, 3_479_099_956_230_698_u64),
        (0.0, 0.0, 3_377_699_720_527_872),
        (-180.0, -85.05112878, 0),
        (180.0, 85.05112878, 13_510_798_882_111_488),
    ] {
        assert_eq!(position(longitude, latitude).to_score(), score as f64, "{longitude}");
    }
}

#[test]
fn score_that_is_no_geohash_decodes_to_a_position_on_the_map() {
    for score in [-1.0, 0.5, 2f64.powi(53), 2f64.powi(64), f64::INFINITY, f64::NEG_INFINITY] {
        let Position { longitude, latitude } = Position::from_score(score);
        assert!(Position::new(longitude, latitude).is_some(), "{score}");
    }
}

#[test]
fn antipodes_are_half_a_circumference_apart() {
    for tenths in 0..850 {
        let latitude = f64::from(tenths) / 10.0;
        let distance = distance_m(position(-90.0, latitude), position(90.0, -latitude));
        assert!((distance - 20_020_734.0).abs() < 1.0, "{latitude}: {distance}");
    }
}

#[test]
fn search_reads_cells_of_about_the_size_of_its_area() {
    let center = position(13.4, 52.5);
    for radius_m in [1.0, 100.0, 5_000.0, 300_000.0] {
        let area = SearchArea { center, shape: AreaShape::Circle { radius_m } };
        for cell in area.covering_cells() {
            let corner = position(cell.longitudes().start, cell.latitudes().start);
            assert!(distance_m(center, corner) < 20.0 * radius_m, "{radius_m}: {cell:?}");
        }
    }
}

#[test]
fn search_crosses_the_antimeridian() {
    let mut model = Model::new();
    run(&mut model, "GEOADD k 179.999 10 east -179.999 10 west 179 10 far");
    for (center, expected) in [("east", ["east", "west"]), ("west", ["west", "east"])] {
        let reply = run(&mut model, &format!("GEOSEARCH k FROMMEMBER {center} BYRADIUS 1 km ASC"));
        assert_eq!(reply, format!("*2\r\n$4\r\n{}\r\n$4\r\n{}\r\n", expected[0], expected[1]));
    }
}

/// Routing, locking and the choice of the database rely on the key positions, so they must name
/// exactly the key that the handler writes.
#[test]
fn georadius_key_positions_name_the_written_key() {
    for (line, expected) in [
        ("GEORADIUS k 1 1 9 km", None),
        ("GEORADIUS k 1 1 9 km STORE a", Some("a")),
        ("GEORADIUS k 1 1 9 km COUNT 1 storedist a ASC", Some("a")),
        ("GEORADIUS k 1 1 9 km STORE a STOREDIST b", Some("b")),
        ("GEORADIUS k 1 1 9 km STOREDIST a STORE b", Some("b")),
        ("GEORADIUS k 1 1 9 km STORE store ASC", Some("store")),
        ("GEORADIUSBYMEMBER k store 9 km", None),
        ("GEORADIUSBYMEMBER k store 9 km STORE a", Some("a")),
    ] {
        let request = split_args(line);
        let args: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let positions = table::resolve(&args).expect("a command").key_positions(&args);
        let keys: Vec<&[u8]> = positions.expect("keys").map(|index| args[index]).collect();
        let named: Vec<&[u8]> = ["k"].into_iter().chain(expected).map(str::as_bytes).collect();
        assert_eq!(keys, named, "{line}");

        let mut model = Model::new();
        run(&mut model, "GEOADD k 1 1 store");
        run(&mut model, line);
        for key in ["a", "b", "store"] {
            let exists = run(&mut model, &format!("EXISTS {key}")) == ":1\r\n";
            assert_eq!(exists, expected == Some(key), "{line}: {key}");
        }
    }
}

fn any_position() -> impl Strategy<Value = Position> {
    (-180.0..180.0, -85.0..85.0).prop_map(|(longitude, latitude)| position(longitude, latitude))
}

fn any_arg() -> impl Strategy<Value = &'static str> {
    const WORDS: &str = "k k m 0 1 -1 85.05112878 180 1e308 inf km NX CH COUNT ANY DESC WITHHASH \
                         STORE STOREDIST FROMMEMBER FROMLONLAT BYRADIUS BYBOX";
    prop::sample::select(WORDS.split(' ').collect::<Vec<_>>())
}

proptest! {
    /// The assertions are in `model::invoke`: no panic, exactly one reply, and no mutation with an
    /// error.
    #[test]
    fn arbitrary_arguments_get_exactly_one_reply(
        start in prop::sample::select(vec![
            "GEOADD k",
            "GEODIST k",
            "GEOSEARCH k",
            "GEOSEARCH k FROMMEMBER m BYBOX inf 0 m",
            "GEOSEARCHSTORE k k FROMLONLAT 180 -85 BYRADIUS 1e308 km",
            "GEORADIUS k",
            "GEORADIUSBYMEMBER k m 1 km",
            "GEORADIUSBYMEMBER_RO k",
        ]),
        words in prop::collection::vec(any_arg(), 0..6),
    ) {
        let mut model = Model::new();
        run(&mut model, "ZADD k inf m -1 negative 1e15 plain");
        run(&mut model, &[&[start], &words[..]].concat().join(" "));
    }

    #[test]
    fn decoded_position_is_close_and_has_the_same_score(point in any_position()) {
        let decoded = Position::from_score(point.to_score());
        prop_assert!(distance_m(point, decoded) < 0.34);
        prop_assert_eq!(decoded.to_score(), point.to_score());
    }

    #[test]
    fn cell_of_any_precision_contains_the_score(
        point in any_position(),
        precision in 1..=PRECISION_MAX,
    ) {
        let cell = GridCell::containing(point, precision);
        prop_assert!(cell.score_range().contains(&point.to_score()));
        prop_assert!(!cell.neighbor(1, 0).score_range().contains(&point.to_score()));
    }

    #[test]
    fn covering_cells_contain_every_point_of_the_area(
        center in any_position(),
        size_exponent in 0.0..5.5,
        aspect in prop::option::of(0.2..5.0),
    ) {
        let size_m = 10f64.powf(size_exponent);
        let shape = match aspect {
            Some(aspect) => AreaShape::Box { width_m: size_m * aspect, height_m: size_m },
            None => AreaShape::Circle { radius_m: size_m },
        };
        let area = SearchArea { center, shape };
        let step = size_m / 111_000.0 / 8.0;
        for (east, north) in (-24..=24).flat_map(|east| (-9..=9).map(move |north| (east, north))) {
            let shift = f64::from(east) * step / center.latitude.to_radians().cos();
            let longitude = (center.longitude + shift + 180.0).rem_euclid(360.0) - 180.0;
            let point = Position::new(longitude, center.latitude + f64::from(north) * step);
            let Some(score) = point.map(Position::to_score) else { continue };
            let is_inside = area.distance_if_inside_m(Position::from_score(score)).is_some();
            prop_assert!(!is_inside || is_covered(&area, score), "{point:?}");
        }
    }
}
