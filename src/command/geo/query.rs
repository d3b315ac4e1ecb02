//! Argument parsing of the geo commands: positions, units and search queries.
//!
//! Checks run in Redis's order, because clients can see which error comes first. A member that
//! names the centre is looked up as soon as it is parsed.

use crate::spec::error::CommandError;
use crate::spec::parse::{is_keyword, parse_i64};
use crate::zset::score::{parse_double, parse_score};
use kvorum_value::collection_view::CollectionView;

use super::area::{AreaShape, SearchArea};
use super::geohash::Position;

const UNKNOWN_UNIT: &str = "ERR unsupported unit provided. please use M, KM, FT, MI";
const UNKNOWN_MEMBER: &str = "ERR could not decode requested zset member";
const RADIUS_STORE_WITH_DETAILS: &str =
    "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options";
const SEARCH_STORE_WITH_DETAILS: &str =
    "ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options";
const NO_CENTER: &str = "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for ";
const NO_SHAPE: &str = "ERR exactly one of BYRADIUS and BYBOX can be specified for ";

pub(super) fn parse_position<'a>(
    longitude: &[u8],
    latitude: &[u8],
) -> Result<Position, CommandError<'a>> {
    let (longitude, latitude) = (parse_score(longitude)?, parse_score(latitude)?);
    Position::new(longitude, latitude)
        .ok_or(CommandError::OffMap([longitude, latitude].map(f64::to_bits)))
}

/// Parses a unit of length, and returns its size.
pub(super) fn parse_unit_m<'a>(word: &[u8]) -> Result<f64, CommandError<'a>> {
    // The mile is Redis's, which is 4 mm short.
    const UNITS: [(&str, f64); 4] = [("M", 1.0), ("KM", 1000.0), ("FT", 0.3048), ("MI", 1609.34)];
    let unit = UNITS.iter().find(|(name, _)| is_keyword(word, name));
    unit.map(|&(_, size_m)| size_m).ok_or(CommandError::Custom(UNKNOWN_UNIT))
}

/// The syntax of a search command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchSyntax {
    /// GEORADIUS and related commands: the centre and the radius have fixed positions.
    Radius { by_member: bool, can_store: bool },
    /// GEOSEARCH: the centre and the shape are options.
    Search,
    /// GEOSEARCHSTORE: the same, after a destination key.
    SearchStore,
}

impl SearchSyntax {
    /// The position of the key that is searched.
    pub(super) fn source_index(self) -> usize {
        if self == SearchSyntax::SearchStore { 2 } else { 1 }
    }
}

/// An order by distance from the centre.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DistanceOrder {
    NearestFirst,
    FarthestFirst,
}

/// A parsed search.
#[derive(Default)]
pub(super) struct GeoQuery<'a> {
    /// `None` if it is a member of a key that does not exist.
    center: Option<Position>,
    shape: Option<AreaShape>,
    /// The size of the shape's unit, in which distances are reported.
    pub(super) unit_m: f64,
    pub(super) order: Option<DistanceOrder>,
    pub(super) count: Option<usize>,
    /// ANY: the first `count` matches will do, instead of the nearest.
    pub(super) takes_any: bool,
    pub(super) with_distance: bool,
    pub(super) with_score: bool,
    pub(super) with_position: bool,
    pub(super) destination: Option<&'a [u8]>,
    /// STOREDIST: the stored scores are distances instead of geohashes.
    pub(super) stores_distances: bool,
}

