//! Measures what a quiet guest keeps of its rate on real processes, beside a loud guest or background work, and what
//! the other side keeps of its own.
//!
//! This file has the rows and their bounds. `rounds` measures them, on the clusters of `cluster` and `background`.
//! `guests` and `busy_loops` put load on these, and `progress` follows the background work.

mod background;
mod busy_loops;
mod cluster;
mod guests;
mod progress;
mod rounds;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cairn_proto::units::ByteSize;
use clap::ValueEnum;

use self::background::Job;
use self::cluster::{LoudCluster, Recipe};
use self::rounds::{Comparison, Plan, Round};
use crate::matrix::{Case, LARGE_READS, LARGE_WRITES, SMALL_READS, SMALL_WRITES};
use crate::neighbours::NeighboursOptions;
use crate::store::stats::Spread;
use crate::targets::{Medium, build_cairn};

/// The share of its rate that a reader must keep beside long writes.
const BESIDE_WRITES_MIN: f64 = 0.3;
/// The share of its rate that a reader must keep beside background work.
const BESIDE_JOB_MIN: f64 = 0.5;
/// The share of its rate that the other side must keep in these rows.
const OTHER_SIDE_MIN: f64 = 0.2;
/// The share of the other build's rate that this one must reach beside busy loops.
const BUSY_MIN: f64 = 0.5;
/// The median of fewer rounds is too noisy to fail a run.
const DECISIVE_ROUNDS_MIN: u16 = 3;

/// The options of `neighbours` that need `--export`.
#[derive(clap::Args, Debug)]
pub struct ExportOptions {
    /// Only these rows, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',', requires = "export")]
    pub only: Vec<Row>,
    /// Bytes that a rebuild copies or a pass compresses. A mirror's round copies a quarter of them.
    #[arg(long, default_value = "1G", requires = "export")]
    pub size: ByteSize,
    /// The medium that holds the cluster's files.
    #[arg(long, value_enum, default_value = "disk", requires = "export")]
    pub medium: Medium,
    /// The cluster's `cairn` program; built in the profile of this one when not given.
    #[arg(long, requires = "export")]
    pub cairn: Option<PathBuf>,
    /// The `cairn` program of another build. It adds the rows that compare both builds beside busy loops.
    #[arg(long, value_name = "PROGRAM", requires = "export")]
    pub before: Option<PathBuf>,
}

/// A row of the tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Row {
    /// A quiet reader beside writes of 1 MiB.
    ReaderWrites,
    /// A quiet reader beside reads of 1 MiB.
    ReaderReads,
    /// A quiet writer beside writes of 1 MiB.
    WriterWrites,
    /// A quiet writer beside reads of 1 MiB.
    WriterReads,
    /// A quiet reader beside a rebuild on its own thread of the export.
    Rebuild,
    /// A quiet reader beside a rebuild on another thread of the export.
    RebuildElsewhere,
    /// A quiet reader beside a compression pass.
    Compression,
    /// A quiet reader beside a mirror's round.
    Mirror,
    /// Writes of 1 MiB beside busy loops, in both builds.
    BusyWrites,
    /// Reads of 1 MiB beside busy loops, in both builds.
    BusyReads,
    /// A rebuild beside busy loops, in both builds.
    BusyRebuild,
}

/// The rows with two guests: the quiet one, the loud one, and the bound for the quiet one.
const LOUD_ROWS: [(Row, Case, Case, Option<f64>); 4] = [
    (Row::ReaderWrites, SMALL_READS, LARGE_WRITES, Some(BESIDE_WRITES_MIN)),
    (Row::ReaderReads, SMALL_READS, LARGE_READS, None),
    (Row::WriterWrites, SMALL_WRITES, LARGE_WRITES, None),
    (Row::WriterReads, SMALL_WRITES, LARGE_READS, None),
];
/// The rows with background work, each with the number of the export's threads.
const JOB_ROWS: [(Row, Job, u8); 4] = [
    (Row::Rebuild, Job::Rebuild, 1),
    (Row::RebuildElsewhere, Job::Rebuild, 2),
    (Row::Compression, Job::Compression, 1),
    (Row::Mirror, Job::Mirror, 1),
];
const BUSY_ROWS: [Row; 3] = [Row::BusyWrites, Row::BusyReads, Row::BusyRebuild];

impl Row {
    /// The row's name in tables and in `--only`.
    fn name(self) -> String {
        let value = self.to_possible_value().expect("no row is skipped");
        value.get_name().to_string()
    }
}

/// Prints the tables.
pub(crate) fn run(options: &NeighboursOptions, dir: &Path) -> anyhow::Result<()> {
    let export = &options.cluster;
    ensure!(
        export.before.is_some() || !BUSY_ROWS.iter().any(|row| export.only.contains(row)),
        "the rows beside busy loops compare two builds: name the other one with --before"
    );
    let is_selected = |row: Row| export.only.is_empty() || export.only.contains(&row);
    let cairn = export.cairn.clone().map_or_else(build_cairn, Ok)?;
    let recipe = Recipe {
        cairn: &cairn,
        dir,
        medium: export.medium,
        export_threads: 1,
    };
    let plan = Plan {
        rounds: options.rounds,
        runtime: Duration::from_secs(options.runtime),
        size: export.size,
    };
    let mut report = Report::default();
    let mut done = measure_sharing(recipe, &plan, &is_selected, &mut report);
    if let Some(before) = &export.before {
        let other = Recipe {
            cairn: before,
            ..recipe
        };
        done = done.and_then(|()| compare_builds([recipe, other], &plan, &is_selected, &mut report));
    }
    // The rows before a failure are still worth their minutes.
    report.print();
    done?;
    ensure!(
        report.missed.is_empty() || options.rounds < DECISIVE_ROUNDS_MIN,
        "these rows have missed a bound: {}",
        report.missed.join(", ")
    );
    Ok(())
}

