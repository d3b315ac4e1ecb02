//! The `client-output-buffer-limit` setting: how much unread output a client may have.
//!
//! The syntax is Redis's, `class hard soft seconds` for each client class. A size alone is the hard
//! limit of normal clients.

use std::fmt;

use kvorum_base::limits::OUTPUT_BUFFER_MAX;
use kvorum_base::size;

use super::parse::InvalidValue;

/// The limits of all client classes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OutputLimits {
    /// For normal clients.
    pub normal: OutputLimit,
    /// For pub/sub subscribers.
    pub pubsub: OutputLimit,
}

impl Default for OutputLimits {
    /// The default limits: only subscribers have one here.
    fn default() -> OutputLimits {
        let soft = SoftLimit { bytes: 8 << 20, seconds: 60 };
        let pubsub = OutputLimit { hard: 32 << 20, soft };
        OutputLimits { normal: OutputLimit::default(), pubsub }
    }
}

/// The limit of one client class. A size of 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OutputLimit {
    /// Above this many bytes the connection is closed at once.
    pub hard: usize,
    /// The soft limit.
    pub soft: SoftLimit,
}

/// A size above which a connection is closed after some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SoftLimit {
    /// The size; 0 means no limit.
    pub bytes: usize,
    /// How long it may be exceeded without interruption.
    pub seconds: u64,
}

const CLASSES: &str = "Invalid client class specified in buffer limit configuration.";
const COUNT: &str = "Wrong number of arguments in buffer limit configuration.";
const NUMBERS: &str = "Error in hard, soft or soft_seconds setting in buffer limit configuration.";

impl OutputLimits {
    /// Applies `text` to these limits. Classes that it does not name are unchanged.
    pub(super) fn updated_from(self, text: &str) -> Result<OutputLimits, InvalidValue> {
        let at_start = "must be a size such as 64mb, up to 1024gb, or CLASS HARD SOFT SECONDS, where \
                        CLASS is normal or pubsub";
        self.parse(text).map_err(|in_redis| InvalidValue::new(at_start, in_redis))
    }

    fn parse(mut self, text: &str) -> Result<OutputLimits, &'static str> {
        let words: Vec<&str> = text.split_whitespace().collect();
        if let [only] = words[..]
            && size::parse_bytes(only).is_some()
        {
            let hard = bytes(only).ok_or(NUMBERS)?;
            self.normal = OutputLimit { hard, soft: SoftLimit::default() };
            return Ok(self);
        }
        if words.is_empty() || !words.len().is_multiple_of(4) {
            return Err(COUNT);
        }
        for class in words.chunks(4) {
            let [name, hard, soft, seconds] = class else { continue };
            let numbers = (bytes(hard), bytes(soft), seconds.parse::<u32>());
            let (Some(hard), Some(soft), Ok(seconds)) = numbers else { return Err(NUMBERS) };
            let soft = SoftLimit { bytes: soft, seconds: seconds.into() };
            match name.to_ascii_lowercase().as_str() {
                "normal" => self.normal = OutputLimit { hard, soft },
                "pubsub" => self.pubsub = OutputLimit { hard, soft },
                // Kvorum has no replica clients.
                "slave" | "replica" => {}
                _ => return Err(CLASSES),
            }
        }
        Ok(self)
    }
}

fn bytes(text: &str) -> Option<usize> {
    let bytes = usize::try_from(size::parse_bytes(text)?).ok()?;
    (bytes <= OUTPUT_BUFFER_MAX).then_some(bytes)
}

impl fmt::Display for OutputLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "normal {} pubsub {}", self.normal, self.pubsub)
    }
}

impl fmt::Display for OutputLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OutputLimit { hard, soft: SoftLimit { bytes, seconds } } = self;
        write!(f, "{hard} {bytes} {seconds}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read_in_both_forms_and_shown_in_one() {
        let usual = "pubsub 33554432 8388608 60";
        for (text, shown) in [
            ("1mb", Ok(format!("normal 1048576 0 0 {usual}"))),
            ("normal 2mb 1mb 60", Ok(format!("normal 2097152 1048576 60 {usual}"))),
            ("replica 1 1 1 NORMAL 0 0 0 pubsub 3 2 1", Ok("normal 0 0 0 pubsub 3 2 1".to_owned())),
            ("pubsub 3 2 1", Ok("normal 0 0 0 pubsub 3 2 1".to_owned())),
            ("normal 2tb 0 0", Err(NUMBERS)),
            ("2000gb", Err(NUMBERS)),
            ("normal 1 1 -1", Err(NUMBERS)),
            ("normal 1 1", Err(COUNT)),
            ("", Err(COUNT)),
            ("odd 1 1 1", Err(CLASSES)),
        ] {
            let limits = OutputLimits::default().parse(text).map(|limits| limits.to_string());
            assert_eq!(limits, shown, "{text}");
        }
    }
}
