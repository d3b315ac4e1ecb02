//! `kvorum log`: inspects and verifies the write-ahead logs in a data directory: the node's own,
//! then one for each `linear` group.
//!
//! Both commands only read and take no locks, so they also work while a node is running.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, ArgMatches, Command};
use kvorum_base::size::format_thousands;
use kvorum_storage::load::inspect::{LogInspector, ProgressFn, SegmentStats, VerifyReport};
use kvorum_storage::load::{CorruptRange, TornTail};
use kvorum_storage::log::scan::AffectedVnodes;

use super::EXIT_USAGE;

/// Progress is shown only for work that takes longer than this.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);

const AFTER_INSPECT: &str = "Live frames are those that a restart still needs: each key's newest state and the changes \
     to be merged into it. All others are dead and are removed when their segment is compacted. \
     The command needs about 60 bytes of memory for each key of a lane.";

const AFTER_VERIFY: &str = "Checks every frame's checksum, decodes every record and decompresses every compressed value. An unfinished write that a crash left at the end of a lane is not damage: the next start truncates it. The logs of linear keyspaces are checked too, each with a report of its own.

Exit code: 0 if nothing is damaged, 1 if something is, 2 if the log cannot be read at all.";

/// The command-line definition of `kvorum log`.
pub(crate) fn log_command() -> Command {
    let subcommand = |name: &'static str, about: &'static str, after: &'static str| {
        let dir = Arg::new("dir").value_name("DIR").required(true);
        let json = Arg::new("json").long("json").action(ArgAction::SetTrue);
        Command::new(name)
            .about(about)
            .after_help(after)
            .args([dir.help("A node's data directory (its --data-dir)"), json.help("Print JSON")])
    };
    Command::new("log")
        .about(
            "Inspect or verify the write-ahead log in a data directory, even while a node is \
             running",
        )
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(subcommand("inspect", "Show what each segment holds", AFTER_INSPECT))
        .subcommand(subcommand("verify", "Read and check every record", AFTER_VERIFY))
}

