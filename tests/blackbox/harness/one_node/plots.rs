//! What clients do to one key or element, step by step.
//!
//! Concurrent writes merge, so a delete or overwrite is final only if its coordinator had the write
//! before it. Each step therefore uses a command whose reply proves that.
//!
//! Replies are in the notation of transcripts. `#` stands for a unique number, and `%` for that of
//! one of a few shared collections.

use std::time::Duration;

/// What `SHORT` stands for: longer than a failover, and shorter than most faults.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(9);

#[derive(Debug)]
pub(super) struct Step {
    pub(super) command: &'static str,
    /// The reply of a coordinator that has all earlier steps.
    pub(super) proof: &'static str,
    /// What the plot's read answers afterwards.
    pub(super) state: &'static str,
}

#[derive(Debug)]
pub(super) struct Plot {
    pub(super) read: &'static str,
    /// What the read answers before the first step.
    pub(super) absent: &'static str,
    pub(super) steps: &'static [Step],
    /// The state if a coordinator without the first step has run a later one, unless a step has it.
    pub(super) merged: Option<&'static str>,
}

impl Step {
    pub(super) fn sets_short_ttl(&self) -> bool {
        self.command.ends_with("SHORT")
    }
}

impl Plot {
    pub(super) fn has_ttl(&self) -> bool {
        self.steps[0].command.contains(" EX ")
    }
}

const fn step(command: &'static str, proof: &'static str, state: &'static str) -> Step {
    Step { command, proof, state }
}

const fn plot(read: &'static str, steps: &'static [Step]) -> Plot {
    Plot { read, absent: "nil", steps, merged: None }
}

const fn counter(read: &'static str, steps: &'static [Step]) -> Plot {
    Plot { merged: Some("\"105\""), ..plot(read, steps) }
}

const FIRST: &str = "\"first-#\"";
const SECOND: &str = "\"second-#\"";

/// A value that `@` makes large, to fill memory or a link.
pub(super) static LARGE: Plot = Plot {
    absent: "\"\"",
    ..plot("GETRANGE large:# 0 11", &[step("SET large:# first-#@", "+OK", FIRST)])
};

pub(super) static PLOTS: [Plot; 16] = [
    plot("GET kept:#", &[step("SET kept:# first-#", "+OK", FIRST)]),
    plot(
        "GET script:#",
        &[step("EVAL return(redis.call('SET',KEYS[1],ARGV[1])) 1 script:# first-#", "+OK", FIRST)],
    ),
    plot(
        "GET deleted:#",
        &[step("SET deleted:# first-#", "+OK", FIRST), step("DEL deleted:#", ":1", "nil")],
    ),
    plot(
        "GET taken:#",
        &[step("SET taken:# first-#", "+OK", FIRST), step("GETDEL taken:#", FIRST, "nil")],
    ),
    plot(
        "GET overwritten:#",
        &[
            step("SET overwritten:# first-#", "+OK", FIRST),
            step("SET overwritten:# second-# GET", FIRST, SECOND),
        ],
    ),
    counter(
        "GET balance:#",
        &[
            step("INCRBY balance:# 100", ":100", "\"100\""),
            step("SET balance:# 5 GET", "\"100\"", "\"5\""),
        ],
    ),
    counter(
        "HGET balances:% field-#",
        &[
            step("HINCRBY balances:% field-# 100", ":100", "\"100\""),
            step("HSET balances:% field-# 5", ":0", "\"5\""),
        ],
    ),
    counter(
        "ZSCORE scores:% member-#",
        &[
            step("ZINCRBY scores:% 100 member-#", "\"100\"", "\"100\""),
            step("ZADD scores:% 5 member-#", ":0", "\"5\""),
        ],
    ),
    plot("HGET hash:% field-#", &[step("HSET hash:% field-# first-#", ":1", FIRST)]),
    Plot {
        absent: ":0",
        ..plot(
            "SISMEMBER set:% member-#",
            &[step("SADD set:% member-#", ":1", ":1"), step("SREM set:% member-#", ":1", ":0")],
        )
    },
    plot("GET session:#", &[step("SET session:# first-# EX 3600", "+OK", FIRST)]),
    plot("GET expired:#", &[step("SET expired:# first-# EX SHORT", "+OK", FIRST)]),
    plot(
        "GET persisted:#",
        &[
            step("SET persisted:# first-# EX SHORT", "+OK", FIRST),
            step("PERSIST persisted:#", ":1", FIRST),
        ],
    ),
    plot(
        "GET extended:#",
        &[
            step("SET extended:# first-# EX SHORT", "+OK", FIRST),
            step("EXPIRE extended:# 3600", ":1", FIRST),
        ],
    ),
    plot(
        "GET sliding:#",
        &[
            step("SET sliding:# first-# EX SHORT", "+OK", FIRST),
            step("EXPIRE sliding:# SHORT", ":1", FIRST),
            step("EXPIRE sliding:# SHORT", ":1", FIRST),
            step("EXPIRE sliding:# 3600", ":1", FIRST),
        ],
    ),
    Plot {
        merged: Some(SECOND),
        ..plot(
            "GET lock:#",
            &[
                step("SET lock:# first-# NX EX 3600", "+OK", FIRST),
                step("SET lock:# second-# NX EX 3600", "nil", FIRST),
                step("SET lock:# second-# NX EX 3600", "nil", FIRST),
            ],
        )
    },
];
