//! Applies a command stream exactly once, in transactions that carry a
//! [progress marker](super::progress_marker).
//!
//! Invariants: a batch is sent only after the one before it is applied. A command that reads
//! [another scope](super::command_split) is a batch of its own, so until its marker is written,
//! every attempt reads the same values. Between transactions the connection is in database 0.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use kvorum_base::limits::{REQUEST_ARGUMENTS_MAX, VALUE_SIZE_MAX};
use kvorum_command::spec::error::TXN_TOO_LARGE;
use kvorum_command::spec::parse::is_keyword;
use kvorum_command::string::bloom;
use kvorum_command::table::resolve;
use kvorum_json::rounding::has_rounded_number;
use kvorum_rdb::payload;
use kvorum_resp::value::RespValue;

use super::bulk_writer::BulkWriter;
use super::command_split::{CommandPart, ScratchCopy, split_command};
use super::command_stream::StreamedCommand;
use super::connection::{
    is_temporary, is_uncertain, receive_transaction, send_transaction, successful,
};
use super::deadline::HeldDeadlines;
use super::document_write::{DocumentWrite, JsonModule};
use super::indexes::{is_repeat, replayed_index_command};
use super::progress_marker::{parse_marker, read_markers};
use super::report::TransferReport;
use super::scope_map::{MarkerScope, ScopeMap};
use super::source::SlotRanges;
use super::source_check::slots_moved;
use super::stream_options::drop_replica_options;
use super::target::{DIVERGED, RetryTimer, TargetCluster, diverged, key_misfit};
use super::{about, describe_key, now_ms, parse_number, printable};
use kvorum_net::resp_connection::{RespConnection, put_request};

const BATCH_COMMANDS_MIN: usize = 16;
const BATCH_COMMANDS_MAX: usize = 1_024;
const BATCH_SIZE_MAX: usize = 1 << 20;

/// Batches shrink if one takes longer. A node that spends seconds on one transaction is taken for
/// dead, and each retry would end the same way.
const BATCH_TIME_MAX: Duration = Duration::from_millis(500);

/// How long an acknowledged transaction may take to reach a new coordinator.
const CATCH_UP_MAX: Duration = Duration::from_secs(15);

/// Commands that change nothing that Kvorum stores. The last two are about idempotent producers.
const IGNORED: &[&str] =
    &["ping", "replconf", "multi", "exec", "publish", "spublish", "xcfgset", "xidmprecord"];

/// What an atomic slot migration of Redis or Valkey adds to a stream.
const MIGRATION_COMMANDS: &[&str] = &["cluster", "trimslots"];

const LOST_COMMANDS: &str = "the cluster lacks commands that it had acknowledged";

/// Why the markers no longer say what is applied.
pub(super) const SCOPES_CHANGED: &str = "the cluster's keyspaces or layout have changed";

/// A point in a stream from which it can be replayed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct StreamPosition {
    pub(super) offset: u64,
    pub(super) database: u64,
    /// The last marker that was acknowledged. A cluster that lacks it has lost writes.
    pub(super) last_marker: Option<(MarkerScope, u64)>,
}

struct QueuedCommand {
    database: u64,
    part: CommandPart,
    offsets: Range<u64>,
}

impl QueuedCommand {
    /// Names the command and its key as the source did.
    fn describe(&self) -> String {
        let original = |arg: &Bytes| {
            let copy = self.part.copies.iter().find(|copy| copy.scratch == arg);
            copy.map_or(arg, |copy| &copy.original).clone()
        };
        describe_command(self.database, &self.part.args.iter().map(original).collect::<Vec<_>>())
    }
}

/// The encoded requests of a transaction.
#[derive(Default)]
struct TransactionBody {
    requests: Vec<u8>,
    /// For each request, the index of the command that it serves.
    origins: Vec<Option<usize>>,
    database: u64,
}

impl TransactionBody {
    fn select(&mut self, database: u64) {
        if std::mem::replace(&mut self.database, database) != database {
            put_request(&mut self.requests, &["SELECT", &database.to_string()]);
            self.origins.push(None);
        }
    }

    fn push(&mut self, database: u64, args: &[Bytes], origin: Option<usize>) {
        self.select(database);
        put_request(&mut self.requests, args);
        self.origins.push(origin);
    }
}

