//! Parsers for settings whose values are keywords.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use kvorum_base::events::EventClassSet;
use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::limits::VNODES_MAX;
use kvorum_ring::contract::ConsistencyLevel;
use kvorum_ring::layout::Layout;
use kvorum_ring::slot::is_vnode_count;

use super::parse::{InvalidValue, yes_no};

/// How the log is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogFormat {
    /// Lines for people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

impl LogFormat {
    pub(super) fn name(self) -> &'static str {
        match self {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        }
    }
}

pub(super) fn log_format(text: &str) -> Result<LogFormat, String> {
    let known = [LogFormat::Text, LogFormat::Json].into_iter().find(|known| known.name() == text);
    known.ok_or_else(|| "must be text or json".to_owned())
}

/// Validates a log filter. `EnvFilter` takes any word that is not a level for a module name and
/// then logs nothing else, as with `warning`, a misspelt level, or `info` after a space.
pub(super) fn log_filter(text: &str) -> Result<String, String> {
    let parts: Vec<&str> = text.split(',').map(str::trim).collect();
    let is_clear = |part: &str| part.contains('=') || part.parse::<LevelFilter>().is_ok();
    if let Some(word) = parts.iter().find(|part| !is_clear(part)) {
        return Err(format!(
            "{word:?} is not a log level: must be error, warn, info, debug, trace or off; for \
             one module use MODULE=LEVEL"
        ));
    }
    let filter = parts.join(",");
    match EnvFilter::try_new(&filter) {
        Ok(_) => Ok(filter),
        Err(why) => Err(format!("must be a log filter such as info or debug: {why}")),
    }
}

pub(super) fn event_classes(text: &str) -> Result<EventClassSet, InvalidValue> {
    const LETTERS: &str = "Ag$lshzxeKEtmdn";
    let invalid = || {
        let in_redis = format!("Invalid event class character. Use '{LETTERS}'.");
        InvalidValue::new(format!("must be letters of {LETTERS}"), in_redis)
    };
    EventClassSet::parse(text).ok_or_else(invalid)
}

pub(super) fn level(text: &str) -> Result<ConsistencyLevel, String> {
    ConsistencyLevel::from_name(text.as_bytes())
        .ok_or_else(|| "must be eventual, quorum or linear".to_owned())
}

pub(super) fn linear_fsync(text: &str) -> Result<FsyncPolicy, String> {
    let policy = FsyncPolicy::from_name(text).filter(|policy| *policy != FsyncPolicy::No);
    policy.ok_or_else(|| "must be always or everysec".to_owned())
}

pub(super) fn layout(text: &str) -> Result<Layout, String> {
    Layout::from_name(text).ok_or_else(|| "must be together or spread".to_owned())
}

pub(super) fn vnode_count(text: &str) -> Result<u16, String> {
    let count = text.parse().ok().filter(|&count| is_vnode_count(count));
    count.ok_or_else(|| format!("must be a power of two from 1 to {VNODES_MAX}"))
}

/// Redis's error for a value that is not one of `names`.
fn one_of(names: &[&str]) -> String {
    format!("argument(s) must be one of the following: {}", names.join(", "))
}

pub(super) fn fsync(text: &str) -> Result<FsyncPolicy, InvalidValue> {
    let names = FsyncPolicy::ALL.map(FsyncPolicy::name);
    FsyncPolicy::from_name(text).ok_or_else(|| {
        InvalidValue::new(format!("must be one of {}", names.join(", ")), one_of(&names))
    })
}

/// Accepts `yes`, the only value of `appendonly`.
pub(super) fn only_yes(text: &str) -> Result<(), InvalidValue> {
    let at_start = "must be yes: the log is where the data is";
    match yes_no(text) {
        Ok(true) => Ok(()),
        Ok(false) => {
            let why = "the log is where the data is, it can't be turned off in Kvorum";
            Err(InvalidValue::new(at_start, why))
        }
        Err(InvalidValue { redis_message, .. }) => Err(InvalidValue::new(at_start, redis_message)),
    }
}

pub(super) fn eviction_policy(text: &str) -> Result<EvictionPolicy, InvalidValue> {
    let names = EvictionPolicy::ALL.map(EvictionPolicy::name);
    EvictionPolicy::from_name(text.as_bytes()).ok_or_else(|| {
        InvalidValue::new(format!("must be one of {}", names.join(", ")), one_of(&names))
    })
}
