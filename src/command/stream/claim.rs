//! XCLAIM and XAUTOCLAIM.

use std::collections::BTreeMap;

use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::parse::is_keyword;
use kvorum_base::time::UnixMs;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::stream::StreamView;
use kvorum_value::stream::edits::StreamEdits;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::pending::PendingQuery;
use kvorum_value::stream::record::PendingDelivery;

use super::args::{no_key_or_group, parse_id, parse_integer_or, parse_start};
use super::entry_reply::{ArrayBuilder, reply_entry, reply_id};
use super::group::Consumer;
use super::pending::idle_ms;
use super::{StreamError, StreamKey, StreamResult, commit, run};

/// The default COUNT of XAUTOCLAIM.
const COUNT_DEFAULT: usize = 100;

/// XAUTOCLAIM examines at most this many pending deliveries for each that it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

/// The greatest COUNT that Redis takes.
const COUNT_MAX: i64 = i64::MAX / 16;

/// How deliveries are claimed.
#[derive(Default)]
struct ClaimOptions {
    idle_ms_min: i64,
    /// The new time of delivery, if it is not the present.
    delivered_at: Option<UnixMs>,
    count: Option<u64>,
    forces: bool,
    replies_ids: bool,
    last_id: StreamId,
}

impl ClaimOptions {
    /// Parses the options of XCLAIM.
    fn parse(&mut self, mut words: &[&[u8]], now: UnixMs) -> StreamResult {
        let in_past = |ms: i64| u64::try_from(ms).ok().map(UnixMs).filter(|at| *at <= now);
        while let [word, rest @ ..] = words {
            let is = |keyword| is_keyword(word, keyword);
            words = rest.get(1..).unwrap_or_default();
            match rest.first() {
                _ if is("FORCE") => (self.forces, words) = (true, rest),
                _ if is("JUSTID") => (self.replies_ids, words) = (true, rest),
                Some(ms) if is("IDLE") => {
                    let ms = parse_integer_or(ms, "ERR Invalid IDLE option argument for XCLAIM")?;
                    self.delivered_at = in_past((now.0 as i64).saturating_sub(ms));
                }
                Some(ms) if is("TIME") => {
                    let ms = parse_integer_or(ms, "ERR Invalid TIME option argument for XCLAIM")?;
                    self.delivered_at = in_past(ms);
                }
                Some(count) if is("RETRYCOUNT") => {
                    const INVALID: &str = "ERR Invalid RETRYCOUNT option argument for XCLAIM";
                    self.count = parse_integer_or(count, INVALID)?.try_into().ok();
                }
                Some(id) if is("LASTID") => self.last_id = parse_id(id)?,
                _ => {
                    let start = b"ERR Unrecognized XCLAIM option '";
                    return Err(StreamError::of_pieces(&[start, word, b"'"]));
                }
            }
        }
        Ok(())
    }
}

/// What became of one id.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClaimOutcome {
    Claimed,
    /// Its entry is gone, so it is no longer pending.
    Dropped,
    Unchanged,
}

/// The claims of one command.
struct Claims<'v> {
    stream: StreamView<'v>,
    consumer: Consumer<'v>,
    options: ClaimOptions,
    now: UnixMs,
    /// The new state of the pending deliveries that have changed.
    changed: BTreeMap<StreamId, Option<PendingDelivery>>,
    claimed: ArrayBuilder,
}

impl<'v> Claims<'v> {
    fn new<'a: 'v>(
        call: &CommandContext<'a, '_>,
        stream: StreamView<'v>,
        options: ClaimOptions,
    ) -> Self {
        let consumer = Consumer::of(stream, call.args[2], call.args[3]);
        let (changed, claimed) = (BTreeMap::new(), ArrayBuilder::for_reply(call.reply));
        Claims { stream, consumer, options, now: call.now, changed, claimed }
    }

    /// Claims an id, whose pending delivery was `stored` before this command.
    fn claim(&mut self, id: StreamId, stored: Option<PendingDelivery>) -> ClaimOutcome {
        let (delivery, options) = (self.changed.get(&id).cloned().unwrap_or(stored), &self.options);
        if self.stream.for_each_with_id(id, |_| {}) == 0 {
            let Some(_) = delivery else { return ClaimOutcome::Unchanged };
            self.changed.insert(id, None);
            return ClaimOutcome::Dropped;
        }
        let count = match delivery {
            Some(one) if idle_ms(one.delivered_at, self.now) >= options.idle_ms_min => one.count,
            None if options.forces => 1,
            _ => return ClaimOutcome::Unchanged,
        };
        let delivery = PendingDelivery {
            delivered_at: options.delivered_at.unwrap_or(self.now),
            count: options.count.unwrap_or(count.saturating_add((!options.replies_ids).into())),
            consumer: self.consumer.name.into(),
        };
        self.changed.insert(id, Some(delivery));
        match options.replies_ids {
            true => reply_id(id, self.claimed.item()),
            false => {
                self.stream.for_each_with_id(id, |entry| reply_entry(&entry, self.claimed.item()));
            }
        }
        ClaimOutcome::Claimed
    }

