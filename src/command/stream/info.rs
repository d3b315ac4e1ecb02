//! XINFO's subcommands.

use std::collections::BTreeMap;

use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::error::subcommand_syntax_error;
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_resp::reply::Reply;
use kvorum_value::stream::delivery::GroupProgress;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::pending::PendingQuery;
use kvorum_value::stream::record::ConsumerTimes;
use kvorum_value::stream::{ScanOrder, StreamView};

use super::args::no_group;
use super::entry_reply::{ArrayBuilder, reply_entry, reply_id, reply_range};
use super::lag::StreamCounts;
use super::pending::idle_ms;
use super::{StreamError, StreamKey, StreamResult, run, to_integer};

/// The default COUNT of XINFO STREAM FULL.
const COUNT_DEFAULT: usize = 10;

/// Entries per node of a Redis stream. The figures of its radix tree are made up from this.
const NODE_LEN: u64 = 100;

fn existing_key<'r>(call: &CommandContext<'_, 'r>) -> StreamResult<StreamKey<'r>> {
    let key = Some(StreamKey::open(call.views, call.args[2])?).filter(StreamKey::exists);
    key.ok_or_else(|| CommandError::NoSuchKey.into())
}

/// Writes the name of a map's field, whose value the caller writes to the result.
fn field<'r>(reply: &'r mut Reply, name: &str) -> &'r mut Reply {
    reply.bulk(name.as_bytes());
    reply
}

fn reply_optional(count: Option<u64>, reply: &mut Reply) {
    match count {
        Some(count) => reply.integer(to_integer(count)),
        None => reply.null(),
    }
}

/// Writes the three fields of a group's position.
fn reply_position(progress: &GroupProgress, counts: &StreamCounts, reply: &mut Reply) {
    let (id, read) = (progress.last_delivered_id(), progress.entries_read());
    reply_id(id, field(reply, "last-delivered-id"));
    reply_optional(read, field(reply, "entries-read"));
    reply_optional(counts.lag(id, read), field(reply, "lag"));
}

/// The consumers of a group with their numbers of pending deliveries. That includes one that was
/// deleted while it read on another node.
fn consumers_of(stream: StreamView<'_>, group: &[u8]) -> BTreeMap<Vec<u8>, (ConsumerTimes, usize)> {
    let listed = stream.consumers(group).into_iter().map(|(name, times)| (name, (times, 0)));
    let mut all: BTreeMap<_, _> = listed.collect();
    for (name, count) in stream.pending_by_owner(group) {
        all.entry(name).or_default().1 = count;
    }
    all
}

/// `XINFO CONSUMERS key group`.
pub fn consumers(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (key, group, now) = (existing_key(call)?, call.args[3], call.now);
        if !key.stream().has_group(group) {
            return Err(no_group(call.args[2], group));
        }
        let (all, reply) = (consumers_of(key.stream(), group), &mut *call.reply);
        reply.array(all.len());
        for (name, (times, pending)) in all {
            reply.map(4);
            field(reply, "name").bulk(&name);
            field(reply, "pending").integer(to_integer(pending));
            field(reply, "idle").integer(idle_ms(times.seen_at, now));
            field(reply, "inactive").integer(times.active_at.map_or(-1, |at| idle_ms(at, now)));
        }
        Ok(())
    });
}

/// `XINFO GROUPS key`.
pub fn groups(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let key = existing_key(call)?;
        let (stream, reply) = (key.stream(), &mut *call.reply);
        let (groups, counts) = (stream.groups(), StreamCounts::of(stream));
        reply.array(groups.len());
        for group in &groups {
            reply.map(6);
            field(reply, "name").bulk(group.name());
            field(reply, "consumers").integer(to_integer(stream.consumer_count(group.name())));
            field(reply, "pending").integer(to_integer(stream.pending_count(group.name())));
            reply_position(group, &counts, reply);
        }
        Ok(())
    });
}

