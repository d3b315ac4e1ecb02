//! LATENCY: reports on the latency monitor's spikes, and per-command latency histograms.

use std::collections::VecDeque;

use kvorum_command::spec::handler;
use kvorum_metrics::commands::CommandStats;
use kvorum_resp::reply::Reply;

use crate::Server;
use crate::stats::latency::{LatencyMonitor, LatencySample, LatencySeries, seconds_now};

/// The columns of a graph.
const COLUMNS: usize = 80;

/// The rows of a graph without its labels.
const ROWS: usize = 4;

/// From low to high within a row of a graph.
const MARKS: [char; 3] = ['_', 'o', '#'];

const DISABLED: &str = "The latency monitor is off. To record commands that take 100 ms or more, run \
    CONFIG SET latency-monitor-threshold 100.\n";

const QUIET: &str = "No command on this node has reached latency-monitor-threshold.\n";

const ADVICE: &str = "\nSLOWLOG GET lists the slow commands, and LATENCY HISTOGRAM shows the distribution \
    for each. If cheap commands are slow (fast-command), check whether the machine is short of \
    CPU or is swapping.\n\
    Time spent waiting for other nodes is not measured here; see INFO peers.\n";

impl LatencySeries {
    /// Renders LATENCY GRAPH. Each column is labelled with its age.
    fn graph(&self, event: &str, now: u64) -> String {
        let all = || self.samples.iter().map(|sample| sample.ms);
        let (high, low) = (all().max().unwrap_or(0), all().min().unwrap_or(0));
        let mut text = format!(
            "{event} - high {high} ms, low {low} ms (all time high {} ms)\n{}\n",
            self.longest,
            "-".repeat(COLUMNS)
        );
        let samples: Vec<LatencySample> = self.samples.iter().copied().collect();
        for part in samples.chunks(COLUMNS) {
            part_of_graph(part, (low, high), now, &mut text);
        }
        text
    }

    /// This event's line in LATENCY DOCTOR.
    fn report(&self, event: &str) -> String {
        let count = self.samples.len() as u64;
        let average = self.samples.iter().map(|sample| sample.ms).sum::<u64>() / count.max(1);
        let deviation = self.samples.iter().map(|sample| sample.ms.abs_diff(average)).sum::<u64>()
            / count.max(1);
        let span = match (self.samples.front(), self.samples.back()) {
            (Some(first), Some(last)) => last.at - first.at,
            _ => 0,
        };
        let period = span as f64 / count.max(1) as f64;
        format!(
            "{event}: {count} spikes, one every {period:.2} s, of {average} ms on average (mean \
             deviation {deviation} ms); the longest ever took {} ms.",
            self.longest
        )
    }
}

fn part_of_graph(samples: &[LatencySample], (low, high): (u64, u64), now: u64, text: &mut String) {
    let steps = (MARKS.len() * ROWS) as u64;
    let step = |ms: u64| ((ms - low) * steps / (high - low).max(1)).min(steps - 1) as usize;
    let mut line = |marks: Vec<char>| {
        text.extend(marks);
        text.push('\n');
    };
    for row in (0..ROWS).rev() {
        line(
            samples
                .iter()
                .map(|sample| match step(sample.ms).checked_sub(row * MARKS.len()) {
                    None => ' ',
                    Some(above) => MARKS.get(above).copied().unwrap_or('|'),
                })
                .collect(),
        );
    }
    let labels: Vec<Vec<char>> =
        samples.iter().map(|sample| age(now - sample.at.min(now)).chars().collect()).collect();
    for row in 0..labels.iter().map(Vec::len).max().unwrap_or(0) {
        line(labels.iter().map(|label| label.get(row).copied().unwrap_or(' ')).collect());
    }
}

fn age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

impl LatencyMonitor {
    fn doctor(&self, is_on: bool) -> String {
        let events = self.0.lock();
        if !is_on && events.is_empty() {
            return DISABLED.to_owned();
        }
        if events.is_empty() {
            return QUIET.to_owned();
        }
        let mut text = "Latency spikes on this node:\n\n".to_owned();
        for (nth, (event, series)) in events.iter().enumerate() {
            text += &format!("{}. {}\n", nth + 1, series.report(event));
        }
        text + ADVICE
    }
}

