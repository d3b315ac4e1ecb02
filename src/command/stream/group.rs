//! XGROUP's subcommands.

use crate::spec::CommandContext;
use crate::spec::error::subcommand_syntax_error;
use crate::spec::event::KeyEvents;
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::time::UnixMs;
use kvorum_value::stream::StreamView;
use kvorum_value::stream::edits::StreamEdits;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::pending::PendingQuery;
use kvorum_value::stream::record::ConsumerTimes;

use super::args::{no_group, parse_id, parse_id_or_extreme};
use super::lag::StreamCounts;
use super::{
    CREATE_CONSUMER, StreamError, StreamKey, StreamResult, commit, event, run, to_integer,
};

const CREATE: KeyEvents = &[event("xgroup-create")];
const SETID: KeyEvents = &[event("xgroup-setid")];
const DESTROY: KeyEvents = &[event("xgroup-destroy")];
const DELETE_CONSUMER: KeyEvents = &[event("xgroup-delconsumer")];

const NO_KEY: &str = "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE \
                      you may want to use the MKSTREAM option to create an empty stream \
                      automatically.";

/// A consumer that finds nothing is recorded at most this often, since each record is a write.
const POLL_RECORD_INTERVAL_MS: u64 = 100;

/// The options of CREATE and SETID.
#[derive(Default)]
struct GroupOptions {
    creates_stream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    fn parse(args: &[&[u8]], is_create: bool) -> StreamResult<GroupOptions> {
        let (mut options, mut words) = (GroupOptions::default(), &args[5..]);
        loop {
            words = match words {
                [] => return Ok(options),
                [word, rest @ ..] if is_create && is_keyword(word, "MKSTREAM") => {
                    options.creates_stream = true;
                    rest
                }
                [word, count, rest @ ..] if is_keyword(word, "ENTRIESREAD") => {
                    options.entries_read = match parse_i64(count)? {
                        ..-1 => {
                            return Err("ERR value for ENTRIESREAD must be positive or -1".into());
                        }
                        count => count.try_into().ok(),
                    };
                    rest
                }
                _ => return Err(StreamError(subcommand_syntax_error(args, "XGROUP").into())),
            };
        }
    }

    fn entries_read(&self, stream: StreamView<'_>) -> Option<u64> {
        self.entries_read.map(|count| count.min(StreamCounts::of(stream).added()))
    }
}

/// Rejects repeated options, which Redis notices only after it has looked up the key.
fn require_usage(args: &[&[u8]], is_correct: bool) -> StreamResult<()> {
    if is_correct {
        Ok(())
    } else {
        Err(StreamError(subcommand_syntax_error(args, "XGROUP").into()))
    }
}

/// The key of a subcommand, which must exist.
fn existing_key<'r>(call: &CommandContext<'_, 'r>) -> StreamResult<StreamKey<'r>> {
    Some(StreamKey::open(call.views, call.args[2])?).filter(StreamKey::exists).ok_or(NO_KEY.into())
}

/// The same, if the group must exist too.
fn key_with_group<'r>(call: &CommandContext<'_, 'r>) -> StreamResult<StreamKey<'r>> {
    let key = Some(existing_key(call)?).filter(|key| key.stream().has_group(call.args[3]));
    key.ok_or_else(|| no_group(call.args[2], call.args[3]))
}

/// `XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]`.
pub fn create(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (options, name, group) =
            (GroupOptions::parse(call.args, true)?, call.args[2], call.args[3]);
        let key = StreamKey::open(call.views, name)?;
        if !key.exists() && !options.creates_stream {
            return Err(NO_KEY.into());
        }
        require_usage(call.args, call.args.len() <= 8)?;
        let (stream, header) = (key.stream(), key.stream().header());
        let id = if call.args[4] == b"$" { header.last_id } else { parse_id(call.args[4])? };
        if stream.has_group(group) {
            return Err("BUSYGROUP Consumer Group name already exists".into());
        }
        let mut edits = StreamEdits::new(stream);
        if !key.exists() {
            edits.set_header(&header);
        }
        edits.remove_group(group);
        let vector = call.views.version_vector(name);
        edits.position_group(group, (id, options.entries_read(stream)), &vector);
        commit(call, name, edits, CREATE);
        call.reply.ok();
        Ok(())
    });
}

