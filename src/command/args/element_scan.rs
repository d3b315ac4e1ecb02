//! HSCAN, SSCAN and ZSCAN: incremental iteration over a collection.
//!
//! The cursor is a position in the order of the elements' keyed hashes. That order is the same on
//! every node and no node keeps scan state, so any node can continue a scan. An element that exists
//! for the whole scan is returned; one added or removed meanwhile may be. As in Redis, a small
//! collection is returned whole regardless of COUNT.

use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_resp::double;
use kvorum_value::view::ValueKind;

use super::collection::elements;
use super::glob;
use super::scan::SCAN_COUNT_DEFAULT;

/// Parsed options of HSCAN, SSCAN or ZSCAN.
struct ElementScanOptions<'a> {
    pattern: Option<&'a [u8]>,
    count: usize,
    with_values: bool,
}

impl<'a> ElementScanOptions<'a> {
    fn parse(
        words: &[&'a [u8]],
        kind: ValueKind,
    ) -> Result<ElementScanOptions<'a>, CommandError<'a>> {
        let mut options =
            ElementScanOptions { pattern: None, count: SCAN_COUNT_DEFAULT, with_values: true };
        let mut words = words.iter();
        while let Some(&word) = words.next() {
            if is_keyword(word, "NOVALUES") {
                if kind != ValueKind::Hash {
                    return Err(CommandError::NoValuesUnsupported);
                }
                options.with_values = false;
            } else if is_keyword(word, "NOSCORES") {
                if kind != ValueKind::Zset {
                    return Err(CommandError::NoScoresUnsupported);
                }
                options.with_values = false;
            } else if is_keyword(word, "COUNT") {
                let count = parse_i64(words.next().ok_or(CommandError::Syntax)?)?;
                options.count = usize::try_from(count).unwrap_or(0);
                if options.count == 0 {
                    return Err(CommandError::Syntax);
                }
            } else if is_keyword(word, "MATCH") {
                let pattern = *words.next().ok_or(CommandError::Syntax)?;
                options.pattern = (pattern != b"*").then_some(pattern);
            } else {
                return Err(CommandError::Syntax);
            }
        }
        Ok(options)
    }
}

/// Parses a cursor, which must consist of digits only.
fn parse_cursor<'a>(text: &[u8]) -> Result<u64, CommandError<'a>> {
    let digits = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    let text = if digits { std::str::from_utf8(text).ok() } else { None };
    text.and_then(|text| text.parse().ok()).ok_or(CommandError::InvalidCursor)
}

/// Like Redis, looks up the key first: the options are not validated if the key does not exist.
fn scan(call: &mut CommandContext<'_, '_>, kind: ValueKind) {
    reply_or_error(call, |call| {
        let cursor = parse_cursor(call.args[2])?;
        let view = call.views.view(call.args[1]);
        let fields = elements(view.as_ref(), kind)?;
        if view.is_none() {
            call.reply.array(2);
            call.reply.bulk(b"0");
            call.reply.array(0);
            return Ok(());
        }
        let options = ElementScanOptions::parse(&call.args[3..], kind)?;
        let (mut batch, next) = fields.scan(cursor, options.count);
        if let Some(pattern) = options.pattern {
            batch.retain(|element| glob::matches(pattern, &element.name));
        }
        let with_values = kind != ValueKind::Set && options.with_values;
        call.reply.array(2);
        call.reply.bulk(next.to_string().as_bytes());
        call.reply.array(batch.len() * (1 + usize::from(with_values)));
        for element in &batch {
            call.reply.bulk(&element.name);
            match kind {
                _ if !with_values => {}
                // The score is a bulk string in both RESP2 and RESP3.
                ValueKind::Zset => call.reply.bulk(&double::format(element.score)),
                _ => call.reply.bulk(&element.value),
            }
        }
        Ok(())
    });
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`.
pub(crate) fn hscan(call: &mut CommandContext<'_, '_>) {
    scan(call, ValueKind::Hash);
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`.
pub(crate) fn sscan(call: &mut CommandContext<'_, '_>) {
    scan(call, ValueKind::Set);
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count] [NOSCORES]`.
pub(crate) fn zscan(call: &mut CommandContext<'_, '_>) {
    scan(call, ValueKind::Zset);
}