/// Runs one of LATENCY's subcommands.
pub(crate) fn run(server: &Server, what: handler::Latency, args: &[&[u8]], out: &mut Reply) {
    use handler::Latency::{Doctor, Graph, Histogram, History, Latest, Reset};
    let latency = &server.latency;
    let mut events = latency.0.lock();
    let requested = args.get(2).copied().unwrap_or_default();
    let series = events.iter().find(|(event, _)| event.as_bytes().eq_ignore_ascii_case(requested));
    match what {
        Doctor => {
            drop(events);
            out.verbatim(&latency.doctor(!server.settings().latency_monitor_threshold.is_zero()));
        }
        Graph => match series {
            Some((event, series)) => out.verbatim(&series.graph(event, seconds_now())),
            None => {
                let (text, end) = (b"ERR No samples available for event '", b"'");
                out.error([&text[..], requested, end].concat());
            }
        },
        Histogram => histograms(server, &args[2..], out),
        History => {
            let samples = series.map(|(_, series)| &series.samples);
            out.array(samples.map_or(0, VecDeque::len));
            for sample in samples.into_iter().flatten() {
                out.array(2);
                out.integer(sample.at as i64);
                out.integer(sample.ms as i64);
            }
        }
        Latest => {
            out.array(events.len());
            for (event, series) in &*events {
                let last = series.samples.back().copied().unwrap_or(LatencySample { at: 0, ms: 0 });
                out.array(4);
                out.bulk(event.as_bytes());
                out.integer(last.at as i64);
                out.integer(last.ms as i64);
                out.integer(series.longest as i64);
            }
        }
        Reset => {
            let before = events.len();
            let is_meant = |event: &str| {
                args.len() == 2
                    || args[2..].iter().any(|name| name.eq_ignore_ascii_case(event.as_bytes()))
            };
            events.retain(|event, _| !is_meant(event));
            out.integer((before - events.len()) as i64);
        }
    }
}

fn histograms(server: &Server, requested: &[&[u8]], out: &mut Reply) {
    let mut all = server.node.metrics().commands.snapshot();
    if !requested.is_empty() {
        all.retain(|command, _| {
            let is_it = |name: &&[u8]| {
                // A container command selects its subcommands.
                let container = command.split('|').next().unwrap_or(command);
                [*command, container]
                    .iter()
                    .any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
            };
            requested.iter().any(is_it)
        });
    }
    all.retain(|_, cost| cost.calls > 0);
    out.map(all.len());
    for (command, cost) in all {
        out.bulk(command.as_bytes());
        histogram(&cost, out);
    }
}

/// Writes the cumulative call counts for power-of-two microsecond buckets, skipping empty buckets.
fn histogram(cost: &CommandStats, out: &mut Reply) {
    let mut steps: Vec<(u64, u64)> = Vec::new();
    let mut sum = 0;
    for step in cost.latencies.iter_log(1_024, 2.0) {
        if step.count_since_last_iteration() > 0 {
            sum += step.count_since_last_iteration();
            steps.push((step.value_iterated_to() / 1_000, sum));
        }
    }
    out.map(2);
    out.bulk(b"calls");
    out.integer(cost.calls as i64);
    out.bulk(b"histogram_usec");
    out.map(steps.len());
    for (micros, count) in steps {
        out.integer(micros as i64);
        out.integer(count as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::latency::SAMPLES_MAX;

    #[test]
    fn longest_spike_of_each_second_is_kept() {
        let mut series = LatencySeries::default();
        for (at, ms) in [(1, 5), (1, 9), (1, 7), (4, 3)] {
            series.record(LatencySample { at, ms });
        }
        assert_eq!(
            series.samples,
            [LatencySample { at: 1, ms: 9 }, LatencySample { at: 4, ms: 3 }]
        );
        assert_eq!(
            series.report("command"),
            "command: 2 spikes, one every 1.50 s, of 6 ms on average (mean deviation 3 ms); the \
             longest ever took 9 ms."
        );
        (0..500).for_each(|at| series.record(LatencySample { at: 5 + at, ms: 1 }));
        assert_eq!((series.samples.len(), series.longest), (SAMPLES_MAX, 9));
    }

    #[test]
    fn a_graph_has_a_column_for_each_delay() {
        let mut series = LatencySeries::default();
        for (at, ms) in [(1_000, 10), (4_590, 130), (4_600, 50)] {
            series.record(LatencySample { at, ms });
        }
        let graph = series.graph("command", 4_605);
        let (head, rest) = graph.split_once(&format!("{}\n", "-".repeat(80))).expect("a line");
        assert_eq!(head, "command - high 130 ms, low 10 ms (all time high 130 ms)\n");
        assert_eq!(rest, " # \n | \n |o\n_||\n115\nh5s\n s \n");
    }
}
