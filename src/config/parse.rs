//! Parsers for common kinds of setting: counts, sizes, periods, ports and names. Each error says
//! what is allowed.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use kvorum_base::size::parse_bytes;
use kvorum_ring::member::Address;

/// The longest zone, cluster or host name, in bytes.
const NAME_SIZE_MAX: usize = 253;

/// The longest path that Linux accepts for a Unix socket, in bytes.
const SOCKET_PATH_SIZE_MAX: usize = 107;

/// The default client port.
pub(super) const DEFAULT_PORT: u16 = 6_379;

/// Added to the client port when no peer port is given, as Redis Cluster does for its bus.
const PEER_PORT_OFFSET: u16 = 10_000;

/// Why a value is invalid for a setting. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InvalidValue {
    /// The message at startup: `must be …`.
    pub startup_message: String,
    /// The message for `CONFIG SET`, in Redis's words.
    pub redis_message: String,
}

impl InvalidValue {
    pub(super) fn new(
        startup_message: impl Into<String>,
        redis_message: impl Into<String>,
    ) -> InvalidValue {
        InvalidValue {
            startup_message: startup_message.into(),
            redis_message: redis_message.into(),
        }
    }

    fn out_of_range(startup_message: String, range: &RangeInclusive<u64>) -> InvalidValue {
        let (least, most) = (range.start(), range.end());
        InvalidValue::new(
            startup_message,
            format!("argument must be between {least} and {most} inclusive"),
        )
    }
}

/// For errors that Redis has no message for.
impl From<String> for InvalidValue {
    fn from(startup_message: String) -> InvalidValue {
        InvalidValue { redis_message: format!("argument {startup_message}"), startup_message }
    }
}

/// Converts `number` to the setting's type, if it is within `range`.
fn within<T: TryFrom<u64>>(number: Option<u64>, range: &RangeInclusive<u64>) -> Option<T> {
    number.filter(|number| range.contains(number)).and_then(|number| T::try_from(number).ok())
}

/// Parses a duration in microseconds; -1 means none.
pub(super) fn micros(text: &str) -> Result<Option<Duration>, InvalidValue> {
    const AT_START: &str = "must be a whole number from -1 to 9223372036854775807";
    match text.parse::<i64>() {
        Err(_) => Err(InvalidValue::new(AT_START, "argument couldn't be parsed into an integer")),
        Ok(-1) => Ok(None),
        Ok(micros) => match u64::try_from(micros) {
            Ok(micros) => Ok(Some(Duration::from_micros(micros))),
            Err(_) => {
                let redis_message = "argument must be between -1 and 9223372036854775807 inclusive";
                Err(InvalidValue::new(AT_START, redis_message))
            }
        },
    }
}

/// A whole number within `range`.
pub(super) fn count<T: TryFrom<u64>>(
    text: &str,
    range: RangeInclusive<u64>,
) -> Result<T, InvalidValue> {
    let number = text.parse::<i64>();
    let allowed = || format!("must be a whole number from {} to {}", range.start(), range.end());
    match number {
        Err(_) => Err(InvalidValue::new(allowed(), "argument couldn't be parsed into an integer")),
        Ok(number) => within(u64::try_from(number).ok(), &range)
            .ok_or_else(|| InvalidValue::out_of_range(allowed(), &range)),
    }
}

/// A number of bytes with one of Redis's units (`k` is 1,000, `kb` is 1,024), within `range`.
pub(super) fn size<T: TryFrom<u64>>(
    text: &str,
    range: RangeInclusive<u64>,
) -> Result<T, InvalidValue> {
    let allowed = || {
        format!(
            "must be a size such as 64mb (units k, kb, m, mb, g, gb), from {} to {}",
            format_size(*range.start()),
            format_size(*range.end())
        )
    };
    match parse_bytes(text) {
        None => Err(InvalidValue::new(allowed(), "argument must be a memory value")),
        size => within(size, &range).ok_or_else(|| InvalidValue::out_of_range(allowed(), &range)),
    }
}

/// Formats a size with the largest unit that divides it.
fn format_size(size: u64) -> String {
    match size {
        0 => "0".to_owned(),
        size if size % (1 << 30) == 0 => format!("{}gb", size >> 30),
        size if size % (1 << 20) == 0 => format!("{}mb", size >> 20),
        size => size.to_string(),
    }
}

/// Parses a number of seconds; 0 means none.
pub(super) fn period(text: &str) -> Result<Option<Duration>, InvalidValue> {
    let seconds = count(text, 0..=i32::MAX as u64)?;
    Ok((seconds > 0).then_some(Duration::from_secs(seconds)))
}

/// Parses `yes` or `no`, and also `true` or `false`, into which YAML turns them.
pub fn yes_no(text: &str) -> Result<bool, InvalidValue> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "true" => Ok(true),
        "no" | "false" => Ok(false),
        _ => Err(InvalidValue::new("must be yes or no", "argument must be 'yes' or 'no'")),
    }
}

