//! The command table: looks up a command spec by name.
//!
//! A name of at most 16 bytes is folded to lower case in one 128-bit word, with its length in the
//! top byte if that is free. It is then looked up in an open-addressing hash table built at compile
//! time. A lookup is a load, a little arithmetic and one or two comparisons, with no allocation and
//! no initialization. The few longer names are found by a linear search.

pub mod error;
pub mod help;
pub mod introspect;
pub mod key_access;

use super::spec::{ExecKind, Spec};

use error::LookupError;

/// Longest command name that fits in the folded word. Subcommands are not folded.
const NAME_SIZE_MAX: usize = 16;

const FAMILIES: &[&[Spec]] = &[
    super::string::specs::SPECS,
    super::string::bitmap_specs::SPECS,
    super::string::hyperloglog_specs::SPECS,
    super::string::bloom_specs::SPECS,
    super::hash::specs::SPECS,
    super::list::specs::SPECS,
    super::stream::specs::SPECS,
    super::set::specs::SPECS,
    super::zset::specs::SPECS,
    super::geo::specs::SPECS,
    super::json::specs::SPECS,
    super::server_specs::search::SPECS,
    super::key::specs::SPECS,
    super::key::sort_specs::SPECS,
    super::server_specs::connection::SPECS,
    super::server_specs::server::SPECS,
    super::server_specs::acl::SPECS,
    super::server_specs::cluster::SPECS,
    super::server_specs::sentinel::SPECS,
    super::server_specs::pubsub::SPECS,
    super::server_specs::diagnostics::SPECS,
    super::kv::specs::SPECS,
    super::txn::specs::SPECS,
    super::txn::scripts::SPECS,
    super::txn::functions::SPECS,
];

const COUNT: usize = {
    let (mut count, mut chapter) = (0, 0);
    while chapter < FAMILIES.len() {
        count += FAMILIES[chapter].len();
        chapter += 1;
    }
    count
};

static SPECS: [Spec; COUNT] = {
    let mut all = [super::string::specs::SPECS[0]; COUNT];
    let (mut next, mut chapter) = (0, 0);
    while chapter < FAMILIES.len() {
        let mut row = 0;
        while row < FAMILIES[chapter].len() {
            all[next] = FAMILIES[chapter][row];
            next += 1;
            row += 1;
        }
        chapter += 1;
    }
    all
};

/// Number of hash buckets: a power of two, several times the number of specs to keep probes short.
const BUCKETS: usize = 1024;

/// Marks an empty bucket.
const EMPTY: u16 = u16::MAX;

const _: () = assert!(COUNT < EMPTY as usize && COUNT * 2 < BUCKETS);

struct NameIndex {
    /// The spec index in each bucket, or `EMPTY`.
    buckets: [u16; BUCKETS],
    /// The folded name of each spec.
    names: [u128; COUNT],
}

static INDEX: NameIndex = {
    let mut index = NameIndex { buckets: [EMPTY; BUCKETS], names: [0; COUNT] };
    let mut row = 0;
    while row < COUNT {
        let Some(folded) = fold(SPECS[row].name.as_bytes()) else {
            row += 1;
            continue;
        };
        index.names[row] = folded;
        let mut place = home_bucket(folded);
        while index.buckets[place] != EMPTY {
            place = (place + 1) % BUCKETS;
        }
        index.buckets[place] = row as u16;
        row += 1;
    }
    index
};

/// All top-level specs; subcommands are nested in their containers.
pub fn specs() -> &'static [Spec] {
    &SPECS
}

/// The position of `spec` in [`specs`]; `None` for a subcommand or an internal request.
#[inline]
pub(crate) fn index_of(spec: &Spec) -> Option<usize> {
    let offset = std::ptr::from_ref(spec).addr().checked_sub(SPECS.as_ptr().addr())?;
    Some(offset / size_of::<Spec>()).filter(|index| *index < COUNT)
}

/// The spec of the command `name`, ignoring case.
pub fn lookup(name: &[u8]) -> Option<&'static Spec> {
    let Some(folded) = fold(name) else { return lookup_unfolded(name) };
    let mut bucket = home_bucket(folded);
    loop {
        let entry = INDEX.buckets[bucket];
        if entry == EMPTY {
            return None;
        }
        if INDEX.names[entry as usize] == folded {
            return Some(&SPECS[entry as usize]);
        }
        bucket = (bucket + 1) % BUCKETS;
    }
}