/// `XGROUP SETID key group id|$ [ENTRIESREAD count]`.
pub(crate) fn set_id(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (options, key) = (GroupOptions::parse(call.args, false)?, key_with_group(call)?);
        require_usage(call.args, call.args.len() <= 7)?;
        let (stream, name) = (key.stream(), call.args[2]);
        let id = match call.args[4] {
            b"$" => stream.header().last_id,
            text => parse_id_or_extreme(text, 0)?,
        };
        let (mut edits, vector) = (StreamEdits::new(stream), call.views.version_vector(name));
        edits.position_group(call.args[3], (id, options.entries_read(stream)), &vector);
        commit(call, name, edits, SETID);
        call.reply.ok();
        Ok(())
    });
}

/// `XGROUP DESTROY key group`.
pub(crate) fn destroy(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (key, group) = (existing_key(call)?, call.args[3]);
        let exists = key.stream().has_group(group);
        if exists {
            let mut edits = StreamEdits::new(key.stream());
            edits.remove_group(group);
            commit(call, call.args[2], edits, DESTROY);
        }
        call.reply.integer(exists.into());
        Ok(())
    });
}

/// `XGROUP CREATECONSUMER key group consumer`.
pub(crate) fn create_consumer(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let key = key_with_group(call)?;
        let mut edits = StreamEdits::new(key.stream());
        let consumer = Consumer::of(key.stream(), call.args[3], call.args[4]);
        if consumer.is_new() {
            consumer.touch(&mut edits, call.now, false);
        }
        commit(call, call.args[2], edits, CREATE_CONSUMER);
        call.reply.integer(consumer.is_new().into());
        Ok(())
    });
}

/// `XGROUP DELCONSUMER key group consumer`.
pub(crate) fn delete_consumer(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let (key, group, consumer) = (key_with_group(call)?, call.args[3], call.args[4]);
        let (mut edits, mut count) = (StreamEdits::new(key.stream()), 0usize);
        let owned = PendingQuery::starting_at(StreamId::MIN, Some(consumer));
        key.stream().scan_pending(group, &owned, |_, _| {
            count += 1;
            true
        });
        match count == key.stream().pending_count(group) {
            true => edits.remove_all_pending(group),
            false => key.stream().scan_pending(group, &owned, |id, _| {
                edits.remove_pending(group, id);
                true
            }),
        }
        if key.stream().consumer(group, consumer).is_some() {
            edits.remove_consumer(group, consumer);
        }
        commit(call, call.args[2], edits, DELETE_CONSUMER);
        call.reply.integer(to_integer(count));
        Ok(())
    });
}

/// The consumer that a command names, which it creates if necessary.
pub(super) struct Consumer<'c> {
    pub(super) group: &'c [u8],
    pub(super) name: &'c [u8],
    times: Option<ConsumerTimes>,
}

impl<'c> Consumer<'c> {
    pub(super) fn of(stream: StreamView<'_>, group: &'c [u8], name: &'c [u8]) -> Consumer<'c> {
        Consumer { group, name, times: stream.consumer(group, name) }
    }

    const fn is_new(&self) -> bool {
        self.times.is_none()
    }

    /// Records the consumer's command, after its other `edits`, and returns the events.
    pub(super) fn touch(
        &self,
        edits: &mut StreamEdits<'_>,
        now: UnixMs,
        is_active: bool,
    ) -> KeyEvents {
        let active_at = is_active.then_some(now).or(self.times.and_then(|times| times.active_at));
        let times = ConsumerTimes { seen_at: now, active_at };
        let is_stale =
            |old: ConsumerTimes| now.0.saturating_sub(old.seen_at.0) >= POLL_RECORD_INTERVAL_MS;
        if self.times.is_none_or(is_stale) || !edits.is_empty() && self.times != Some(times) {
            edits.set_consumer(self.group, self.name, &times);
        }
        if self.is_new() { CREATE_CONSUMER } else { &[] }
    }
}