/// Runs `kvorum log inspect` or `kvorum log verify`.
pub(crate) fn run_log(flags: &ArgMatches) -> ExitCode {
    let (name, flags) = flags.subcommand().expect("clap demands one");
    let dir: &String = flags.get_one("dir").expect("clap demands it");
    let (dir, json) = (Path::new(dir), flags.get_flag("json"));
    let output = match name {
        "inspect" => inspect(dir, json),
        _ => verify(dir, json),
    };
    match output {
        Ok(LogReport { text, damaged }) => {
            // A closed pipe is not an error.
            let _ = io::stdout().write_all(text.as_bytes());
            if damaged { ExitCode::FAILURE } else { ExitCode::SUCCESS }
        }
        Err(why) => {
            eprintln!("kvorum: {why}");
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// The output, and whether damage was found.
struct LogReport {
    text: String,
    damaged: bool,
}

fn inspect(dir: &Path, json: bool) -> io::Result<LogReport> {
    report_all(dir, json, |log, on_progress| {
        let all = log.inspect(on_progress)?;
        let text = if json { inspect_json(log, &all) } else { inspect_text(log, &all) };
        Ok(LogReport { text, damaged: false })
    })
}

fn verify(dir: &Path, json: bool) -> io::Result<LogReport> {
    report_all(dir, json, |log, on_progress| {
        let verdict = log.verify(on_progress)?;
        let text = if json { verify_json(log, &verdict) } else { verify_text(log, &verdict) };
        Ok(LogReport { text, damaged: !verdict.corruptions.is_empty() })
    })
}

/// Joins the reports of a directory's logs. In JSON those of the groups are the field `linear`.
fn report_all(
    dir: &Path,
    json: bool,
    report: impl Fn(&LogInspector, ProgressFn<'_>) -> io::Result<LogReport>,
) -> io::Result<LogReport> {
    let report = |log: &LogInspector| {
        let mut progress = ProgressPrinter::new();
        let report = report(log, &mut |done, total| progress.update(done, total));
        progress.finish();
        report
    };
    let mut all = report(&LogInspector::open(dir)?)?;
    let groups = LogInspector::open_groups(dir)?;
    let groups = groups.iter().map(report).collect::<io::Result<Vec<_>>>()?;
    all.damaged |= groups.iter().any(|group| group.damaged);
    if !json {
        groups.iter().for_each(|group| all.text += &format!("\n{}", group.text));
    } else if !groups.is_empty() {
        all.text.truncate(all.text.len() - "}\n".len());
        let groups = json_list(&groups, |group| group.text.trim_end().to_owned());
        let _ = writeln!(all.text, ",\"linear\":{groups}}}");
    }
    Ok(all)
}

/// Prints the progress of long work to standard error.
struct ProgressPrinter {
    started_at: Instant,
    printed_at: Option<Instant>,
    is_terminal: bool,
}

impl ProgressPrinter {
    fn new() -> ProgressPrinter {
        ProgressPrinter {
            started_at: Instant::now(),
            printed_at: None,
            is_terminal: io::stderr().is_terminal(),
        }
    }

    fn update(&mut self, done: u64, total: u64) {
        let pause = Duration::from_millis(if self.is_terminal { 200 } else { 5_000 });
        let is_recent = self.printed_at.is_some_and(|output| output.elapsed() < pause);
        if self.started_at.elapsed() < PROGRESS_DELAY || is_recent {
            return;
        }
        self.printed_at = Some(Instant::now());
        let percent = (done * 100).checked_div(total).unwrap_or(100);
        let (start, end) = if self.is_terminal { ("\r", "") } else { ("", "\n") };
        let [done, total] = [done, total].map(format_thousands);
        eprint!("{start}read {done} of {total} bytes, {percent} %{end}");
    }

    fn finish(&self) {
        if self.is_terminal && self.printed_at.is_some() {
            eprintln!();
        }
    }
}

// ---- text output ----

/// A one-line summary of the directory.
fn heading(dir: &LogInspector, segments: u64, bytes: u64) -> String {
    let (vnodes, lanes) = (dir.layout.vnodes, dir.layout.lanes);
    let running = if dir.in_use { "; a node is running on it" } else { "" };
    format!(
        "{}: {} bytes in {}, {vnodes} vnodes in {}{running}\n",
        dir.log.display(),
        format_thousands(bytes),
        pluralize(segments, "segment"),
        pluralize(lanes.into(), "lane"),
    )
}

fn pluralize(count: u64, what: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {what}{plural}", format_thousands(count))
}

fn inspect_text(dir: &LogInspector, all: &[SegmentStats]) -> String {
    let bytes = all.iter().map(|segment| segment.bytes).sum();
    let mut text = heading(dir, all.len() as u64, bytes);
    text.push('\n');
    let names = [
        "lane", "segment", "bytes", "states", "joins", "gone", "marks", "live", "dead", "damaged",
        "begun", "",
    ];
    let mut rows = vec![names.map(str::to_owned)];
    rows.extend(all.iter().map(row));
    rows.push(total(all));
    let widths: Vec<usize> = (0..names.len())
        .map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0))
        .collect();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(line, "{cell:>width$}  ");
        }
        text += line.trim_end();
        text.push('\n');
    }
    text
}

fn row(segment: &SegmentStats) -> [String; 12] {
    let [states, joins, gone, marks] = segment.frames.map(format_thousands);
    [
        segment.lane.to_string(),
        segment.number.to_string(),
        format_thousands(segment.bytes),
        states,
        joins,
        gone,
        marks,
        format_thousands(segment.live),
        format_thousands(segment.dead),
        format_thousands(segment.damaged),
        segment.ceiling.map_or("head damaged".to_owned(), |ceiling| date(ceiling.ms().0)),
        if segment.last { "last" } else { "sealed" }.to_owned(),
    ]
}

fn total(all: &[SegmentStats]) -> [String; 12] {
    let sum = |of: &dyn Fn(&SegmentStats) -> u64| format_thousands(all.iter().map(of).sum());
    let kinds = [0, 1, 2, 3].map(|kind| sum(&|segment| segment.frames[kind]));
    let [states, joins, gone, marks] = kinds;
    [
        "all".to_owned(),
        String::new(),
        sum(&|segment| segment.bytes),
        states,
        joins,
        gone,
        marks,
        sum(&|segment| segment.live),
        sum(&|segment| segment.dead),
        sum(&|segment| segment.damaged),
        String::new(),
        String::new(),
    ]
}

/// Formats a Unix time in UTC, to the second; a dash for 0. The calendar arithmetic is that of
/// Hinnant's "chrono-Compatible Low-Level Date Algorithms".
fn date(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return "-".to_owned();
    }
    let (days, second) = (unix_ms / 86_400_000, unix_ms / 1_000 % 86_400);
    let day = days + 719_468;
    let (era, of_era) = (day / 146_097, day % 146_097);
    let year = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let month = (5 * of_year + 2) / 153;
    let (day, month) = (of_year - (153 * month + 2) / 5 + 1, (month + 2) % 12 + 1);
    let year = year + era * 400 + u64::from(month <= 2);
    let (hour, minute, second) = (second / 3_600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}")
}

