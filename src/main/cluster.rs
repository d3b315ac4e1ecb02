//! `kvorum cluster`: plans a change of who holds what, begins it, shows how far it is, and leads it back.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use kvorum::resp::nested::Nested;

use super::asked::{Asked, any_node};

/// How often the status is shown anew.
const EVERY: Duration = Duration::from_secs(1);

/// How long nobody may answer while it is watched: nodes restart, and may be busy.
const SILENT_MAX: u32 = 60;

/// How often it is asked again while those who decide find each other.
const TRIES_MAX: u32 = 15;

/// Letters of the bar.
const BAR: usize = 40;

const AFTER: &str = "\
A wish is one of these, and several together are one change:
  add n4=HOST:PORT          n4 becomes a member and takes its share; @PEERPORT, ';zone=NAME' and
                            ';weight=NUMBER' may follow, as in --members
  remove n2                 n2 gives away all that it holds, and leaves
  replace n2 n4=HOST:PORT   n4 takes over just what n2 held; n2 may be dead
  weight n2 3               n2 holds three times as much as a member of weight 1
  zone n2 a                 n2 stands in zone a: the copies of a key are spread over zones
  layout spread             all members share the keys and the work; transactions, scripts and
                            commands over several keys then need a common {hash tag}
  layout together           N members hold the keys and one runs all commands, at any cluster size

A new node that is started with --join adds itself. The password of clients is taken from \
KVORUM_REQUIREPASS.";

const ABANDON: &str = "\
Members are changed by a majority of those who decide (kvorum cluster status names the voters). If so many of \
them are lost for good that none is left, the others serve what they can, but nobody can replace the lost ones. \
This command says that they never return, and the others go on without them.

Without --forever it only tells what would be left. Name all members that are out of reach, and ask one that is \
there. It is refused while a majority is in reach, while a named member is, and while others are missing, too.

What it costs: writes that only the lost members had are gone, and all keys whose copies were all there. If they \
are not lost but cut off, they go on by themselves until they hear of the others, and what they took meanwhile is \
gone then. So stop them first, wherever they may still run. A node that returns is refused: let it join anew, with \
an empty folder and a new number.";

/// `kvorum cluster` as the command line knows it.
pub(crate) fn cluster_command() -> Command {
    let wishes = || {
        Arg::new("wish")
            .value_name("WISH")
            .required(true)
            .num_args(1..)
            .help("What is wanted, as below")
    };
    let watch = || {
        let help = "Shows how far it is until no change is under way";
        Arg::new("watch").long("watch").action(ArgAction::SetTrue).help(help)
    };
    let plan = "Shows what a change would move, for each member and each vnode; changes nothing";
    let init = "Tells a node that waits (--join) to begin a cluster, which the others join; once, and only if there is none";
    Command::new("cluster")
        .about("Begins a cluster; adds, removes, replaces and weighs members while it runs")
        .after_help(AFTER)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .args(any_node())
        .subcommand(Command::new("init").about(init))
        .subcommand(Command::new("plan").about(plan).arg(wishes()).after_help(AFTER))
        .subcommand(
            Command::new("commit")
                .about("Begins a change")
                .args([wishes(), watch()])
                .after_help(AFTER),
        )
        .subcommand(
            Command::new("abort").about("Leads the change that is under way back").arg(watch()),
        )
        .subcommand(
            Command::new("abandon")
                .about("Goes on without members that never return, if no majority is left")
                .after_help(ABANDON)
                .args([wishes().value_name("NODE").help("The lost members, such as n2"), watch()])
                .arg(
                    Arg::new("forever")
                        .long("forever")
                        .action(ArgAction::SetTrue)
                        .help("Does it. Without this, it is only told what would be left"),
                ),
        )
        .subcommand(
            Command::new("status").about("Shows the members, and how far a change is").arg(watch()),
        )
}

