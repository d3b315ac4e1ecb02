//! Reads all keys of a Redis or a Kvorum with SCAN and DUMP.

use std::borrow::Cow;
use std::io::{self, ErrorKind};

use bytes::Bytes;

use kvorum_base::shared_sort::SharedSort;
use kvorum_command::key::dump::native_payload_as_rdb;
use kvorum_rdb::value::RdbValue;
use kvorum_rdb::{Dialect, payload};
use kvorum_resp::value::RespValue;

use super::connection::{Requester, is_temporary, successful};
use super::report::TransferReport;
use super::target::{OUTAGE_MAX, RetryTimer};
use super::{about, now_ms, parse_number, printable};

/// The most keys whose values are in memory together.
pub(super) const PAGE_KEYS_MAX: usize = 128;

/// A key's value and deadline.
#[derive(Clone, Debug)]
pub(super) struct DumpedKey {
    payload: Bytes,
    pub(super) expire_at: Option<u64>,
    /// Whether the deadline was computed from a TTL, because the server is older than Redis 7.
    pub(super) is_deadline_estimated: bool,
}

impl DumpedKey {
    pub(super) fn new(payload: Bytes, expire_at: Option<u64>) -> DumpedKey {
        DumpedKey { payload, expire_at, is_deadline_estimated: false }
    }

    pub(super) fn size(&self) -> usize {
        self.payload.len()
    }

    /// Whether it is a document with a number that Kvorum cannot hold exactly.
    pub(super) fn is_rounded(&self) -> bool {
        payload::is_rounded(&self.payload)
    }

    /// The payload in RDB form, even if a node has answered in its native format.
    pub(super) fn rdb_payload(&self) -> Cow<'_, [u8]> {
        let Some(mut value) = native_payload_as_rdb(&self.payload) else {
            return Cow::Borrowed(&self.payload);
        };
        drop_repeated_entries(&mut value);
        Cow::Owned(payload::encode(&value, Dialect::Redis))
    }

    pub(super) fn value(&self) -> io::Result<RdbValue<'_>> {
        if let Some(value) = native_payload_as_rdb(&self.payload) {
            return Ok(value);
        }
        let body = payload::checked_body(&self.payload);
        payload::decode(body.ok_or_else(|| io::Error::other("wrong checksum"))?, usize::MAX)
    }
}

/// Keeps the first of the stream entries that concurrent writers gave one id. Returns whether there
/// were others.
pub(super) fn drop_repeated_entries(value: &mut RdbValue<'_>) -> bool {
    let RdbValue::Stream(entries, _) = value else { return false };
    let before = entries.len();
    entries.dedup_by_key(|entry| entry.id);
    entries.len() < before
}

/// Runs read requests, again while one of them is rejected for the moment.
pub(super) fn ask_patiently(
    server: &mut dyn Requester,
    requests: &[&[&[u8]]],
) -> io::Result<Vec<RespValue>> {
    let timer = RetryTimer::new(OUTAGE_MAX);
    loop {
        requests.iter().for_each(|args| server.send(args));
        let replies = requests.iter().map(|_| server.receive()).collect::<io::Result<Vec<_>>>()?;
        let rejection = replies.iter().find_map(|reply| match reply {
            RespValue::Error(text) if is_temporary(text) => Some(printable(text)),
            _ => None,
        });
        match rejection {
            Some(text) => timer.wait(io::Error::other(text))?,
            None => return Ok(replies),
        }
    }
}

/// The same for one request. An error reply is an error.
pub(super) fn call_patiently(server: &mut dyn Requester, args: &[&[u8]]) -> io::Result<RespValue> {
    let reply = ask_patiently(server, &[args])?.remove(0);
    successful(reply).map_err(|why| about(printable(args[0]), why))
}

/// Runs `command` on each of the keys. An error reply is returned as it is.
pub(super) fn ask_each(
    server: &mut dyn Requester,
    command: &str,
    keys: &[Bytes],
) -> io::Result<Vec<RespValue>> {
    let requests: Vec<[&[u8]; 2]> = keys.iter().map(|key| [command.as_bytes(), key]).collect();
    ask_patiently(server, &requests.iter().map(|args| &args[..]).collect::<Vec<_>>())
}

/// The size of each database that has keys.
pub(super) fn database_sizes(server: &mut dyn Requester) -> io::Result<Vec<(u64, u64)>> {
    let mut sizes = Vec::new();
    for database in 0..server.count_databases()? {
        server.select(database)?;
        if let RespValue::Integer(size @ 1..) = call_patiently(server, &[b"DBSIZE"])? {
            sizes.push((database, size as u64));
        }
    }
    Ok(sizes)
}

