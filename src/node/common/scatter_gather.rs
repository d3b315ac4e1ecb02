//! Scatter-gather: merges the replies to the parts of a request into one.

use std::fmt;
use std::sync::Arc;

use smallvec::SmallVec;

use kvorum_command::args::blocking::is_null_reply;
use kvorum_command::spec::ReplyMerge;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::lock::Mutex;

use super::batch::ReplyTo;
use super::column_merge::ColumnMerge;
use super::reply_queue::{COORDINATOR_LOST_REPLY, ReplyBytes, ReplyQueue};

/// The reply to a write that has failed for only some of its keys.
pub(crate) const PARTLY_WRITTEN_REPLY: &[u8] =
    b"-UNCERTAIN a part of the keys failed, the others may have been written\r\n";

/// How the parts' replies are merged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MergeRule {
    /// As the command's spec says.
    Merge(ReplyMerge),
    /// The parts are arrays whose elements become one array (KEYS).
    Concat,
    /// A random part that is not null (RANDOMKEY).
    Any,
    /// The parts are arrays of numbers (KV.REPAIR, KV.DIVERGENCE).
    Columns(ColumnMerge),
    /// The parts are bulk strings that become one (the digests of WATCH).
    Bytes,
    /// The parts are null or have one stream each (XREAD).
    Streams,
    /// There is only one part.
    Only,
}

/// The replies received so far, and the destination of the merged reply.
pub(crate) struct ScatterGather {
    rule: MergeRule,
    pub(crate) protocol: Protocol,
    writes: bool,
    state: Mutex<GatherState>,
}

struct GatherState {
    pub(crate) reply_to: Option<ReplyTo>,
    parts: Vec<Option<(FwdStatus, ReplyBytes)>>,
    missing: usize,
}

impl fmt::Debug for ScatterGather {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ScatterGather({:?})", self.rule)
    }
}

impl ScatterGather {
    pub(crate) fn new(
        rule: MergeRule,
        protocol: Protocol,
        writes: bool,
        parts: usize,
        reply_to: ReplyTo,
    ) -> ScatterGather {
        let state = Mutex::new(GatherState {
            reply_to: Some(reply_to),
            parts: (0..parts).map(|_| None).collect(),
            missing: parts,
        });
        ScatterGather { rule, protocol, writes, state }
    }

    /// The local connection that waits for the merged reply, if any.
    pub(super) fn caller(&self) -> Option<Arc<ReplyQueue>> {
        self.state.lock().reply_to.as_ref()?.caller()
    }

    /// Stores the reply to part `index`. After the last part, returns the merged reply and its
    /// destination.
    pub(super) fn add_part(
        &self,
        index: usize,
        status: FwdStatus,
        reply: ReplyBytes,
    ) -> Option<(ReplyTo, ReplyBytes)> {
        let mut state = self.state.lock();
        if state.parts[index].is_none() {
            state.parts[index] = Some((status, reply));
            state.missing -= 1;
        }
        if state.missing > 0 {
            return None;
        }
        let reply_to = state.reply_to.take()?;
        let parts = std::mem::take(&mut state.parts);
        drop(state);
        let parts = parts.iter().flatten().map(|(status, bytes)| (*status, &bytes[..]));
        let (_, merged) = ScatterGather::merge_parts(self.rule, self.protocol, self.writes, parts);
        Some((reply_to, merged))
    }

    /// Merges a complete set of parts. The status says whether anything was done.
    pub(crate) fn merge_parts<'a>(
        rule: MergeRule,
        protocol: Protocol,
        writes: bool,
        parts: impl Iterator<Item = (FwdStatus, &'a [u8])>,
    ) -> (FwdStatus, ReplyBytes) {
        let parts: SmallVec<(FwdStatus, &[u8]), 16> = parts.collect();
        if let Some(failed) = failure(writes, &parts) {
            return failed;
        }
        let mut reply = Reply::new(protocol);
        merge(rule, parts.iter().map(|&(_, bytes)| bytes), parts.len(), &mut reply);
        (FwdStatus::Ok, SmallVec::from(&reply.bytes[..]))
    }
}

/// The error for the whole request if a part failed. A write may report "nothing was done" only if
/// that is true of every part.
fn failure(writes: bool, parts: &[(FwdStatus, &[u8])]) -> Option<(FwdStatus, ReplyBytes)> {
    let first = parts.iter().find(|(_, bytes)| bytes.first() == Some(&b'-'))?;
    let none_ran = parts.iter().all(|(status, _)| *status == FwdStatus::NotRun);
    if parts.iter().any(|(_, bytes)| *bytes == COORDINATOR_LOST_REPLY) {
        return Some((FwdStatus::Uncertain, SmallVec::from(COORDINATOR_LOST_REPLY)));
    }
    if writes && parts.len() > 1 && !none_ran {
        return Some((FwdStatus::Uncertain, SmallVec::from(PARTLY_WRITTEN_REPLY)));
    }
    Some((first.0, SmallVec::from(first.1)))
}

