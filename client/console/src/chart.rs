//! Renders I/O load charts as SVG. The lines are stretched to fit their container, and the labels are not. The cursor
//! needs no script: each point has a column, which the style sheet reveals under the pointer.

use cairn_api::admin::{IoLoad, LoadHistory, LoadPoint, Stages};
use cairn_proto::units::utc;
use maud::{Html, html};

use crate::cache::QueryResult;
use crate::limits::CHART_POINTS_MAX;
use crate::params::Params;
use crate::{text, widgets};

/// Width and height of a chart's SVG coordinate system.
const SIDE: f64 = 1000.0;
const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 86_400_000;
/// Possible time axes of the last hour, as (length, distance between labels) in minutes. A chart uses the shortest one
/// that covers its data.
const HOUR_AXES: [(u64, u64); 5] = [(4, 1), (10, 2), (20, 5), (40, 10), (60, 15)];
/// The names of the days, beginning with that of 1 January 1970.
const WEEKDAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];

/// The period that the charts of a page show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Period {
    Hour,
    Day,
    Week,
}

impl Period {
    pub(crate) fn chosen(params: &Params) -> Period {
        match params.get("period") {
            "day" => Period::Day,
            "week" => Period::Week,
            _ => Period::Hour,
        }
    }

    pub(crate) fn span_ms(self) -> u64 {
        match self {
            Period::Hour => 60 * MINUTE_MS,
            Period::Day => DAY_MS,
            Period::Week => 7 * DAY_MS,
        }
    }
}

/// A history, laid out in columns of equal width along a time axis.
struct Timeline {
    period: Period,
    /// The newest points, oldest first. They fill the last columns.
    points: Vec<LoadPoint>,
    columns: u64,
    step_ms: u64,
    /// Distance between the labels of the time axis.
    tick_ms: u64,
}

impl Timeline {
    fn new(period: Period, history: &LoadHistory) -> Timeline {
        let step_ms = u64::from(history.step_ms).max(1);
        let covered_ms = step_ms * history.points.len() as u64;
        let (minutes, tick_minutes) = match period {
            Period::Hour => {
                let axis = HOUR_AXES.into_iter().find(|it| it.0 * MINUTE_MS >= covered_ms);
                axis.unwrap_or(HOUR_AXES[HOUR_AXES.len() - 1])
            }
            Period::Day => (1440, 360),
            Period::Week => (7 * 1440, 1440),
        };
        let steps = (minutes * MINUTE_MS / step_ms).max(1);
        let merged = steps.div_ceil(CHART_POINTS_MAX);
        let columns = steps / merged;
        let newest = history.points.rchunks(merged as usize).take(columns as usize);
        Timeline {
            period,
            points: newest.rev().map(mean).collect(),
            columns,
            step_ms: step_ms * merged,
            tick_ms: tick_minutes * MINUTE_MS,
        }
    }

    fn empty_columns(&self) -> u64 {
        self.columns - self.points.len() as u64
    }

    /// Returns the x coordinate of the middle of the column of the point `index`.
    fn x(&self, index: usize) -> f64 {
        (SIDE * (self.empty_columns() as f64 + index as f64 + 0.5) / self.columns as f64).round()
    }

    /// Returns the labels of the time axis, each with its position in percent.
    fn ticks(&self) -> Vec<(f64, String)> {
        let Some(last) = self.points.last() else {
            return Vec::new();
        };
        let span_ms = self.columns * self.step_ms;
        let end_ms = last.unix_ms.saturating_add(self.step_ms);
        let ticks = (end_ms.saturating_sub(span_ms).div_ceil(self.tick_ms)..=end_ms / self.tick_ms).map(|tick| {
            let unix_ms = tick * self.tick_ms;
            let label = match self.period {
                Period::Week => weekday(unix_ms).to_string(),
                _ => utc(unix_ms)[11..16].to_string(),
            };
            (100.0 - 100.0 * (end_ms - unix_ms) as f64 / span_ms as f64, label)
        });
        ticks.collect()
    }

    fn time_of(&self, point: &LoadPoint) -> String {
        let time = utc(point.unix_ms);
        match self.period {
            Period::Hour => time[11..19].to_string(),
            _ => format!("{} {}", weekday(point.unix_ms), &time[11..16]),
        }
    }
}

fn weekday(unix_ms: u64) -> &'static str {
    WEEKDAYS[(unix_ms / DAY_MS % 7) as usize]
}

/// Averages consecutive points, of which there must be at least one.
fn mean(points: &[LoadPoint]) -> LoadPoint {
    let mean_of = |load: fn(&LoadPoint) -> Option<IoLoad>| {
        let sum = points
            .iter()
            .fold(IoLoad::default(), |sum, it| text::combined_load(Some(sum), load(it)));
        Some(IoLoad {
            iops: sum.iops.div_ceil(points.len() as u64),
            bytes_per_second: sum.bytes_per_second / points.len() as u64,
            ..sum
        })
    };
    LoadPoint {
        unix_ms: points[0].unix_ms,
        read: mean_of(|it| it.read),
        write: mean_of(|it| it.write),
    }
}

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

/// Renders the IOPS, bandwidth and latency charts of `history`, with the links that choose their period.
pub(crate) fn charts(params: &Params, history: &QueryResult<LoadHistory>) -> Html {
    html! { @if let Ok(history) = history {
        @let timeline = Timeline::new(Period::chosen(params), history);
        div.charts {
            div.spread.wide {
                h2 { "Load " span.note { "times in UTC" } }
                (widgets::switch(params, "Last", "period", &["Hour", "Day", "Week"]))
            }
            @for measure in &MEASURES { (chart(measure, &timeline)) }
        }
    } }
}

