//! `kvorum cluster`: plans, starts, monitors and rolls back topology changes.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use kvorum_diagnosis::problem::ProblemKind;
use kvorum_node::topology::progress::WARNING;
use kvorum_resp::value::RespValue;
use kvorum_runtime::host::{print_error, print_line};
use kvorum_runtime::thread;

use super::EXIT_USAGE;
use super::client::{Client, call_with_retry, fail, node_address, node_args};
use super::confirmation::{warn_and_confirm, yes_arg};
use super::problems::ProblemList;
use super::recover::{recover_command, run_recover};

/// Interval between status polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Failed polls in a row that `--watch` tolerates: nodes restart, and may be busy.
const FAILED_POLLS_MAX: u32 = 60;

/// For `init` the node asks each host of its `--join`, whose names may be slow to resolve. A
/// `failover` waits for the successor.
const SLOW_TIME_MAX: Duration = Duration::from_secs(120);

/// Width of the progress bar, in characters.
const BAR_WIDTH: usize = 40;

/// The first words of changes. They are hidden subcommands, because the parser would otherwise
/// suggest `recover` for `remove`.
const CHANGE_WORDS: [&str; 8] =
    ["add", "remove", "replace", "weight", "zone", "region", "home", "layout"];

const AFTER_HELP: &str = "CHANGE is one of these; several can be combined:
  add n4=HOST:PORT          add n4, which takes its share of the data; @PEERPORT, ';zone=NAME' and
                            ';weight=NUMBER' may follow, as in --members
  remove n2 [n3 ...]        decommission n2: it hands over its data and leaves
  replace n2 n4=HOST:PORT   n4 takes over exactly n2's data; n2 may be dead
  weight n2 3               n2 holds three times as much as a member of weight 1
  zone n2 a                 put n2 in zone a; a key's replicas are spread over zones
  region add us             let nodes join with --region us; each region gets a copy of the data
  region remove us          remove the region with all its members, which may be dead
  region rename default eu  name a region; a cluster without regions has only `default`
  home eu                   coordinate the default keyspace in eu, or with `any` in every region
  layout spread             sharded, like Redis Cluster; transactions, scripts and
                            commands over several keys then need a common {hash tag}
  layout together           a single coordinator, like standalone Redis; N members hold the keys

A change that lowers N or W is announced by a warning, and a terminal is asked first. A new node that is started with --join adds itself. The client password is read from KVORUM_CLI_PASSWORD.";

const ABANDON_HELP: &str = "A membership change needs a majority of the voters (kvorum cluster status lists them). If that majority is permanently lost, the remaining nodes serve what they can, but the lost ones cannot be removed or replaced. This command declares them lost for good, and the remaining nodes continue without them.

Without --forever it only shows what would remain. Name all unreachable members, and run it against a node that is up. It is rejected if a voter majority or a named member is reachable, or if other members are unreachable too.

Data loss: writes that only the lost members had are gone, as are keys whose replicas were all on them. If they are only behind a network partition, they keep running until they reach the others, and the writes that they accepted meanwhile are then lost. So stop them first, wherever they may still run. A node that returns is rejected: let it join again with an empty data directory and a new --node-id.";

const FAILOVER_HELP: &str = "Requests wait for a moment, none fails, and connections stay open. The coordinators take turns by ID. Each keeps its role across restarts, until the next failover or change of the members.

In layout spread every node coordinates a share, and hands it over when it is stopped.";

const MERGE_HELP: &str = "A node whose data directory shares no history with the others stays apart: the directory may be of a test cluster with the same name and secret. If it is this cluster's, because all nodes have run without their volumes, this command lets the node link.

It cannot be undone. The keys of both sides are merged, and newer values replace older ones. The users and the keyspaces of the side with more changes prevail. A keyspace of level linear stops until kvorum cluster recover continues it from the newest log of either side. The command is refused if such a keyspace has shards, or if this cluster was rebuilt by a restore or an import. Take a backup first.";

