//! Arguments of blocking commands: the timeout, and the keys and type to wait for.
//!
//! ```text
//!  BLPOP   a b 5          waits for lists at a, b
//!  BLMOVE  a b LEFT … 0   waits for a list at a, without a timeout
//!  BZMPOP  1.5 2 a b MIN  waits for sorted sets at a, b
//!  XREAD   BLOCK 5 … a $  waits for entries of the stream at a, for 5 ms
//! ```
//!
//! A blocking command's handler makes one non-blocking attempt. It replies null if and only if it
//! cannot be served yet ([`is_null_reply`]), and can then be repeated without harm.

use std::time::Duration;

use crate::spec::Spec;
use crate::spec::error::CommandError;
use crate::spec::flags::Flag;
use crate::spec::stream_layout::StreamReadLayout;
use kvorum_base::time::UnixMs;
use kvorum_value::number::{parse_pair, parse_strict_integer};
use kvorum_value::view::ValueKind;

/// Parses the timeout of a wait that starts at `now`. `None` means no timeout.
///
/// # Errors
/// The text is not a number, is negative, or overflows a millisecond clock.
pub fn parse_timeout<'a>(text: &[u8], now: UnixMs) -> Result<Option<Duration>, CommandError<'a>> {
    let (seconds, rest) = parse_pair(text).ok_or(CommandError::InvalidTimeout)?;
    let ms = (seconds * 1000.0 + rest * 1000.0).ceil();
    if ms < 0.0 {
        return Err(CommandError::NegativeTimeout);
    }
    if ms >= (i64::MAX as u64).saturating_sub(now.0) as f64 {
        return Err(CommandError::TimeoutOutOfRange);
    }
    Ok((ms > 0.0).then(|| Duration::from_millis(ms as u64)))
}

/// The same for a whole number of milliseconds.
///
/// # Errors
/// As [`parse_timeout`].
pub fn parse_timeout_ms<'a>(
    text: &[u8],
    now: UnixMs,
) -> Result<Option<Duration>, CommandError<'a>> {
    const NOT_INTEGER: &str = "ERR timeout is not an integer or out of range";
    let ms = parse_strict_integer(text).ok_or(CommandError::Custom(NOT_INTEGER))?;
    let ms = u64::try_from(ms).map_err(|_| CommandError::NegativeTimeout)?;
    if ms > (i64::MAX as u64).saturating_sub(now.0) {
        return Err(CommandError::TimeoutOutOfRange);
    }
    Ok((ms > 0).then(|| Duration::from_millis(ms)))
}

/// The timeout of a blocking request that has already been validated.
pub fn block_timeout(spec: &Spec, args: &[&[u8]]) -> Option<Duration> {
    if spec.is_stream_read() {
        let text = args[StreamReadLayout::of(args)?.timeout?];
        return parse_timeout_ms(text, UnixMs(0)).ok().flatten();
    }
    let is_first = matches!(spec.name, "blmpop" | "bzmpop");
    let text = if is_first { args.get(1) } else { args.last() };
    text.and_then(|text| parse_timeout(text, UnixMs(0)).ok().flatten())
}

/// The key type that a blocking request waits for.
pub fn awaited_kind(spec: &Spec) -> ValueKind {
    debug_assert!(spec.flags.has(Flag::Blocking), "{} is not a blocking command", spec.name);
    match spec.name {
        _ if spec.is_stream_read() => ValueKind::Stream,
        name if name.starts_with("bz") || name == "kv.await_zset" => ValueKind::Zset,
        _ => ValueKind::List,
    }
}

/// The keys that a blocking request waits on. Destination keys are excluded.
pub fn awaited_keys<'a>(spec: &Spec, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let positions = spec.key_positions(args).into_iter().flatten();
    let only_source = matches!(spec.name, "blmove" | "brpoplpush");
    positions
        .take(if only_source { 1 } else { usize::MAX })
        .map(|position| args[position])
        .collect()
}

/// Whether a blocking command's reply is null, which means that it could not be served yet.
pub fn is_null_reply(reply: &[u8]) -> bool {
    matches!(reply, b"$-1\r\n" | b"*-1\r\n" | b"_\r\n")
}

#[cfg(test)]
mod tests {
    use crate::table::resolve;
    use kvorum_resp::reply::{Protocol, Reply};

    use super::*;

    fn args(request: &str) -> Vec<&[u8]> {
        request.split(' ').map(str::as_bytes).collect()
    }

    #[test]
    fn timeout_parses_fractional_seconds() {
        let ms = |text: &str| {
            parse_timeout(text.as_bytes(), UnixMs(1_000)).map(|wait| wait.map(|w| w.as_millis()))
        };
        assert_eq!(ms("0"), Ok(None));
        assert_eq!(ms("-0.0"), Ok(None));
        assert_eq!(ms("1.5"), Ok(Some(1_500)));
        assert_eq!(ms("0.0001"), Ok(Some(1)), "rounded up: zero would mean no timeout");
        assert_eq!(ms("0x0.8"), Ok(Some(500)));
        assert_eq!(ms("1e12"), Ok(Some(1_000_000_000_000_000)));
        assert_eq!(ms("-1"), Err(CommandError::NegativeTimeout));
        for text in ["", "x", "nan", " 1", "1 "] {
            assert_eq!(ms(text), Err(CommandError::InvalidTimeout), "{text:?}");
        }
        for text in ["inf", "9223372036854776", "1e300"] {
            assert_eq!(ms(text), Err(CommandError::TimeoutOutOfRange), "{text:?}");
        }
    }

    #[test]
    fn blocking_request_yields_keys_timeout_and_kind() {
        for (request, keys, ms) in [
            ("blpop a b 2", "a b", 2_000),
            ("brpop a 0.5", "a", 500),
            ("blmove a b left right 3", "a", 3_000),
            ("brpoplpush a b 4", "a", 4_000),
            ("blmpop 5 2 a b left count 7", "a b", 5_000),
            ("bzpopmin a b 6", "a b", 6_000),
            ("bzmpop 7 1 a min", "a", 7_000),
        ] {
            let args = args(request);
            let spec = resolve(&args).expect("a command");
            assert_eq!(awaited_keys(spec, &args).join(&b" "[..]), keys.as_bytes(), "{request}");
            assert_eq!(block_timeout(spec, &args), Some(Duration::from_millis(ms)), "{request}");
            let kind = if request.starts_with("bz") { ValueKind::Zset } else { ValueKind::List };
            assert_eq!(awaited_kind(spec), kind);
        }
    }

    #[test]
    fn is_null_reply_matches_only_nulls() {
        for protocol in [Protocol::Resp2, Protocol::Resp3] {
            for write in [Reply::null, Reply::null_array] {
                let mut reply = Reply::new(protocol);
                write(&mut reply);
                assert!(is_null_reply(&reply.bytes));
            }
        }
        assert!(!is_null_reply(b"*0\r\n") && !is_null_reply(b"$0\r\n\r\n") && !is_null_reply(b""));
    }
}
