//! The flags that take a time or an interval, as people type them.

use std::time::Duration;

use clap::Arg;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};

use kvorum_transfer::feed::follower::INTERVAL_MAX;

const INTERVAL_MIN: Duration = Duration::from_millis(10);

const FORMS: &str = "write it as \"2027-01-04 10:15\" or \"10:15:30\" in local time, as \
                     \"2027-01-04T10:15:00Z\" or \"2027-01-04 10:15 +01:00\", or as \"10m ago\"";

/// The flag `--every`, which needs `--follow`.
pub(super) fn every_arg(default: &'static str) -> Arg {
    let every = Arg::new("every").long("every").value_name("INTERVAL").requires("follow");
    let help = "With --follow, the time between rounds, such as 500ms or 1m";
    every.default_value(default).value_parser(parse_interval).help(help)
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().and_then(|it| Duration::try_from_secs_f64(it).ok());
    let interval = seconds.or_else(|| humantime::parse_duration(text).ok());
    let interval = interval.filter(|it| (INTERVAL_MIN..=INTERVAL_MAX).contains(it));
    interval.ok_or_else(|| "give a time from 10ms to 5m".into())
}

/// Parses a time that has passed into Unix milliseconds.
pub(super) fn parse_past_time(text: &str) -> Result<u64, String> {
    parse_time_at(text, Timestamp::now(), TimeZone::try_system().ok())
}

/// `local` is the machine's zone, if that is known.
fn parse_time_at(text: &str, now: Timestamp, local: Option<TimeZone>) -> Result<u64, String> {
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    let (lower, utc_now) = (text.to_lowercase(), now.to_zoned_datetime(TimeZone::UTC));
    let time = if lower == "now" {
        now
    } else if let Some(span) = lower.strip_suffix("ago") {
        let span = span.trim().parse::<Span>().map_err(|_| format!("this is no time; {FORMS}"))?;
        utc_now.checked_sub(span.abs()).map_err(|why| why.to_string())?.timestamp()
    } else if text.contains('[') {
        text.parse::<ZonedDateTime>().map_err(|why| why.to_string())?.timestamp()
    } else if let Some(seconds) = parse_unix_time(&text) {
        seconds
    } else if let Ok(time) = text.replace(" +", "+").replace(" -", "-").parse::<Timestamp>() {
        time
    } else {
        parse_civil_time(&text, now, local)?
    };
    u64::try_from(time.as_millisecond()).map_err(|_| "this is before 1970".into())
}

/// Seconds or milliseconds, as TIME, SLOWLOG and INFO show them.
fn parse_unix_time(text: &str) -> Option<Timestamp> {
    let digits = text.trim_start_matches('@');
    match (digits.len(), digits.parse().ok()?) {
        (10, seconds) => Timestamp::from_second(seconds).ok(),
        (13, milliseconds) => Timestamp::from_millisecond(milliseconds).ok(),
        _ => None,
    }
}

/// A time of day with or without a date, and perhaps the name of a zone.
fn parse_civil_time(
    text: &str,
    now: Timestamp,
    local: Option<TimeZone>,
) -> Result<Timestamp, String> {
    let named = text.rsplit_once(' ').filter(|(_, name)| name.starts_with(char::is_alphabetic));
    let (text, zone) = match named {
        Some((rest, name)) if ["z", "utc", "gmt"].contains(&&*name.to_lowercase()) => {
            (rest, TimeZone::UTC)
        }
        // An abbreviation such as CST names several zones.
        Some((rest, name)) => match TimeZone::get(name).ok().filter(|_| name.contains('/')) {
            Some(zone) => (rest, zone),
            None => return Err(format!("\"{name}\" is ambiguous, or no known time zone; {FORMS}")),
        },
        None => match text.strip_suffix(['Z', 'z']) {
            Some(rest) => (rest, TimeZone::UTC),
            None => {
                (text, local.ok_or("this machine's time zone is unknown; add one, such as UTC")?)
            }
        },
    };
    let is_joined = text.starts_with(|first: char| first.is_ascii_digit());
    let (day, clock) = match text.split_once(|it| it == ' ' || is_joined && "Tt".contains(it)) {
        Some(parts) => parts,
        None if text.contains(':') => ("", text),
        None => (text, ""),
    };
    let today = now.to_zoned_datetime(zone.clone()).date();
    let date = match &*day.to_lowercase() {
        "" | "today" => Ok(today),
        "yesterday" => today.yesterday(),
        _ if day.contains(['/', '.']) => {
            return Err(format!("the order of day and month is ambiguous; {FORMS}"));
        }
        _ => day.parse::<Date>(),
    };
    let date = date.map_err(|_| format!("this is no time; {FORMS}"))?;
    if clock.is_empty() {
        return Err(format!("a day is ambiguous; add a time, as in \"{date} 00:00\""));
    }
    let clock = if clock.find(':') == Some(1) { format!("0{clock}") } else { clock.to_owned() };
    // A time of day would ignore an offset.
    let time = clock.parse::<Time>().ok().filter(|_| !clock.contains(['+', '-']));
    let civil = DateTime::from_parts(date, time.ok_or(format!("this is no time; {FORMS}"))?);
    let time = zone.to_ambiguous_timestamp(civil).unambiguous().map_err(
        |_| "the clocks changed then, so this time is ambiguous; add its offset, such as +01:00",
    )?;
    match day.is_empty() && time > now {
        true => {
            Err(format!("today, this time is yet to come; write \"yesterday {clock}\" or a date"))
        }
        false => Ok(time),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<String, String> {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").ok();
        let ms = parse_time_at(text, "2027-01-04T12:00:00Z".parse().unwrap(), zone)?;
        Ok(Timestamp::from_millisecond(ms as i64).unwrap().to_string())
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for text in [
            "2027-01-04T09:15:00Z",
            "2027-01-04t09:15z",
            "20270104T091500Z",
            "2027-01-04 10:15 +01:00",
            "2027-01-04T04:15:00-0500",
            " 2027-01-04  10:15:00 ",
            "2027-01-04T10:15",
            "2027-01-04 9:15 utc",
            "10:15",
            "9:15Z",
            "Today 10:15:00",
            "2h45m ago",
            "165 minutes AGO",
            "1799054100",
            "1799054100000",
        ] {
            assert_eq!(parse(text).as_deref(), Ok("2027-01-04T09:15:00Z"), "{text}");
        }
        assert_eq!(parse("yesterday 23:00").unwrap(), "2027-01-03T22:00:00Z");
        assert_eq!(parse("1 day ago").unwrap(), "2027-01-03T12:00:00Z");
        assert_eq!(parse("2026-07-01 12:00:00.250").unwrap(), "2026-07-01T10:00:00.25Z");
    }

    #[test]
    fn ambiguous_times_get_a_message() {
        for (text, message) in [
            ("2026-10-25 02:30", "the clocks changed"),
            ("2026-03-29 02:30", "the clocks changed"),
            ("2027-01-04", "add a time"),
            ("01/04/2027 10:15", "day and month"),
            ("2027-01-04 10:15 CST", "\"CST\" is ambiguous"),
            ("23:00", "yet to come"),
            ("10:15+05:00", "no time"),
            ("10m", "no time"),
            ("", "add a time"),
        ] {
            assert!(
                parse(text).is_err_and(|why| why.contains(message)),
                "{text}: {:?}",
                parse(text)
            );
        }
    }
}
