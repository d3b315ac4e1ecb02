//! The request that writes a key or a part of one, and what its reply means.
//!
//! It is a [KV.RESTORE or KV.RESTOREPART](kvorum_command::kv::restore). Where a node is older or
//! the user may not run those, it is a *plain* SET, RESTORE or KV.SET, which has no deadline and
//! does not remove the copies of an earlier attempt.

use std::cell::LazyCell;
use std::io;

use smallvec::SmallVec;

use kvorum_command::key::dump::rdb_as_native_payload;
use kvorum_command::kv::restore::LATE_ERROR;
use kvorum_net::resp_connection::{RespConnection, put_request};
use kvorum_rdb::file::KeyHeader;
use kvorum_rdb::value::RdbValue;
use kvorum_rdb::{Dialect, payload};
use kvorum_resp::value::RespValue;

use super::connection::{Requester, is_temporary, is_uncertain, set_write_deadline};
use super::target::TargetCluster;
use super::write_deadline::WriteDeadline;
use super::{parse_number, printable};

/// The type name of a value that is sent as it is.
pub(super) const STRING: &str = "string";

/// When a write takes effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteMode {
    Replace,
    IfAbsent,
    /// Also if an earlier attempt has written the value, but was perhaps not replicated.
    IfAbsentOrEqual,
    /// It adds to a key that has so many elements or siblings.
    Append(u64),
}

/// One write of a key.
pub(super) struct KeyWrite {
    pub(super) key: KeyHeader,
    pub(super) type_name: &'static str,
    /// A string, or the DUMP payload of a collection.
    pub(super) payload: Vec<u8>,
    pub(super) mode: WriteMode,
}

/// What has become of a write. The texts are the reasons.
pub(super) enum WriteOutcome {
    Written,
    /// The key is not as the mode requires.
    Declined,
    /// Nothing was done, and only plain requests will do from now on.
    NeedsPlain,
    /// Nothing was done, and a later attempt may succeed.
    Postponed(String),
    /// Nothing was done, and no attempt will succeed.
    Refused(String),
    Uncertain(String),
}

/// The bytes of a string, or the DUMP payload of a collection.
pub(super) fn payload_of(value: RdbValue<'_>) -> Vec<u8> {
    match value {
        RdbValue::String(text) => text.into_owned(),
        // RDB cannot hold the entries to which concurrent writers gave the same id.
        RdbValue::Stream(ref all, _) if all.windows(2).any(|pair| pair[0].id == pair[1].id) => {
            rdb_as_native_payload(value).unwrap_or_default()
        }
        _ => payload::encode(&value, Dialect::Redis),
    }
}

impl KeyWrite {
    pub(super) fn new(key: KeyHeader, value: RdbValue<'_>, mode: WriteMode) -> KeyWrite {
        KeyWrite { key, type_name: value.type_name(), payload: payload_of(value), mode }
    }

    /// The write that deletes a key: that of an expired value.
    pub(super) fn deletion(database: u64, name: &[u8]) -> KeyWrite {
        let key = KeyHeader { database, name: name.to_vec(), expire_at: Some(1) };
        KeyWrite { key, type_name: STRING, payload: Vec::new(), mode: WriteMode::Replace }
    }

    pub(super) fn size(&self) -> usize {
        self.key.name.len() + self.payload.len()
    }

    /// Whether its plain request may be applied twice. Two coordinators that each create a list or
    /// a stream keep both sets of elements.
    pub(super) fn is_plain_repeatable(&self) -> bool {
        !matches!(self.type_name, "list" | "stream")
    }

    /// Appends the request; the plain one without a deadline. That cannot add to a collection.
    pub(super) fn encode(&self, deadline: Option<WriteDeadline>, out: &mut Vec<u8>) {
        let [mut at, mut before, mut count] = [itoa::Buffer::new(); 3];
        let (name, value) = (&self.key.name[..], &self.payload[..]);
        let at = self.key.expire_at.map(|ms| at.format(ms).as_bytes());
        let (is_string, mut args) = (self.type_name == STRING, SmallVec::<&[u8], 10>::new());
        match (deadline, self.mode) {
            (Some(_), WriteMode::Append(held)) => {
                let held = count.format(held).as_bytes();
                args.extend_from_slice_copy(&[b"KV.RESTOREPART", name, held, value]);
            }
            (Some(_), _) => args.extend_from_slice_copy(&[b"KV.RESTORE", name, value]),
            (None, mode) if !is_string => {
                debug_assert!(!matches!(mode, WriteMode::Append(_)), "the caller joins the parts");
                args.extend_from_slice_copy(&[
                    b"RESTORE",
                    name,
                    at.unwrap_or(b"0"),
                    value,
                    b"ABSTTL",
                ]);
                args.extend((mode == WriteMode::Replace).then_some(&b"REPLACE"[..]));
                return put_request(out, &args);
            }
            (None, WriteMode::Append(_)) => args.extend_from_slice_copy(&[b"KV.SET", name, value]),
            (None, _) => args.extend_from_slice_copy(&[b"SET", name, value]),
        }
        args.extend(at.into_iter().flat_map(|at| [&b"PXAT"[..], at]));
        if let Some(deadline) = deadline {
            args.extend_from_slice_copy(&[b"BEFORE", before.format(deadline.unix_ms).as_bytes()]);
            args.extend(is_string.then_some(&b"RAW"[..]));
        }
        match self.mode {
            WriteMode::IfAbsentOrEqual if deadline.is_some() => args.push(b"NXEQ"),
            WriteMode::IfAbsent | WriteMode::IfAbsentOrEqual => args.push(b"NX"),
            WriteMode::Replace | WriteMode::Append(_) => {}
        }
        put_request(out, &args);
    }
}