/// Visits the keys of all databases, a page at a time, with their database selected. Redis may
/// return a key twice; Kvorum does not.
pub(super) fn for_each_page(
    server: &mut dyn Requester,
    mut visit: impl FnMut(&mut dyn Requester, u64, &[Bytes]) -> io::Result<()>,
) -> io::Result<()> {
    let unexpected = || io::Error::other("unexpected reply to SCAN");
    for (database, _) in database_sizes(server)? {
        server.select(database)?;
        let mut cursor = b"0".to_vec();
        loop {
            let reply = call_patiently(server, &[b"SCAN", &cursor, b"COUNT", b"4096"])?;
            let Some([RespValue::Bulk(next), RespValue::Array(keys)]) = reply.as_items() else {
                return Err(unexpected());
            };
            for page in keys.chunks(PAGE_KEYS_MAX) {
                let name = |key: &RespValue| key.as_bytes().map(Bytes::copy_from_slice);
                let page: Option<Vec<Bytes>> = page.iter().map(name).collect();
                visit(server, database, &page.ok_or_else(unexpected)?)?;
            }
            cursor = next.to_vec();
            if cursor == b"0" {
                break;
            }
        }
    }
    Ok(())
}

/// The time in a reply to TIME.
pub(super) fn unix_ms_of(time: &RespValue) -> Option<u64> {
    let number_at = |index: usize| parse_number::<u64>(time.as_items()?.get(index)?.as_bytes()?);
    Some(number_at(0)?.saturating_mul(1_000).saturating_add(number_at(1)? / 1_000))
}

/// Dumps keys of the selected database; `None` for a key that is gone.
pub(super) fn dump_keys(
    server: &mut dyn Requester,
    keys: &[Bytes],
) -> io::Result<Vec<Option<DumpedKey>>> {
    let payloads = ask_each(server, "DUMP", keys)?;
    let mut deadlines = ask_each(server, "PEXPIRETIME", keys)?;
    let is_deadline_estimated = matches!(deadlines.first(), Some(RespValue::Error(_)));
    if is_deadline_estimated {
        deadlines = ask_each(server, "PTTL", keys)?;
    }
    let base_ms = match is_deadline_estimated {
        true => unix_ms_of(&ask_patiently(server, &[&[b"TIME"]])?.remove(0)).unwrap_or_else(now_ms),
        false => 0,
    };
    let dumped = |payload, deadline| match (successful(payload)?, successful(deadline)?) {
        (RespValue::Bulk(payload), RespValue::Integer(deadline @ -1..)) => {
            let expire_at = u64::try_from(deadline).ok().map(|ms| base_ms + ms);
            Ok(Some(DumpedKey { payload, expire_at, is_deadline_estimated }))
        }
        _ => Ok(None),
    };
    let named = |(key, (payload, deadline)): (&Bytes, _)| {
        dumped(payload, deadline).map_err(|why| about(super::describe_key(0, key), why))
    };
    keys.iter().zip(payloads.into_iter().zip(deadlines)).map(named).collect()
}

/// The source texts of the function libraries, sorted. A server without functions has none.
pub(super) fn libraries(server: &mut dyn Requester) -> io::Result<Vec<Vec<u8>>> {
    libraries_of(ask_patiently(server, &[&[b"FUNCTION", b"DUMP"]])?.remove(0))
}

/// The same, from a reply to FUNCTION DUMP.
pub(super) fn libraries_of(reply: RespValue) -> io::Result<Vec<Vec<u8>>> {
    let dump = match reply {
        RespValue::Error(text) if text.starts_with(b"ERR unknown command") => return Ok(Vec::new()),
        RespValue::Error(text) if text.starts_with(b"NOPERM") => {
            let text = format!("FUNCTION DUMP: {}", printable(&text));
            return Err(io::Error::new(ErrorKind::PermissionDenied, text));
        }
        reply => successful(reply).map_err(|why| about("FUNCTION DUMP", why))?,
    };
    let body = dump.as_bytes().and_then(payload::checked_body);
    let texts = body.and_then(|body| payload::decode_libraries(body, usize::MAX).ok());
    let mut texts = texts.ok_or_else(|| io::Error::other("unexpected reply to FUNCTION DUMP"))?;
    texts.shared_sort();
    Ok(texts)
}

/// The same for a source; `None`, with a warning, if its user may not read them.
pub(super) fn source_libraries(
    server: &mut dyn Requester,
    report: &mut TransferReport,
) -> io::Result<Option<Vec<Vec<u8>>>> {
    match libraries(server) {
        Err(why) if why.kind() == ErrorKind::PermissionDenied => {
            report.remark(format!("warning: function libraries, if any, were left out ({why})"));
            Ok(None)
        }
        texts => texts.map(Some),
    }
}
