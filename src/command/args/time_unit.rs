//! Time units of expiry arguments: EX, PX, EXAT, PXAT and the EXPIRE family.

use crate::spec::error::CommandError;
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::time::UnixMs;

/// The unit and origin of an expiry argument.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TimeUnit {
    /// Seconds from now (EX).
    Seconds,
    /// Milliseconds from now (PX).
    Milliseconds,
    /// Seconds since the epoch (EXAT).
    SecondsAt,
    /// Milliseconds since the epoch (PXAT).
    MillisecondsAt,
}

impl TimeUnit {
    /// The unit named by an option of SET or GETEX.
    pub(crate) fn from_option(word: &[u8]) -> Option<TimeUnit> {
        const WORDS: [(&str, TimeUnit); 4] = [
            ("EX", TimeUnit::Seconds),
            ("PX", TimeUnit::Milliseconds),
            ("EXAT", TimeUnit::SecondsAt),
            ("PXAT", TimeUnit::MillisecondsAt),
        ];
        WORDS.iter().find(|(name, _)| is_keyword(word, name)).map(|&(_, unit)| unit)
    }

    /// Whether the argument is relative to the current time.
    pub(crate) const fn is_relative(self) -> bool {
        matches!(self, TimeUnit::Seconds | TimeUnit::Milliseconds)
    }

    /// Converts `amount` to Unix milliseconds, which may be negative. `None` on overflow.
    pub(crate) fn to_unix_ms(self, amount: i64, now: UnixMs) -> Option<i64> {
        let factor = if matches!(self, TimeUnit::Seconds | TimeUnit::SecondsAt) { 1000 } else { 1 };
        let base = if self.is_relative() { now.0 as i64 } else { 0 };
        amount.checked_mul(factor)?.checked_add(base)
    }

    /// Parses the expiry time of SET and related commands. The amount must be positive.
    pub(crate) fn parse_expiry<'a>(
        self,
        amount: &[u8],
        now: UnixMs,
        command: &'static str,
    ) -> Result<UnixMs, CommandError<'a>> {
        let amount = parse_i64(amount)?;
        let expiry_ms = if amount > 0 { self.to_unix_ms(amount, now) } else { None };
        expiry_ms.map(|ms| UnixMs(ms as u64)).ok_or(CommandError::ExpireTime(command))
    }
}
