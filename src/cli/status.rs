//! `kvorum status`: the cluster's members as one node sees them, and its problems.
//!
//! ```text
//!  KV.STATUS ──▶ one row per member ──▶ a table, or JSON      exit 0: all members are up
//!      └───────▶ no reply, a member is not up, or no leader   exit 1
//!  KV.DIAGNOSE ──▶ the problems, worst first, below the tables
//! ```

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use comfy_table::presets::UTF8_BORDERS_ONLY;
use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Table};
use kvorum_base::size::format_bytes;
use kvorum_linear::replica::amnesia::split_term;
use kvorum_membership::usage::{ResourceUsage, fullest};
use kvorum_node::common::clock;
use kvorum_resp::value::RespValue;
use kvorum_runtime::host::print_line;
use kvorum_runtime::thread;
use kvorum_transfer::connection::map_field;
use serde_json::Value;

use super::client::{Client, fail, node_address, node_args};
use super::problems::ProblemList;

const AFTER_HELP: &str = "The first line gives the level and layout of the cluster, its coordinator if it has only one, and the keys in database 0.

Columns (phi, behind, last exchange and clock only with --wide):
  node           * marks the node that was asked; the other columns show its view
  phi            suspicion level of the failure detector; it rises while heartbeats are missing
  lag            writes that the member has not acknowledged to this node
  behind         age of the oldest of those writes
  hints          keys that this node stores for the member (hinted handoff)
  recovering     vnodes that the member is restoring from other replicas
  last exchange  when anti-entropy last compared this node with the member
  clock          how far the member's clock is ahead of this node's

With regions, another table has each region's lag: the age of its oldest write that no other
region has, which is what losing the region would cost.

A further table lists the Raft groups of level linear, if there are any; #N marks a shard:
  role           the part that the asked node has in the group
  lag            entries by which that node is behind the leader; on the leader, the slowest replica

The problems follow, worst first, each with what fails and what to do. The steps of a problem are alternatives. Fill in words in capitals, run the commands after `$`, and ask again for the next step.

Exit code 0 if every member is up, no disk has stalled and every linear group has a leader, 1 if not or if the node does not answer. The client password is read from KVORUM_CLI_PASSWORD.";

/// The field of KV.STATUS that lists the groups of level `linear`.
const GROUPS: &str = "linear-groups";

/// The advice for a cluster of exactly two regions.
const TWO_REGIONS: &str = "\nOne of two regions has the majority of the voters. So that members can be changed after losing\n\
    either, add a member of weight 0 in a third region.";

/// The width of the tables without `--wide`; longer cells are wrapped.
const WIDTH_MAX: u16 = 100;

/// The part of that width for a member's state. A longer one widens the table, because a search
/// would miss it if it were wrapped.
const STATE_WIDTH: usize = 16;

/// Each column of the members' table, and whether only `--wide` shows it.
const COLUMNS: [(&str, bool); 14] = [
    ("node", false),
    ("address", false),
    ("state", false),
    ("phi", true),
    ("cpu %", false),
    ("ops/s", false),
    ("mem %", false),
    ("disk %", false),
    ("lag", false),
    ("behind", true),
    ("hints", false),
    ("recovering", false),
    ("last exchange", true),
    ("clock", true),
];

/// The command-line definition of `kvorum status`.
pub(crate) fn status_command() -> Command {
    let json = Arg::new("json").long("json").action(ArgAction::SetTrue);
    let watch = Arg::new("watch").long("watch").value_name("SECONDS");
    Command::new("status")
        .about("Show the cluster's members, its problems, and what to do about them")
        .after_help(AFTER_HELP)
        .args(node_args("The node's host"))
        .args([
            json.help("Print JSON: an array of objects on one line"),
            Arg::new("wide")
                .long("wide")
                .action(ArgAction::SetTrue)
                .help("Show all columns, even beyond 100 characters"),
            watch
                .help("Refresh at this interval; 1 second if no value is given")
                .num_args(0..=1)
                .default_missing_value("1")
                .value_parser(value_parser!(u64).range(1..=3_600)),
        ])
}

