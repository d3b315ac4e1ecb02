//! Parts shared by the command specs of several families: arguments, complexity texts and
//! blind-write conditions.

use super::docs::Arg;
use super::parse::is_keyword;

/// `key`, located by the first key spec.
pub(crate) const KEY: Arg = Arg::key("key", 0);

/// `key [key ...]`.
pub(crate) const KEYS: Arg = KEY.multiple();

/// `value`.
pub(crate) const VALUE: Arg = Arg::string("value");

/// The arguments common to HSCAN, SSCAN and ZSCAN: `cursor [MATCH pattern] [COUNT count]`.
pub(crate) const SCAN_OPTIONS: [Arg; 3] = [
    Arg::integer("cursor"),
    Arg::pattern("pattern").token("MATCH").optional(),
    Arg::integer("count").token("COUNT").optional(),
];

/// The choices `EX seconds | PX milliseconds | EXAT … | PXAT …`, and one more.
pub(crate) const fn expiration_options(last: Arg) -> [Arg; 5] {
    [
        Arg::integer("seconds").token("EX"),
        Arg::integer("milliseconds").token("PX"),
        Arg::unix_time("unix-time-seconds").token("EXAT"),
        Arg::unix_time("unix-time-milliseconds").token("PXAT"),
        last,
    ]
}

/// Complexity texts shared by many specs.
pub(crate) const CONSTANT: &str = "O(1)";
pub(crate) const PER_KEY: &str = "O(N) in the number of keys given";
pub(crate) const PER_NAMED: &str = "O(N) in the number of elements given";
pub(crate) const PER_ELEMENT: &str = "O(N) in the number of elements";
pub(crate) const SCAN_COST: &str =
    "O(COUNT) per call; a full scan is O(N) in the number of elements";
pub(crate) const PER_LENGTH: &str = "O(N) in the length of the string";
pub(crate) const PER_COMMAND: &str = "O(N) in the number of commands";
pub(crate) const PER_CLIENT: &str = "O(N) in the number of this node's clients";
pub(crate) const PER_NODE: &str = "O(N) in the number of nodes";
pub(crate) const BY_SUBCOMMAND: &str = "See each subcommand";

/// Whether a SET or KV.SET is conditional or needs the old value or TTL.
pub(crate) fn set_reads_old_value(args: &[&[u8]]) -> bool {
    const OPTIONS: &[&str] = &["NX", "XX", "GET", "KEEPTTL", "IFEQ", "IFNE", "IFDEQ", "IFDNE"];
    args.iter().skip(3).any(|arg| is_one_of(arg, OPTIONS))
}

/// Whether a ZADD or GEOADD is conditional. Its options precede the first number.
pub(crate) fn zadd_reads_old_value(args: &[&[u8]]) -> bool {
    const CONDITIONS: &[&str] = &["NX", "XX", "GT", "LT"];
    let is_option = |arg: &&&[u8]| is_one_of(arg, CONDITIONS) || is_one_of(arg, &["CH", "INCR"]);
    let mut options = args.iter().skip(2).take_while(is_option);
    options.any(|arg| is_one_of(arg, CONDITIONS))
}

fn is_one_of(arg: &[u8], words: &[&str]) -> bool {
    words.iter().any(|word| is_keyword(arg, word))
}
