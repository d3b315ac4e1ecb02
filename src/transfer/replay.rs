//! Applies a command stream exactly once, in transactions that carry a
//! [progress marker](super::progress_marker).
//!
//! Invariants: a batch is sent only after the one before it is applied. Between transactions the
//! connection is in database 0.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::command::spec::ExecKind;
use crate::command::spec::parse::is_keyword;
use crate::command::table::resolve;
use crate::resp::value::RespValue;
use crate::ring::slot::slot_of;

use super::bulk_writer::BulkWriter;
use super::command_stream::StreamedCommand;
use super::connection::{RespConnection, is_temporary, is_uncertain, put_request, successful};
use super::deadline::HeldDeadlines;
use super::key_scan::for_each_page;
use super::progress_marker::{MarkerScope, is_marker, marker_key, read_markers};
use super::report::TransferReport;
use super::source::SlotRanges;
use super::target::{DIVERGED, RetryTimer, TargetCluster, diverged, is_spread, key_misfit};
use super::{about, describe_key, now_ms, parse_number, printable};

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
    args: Vec<Bytes>,
    offsets: Range<u64>,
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

pub(super) struct Replayer<'t> {
    /// `None` in a dry run.
    target: Option<&'t TargetCluster>,
    stream: String,
    /// The slots that a flush in this stream clears.
    slots: SlotRanges,
    is_spread: bool,
    /// Behind the last command that was pushed.
    position: StreamPosition,
    batch: BTreeMap<MarkerScope, Vec<QueuedCommand>>,
    batch_commands: usize,
    batch_commands_max: usize,
    batch_size: usize,
    /// The end of the last command that is known to be applied in each scope.
    applied: HashMap<MarkerScope, u64>,
    attempt: Option<ReplayAttempt>,
    /// Whether an earlier attempt, perhaps of another process, has ended with an unknown outcome.
    pub(super) has_failed_attempt: bool,
}

/// Whether a command cannot run in a transaction. Repeating it does no harm as long as no later
/// command has been applied.
pub(super) fn is_barrier(command: &StreamedCommand) -> bool {
    ["flushall", "flushdb", "function", "script"].iter().any(|it| is_keyword(&command.args[0], it))
}