fn verify_text(dir: &LogInspector, verdict: &VerifyReport) -> String {
    let mut text = heading(dir, verdict.segments, verdict.bytes);
    for damage in &verdict.corruptions {
        let _ = writeln!(text, "damaged: {damage}");
    }
    for cut in &verdict.torn {
        let why = if dir.in_use { "still being written" } else { "the next start truncates it" };
        let _ = writeln!(text, "unfinished: {}; {why}", format_torn_tail(cut));
    }
    if verdict.vanished > 0 {
        let count = pluralize(verdict.vanished, "segment");
        let _ = writeln!(text, "compacted meanwhile, not read: {count}");
    }
    let frames = pluralize(verdict.frames, "whole frame");
    let damages = pluralize(verdict.corruptions.len() as u64, "damage");
    let verdict = if verdict.corruptions.is_empty() { "nothing is damaged" } else { &damages };
    let _ = writeln!(text, "{frames}; {verdict}");
    text
}

/// Describes a torn tail.
fn format_torn_tail(cut: &TornTail) -> String {
    let TornTail { lane, segment, at, bytes, frames } = cut;
    let frames = if *frames > 0 { format!(" ({frames} whole frames)") } else { String::new() };
    format!("lane {lane}, segment {segment}: {bytes} bytes from {at} on{frames}")
}

// ---- JSON output ----