    /// Requests the changes after `edits`, and writes the array of the claimed entries.
    fn finish(self, call: &mut CommandContext<'_, '_>, mut edits: StreamEdits<'_>) {
        for (id, delivery) in &self.changed {
            match delivery {
                Some(delivery) => edits.set_pending(self.consumer.group, *id, delivery),
                None => edits.remove_pending(self.consumer.group, *id),
            }
        }
        let events = self.consumer.touch(&mut edits, self.now, self.claimed.len > 0);
        commit(call, call.args[1], edits, events);
        self.claimed.finish(call.reply);
    }
}

/// `XCLAIM key group consumer min-idle-time id [id …] [IDLE ms] [TIME unix-ms] [RETRYCOUNT count]
/// [FORCE] [JUSTID] [LASTID id]`.
pub(crate) fn xclaim(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (name, group) = (call.args[1], call.args[2]);
        let key = StreamKey::read(call, name)?;
        let stream = key.stream();
        let progress = stream.group(group).ok_or_else(|| no_key_or_group(name, group, ""))?;
        const INVALID_IDLE: &str = "ERR Invalid min-idle-time argument for XCLAIM";
        let idle_ms_min = parse_integer_or(call.args[4], INVALID_IDLE)?;
        let ids: Vec<_> = call.args[5..].iter().map_while(|text| parse_id(text).ok()).collect();
        let mut options = ClaimOptions { idle_ms_min, ..ClaimOptions::default() };
        options.parse(&call.args[5 + ids.len()..], call.now)?;
        let mut edits = StreamEdits::new(stream);
        if options.last_id > progress.last_delivered_id() {
            let position = (options.last_id, progress.entries_read());
            edits.position_group(group, position, &call.views.version_vector(name));
        }
        let mut claims = Claims::new(call, stream, options);
        ids.into_iter().for_each(|id| _ = claims.claim(id, stream.pending(group, id)));
        claims.finish(call, edits);
        Ok(())
    });
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`.
pub(crate) fn xautoclaim(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        const INVALID_IDLE: &str = "ERR Invalid min-idle-time argument for XAUTOCLAIM";
        let (name, group) = (call.args[1], call.args[2]);
        let key = StreamKey::read(call, name)?;
        let idle_ms_min = parse_integer_or(call.args[4], INVALID_IDLE)?;
        let mut options = ClaimOptions { idle_ms_min, ..ClaimOptions::default() };
        let (start, mut left, mut words) =
            (parse_start(call.args[5])?, COUNT_DEFAULT, &call.args[6..]);
        while !words.is_empty() {
            match words {
                [word, count, rest @ ..] if is_keyword(word, "COUNT") => {
                    let count = parse_strict_integer(count).filter(|n| (1..=COUNT_MAX).contains(n));
                    (left, words) = (count.ok_or("ERR COUNT must be > 0")? as usize, rest);
                }
                [word, rest @ ..] if is_keyword(word, "JUSTID") => {
                    (options.replies_ids, words) = (true, rest);
                }
                _ => return Err(CommandError::Syntax.into()),
            }
        }
        let stream = key.stream();
        if !stream.has_group(group) {
            return Err(no_key_or_group(name, group, ""));
        }
        let (mut claims, mut attempts) =
            (Claims::new(call, stream, options), left * ATTEMPTS_PER_CLAIM);
        let (mut dropped, mut next) = (ArrayBuilder::for_reply(call.reply), StreamId::MIN);
        stream.scan_pending(group, &PendingQuery::starting_at(start, None), |id, delivery| {
            if left == 0 || attempts == 0 {
                next = id;
                return false;
            }
            let outcome = claims.claim(id, Some(delivery));
            if outcome == ClaimOutcome::Dropped {
                reply_id(id, dropped.item());
            }
            left -= usize::from(outcome != ClaimOutcome::Unchanged);
            attempts -= 1;
            true
        });
        call.reply.array(3);
        reply_id(next, call.reply);
        claims.finish(call, StreamEdits::new(stream));
        dropped.finish(call.reply);
        Ok(())
    });
}
