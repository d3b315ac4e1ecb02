//! Geo searches: GEOSEARCH, GEOSEARCHSTORE, and the older GEORADIUS commands.
//!
//! Each [covering cell](SearchArea::covering_cells) is a range of scores, so a search visits only
//! the members in and around its area, whatever the size of the set.

use std::borrow::Cow;

use crate::spec::CommandContext;
use crate::spec::error::reply_or_error;
use crate::spec::event::{KeyEvent, KeyEvents};
use crate::zset::range::store;
use kvorum_base::events::EventClass;
use kvorum_resp::reply::Reply;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::view::ValueKind;

use super::area::SearchArea;
use super::geohash::Position;
use super::query::{DistanceOrder, GeoQuery, SearchSyntax};
use super::{reply_distance, reply_position};

const GEORADIUSSTORE: KeyEvents = &[KeyEvent::new(EventClass::Zset, "georadiusstore")];
const GEOSEARCHSTORE: KeyEvents = &[KeyEvent::new(EventClass::Zset, "geosearchstore")];

/// A member inside the search area.
struct GeoMatch<'v> {
    name: Cow<'v, [u8]>,
    score: f64,
    distance_m: f64,
    /// The number of matches found before it. It orders members at the same distance.
    index: usize,
}

/// The first `limit` members inside `area`, cell by cell.
fn find_matches<'v>(
    members: &'v CollectionView<'_>,
    area: SearchArea,
    limit: usize,
) -> Vec<GeoMatch<'v>> {
    let candidates = area.covering_cells().into_iter().flat_map(|cell| {
        let scores = cell.score_range();
        let rank = |score| members.count_below(score, false);
        members.range(rank(scores.start)..rank(scores.end))
    });
    let inside = candidates.filter_map(|member| {
        Some((area.distance_if_inside_m(Position::from_score(member.score))?, member))
    });
    let to_match = |(index, (distance_m, member)): (usize, (f64, Element<'v>))| GeoMatch {
        name: member.name,
        score: member.score,
        distance_m,
        index,
    };
    inside.take(limit).enumerate().map(to_match).collect()
}

/// The members that the query selects, in its order.
fn select<'v>(members: &'v CollectionView<'_>, query: &GeoQuery<'_>) -> Vec<GeoMatch<'v>> {
    let Some(area) = query.area() else { return Vec::new() };
    let count = query.count.unwrap_or(usize::MAX);
    let mut matches = find_matches(members, area, if query.takes_any { count } else { usize::MAX });
    let Some(order) = query.order else { return matches };
    let compare = |a: &GeoMatch<'_>, b: &GeoMatch<'_>| {
        let by_distance = match order {
            DistanceOrder::NearestFirst => a.distance_m.total_cmp(&b.distance_m),
            DistanceOrder::FarthestFirst => b.distance_m.total_cmp(&a.distance_m),
        };
        by_distance.then(a.index.cmp(&b.index))
    };
    if count < matches.len() {
        matches.select_nth_unstable_by(count, compare);
        matches.truncate(count);
    }
    matches.sort_unstable_by(compare);
    matches
}

fn reply_matches(reply: &mut Reply, matches: &[GeoMatch<'_>], query: &GeoQuery<'_>) {
    let detail_count = query.detail_count();
    reply.array(matches.len());
    for found in matches {
        if detail_count > 0 {
            reply.array(1 + detail_count);
        }
        reply.bulk(&found.name);
        if query.with_distance {
            reply_distance(reply, found.distance_m / query.unit_m);
        }
        if query.with_score {
            reply.integer(found.score as i64);
        }
        if query.with_position {
            reply_position(reply, Position::from_score(found.score));
        }
    }
}

fn search(call: &mut CommandContext<'_, '_>, syntax: SearchSyntax) {
    reply_or_error(call, |call| {
        let source = call.args[syntax.source_index()];
        // The executor reports the misses of read-only commands itself.
        let view = match syntax {
            SearchSyntax::Radius { can_store: true, .. } | SearchSyntax::SearchStore => {
                call.read(source)
            }
            _ => call.views.view(source),
        };
        let members = view.as_ref().map(|view| view.collection(ValueKind::Zset)).transpose()?;
        let query = GeoQuery::parse(call.args, syntax, members.as_deref())?;
        let matches = members.as_deref().map_or_else(Vec::new, |members| select(members, &query));
        let Some(destination) = query.destination else {
            reply_matches(call.reply, &matches, &query);
            return Ok(());
        };
        let to_element = |found: GeoMatch<'_>| {
            let distance = found.distance_m / query.unit_m;
            let score = if query.stores_distances { distance } else { found.score };
            Element::scored(found.name.into_owned(), score)
        };
        let events =
            if syntax == SearchSyntax::SearchStore { GEOSEARCHSTORE } else { GEORADIUSSTORE };
        store(call, destination, matches.into_iter().map(to_element).collect(), events);
        Ok(())
    });
}

/// `GEOSEARCH key <FROMMEMBER … | FROMLONLAT …> <BYRADIUS … | BYBOX …> [option …]`.
pub(crate) fn geosearch(call: &mut CommandContext<'_, '_>) {
    search(call, SearchSyntax::Search);
}

/// `GEOSEARCHSTORE destination source …`: replaces the destination, including its TTL. An empty
/// result deletes it.
pub(crate) fn geosearchstore(call: &mut CommandContext<'_, '_>) {
    search(call, SearchSyntax::SearchStore);
}

/// `GEORADIUS key longitude latitude radius unit [option …] [STORE key | STOREDIST key]`.
pub(crate) fn georadius(call: &mut CommandContext<'_, '_>) {
    search(call, SearchSyntax::Radius { by_member: false, can_store: true });
}

/// `GEORADIUS_RO key longitude latitude radius unit [option …]`.
pub(crate) fn georadius_ro(call: &mut CommandContext<'_, '_>) {
    search(call, SearchSyntax::Radius { by_member: false, can_store: false });
}

/// `GEORADIUSBYMEMBER key member radius unit [option …] [STORE key | STOREDIST key]`.
pub(crate) fn georadiusbymember(call: &mut CommandContext<'_, '_>) {
    search(call, SearchSyntax::Radius { by_member: true, can_store: true });
}

/// `GEORADIUSBYMEMBER_RO key member radius unit [option …]`.
pub(crate) fn georadiusbymember_ro(call: &mut CommandContext<'_, '_>) {
    search(call, SearchSyntax::Radius { by_member: true, can_store: false });
}
