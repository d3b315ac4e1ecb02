//! SCAN arguments: the cursor and the options.
//!
//! A cursor is a ring position that every node understands: a vnode, and a position within it in
//! key-hash order. No node keeps scan state, so a scan survives the failure of the node that served
//! it. A key that exists for the whole scan is returned at least once, even if vnodes move.
//!
//! ```text
//!   63       48 47        32 31                  0
//!  ┌───────────┬────────────┬─────────────────────┐
//!  │     0     │   vnode    │      position       │    0 is both the start and the end
//!  └───────────┴────────────┴─────────────────────┘
//! ```

use std::fmt;

use crate::spec::parse::is_keyword;
use kvorum_base::id::VnodeId;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::ValueKind;

/// Default COUNT, the number of keys examined per call. Same as in Redis.
pub(crate) const SCAN_COUNT_DEFAULT: usize = 10;

/// The position of a SCAN.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ScanCursor {
    /// The vnode in which the scan continues.
    pub vnode: VnodeId,
    /// The first position in the vnode not yet examined; 0 is its start.
    pub position: u32,
}

impl ScanCursor {
    /// The cursor that starts a scan, and that signals its end.
    pub const START: ScanCursor = ScanCursor { vnode: VnodeId(0), position: 0 };

    /// Packs the cursor into a 48-bit number.
    pub const fn pack(self) -> u64 {
        (self.vnode.0 as u64) << 32 | self.position as u64
    }

    /// Unpacks `number`; `None` if it is not a valid cursor.
    pub const fn unpack(number: u64) -> Option<ScanCursor> {
        if number >> 48 != 0 {
            return None;
        }
        Some(ScanCursor { vnode: VnodeId((number >> 32) as u16), position: number as u32 })
    }

    /// Parses a cursor sent by a client.
    pub fn parse(arg: &[u8]) -> Result<ScanCursor, ScanArgsError> {
        let digits = !arg.is_empty() && arg.iter().all(u8::is_ascii_digit);
        let number = if digits { std::str::from_utf8(arg).ok() } else { None };
        number
            .and_then(|text| text.parse().ok())
            .and_then(ScanCursor::unpack)
            .ok_or(ScanArgsError::InvalidCursor)
    }
}

/// The TYPE option of SCAN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TypeFilter {
    /// Every type.
    Any,
    /// Only this type.
    Only(ValueKind),
    /// No type: the request names an unknown type, which Redis 7.2 allows.
    Nothing,
}

impl TypeFilter {
    fn from_name(name: &[u8]) -> TypeFilter {
        let has_name = |kind: &ValueKind| kind.name().as_bytes().eq_ignore_ascii_case(name);
        ValueKind::ALL.into_iter().find(has_name).map_or(TypeFilter::Nothing, TypeFilter::Only)
    }

    /// Whether a key of type `kind` passes the filter.
    pub fn accepts(self, kind: ValueKind) -> bool {
        match self {
            TypeFilter::Any => true,
            TypeFilter::Only(only) => only == kind,
            TypeFilter::Nothing => false,
        }
    }
}

/// A parsed SCAN request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScanArgs<'a> {
    /// Where to continue.
    pub cursor: ScanCursor,
    /// Glob pattern that keys must match; `None` matches every key.
    pub pattern: Option<&'a [u8]>,
    /// Approximate number of keys to examine; at least 1.
    pub count: usize,
    /// Keys must be of this type.
    pub kind: TypeFilter,
}