/// Shows the status once, or repeatedly with `--watch`.
pub(crate) fn run_status(flags: &ArgMatches) -> ExitCode {
    let (host, port) = node_address(flags);
    let every = flags.get_one("watch").map(|seconds| Duration::from_secs(*seconds));
    loop {
        let shown = report(host, port, flags);
        let code = match &shown {
            Ok((text, is_healthy)) => {
                let clear = every.is_some() && io::stdout().is_terminal();
                let clear = if clear { "\x1b[2J\x1b[H" } else { "" };
                if print_line(format_args!("{clear}{text}")).is_err() {
                    return ExitCode::FAILURE;
                }
                if *is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE }
            }
            Err(why) => fail((host, port), why),
        };
        match every {
            None => return code,
            Some(pause) => thread::sleep(pause),
        }
    }
}

/// One member's fields, in reply order.
type MemberFields = Vec<(String, RespValue)>;

/// The text to print, and whether the cluster is healthy.
fn report(host: &str, port: u16, flags: &ArgMatches) -> io::Result<(String, bool)> {
    let mut client = Client::connect(host, port)?;
    let members = read(&client.call(&["KV.STATUS"])?)?;
    let is_json = flags.get_flag("json");
    let summary = if is_json { String::new() } else { summary(&mut client, &members) };
    let disks = if is_json { String::new() } else { disk_notes(&mut client, &members) };
    // Last, because a connection is unusable after a timeout.
    let problems = ProblemList::fetch(&mut client);
    let text = match is_json {
        true => json(&members, problems.ok().as_ref()),
        false => {
            let problems = match problems {
                Ok(problems) if problems.is_empty() => "no problems".to_owned(),
                Ok(problems) => problems.render(flags),
                Err(why) => format!("{}no diagnosis from this node: {why}", own_notes(&members)),
            };
            format!("{summary}{}\n{disks}{problems}", table(&members, flags.get_flag("wide")))
        }
    };
    Ok((text, is_healthy(&members)))
}

