//! `kvorum keyspace`: creates, drops and lists keyspaces, which are key prefixes with their own
//! consistency level, N, R, W or layout.

use std::fmt::Write;
use std::process::ExitCode;
use std::time::Duration;

use crate::node::topology::prefix_move::PREFIX_MOVE_TIMEOUT;
use crate::resp::value::RespValue;
use crate::transfer::connection::map_field;
use clap::{Arg, ArgMatches, Command};

use super::client::{call_with_retry, conclude, node_address, node_args};

const AFTER_HELP: &str = "Use LEVEL quorum for keys that must never be read stale, LEVEL eventual for keys that must \
     stay available during a network partition, or R 2 W 2 for explicit quorums. N 1 or N 5 sets \
     another replication factor. LAYOUT together lets one transaction or script use any of the \
     keys, however many nodes there are. N and LAYOUT need a prefix that has no keys yet.\n\n\
     LEVEL linear makes every command on the keys strictly serializable, by Raft: for locks, \
     counters and queues. It needs a majority of its N replicas, takes no R or W, and needs a \
     prefix that has no keys yet. FSYNC always, the default, syncs a write on a majority before \
     it is acknowledged. FSYNC everysec is faster, but the keyspace stops if a majority loses \
     power together (see kvorum cluster recover). Example:\n\n  \
     kvorum keyspace create lock: LEVEL linear N 3 FSYNC always\n\n\
     POLICY takes the values of --maxmemory-policy. With POLICY noeviction for a job queue, or \
     POLICY allkeys-lru for a cache, both can share a cluster.\n\n\
    In a cluster with regions, HOME us coordinates the keys there, and HOME any in every region, \
    with local latency and writes that merge. REGIONS eu,us stores them nowhere else. Both need \
    a prefix that has no keys yet.\n\n\
     The client password is read from KVORUM_CLI_PASSWORD.";

/// The command-line definition of `kvorum keyspace`.
pub(crate) fn keyspace_command() -> Command {
    let word = |name, value, help| Arg::new(name).value_name(value).required(true).help(help);
    let prefix = || word("prefix", "PREFIX", "The key prefix");
    let options = word(
        "option",
        "OPTION",
        "LEVEL, N, R, W, LAYOUT, FSYNC, POLICY, HOME or REGIONS, each with a value; see below",
    )
    .num_args(1..);
    Command::new("keyspace")
        .about("Give a key prefix its own consistency level, N, R, W, layout or eviction policy")
        .after_help(AFTER_HELP)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .args(node_args("Host of any node of the cluster"))
        .subcommand(
            Command::new("create")
                .about("Create a keyspace")
                .args([prefix(), options])
                .after_help(AFTER_HELP),
        )
        .subcommand(
            Command::new("alter").about("Set the eviction policy or the home region of a keyspace").args([
                prefix(),
                word("option", "OPTION", "POLICY, and a value of --maxmemory-policy or inherit; or HOME, and a region")
                    .num_args(2),
            ]),
        )
        .subcommand(
            Command::new("drop")
                .about("Drop a keyspace; its keys stay. One with its own N or layout, or of level linear, must be empty")
                .arg(prefix()),
        )
        .subcommand(
            Command::new("list")
                .about("List the keyspaces, and whether their guarantees are in effect"),
        )
}

/// Runs `kvorum keyspace`.
pub(crate) fn run_keyspace(flags: &ArgMatches) -> ExitCode {
    let (what, flags) = flags.subcommand().expect("one is required");
    let (host, port) = node_address(flags);
    let words = ["prefix", "option"]
        .into_iter()
        .flat_map(|name| flags.try_get_many::<String>(name).ok().flatten().into_iter().flatten());
    let words: Vec<&str> =
        ["KV.KEYSPACE", what].into_iter().chain(words.map(String::as_str)).collect();
    let longer = if what == "list" { Duration::ZERO } else { PREFIX_MOVE_TIMEOUT };
    let reply = call_with_retry((host, port), &words, longer);
    conclude((host, port), reply.map(|reply| format_reply(&reply)))
}

/// Formats a confirmation, or one line per keyspace.
fn format_reply(reply: &RespValue) -> String {
    let RespValue::Array(all) = reply else {
        return "change committed; `kvorum keyspace list` shows when it is in effect".to_owned();
    };
    let mut out = String::new();
    for one in all {
        let text = |name| match map_field(one, name)? {
            RespValue::Integer(number) => Some(number.to_string()),
            field => field.as_bytes().map(|text| text.escape_ascii().to_string()),
        };
        // Older builds send no layout.
        let [prefix, level, n, r, w, state, layout] =
            ["prefix", "level", "n", "r", "w", "state", "layout"]
                .map(|name| text(name).unwrap_or_default());
        let shown = if prefix.is_empty() { "all other keys" } else { &prefix };
        let policy = text("policy").map_or(String::new(), |policy| format!("  {policy}"));
        let scope = text("home")
            .zip(text("regions"))
            .map_or(String::new(), |(home, regions)| format!("  home {home}, in {regions}"));
        let contract = format!("{level:<8} N={n} R={r} W={w}");
        let _ = writeln!(out, "{shown:<24} {contract}  {layout:<8}  {state}{policy}{scope}");
    }
    out.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definition_is_valid() {
        keyspace_command().debug_assert();
    }
}