/// One connection's part in applying the stream.
struct ReplayAttempt {
    connection: RespConnection,
    marker_field: String,
    /// The offset of the first command that it has sent in each scope.
    first_offsets: HashMap<MarkerScope, u64>,
}

/// Why a batch is not known to be applied.
enum BatchError {
    Temporary(io::Error),
    Fatal(io::Error),
}

impl From<io::Error> for BatchError {
    fn from(why: io::Error) -> BatchError {
        if why.kind() == DIVERGED { BatchError::Fatal(why) } else { BatchError::Temporary(why) }
    }
}

pub(super) struct Replayer<'t> {
    /// `None` in a dry run.
    target: Option<&'t TargetCluster>,
    stream: String,
    /// The slots of the primary whose stream it is.
    slots: SlotRanges,
    scopes: Rc<ScopeMap>,
    /// Behind the last command that was pushed.
    position: StreamPosition,
    batch: BTreeMap<MarkerScope, Vec<QueuedCommand>>,
    batch_commands: usize,
    batch_commands_max: usize,
    batch_size: usize,
    /// Whether the batch has changed too much for one transaction, and is applied command by command.
    is_batch_split: bool,
    /// The end of the last command that is known to be applied in each scope.
    applied: HashMap<MarkerScope, u64>,
    attempt: Option<ReplayAttempt>,
    /// Whether an earlier attempt, perhaps of another process, has ended with an unknown outcome.
    pub(super) has_failed_attempt: bool,
    pub(super) json_module: JsonModule,
    /// Whether a deadline may depend on `json_module`.
    pub(super) has_assumed_module: bool,
}

/// Whether a command cannot run in a transaction. Repeating it does no harm as long as no later
/// command has been applied.
pub(super) fn is_barrier(command: &StreamedCommand) -> bool {
    ["flushall", "flushdb", "function", "script"].iter().any(|it| is_keyword(&command.args[0], it))
        || replayed_index_command(&command.args).is_some()
}

