//! `KV.KEYSPACE`: its rows, and the contract that `CREATE` asks for.

use std::fmt;

use crate::command::row::docs::{Arg, Group};
use crate::command::row::does::{Mending, Own};
use crate::command::row::flags::{Category, Flag};
use crate::command::row::number::{integer, is};
use crate::command::row::spec::{Run, Spec};
use crate::command::row::words::{BY_SUBCOMMAND, CONSTANT};
use crate::ring::contract::{Contract, ContractError, Level};
use crate::ring::layout::Layout;

use Flag::{Admin, Loading, Noscript, Readonly, Stale};

const PREFIX: Arg = Arg::string("prefix");

const fn row(name: &'static str, arity: i32, flags: &[Flag], summary: &'static str) -> Spec {
    Spec::new(name, arity, Run::Mend(Mending::Keyspace)).flags(flags, &[Category::Keyspace]).docs(
        Group::Kvorum,
        "0.1.0",
        "O(N) in the number of keyspaces",
        summary,
    )
}

/// The container's row.
pub const ROW: Spec = Spec::new("kv.keyspace", -2, Run::Session(Own::Container))
    .docs(Group::Kvorum, "0.1.0", BY_SUBCOMMAND, "Gives the keys of a prefix an N, R, W or layout of their own")
    .subcommands(&[
        row(
            "kv.keyspace|create",
            -3,
            &[Readonly, Admin, Noscript, Stale],
            "Lets all keys that begin with a prefix go by a contract of their own; of several prefixes the longest counts",
        )
        .args(&[
            PREFIX,
            Arg::oneof("level", &[Arg::word("eventual", "EVENTUAL"), Arg::word("quorum", "QUORUM")])
                .token("LEVEL")
                .optional(),
            Arg::integer("n").token("N").optional(),
            Arg::integer("r").token("R").optional(),
            Arg::integer("w").token("W").optional(),
            Arg::oneof("layout", &[Arg::word("spread", "SPREAD"), Arg::word("together", "TOGETHER")])
                .token("LAYOUT")
                .optional(),
        ]),
        row(
            "kv.keyspace|drop",
            3,
            &[Readonly, Admin, Noscript, Stale],
            "Lets them go by the contract of the keyspace around them again; the keys stay",
        )
        .args(&[PREFIX]),
        Spec::new("kv.keyspace|help", 2, Run::Session(Own::Help))
            .flags(&[Loading, Stale], &[])
            .docs(Group::Kvorum, "0.1.0", CONSTANT, "Lists these subcommands"),
        row(
            "kv.keyspace|list",
            2,
            &[Readonly, Noscript, Stale],
            "Tells every keyspace's contract, the default one's first, and whether its promise holds already",
        ),
    ]);

/// Why no contract was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Unread {
    /// An option that there is not, or without its value.
    Syntax,
    /// The value of N, R or W is no number.
    NoNumber(&'static str),
    /// There is no such level.
    Level,
    /// Neither a level nor both R and W were named.
    Nothing,
    /// The numbers are no contract.
    Numbers(ContractError),
    /// They are one of another level than was asked for.
    Other(Contract),
    /// There is no such layout.
    Layout,
}

impl fmt::Display for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unread::Syntax => f.write_str("syntax error"),
            Unread::NoNumber(name) => write!(f, "{name} must be a number of copies"),
            Unread::Level => f.write_str("LEVEL must be eventual or quorum"),
            Unread::Nothing => f.write_str("say LEVEL eventual, LEVEL quorum, or both R and W"),
            Unread::Numbers(why) => why.fmt(f),
            Unread::Other(contract) => write!(f, "{contract} is not of the level asked for"),
            Unread::Layout => f.write_str("LAYOUT must be together or spread"),
        }
    }
}

fn count(value: &[u8], name: &'static str) -> Result<usize, Unread> {
    let count = integer(value).ok().and_then(|count| usize::try_from(count).ok());
    count.ok_or(Unread::NoNumber(name))
}