/// The line above the table. It leaves out what the node cannot or may not tell.
fn summary(client: &mut Client, members: &[MemberFields]) -> String {
    let info = client.call(&["INFO", "quorum", "cluster", "replication"]).map(|reply| text(&reply));
    let info = info.unwrap_or_default();
    let value = |name: &str| info.lines().find_map(|it| it.strip_prefix(name)?.strip_prefix(':'));
    let level = || {
        let [level, n, r, w] = [value("level")?, value("n")?, value("r")?, value("w")?];
        Some(format!("level {level} (N={n} R={r} W={w})"))
    };
    // Counting could wait for a member that is not up.
    let keys = all_up(members).then(|| client.call(&["DBSIZE"]).ok()).flatten();
    let parts = [
        value("cluster").map(|name| format!("cluster {name}")),
        level(),
        value("cluster_layout").map(|layout| format!("layout {layout}")),
        members
            .iter()
            .find(|member| *field(member, "coordinator") == RespValue::Integer(1))
            .map(|member| format!("coordinator {}", text(field(member, "node")))),
        value("home").map(|home| format!("home {home}")),
        keys.map(|count| format!("keys {}", text(&count))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ") + "\n"
}

/// Lines on the followers, the largest page file, the oldest scrub, and each member that keeps keys
/// which repair has dropped.
fn disk_notes(client: &mut Client, members: &[MemberFields]) -> String {
    // A report would wait for a member that is not up.
    let reports = all_up(members).then(|| client.call(&["KV.REPORT", "STATS"]).ok()).flatten();
    let value = |node: &str, name: &str| match map_field(
        map_field(map_field(reports.as_ref()?, node)?, "metrics")?,
        name,
    )? {
        RespValue::Double(number) => Some(*number as u64),
        other => text(other).parse().ok(),
    };
    let nodes = Vec::from_iter(members.iter().map(|member| text(field(member, "node"))));
    let positive = |name: &'static str| {
        nodes.iter().filter_map(move |node| Some((value(node, name).filter(|it| *it > 0)?, node)))
    };
    let pages = positive("page_file_bytes").max().map(|(size, node)| {
        let [size, log] = [size, value(node, "log_bytes").unwrap_or(0)].map(format_bytes);
        format!("largest page file: {node}, {size} beside {log} of log\n")
    });
    let scrub = positive("last_scrub_timestamp_seconds").min().map(|(ended_s, node)| {
        let hours = (clock::now().0 / 1_000).saturating_sub(ended_s) / 3_600;
        format!("oldest scrub: {node}, ended {hours} h ago\n")
    });
    let set_aside = positive("set_aside_bytes").map(|(size, node)| {
        let place = "in `set-aside` in its data directory";
        format!("{node} keeps {} of deleted or expired keys {place}\n", format_bytes(size))
    });
    let followers = [
        ("continuous backup", "last_backup_round_timestamp_seconds"),
        ("export", "last_export_round_timestamp_seconds"),
    ];
    let followers = followers.into_iter().filter_map(|(tool, metric)| {
        let seconds = (clock::now().0 / 1_000).saturating_sub(positive(metric).max()?.0);
        Some(format!("{tool}: last round {seconds} s ago\n"))
    });
    followers.chain(pages).chain(scrub).chain(set_aside).collect()
}

/// What KV.STATUS itself says of the asked node's problems, a line for each. It is all that a node
/// of an earlier release can tell.
fn own_notes(members: &[MemberFields]) -> String {
    let note = |member, name, link| {
        let (node, what) = (text(field(member, "node")), field(member, name));
        (*what != RespValue::Null).then(|| format!("{node}{link} {}\n", text(what)))
    };
    let notes = |one| [note(one, "waits-for", " is not ready: it"), note(one, "remembers", "")];
    members.iter().flat_map(notes).flatten().collect()
}

fn read(reply: &RespValue) -> io::Result<Vec<MemberFields>> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "unexpected reply to KV.STATUS");
    let fields = |member: &RespValue| {
        let items = member.as_items().ok_or_else(malformed)?;
        let named = |[name, value]: &[RespValue; 2]| {
            let name = name.as_bytes().ok_or_else(malformed)?;
            Ok((String::from_utf8_lossy(name).into_owned(), value.clone()))
        };
        items.as_chunks::<2>().0.iter().map(named).collect()
    };
    reply.as_items().ok_or_else(malformed)?.iter().map(fields).collect()
}

fn field<'a>(member: &'a MemberFields, name: &str) -> &'a RespValue {
    member.iter().find(|(field, _)| field == name).map_or(&RespValue::Null, |(_, value)| value)
}

fn all_up(members: &[MemberFields]) -> bool {
    let is_up = |member| field(member, "state").as_bytes() == Some(b"up");
    members.iter().all(|member| is_up(member) && !is_disk_stalled(member))
}

/// The figures of any other member are those of its last heartbeat.
fn is_reachable(member: &MemberFields) -> bool {
    !matches!(text(field(member, "state")).as_str(), "down" | "awaited")
}

fn is_disk_stalled(member: &MemberFields) -> bool {
    *field(member, "disk-stalled") == RespValue::Integer(1)
}

/// The fields of each group of level `linear`, as the asked node sees it.
fn groups(members: &[MemberFields]) -> Vec<MemberFields> {
    members.iter().flat_map(|member| read(field(member, GROUPS)).unwrap_or_default()).collect()
}

fn is_healthy(members: &[MemberFields]) -> bool {
    let has_leader = |group: &MemberFields| field(group, "leader").as_bytes().is_some();
    all_up(members) && groups(members).iter().all(has_leader)
}