impl<'a> ScanArgs<'a> {
    /// Parses a request. `args[0]` is the command name, and the arity has been checked.
    pub fn parse(args: &[&'a [u8]]) -> Result<ScanArgs<'a>, ScanArgsError> {
        let (cursor, mut rest) = match args {
            [_, cursor, rest @ ..] => (ScanCursor::parse(cursor)?, rest),
            _ => return Err(ScanArgsError::Syntax),
        };
        let mut scan =
            ScanArgs { cursor, pattern: None, count: SCAN_COUNT_DEFAULT, kind: TypeFilter::Any };
        while let [option, value, others @ ..] = rest {
            if is_keyword(option, "count") {
                scan.count = count(value)?;
            } else if is_keyword(option, "match") {
                scan.pattern = (*value != b"*").then_some(value);
            } else if is_keyword(option, "type") {
                scan.kind = TypeFilter::from_name(value);
            } else {
                return Err(ScanArgsError::Syntax);
            }
            rest = others;
        }
        if rest.is_empty() { Ok(scan) } else { Err(ScanArgsError::Syntax) }
    }
}

fn count(arg: &[u8]) -> Result<usize, ScanArgsError> {
    let number = parse_strict_integer(arg).ok_or(ScanArgsError::NotAnInteger)?;
    usize::try_from(number).ok().filter(|count| *count > 0).ok_or(ScanArgsError::Syntax)
}

/// A SCAN parse error. Nothing was executed. Its `Display` text is the error reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanArgsError {
    /// The cursor cannot have come from a node.
    InvalidCursor,
    /// COUNT is not a number.
    NotAnInteger,
    /// COUNT is below 1, or an option is unknown or lacks its value.
    Syntax,
}

impl fmt::Display for ScanArgsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ScanArgsError::InvalidCursor => "ERR invalid cursor",
            ScanArgsError::NotAnInteger => "ERR value is not an integer or out of range",
            ScanArgsError::Syntax => "ERR syntax error",
        })
    }
}

impl std::error::Error for ScanArgsError {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse<'a>(words: &[&'a str]) -> Result<ScanArgs<'a>, ScanArgsError> {
        let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        ScanArgs::parse(&args)
    }

    #[test]
    fn options_parse_in_any_order_and_last_wins() {
        let scan =
            parse(&["scan", "0", "TYPE", "String", "count", "5", "Match", "a*", "COUNT", "7"]);
        let kind = TypeFilter::Only(ValueKind::String);
        let expected = ScanArgs { cursor: ScanCursor::START, pattern: Some(b"a*"), count: 7, kind };
        assert_eq!(scan, Ok(expected));
        let scan = parse(&["scan", "0", "match", "*", "type", "nope"]).expect("a scan");
        assert_eq!((scan.pattern, scan.count), (None, SCAN_COUNT_DEFAULT));
        assert!(!scan.kind.accepts(ValueKind::String) && TypeFilter::Any.accepts(ValueKind::Zset));
    }

    #[test]
    fn errors_match_redis() {
        for (words, error) in [
            (&["scan", "x", "foo"][..], "ERR invalid cursor"),
            (&["scan", "-1"], "ERR invalid cursor"),
            (&["scan", ""], "ERR invalid cursor"),
            (&["scan", "1 "], "ERR invalid cursor"),
            (&["scan", "18446744073709551616"], "ERR invalid cursor"),
            (&["scan", "281474976710656"], "ERR invalid cursor"),
            (&["scan", "0", "match"], "ERR syntax error"),
            (&["scan", "0", "bogus", "1"], "ERR syntax error"),
            (&["scan", "0", "count", "0"], "ERR syntax error"),
            (&["scan", "0", "count", "-1"], "ERR syntax error"),
            (&["scan", "0", "count", "x"], "ERR value is not an integer or out of range"),
            (&["scan", "0", "count", "+1"], "ERR value is not an integer or out of range"),
            (
                &["scan", "0", "count", "99999999999999999999"],
                "ERR value is not an integer or out of range",
            ),
        ] {
            let rejected = parse(words).expect_err("no scan");
            assert_eq!(rejected.to_string(), error, "{words:?}");
        }
    }

    proptest! {
        #[test]
        fn cursor_round_trips(vnode: u16, position: u32) {
            let cursor = ScanCursor { vnode: VnodeId(vnode), position };
            let text = cursor.pack().to_string();
            prop_assert_eq!(ScanCursor::parse(text.as_bytes()), Ok(cursor));
        }

        #[test]
        fn cursor_order_matches_packed_order(a in (any::<u16>(), any::<u32>()), b in (any::<u16>(), any::<u32>())) {
            let [a, b] = [a, b].map(|(vnode, position)| ScanCursor { vnode: VnodeId(vnode), position });
            prop_assert_eq!(a.cmp(&b), a.pack().cmp(&b.pack()));
        }

        #[test]
        fn parse_does_not_panic_on_garbage(args: Vec<Vec<u8>>) {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let _ = ScanArgs::parse(&args);
        }
    }
}