/// Measures the selected rows that have a quiet guest.
fn measure_sharing(
    recipe: Recipe<'_>,
    plan: &Plan,
    is_selected: &dyn Fn(Row) -> bool,
    report: &mut Report,
) -> anyhow::Result<()> {
    let loud_rows = Vec::from_iter(LOUD_ROWS.into_iter().filter(|(row, ..)| is_selected(*row)));
    if !loud_rows.is_empty() {
        let mut cluster = LoudCluster::start(recipe)?;
        for (row, quiet, loud, bound) in loud_rows {
            eprintln!("{}", row.name());
            let measured = rounds::beside_loud_guest(&mut cluster, quiet, loud, plan).with_context(|| row.name())?;
            report.add_sharing(row, &measured, bound);
        }
    }
    for (row, job, export_threads) in JOB_ROWS.into_iter().filter(|(row, ..)| is_selected(*row)) {
        eprintln!("{}", row.name());
        let recipe = Recipe {
            export_threads,
            ..recipe
        };
        let measured = rounds::beside_job(recipe, job, plan).with_context(|| row.name())?;
        report.add_sharing(row, &measured, Some(BESIDE_JOB_MIN));
    }
    Ok(())
}

/// Measures the selected rows that have busy loops. `recipes` has this build first.
fn compare_builds(
    recipes: [Recipe<'_>; 2],
    plan: &Plan,
    is_selected: &dyn Fn(Row) -> bool,
    report: &mut Report,
) -> anyhow::Result<()> {
    let rows = [(Row::BusyWrites, LARGE_WRITES), (Row::BusyReads, LARGE_READS)];
    let rows = Vec::from_iter(rows.into_iter().filter(|(row, _)| is_selected(*row)));
    if !rows.is_empty() {
        let mut clusters = [LoudCluster::start(recipes[0])?, LoudCluster::start(recipes[1])?];
        for (row, case) in rows {
            eprintln!("{}", row.name());
            let measured = rounds::busy_guest(&mut clusters, case, plan).with_context(|| row.name())?;
            report.add_comparison(row, &measured);
        }
    }
    let row = Row::BusyRebuild;
    if is_selected(row) {
        eprintln!("{}", row.name());
        let measured = rounds::busy_rebuild(recipes, plan).with_context(|| row.name())?;
        report.add_comparison(row, &measured);
    }
    Ok(())
}

/// The lines of both tables, and the names of the rows that have missed a bound.
#[derive(Default)]
struct Report {
    sharing: Vec<String>,
    comparisons: Vec<String>,
    missed: Vec<String>,
}

impl Report {
    /// Adds a row with a quiet guest. If that has a `bound`, the other side has one too.
    fn add_sharing(&mut self, row: Row, measured: &[Round], bound: Option<f64>) {
        let spread = |value: fn(&Round) -> f64| Spread::of(measured.iter().map(value));
        let quiet_kept = self.judge(row, spread(|it| it.quiet.iops / it.quiet_alone.iops), bound);
        let other_bound = bound.and(Some(OTHER_SIDE_MIN));
        let other_kept = self.judge(row, spread(|it| it.other_mib / it.other_alone_mib), other_bound);
        self.sharing.push(format!(
            "| {} | {:.0}; {:.0} | {:.0} | {quiet_kept} | {:.0}; {:.0} | {other_kept} |",
            row.name(),
            spread(|it| it.quiet_alone.iops).median,
            spread(|it| it.quiet.iops).median,
            spread(|it| it.quiet.p99_us).median,
            spread(|it| it.other_alone_mib).median,
            spread(|it| it.other_mib).median,
        ));
    }

    fn add_comparison(&mut self, row: Row, measured: &[Comparison]) {
        let spread = |value: fn(&Comparison) -> f64| Spread::of(measured.iter().map(value));
        let ratio = self.judge(row, spread(|it| it[0] / it[1]), Some(BUSY_MIN));
        let (own, other) = (spread(|it| it[0]).median, spread(|it| it[1]).median);
        let line = format!("| {} | {own:.0} | {other:.0} | {ratio} |", row.name());
        self.comparisons.push(line);
    }

    /// Returns the cells of a ratio and of its bound, and records a miss.
    fn judge(&mut self, row: Row, ratio: Spread, bound: Option<f64>) -> String {
        match bound {
            None => format!("{ratio} | none"),
            Some(bound) if ratio.median >= bound => format!("{ratio} | {bound}: met"),
            Some(bound) => {
                self.missed.push(row.name());
                self.missed.dedup();
                format!("{ratio} | {bound}: MISSED")
            }
        }
    }

    fn print(&self) {
        if !self.sharing.is_empty() {
            println!(
                "| row | quiet guest, I/O a second: alone; together | p99, µs | keeps | bound \
                 | other side, MiB/s: alone; together | keeps | bound |"
            );
            println!("|---|---:|---:|---:|---|---:|---:|---|\n{}\n", self.sharing.join("\n"));
        }
        if !self.comparisons.is_empty() {
            println!("| row | this build, MiB/s | the other build | ratio | bound |");
            println!("|---|---:|---:|---:|---|\n{}\n", self.comparisons.join("\n"));
        }
        println!(
            "Figures are medians. Ratios are computed for each round, and have the lowest and highest in brackets."
        );
    }
}
