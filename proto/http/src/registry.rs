//! Stores all counters and gauges of the process, and formats them for Prometheus.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Label, Metadata, Recorder, SharedString, Unit};

use crate::catalog::{self, Metric};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Counter,
    /// A gauge. The stored number holds the bits of an `f64`.
    Gauge,
}

/// One time series, whose value is updated atomically without a lock.
#[derive(Clone, Debug)]
struct Series {
    kind: Kind,
    number: Arc<AtomicU64>,
}

#[derive(Default, Debug)]
struct Table {
    series: BTreeMap<Arc<Key>, Series>,
    /// Number of time series that remained after the last `sweep` removed the unused ones. The next sweep is due when
    /// the number has doubled.
    len_after_sweep: usize,
}

impl Table {
    /// Removes the series with a `volume`, `subject`, `disk` or `cluster_name` label that no handle refers to any more.
    /// They would otherwise accumulate as volumes, health problems, disks and names come and go.
    fn sweep(&mut self) {
        let is_transient = |key: &Key| {
            key.labels()
                .any(|label| matches!(label.key(), "volume" | "subject" | "disk" | "cluster_name"))
        };
        self.series
            .retain(|key, it| Arc::strong_count(&it.number) > 1 || !is_transient(key));
        self.len_after_sweep = self.series.len();
    }
}

/// Recorder behind the macros of the `metrics` crate. Clones share the values. Histograms are not recorded here: see
/// `DurationHistogram` in `cairn-wire`.
#[derive(Clone, Default, Debug)]
pub(super) struct Registry {
    table: Arc<Mutex<Table>>,
}

impl Registry {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn number(&self, key: &Key, kind: Kind) -> Arc<AtomicU64> {
        let mut table = self.table();
        if let Some(known) = table.series.get(key) {
            assert_eq!(known.kind, kind, "{key} is counted and measured");
            return known.number.clone();
        }
        let number = Arc::default();
        let series = Series {
            kind,
            number: Arc::clone(&number),
        };
        table.series.insert(Arc::new(key.clone()), series);
        // Keeps memory bounded even if the metrics are never scraped.
        if table.series.len() > 2 * table.len_after_sweep {
            table.sweep();
        }
        number
    }
}

impl Recorder for Registry {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.number(key, Kind::Counter))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.number(key, Kind::Gauge))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Formats the metrics in the Prometheus text format, version 0.0.4.
impl fmt::Display for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = {
            // I/O threads take this lock too, so release it before formatting.
            let mut table = self.table();
            table.sweep();
            Vec::from_iter(table.series.iter().map(|(key, it)| (key.clone(), it.clone())))
        };
        all.sort_by_cached_key(|(key, _)| sort_key(key));
        let mut family = "";
        for (key, series) in &all {
            let name = family_of(key);
            if family != name {
                family = name;
                match catalog::find_by_series(name) {
                    Some(Metric { kind, help, .. }) => writeln!(f, "# HELP {name} {help}\n# TYPE {name} {kind}")?,
                    None => writeln!(f, "# TYPE {name} untyped")?,
                }
            }
            f.write_str(key.name())?;
            let mut before = '{';
            for label in key.labels() {
                write!(f, "{before}{}=\"{}\"", label.key(), EscapedLabel(label.value()))?;
                before = ',';
            }
            if before == ',' {
                f.write_char('}')?;
            }
            let number = series.number.load(Ordering::Acquire);
            match series.kind {
                Kind::Counter => writeln!(f, " {number}")?,
                Kind::Gauge => writeln!(f, " {}", f64::from_bits(number))?,
            }
        }
        Ok(())
    }
}

/// Returns the name of the metric family: the series name without the suffixes that Prometheus reserves for histograms.
fn family_of(key: &Key) -> &str {
    ["_bucket", "_count", "_sum"]
        .into_iter()
        .find_map(|suffix| key.name().strip_suffix(suffix))
        .unwrap_or(key.name())
}

/// Returns the sort key of a series. The text format requires the series of one histogram to be adjacent, with the
/// buckets in ascending order.
fn sort_key(key: &Key) -> (String, Vec<Label>, u64) {
    let (bound, labels): (Vec<_>, Vec<_>) = key.labels().cloned().partition(|label| label.key() == "le");
    let bound = bound.first().and_then(|label| label.value().parse().ok());
    // Positive floats sort in the same order as their bit patterns.
    (family_of(key).to_string(), labels, bound.map_or(u64::MAX, f64::to_bits))
}

/// Displays a label value with the escaping that the Prometheus text format requires.
struct EscapedLabel<'a>(&'a str);

impl fmt::Display for EscapedLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|char| match char {
            '\\' | '"' => write!(f, "\\{char}"),
            '\n' => f.write_str("\\n"),
            _ => f.write_char(char),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairn_wire::histogram::DurationHistogram;

    use super::*;

    #[test]
    fn series_are_shown_by_family_with_their_labels() {
        let registry = Registry::default();
        metrics::with_local_recorder(&registry, || {
            metrics::gauge!("b_bytes").set(2.5);
            for (path, count) in [("a \"b\"\\c\n", 1), ("d", 2), ("d", 3)] {
                metrics::counter!("a_total", "path" => path, "op" => "read").increment(count);
            }
        });
        let expected = "# TYPE a_total untyped\n\
            a_total{path=\"a \\\"b\\\"\\\\c\\n\",op=\"read\"} 1\n\
            a_total{path=\"d\",op=\"read\"} 5\n\
            # TYPE b_bytes untyped\n\
            b_bytes 2.5\n";
        assert_eq!(registry.to_string(), expected);
    }

    #[test]
    fn histogram_is_published_with_cumulative_buckets() {
        let registry = Registry::default();
        metrics::with_local_recorder(&registry, || {
            // Two threads, and one of them again.
            let of_thread = || DurationHistogram::new("cairn_node_request_seconds", vec![Label::new("op", "read")]);
            let mut one = of_thread();
            let mut other = of_thread();
            for micros in [3, 10, 11] {
                one.record(Duration::from_micros(micros));
            }
            other.record(Duration::from_micros(90));
            one.publish();
            other.publish();
            one.record(Duration::from_secs(7));
            one.publish();
            other.publish();
        });
        let text = registry.to_string();
        assert_eq!(text.matches("# TYPE").count(), 1, "{text}");
        let mut rest = &text[..];
        for line in [
            "# HELP cairn_node_request_seconds Request latency",
            "# TYPE cairn_node_request_seconds histogram",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"0.00001\"} 2",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"0.000025\"} 3",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"0.0001\"} 4",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"5\"} 4",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"+Inf\"} 5",
            "cairn_node_request_seconds_count{op=\"read\"} 5",
            "cairn_node_request_seconds_sum{op=\"read\"} 7.000114",
        ] {
            rest = rest
                .split_once(line)
                .unwrap_or_else(|| panic!("{line} is not in its place in\n{text}"))
                .1;
        }
    }

    #[test]
    fn volume_metrics_are_removed_when_their_handles_drop_even_without_a_scrape() {
        let registry = Registry::default();
        let _open = metrics::with_local_recorder(&registry, || {
            let open = metrics::counter!("a_total", "volume" => "open");
            (0..1000).for_each(|n| metrics::counter!("a_total", "volume" => n.to_string()).increment(1));
            open
        });
        assert!(registry.table().series.len() < 10);
        assert_eq!(
            registry.to_string(),
            "# TYPE a_total untyped\na_total{volume=\"open\"} 0\n"
        );
    }
}