/// Formats a value; an unknown one is a dash.
fn text(value: &RespValue) -> String {
    match value {
        RespValue::Integer(number) => number.to_string(),
        value => match value.as_bytes() {
            Some(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            None => "–".to_owned(),
        },
    }
}

/// Formats milliseconds with a suitable unit.
fn duration(value: &RespValue) -> String {
    match value {
        RespValue::Integer(ms @ 0..10_000) => format!("{ms} ms"),
        RespValue::Integer(ms @ 10_000..600_000) => format!("{} s", ms / 1_000),
        RespValue::Integer(ms) => format!("{} min", ms / 60_000),
        other => text(other),
    }
}

/// The routing state, with the gossip state if that is not `alive`.
fn state(member: &MemberFields) -> String {
    let (state, gossip) = (text(field(member, "state")), text(field(member, "gossip")));
    match gossip.as_str() {
        _ if *field(member, "given-up") == RespValue::Integer(1) => {
            format!("{state} (declared dead)")
        }
        _ if is_disk_stalled(member) => format!("{state} (disk stalled)"),
        "alive" => state,
        _ => format!("{state} ({gossip})"),
    }
}

/// An empty table, which fits [`WIDTH_MAX`] unless `is_wide`.
fn new_table(is_wide: bool) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY);
    if !is_wide {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(WIDTH_MAX);
    }
    table
}