impl<'t> Replayer<'t> {
    /// `stream` names the stream in the markers.
    pub(super) fn new(
        target: Option<&'t TargetCluster>,
        scopes: Rc<ScopeMap>,
        stream: String,
        slots: SlotRanges,
        position: StreamPosition,
    ) -> Replayer<'t> {
        Replayer {
            target,
            stream,
            slots,
            scopes,
            position,
            batch: BTreeMap::new(),
            batch_commands: 0,
            batch_commands_max: BATCH_COMMANDS_MIN,
            batch_size: 0,
            is_batch_split: false,
            applied: position.last_marker.into_iter().collect(),
            attempt: None,
            has_failed_attempt: false,
            json_module: JsonModule::default(),
            has_assumed_module: false,
        }
    }

    /// Where to resume. It holds only directly after a [`flush`](Self::flush).
    pub(super) fn position(&self) -> StreamPosition {
        self.position
    }

    pub(super) fn is_full(&self) -> bool {
        self.batch_commands >= self.batch_commands_max || self.batch_size >= BATCH_SIZE_MAX
    }

    /// Selects database 0, as at the start of a file.
    pub(super) fn reset_database(&mut self) {
        self.position.database = 0;
    }

    /// Passes over a command whose keys are copied instead.
    pub(super) fn skip(&mut self, command: &StreamedCommand, report: &mut TransferReport) {
        self.position.offset = command.offsets.end;
        self.batch_commands += 1;
        report.commands += 1;
    }

    /// Adds a command that is no [barrier](is_barrier) to the batch.
    pub(super) fn push(
        &mut self,
        command: StreamedCommand,
        held: &mut HeldDeadlines,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        let StreamedCommand { mut args, offsets } = command;
        let (name, database) = (printable(&args[0]).to_ascii_lowercase(), self.position.database);
        self.position.offset = offsets.end;
        match (name.as_str(), &args[1..]) {
            (name, _) if IGNORED.contains(&name) => return Ok(()),
            ("select", [number]) => {
                let invalid =
                    || io::Error::other(format!("invalid SELECT at offset {}", offsets.start));
                self.position.database = parse_number(number).ok_or_else(invalid)?;
                return Ok(());
            }
            ("swapdb", _) => {
                return Err(io::Error::other(
                    "the source ran SWAPDB, which Kvorum lacks; to start again, delete the --spool \
                     directory and run FLUSHALL on Kvorum",
                ));
            }
            (name, _) if MIGRATION_COMMANDS.contains(&name) && !self.slots.is_all() => {
                return Err(slots_moved("a primary has replicated a migration"));
            }
            ("xadd" | "xtrim", _) => {
                if !drop_replica_options(&mut args) {
                    return Ok(());
                }
            }
            ("restore" | "restore-asking", [key, _, dumped, ..]) if payload::is_rounded(dumped) => {
                report.add_rounded(database, key);
                held.hold_in(&name, &mut args, now_ms());
            }
            _ => held.hold_in(&name, &mut args, now_ms()),
        }
        let mut parts = match self.split(database, &args)? {
            Ok(parts) => parts,
            Err(why) => {
                report.add_unsupported(format!("{}: {why}", describe_command(database, &args)));
                return Ok(());
            }
        };
        if let Some(DocumentWrite::Roots(roots)) = DocumentWrite::of(&args) {
            self.has_assumed_module |= held.has_keys;
            for (key, text) in roots {
                if has_rounded_number(text) {
                    report.add_rounded(database, key);
                }
                if held.has_keys && self.json_module == JsonModule::ValkeyJson {
                    let (scope, args) =
                        (self.scopes.scope_of(key), vec!["PERSIST".into(), key.clone()]);
                    parts.push(CommandPart { scope, args, copies: Vec::new() });
                }
            }
        }
        report.commands += 1;
        for part in parts {
            self.batch_commands += 1;
            self.batch_size += part.args.iter().map(Bytes::len).sum::<usize>();
            let is_alone = !part.copies.is_empty();
            if is_alone {
                self.apply_queued(report)?;
            }
            let queue = self.batch.entry(part.scope).or_default();
            queue.push(QueuedCommand { database, part, offsets: offsets.clone() });
            if is_alone {
                self.apply_queued(report)?;
            }
        }
        Ok(())
    }

    /// The parts of a command, or why Kvorum cannot take it. Fails if slots have moved.
    fn split(&self, database: u64, args: &[Bytes]) -> io::Result<Result<Vec<CommandPart>, String>> {
        let words: Vec<&[u8]> = args.iter().map(|arg| &arg[..]).collect();
        let Ok(spec) = resolve(&words) else {
            return Ok(Err("unknown command, or unknown arguments".into()));
        };
        let keys: Vec<usize> = spec.key_positions(&words).into_iter().flatten().collect();
        // A file must not reach SHUTDOWN, CONFIG or other commands that Redis never logs.
        if keys.is_empty() && spec.name != "eval" {
            return Ok(Err("it writes no key".into()));
        }
        for key in keys.iter().map(|&at| words[at]) {
            // The key is in two streams then, which have no common order.
            if !self.slots.has_key(key) {
                let key = describe_key(database, key);
                return Err(slots_moved(format_args!("{key} is at another primary")));
            }
            if let Some(why) = key_misfit(self.target, database, key) {
                return Ok(Err(why));
            }
        }
        let parts = split_command(&self.scopes, spec, args, &keys);
        // A node closes the connection at such a request, which looks like an outage.
        let size_max = self.target.map_or(VALUE_SIZE_MAX, |target| target.argument_size_max);
        if args.iter().any(|arg| arg.len() > size_max) {
            return Ok(Err("an argument is longer than proto-max-bulk-len".into()));
        }
        if parts.iter().flatten().any(|part| part.args.len() > REQUEST_ARGUMENTS_MAX) {
            return Ok(Err(format!("it has more than {REQUEST_ARGUMENTS_MAX} arguments")));
        }
        Ok(parts.ok_or_else(|| "its keys are in several slots or keyspaces".into()))
    }

    /// Applies the batch, and adapts the size of the next.
    pub(super) fn flush(&mut self, report: &mut TransferReport) -> io::Result<()> {
        let started_at = Instant::now();
        self.apply_queued(report)?;
        let limit = match started_at.elapsed() {
            time if time > BATCH_TIME_MAX => self.batch_commands_max / 2,
            time if time < BATCH_TIME_MAX / 2 && self.is_full() => self.batch_commands_max * 2,
            _ => self.batch_commands_max,
        };
        self.batch_commands_max = limit.clamp(BATCH_COMMANDS_MIN, BATCH_COMMANDS_MAX);
        (self.batch_commands, self.batch_size) = (0, 0);
        Ok(())
    }

    fn apply_queued(&mut self, report: &mut TransferReport) -> io::Result<()> {
        let Some(target) = self.target else {
            self.batch.clear();
            return Ok(());
        };
        report.check_supported()?;
        let (timer, mut is_announced) = (target.retry_timer(), false);
        while !self.batch.is_empty() {
            match self.try_batch(target, report) {
                Ok(()) => {}
                Err(BatchError::Fatal(why)) => return Err(why),
                Err(BatchError::Temporary(why)) => {
                    if !std::mem::replace(&mut is_announced, true) {
                        report.notice(&format!("Kvorum did not confirm a batch ({why}); retrying"));
                    }
                    (self.attempt, self.has_failed_attempt) = (None, true);
                    target.prefer_next_member();
                    timer.wait(why)?;
                }
            }
        }
        self.is_batch_split = false;
        report.check_supported()
    }

    /// Fails if the markers show that a batch took effect twice.
    pub(super) fn check_for_duplicates(&self) -> io::Result<()> {
        let Some(target) = self.target.filter(|_| self.has_failed_attempt) else { return Ok(()) };
        let timer = target.retry_timer();
        loop {
            match read_markers(&mut target.connect()?, &self.stream, &self.scopes) {
                Err(why) if why.kind() != DIVERGED => timer.wait(why)?,
                outcome => return outcome.map(drop),
            }
        }
    }

    /// The same at the end. Also fails if a failover has lost the last batches.
    pub(super) fn check_complete(&mut self) -> io::Result<()> {
        let Some(target) = self.target else { return Ok(()) };
        let timer = target.retry_timer();
        loop {
            match self.learn_applied(&mut target.connect()?) {
                Err(why) if why.kind() != DIVERGED => timer.wait(why)?,
                outcome => return outcome,
            }
        }
    }

    /// Connects, and learns what is applied.
    fn begin_attempt(&mut self, target: &TargetCluster) -> Result<ReplayAttempt, BatchError> {
        let mut connection = target.connect().map_err(BatchError::Fatal)?;
        if self.has_failed_attempt {
            self.learn_applied(&mut connection)?;
        }
        let marker_field = format!("{}:{:016x}", self.stream, fastrand::u64(..));
        Ok(ReplayAttempt { connection, marker_field, first_offsets: HashMap::new() })
    }

    fn learn_applied(&mut self, connection: &mut RespConnection) -> io::Result<()> {
        let timer = RetryTimer::new(CATCH_UP_MAX);
        loop {
            let found = read_markers(connection, &self.stream, &self.scopes)?;
            if self.applied.iter().all(|(scope, end)| found.get(scope) >= Some(end)) {
                self.applied = found;
                return Ok(());
            }
            timer.wait(diverged(LOST_COMMANDS))?;
        }
    }

    /// Sends a transaction for each scope of the batch, and removes those that are applied.
    fn try_batch(
        &mut self,
        target: &TargetCluster,
        report: &mut TransferReport,
    ) -> Result<(), BatchError> {
        let mut attempt = self.attempt.take().map_or_else(|| self.begin_attempt(target), Ok)?;
        self.batch.retain(|scope, commands| {
            let end = self.applied.get(scope).copied();
            commands.retain(|command| end < Some(command.offsets.end));
            !commands.is_empty()
        });
        let (mut sent, is_split) = (Vec::new(), self.is_batch_split);
        for (&scope, commands) in &self.batch {
            // A marker cannot stand between the parts of one command.
            let count =
                commands.partition_point(|it| !is_split || it.offsets == commands[0].offsets);
            let body = self.build_transaction(&mut attempt, scope, &commands[..count], report)?;
            send_transaction(&mut attempt.connection, &body.requests);
            sent.push((scope, count, body.origins));
        }
        // Every reply is read, since only this attempt can learn of a command that has failed.
        let mut failure = None;
        for (scope, count, origins) in sent {
            let replies = match receive_transaction(&mut attempt.connection, origins.len())? {
                Ok(replies) => replies,
                Err(rejection)
                    if !is_split && rejection.text.ends_with(TXN_TOO_LARGE.as_bytes()) =>
                {
                    self.is_batch_split = true;
                    continue;
                }
                Err(rejection) => {
                    let index = rejection.request.and_then(|nth| origins[nth]).unwrap_or(0);
                    let command = &self.batch[&scope][index];
                    failure.get_or_insert_with(|| self.explain(command, &rejection.text));
                    continue;
                }
            };
            let commands = Vec::from_iter(self.batch.entry(scope).or_default().drain(..count));
            for (reply, origin) in replies.into_iter().zip(origins) {
                let Some(why) = failure_in(reply) else { continue };
                let command = commands[origin.unwrap_or(0)].describe();
                if origin.is_none() {
                    return Err(diverged(format!("the progress marker of {command}: {why}")).into());
                }
                report.add_unsupported(format!("{command}: {why}"));
            }
            self.position.last_marker = commands.last().map(|last| (scope, last.offsets.end));
            self.applied.extend(self.position.last_marker);
        }
        self.batch.retain(|_, rest| !rest.is_empty());
        self.attempt = Some(attempt);
        failure.map_or(Ok(()), Err)
    }

    /// The transaction that applies `commands` and advances the marker of their scope.
    fn build_transaction(
        &self,
        attempt: &mut ReplayAttempt,
        scope: MarkerScope,
        commands: &[QueuedCommand],
        report: &mut TransferReport,
    ) -> Result<TransactionBody, BatchError> {
        let mut body = TransactionBody::default();
        // The marker comes first, since no write may follow one that exceeds a transaction's size.
        let first = *attempt.first_offsets.entry(scope).or_insert(commands[0].offsets.start);
        let range = format!("{first}-{}", commands[commands.len() - 1].offsets.end);
        let (key, field) = (self.scopes.marker_key(scope), attempt.marker_field.clone());
        body.push(0, &["HSET".into(), key, field.into(), range.into()], None);
        for (index, command) in commands.iter().enumerate() {
            let mut push = |args: &[Bytes]| body.push(command.database, args, Some(index));
            for copy in &command.part.copies {
                let replies = self.read_original(&mut attempt.connection, command, copy)?;
                match replies.into_iter().map(successful).collect::<io::Result<Vec<_>>>() {
                    Ok(replies) => copy.write_request(&replies).iter().for_each(|args| push(args)),
                    Err(why) => report.add_unsupported(format!("{}: {why}", command.describe())),
                }
            }
            push(&command.part.args);
            for copy in &command.part.copies {
                push(&["UNLINK".into(), copy.scratch.clone()]);
            }
        }
        body.select(0);
        Ok(body)
    }

    /// Reads a key of another scope. The marker that is read with it proves that the key is as it
    /// was just before `command`, whichever replica answers.
    fn read_original(
        &self,
        connection: &mut RespConnection,
        command: &QueuedCommand,
        copy: &ScratchCopy,
    ) -> Result<Vec<RespValue>, BatchError> {
        let (scope, mut body) = (self.scopes.scope_of(&copy.original), TransactionBody::default());
        copy.read_requests().iter().for_each(|args| body.push(command.database, args, Some(0)));
        body.push(0, &["HGETALL".into(), self.scopes.marker_key(scope)], None);
        send_transaction(connection, &body.requests);
        let replies = receive_transaction(connection, body.origins.len())?;
        let mut replies = replies.map_err(|rejection| self.explain(command, &rejection.text))?;
        let end = parse_marker(replies.pop().expect("one for each request"), &self.stream)?;
        if end > Some(command.offsets.start) {
            return Err(BatchError::Fatal(diverged(LOST_COMMANDS)));
        }
        if end < self.applied.get(&scope).copied() {
            return Err(BatchError::Temporary(io::Error::other(LOST_COMMANDS)));
        }
        Ok(replies.into_iter().zip(body.origins).filter_map(|(it, of)| of.and(Some(it))).collect())
    }

    /// The error for a transaction with `command` that the cluster has rejected as a whole.
    fn explain(&self, command: &QueuedCommand, reply: &[u8]) -> BatchError {
        let why = about(
            format_args!("the batch with {}", command.describe()),
            io::Error::other(printable(reply)),
        );
        if is_temporary(reply) || is_uncertain(reply) {
            return BatchError::Temporary(why);
        }
        BatchError::Fatal(match ScopeMap::discover(self.target) {
            Ok(now) if now.digest() != self.scopes.digest() => diverged(SCOPES_CHANGED),
            _ => why,
        })
    }

    /// Forgets the markers, which a flush is about to remove.
    pub(super) fn forget_markers(&mut self) {
        self.applied.clear();
        (self.position.last_marker, self.attempt) = (None, None);
    }

    /// Runs a [barrier](is_barrier). The batch must be empty. Returns the databases that it has
    /// flushed.
    pub(super) fn run_barrier(
        &mut self,
        command: StreamedCommand,
        report: &mut TransferReport,
    ) -> io::Result<Range<u64>> {
        self.position.offset = command.offsets.end;
        report.commands += 1;
        let mut args: Vec<&[u8]> = command.args.iter().map(|arg| &arg[..]).collect();
        let is = |at: usize, word| command.args.get(at).is_some_and(|arg| is_keyword(arg, word));
        let only_database = is(0, "flushdb").then_some(self.position.database);
        let Some(target) = self.target else { return Ok(0..0) };
        let mut flushed = 0..0;
        if is(0, "flushall") || is(0, "flushdb") {
            if key_misfit(self.target, only_database.unwrap_or(0), b"").is_some() {
                return Ok(0..0);
            }
            flushed = only_database.map_or(0..target.databases, |only| only..only + 1);
            if !self.slots.is_all() {
                return self.clear_slots(target, only_database).map(|()| flushed);
            }
            self.forget_markers();
        } else if let Some(command) = replayed_index_command(&command.args) {
            args = command;
        } else if is(1, "load") && is(0, "function") && !is(2, "replace") {
            args.insert(2, b"REPLACE");
        } else if is(1, "restore") && args.len() >= 3 && !is(3, "flush") {
            args.splice(3.., [b"REPLACE".as_slice()]);
        }
        match target.ask_until_answered(only_database.unwrap_or(0), &args)? {
            // Every primary of a cluster deletes the library, and changes the index.
            RespValue::Error(text) if text.ends_with(b"Library not found") || is_repeat(&text) => {}
            RespValue::Error(text) => {
                report.add_unsupported(format!("{}: {}", printable(args[0]), printable(&text)));
            }
            _ => {}
        }
        report.check_supported().map(|()| flushed)
    }

    /// Deletes the keys of this stream's slots, and no others.
    fn clear_slots(&self, target: &TargetCluster, only_database: Option<u64>) -> io::Result<()> {
        let mut writer = BulkWriter::new(target);
        target.for_each_page(|_, database, keys| {
            let is_cleared = |key: &&Bytes| {
                only_database.is_none_or(|only| only == database)
                    && self.slots.has_key(key)
                    && !self.scopes.is_marker(database, key)
            };
            let mut cleared = keys.iter().filter(is_cleared);
            cleared.try_for_each(|key| writer.write(database, &[b"UNLINK", key]))
        })?;
        writer.drain()
    }
}

/// Names a command and, if it is known to have one, its key. Other arguments may be secret.
fn describe_command(database: u64, args: &[Bytes]) -> String {
    let words: Vec<&[u8]> = args.iter().map(|arg| &arg[..]).collect();
    let key_at = match resolve(&words) {
        Ok(spec) => spec.key_positions(&words).into_iter().flatten().next(),
        Err(_) => Some(1),
    };
    let name = printable(words[0]).to_ascii_uppercase();
    match key_at.and_then(|at| words.get(at)) {
        Some(key) => format!("{name} on {}", describe_key(database, key)),
        None => name,
    }
}

/// Why a replayed command has not done what it did at the source. BF.MADD and BF.INSERT end their
/// replies with the error. A filter that is full here was full there, which Redis logs all the same.
fn failure_in(reply: RespValue) -> Option<io::Error> {
    let last = reply.as_items().and_then(<[_]>::last).unwrap_or(&reply);
    match last {
        RespValue::Error(text) if text != bloom::FULL.as_bytes() => successful(last.clone()).err(),
        _ => None,
    }
}