impl<'t> Replayer<'t> {
    /// `stream` names the stream in the markers.
    pub(super) fn new(
        target: Option<&'t TargetCluster>,
        stream: String,
        slots: SlotRanges,
        position: StreamPosition,
    ) -> io::Result<Replayer<'t>> {
        let is_spread = target.map_or(Ok(false), |target| is_spread(&mut target.connect()?))?;
        Ok(Replayer {
            target,
            stream,
            slots,
            is_spread,
            position,
            batch: BTreeMap::new(),
            batch_commands: 0,
            batch_commands_max: BATCH_COMMANDS_MIN,
            batch_size: 0,
            applied: position.last_marker.into_iter().collect(),
            attempt: None,
            has_failed_attempt: false,
        })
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
            _ => held.hold_in(&name, &mut args, now_ms()),
        }
        let parts = match self.split(database, args) {
            Ok(parts) => parts,
            Err(why) => {
                report.add_unsupported(why);
                return Ok(());
            }
        };
        report.commands += 1;
        for (scope, args) in parts {
            self.batch_commands += 1;
            self.batch_size += args.iter().map(Bytes::len).sum::<usize>();
            let queued = QueuedCommand { database, args, offsets: offsets.clone() };
            self.batch.entry(scope).or_default().push(queued);
        }
        Ok(())
    }

    /// The command, or its parts, each with its scope. The error says why it cannot be applied.
    fn split(
        &self,
        database: u64,
        args: Vec<Bytes>,
    ) -> Result<Vec<(MarkerScope, Vec<Bytes>)>, String> {
        let words: Vec<&[u8]> = args.iter().map(|arg| &arg[..]).collect();
        let reject = |why: &str| format!("{}: {why}", describe_command(database, &args));
        let spec = resolve(&words).map_err(|_| reject("unknown command, or unknown arguments"))?;
        let keys: Vec<&[u8]> =
            spec.key_positions(&words).into_iter().flatten().map(|at| words[at]).collect();
        // A file must not reach SHUTDOWN, CONFIG or other commands that Redis never logs.
        if keys.is_empty() && spec.name != "eval" {
            return Err(reject("it writes no key"));
        }
        if let Some(why) = keys.iter().find_map(|key| key_misfit(self.target, database, key)) {
            return Err(reject(&why));
        }
        let scope_of = |key: &[u8]| self.is_spread.then(|| slot_of(key).0);
        let scope = scope_of(keys.first().unwrap_or(&&b""[..]));
        if keys.iter().all(|key| scope_of(key) == scope) {
            return Ok(vec![(scope, args)]);
        }
        let ExecKind::PerKey { stride, .. } = spec.run else {
            return Err(reject("its keys are in several slots, which needs the layout `together`"));
        };
        let part = |part: &[Bytes]| (scope_of(&part[0]), [&args[..1], part].concat());
        Ok(args[1..].chunks(stride).map(part).collect())
    }

    /// Applies the batch.
    pub(super) fn flush(&mut self, report: &mut TransferReport) -> io::Result<()> {
        if let Some(target) = self.target {
            report.check_supported()?;
            let (timer, mut is_announced) = (target.retry_timer(), false);
            let started_at = Instant::now();
            while !self.batch.is_empty() {
                match self.try_batch(target, report) {
                    Ok(()) => {}
                    Err(BatchError::Fatal(why)) => return Err(why),
                    Err(BatchError::Temporary(why)) => {
                        if !std::mem::replace(&mut is_announced, true) {
                            report.notice(&format!(
                                "Kvorum did not confirm a batch ({why}); retrying"
                            ));
                        }
                        (self.attempt, self.has_failed_attempt) = (None, true);
                        target.prefer_next_member();
                        timer.wait(why)?;
                    }
                }
            }
            report.check_supported()?;
            let limit = match started_at.elapsed() {
                time if time > BATCH_TIME_MAX => self.batch_commands_max / 2,
                time if time < BATCH_TIME_MAX / 2 && self.is_full() => self.batch_commands_max * 2,
                _ => self.batch_commands_max,
            };
            self.batch_commands_max = limit.clamp(BATCH_COMMANDS_MIN, BATCH_COMMANDS_MAX);
        }
        self.batch.clear();
        (self.batch_commands, self.batch_size) = (0, 0);
        Ok(())
    }

    /// Fails if the markers show that a batch took effect twice.
    pub(super) fn check_for_duplicates(&self) -> io::Result<()> {
        let Some(target) = self.target.filter(|_| self.has_failed_attempt) else { return Ok(()) };
        let timer = target.retry_timer();
        loop {
            match read_markers(&mut target.connect()?, &self.stream, self.is_spread) {
                Err(why) if why.kind() != DIVERGED => timer.wait(why)?,
                outcome => return outcome.map(drop),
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

    fn learn_applied(&mut self, connection: &mut RespConnection) -> Result<(), BatchError> {
        let timer = RetryTimer::new(CATCH_UP_MAX);
        loop {
            let found = match read_markers(connection, &self.stream, self.is_spread) {
                Ok(found) => found,
                Err(why) if why.kind() == DIVERGED => return Err(BatchError::Fatal(why)),
                Err(why) => return Err(BatchError::Temporary(why)),
            };
            if self.applied.iter().all(|(scope, end)| found.get(scope) >= Some(end)) {
                self.applied = found;
                return Ok(());
            }
            let lost = diverged("the cluster lacks commands that it had acknowledged");
            timer.wait(lost).map_err(BatchError::Fatal)?;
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
        let sent: Vec<_> =
            self.batch.iter().map(|(it, all)| (*it, attempt.send(*it, all))).collect();
        let mut rejection = None;
        for (scope, origins) in sent {
            let outcome = attempt.connection.receive_transaction(origins.len());
            let replies = match outcome.map_err(BatchError::Temporary)? {
                Ok(replies) => replies,
                Err(text) if is_temporary(&text) || is_uncertain(&text) => {
                    rejection = Some(io::Error::other(printable(&text)));
                    continue;
                }
                Err(text) => return Err(BatchError::Fatal(explain_rejection(&text))),
            };
            let commands = self.batch.remove(&scope).unwrap_or_default();
            for (reply, origin) in replies.into_iter().zip(origins) {
                match (successful(reply), origin.map(|index| &commands[index])) {
                    (Ok(_), _) => {}
                    (Err(why), Some(QueuedCommand { database, args, .. })) => {
                        report.add_unsupported(format!(
                            "{}: {why}",
                            describe_command(*database, args)
                        ));
                    }
                    (Err(why), None) => {
                        return Err(BatchError::Fatal(about("progress marker", why)));
                    }
                }
            }
            self.position.last_marker = commands.last().map(|last| (scope, last.offsets.end));
            self.applied.extend(self.position.last_marker);
        }
        self.attempt = Some(attempt);
        rejection.map_or(Ok(()), |why| Err(BatchError::Temporary(why)))
    }

    /// Forgets the markers, which a flush is about to remove.
    pub(super) fn forget_markers(&mut self) {
        self.applied.clear();
        (self.position.last_marker, self.attempt) = (None, None);
    }

    /// Runs a [barrier](is_barrier). The batch must be empty.
    pub(super) fn run_barrier(
        &mut self,
        command: StreamedCommand,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        self.position.offset = command.offsets.end;
        report.commands += 1;
        let mut args: Vec<&[u8]> = command.args.iter().map(|arg| &arg[..]).collect();
        let is = |at: usize, word| command.args.get(at).is_some_and(|arg| is_keyword(arg, word));
        let only_database = is(0, "flushdb").then_some(self.position.database);
        let Some(target) = self.target else { return Ok(()) };
        if is(0, "flushall") || is(0, "flushdb") {
            if key_misfit(self.target, only_database.unwrap_or(0), b"").is_some() {
                return Ok(());
            }
            if self.slots != SlotRanges::all() {
                return self.clear_slots(target, only_database);
            }
            self.forget_markers();
        } else if is(1, "load") && is(0, "function") && !is(2, "replace") {
            args.insert(2, b"REPLACE");
        } else if is(1, "restore") && args.len() >= 3 && !is(3, "flush") {
            args.splice(3.., [b"REPLACE".as_slice()]);
        }
        match target.ask_until_answered(only_database.unwrap_or(0), &args)? {
            // Every primary of a cluster deletes the library.
            RespValue::Error(text) if text.ends_with(b"Library not found") => {}
            RespValue::Error(text) => {
                report.add_unsupported(format!("{}: {}", printable(args[0]), printable(&text)));
            }
            _ => {}
        }
        report.check_supported()
    }

    /// Deletes the keys of this stream's slots, and no others.
    fn clear_slots(&self, target: &TargetCluster, only_database: Option<u64>) -> io::Result<()> {
        let mut writer = BulkWriter::new(target);
        for mut node in target.scan_connections()? {
            for_each_page(&mut node, |_, database, keys| {
                let is_cleared = |key: &&Bytes| {
                    only_database.is_none_or(|only| only == database)
                        && self.slots.has_key(key)
                        && !is_marker(database, key)
                };
                let mut cleared = keys.iter().filter(is_cleared);
                cleared.try_for_each(|key| writer.write(database, &[b"UNLINK", key], true))
            })?;
        }
        writer.drain()
    }
}

/// The error for a batch that the cluster has rejected as a whole.
fn explain_rejection(reply: &[u8]) -> io::Error {
    let advice = match reply.starts_with(b"CROSSSLOT ") {
        true => {
            "; a move cannot replay writes to a keyspace with its own N, layout or level linear"
        }
        false => "",
    };
    io::Error::other(format!("{}{advice}", printable(reply)))
}

impl ReplayAttempt {
    /// Queues a transaction. Returns the index in `commands` of each of its requests.
    fn send(&mut self, scope: MarkerScope, commands: &[QueuedCommand]) -> Vec<Option<usize>> {
        let (mut requests, mut origins, mut selected) = (Vec::new(), Vec::new(), 0);
        let mut push = |database: u64, args: &[Bytes], origin| {
            if std::mem::replace(&mut selected, database) != database {
                put_request(&mut requests, &["SELECT", &database.to_string()]);
                origins.push(None);
            }
            put_request(&mut requests, args);
            origins.push(origin);
        };
        for (index, command) in commands.iter().enumerate() {
            push(command.database, &command.args, Some(index));
        }
        let first = *self.first_offsets.entry(scope).or_insert(commands[0].offsets.start);
        let range = format!("{first}-{}", commands[commands.len() - 1].offsets.end);
        let field = self.marker_field.clone();
        push(0, &["HSET".into(), marker_key(scope), field.into(), range.into()], None);
        self.connection.send_transaction(&requests);
        origins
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