fn table(members: &[MemberFields], is_wide: bool) -> String {
    let shown = |cells: [String; COLUMNS.len()]| {
        let cells = cells.into_iter().zip(COLUMNS);
        cells.filter(move |(_, (_, is_extra))| is_wide || !is_extra).map(|(cell, _)| cell)
    };
    let mut table = new_table(is_wide);
    let excess = members.iter().map(|member| state(member).len().saturating_sub(STATE_WIDTH));
    table.set_width(WIDTH_MAX.saturating_add(excess.max().unwrap_or(0) as u16));
    table.set_header(shown(COLUMNS.map(|(name, _)| name.to_owned())));
    for (at, column) in table.column_iter_mut().enumerate() {
        column.set_padding((u16::from(at == 0), 1));
        if at == 2 {
            column.set_constraint(ColumnConstraint::ContentWidth);
        }
        if at >= 3 {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    for member in members {
        let is_me = *field(member, "me") == RespValue::Integer(1);
        let plain = |name| text(field(member, name));
        let current =
            |cell: Option<String>| cell.filter(|_| is_reachable(member)).unwrap_or("–".into());
        let last = match field(member, "last-exchange-ms") {
            RespValue::Null => "–".to_owned(),
            ms => format!("{} ago", duration(ms)),
        };
        table.add_row(shown([
            format!("{}{}", plain("node"), if is_me { " *" } else { "" }),
            format!("{}:{}", plain("host"), plain("port")),
            state(member),
            plain("phi"),
            current(Some(plain("processor-percent"))),
            current(Some(plain("commands-per-second"))),
            current(usage_of(member, "memory").map(percent)),
            current(usage_of(member, "disk").map(percent)),
            plain("lag-changes"),
            duration(field(member, "lag-ms")),
            plain("hints"),
            plain("recovering-vnodes"),
            last,
            duration(field(member, "clock-ms")),
        ]));
    }
    let fullest = ["memory", "disk"].into_iter().filter_map(|what| {
        let reachable = members.iter().filter(|member| is_reachable(member));
        let usages = reachable.filter_map(|member| Some((member, usage_of(member, what)?)));
        let (member, usage) = fullest(usages)?;
        let (node, [used, limit]) =
            (text(field(member, "node")), [usage.used, usage.limit].map(format_bytes));
        Some(format!("\nhighest {what} use: {node}, {used} of {limit}"))
    });
    let groups = groups(members);
    let groups = (!groups.is_empty()).then(|| format!("\n{}", group_table(&groups, is_wide)));
    let rest = region_table(members, is_wide).into_iter().chain(groups).chain(fullest);
    table.to_string() + &rest.collect::<String>()
}

/// The table of the regions, on a new line; `None` without regions.
fn region_table(members: &[MemberFields], is_wide: bool) -> Option<String> {
    let mut regions = BTreeMap::<String, Vec<&MemberFields>>::new();
    for member in members.iter().filter(|member| *field(member, "region") != RespValue::Null) {
        regions.entry(text(field(member, "region"))).or_default().push(member);
    }
    let mut table = new_table(is_wide);
    table.set_header(["region", "up", "lag", "members"]);
    for (name, members) in &regions {
        let up = members.iter().filter(|member| text(field(member, "state")) == "up").count();
        let nodes: Vec<String> = members.iter().map(|member| text(field(member, "node"))).collect();
        table.add_row([
            name.clone(),
            format!("{up} of {}", members.len()),
            duration(field(members[0], "region-lag-ms")),
            nodes.join(" "),
        ]);
    }
    let advice = if regions.len() == 2 { TWO_REGIONS } else { "" };
    (!regions.is_empty()).then(|| format!("\n{table}{advice}"))
}

fn keyspace_name(group: &MemberFields) -> String {
    let prefix = field(group, "prefix").as_bytes().filter(|prefix| !prefix.is_empty());
    let name = prefix.map_or("(default)".to_owned(), |prefix| prefix.escape_ascii().to_string());
    match field(group, "shard") {
        RespValue::Integer(index) => format!("{name} #{index}"),
        _ => name,
    }
}

/// Formats a Raft term, whose high bits count the recoveries.
fn term(value: &RespValue) -> String {
    match value {
        RespValue::Integer(term) => match split_term(term.cast_unsigned()) {
            (0, _) => term.to_string(),
            (recoveries, elections) => format!("{elections} after recovery {recoveries}"),
        },
        other => text(other),
    }
}

fn group_table(groups: &[MemberFields], is_wide: bool) -> Table {
    let mut table = new_table(is_wide);
    table.set_header(["linear keyspace", "leader", "term", "committed", "lag", "role", "voters"]);
    for column in table.column_iter_mut().skip(2).take(3) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    for group in groups {
        let plain = |name| text(field(group, name));
        let is_amnesiac = *field(group, "amnesiac") == RespValue::Integer(1);
        let voters = field(group, "voters").as_items().unwrap_or_default();
        table.add_row([
            keyspace_name(group),
            field(group, "leader").as_bytes().map_or("none".to_owned(), |_| plain("leader")),
            term(field(group, "term")),
            plain("commit-index"),
            plain("lag"),
            plain("role") + if is_amnesiac { " (amnesiac)" } else { "" },
            voters.iter().map(text).collect::<Vec<_>>().join(" "),
        ]);
    }
    table
}

/// A member's memory or disk usage, if it reports a limit.
fn usage_of(member: &MemberFields, what: &str) -> Option<ResourceUsage> {
    let number = |name: &str| match field(member, &format!("{what}-{name}")) {
        RespValue::Integer(number) => u64::try_from(*number).ok(),
        _ => None,
    };
    Some(ResourceUsage {
        used: number("used")?,
        limit: number("limit").filter(|&limit| limit > 0)?,
    })
}

fn percent(usage: ResourceUsage) -> String {
    format!("{:.0}", usage.percent())
}

/// The asked node's object gets the `problems`, so that the whole stays an array of members.
fn json(members: &[MemberFields], problems: Option<&ProblemList>) -> String {
    let row =
        |member| object(member, problems.filter(|_| *field(member, "me") == RespValue::Integer(1)));
    let rows: Vec<String> = members.iter().map(row).collect();
    format!("[{}]", rows.join(","))
}

/// Joins the fields by hand, because a `serde_json` object would sort them.
fn object(member: &MemberFields, problems: Option<&ProblemList>) -> String {
    let field = |(name, value): &(String, RespValue)| {
        let value = match value {
            // RESP2 has no floating-point type, so this number arrives as text.
            value if name == "phi" => text(value),
            // It has no maps either.
            value if name == GROUPS => json(&read(value).unwrap_or_default(), None),
            value => json_value(value).to_string(),
        };
        format!("{}:{value}", Value::from(name.as_str()))
    };
    let problems = problems.map(|problems| format!("\"problems\":{}", problems.to_json()));
    let fields: Vec<String> = member.iter().map(field).chain(problems).collect();
    format!("{{{}}}", fields.join(","))
}

fn json_value(value: &RespValue) -> Value {
    match (value, value.as_items()) {
        (_, Some(items)) => items.iter().map(json_value).collect(),
        (RespValue::Integer(number), _) => Value::from(*number),
        _ => value.as_bytes().map(String::from_utf8_lossy).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: &'static str, state: &'static str) -> RespValue {
        RespValue::array([
            RespValue::bulk("node"),
            RespValue::bulk(node),
            RespValue::bulk("state"),
            RespValue::bulk(state),
            RespValue::bulk("gossip"),
            RespValue::bulk(if state == "up" { "alive" } else { "confirmed" }),
            RespValue::bulk("phi"),
            RespValue::bulk("0.25"),
            RespValue::bulk("lag-ms"),
            RespValue::Integer(12_345),
            RespValue::bulk("last-exchange-ms"),
            RespValue::Null,
            RespValue::bulk("suspected-by"),
            RespValue::array([RespValue::bulk("a \"b\"\n")]),
            RespValue::bulk("memory-used"),
            RespValue::Integer(if state == "up" { 800 } else { 1_300 }),
            RespValue::bulk("memory-limit"),
            RespValue::Integer(if state == "up" { 1_000 } else { 2_000 }),
        ])
    }

    #[test]
    fn members_are_read_and_shown() {
        let reply = RespValue::array([member("n1", "up"), member("n2", "down")]);
        let members = read(&reply).expect("a valid reply");
        assert!(!all_up(&members) && all_up(&members[..1]));
        let shown = table(&members, true);
        assert!(shown.contains("n1") && shown.contains("down (confirmed)"), "{shown}");
        assert!(shown.contains("12 s") && shown.contains("0.25"), "{shown}");
        assert!(shown.ends_with("\nhighest memory use: n1, 0.8 kB of 1.0 kB"), "{shown}");
        assert_eq!(
            json(&members[..1], None),
            "[{\"node\":\"n1\",\"state\":\"up\",\"gossip\":\"alive\",\"phi\":0.25,\"lag-ms\":12345,\
             \"last-exchange-ms\":null,\"suspected-by\":[\"a \\\"b\\\"\\n\"],\
             \"memory-used\":800,\"memory-limit\":1000}]"
        );
    }

    #[test]
    fn last_figures_of_an_unreachable_member_are_not_shown() {
        let reply = RespValue::array([member("n1", "up"), member("n2", "down")]);
        let shown = table(&read(&reply).expect("a valid reply"), false);
        assert!(shown.contains(" 80 ") && !shown.contains(" 65 "), "{shown}");
        let alone = table(&read(&reply).expect("a valid reply")[1..], false);
        assert!(!alone.contains("highest"), "{alone}");
    }

    #[test]
    fn term_after_a_recovery_is_split() {
        let shown = [7, 1 << 48 | 3 << 32 | 2].map(|number| term(&RespValue::Integer(number)));
        assert_eq!(shown, ["7", "2 after recovery 1"]);
    }

    #[test]
    fn table_fits_its_width_even_with_a_long_host() {
        let mut members = read(&RespValue::array([member("n1", "down")])).expect("a valid reply");
        let host = RespValue::bulk("kvorum-1.kvorum-nodes.a-long-namespace.svc.cluster.local");
        members[0].push(("host".to_owned(), host));
        let width = |is_wide| table(&members, is_wide).lines().map(|it| it.chars().count()).max();
        assert!(width(false) <= Some(100) && width(true) > Some(100));
    }

    #[test]
    fn malformed_status_is_rejected() {
        assert!(read(&RespValue::bulk("PONG")).is_err());
        assert!(read(&RespValue::array([RespValue::bulk("n1")])).is_err());
    }

    #[test]
    fn command_definition_is_valid() {
        status_command().debug_assert();
    }
}
