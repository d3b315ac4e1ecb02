//! XREAD and XREADGROUP.
//!
//! Each makes one attempt, and replies null if there is nothing to read. With BLOCK, the node then
//! [blocks](crate::args::blocking) the request.

use std::collections::BTreeSet;

use crate::args::blocking::parse_timeout_ms;
use crate::spec::error::CommandError;
use crate::spec::parse::{is_keyword, parse_i64};
use crate::spec::stream_layout::StreamReadLayout;
use crate::spec::{CommandContext, Spec};
use kvorum_base::time::UnixMs;
use kvorum_resp::reply::Protocol;
use kvorum_ring::database::name_of;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::stream::delivery::GroupProgress;
use kvorum_value::stream::edits::StreamEdits;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::pending::PendingQuery;
use kvorum_value::stream::record::PendingDelivery;
use kvorum_value::stream::{ScanOrder, StreamView};
use kvorum_value::view::KeyReader;

use super::args::{no_key_or_group, parse_id};
use super::entry_reply::{ArrayBuilder, reply_entry, reply_entry_with_deliveries, reply_id};
use super::group::Consumer;
use super::lag::StreamCounts;
use super::pending::{idle_ms, idle_since};
use super::{StreamKey, StreamResult, commit, run, to_integer};

const GROUP_IN_XREAD: &str =
    "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.";
const NOACK_IN_XREAD: &str =
    "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.";
const CLAIM_IN_XREAD: &str =
    "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.";
const UNBALANCED: &str = "ERR Unbalanced 'xread' list of streams: for each stream key an ID, '+', \
                          or '$' must be specified.";
const UNBALANCED_IN_GROUP: &str = "ERR Unbalanced 'xreadgroup' list of streams: for each stream \
                                   key an ID or '>' must be specified.";
const NEW_IN_XREAD: &str = "ERR The > ID can be specified only when calling XREADGROUP using the \
                            GROUP <group> <consumer> option.";
const END_IN_GROUP: &str = "ERR The $ ID is meaningless in the context of XREADGROUP: you want to \
                            read the history of this consumer by specifying a proper ID, or use \
                            the > ID to get new messages. The $ ID would just return an empty \
                            result set.";
const LAST_IN_GROUP: &str = "ERR The + ID is meaningless in the context of XREADGROUP: you want to \
                             read the history of this consumer by specifying a proper ID, or use \
                             the > ID to get new messages. The + ID would just return an empty \
                             result set.";

/// The arguments of both commands.
#[derive(Default)]
struct ReadArgs<'a> {
    count: usize,
    /// The group and the consumer.
    reader: Option<(&'a [u8], &'a [u8])>,
    skips_ack: bool,
    /// CLAIM: for how long a pending entry must have been idle to be taken over.
    idle_ms_min: Option<i64>,
    keys: &'a [&'a [u8]],
    ids: &'a [&'a [u8]],
}

impl<'a> ReadArgs<'a> {
    fn parse(call: &CommandContext<'a, '_>, is_group: bool) -> StreamResult<ReadArgs<'a>> {
        let (mut args, mut words) =
            (ReadArgs { count: usize::MAX, ..ReadArgs::default() }, &call.args[1..]);
        while args.keys.is_empty() {
            words = match words {
                [word, ms, rest @ ..] if is_keyword(word, "BLOCK") => {
                    parse_timeout_ms(ms, call.now)?;
                    rest
                }
                [word, ms, rest @ ..] if is_keyword(word, "CLAIM") => {
                    args.idle_ms_min =
                        Some(parse_idle_ms_min(is_group.then_some(ms).ok_or(CLAIM_IN_XREAD)?)?);
                    rest
                }
                [word, count, rest @ ..] if is_keyword(word, "COUNT") => {
                    let count = usize::try_from(parse_i64(count)?).ok();
                    args.count = count.filter(|count| *count > 0).unwrap_or(usize::MAX);
                    rest
                }
                [word, rest @ ..] if is_keyword(word, "STREAMS") && !rest.is_empty() => {
                    if rest.len() % 2 == 1 {
                        return Err(if is_group { UNBALANCED_IN_GROUP } else { UNBALANCED }.into());
                    }
                    (args.keys, args.ids) = rest.split_at(rest.len() / 2);
                    &[]
                }
                [word, group, consumer, rest @ ..] if is_keyword(word, "GROUP") => {
                    args.reader = Some((*group, *consumer));
                    is_group.then_some(rest).ok_or(GROUP_IN_XREAD)?
                }
                [word, rest @ ..] if is_keyword(word, "NOACK") => {
                    args.skips_ack = true;
                    is_group.then_some(rest).ok_or(NOACK_IN_XREAD)?
                }
                _ => return Err(CommandError::Syntax.into()),
            };
        }
        Ok(args)
    }
}