impl<'a> GeoQuery<'a> {
    /// Parses a whole request. `members` is `None` if the searched key does not exist.
    pub(super) fn parse(
        args: &[&'a [u8]],
        syntax: SearchSyntax,
        members: Option<&CollectionView<'_>>,
    ) -> Result<GeoQuery<'a>, CommandError<'a>> {
        let mut parser = GeoQueryParser {
            query: GeoQuery::default(),
            syntax,
            members,
            is_from_member: false,
            is_from_position: false,
        };
        let mut words = parser.parse_fixed(args)?;
        while let [word, rest @ ..] = words {
            words = &rest[parser.parse_option(word, rest)?..];
        }
        parser.finish(args[0])
    }

    /// The area to search; `None` only if the key does not exist.
    pub(super) fn area(&self) -> Option<SearchArea> {
        Some(SearchArea { center: self.center?, shape: self.shape? })
    }

    /// The number of values that the reply adds to each member's name.
    pub(super) fn detail_count(&self) -> usize {
        [self.with_distance, self.with_score, self.with_position].map(usize::from).iter().sum()
    }
}

/// A query under construction.
struct GeoQueryParser<'a, 'v> {
    query: GeoQuery<'a>,
    syntax: SearchSyntax,
    members: Option<&'v CollectionView<'v>>,
    is_from_member: bool,
    is_from_position: bool,
}

impl<'a> GeoQueryParser<'a, '_> {
    /// Parses the arguments that have fixed positions, and returns the options after them.
    fn parse_fixed<'c>(
        &mut self,
        args: &'c [&'a [u8]],
    ) -> Result<&'c [&'a [u8]], CommandError<'a>> {
        match self.syntax {
            SearchSyntax::Radius { by_member: false, .. } => {
                self.query.center = Some(parse_position(args[2], args[3])?);
                self.set_circle(args[4], args[5])?;
                Ok(&args[6..])
            }
            SearchSyntax::Radius { by_member: true, .. } => {
                // Redis does not validate the radius if the key is missing.
                if self.members.is_some() {
                    self.set_center_member(args[2])?;
                    self.set_circle(args[3], args[4])?;
                }
                Ok(&args[5..])
            }
            SearchSyntax::Search => Ok(&args[2..]),
            SearchSyntax::SearchStore => {
                self.query.destination = Some(args[1]);
                Ok(&args[3..])
            }
        }
    }

    /// Parses the option `word`, and returns how many of the arguments after it are its values. If
    /// an option is repeated, the last one wins.
    fn parse_option(&mut self, word: &[u8], rest: &[&'a [u8]]) -> Result<usize, CommandError<'a>> {
        let is = |keyword| is_keyword(word, keyword);
        let query = &mut self.query;
        match (self.syntax, rest) {
            _ if is("WITHDIST") => query.with_distance = true,
            _ if is("WITHHASH") => query.with_score = true,
            _ if is("WITHCOORD") => query.with_position = true,
            _ if is("ANY") => query.takes_any = true,
            _ if is("ASC") => query.order = Some(DistanceOrder::NearestFirst),
            _ if is("DESC") => query.order = Some(DistanceOrder::FarthestFirst),
            (_, [count, ..]) if is("COUNT") => {
                let count = usize::try_from(parse_i64(count)?).ok().filter(|&count| count > 0);
                query.count = Some(count.ok_or(CommandError::Custom("ERR COUNT must be > 0"))?);
                return Ok(1);
            }
            (SearchSyntax::Radius { can_store: true, .. }, [key, ..])
                if is("STORE") || is("STOREDIST") =>
            {
                (query.destination, query.stores_distances) = (Some(*key), is("STOREDIST"));
                return Ok(1);
            }
            (SearchSyntax::Radius { .. }, _) => return Err(CommandError::Syntax),
            (SearchSyntax::SearchStore, _) if is("STOREDIST") => query.stores_distances = true,
            _ => return self.parse_area_option(word, rest),
        }
        Ok(0)
    }

    /// Like [`Self::parse_option`], for the options that give the centre and the shape.
    fn parse_area_option(
        &mut self,
        word: &[u8],
        rest: &[&'a [u8]],
    ) -> Result<usize, CommandError<'a>> {
        let is = |keyword| is_keyword(word, keyword);
        let is_box = self.query.shape.map(|shape| matches!(shape, AreaShape::Box { .. }));
        match *rest {
            [name, ..] if is("FROMMEMBER") && !self.is_from_position => {
                self.is_from_member = true;
                self.set_center_member(name).map(|()| 1)
            }
            [longitude, latitude, ..] if is("FROMLONLAT") && !self.is_from_member => {
                self.is_from_position = true;
                self.query.center = Some(parse_position(longitude, latitude)?);
                Ok(2)
            }
            [radius, unit, ..] if is("BYRADIUS") && is_box != Some(true) => {
                self.set_circle(radius, unit).map(|()| 2)
            }
            [width, height, unit, ..] if is("BYBOX") && is_box != Some(false) => {
                self.set_box(width, height, unit).map(|()| 3)
            }
            _ => Err(CommandError::Syntax),
        }
    }

    fn set_center_member(&mut self, name: &[u8]) -> Result<(), CommandError<'a>> {
        if let Some(members) = self.members {
            let score = members.score(name).ok_or(CommandError::Custom(UNKNOWN_MEMBER))?;
            self.query.center = Some(Position::from_score(score));
        }
        Ok(())
    }

    fn set_circle(&mut self, radius: &[u8], unit: &[u8]) -> Result<(), CommandError<'a>> {
        let radius = parse_double(radius).ok_or(CommandError::Custom("ERR need numeric radius"))?;
        if radius < 0.0 {
            return Err(CommandError::Custom("ERR radius cannot be negative"));
        }
        self.query.unit_m = parse_unit_m(unit)?;
        self.query.shape = Some(AreaShape::Circle { radius_m: radius * self.query.unit_m });
        Ok(())
    }

    fn set_box(
        &mut self,
        width: &[u8],
        height: &[u8],
        unit: &[u8],
    ) -> Result<(), CommandError<'a>> {
        let width = parse_double(width).ok_or(CommandError::Custom("ERR need numeric width"))?;
        let height = parse_double(height).ok_or(CommandError::Custom("ERR need numeric height"))?;
        if width < 0.0 || height < 0.0 {
            return Err(CommandError::Custom("ERR height or width cannot be negative"));
        }
        let unit_m = parse_unit_m(unit)?;
        self.query.unit_m = unit_m;
        self.query.shape =
            Some(AreaShape::Box { width_m: width * unit_m, height_m: height * unit_m });
        Ok(())
    }

    /// Checks that the options fit together. Errors name the `command` as the client spelled it.
    fn finish(self, command: &'a [u8]) -> Result<GeoQuery<'a>, CommandError<'a>> {
        let mut query = self.query;
        let is_radius = matches!(self.syntax, SearchSyntax::Radius { .. });
        if query.destination.is_some() && query.detail_count() > 0 {
            let text =
                if is_radius { RADIUS_STORE_WITH_DETAILS } else { SEARCH_STORE_WITH_DETAILS };
            return Err(CommandError::Custom(text));
        }
        if !(is_radius || self.is_from_member || self.is_from_position) {
            return Err(CommandError::WithArgument(NO_CENTER, command));
        }
        if !is_radius && query.shape.is_none() {
            return Err(CommandError::WithArgument(NO_SHAPE, command));
        }
        if query.takes_any && query.count.is_none() {
            return Err(CommandError::Custom("ERR the ANY argument requires COUNT argument"));
        }
        if query.count.is_some() && !query.takes_any {
            query.order.get_or_insert(DistanceOrder::NearestFirst);
        }
        Ok(query)
    }
}
