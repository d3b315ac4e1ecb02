//! Unix times as dates in UTC, for the years from -9999 to 9999.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::fmt::strtime::{BrokenDownTime, Config, PosixCustom};
use jiff::tz::TimeZone;

/// A directive can be padded to 255 bytes, so this also bounds what a format produces.
const FORMAT_LEN_MAX: usize = 1024;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

fn timestamp(seconds: f64) -> Option<Timestamp> {
    seconds.is_finite().then(|| Timestamp::from_second(seconds as i64).ok())?
}

pub(super) fn date_time(seconds: f64) -> Option<DateTime> {
    Some(TimeZone::UTC.to_datetime(timestamp(seconds)?))
}

/// The Unix time, rounded down to a multiple of `unit_s`.
pub(super) fn round_down(time: DateTime, unit_s: i64) -> i64 {
    time.duration_since(EPOCH).as_secs().div_euclid(unit_s) * unit_s
}

/// Like C's `strftime`, which fails for an empty result.
pub(super) fn format(seconds: f64, format: &[u8]) -> Option<Vec<u8>> {
    if !(1..=FORMAT_LEN_MAX).contains(&format.len()) {
        return None;
    }
    let time = BrokenDownTime::from(&timestamp(seconds)?.to_zoned_datetime(TimeZone::UTC));
    let config = Config::new().custom(PosixCustom::new()).lenient(true);
    time.to_string_with_config(&config, format).ok().map(String::into_bytes)
}

/// Like C's `strptime` and `timegm`: text after the time and any offset are ignored, and the
/// default is day 0 of January 1900.
pub(super) fn parse(text: &[u8], format: &[u8]) -> Option<i64> {
    let (time, _) = BrokenDownTime::parse_prefix(format, text).ok()?;
    if let Some(timestamp) = time.timestamp() {
        return Some(timestamp.as_second());
    }
    let (date, days_after) = match time.to_date() {
        Ok(date) => (date, 0),
        Err(_) => {
            let first = Date::new(time.year().unwrap_or(1900), time.month().unwrap_or(1), 1);
            (first.ok()?, i64::from(time.day().unwrap_or(0)) - 1)
        }
    };
    let [hour, minute, second] =
        [time.hour(), time.minute(), time.second()].map(|part| i64::from(part.unwrap_or(0)));
    Some(round_down(date.into(), 1) + days_after * 86_400 + hour * 3600 + minute * 60 + second)
}