/// The contract that the options behind the prefix ask for, and the layout if they name one. `around`: the contract by
/// which its keys go until now.
///
/// # Errors
/// They ask for none.
pub fn contract(options: &[&[u8]], around: Contract) -> Result<(Contract, Option<Layout>), Unread> {
    let (mut level, mut n, mut r, mut w, mut layout) = (None, around.n(), None, None, None);
    for option in options.chunks(2) {
        let [name, value] = *option else { return Err(Unread::Syntax) };
        match name {
            _ if is(name, "n") => n = count(value, "N")?,
            _ if is(name, "r") => r = Some(count(value, "R")?),
            _ if is(name, "w") => w = Some(count(value, "W")?),
            _ if is(name, "level") && is(value, "eventual") => level = Some(Level::Eventual),
            _ if is(name, "level") && is(value, "quorum") => level = Some(Level::Quorum),
            _ if is(name, "level") => return Err(Unread::Level),
            _ if is(name, "layout") => {
                let named = std::str::from_utf8(value).ok().and_then(Layout::named);
                layout = Some(named.ok_or(Unread::Layout)?);
            }
            _ => return Err(Unread::Syntax),
        }
    }
    if (level, r, w) == (None, None, None) {
        if n != around.n() {
            // One copy is never stale.
            level = Some(if n == 1 { Level::Quorum } else { around.level() });
        } else if layout.is_some() {
            return Ok((around, layout));
        }
    }
    let (r, w) = match (level, r, w) {
        (_, Some(r), Some(w)) => (r, w),
        (None, ..) => return Err(Unread::Nothing),
        // Either majority meets the other.
        (Some(Level::Quorum), None, None) => (n - n / 2, n / 2 + 1),
        (Some(Level::Quorum), Some(r), None) => (r, (n + 1).saturating_sub(r).max(1)),
        (Some(Level::Quorum), None, Some(w)) => ((n + 1).saturating_sub(w).max(1), w),
        (Some(_), Some(r), None) => (r, n.saturating_sub(r).clamp(1, 2)),
        (Some(_), None, w) => (1, w.unwrap_or(n.saturating_sub(1).clamp(1, 2))),
    };
    let contract = Contract::new(n, r, w).map_err(Unread::Numbers)?;
    match level {
        Some(level) if level != contract.level() => Err(Unread::Other(contract)),
        _ => Ok((contract, layout)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &str) -> Result<(usize, usize), Unread> {
        let options: Vec<&[u8]> = words.split_ascii_whitespace().map(str::as_bytes).collect();
        contract(&options, Contract::default()).map(|(contract, _)| (contract.r(), contract.w()))
    }

    #[test]
    fn a_level_has_sane_numbers() {
        for n in 1..=16 {
            let around = Contract::new(n, 1, 1).unwrap();
            let of = |level: &[u8]| contract(&[b"LEVEL", level], around).map(|(one, _)| one);
            let quorum = of(b"quorum").expect("there is one");
            assert_eq!((quorum.level(), quorum.w()), (Level::Quorum, n / 2 + 1));
            assert_eq!(quorum.r() + quorum.w(), n + 1, "no more than it takes");
            match n {
                1 => assert!(of(b"eventual").is_err(), "one copy is never stale"),
                _ => assert_eq!(of(b"eventual").expect("there is one").level(), Level::Eventual),
            }
        }
    }

    #[test]
    fn what_is_left_out_follows() {
        for (words, expected) in [
            ("LEVEL quorum", (2, 2)),
            ("level QUORUM r 1", (1, 3)),
            ("LEVEL quorum W 1", (3, 1)),
            ("LEVEL eventual", (1, 2)),
            ("LEVEL eventual W 1", (1, 1)),
            ("LEVEL eventual R 2", (2, 1)),
            ("R 2 W 2", (2, 2)),
            ("N 1", (1, 1)),
            ("N 5", (1, 2)),
            ("N 5 LEVEL quorum", (3, 3)),
            ("LAYOUT Together", (1, 2)),
            ("N 3 R 1 W 1 LAYOUT spread", (1, 1)),
        ] {
            assert_eq!(read(words), Ok(expected), "{words}");
        }
    }

    #[test]
    fn errors_name_what_is_possible() {
        for (words, expected) in [
            ("", "say LEVEL eventual, LEVEL quorum, or both R and W"),
            ("R 2", "say LEVEL eventual, LEVEL quorum, or both R and W"),
            ("LEVEL", "syntax error"),
            ("LEVELS quorum", "syntax error"),
            ("LEVEL linear", "LEVEL must be eventual or quorum"),
            ("R two W 1", "R must be a number of copies"),
            ("R 1 W -1", "W must be a number of copies"),
            ("R 4 W 1", "r = 4 is more than n = 3: a read cannot ask more copies than there are"),
            (
                "LEVEL quorum R 9",
                "r = 9 is more than n = 3: a read cannot ask more copies than there are",
            ),
            ("LEVEL quorum R 1 W 2", "N=3 R=1 W=2 (eventual) is not of the level asked for"),
            ("LEVEL eventual W 3", "N=3 R=1 W=3 (quorum) is not of the level asked for"),
            ("LEVEL quorum LAYOUT apart", "LAYOUT must be together or spread"),
        ] {
            assert_eq!(read(words).unwrap_err().to_string(), expected, "{words}");
        }
    }
}
