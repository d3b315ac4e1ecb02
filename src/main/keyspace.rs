//! `kvorum keyspace`: gives the keys of a prefix an N, R, W or layout of their own, and lists who has them.

use std::fmt::Write;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use kvorum::node::shifts::SHIFT_MAX;
use kvorum::resp::nested::Nested;

use super::asked::{Asked, any_node};

const AFTER: &str = "\
Say LEVEL quorum for keys that must never be read stale, LEVEL eventual for those that must go on \
while nodes are apart, or R 2 W 2 for numbers of your own. N 1 or N 5 gives them another number of \
copies. LAYOUT together lets any of them be in one transaction or script, however many nodes there \
are. These two are for a prefix that has no keys yet. The password of clients is taken from \
KVORUM_REQUIREPASS.";

/// `kvorum keyspace` as the command line knows it.
pub(crate) fn keyspace_command() -> Command {
    let word = |name, value, help| Arg::new(name).value_name(value).required(true).help(help);
    let prefix = || word("prefix", "PREFIX", "What the keys begin with");
    let options = word("option", "OPTION", "Level, numbers or layout, as below").num_args(1..);
    Command::new("keyspace")
        .about("Gives the keys of a prefix an N, R, W or layout of their own")
        .after_help(AFTER)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .args(any_node())
        .subcommand(
            Command::new("create")
                .about("Makes a keyspace")
                .args([prefix(), options])
                .after_help(AFTER),
        )
        .subcommand(
            Command::new("drop")
                .about("Drops one; its keys stay. One with its own N or layout must be empty")
                .arg(prefix()),
        )
        .subcommand(Command::new("list").about("Shows all, and whether their promises hold"))
}

/// Asks the cluster.
pub(crate) fn run_keyspace(flags: &ArgMatches) -> ExitCode {
    let (what, flags) = flags.subcommand().expect("one is required");
    let host: &String = flags.get_one("host").expect("it has a default");
    let port: u16 = *flags.get_one("port").expect("it has a default");
    let words = ["prefix", "option"]
        .into_iter()
        .flat_map(|name| flags.try_get_many::<String>(name).ok().flatten().into_iter().flatten());
    let words: Vec<&str> =
        ["KV.KEYSPACE", what].into_iter().chain(words.map(String::as_str)).collect();
    let longer = if what == "list" { Duration::ZERO } else { SHIFT_MAX };
    match Asked::connect(host, port).and_then(|asked| asked.patient(longer)?.ask(&words)) {
        Ok(said) => {
            println!("{}", told(&said));
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("kvorum: {host}:{port}: {why}");
            ExitCode::FAILURE
        }
    }
}

/// A line for each keyspace.
fn told(reply: &Nested) -> String {
    let Nested::Array(all) = reply else {
        return "it is decided; kvorum keyspace list tells when the promise holds".to_owned();
    };
    let mut out = String::new();
    for one in all {
        let fields = match one {
            Nested::Map(pairs) => pairs.iter().map(|(_, value)| value).collect(),
            Nested::Array(flat) => flat.iter().skip(1).step_by(2).collect(),
            _ => Vec::new(),
        };
        let fields = fields.into_iter().map(|field| match field {
            Nested::Bulk(text) => text.escape_ascii().to_string(),
            Nested::Integer(number) => number.to_string(),
            _ => String::new(),
        });
        let fields: Vec<String> = fields.collect();
        if let [prefix, level, n, r, w, state, rest @ ..] = &fields[..] {
            // Earlier builds tell none.
            let layout = rest.first().map_or("", String::as_str);
            let shown = if prefix.is_empty() { "all other keys" } else { prefix };
            let _ = writeln!(out, "{shown:<24} {level:<8} N={n} R={r} W={w}  {layout:<8}  {state}");
        }
    }
    out.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        keyspace_command().debug_assert();
    }
}
