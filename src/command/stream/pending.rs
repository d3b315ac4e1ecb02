//! XPENDING.

use std::collections::BTreeMap;

use crate::base::time::UnixMs;
use crate::command::spec::CommandContext;
use crate::command::spec::error::CommandError;
use crate::command::spec::parse::{is_keyword, parse_i64};
use crate::resp::reply::Reply;
use crate::value::stream::StreamView;
use crate::value::stream::id::StreamId;

use super::args::{no_key_or_group, parse_end, parse_start};
use super::entry_reply::{ArrayBuilder, reply_id};
use super::{StreamKey, StreamResult, run, to_integer};

/// Milliseconds from `then` until `now`. Another node's clock may be ahead.
pub(super) fn idle_ms(then: UnixMs, now: UnixMs) -> i64 {
    to_integer(now.0.saturating_sub(then.0))
}

/// A group's pending deliveries, in short.
#[derive(Default)]
pub(super) struct PendingSummary {
    /// The least and the greatest id.
    ends: Option<(StreamId, StreamId)>,
    /// The number that each consumer has, if it has any.
    pub(super) by_consumer: BTreeMap<Vec<u8>, usize>,
}

impl PendingSummary {
    pub(super) fn of(stream: StreamView<'_>, group: &[u8]) -> PendingSummary {
        let mut summary = PendingSummary::default();
        stream.scan_pending(group, StreamId::MIN, |id, delivery| {
            summary.ends.get_or_insert((id, id)).1 = id;
            match summary.by_consumer.get_mut(&delivery.consumer[..]) {
                Some(count) => *count += 1,
                None => _ = summary.by_consumer.insert(delivery.consumer.to_vec(), 1),
            }
            true
        });
        summary
    }

    fn reply(&self, reply: &mut Reply) {
        reply.array(4);
        reply.integer(to_integer(self.by_consumer.values().sum::<usize>()));
        let Some((first, last)) = self.ends else {
            reply.null();
            reply.null();
            return reply.null_array();
        };
        reply_id(first, reply);
        reply_id(last, reply);
        reply.array(self.by_consumer.len());
        for (consumer, count) in &self.by_consumer {
            reply.array(2);
            reply.bulk(consumer);
            reply.bulk(count.to_string().as_bytes());
        }
    }
}

/// The arguments of the extended form.
struct PendingFilter<'a> {
    idle_ms_min: i64,
    start: StreamId,
    end: StreamId,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> PendingFilter<'a> {
    fn parse(words: &[&'a [u8]]) -> StreamResult<PendingFilter<'a>> {
        let (idle_ms_min, words) = match words {
            _ if !(3..=6).contains(&words.len()) => return Err(CommandError::Syntax.into()),
            [word, ms, rest @ ..] if is_keyword(word, "IDLE") => (parse_i64(ms)?, rest),
            _ => (0, words),
        };
        let [start, end, count, rest @ ..] = words else { return Err(CommandError::Syntax.into()) };
        let count = parse_i64(count)?.try_into().unwrap_or(0);
        let (start, end, consumer) = (parse_start(start)?, parse_end(end)?, rest.first().copied());
        Ok(PendingFilter { idle_ms_min, start, end, count, consumer })
    }
}

/// `XPENDING key group [[IDLE milliseconds] start end count [consumer]]`.
pub fn xpending(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let filter = (call.args.len() > 3).then(|| PendingFilter::parse(&call.args[3..]));
        let (filter, group) = (filter.transpose()?, call.args[2]);
        let key = StreamKey::open(call.views, call.args[1])?;
        if !key.stream().has_group(group) {
            return Err(no_key_or_group(call.args[1], group, ""));
        }
        let Some(filter) = filter else {
            PendingSummary::of(key.stream(), group).reply(call.reply);
            return Ok(());
        };
        let mut listed = ArrayBuilder::for_reply(call.reply);
        key.stream().scan_pending(group, filter.start, |id, delivery| {
            let is_in_range = id <= filter.end && listed.len < filter.count;
            let idle_ms = idle_ms(delivery.delivered_at, call.now);
            let is_owned = filter.consumer.is_none_or(|name| *delivery.consumer == *name);
            if is_in_range && is_owned && idle_ms >= filter.idle_ms_min {
                let item = listed.item();
                item.array(4);
                reply_id(id, item);
                item.bulk(&delivery.consumer);
                item.integer(idle_ms);
                item.integer(to_integer(delivery.count));
            }
            is_in_range
        });
        listed.finish(call.reply);
        Ok(())
    });
}
