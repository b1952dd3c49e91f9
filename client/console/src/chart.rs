//! Renders I/O load charts as SVG. The SVG is stretched to fit its container, so labels are HTML to avoid distortion.

use cairn_api::admin::{IoLoad, LoadHistory, LoadPoint, Stages};
use cairn_proto::units::utc;
use maud::{Markup, html};

use crate::cache::QueryResult;
use crate::text;

/// Width and height of a chart's SVG coordinate system.
const SIDE: f64 = 1000.0;
/// Possible lengths of a chart's time axis, in minutes. A chart uses the shortest one that covers its data.
const SPANS_MINUTES: [u64; 6] = [2, 5, 10, 20, 30, 60];
/// Maximum number of regions in a chart that show a tooltip with their values on hover.
const HOVERS: usize = 60;

struct Measure {
    title: &'static str,
    value: fn(IoLoad) -> u64,
    text: fn(u64) -> String,
    /// Rounds the largest data value up to a round number, for the top of the y-axis.
    top: fn(u64) -> u64,
}

const MEASURES: [Measure; 3] = [
    Measure {
        title: "IOPS",
        value: |it| it.iops,
        text: text::number,
        top: round_up,
    },
    Measure {
        title: "Bandwidth",
        value: |it| it.bytes_per_second,
        text: text::bandwidth,
        top: |it| it.max(2048).checked_next_power_of_two().unwrap_or(it),
    },
    Measure {
        title: "Latency",
        value: |it| it.mean_us,
        text: text::latency,
        top: |it| round_up(it.max(100)),
    },
];

fn round_up(value: u64) -> u64 {
    let value = value.max(10);
    let unit = 10u64.pow(value.ilog10());
    value.div_ceil(unit).saturating_mul(unit)
}

/// Renders the IOPS, bandwidth and latency charts for up to one hour of load `history`.
pub(crate) fn charts(history: &QueryResult<LoadHistory>) -> Markup {
    html! {
        @if let Ok(history) = history { div.charts { @for measure in &MEASURES { (chart(measure, &history.points)) } } }
    }
}

fn chart(measure: &Measure, points: &[LoadPoint]) -> Markup {
    let first = points.first().copied().unwrap_or_default();
    let last = points.last().copied().unwrap_or_default();
    let age_minutes = |point: &LoadPoint| last.unix_ms.saturating_sub(point.unix_ms) as f64 / 60_000.0;
    let minutes = SPANS_MINUTES
        .into_iter()
        .find(|it| *it as f64 >= age_minutes(&first))
        .unwrap_or(60);
    let values = |point: &LoadPoint| [point.read, point.write].map(|it| (measure.value)(it.unwrap_or_default()));
    let top = (measure.top)(points.iter().flat_map(values).max().unwrap_or(0));
    let x = |point: &LoadPoint| (SIDE - SIDE * age_minutes(point) / minutes as f64).max(0.0).round();
    let y = |value: u64| (SIDE - SIDE * value as f64 / top as f64).round();
    let line = |kind: usize| String::from_iter(points.iter().map(|it| format!("{},{} ", x(it), y(values(it)[kind]))));
    let hovered = Vec::from_iter(points.iter().step_by(points.len().div_ceil(HOVERS).max(1)));
    // Show a dash instead of 0: even a busy volume may have no history.
    let show = |value| {
        if points.is_empty() {
            text::DASH.to_string()
        } else {
            (measure.text)(value)
        }
    };
    let now = values(&last);
    html! { section.card.chart {
        header {
            div { h2 { (measure.title) } p.figure { (show((measure.value)(text::combined_load(last.read, last.write)))) } }
            ul.legend { li.read { "read " b { (show(now[0])) } } li.write { "write " b { (show(now[1])) } } }
        }
        div.plot {
            span { @if points.is_empty() { "No history" } @else { (show(top)) } }
            svg viewBox="0 0 1000 1000" preserveAspectRatio="none" role="img"
                aria-label={ (measure.title) " over time" } {
                path.rule d="M0 0H1000M0 500H1000M0 1000H1000" {}
                @for (kind, name) in ["read", "write"].into_iter().enumerate() { g class=(name) {
                    polygon points={ (x(&first)) ",1000 " (line(kind)) "1000,1000" } {}
                    polyline points=(line(kind)) {}
                } }
                @for pair in hovered.windows(2) {
                    rect x=(x(pair[0])) width=(x(pair[1]) - x(pair[0])) height="1000" { title {
                        (utc(pair[1].unix_ms)) ": read " (show(values(pair[1])[0]))
                        ", write " (show(values(pair[1])[1]))
                    } }
                }
            }
        }
        footer { span { (minutes) " min ago" } span { "now" } }
    } }
}

/// Renders the mean latency of reads or writes as one stacked bar, with a segment for the time spent in each stage:
/// rate limiting, client, network, queue, device and flush.
pub(crate) fn stages(title: &str, load: Option<IoLoad>, stages: Option<Stages>) -> Markup {
    let load = load.unwrap_or_default();
    let it = stages.unwrap_or_default();
    let parts = [
        ("limit", it.limit_us),
        ("client", it.client_us),
        ("network", it.network_us),
        ("queue", it.queue_us),
        ("device", it.device_us),
        ("flush", it.flush_us),
    ];
    let sum = |count: usize| parts[..count].iter().map(|(_, us)| *us as f64).sum::<f64>();
    let share = |us: f64| format!("{:.1}%", 100.0 * us / sum(parts.len()).max(1.0));
    html! { @if load.iops > 0 { div.stages {
        p.spread {
            b { (title) } span.dim { "mean " (text::latency(load.mean_us)) " · p99 " (text::latency(load.p99_us)) }
        }
        svg.bar aria-hidden="true" { @for (index, (name, us)) in parts.into_iter().enumerate() {
            rect class=(name) x=(share(sum(index))) width=(share(us as f64)) height="100%" {}
        } }
        ul.legend {
            @for (name, us) in parts { @if us > 0 { li class=(name) { (name) " " b { (text::latency(us)) } } } }
        }
    } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(values: &[u64]) -> Vec<LoadPoint> {
        let load = |it| IoLoad {
            iops: it,
            bytes_per_second: it,
            mean_us: it,
            ..Default::default()
        };
        let point = |(value, minute): (&u64, u64)| LoadPoint {
            unix_ms: minute * 60_000,
            read: Some(load(*value)),
            write: None,
        };
        values.iter().zip(0..).map(point).collect()
    }

    #[test]
    fn a_line_has_its_values_at_their_times() {
        let drawn = chart(&MEASURES[0], &points(&[0, 380, 100])).0;
        assert!(
            drawn.contains(r#"<polyline points="0,1000 500,50 1000,750 ">"#),
            "{drawn}"
        );
        assert!(drawn.contains(">400<") && drawn.contains("2 min ago"), "{drawn}");
    }

    #[test]
    fn no_history_breaks_a_chart_or_makes_it_large() {
        for values in [&[][..], &[0], &[u64::MAX; 360]] {
            for measure in &MEASURES {
                let drawn = chart(measure, &points(values)).0;
                assert!(!drawn.contains("NaN") && drawn.len() < 30_000, "{drawn}");
            }
        }
    }
}