/// Writes the merged reply of `count` successful parts.
pub(super) fn merge<'a>(
    rule: MergeRule,
    parts: impl Iterator<Item = &'a [u8]>,
    count: usize,
    reply: &mut Reply,
) {
    match rule {
        MergeRule::Merge(ReplyMerge::Array) => {
            reply.array(count);
            parts.for_each(|part| reply.bytes.extend_from_slice(part));
        }
        MergeRule::Merge(ReplyMerge::Sum) => reply.integer(parts.map(integer).sum()),
        MergeRule::Merge(ReplyMerge::Ok) => reply.ok(),
        MergeRule::Concat => {
            let parts: Vec<_> = parts.map(array).collect();
            reply.array(parts.iter().map(|(len, _)| len).sum());
            parts.iter().for_each(|(_, elements)| reply.bytes.extend_from_slice(elements));
        }
        MergeRule::Columns(columns) => columns.write(parts, reply),
        MergeRule::Bytes => reply.bulk(&parts.filter_map(bulk).collect::<Vec<_>>().concat()),
        MergeRule::Streams => {
            let found: Vec<_> = parts.filter(|part| !is_null_reply(part)).collect();
            match (found.len(), reply.protocol) {
                (0, _) => reply.null_array(),
                (count, Protocol::Resp2) => reply.array(count),
                (count, Protocol::Resp3) => reply.map(count),
            }
            found.into_iter().for_each(|part| reply.bytes.extend_from_slice(array(part).1));
        }
        MergeRule::Only => parts.for_each(|part| reply.bytes.extend_from_slice(part)),
        MergeRule::Any => {
            let found: Vec<_> = parts.filter(|part| !is_null_reply(part)).collect();
            match fastrand::choice(found) {
                Some(part) => reply.bytes.extend_from_slice(part),
                None => reply.null(),
            }
        }
    }
}

/// Parses the number after a reply's first byte, which our own encoder wrote.
pub(crate) fn integer(part: &[u8]) -> i64 {
    let digits = part.get(1..).unwrap_or_default().split(|&byte| byte == b'\r').next();
    digits
        .and_then(|digits| std::str::from_utf8(digits).ok())
        .and_then(|text| text.parse().ok())
        .unwrap_or(0)
}

/// The contents of a bulk string; `None` for any other reply.
pub(crate) fn bulk(part: &[u8]) -> Option<&[u8]> {
    let (len, rest) = array(part);
    rest.get(..len).filter(|_| part.starts_with(b"$") && !is_null_reply(part))
}

/// An array's length and its encoded elements.
fn array(part: &[u8]) -> (usize, &[u8]) {
    let end = part.iter().position(|&byte| byte == b'\n').map_or(part.len(), |at| at + 1);
    (usize::try_from(integer(part)).unwrap_or(0), &part[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gather(rule: MergeRule, writes: bool, parts: &[(FwdStatus, &[u8])]) -> String {
        let gather = ScatterGather::new(
            rule,
            Protocol::Resp2,
            writes,
            parts.len(),
            ReplyTo::Peer { peer: 0, id: 0 },
        );
        let mut last = None;
        // In reverse, because parts may arrive in any order.
        for (index, (status, bytes)) in parts.iter().enumerate().rev() {
            assert!(last.is_none());
            last = gather.add_part(index, *status, SmallVec::from(*bytes));
        }
        String::from_utf8(last.expect("the last part completes it").1.to_vec()).unwrap()
    }

    #[test]
    fn part_replies_are_merged_by_rule() {
        let ok = |bytes: &'static [u8]| (FwdStatus::Ok, bytes);
        let sum = MergeRule::Merge(ReplyMerge::Sum);
        assert_eq!(gather(sum, true, &[ok(b":1\r\n"), ok(b":41\r\n")]), ":42\r\n");
        let array = MergeRule::Merge(ReplyMerge::Array);
        assert_eq!(
            gather(array, false, &[ok(b"$1\r\na\r\n"), ok(b"$-1\r\n")]),
            "*2\r\n$1\r\na\r\n$-1\r\n"
        );
        assert_eq!(
            gather(
                MergeRule::Concat,
                false,
                &[ok(b"*1\r\n$1\r\na\r\n"), ok(b"*0\r\n"), ok(b"*1\r\n$1\r\nb\r\n")]
            ),
            "*2\r\n$1\r\na\r\n$1\r\nb\r\n"
        );
        assert_eq!(
            gather(MergeRule::Any, false, &[ok(b"$-1\r\n"), ok(b"$1\r\nk\r\n")]),
            "$1\r\nk\r\n"
        );
        assert_eq!(gather(MergeRule::Any, false, &[ok(b"$-1\r\n")]), "$-1\r\n");
    }

    #[test]
    fn partly_applied_write_is_uncertain() {
        let no = (FwdStatus::NotRun, &b"-NOQUORUM x\r\n"[..]);
        let done = (FwdStatus::Ok, &b"+OK\r\n"[..]);
        let rule = MergeRule::Merge(ReplyMerge::Ok);
        assert!(gather(rule, true, &[no, no]).starts_with("-NOQUORUM"));
        assert!(gather(rule, true, &[done, no]).starts_with("-UNCERTAIN"));
        assert!(
            gather(MergeRule::Merge(ReplyMerge::Array), false, &[done, no])
                .starts_with("-NOQUORUM")
        );
    }
}
