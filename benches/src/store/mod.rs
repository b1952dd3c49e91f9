//! Compares the store of one device with the raw device. Both use the same io_uring code and the same kind of file, and
//! are measured alternately.

pub mod cases;
pub mod content;
pub mod disk;
pub mod driven;
pub mod index;
pub mod raw;
pub mod report;
pub mod spin;
pub mod stats;
pub mod work;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use cairn_proto::units::ByteSize;
use cases::Setup;
use report::{Fact, Outcome};
use spin::SpinOptions;

/// The smallest device on which the cases mean something.
const SIZE_MIN: u64 = 64 << 20;

/// Options for the store benchmark.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// How often every case runs.
    pub rounds: u32,
    /// Seconds per case.
    pub runtime_s: u32,
    /// Bytes of each device.
    pub size: ByteSize,
    /// Directory of the files; `target/bench` by default.
    pub dir: Option<PathBuf>,
    /// Only cases whose name contains one of these; all when empty.
    pub only: Vec<String>,
    /// File for the results of all rounds.
    pub json: Option<PathBuf>,
}

/// Runs the cases, and prints the table.
///
/// # Errors
/// The benchmark cannot run, or an I/O fails. No figure is taken from such a run.
pub fn run(options: &StoreOptions) -> anyhow::Result<()> {
    if options.size.0 < SIZE_MIN || !options.size.0.is_multiple_of(2 << 20) {
        bail!("--size: at least {}, in steps of 2M", ByteSize(SIZE_MIN));
    }
    let setup = Setup {
        dir: bench_dir(options.dir.as_deref())?,
        size: options.size,
        runtime: Duration::from_secs(options.runtime_s.into()),
        only: options.only.clone(),
    };
    let mut outcome = Outcome::default();
    for round in 1..=options.rounds {
        cases::round(&setup, round, &mut outcome)?;
    }
    if options.only.is_empty() || options.only.iter().any(|part| "memory".contains(part.as_str())) {
        memory(options.size, &mut outcome)?;
    }
    print!("{}", outcome.table());
    if let Some(path) = &options.json {
        let text = format!("{:#}\n", outcome.json());
        fs::write(path, text).map_err(|error| anyhow!("{}: {error}", path.display()))?;
    }
    Ok(())
}

/// Returns the directory for the files, and creates it if necessary.
///
/// # Errors
/// The directory cannot be created.
pub fn bench_dir(dir: Option<&Path>) -> anyhow::Result<PathBuf> {
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench");
    let dir = dir.map_or(default, Path::to_path_buf);
    fs::create_dir_all(&dir)
        .and_then(|()| dir.canonicalize())
        .map_err(|error| anyhow!("the directory for the files can't be made: {error}"))
}

/// Bytes of memory per block of data, written sequentially and at random, when all of the index is in memory.
fn memory(size: ByteSize, outcome: &mut Outcome) -> anyhow::Result<()> {
    // Make the index large compared with the process's other memory.
    let span = (size.0 / 4096).clamp(1 << 16, 1 << 20);
    for (name, random) in [
        ("memory-bytes-per-block-sequential", false),
        ("memory-bytes-per-block-random", true),
    ] {
        let figures = spin::run_apart(&SpinOptions {
            write: true,
            random,
            depth: 64,
            blocks: 1,
            count: 0,
            span,
            device_blocks: span * 2,
        })?;
        let part = |key: &str| figures[key].as_f64().unwrap_or(f64::NAN);
        let fact = |name, value| Fact { name, round: 1, value };
        outcome
            .facts
            .push(fact(name, part("memory_grown") / part("data_blocks")));
    }
    Ok(())
}
