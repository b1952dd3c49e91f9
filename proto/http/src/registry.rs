//! Every counter and gauge of the process, and their text for Prometheus.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use crate::catalog::{self, Metric};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Counter,
    /// Its number is an `f64`.
    Gauge,
}

/// A number that its users change without a lock.
#[derive(Debug)]
struct Series {
    kind: Kind,
    number: Arc<AtomicU64>,
}

/// Records what the macros of `metrics` count. Clones share the numbers. Histograms are not recorded: see
/// `Seconds` in `cairn-wire`.
#[derive(Clone, Default, Debug)]
pub(super) struct Registry {
    series: Arc<Mutex<BTreeMap<Key, Series>>>,
}

impl Registry {
    fn series(&self) -> MutexGuard<'_, BTreeMap<Key, Series>> {
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn number(&self, key: &Key, kind: Kind) -> Arc<AtomicU64> {
        let mut all = self.series();
        if let Some(known) = all.get(key) {
            assert_eq!(known.kind, kind, "{key} is counted and measured");
            return known.number.clone();
        }
        let number = Arc::default();
        let series = Series {
            kind,
            number: Arc::clone(&number),
        };
        all.insert(key.clone(), series);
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

/// Prometheus' text format, version 0.0.4.
impl fmt::Display for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.series();
        let mut family = "";
        for (key, series) in all.iter() {
            let described = catalog::of_series(key.name());
            let name = described.map_or(key.name(), |metric| metric.name);
            if family != name {
                family = name;
                match described {
                    Some(Metric { kind, help, .. }) => writeln!(f, "# HELP {name} {help}\n# TYPE {name} {kind}")?,
                    None => writeln!(f, "# TYPE {name} untyped")?,
                }
            }
            f.write_str(key.name())?;
            let mut before = '{';
            for label in key.labels() {
                write!(f, "{before}{}=\"{}\"", label.key(), Escaped(label.value()))?;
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

/// The value of a label as the format wants it between quotation marks.
struct Escaped<'a>(&'a str);

impl fmt::Display for Escaped<'_> {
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

    use cairn_wire::histogram::Seconds;
    use metrics::Label;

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
    fn what_was_counted_is_published_as_a_histogram_with_cumulative_buckets() {
        let registry = Registry::default();
        metrics::with_local_recorder(&registry, || {
            // Two threads, and one of them again.
            let of_thread = || Seconds::new("cairn_node_request_seconds", vec![Label::new("op", "read")]);
            let (mut one, mut other) = (of_thread(), of_thread());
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
        for line in [
            "# HELP cairn_node_request_seconds The time",
            "# TYPE cairn_node_request_seconds histogram",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"0.00001\"} 2",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"0.000025\"} 3",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"0.0001\"} 4",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"5\"} 4",
            "cairn_node_request_seconds_bucket{op=\"read\",le=\"+Inf\"} 5",
            "cairn_node_request_seconds_count{op=\"read\"} 5",
            "cairn_node_request_seconds_sum{op=\"read\"} 7.000114",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