/// The text that [`yes_no`] reads.
pub(super) fn yes_or_no(yes: bool) -> String {
    if yes { "yes" } else { "no" }.to_owned()
}

/// A port.
pub fn port(text: &str) -> Result<u16, String> {
    count(text, 1..=65_535).map_err(|_| "must be a port from 1 to 65535".to_owned())
}

/// The peer port that belongs to a client port when none is given.
pub fn peer_port_of(client_port: u16) -> Result<u16, String> {
    client_port.checked_add(PEER_PORT_OFFSET).ok_or_else(|| {
        format!(
            "the peer port would be {client_port} + {PEER_PORT_OFFSET}, above 65535: \
             choose a port up to {} or give the peer port",
            u16::MAX - PEER_PORT_OFFSET
        )
    })
}

/// The name of a cluster or zone.
pub(super) fn name(text: &str) -> Result<String, String> {
    let legal = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if !text.is_empty() && text.len() <= NAME_SIZE_MAX && text.chars().all(legal) {
        return Ok(text.to_owned());
    }
    Err(format!("must be 1 to {NAME_SIZE_MAX} letters, digits, '-', '_' or '.'"))
}

/// Parses a host name or an IP address. An IPv6 address may be in brackets.
pub(super) fn host(text: &str) -> Result<String, String> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    if bare.parse::<std::net::Ipv6Addr>().is_ok() {
        return Ok(bare.to_owned());
    }
    name(text).map_err(|_| "must be a host name or an IP address".to_owned())
}

/// Parses host names or `*`, separated by spaces or commas. The brackets of a TOML array are
/// ignored.
pub(super) fn host_names(text: &str) -> Result<Vec<String>, String> {
    let words = text.split([' ', '\t', ',', '[', ']']).filter(|word| !word.is_empty());
    let one = |word: &str| if word == "*" { Some(word.to_owned()) } else { host(word).ok() };
    let all: Option<Vec<String>> = words.map(one).collect();
    all.ok_or_else(|| "must be host names without a scheme or port, or *".to_owned())
}

/// Parses `HOST` or `HOST:DEFAULT_PORT`. A missing port becomes 0.
pub(super) fn address(text: &str) -> Result<Address, String> {
    // An IPv6 address without brackets has colons of its own.
    if let Ok(host) = host(text) {
        return Ok(Address { host, port: 0 });
    }
    let (host_text, port_text) = text.rsplit_once(':').ok_or("must be HOST or HOST:PORT")?;
    let port = port(port_text).map_err(|why| format!("the port {why}"))?;
    Ok(Address { host: host(host_text)?, port })
}

/// Parses the path of a Unix socket; an empty one means none.
pub(super) fn socket_path(text: &str) -> Result<Option<PathBuf>, String> {
    // The path is a field of CLIENT LIST and MONITOR lines.
    if text.len() > SOCKET_PATH_SIZE_MAX || text.contains(char::is_control) {
        return Err(format!("must be a path of at most {SOCKET_PATH_SIZE_MAX} bytes, on one line"));
    }
    Ok((!text.is_empty()).then(|| text.into()))
}

/// Parses file permissions in octal.
pub(super) fn file_mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| "must be permissions in octal, such as 770".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_the_units_of_redis() {
        for (text, expected) in [
            ("0", 0),
            ("17", 17),
            ("1b", 1),
            ("1k", 1_000),
            ("1KB", 1_024),
            ("2m", 2_000_000),
            ("2Mb", 2 << 20),
            ("1g", 1_000_000_000),
            ("1gb", 1 << 30),
        ] {
            assert_eq!(size(text, 0..=1 << 30), Ok(expected), "{text}");
        }
        for text in ["", "kb", "1x", "-1", "1.5mb", "1 mb", "99999999999gb", "2gb"] {
            assert!(size::<u64>(text, 0..=1 << 30).is_err(), "{text}");
        }
        let refused = size::<u64>("1kb", 1 << 20..=512 << 20).unwrap_err();
        assert!(refused.startup_message.ends_with("from 1mb to 512mb"), "{refused:?}");
    }

    #[test]
    fn an_address_may_have_a_port() {
        for (text, host, port) in [
            ("cache.example", "cache.example", 0),
            ("10.0.0.1:7001", "10.0.0.1", 7_001),
            ("::1", "::1", 0),
            ("[::1]", "::1", 0),
            ("[::1]:7001", "::1", 7_001),
        ] {
            assert_eq!(address(text), Ok(Address { host: host.to_owned(), port }), "{text}");
        }
        for text in ["", "a b", ":7001", "a:", "a:0", "a:70000", "a:1:2"] {
            assert!(address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_number_that_its_type_cannot_hold_is_refused() {
        assert_eq!(count::<u8>("255", 0..=1_000), Ok(255));
        assert!(count::<u8>("256", 0..=1_000).is_err());
    }
}