/// The command-line definition of `kvorum cluster`.
pub(crate) fn cluster_command() -> Command {
    let changes = || {
        Arg::new("change")
            .value_name("CHANGE")
            .required(true)
            .num_args(1..)
            .help("The change to make; see below")
    };
    let watch = || {
        let help = "Show progress until the change has finished";
        Arg::new("watch").long("watch").action(ArgAction::SetTrue).help(help)
    };
    let plan = "Show what a change would move, without changing anything";
    let vnodes = Arg::new("list-vnodes").long("list-vnodes").action(ArgAction::SetTrue);
    let vnodes = vnodes.help("Also list each vnode that would move");
    let init = "Initialize a cluster on a node that waits with --join; the others then join it. Only if \
         no cluster exists yet";
    Command::new("cluster")
        .about(
            "Initialize a cluster; add, remove and replace members and set weights while it runs",
        )
        .after_help(AFTER_HELP)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .args(node_args("Host of any node of the cluster"))
        .subcommand(Command::new("init").about(init))
        .subcommand(
            Command::new("plan").about(plan).args([changes(), vnodes]).after_help(AFTER_HELP),
        )
        .subcommand(
            Command::new("commit")
                .about("Start a change")
                .args([changes(), watch(), yes_arg()])
                .after_help(AFTER_HELP),
        )
        .subcommand(Command::new("abort").about("Roll back the running change").arg(watch()))
        .subcommand(
            Command::new("abandon")
                .about("Recover from the permanent loss of the voter majority")
                .after_help(ABANDON_HELP)
                .args([changes().value_name("NODE").help("The lost members, such as n2"), watch()])
                .arg(
                    Arg::new("forever").long("forever").action(ArgAction::SetTrue).help(
                        "Really abandon them. Without this flag, only show what would remain",
                    ),
                ),
        )
        .subcommand(
            Command::new("merge")
                .about("Merge the data of a node whose directory shares no history with the others")
                .after_help(MERGE_HELP)
                .arg(changes().num_args(1).value_name("NODE").help("That node, such as n3")),
        )
        .subcommand(
            Command::new("failover")
                .about("Move the coordinator or leader to another replica")
                .after_help(FAILOVER_HELP),
        )
        .subcommand(recover_command())
        .subcommand(
            Command::new("status")
                .about("Show the members and the progress of a running change")
                .arg(watch()),
        )
        .subcommands(
            CHANGE_WORDS.map(|word| {
                Command::new(word).hide(true).args([changes().required(false), watch()])
            }),
        )
}

/// Runs `kvorum cluster`.
pub(crate) fn run_cluster(flags: &ArgMatches) -> ExitCode {
    let (what, flags) = flags.subcommand().expect("one is required");
    if what == "recover" {
        return run_recover(flags);
    }
    let changes = flags.try_get_many::<String>("change").ok().flatten().into_iter().flatten();
    let changes: Vec<&str> = changes.map(String::as_str).collect();
    if CHANGE_WORDS.contains(&what) {
        print_error(format_args!(
            "kvorum: `{what}` is a change: see its effect with `kvorum cluster plan {what} ...`, and \
             start it with `kvorum cluster commit {what} ...`. Nothing was done"
        ));
        return ExitCode::from(EXIT_USAGE);
    }
    match run(what, &changes, flags) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => fail_with_cause(flags, &why),
    }
}

/// Prints why a change has failed. If it may be retried, the problems that hold it up follow.
pub(super) fn fail_with_cause(flags: &ArgMatches, why: &io::Error) -> ExitCode {
    let code = fail(node_address(flags), why);
    if why.to_string().starts_with("TRYAGAIN ") {
        let problems = ProblemList::fetch_or_empty(flags);
        if !problems.is_empty() {
            print_error(problems.render(flags));
        }
    }
    code
}

fn run(what: &str, changes: &[&str], flags: &ArgMatches) -> io::Result<()> {
    let (host, port) = node_address(flags);
    let is_set =
        |flag| flags.try_get_one::<bool>(flag).ok().flatten().is_some_and(|is_set| *is_set);
    let dry_run = |what| {
        let reply = Client::connect(host, port)?.call(&[&["KV.CLUSTER", what], changes].concat());
        format_reply(&reply?)
    };
    let starts_change = matches!(what, "commit" | "abort") || is_set("forever");
    // The errors of a dry run are left to the real one.
    if what == "commit" {
        announce_commit(&dry_run("plan").unwrap_or_default(), flags)?;
    } else if is_set("forever") {
        for warning in warnings(&dry_run(what).unwrap_or_default()) {
            print_error(format_args!("kvorum: {WARNING}{warning}"));
        }
    }
    let forever: &[&str] = if is_set("forever") { &["FOREVER"] } else { &[] };
    let text = call(host, port, &[&["KV.CLUSTER", what], changes, forever].concat())?;
    if what == "status" {
        return match is_set("watch") {
            true => watch(flags, epoch(&text)),
            false => print_line(with_problems(describe_status(&text), &problems(flags), flags)),
        };
    }
    let is_shown = |line: &&str| is_set("list-vnodes") || !line.starts_with("vnode ");
    print_line(text.lines().filter(is_shown).collect::<Vec<_>>().join("\n"))?;
    if starts_change && is_set("watch") {
        return watch(flags, epoch(&text));
    }
    if starts_change {
        let blocking = problems(flags).blocking_changes();
        if !blocking.is_empty() {
            print_error(blocking.render(flags));
        }
    }
    Ok(())
}