/// Asks the cluster.
pub(crate) fn run_cluster(flags: &ArgMatches) -> ExitCode {
    let (what, flags) = flags.subcommand().expect("one is required");
    let host: &String = flags.get_one("host").expect("it has a default");
    let port: u16 = *flags.get_one("port").expect("it has a default");
    let wishes = flags.try_get_many::<String>("wish").ok().flatten().into_iter().flatten();
    let is_set =
        |flag| flags.try_get_one::<bool>(flag).ok().flatten().is_some_and(|is_set| *is_set);
    let forever = is_set("forever").then_some("FOREVER");
    let words: Vec<&str> =
        ["KV.CLUSTER", what].into_iter().chain(wishes.map(String::as_str)).chain(forever).collect();
    // A change that was only described does not begin.
    let watches = is_set("watch") && (what != "abandon" || forever.is_some());
    if what == "commit" {
        warn_of_spreading(host, port, &words[2..]);
    }
    let done = ask(host, port, &words).and_then(|told| {
        if !watches || what != "status" {
            writeln!(io::stdout(), "{}", with_bar(&told))?;
        }
        if watches { watch(host, port, epoch(&told)) } else { Ok(()) }
    });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("kvorum: {host}:{port}: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the plan's warning if `wishes` end the layout `together`. Errors are left to the commit.
fn warn_of_spreading(host: &str, port: u16, wishes: &[&str]) {
    let words = [&["KV.CLUSTER", "plan"], wishes].concat();
    let plan = Asked::connect(host, port).and_then(|mut asked| told(&asked.ask(&words)?));
    if let Some(line) =
        plan.unwrap_or_default().lines().find(|line| line.starts_with("layout changes"))
    {
        eprintln!("kvorum: {line}");
    }
}

/// Asks once, and again where that is what the answer says: nothing was done then.
fn ask(host: &str, port: u16, words: &[&str]) -> io::Result<String> {
    let mut tries = 0;
    loop {
        let said = Asked::connect(host, port).and_then(|mut asked| asked.ask(words));
        match said {
            Err(why) if why.to_string().starts_with("TRYAGAIN ") && tries < TRIES_MAX => tries += 1,
            said => return said.and_then(|said| told(&said)),
        }
        thread::sleep(EVERY);
    }
}

/// The epoch that an answer tells: of a change that was begun, or of the status.
fn epoch(told: &str) -> u64 {
    let mut words = told.split([' ', ';', '\n']).skip_while(|word| *word != "epoch");
    words.nth(1).and_then(|epoch| epoch.parse().ok()).unwrap_or(0)
}

/// Shows the status until no change is under way that began with that epoch or before: on a terminal in the same place, else how far it is whenever that
/// has changed.
fn watch(host: &str, port: u16, since: u64) -> io::Result<()> {
    let is_terminal = io::stdout().is_terminal();
    let (mut silent, mut last) = (0, String::new());
    loop {
        match ask(host, port, &["KV.CLUSTER", "status"]) {
            Ok(told) => {
                silent = 0;
                // The asked node may not have heard of it yet.
                let is_through =
                    epoch(&told) >= since && told.lines().any(|line| line == "change none");
                let bar = bar(&told).unwrap_or_default();
                if is_terminal {
                    writeln!(io::stdout(), "\x1b[2J\x1b[H{}", with_bar(&told))?;
                } else if is_through {
                    writeln!(io::stdout(), "{told}")?;
                } else if bar != last {
                    writeln!(io::stdout(), "{bar}")?;
                    last = bar;
                }
                if is_through {
                    return Ok(());
                }
            }
            Err(why) if silent >= SILENT_MAX => return Err(why),
            Err(_) => silent += 1,
        }
        thread::sleep(EVERY);
    }
}

/// What was told, and a bar if a change is under way.
fn with_bar(told: &str) -> String {
    bar(told).map_or_else(|| told.to_owned(), |bar| format!("{told}\n{bar}"))
}

/// `[#####·····] 52 %, sent about 5 MB of 10 MB`, by the lines of a status.
fn bar(told: &str) -> Option<String> {
    let way = told.lines().find_map(|line| line.strip_prefix("change "))?;
    let (_, counts) = way.split_once(", ")?;
    let mut words = counts.split(' ');
    let (done, all): (usize, usize) = (words.next()?.parse().ok()?, words.nth(1)?.parse().ok()?);
    let full = (BAR * done).checked_div(all).unwrap_or(BAR).min(BAR);
    let percent = (100 * done).checked_div(all).unwrap_or(100);
    let sent = told.lines().find(|line| line.starts_with("sent "));
    let sent = sent.map_or(String::new(), |sent| format!(", {sent}"));
    Some(format!("[{}{}] {percent} %{sent}", "#".repeat(full), ".".repeat(BAR - full)))
}

fn told(reply: &Nested) -> io::Result<String> {
    let line = |line: &Nested| match line {
        Nested::Bulk(text) => Some(String::from_utf8_lossy(text).into_owned()),
        _ => None,
    };
    match reply {
        Nested::Integer(epoch) => {
            Ok(format!("begun with epoch {epoch}; kvorum cluster status tells how far it is"))
        }
        Nested::Array(lines) => Ok(lines.iter().filter_map(line).collect::<Vec<_>>().join("\n")),
        reply => Err(io::Error::other(format!("an unexpected answer: {reply:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_has_a_bar() {
        let told = "epoch 7\nchange forth, 16 of 64 vnodes are there\nsent about 5 MB of 20 MB";
        let bar = format!("[{}{}] 25 %, sent about 5 MB of 20 MB", "#".repeat(10), ".".repeat(30));
        assert_eq!(with_bar(told), format!("{told}\n{bar}"));
        assert_eq!(with_bar("epoch 7\nchange none"), "epoch 7\nchange none");
        assert_eq!([epoch(told), epoch("begun with epoch 12; and so on"), epoch("")], [7, 12, 0]);
    }

    #[test]
    fn the_command_line_is_sound() {
        cluster_command().debug_assert();
    }
}
