//! Redis's tuning parameters. They have no effect here, but programs and test suites set them and
//! read them back, so CONFIG SET validates and stores them.

use super::parse::{InvalidValue, count, size, yes_no, yes_or_no};

use TuningKind::{Count, Signed, Size, Switch};

/// One tuning parameter.
#[derive(Debug)]
pub struct TuningParameter {
    /// The setting's name.
    pub name: &'static str,
    /// Its default, as text.
    pub default: &'static str,
    kind: TuningKind,
}

/// The values that a parameter takes.
#[derive(Clone, Copy, Debug)]
enum TuningKind {
    Switch,
    /// From zero up to this number.
    Count(u64),
    /// Any 32-bit integer.
    Signed,
    Size,
}

const INT_MAX: u64 = i32::MAX as u64;
const LONG_MAX: u64 = i64::MAX as u64;

const fn parameter(name: &'static str, default: &'static str, kind: TuningKind) -> TuningParameter {
    TuningParameter { name, default, kind }
}

/// All parameters. The defaults of the encoding thresholds are those that OBJECT ENCODING and PFADD
/// use.
pub static TUNING: &[TuningParameter] = &[
    parameter("hash-max-listpack-entries", "512", Count(LONG_MAX)),
    parameter("hash-max-listpack-value", "64", Size),
    parameter("list-max-listpack-size", "-2", Signed),
    parameter("list-compress-depth", "0", Count(INT_MAX)),
    parameter("set-max-intset-entries", "512", Count(LONG_MAX)),
    parameter("set-max-listpack-entries", "128", Count(LONG_MAX)),
    parameter("set-max-listpack-value", "64", Size),
    parameter("zset-max-listpack-entries", "128", Count(LONG_MAX)),
    parameter("zset-max-listpack-value", "64", Size),
    parameter("hll-sparse-max-bytes", "3000", Size),
    parameter("stream-node-max-bytes", "4096", Size),
    parameter("stream-node-max-entries", "100", Count(LONG_MAX)),
    parameter("lazyfree-lazy-eviction", "no", Switch),
    parameter("lazyfree-lazy-expire", "no", Switch),
    parameter("lazyfree-lazy-server-del", "no", Switch),
    parameter("lazyfree-lazy-user-del", "no", Switch),
    parameter("lazyfree-lazy-user-flush", "no", Switch),
    parameter("replica-lazy-flush", "no", Switch),
    parameter("hz", "10", Count(INT_MAX)),
    parameter("dynamic-hz", "yes", Switch),
    parameter("activerehashing", "yes", Switch),
    parameter("active-expire-effort", "1", Count(10)),
    parameter("activedefrag", "no", Switch),
    parameter("active-defrag-cycle-min", "1", Count(99)),
    parameter("active-defrag-cycle-max", "25", Count(99)),
    parameter("active-defrag-ignore-bytes", "104857600", Size),
    parameter("active-defrag-max-scan-fields", "1000", Count(LONG_MAX)),
    parameter("active-defrag-threshold-lower", "10", Count(1_000)),
    parameter("active-defrag-threshold-upper", "100", Count(1_000)),
    parameter("jemalloc-bg-thread", "yes", Switch),
    parameter("maxmemory-samples", "5", Count(64)),
    parameter("maxmemory-eviction-tenacity", "10", Count(100)),
    parameter("lfu-log-factor", "10", Count(INT_MAX)),
    parameter("lfu-decay-time", "1", Count(INT_MAX)),
    parameter("auto-aof-rewrite-percentage", "100", Count(INT_MAX)),
    parameter("auto-aof-rewrite-min-size", "67108864", Size),
    parameter("aof-rewrite-incremental-fsync", "yes", Switch),
    parameter("rdb-save-incremental-fsync", "yes", Switch),
    parameter("rdbcompression", "yes", Switch),
];

/// Older names of parameters, and their names today.
const ALIASES: [(&str, &str); 6] = [
    ("hash-max-ziplist-entries", "hash-max-listpack-entries"),
    ("hash-max-ziplist-value", "hash-max-listpack-value"),
    ("list-max-ziplist-size", "list-max-listpack-size"),
    ("zset-max-ziplist-entries", "zset-max-listpack-entries"),
    ("zset-max-ziplist-value", "zset-max-listpack-value"),
    ("slave-lazy-flush", "replica-lazy-flush"),
];

impl TuningParameter {
    /// Its name, then its older one.
    pub fn names(&'static self) -> impl Iterator<Item = &'static str> {
        let aliases = ALIASES.into_iter().filter(|(_, name)| *name == self.name);
        std::iter::once(self.name).chain(aliases.map(|(alias, _)| alias))
    }

    /// Validates a value, and returns it as CONFIG GET shows it.
    pub fn normalize(&self, text: &str) -> Result<String, InvalidValue> {
        match self.kind {
            Switch => yes_no(text).map(yes_or_no),
            Count(max) => count(text, 0..=max).map(|number: u64| number.to_string()),
            Size => size(text, 0..=LONG_MAX).map(|bytes: u64| bytes.to_string()),
            Signed => text
                .parse()
                .map(|number: i32| number.to_string())
                .map_err(|_| "argument couldn't be parsed into an integer".to_owned().into()),
        }
    }
}