/// The warnings among the lines of a dry run.
fn warnings(dry_run: &str) -> Vec<String> {
    dry_run.lines().filter_map(|line| line.strip_prefix(WARNING)).map(str::to_owned).collect()
}

/// Says what the `plan` of a commit weakens, and why the commit may have to wait.
fn announce_commit(plan: &str, flags: &ArgMatches) -> io::Result<()> {
    if let Some(line) = plan.lines().find(|line| line.starts_with("layout changes")) {
        print_error(format_args!("kvorum: {line}"));
    }
    warn_and_confirm(flags, &warnings(plan))?;
    if let Some(summary) = problems(flags).summary_of(ProblemKind::VotersLost) {
        print_error(format_args!("kvorum: {summary} Waiting briefly for them"));
    }
    Ok(())
}

/// The cluster's problems. That a change runs is none here.
fn problems(flags: &ArgMatches) -> ProblemList {
    ProblemList::fetch_or_empty(flags).without(ProblemKind::Change)
}

fn with_problems(text: String, problems: &ProblemList, flags: &ArgMatches) -> String {
    if problems.is_empty() { text } else { format!("{text}\n{}", problems.render(flags)) }
}

/// Sends a request, and formats its reply.
fn call(host: &str, port: u16, words: &[&str]) -> io::Result<String> {
    let longer =
        if matches!(words[1], "init" | "failover") { SLOW_TIME_MAX } else { Duration::ZERO };
    format_reply(&call_with_retry((host, port), words, longer)?)
}

/// Extracts the epoch from the reply to a commit or a status request.
fn epoch(text: &str) -> u64 {
    let mut words = text.split([' ', ';', '\n']).skip_while(|word| *word != "epoch");
    words.nth(1).and_then(|epoch| epoch.parse().ok()).unwrap_or(0)
}