/// Like [`lookup`], for a name that is not in the index.
#[cold]
fn lookup_unfolded(name: &[u8]) -> Option<&'static Spec> {
    SPECS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// The spec of `container`'s subcommand `name`, ignoring case.
pub(crate) fn lookup_subcommand(container: &'static Spec, name: &[u8]) -> Option<&'static Spec> {
    let has_name = |entry: &&Spec| entry.short_name().as_bytes().eq_ignore_ascii_case(name);
    container.subcommands.iter().find(has_name)
}

/// The spec called `name`, which may be `container|subcommand`, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    match memchr::memchr(b'|', name) {
        None => lookup(name),
        Some(bar) => lookup_subcommand(lookup(&name[..bar])?, &name[bar + 1..]),
    }
}

/// Like [`lookup_spec`], but also finds the internal requests, which only nodes may send.
pub fn lookup_internal(args: &[&[u8]]) -> Result<&'static Spec, LookupError> {
    super::txn::specs::internal_spec(args[0]).map_or_else(|| lookup_spec(args), Ok)
}

/// The spec that a request names, which is the subcommand's if there is one. Does not check the
/// arity.
pub fn lookup_spec(args: &[&[u8]]) -> Result<&'static Spec, LookupError> {
    let spec = args.first().and_then(|name| lookup(name)).ok_or(LookupError::UnknownCommand)?;
    match args.get(1) {
        Some(name) if !spec.subcommands.is_empty() => {
            lookup_subcommand(spec, name).ok_or(LookupError::UnknownSubcommand(spec))
        }
        _ => Ok(spec),
    }
}

/// The spec for a request, after checking its arity. On error nothing was executed.
pub fn resolve(args: &[&[u8]]) -> Result<&'static Spec, LookupError> {
    let spec = lookup_spec(args)?;
    let even = match spec.run {
        ExecKind::PerKey { stride, .. } => (args.len() - 1).is_multiple_of(stride),
        _ => true,
    };
    if even && spec.accepts_arg_count(args.len()) {
        Ok(spec)
    } else {
        Err(LookupError::Arity(spec))
    }
}

/// Folds a name to lower case, with its length in the top byte if it has at most 15 bytes. A 16th
/// byte must be at least `A`, so it cannot be mistaken for a length. `None` if the name cannot be
/// folded.
const fn fold(name: &[u8]) -> Option<u128> {
    let length = match name {
        [] => return None,
        [.., last] if name.len() == NAME_SIZE_MAX && *last >= b'A' => 0,
        _ if name.len() < NAME_SIZE_MAX => name.len() as u128,
        _ => return None,
    };
    Some(lower(load(name)) | length << 120)
}

/// Loads up to 16 bytes as a little-endian word without a variable-length copy: two overlapping
/// loads, the second shifted into position.
const fn load(bytes: &[u8]) -> u128 {
    let end = bytes.len() * 8;
    if let (Some(head), Some(tail)) = (bytes.first_chunk(), bytes.last_chunk()) {
        let (head, tail) = (u64::from_le_bytes(*head), u64::from_le_bytes(*tail));
        head as u128 | (tail as u128) << (end - 64)
    } else if let (Some(head), Some(tail)) = (bytes.first_chunk(), bytes.last_chunk()) {
        let (head, tail) = (u32::from_le_bytes(*head), u32::from_le_bytes(*tail));
        (head as u64 | (tail as u64) << (end - 32)) as u128
    } else if let [first, .., last] = bytes {
        let middle = bytes[bytes.len() / 2] as u32;
        let middle = middle << (bytes.len() / 2 * 8);
        (*first as u32 | middle | (*last as u32) << (end - 8)) as u128
    } else if let [only] = bytes {
        *only as u128
    } else {
        0
    }
}