fn parse_idle_ms_min(text: &[u8]) -> StreamResult<i64> {
    match parse_strict_integer(text) {
        None => Err("ERR min-idle-time is not an integer or out of range".into()),
        Some(..0) => Err("ERR min-idle-time must be a positive integer".into()),
        Some(ms) => Ok(ms),
    }
}

/// Replies with the entries that were read from each key, or null if no key is listed.
fn reply_streams(call: &mut CommandContext<'_, '_>, streams: Vec<(&[u8], ArrayBuilder)>) {
    let is_map = call.reply.protocol == Protocol::Resp3;
    match streams.len() {
        0 => call.reply.null_array(),
        count if is_map => call.reply.map(count),
        count => call.reply.array(count),
    }
    for (key, entries) in streams {
        if !is_map {
            call.reply.array(2);
        }
        call.reply.bulk(name_of(key));
        entries.finish(call.reply);
    }
}

/// The id after which XREAD reads, given the argument `text`.
fn read_after(stream: StreamView<'_>, text: &[u8]) -> StreamResult<StreamId> {
    let before_last = || stream.last_entry_id()?.predecessor();
    match text {
        b"$" => Ok(stream.header().last_id),
        b"+" => Ok(before_last().unwrap_or_else(|| stream.header().last_id)),
        b">" => Err(NEW_IN_XREAD.into()),
        _ => parse_id(text),
    }
}

/// The keys of an XREAD whose ids are `$` or `+`, each with the position of that id.
pub fn relative_ids<'a>(spec: &Spec, args: &[&'a [u8]]) -> Vec<(&'a [u8], usize)> {
    let layout = spec.is_xread().then(|| StreamReadLayout::of(args)).flatten();
    let keys = layout.map_or(0..0, |layout| layout.keys);
    let pairs = keys.clone().map(|at| (args[at], at + keys.len()));
    pairs.filter(|(_, at)| matches!(args[*at], b"$" | b"+")).collect()
}

/// What such an id means now. A key of another type counts as an empty stream.
pub fn pinned_id(views: &dyn KeyReader, key: &[u8], text: &[u8]) -> Option<StreamId> {
    // A miss is for the XREAD itself to report.
    read_after(StreamKey::of(views.peek(key)).unwrap_or(StreamKey(None)).stream(), text).ok()
}

/// The ids after which a blocked XREAD reads, one for each key.
pub fn awaited_ids(layout: &StreamReadLayout, args: &[&[u8]]) -> Vec<StreamId> {
    args[layout.keys.end..].iter().map(|text| parse_id(text).unwrap_or_default()).collect()
}

/// The id of the last entry at `key`, if that is a stream.
pub fn last_entry_id(views: &dyn KeyReader, key: &[u8]) -> Option<StreamId> {
    StreamKey::open(views, key).ok()?.stream().last_entry_id()
}

/// Whether a blocked XREADGROUP must run: its group can advance, or is gone.
pub fn is_group_ready(views: &dyn KeyReader, name: &[u8], group: &[u8]) -> bool {
    let Ok(key) = StreamKey::open(views, name) else { return true };
    key.stream().group(group).is_none_or(|progress| {
        progress.deliver(key.stream(), &views.version_vector(name), 1, |_| {}).is_some()
    })
}

/// The idle time at which a blocked XREADGROUP claims an entry, if it has that option.
pub fn awaited_idle_ms(layout: &StreamReadLayout, args: &[&[u8]]) -> Option<u64> {
    parse_idle_ms_min(args[layout.claim?]).ok().map(|ms| ms as u64)
}

