//! Metric families, and their form in Prometheus's text exposition format 0.0.4.

use std::fmt::{self, Write};
use std::time::Duration;

use super::counters::MetricKind;
use super::latency_buckets::{BOUNDS_NS, LatencyBuckets};

/// The media type of the format.
pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The prefix of every exposed name.
const PREFIX: &str = "kvorum_";

/// A value of a metric.
pub trait MetricValue {
    /// The value in the metric's base unit.
    fn to_f64(self) -> f64;
}

macro_rules! numbers {
    ($($number:ty)*) => {$(
        impl MetricValue for $number {
            fn to_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}

numbers!(u64 i64 usize f64);

impl MetricValue for bool {
    fn to_f64(self) -> f64 {
        u8::from(self).into()
    }
}

impl MetricValue for Duration {
    fn to_f64(self) -> f64 {
        self.as_secs_f64()
    }
}

/// One time series and its current value.
#[derive(Debug)]
struct Series {
    /// Appended to the family's name, as `_bucket` is.
    suffix: &'static str,
    /// The labels as they appear between the braces.
    labels: String,
    value: f64,
}

/// The series of one metric.
#[derive(Debug)]
pub struct MetricFamily {
    name: String,
    type_name: &'static str,
    help: &'static str,
    series: Vec<Series>,
}

impl MetricFamily {
    /// Adds a series.
    pub fn add(&mut self, labels: &[(&str, &str)], value: impl MetricValue) {
        self.series.push(Series { suffix: "", labels: join(labels), value: value.to_f64() });
    }

    /// Adds the series of one histogram, which has at least one label.
    pub fn add_buckets(
        &mut self,
        labels: &[(&str, &str)],
        buckets: &LatencyBuckets,
        sum: Duration,
    ) {
        let labels = join(labels);
        let mut total = 0;
        for (at, count) in buckets.0.iter().enumerate() {
            total += count;
            let labels = match BOUNDS_NS.get(at) {
                Some(&bound_ns) => format!("{labels},le=\"{}\"", bound_ns as f64 / 1e9),
                None => format!("{labels},le=\"+Inf\""),
            };
            self.series.push(Series { suffix: "_bucket", labels, value: total as f64 });
        }
        self.series.push(Series { suffix: "_sum", labels: labels.clone(), value: sum.to_f64() });
        self.series.push(Series { suffix: "_count", labels, value: total as f64 });
    }
}

fn join(labels: &[(&str, &str)]) -> String {
    let mut text = String::new();
    for (name, value) in labels {
        let comma = if text.is_empty() { "" } else { "," };
        let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        // Writing to a string cannot fail.
        let _ = write!(text, "{comma}{name}=\"{value}\"");
    }
    text
}

/// Metric families, in the order in which they were added. Names are given without `kvorum_`.
#[derive(Debug, Default)]
pub struct MetricSet(Vec<MetricFamily>);

impl MetricSet {
    fn push(
        &mut self,
        name: &str,
        type_name: &'static str,
        help: &'static str,
    ) -> &mut MetricFamily {
        self.0.push(MetricFamily { name: name.to_owned(), type_name, help, series: Vec::new() });
        self.0.last_mut().expect("pushed above")
    }

    /// Adds a family of counters or gauges, without series yet.
    pub fn family(
        &mut self,
        name: &str,
        kind: MetricKind,
        help: &'static str,
    ) -> &mut MetricFamily {
        match kind {
            MetricKind::Counter => self.push(&format!("{name}_total"), "counter", help),
            MetricKind::Gauge => self.push(name, "gauge", help),
        }
    }

    /// Adds a family of histograms, without series yet.
    pub fn histograms(&mut self, name: &str, help: &'static str) -> &mut MetricFamily {
        self.push(name, "histogram", help)
    }

    /// The name and value of each metric that has no labels.
    pub fn unlabelled(&self) -> impl Iterator<Item = (&str, f64)> {
        self.0.iter().filter_map(|family| match &family.series[..] {
            [only] if only.labels.is_empty() => Some((family.name.as_str(), only.value)),
            _ => None,
        })
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &'static str, value: impl MetricValue) {
        self.family(name, MetricKind::Gauge, help).add(&[], value);
    }

    /// Adds a counter without labels. Its name gets the suffix `_total`.
    pub fn counter(&mut self, name: &str, help: &'static str, value: impl MetricValue) {
        self.family(name, MetricKind::Counter, help).add(&[], value);
    }
}

impl fmt::Display for MetricSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for family in self.0.iter().filter(|family| !family.series.is_empty()) {
            let MetricFamily { name, type_name, help, series } = family;
            writeln!(f, "# HELP {PREFIX}{name} {help}\n# TYPE {PREFIX}{name} {type_name}")?;
            for Series { suffix, labels, value } in series {
                match labels.is_empty() {
                    true => writeln!(f, "{PREFIX}{name}{suffix} {value}")?,
                    false => writeln!(f, "{PREFIX}{name}{suffix}{{{labels}}} {value}")?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_have_one_header_and_escaped_labels() {
        let mut set = MetricSet::default();
        set.counter("reads", "Reads.", 7u64);
        set.family("unused", MetricKind::Gauge, "Left out.");
        let family = set.family("up", MetricKind::Gauge, "Up.");
        family.add(&[("a", "x\"\\\n"), ("b", "y")], true);
        family.add(&[("a", ""), ("b", "z")], Duration::from_millis(1_500));
        assert_eq!(
            set.to_string(),
            "# HELP kvorum_reads_total Reads.\n# TYPE kvorum_reads_total counter\n\
             kvorum_reads_total 7\n# HELP kvorum_up Up.\n# TYPE kvorum_up gauge\n\
             kvorum_up{a=\"x\\\"\\\\\\n\",b=\"y\"} 1\nkvorum_up{a=\"\",b=\"z\"} 1.5\n"
        );
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let (mut set, mut buckets) = (MetricSet::default(), LatencyBuckets::default());
        (buckets.0[0], buckets.0[2], buckets.0[BOUNDS_NS.len()]) = (1, 2, 4);
        set.histograms("t", "T.").add_buckets(&[("c", "get")], &buckets, Duration::from_secs(5));
        let text = set.to_string();
        for line in [
            "t_bucket{c=\"get\",le=\"0.0000025\"} 1",
            "t_bucket{c=\"get\",le=\"0.5\"} 3",
            "t_bucket{c=\"get\",le=\"+Inf\"} 7",
            "t_sum{c=\"get\"} 5",
            "t_count{c=\"get\"} 7",
        ] {
            assert!(text.contains(&format!("\nkvorum_{line}\n")), "{line}: {text}");
        }
    }
}