fn json_text(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn json_list<T>(items: &[T], of: impl Fn(&T) -> String) -> String {
    let items: Vec<String> = items.iter().map(of).collect();
    format!("[{}]", items.join(","))
}

/// The fields that both reports begin with.
fn json_heading(dir: &LogInspector) -> String {
    format!(
        "\"log\":{},\"in_use\":{},\"vnodes\":{},\"lanes\":{}",
        json_text(&dir.log.display().to_string()),
        dir.in_use,
        dir.layout.vnodes,
        dir.layout.lanes,
    )
}

fn inspect_json(dir: &LogInspector, all: &[SegmentStats]) -> String {
    let segments = json_list(all, |segment| {
        let SegmentStats { lane, number, bytes, last, ceiling, frames, live, dead, damaged } =
            segment;
        let [states, joins, gone, marks] = frames;
        let ceiling = ceiling.map_or("null".to_owned(), |ceiling| ceiling.ms().0.to_string());
        format!(
            "{{\"lane\":{lane},\"segment\":{number},\"bytes\":{bytes},\"last\":{last},\
             \"ceiling_ms\":{ceiling},\"states\":{states},\"joins\":{joins},\"gone\":{gone},\
             \"marks\":{marks},\"live\":{live},\"dead\":{dead},\"damaged\":{damaged}}}"
        )
    });
    format!("{{{},\"segments\":{segments}}}\n", json_heading(dir))
}

fn verify_json(dir: &LogInspector, verdict: &VerifyReport) -> String {
    let damages = json_list(&verdict.corruptions, |damage| {
        let CorruptRange { lane, segment, range, suspect, corruption } = damage;
        let suspect = match suspect {
            AffectedVnodes::Nothing => "\"suspect\":\"nobody\"".to_owned(),
            AffectedVnodes::Vnode(vnode) => format!("\"suspect\":\"vnode\",\"vnode\":{}", vnode.0),
            AffectedVnodes::Lane => "\"suspect\":\"lane\"".to_owned(),
        };
        format!(
            "{{\"lane\":{lane},\"segment\":{segment},\"from\":{},\"to\":{},{suspect},\"flaw\":{}}}",
            range.start,
            range.end,
            json_text(&corruption.to_string())
        )
    });
    let torn = json_list(&verdict.torn, |cut| {
        let TornTail { lane, segment, at, bytes, frames } = cut;
        format!(
            "{{\"lane\":{lane},\"segment\":{segment},\"from\":{at},\"bytes\":{bytes},\
             \"frames\":{frames}}}"
        )
    });
    let VerifyReport { segments, bytes, frames, vanished, .. } = verdict;
    format!(
        "{{{},\"segments\":{segments},\"bytes\":{bytes},\"frames\":{frames},\
         \"vanished\":{vanished},\"damages\":{damages},\"unfinished\":{torn}}}\n",
        json_heading(dir)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    use kvorum_base::fsync::FsyncPolicy;
    use kvorum_base::id::VnodeId;
    use kvorum_base::time::Hlc;
    use kvorum_storage::log::disk::RealDisk;
    use kvorum_storage::log::frame::FrameKind;
    use kvorum_storage::log::{Log, LogLayout, Options};
    use std::fs;
    use std::sync::Arc;

    const LAYOUT: LogLayout = LogLayout { vnodes: 4, lanes: 2, cluster: 1 };

    /// A data directory with two frames of vnode 1, of which the second supersedes the first.
    fn sample_data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { segment_size: 1 << 20, fsync: FsyncPolicy::No };
        let log = Log::open(Arc::new(RealDisk), dir.path().join("log"), LAYOUT, options);
        let log = log.unwrap();
        log.start(Hlc::ZERO).unwrap();
        let record = b"\x01\x01k\x01\0\0\0\0\0\0\0\x01\0\0\0\x01\x05value";
        for _ in 0..2 {
            log.append(VnodeId(1), FrameKind::State, |out| out.extend_from_slice(record));
        }
        log.close().unwrap();
        dir
    }

    #[test]
    fn command_definition_is_valid() {
        log_command().debug_assert();
    }

    #[test]
    fn inspect_prints_text_and_json() {
        let dir = sample_data_dir();
        let output = inspect(dir.path(), false).unwrap().text;
        let lines: Vec<&str> = output.lines().collect();
        assert!(
            lines[0].ends_with("log: 190 bytes in 2 segments, 4 vnodes in 2 lanes"),
            "{output}"
        );
        let row: Vec<&str> = lines[4].split_whitespace().collect();
        let expected = ["1", "1", "129", "2", "0", "0", "1", "34", "55", "0", "-", "last"];
        assert_eq!(row, expected, "{output}");
        assert_eq!(lines[5].split_whitespace().take(2).collect::<Vec<_>>(), ["all", "190"]);
        let output = inspect(dir.path(), true).unwrap().text;
        assert!(output.contains("\"in_use\":false,\"vnodes\":4,\"lanes\":2"), "{output}");
        assert!(
            output.contains("\"states\":2,\"joins\":0") && output.contains("\"live\":34"),
            "{output}"
        );
    }

    #[test]
    fn verify_reports_damage_with_its_position() {
        let dir = sample_data_dir();
        let sound = verify(dir.path(), false).unwrap();
        assert!(!sound.damaged && sound.text.ends_with("4 whole frames; nothing is damaged\n"));
        let path = dir.path().join("log/lane-01/0000000001.seg");
        let mut bytes = fs::read(&path).unwrap();
        bytes[60] ^= 1;
        fs::write(&path, bytes).unwrap();
        let bad = verify(dir.path(), false).unwrap();
        // Without a `life` file a crash is assumed, which explains the bad frame.
        assert!(!bad.damaged && bad.text.contains("lane 1, segment 1: 89 bytes from 40 on"));
        let life =
            "kvorum-life 2\nboot 1\nstart 1\nclean yes\nmachine m\nvnodes 4\nlanes 2\ncluster 1\n";
        fs::write(dir.path().join("life"), life).unwrap();
        let bad = verify(dir.path(), false).unwrap();
        let line =
            "lane-01/0000000001.seg, bytes 40..74: the payload is damaged; vnode 1 is suspect\n";
        assert!(bad.damaged && bad.text.contains(line), "{}", bad.text);
        assert!(bad.text.ends_with("3 whole frames; 1 damage\n"), "{}", bad.text);
        let bad = verify(dir.path(), true).unwrap();
        let damage = "{\"lane\":1,\"segment\":1,\"from\":40,\"to\":74,\"suspect\":\"vnode\",\
                      \"vnode\":1,\"flaw\":\"the payload is damaged\"}";
        assert!(bad.damaged && bad.text.contains(damage), "{}", bad.text);
    }

    #[test]
    fn directory_without_log_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(inspect(dir.path(), false).is_err());
        assert!(verify(dir.path(), false).is_err());
    }

    #[test]
    fn json_strings_and_dates_use_standard_formats() {
        assert_eq!(json_text("a\"b\\\n"), "\"a\\\"b\\\\\\n\"");
        assert_eq!(date(0), "-");
        assert_eq!(date(951_827_696_000), "2000-02-29 12:34:56");
        assert_eq!(date(1_767_225_599_999), "2025-12-31 23:59:59");
    }
}