/// Converts all 16 bytes of `word` to ASCII lower case at once (SWAR). Bit 7 of each byte of
/// `upper` is set if that byte is an upper-case letter: at least `A`, at most `Z`, and ASCII.
const fn lower(word: u128) -> u128 {
    const ONES: u128 = u128::MAX / 0xFF;
    let low = word & (ONES * 0x7F);
    let from_a = low + ONES * (0x80 - b'A' as u128);
    let above_z = low + ONES * (0x7F - b'Z' as u128);
    let upper = from_a & !above_z & !word & (ONES * 0x80);
    word | upper >> 2
}

/// The first bucket to probe for a folded name.
const fn home_bucket(folded: u128) -> usize {
    let mixed = (folded as u64 ^ ((folded >> 64) as u64).rotate_left(23))
        .wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (mixed >> 48) as usize % BUCKETS
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::spec::docs::{Arg, ArgKind, syntax};
    use crate::spec::flags::{Access, Flag};
    use crate::spec::handler::SessionCommand;
    use crate::spec::keyspec::{KeySpec, NoKeysError};

    fn all() -> impl Iterator<Item = &'static Spec> {
        specs().iter().flat_map(|entry| std::iter::once(entry).chain(entry.subcommands))
    }

    fn request<'a>(words: &'a [&'a str]) -> Vec<&'a [u8]> {
        words.iter().map(|word| word.as_bytes()).collect()
    }

    #[test]
    fn lookup_finds_every_spec_ignoring_case() {
        for entry in specs() {
            for name in [entry.name.to_owned(), entry.name.to_uppercase()] {
                assert_eq!(lookup(name.as_bytes()).map(|found| found.name), Some(entry.name));
            }
            for sub in entry.subcommands {
                let name = sub.name.to_uppercase();
                assert_eq!(find(name.as_bytes()).map(|found| found.name), Some(sub.name));
            }
        }
    }

    #[test]
    fn lookup_rejects_unknown_names() {
        for name in [
            "",
            "ge",
            "gett",
            "get\0",
            "\0get",
            "g\u{e9}t",
            "config|get",
            "averyveryverylong",
            "averyveryverylo\u{f}",
        ] {
            assert!(lookup(name.as_bytes()).is_none(), "{name:?}");
        }
        for name in ["config|", "|get", "config|get|get", "get|get", "config|gett"] {
            assert!(find(name.as_bytes()).is_none(), "{name:?}");
        }
    }

    #[test]
    fn probes_are_short() {
        for entry in specs() {
            let Some(home) = fold(entry.name.as_bytes()).map(home_bucket) else { continue };
            let at = |bucket: &usize| INDEX.buckets[*bucket] != EMPTY;
            let run = (home..home + BUCKETS).map(|bucket| bucket % BUCKETS).take_while(at).count();
            assert!(run <= 8, "{} is in a probe run of {run}", entry.name);
        }
    }

    #[test]
    fn names_are_unique_lower_case_and_short() {
        let names: Vec<_> = all().map(|entry| entry.name).collect();
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
        for name in names {
            assert_eq!(name, name.to_ascii_lowercase());
        }
        for entry in specs() {
            assert!(entry.subcommands.is_empty() || entry.arity == -2 || entry.name == "command");
            for sub in entry.subcommands {
                assert_eq!(sub.name.split_once('|'), Some((entry.name, sub.short_name())));
                assert!(sub.subcommands.is_empty());
            }
        }
    }

    #[test]
    fn minimal_request_contains_its_keys() {
        for entry in all() {
            assert_ne!(entry.arity, 0, "{}", entry.name);
            let min_args = entry.arity.unsigned_abs() as usize;
            assert!(
                entry.accepts_arg_count(min_args) && !entry.accepts_arg_count(min_args - 1),
                "{}",
                entry.name
            );
            assert_eq!(entry.accepts_arg_count(min_args + 1), entry.arity < 0, "{}", entry.name);
            // The keys of a stream read follow a keyword, so it has no fixed positions.
            let has_keys = !entry.keys.is_empty() || entry.is_stream_read();
            assert_eq!(has_keys, !entry.key_specs.is_empty(), "{}", entry.name);
            match entry.keys.positions(&vec![&b"1"[..]; min_args]) {
                Ok(positions) => assert!(positions.len() > 0, "{}", entry.name),
                Err(_) if entry.flags.has(Flag::NoMandatoryKeys) => {}
                // Channels are not keys.
                Err(_) if entry.flags.has(Flag::Pubsub) => {}
                Err(why) => assert_eq!(why, NoKeysError::TakesNoKeys, "{}", entry.name),
            }
        }
    }

    #[test]
    fn exec_kind_is_consistent_with_keys_and_flags() {
        for entry in all() {
            let (writes, reads) = (entry.flags.has(Flag::Write), entry.flags.has(Flag::Readonly));
            assert!(!(writes && reads), "{}", entry.name);
            assert!(!entry.flags.has(Flag::Blind) || writes, "{}", entry.name);
            match entry.run {
                // Changes to function libraries and to indexes are forwarded as writes of hidden keys.
                ExecKind::Session(SessionCommand::Function(_) | SessionCommand::Search(_)) => {}
                ExecKind::Session(_) => assert!(!writes, "{}", entry.name),
                ExecKind::FanOut(_) | ExecKind::Admin(_) => {
                    assert!(entry.keys.is_empty() && (writes || reads), "{}", entry.name)
                }
                ExecKind::Atomic(_) => {}
                ExecKind::Peer(_) => panic!("clients must not be able to send {}", entry.name),
                ExecKind::Slot(_) => {
                    assert!(!entry.key_specs.is_empty() && (writes || reads), "{}", entry.name)
                }
                ExecKind::PerKey { stride, .. } => {
                    assert_eq!(entry.keys.first, 1, "{}", entry.name);
                    assert_eq!(entry.keys.last, -1, "{}", entry.name);
                    assert_eq!(entry.keys.step as usize, stride, "{}", entry.name);
                }
            }
            let is_key = |spec: &&KeySpec| !spec.accesses.has(Access::NotKey);
            for spec in entry.key_specs.iter().filter(is_key) {
                let changes = [Access::Rw, Access::Ow, Access::Rm];
                let changed = changes.iter().any(|access| spec.accesses.has(*access));
                assert_ne!(changed, spec.accesses.has(Access::Ro), "{}", entry.name);
                let may_change = writes || entry.flags.has(Flag::NoMandatoryKeys);
                assert!(!changed || may_change, "{}", entry.name);
            }
        }
    }

    fn check_args(entry: &Spec, args: &[Arg]) {
        for arg in args {
            assert!(!arg.name.is_empty(), "{}", entry.name);
            assert_eq!(arg.kind == ArgKind::Key, arg.key_spec.is_some(), "{}", entry.name);
            assert!(arg.key_spec.is_none_or(|at| (at as usize) < entry.key_specs.len()));
            assert!(arg.kind != ArgKind::PureToken || !arg.token.is_empty(), "{}", entry.name);
            assert_eq!(arg.args.is_empty(), arg.is_displayed(), "{}", entry.name);
            check_args(entry, arg.args);
        }
    }

    #[test]
    fn every_spec_is_documented() {
        for entry in all() {
            let docs = &entry.docs;
            assert!(!docs.summary.is_empty() && !docs.summary.ends_with('.'), "{}", entry.name);
            assert!(!docs.complexity.is_empty(), "{}", entry.name);
            assert_eq!(docs.since.split('.').count(), 3, "{}", entry.name);
            check_args(entry, docs.args);
            let short = !entry.subcommands.is_empty()
                || docs.args.len() < entry.arity.unsigned_abs() as usize;
            assert!(short || entry.arity < 0, "{}", entry.name);
        }
    }

    /// The line of docs/commands.md for `entry`.
    fn page_line(entry: &Spec) -> String {
        let name = entry.name.replace('|', " ").to_uppercase();
        let usage = format!("{name} {}", syntax(entry.docs.args)).trim_end().replace('|', "\\|");
        format!("| `{usage}` | {} |", entry.docs.summary)
    }

    #[test]
    fn commands_page_lists_every_spec() {
        let page = include_str!("../../../docs/commands.md");
        let listed: BTreeSet<&str> = page.lines().filter(|line| line.starts_with("| `")).collect();
        let runnable = |entry: &&Spec| entry.subcommands.is_empty() || entry.accepts_arg_count(1);
        let expected: BTreeSet<String> = all().filter(runnable).map(page_line).collect();
        let missing: Vec<_> =
            expected.iter().filter(|line| !listed.contains(line.as_str())).collect();
        let stale: Vec<_> = listed.iter().filter(|line| !expected.contains(**line)).collect();
        assert!(
            missing.is_empty() && stale.is_empty(),
            "docs/commands.md lacks {missing:#?} and should not have {stale:#?}"
        );
    }

    #[test]
    fn resolve_finds_spec_or_reports_error() {
        let name = |words: &[&str]| resolve(&request(words)).map(|spec| spec.name);
        assert_eq!(name(&["GeT", "a"]).ok(), Some("get"));
        assert_eq!(name(&["CONFIG", "Get", "x"]).ok(), Some("config|get"));
        assert_eq!(name(&["command"]).ok(), Some("command"));
        assert_eq!(name(&["command", "COUNT"]).ok(), Some("command|count"));
        assert!(matches!(name(&[]), Err(LookupError::UnknownCommand)));
        assert!(matches!(name(&["nope"]), Err(LookupError::UnknownCommand)));
        assert!(matches!(name(&["config", "nope"]), Err(LookupError::UnknownSubcommand(_))));
        for words in [&["get"][..], &["get", "a", "b"], &["config"], &["mset", "a", "1", "b"]] {
            assert!(matches!(name(words), Err(LookupError::Arity(_))), "{words:?}");
        }
    }

    #[test]
    fn conditional_writes_are_not_blind() {
        let blind = |words: &[&str]| {
            let args = request(words);
            resolve(&args).expect("a command").is_blind(&args)
        };
        assert!(blind(&["set", "k", "v"]) && blind(&["set", "k", "v", "EX", "10"]));
        assert!(
            blind(&["set", "nx", "get"]) && blind(&["incr", "k"]) && blind(&["mset", "k", "nx"])
        );
        assert!(!blind(&["set", "k", "v", "Nx"]) && !blind(&["set", "k", "v", "ex", "1", "get"]));
        assert!(blind(&["zadd", "k", "CH", "1", "m"]) && blind(&["zadd", "k", "incr", "1", "nx"]));
        assert!(!blind(&["zadd", "k", "ch", "Gt", "1", "m"]) && blind(&["zincrby", "k", "1", "m"]));
        for condition in ["IFEQ", "ifne", "IFDEQ", "IFDNE"] {
            assert!(!blind(&["set", "k", "v", condition, "old"]), "{condition}");
        }
        assert!(blind(&["geoadd", "k", "CH", "1", "2", "nx"]));
        assert!(!blind(&["geoadd", "k", "CH", "XX", "1", "2", "m"]));
        let hsetex = |options: &[&str]| {
            blind(&[&["hsetex", "k"], options, &["FIELDS", "1", "FNX", "v"]].concat())
        };
        assert!(hsetex(&[]) && hsetex(&["EX", "1"]));
        assert!(!hsetex(&["FNX"]) && !hsetex(&["FXX"]) && !hsetex(&["KEEPTTL"]));
        assert!(!hsetex(&["PX", "0"]) && !hsetex(&["EXAT", "1"]));
        assert!(!blind(&["zpopmin", "k"]) && !blind(&["zrem", "k", "m"]));
        assert!(!blind(&["append", "k", "v"]) && !blind(&["get", "k"]) && !blind(&["del", "k"]));
    }

    proptest! {
        #[test]
        fn folding_is_ascii_lower_case(name in proptest::collection::vec(any::<u8>(), 0..20)) {
            let folded = fold(&name);
            prop_assert_eq!(folded, fold(&name.to_ascii_lowercase()));
            let is_name = match name.len() {
                NAME_SIZE_MAX => name[NAME_SIZE_MAX - 1] >= b'A',
                len => (1..NAME_SIZE_MAX).contains(&len),
            };
            prop_assert_eq!(folded.is_some(), is_name);
            if let Some(folded) = folded {
                prop_assert_eq!(&folded.to_le_bytes()[..name.len()], &name.to_ascii_lowercase()[..]);
            }
        }

        #[test]
        fn lookup_agrees_with_linear_search(name in "[a-zA-Z.|]{0,17}") {
            let searched = specs().iter().find(|entry| entry.name.eq_ignore_ascii_case(&name));
            prop_assert_eq!(lookup(name.as_bytes()).map(|entry| entry.name), searched.map(|entry| entry.name));
        }
    }
}
