//! Arguments that several stream commands take: ids, and what happens to pending deliveries.

use crate::spec::parse::is_keyword;
use kvorum_ring::database::name_of;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::stream::id::StreamId;

use super::{StreamError, StreamResult};

pub(super) const INVALID_ID: &str = "ERR Invalid stream ID specified as stream command argument";

/// Redis rejects a longer id, even if it only has leading zeros.
const ID_SIZE_MAX: usize = 127;

/// Parses one half of an id.
pub(super) fn parse_id_part(text: &[u8]) -> StreamResult<u64> {
    let number = str::from_utf8(text.trim_ascii_start()).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| INVALID_ID.into())
}

/// Splits an id into its time and the text of its sequence number.
pub(super) fn split_id(text: &[u8]) -> StreamResult<(u64, Option<&[u8]>)> {
    if text.len() > ID_SIZE_MAX {
        return Err(INVALID_ID.into());
    }
    let mut parts = text.splitn(2, |&byte| byte == b'-');
    Ok((parse_id_part(parts.next().unwrap_or_default())?, parts.next()))
}

fn parse_id_or(text: &[u8], default_seq: u64) -> StreamResult<StreamId> {
    let (ms, seq) = split_id(text)?;
    Ok(StreamId { ms, seq: seq.map_or(Ok(default_seq), parse_id_part)? })
}

/// Parses `ms-seq`, or `ms` for its first id.
pub(super) fn parse_id(text: &[u8]) -> StreamResult<StreamId> {
    parse_id_or(text, 0)
}

/// Parses all of `texts`.
pub(super) fn parse_ids(texts: &[&[u8]]) -> StreamResult<Vec<StreamId>> {
    texts.iter().map(|text| parse_id(text)).collect()
}

/// Parses an id, `-` or `+`.
pub(super) fn parse_id_or_extreme(text: &[u8], default_seq: u64) -> StreamResult<StreamId> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => parse_id_or(text, default_seq),
    }
}

/// Parses the start of a range, which `(` excludes.
pub(super) fn parse_start(text: &[u8]) -> StreamResult<StreamId> {
    match text {
        [b'(', id @ ..] if !id.is_empty() => {
            parse_id(id)?.successor().ok_or_else(|| "ERR invalid start ID for the interval".into())
        }
        _ => parse_id_or_extreme(text, 0),
    }
}

/// Parses the end of a range, which `(` excludes.
pub(super) fn parse_end(text: &[u8]) -> StreamResult<StreamId> {
    match text {
        [b'(', id @ ..] if !id.is_empty() => parse_id_or(id, u64::MAX)?
            .predecessor()
            .ok_or_else(|| "ERR invalid end ID for the interval".into()),
        _ => parse_id_or_extreme(text, u64::MAX),
    }
}

/// Parses an integer, with a command's own error.
pub(super) fn parse_integer_or(text: &[u8], error: &'static str) -> StreamResult<i64> {
    parse_strict_integer(text).ok_or_else(|| error.into())
}

/// What the removal of an entry does about the groups that still need it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ReferencePolicy {
    /// KEEPREF: their pending deliveries stay.
    #[default]
    Keep,
    /// DELREF: their pending deliveries are removed too.
    Delete,
    /// ACKED: the entry stays.
    Acked,
}

impl ReferencePolicy {
    pub(super) fn parse(word: &[u8]) -> Option<ReferencePolicy> {
        let all = [("KEEPREF", Self::Keep), ("DELREF", Self::Delete), ("ACKED", Self::Acked)];
        all.into_iter().find(|(name, _)| is_keyword(word, name)).map(|(_, policy)| policy)
    }
}

/// The error for a key or group that does not exist.
pub(super) fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> StreamError {
    let (start, middle) = (b"NOGROUP No such key '", b"' or consumer group '");
    StreamError::of_pieces(&[start, name_of(key), middle, group, b"'", suffix.as_bytes()])
}

/// The error for a group that an existing stream lacks.
pub(super) fn no_group(key: &[u8], group: &[u8]) -> StreamError {
    let (start, middle) = (b"NOGROUP No such consumer group '", b"' for key name '");
    StreamError::of_pieces(&[start, group, middle, name_of(key), b"'"])
}