/// Shows the status until the change that began at epoch `since` has ended. On a terminal it
/// redraws in place; otherwise it prints the progress and the problems whenever they change.
fn watch(flags: &ArgMatches, since: u64) -> io::Result<()> {
    let (host, port) = node_address(flags);
    let is_terminal = io::stdout().is_terminal();
    let (mut failed_polls, mut last_bar, mut last_problems) = (0, String::new(), Vec::new());
    loop {
        match call(host, port, &["KV.CLUSTER", "status"]) {
            Ok(text) => {
                failed_polls = 0;
                // The queried node may not have seen the change yet.
                let is_current = epoch(&text) >= since;
                let is_done = is_current && text.lines().any(|line| line == "change none");
                let problems = if is_current { problems(flags) } else { ProblemList::default() };
                if is_terminal || is_done {
                    let clear = if is_terminal { "\x1b[2J\x1b[H" } else { "" };
                    let status = with_problems(describe_status(&text), &problems, flags);
                    print_line(format_args!("{clear}{status}"))?;
                } else {
                    let (bar, identity) = (bar(&text).unwrap_or_default(), problems.identity());
                    if bar != last_bar {
                        print_line(&bar)?;
                    }
                    if identity != last_problems && !problems.is_empty() {
                        print_line(format_args!("{}\n", problems.render(flags)))?;
                    }
                    (last_bar, last_problems) = (bar, identity);
                }
                if is_done {
                    return Ok(());
                }
            }
            Err(why) if failed_polls >= FAILED_POLLS_MAX => return Err(why),
            Err(_) => failed_polls += 1,
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Parses the status line of a running change, `change forth, 16 of 64 vnodes are there`, into its
/// direction and both counts. The line keeps that form because earlier releases parse it too.
fn parse_progress(line: &str) -> Option<(&str, usize, usize)> {
    let (direction, counts) = line.strip_prefix("change ")?.split_once(", ")?;
    let mut words = counts.split(' ');
    Some((direction, words.next()?.parse().ok()?, words.nth(1)?.parse().ok()?))
}

/// Phrases of `KV.CLUSTER STATUS`, which programs match, and how an operator reads them.
const PLAIN_PHRASES: [(&str, &str); 3] = [
    ("is out of reach: what it is to hold waits for it", "is unreachable; its new vnodes wait"),
    ("is no member any more", "is no longer a member"),
    (
        "decides nothing yet, for it may have forgotten something",
        "does not vote until it has resynced the metadata",
    ),
];

/// The lines about the layout, and where their explanation begins. `plan` shows that.
const LAYOUT_LINES: [(&str, &str); 3] =
    [("layout spread", ": "), ("the layout stays", "; "), ("the layout becomes", ", unless ")];

/// Explains the first lines. They stay as they are, because scripts match them.
const LEGEND: &str =
    "  (the epoch counts changes of the topology; the voters decide those, under their leader)";

/// The status for an operator, followed by a progress bar if a change is running.
fn describe_status(text: &str) -> String {
    let reword = |line: &str| match parse_progress(line) {
        Some(("back", done, all)) => format!("rolling back: {done} of {all} vnodes moved"),
        Some((_, done, all)) => format!("rebalancing: {done} of {all} vnodes moved"),
        None if line.starts_with("voters ") => format!("{line}\n{LEGEND}"),
        None => {
            let layout = LAYOUT_LINES.iter().find(|(start, _)| line.starts_with(start));
            let line = layout.and_then(|(_, end)| line.split(end).next()).unwrap_or(line);
            PLAIN_PHRASES
                .iter()
                .fold(line.to_owned(), |line, (sent, plain)| line.replace(sent, plain))
        }
    };
    text.lines().map(reword).chain(bar(text)).collect::<Vec<_>>().join("\n")
}

/// Builds `[#####·····] 52 %, sent about 5 MB of 10 MB` from the status lines.
fn bar(text: &str) -> Option<String> {
    let (_, done, all) = text.lines().find_map(parse_progress)?;
    let full = (BAR_WIDTH * done).checked_div(all).unwrap_or(BAR_WIDTH).min(BAR_WIDTH);
    let percent = (100 * done).checked_div(all).unwrap_or(100);
    let sent = text.lines().find(|line| line.starts_with("sent "));
    let sent = sent.map_or(String::new(), |sent| format!(", {sent}"));
    Some(format!("[{}{}] {percent} %{sent}", "#".repeat(full), ".".repeat(BAR_WIDTH - full)))
}

fn format_reply(reply: &RespValue) -> io::Result<String> {
    let line = |line: &RespValue| match line {
        RespValue::Bulk(text) => Some(String::from_utf8_lossy(text).into_owned()),
        _ => None,
    };
    match reply {
        RespValue::Integer(epoch) => {
            Ok(format!("change started at epoch {epoch}; see `kvorum cluster status` for progress"))
        }
        RespValue::Array(lines) => Ok(lines.iter().filter_map(line).collect::<Vec<_>>().join("\n")),
        reply => Err(io::Error::other(format!("unexpected reply: {reply:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_change_shows_progress_bar() {
        let text = "epoch 7\nchange forth, 16 of 64 vnodes are there\nsent about 5 MB of 20 MB";
        let bar = format!("[{}{}] 25 %, sent about 5 MB of 20 MB", "#".repeat(10), ".".repeat(30));
        let shown = "epoch 7\nrebalancing: 16 of 64 vnodes moved\nsent about 5 MB of 20 MB";
        assert_eq!(describe_status(text), format!("{shown}\n{bar}"));
        let back = describe_status("change back, 1 of 2 vnodes are there");
        assert!(back.starts_with("rolling back: 1 of 2 vnodes moved\n["), "{back}");
        assert_eq!(describe_status("n2 is no member any more"), "n2 is no longer a member");
        assert_eq!(describe_status("epoch 7\nchange none"), "epoch 7\nchange none");
        assert_eq!(
            [epoch(text), epoch("change started at epoch 12; and so on"), epoch("")],
            [7, 12, 0]
        );
    }

    #[test]
    fn status_names_the_layout_without_its_explanation() {
        assert_eq!(
            describe_status("layout spread: transactions answer CROSSSLOT"),
            "layout spread"
        );
        let becomes = "the layout becomes spread with more than N members";
        assert_eq!(describe_status(&format!("{becomes}, unless a script runs")), becomes);
    }

    #[test]
    fn command_definition_is_valid() {
        cluster_command().debug_assert();
    }
}
