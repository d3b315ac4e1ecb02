//! XPENDING.

use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::time::UnixMs;
use kvorum_resp::reply::Reply;
use kvorum_value::stream::StreamView;
use kvorum_value::stream::pending::PendingQuery;

use super::args::{no_key_or_group, parse_end, parse_start};
use super::entry_reply::{ArrayBuilder, reply_id};
use super::{StreamKey, StreamResult, run, to_integer};

/// Milliseconds from `then` until `now`. Another node's clock may be ahead.
pub(super) fn idle_ms(then: UnixMs, now: UnixMs) -> i64 {
    to_integer(now.0.saturating_sub(then.0))
}

/// The latest time of a delivery that has been idle for `idle_ms_min`; `None` if none can have.
pub(super) fn idle_since(idle_ms_min: i64, now: UnixMs) -> Option<UnixMs> {
    match idle_ms_min {
        ..=0 => Some(UnixMs(u64::MAX)),
        ms => now.0.checked_sub(ms as u64).map(UnixMs),
    }
}

/// Writes the short form.
fn reply_summary(stream: StreamView<'_>, group: &[u8], reply: &mut Reply) {
    let counts = stream.pending_by_owner(group);
    reply.array(4);
    reply.integer(to_integer(counts.values().sum::<usize>()));
    let Some((first, last)) = stream.pending_ends(group) else {
        reply.null();
        reply.null();
        return reply.null_array();
    };
    reply_id(first, reply);
    reply_id(last, reply);
    reply.array(counts.len());
    for (consumer, count) in &counts {
        reply.array(2);
        reply.bulk(consumer);
        reply.bulk(count.to_string().as_bytes());
    }
}

/// The arguments of the extended form.
struct PendingFilter<'a> {
    query: PendingQuery<'a>,
    count: usize,
}

impl<'a> PendingFilter<'a> {
    fn parse(words: &[&'a [u8]], now: UnixMs) -> StreamResult<PendingFilter<'a>> {
        let (idle_ms_min, words) = match words {
            _ if !(3..=6).contains(&words.len()) => return Err(CommandError::Syntax.into()),
            [word, ms, rest @ ..] if is_keyword(word, "IDLE") => (parse_i64(ms)?, rest),
            _ => (0, words),
        };
        let [start, end, count, rest @ ..] = words else { return Err(CommandError::Syntax.into()) };
        let count = parse_i64(count)?.try_into().unwrap_or(0);
        let (ids, owner) = (parse_start(start)?..=parse_end(end)?, rest.first().copied());
        let (delivered_by, count) =
            idle_since(idle_ms_min, now).map_or((UnixMs(0), 0), |at| (at, count));
        Ok(PendingFilter { query: PendingQuery { ids, owner, delivered_by }, count })
    }
}

/// `XPENDING key group [[IDLE milliseconds] start end count [consumer]]`.
pub(crate) fn xpending(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let filter = (call.args.len() > 3).then(|| PendingFilter::parse(&call.args[3..], call.now));
        let (filter, group) = (filter.transpose()?, call.args[2]);
        let key = StreamKey::open(call.views, call.args[1])?;
        if !key.stream().has_group(group) {
            return Err(no_key_or_group(call.args[1], group, ""));
        }
        let Some(filter) = filter else {
            reply_summary(key.stream(), group, call.reply);
            return Ok(());
        };
        let mut listed = ArrayBuilder::for_reply(call.reply);
        key.stream().scan_pending(group, &filter.query, |id, delivery| {
            if filter.count > 0 {
                let item = listed.item();
                item.array(4);
                reply_id(id, item);
                item.bulk(&delivery.consumer);
                item.integer(idle_ms(delivery.delivered_at, call.now));
                item.integer(to_integer(delivery.count));
            }
            listed.len < filter.count
        });
        listed.finish(call.reply);
        Ok(())
    });
}
