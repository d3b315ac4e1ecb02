//! XADD, XTRIM and XSETID.

use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::event::KeyEvents;
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_value::stream::edits::StreamEdits;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::record::StreamHeader;
use kvorum_value::view::KeyReader;

use super::args::{parse_id, parse_id_part, split_id};
use super::entry_reply::reply_id;
use super::trim::TrimOptions;
use super::{StreamKey, StreamResult, commit, event, run, to_integer};

const XADD: KeyEvents = &[event("xadd")];
const XADD_AND_XTRIM: KeyEvents = &[event("xadd"), event("xtrim")];
const XTRIM: KeyEvents = &[event("xtrim")];
const XSETID: KeyEvents = &[event("xsetid")];

/// The distance between the first sequence numbers of two nodes.
const SEQUENCES_PER_NODE: u64 = 1_000;

/// Node ids are taken modulo this, so that a sequence number stays short enough for a compact name.
const NODES_MAX: u64 = 1_000;

/// The id argument of XADD.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestedId {
    /// `*`.
    Auto,
    /// `ms-*`.
    At(u64),
    Exact(StreamId),
}

impl RequestedId {
    fn parse(text: &[u8]) -> StreamResult<RequestedId> {
        if text == b"*" {
            return Ok(RequestedId::Auto);
        }
        Ok(match split_id(text)? {
            (ms, Some(b"*")) => RequestedId::At(ms),
            (ms, seq) => {
                RequestedId::Exact(StreamId { ms, seq: seq.map_or(Ok(0), parse_id_part)? })
            }
        })
    }

    /// The id of an entry after `last`. `fresh` is the first id of the current millisecond.
    fn resolve(self, last: StreamId, fresh: StreamId) -> StreamResult<StreamId> {
        let next = last
            .successor()
            .ok_or("ERR The stream has exhausted the last possible ID, unable to add more items")?;
        let id = match self {
            RequestedId::Auto if fresh.ms > last.ms => fresh,
            RequestedId::Auto => next,
            RequestedId::At(ms) if ms == last.ms && ms == next.ms => next,
            RequestedId::At(ms) => StreamId { ms, seq: 0 },
            RequestedId::Exact(id) => id,
        };
        const TOO_SMALL: &str =
            "ERR The ID specified in XADD is equal or smaller than the target stream top item";
        if id > last { Ok(id) } else { Err(TOO_SMALL.into()) }
    }
}

/// The sequence number with which this node starts a millisecond. Where both sides of a partition
/// can write, each node has its own, so that their ids differ.
fn first_sequence(views: &dyn KeyReader) -> u64 {
    match views.allows_siblings() && !views.is_only_replica() {
        true => u64::from(views.node_of(views.actor()).0) % NODES_MAX * SEQUENCES_PER_NODE,
        false => 0,
    }
}

/// `XADD key [NOMKSTREAM] [trimming options] id field value [field value …]`.
pub(crate) fn xadd(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (mut words, mut options, mut creates) = (&call.args[2..], TrimOptions::default(), true);
        let requested = loop {
            words = match (options.parse_next(words)?, words) {
                (Some(rest), _) => rest,
                (None, [word, rest @ ..]) if is_keyword(word, "NOMKSTREAM") => {
                    creates = false;
                    rest
                }
                (None, _) => break words.first().map(|id| RequestedId::parse(id)).transpose()?,
            };
        };
        options.validate(false)?;
        let fields = words.get(1..).unwrap_or_default();
        let requested = requested.filter(|_| !fields.is_empty() && fields.len() % 2 == 0);
        let requested = requested.ok_or(CommandError::Arity("xadd"))?;
        if requested == RequestedId::Exact(StreamId::MIN) {
            return Err("ERR The ID specified in XADD must be greater than 0-0".into());
        }
        let key = StreamKey::open(call.views, call.args[1])?;
        if !key.exists() && !creates {
            call.reply.null();
            return Ok(());
        }
        let (stream, header) = (key.stream(), key.stream().header());
        let fresh = StreamId { ms: call.now.0, seq: first_sequence(call.views) };
        let id = requested.resolve(header.last_id, fresh)?;
        let mut edits = StreamEdits::new(stream);
        let trimmed = options.apply((stream, &header), Some(id), &mut edits);
        if trimmed.count > 0 || !key.exists() {
            let removed = header.removed.saturating_add(trimmed.count as u64);
            edits.set_header(&StreamHeader { last_id: id, removed, ..header });
        }
        if !trimmed.takes_new_entry {
            edits.add_entry(id, fields);
        }
        commit(call, call.args[1], edits, if trimmed.count > 0 { XADD_AND_XTRIM } else { XADD });
        reply_id(id, call.reply);
        Ok(())
    });
}

/// `XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]`.
pub(crate) fn xtrim(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (mut words, mut options) = (&call.args[2..], TrimOptions::default());
        while !words.is_empty() {
            words = options.parse_next(words)?.ok_or(CommandError::Syntax)?;
        }
        options.validate(true)?;
        let key = StreamKey::open(call.views, call.args[1])?;
        let (stream, header) = (key.stream(), key.stream().header());
        let mut edits = StreamEdits::new(stream);
        let count = options.apply((stream, &header), None, &mut edits).count;
        if count > 0 {
            let removed = header.removed.saturating_add(count as u64);
            edits.set_header(&StreamHeader { removed, ..header });
        }
        commit(call, call.args[1], edits, XTRIM);
        call.reply.integer(to_integer(count));
        Ok(())
    });
}

/// `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`.
pub(crate) fn xsetid(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (last_id, mut added, mut deleted) = (parse_id(call.args[2])?, None, StreamId::MIN);
        for option in call.args[3..].chunks(2) {
            match option {
                [word, count] if is_keyword(word, "ENTRIESADDED") => {
                    let count = u64::try_from(parse_i64(count)?);
                    added = Some(count.map_err(|_| "ERR entries_added must be positive")?);
                }
                [word, id] if is_keyword(word, "MAXDELETEDID") => deleted = parse_id(id)?,
                _ => return Err(CommandError::Syntax.into()),
            }
            if last_id < deleted {
                return Err(BELOW_GIVEN_DELETED.into());
            }
        }
        let key = StreamKey::open(call.views, call.args[1])?;
        if !key.exists() {
            return Err(CommandError::NoSuchKey.into());
        }
        let (stream, mut header) = (key.stream(), key.stream().header());
        if last_id < header.max_deleted_id {
            return Err(BELOW_DELETED.into());
        }
        if stream.last_entry_id().is_some_and(|top| last_id < top) {
            return Err(BELOW_TOP.into());
        }
        if let Some(added) = added {
            header.removed = added.checked_sub(stream.length() as u64).ok_or(BELOW_LENGTH)?;
        }
        if deleted > StreamId::MIN {
            header.max_deleted_id = deleted;
        }
        let mut edits = StreamEdits::new(stream);
        if last_id < header.last_id {
            edits.forget_authors();
        }
        edits.set_header(&StreamHeader { last_id, ..header });
        commit(call, call.args[1], edits, XSETID);
        call.reply.ok();
        Ok(())
    });
}

const BELOW_GIVEN_DELETED: &str =
    "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id";
const BELOW_DELETED: &str =
    "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id";
const BELOW_TOP: &str = "ERR The ID specified in XSETID is smaller than the target stream top item";
const BELOW_LENGTH: &str =
    "ERR The entries_added specified in XSETID is smaller than the target stream length";