fn chart(measure: &Measure, timeline: &Timeline) -> Html {
    let points = &timeline.points;
    let last = points.last().copied().unwrap_or_default();
    let values = |point: &LoadPoint| [point.read, point.write].map(|it| (measure.value)(it.unwrap_or_default()));
    let top = (measure.top)(points.iter().flat_map(values).max().unwrap_or(0));
    let y = |value: u64| (SIDE - SIDE * value as f64 / top as f64).round();
    let line = |kind: usize| {
        let numbered = points.iter().enumerate();
        String::from_iter(numbered.map(|(index, it)| format!("{},{} ", timeline.x(index), y(values(it)[kind]))))
    };
    // Show a dash instead of 0: even a busy volume may have no history.
    let show = |value| {
        if points.is_empty() {
            text::DASH.to_string()
        } else {
            (measure.text)(value)
        }
    };
    let now = values(&last);
    let total = (measure.value)(text::combined_load(last.read, last.write));
    let ticks = timeline.ticks();
    let grid = String::from_iter(ticks.iter().map(|it| format!("M{:.0} 0V1000", it.0 * 10.0)));
    let area = |kind| {
        format!(
            "{},1000 {}{},1000",
            timeline.x(0),
            line(kind),
            timeline.x(points.len() - 1)
        )
    };
    html! { section.card.chart {
        header {
            div { h2 { (measure.title) } p.figure { (show(total)) } }
            ul.legend { li.read { "read " b { (show(now[0])) } } li.write { "write " b { (show(now[1])) } } }
        }
        @if points.is_empty() { p.empty { "No I/O recorded yet." } } @else { div.plot {
            div.scale { @for value in [top, top / 2] { span { (show(value).replace(".0 ", " ")) } } span { "0" } }
            div.area {
                svg viewBox="0 0 1000 1000" preserveAspectRatio="none" role="img"
                    aria-label={ (measure.title) " over time" } {
                    path.rule d={ "M0 0H1000M0 500H1000" (grid) } {}
                    path.axis d="M0 0V1000H1000" {}
                    @for (kind, name) in ["read", "write"].into_iter().enumerate() { g class=(name) {
                        polygon points=(area(kind)) {}
                        polyline points=(line(kind)) {}
                        @if points.len() == 1 { path.dot d=(format!("M{}h0", line(kind))) {} }
                    } }
                }
                div.cursor aria-hidden="true" {
                    @for _ in 0..timeline.empty_columns() { div {} }
                    @for (index, it) in points.iter().enumerate() { div {
                        p data-early[timeline.x(index) < SIDE / 2.0] {
                            b { (timeline.time_of(it)) } @for value in values(it) { i { (show(value)) } }
                        }
                    } }
                }
            }
            svg.ticks { @for (percent, label) in &ticks { text x=(format!("{percent:.1}%")) y="14" { (label) } } }
        } }
    } }
}

/// Renders the mean latency of reads or writes as one stacked bar, with a segment for the time spent in each stage:
/// rate limiting, client, network, queue, device and flush.
pub(crate) fn stages(title: &str, load: Option<IoLoad>, stages: Option<Stages>) -> Html {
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

    fn timeline(period: Period, step_ms: u32, values: &[u64]) -> Timeline {
        let load = |it| IoLoad {
            iops: it,
            bytes_per_second: it,
            mean_us: it,
            ..Default::default()
        };
        let point = |(value, step): (&u64, u64)| LoadPoint {
            unix_ms: 7 * DAY_MS + step * u64::from(step_ms),
            read: Some(load(*value)),
            write: None,
        };
        let points = values.iter().zip(0..).map(point).collect();
        Timeline::new(period, &LoadHistory { step_ms, points })
    }

    #[test]
    fn chart_plots_values_with_both_axes_and_tooltip() {
        let drawn = chart(&MEASURES[0], &timeline(Period::Hour, 60_000, &[0, 380, 100])).into_string();
        for part in [
            r#"<polyline points="375,1000 625,50 875,750 ">"#,
            "<span>400</span><span>200</span><span>0</span>",
            r#"<text x="50.0%" y="14">00:01</text>"#,
            "<div></div><div><p data-early><b>00:00:00</b><i>0</i><i>0</i></p></div><div><p><b>00:01:00</b><i>380</i>",
        ] {
            assert!(drawn.contains(part), "{part} in {drawn}");
        }
    }

    #[test]
    fn week_chart_axis_is_labelled_with_weekdays() {
        let ticks = timeline(Period::Week, 3_600_000, &[1; 180]).ticks();
        let labels = Vec::from_iter(ticks.iter().map(|it| it.1.as_str()));
        assert_eq!(labels, ["Fri", "Sat", "Sun", "Mon", "Tue", "Wed", "Thu"]);
    }

    #[test]
    fn chart_stays_valid_and_small_for_any_history() {
        for values in [&[][..], &[0], &[u64::MAX; 360]] {
            for (period, step_ms) in [(Period::Hour, 0), (Period::Hour, 10_000), (Period::Week, 10_000)] {
                for measure in &MEASURES {
                    let drawn = chart(measure, &timeline(period, step_ms, values)).into_string();
                    assert!(!drawn.contains("NaN") && drawn.len() < 30_000, "{drawn}");
                }
            }
        }
    }
}