/// `XINFO STREAM key [FULL [COUNT count]]`.
pub fn stream(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let key = existing_key(call)?;
        let full_count = match call.args[3..] {
            [] => None,
            [full] if is_keyword(full, "FULL") => Some(COUNT_DEFAULT),
            [full, word, count] if is_keyword(full, "FULL") && is_keyword(word, "COUNT") => {
                Some(match parse_i64(count)? {
                    0 => usize::MAX,
                    count => count.try_into().unwrap_or(COUNT_DEFAULT),
                })
            }
            _ => return Err(StreamError(subcommand_syntax_error(call.args, "XINFO").into())),
        };
        let (stream, reply) = (key.stream(), &mut *call.reply);
        let (groups, counts) = (stream.groups(), StreamCounts::of(stream));
        reply.map(if full_count.is_some() { 9 } else { 10 });
        field(reply, "length").integer(to_integer(counts.length));
        field(reply, "radix-tree-keys").integer(to_integer(counts.length.div_ceil(NODE_LEN)));
        field(reply, "radix-tree-nodes").integer(to_integer(counts.length.div_ceil(NODE_LEN) + 1));
        reply_id(counts.header.last_id, field(reply, "last-generated-id"));
        reply_id(counts.header.max_deleted_id, field(reply, "max-deleted-entry-id"));
        field(reply, "entries-added").integer(to_integer(counts.added()));
        reply_id(counts.first_id, field(reply, "recorded-first-entry-id"));
        let Some(count) = full_count else {
            field(reply, "groups").integer(to_integer(groups.len()));
            reply_end(stream, ScanOrder::Ascending, field(reply, "first-entry"));
            reply_end(stream, ScanOrder::Descending, field(reply, "last-entry"));
            return Ok(());
        };
        let all = (StreamId::MIN..=StreamId::MAX, ScanOrder::Ascending);
        reply_range(stream, all, count, field(reply, "entries"));
        field(reply, "groups").array(groups.len());
        groups.iter().for_each(|group| reply_full_group((stream, &counts), group, count, reply));
        Ok(())
    });
}

/// Writes the first entry in this order, or null.
fn reply_end(stream: StreamView<'_>, order: ScanOrder, reply: &mut Reply) {
    if stream.last_entry_id().is_none() {
        reply.null();
    }
    stream.scan_entries(StreamId::MIN..=StreamId::MAX, order, |entry| {
        reply_entry(&entry, reply);
        false
    });
}

/// Writes a group with up to `count` pending deliveries, and as many of each consumer.
fn reply_full_group(
    (stream, counts): (StreamView<'_>, &StreamCounts),
    group: &GroupProgress,
    count: usize,
    reply: &mut Reply,
) {
    let consumers = consumers_of(stream, group.name());
    let reply_pending = |owner: Option<&[u8]>, reply: &mut Reply| {
        let mut list = ArrayBuilder::for_reply(reply);
        let query = PendingQuery::starting_at(StreamId::MIN, owner);
        stream.scan_pending(group.name(), &query, |id, delivery| {
            let item = list.item();
            item.array(3 + usize::from(owner.is_none()));
            reply_id(id, item);
            if owner.is_none() {
                item.bulk(&delivery.consumer);
            }
            item.integer(to_integer(delivery.delivered_at.0));
            item.integer(to_integer(delivery.count));
            list.len < count
        });
        list.finish(reply);
    };
    reply.map(7);
    field(reply, "name").bulk(group.name());
    reply_position(group, counts, reply);
    field(reply, "pel-count").integer(to_integer(stream.pending_count(group.name())));
    reply_pending(None, field(reply, "pending"));
    field(reply, "consumers").array(consumers.len());
    for (name, (times, pending)) in &consumers {
        reply.map(5);
        field(reply, "name").bulk(name);
        field(reply, "seen-time").integer(to_integer(times.seen_at.0));
        field(reply, "active-time").integer(times.active_at.map_or(-1, |at| to_integer(at.0)));
        field(reply, "pel-count").integer(to_integer(*pending));
        match pending {
            0 => field(reply, "pending").array(0),
            _ => reply_pending(Some(name), field(reply, "pending")),
        }
    }
}
