//! Geo commands on individual members: GEOADD, GEOPOS, GEODIST and GEOHASH.
//!
//! A geo index is a sorted set whose scores are [geohashes](mod@geohash). It has no type or merge
//! rule of its own, and every sorted set command works on it.

mod area;
mod geohash;
mod query;
mod search;
pub(crate) mod specs;

#[cfg(test)]
mod tests;

use smallvec::SmallVec;

use kvorum_resp::reply::Reply;
use kvorum_value::view::ValueKind;

use super::args::collection::elements;
use super::spec::CommandContext;
use super::spec::error::{CommandError, reply_or_error};
use super::zset::{ZaddOptions, update_scores};

use area::distance_m;
use geohash::Position;
use query::{parse_position, parse_unit_m};

/// `GEOADD key [NX | XX] [CH] longitude latitude member [longitude latitude member …]`.
pub(crate) fn geoadd(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (options, words) = ZaddOptions::parse_for_geoadd(&call.args[2..])?;
        let (triples @ [_, ..], []) = words.as_chunks::<3>() else {
            return Err(CommandError::Syntax);
        };
        let mut members = SmallVec::<_, 4>::with_capacity(triples.len());
        for &[longitude, latitude, name] in triples {
            members.push((parse_position(longitude, latitude)?.to_score(), name));
        }
        update_scores(call, options, &members)
    });
}

/// `GEOPOS key [member …]`.
pub(crate) fn geopos(call: &mut CommandContext<'_, '_>) {
    reply_each_member(call, |reply, position| match position {
        Some(position) => reply_position(reply, position),
        None => reply.null_array(),
    });
}

/// `GEOHASH key [member …]`.
pub(crate) fn geohash(call: &mut CommandContext<'_, '_>) {
    reply_each_member(call, |reply, position| match position {
        Some(position) => reply.bulk(&position.to_text()),
        None => reply.null(),
    });
}

/// Replies with an array that has one item for each named member.
fn reply_each_member(call: &mut CommandContext<'_, '_>, write: fn(&mut Reply, Option<Position>)) {
    reply_or_error(call, |call| {
        let view = call.views.view(call.args[1]);
        let members = elements(view.as_ref(), ValueKind::Zset)?;
        let names = &call.args[2..];
        call.reply.array(names.len());
        for name in names {
            write(call.reply, members.score(name).map(Position::from_score));
        }
        Ok(())
    });
}

/// `GEODIST key member1 member2 [M | KM | FT | MI]`.
pub(crate) fn geodist(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let unit_m = match call.args[4..] {
            [] => 1.0,
            [unit] => parse_unit_m(unit)?,
            _ => return Err(CommandError::Syntax),
        };
        let view = call.views.view(call.args[1]);
        let members = elements(view.as_ref(), ValueKind::Zset)?;
        let position = |name| members.score(name).map(Position::from_score);
        match position(call.args[2]).zip(position(call.args[3])) {
            Some((from, to)) => reply_distance(call.reply, distance_m(from, to) / unit_m),
            None => call.reply.null(),
        }
        Ok(())
    });
}

/// A distance is a bulk string with four decimals, in RESP3 too.
fn reply_distance(reply: &mut Reply, distance: f64) {
    reply.bulk(format!("{distance:.4}").as_bytes());
}

/// Coordinates have 17 decimals without trailing zeros, as in Redis 7 and Valkey.
fn reply_position(reply: &mut Reply, position: Position) {
    reply.array(2);
    for degrees in [position.longitude, position.latitude] {
        let text = format!("{degrees:.17}");
        reply.double_text(text.trim_end_matches('0').trim_end_matches('.').as_bytes());
    }
}