impl WriteOutcome {
    /// Interprets the reply to a write, which is `None` if the connection was lost. `target` learns
    /// what it says about the cluster.
    pub(super) fn of(
        reply: Option<RespValue>,
        deadline: Option<WriteDeadline>,
        target: &TargetCluster,
    ) -> WriteOutcome {
        let error = match reply {
            None => return WriteOutcome::Uncertain("UNCERTAIN the connection was lost".into()),
            Some(RespValue::Error(text)) if !text.starts_with(b"BUSYKEY ") => text,
            Some(RespValue::Error(_) | RespValue::Null | RespValue::Integer(0)) => {
                return WriteOutcome::Declined;
            }
            Some(_) => return WriteOutcome::Written,
        };
        if let Some(deadline) = deadline {
            if error.starts_with(b"ERR unknown command") || error.starts_with(b"NOPERM") {
                target.needs_plain_writes.set(true);
                return WriteOutcome::NeedsPlain;
            }
            if let Some(now) = error.strip_prefix(LATE_ERROR.as_bytes()).and_then(parse_number) {
                target.clock.on_missed(deadline, now);
            }
        }
        match printable(&error) {
            text if is_uncertain(&error) => WriteOutcome::Uncertain(text),
            text if is_temporary(&error) => WriteOutcome::Postponed(text),
            text => WriteOutcome::Refused(text),
        }
    }
}

/// Sends writes one at a time.
pub(super) struct SerialWriter<'t> {
    target: &'t TargetCluster,
    /// With its selected database.
    connection: Option<(RespConnection, u64)>,
    /// That of the last request.
    deadline: Option<WriteDeadline>,
}

impl<'t> SerialWriter<'t> {
    pub(super) fn new(target: &'t TargetCluster) -> SerialWriter<'t> {
        SerialWriter { target, connection: None, deadline: None }
    }

    fn send(&mut self, write: &KeyWrite) -> io::Result<WriteOutcome> {
        let database = write.key.database;
        let (connection, _) = match &mut self.connection {
            Some(open) if open.1 == database => open,
            other => {
                let mut connection = self.target.connect()?;
                if let Err(why) = connection.select(database) {
                    return Ok(WriteOutcome::Postponed(why.to_string()));
                }
                other.insert((connection, database))
            }
        };
        let mut request = Vec::new();
        self.deadline = self.target.write_deadline(write.size());
        write.encode(self.deadline, &mut request);
        set_write_deadline(connection, self.deadline);
        connection.send_encoded(&request);
        Ok(WriteOutcome::of(connection.receive().ok(), self.deadline, self.target))
    }

    /// Sends `write`, again while it is postponed and the time is not up.
    pub(super) fn attempt(&mut self, write: &KeyWrite) -> io::Result<WriteOutcome> {
        // The time that a slow link takes for the first attempt is no outage.
        let timer = LazyCell::new(|| self.target.retry_timer());
        loop {
            let outcome = self.send(write)?;
            if matches!(outcome, WriteOutcome::Postponed(_) | WriteOutcome::Uncertain(_)) {
                self.connection = None;
                self.target.prefer_next_member();
            }
            let WriteOutcome::Postponed(why) = outcome else { return Ok(outcome) };
            timer.wait(io::Error::other(why))?;
        }
    }

    /// Waits until a new write supersedes all that were sent.
    pub(super) fn wait_out(&mut self) {
        self.deadline.take().into_iter().for_each(WriteDeadline::wait_out);
    }

    /// Sends a write that may be repeated, until its outcome is certain. Returns `false` if it needs
    /// a plain request, which is left to the caller.
    pub(super) fn write(&mut self, write: &KeyWrite) -> io::Result<bool> {
        let timer = self.target.retry_timer();
        while !self.target.needs_plain_writes.get() {
            match self.attempt(write)? {
                WriteOutcome::Written => return Ok(true),
                WriteOutcome::NeedsPlain => {}
                WriteOutcome::Declined => return Err(io::Error::other("it has another type")),
                WriteOutcome::Refused(why) => return Err(io::Error::other(why)),
                WriteOutcome::Postponed(why) | WriteOutcome::Uncertain(why) => {
                    self.wait_out();
                    timer.wait(io::Error::other(why))?;
                }
            }
        }
        Ok(false)
    }
}

/// Deletes a key, with what earlier attempts have written to it on any node.
pub(super) fn delete_key(target: &TargetCluster, database: u64, name: &[u8]) -> io::Result<()> {
    if !SerialWriter::new(target).write(&KeyWrite::deletion(database, name))? {
        super::connection::successful(target.ask_until_answered(database, &[b"UNLINK", name])?)?;
    }
    Ok(())
}