/// For how many milliseconds the oldest claimable entry of a group has been idle.
pub fn longest_idle_ms(
    views: &dyn KeyReader,
    name: &[u8],
    group: &[u8],
    now: UnixMs,
) -> Option<u64> {
    let key = StreamKey::open(views, name).ok()?;
    let (_, oldest) = key.stream().oldest_pending(group, UnixMs(u64::MAX), 1).pop()?;
    Some(idle_ms(oldest.delivered_at, now) as u64)
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key …] id [id …]`.
pub(crate) fn xread(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (args, mut streams) = (ReadArgs::parse(call, false)?, Vec::new());
        for (&name, text) in args.keys.iter().zip(args.ids) {
            let key = StreamKey::open(call.views, name)?;
            let Some(start) = read_after(key.stream(), text)?.successor() else { continue };
            let mut entries = ArrayBuilder::for_reply(call.reply);
            entries.add_range(
                key.stream(),
                (start..=StreamId::MAX, ScanOrder::Ascending),
                args.count,
            );
            streams.extend((entries.len > 0).then_some((name, entries)));
        }
        reply_streams(call, streams);
        Ok(())
    });
}

/// One consumer's read of one stream.
struct GroupRead<'v> {
    stream: StreamView<'v>,
    consumer: Consumer<'v>,
    edits: StreamEdits<'v>,
    entries: ArrayBuilder,
}

impl GroupRead<'_> {
    /// Takes over the pending entries that have been idle for long enough, the oldest first. Those
    /// that were deleted from the stream stay pending.
    fn claim_idle(&mut self, now: UnixMs, idle_ms_min: i64, count: usize) {
        let GroupRead { stream, consumer, edits, entries } = self;
        let Some(delivered_by) = idle_since(idle_ms_min, now) else { return };
        for (id, old) in stream.oldest_pending(consumer.group, delivered_by, count) {
            let deliveries = (idle_ms(old.delivered_at, now), to_integer(old.count));
            stream.for_each_with_id(id, |entry| {
                reply_entry_with_deliveries(&entry, deliveries, entries.item());
            });
            let (count, owner) = (old.count.saturating_add(1), consumer.name.into());
            let delivery = PendingDelivery { delivered_at: now, count, consumer: owner };
            edits.set_pending(consumer.group, id, &delivery);
        }
    }

    /// Delivers entries that the group has not passed, as far as COUNT leaves room.
    fn read_new(
        &mut self,
        call: &CommandContext<'_, '_>,
        (key, progress): (&[u8], &GroupProgress),
        args: &ReadArgs<'_>,
    ) {
        let GroupRead { stream, consumer, edits, entries } = self;
        let room @ 1.. = args.count.saturating_sub(entries.len) else { return };
        let (vector, mut counts) = (call.views.version_vector(key), None);
        let (mut at, mut read) = (progress.last_delivered_id(), progress.entries_read());
        let delivery =
            PendingDelivery { delivered_at: call.now, count: 1, consumer: consumer.name.into() };
        let passed = progress.deliver(*stream, &vector, room, |entry| {
            match args.idle_ms_min {
                None => reply_entry(&entry, entries.item()),
                Some(_) => reply_entry_with_deliveries(&entry, (0, 0), entries.item()),
            }
            if !args.skips_ack {
                edits.set_pending(consumer.group, entry.id, &delivery);
            }
            let counts = counts.get_or_insert_with(|| StreamCounts::of(*stream));
            (read, at) = (counts.after_reading((at, read), entry.id), at.max(entry.id));
        });
        if let Some(id) = passed {
            progress.advance(edits, (id, read), &vector);
        }
    }

    /// Delivers the consumer's pending entries after an id again.
    fn read_history(&mut self, call: &CommandContext<'_, '_>, after: StreamId, count: usize) {
        let GroupRead { stream, consumer, edits, entries } = self;
        let Some(start) = after.successor() else { return };
        let owned = PendingQuery::starting_at(start, Some(consumer.name));
        stream.scan_pending(consumer.group, &owned, |id, delivery| {
            if stream.for_each_with_id(id, |entry| reply_entry(&entry, entries.item())) > 0 {
                let count = delivery.count.saturating_add(1);
                let delivery = PendingDelivery { delivered_at: call.now, count, ..delivery };
                edits.set_pending(consumer.group, id, &delivery);
            } else {
                let item = entries.item();
                item.array(2);
                reply_id(id, item);
                item.null_array();
            }
            entries.len < count
        });
    }
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time]
/// [NOACK] STREAMS key [key …] id [id …]`. A key that is named twice is read once.
pub(crate) fn xreadgroup(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let args = ReadArgs::parse(call, true)?;
        let (group, consumer) = args.reader.ok_or("ERR Missing GROUP option for XREADGROUP")?;
        let mut requests = Vec::with_capacity(args.keys.len());
        for (&name, &text) in args.keys.iter().zip(args.ids) {
            let key = StreamKey::read(call, name)?;
            let missing = || no_key_or_group(name, group, " in XREADGROUP with GROUP option");
            let progress = key.stream().group(group).ok_or_else(missing)?;
            let after = match text {
                b"$" => return Err(END_IN_GROUP.into()),
                b"+" => return Err(LAST_IN_GROUP.into()),
                b">" => None,
                _ => Some(parse_id(text)?),
            };
            requests.push((name, key, progress, after));
        }
        let (mut streams, mut named) = (Vec::new(), BTreeSet::new());
        for (name, key, progress, after) in &requests {
            if requests.len() > 1 && !named.insert(name) {
                continue;
            }
            let stream = key.stream();
            let mut read = GroupRead {
                stream,
                consumer: Consumer::of(stream, group, consumer),
                edits: StreamEdits::new(stream),
                entries: ArrayBuilder::for_reply(call.reply),
            };
            match after {
                Some(after) => read.read_history(call, *after, args.count),
                None => {
                    if let Some(idle_ms_min) = args.idle_ms_min {
                        read.claim_idle(call.now, idle_ms_min, args.count);
                    }
                    read.read_new(call, (name, progress), &args);
                }
            }
            let is_active = after.is_none() && read.entries.len > 0;
            let events = read.consumer.touch(&mut read.edits, call.now, is_active);
            commit(call, name, read.edits, events);
            streams.extend((is_active || after.is_some()).then_some((*name, read.entries)));
        }
        reply_streams(call, streams);
        Ok(())
    });
}
