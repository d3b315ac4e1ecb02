//! XLEN, XRANGE and XREVRANGE.

use crate::spec::CommandContext;
use crate::spec::error::CommandError;
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_value::stream::ScanOrder;

use super::args::{parse_end, parse_start};
use super::entry_reply::reply_range;
use super::{StreamKey, StreamResult, run, to_integer};

/// `XLEN key`.
pub(crate) fn xlen(call: &mut CommandContext<'_, '_>) {
    run(call, |call| {
        let length = StreamKey::open(call.views, call.args[1])?.stream().length();
        call.reply.integer(to_integer(length));
        Ok(())
    });
}

fn range(call: &mut CommandContext<'_, '_>, order: ScanOrder) -> StreamResult {
    let (start, end) = if order == ScanOrder::Ascending { (2, 3) } else { (3, 2) };
    let ids = parse_start(call.args[start])?..=parse_end(call.args[end])?;
    let mut count = usize::MAX;
    for option in call.args[4..].chunks(2) {
        count = match option {
            [word, count] if is_keyword(word, "COUNT") => parse_i64(count)?.try_into().unwrap_or(0),
            _ => return Err(CommandError::Syntax.into()),
        };
    }
    let key = StreamKey::open(call.views, call.args[1])?;
    match count {
        0 if key.exists() => call.reply.null_array(),
        _ => reply_range(key.stream(), (ids, order), count, call.reply),
    }
    Ok(())
}

/// `XRANGE key start end [COUNT count]`.
pub(crate) fn xrange(call: &mut CommandContext<'_, '_>) {
    run(call, |call| range(call, ScanOrder::Ascending));
}

/// `XREVRANGE key end start [COUNT count]`.
pub(crate) fn xrevrange(call: &mut CommandContext<'_, '_>) {
    run(call, |call| range(call, ScanOrder::Descending));
}
