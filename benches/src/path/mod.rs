//! Measures all computation for an I/O in one process: the client core, the hosts and stores of three nodes, and the
//! encoding and decoding of every frame between them, on no-op devices. The kernel's work and the drivers' event loops
//! are excluded.
//!
//! Reading order: [`cluster`] connects the parts, and [`count`] runs them under valgrind.

pub mod cluster;
pub mod count;

use serde_json::{Value, json};

use self::cluster::Cluster;
use crate::store::work::{self, Load, Stop};

/// Workload options for the in-process I/O path benchmark.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct PathOptions {
    /// Write, or write all of the span once and then read.
    pub write: bool,
    /// Operations in flight.
    pub depth: usize,
    /// Blocks of one operation.
    pub blocks: u32,
    /// Number of operations, at random offsets.
    pub count: u64,
    /// Number of blocks that the operations are spread over.
    pub span: u64,
}

/// Runs the workload, and returns its results as JSON.
///
/// # Errors
/// An operation failed.
pub fn run(options: &PathOptions) -> anyhow::Result<Value> {
    let mut cluster = Cluster::start(options.span)?;
    let load = Load {
        write: options.write,
        random: true,
        blocks: options.blocks,
        depth: options.depth,
        span: options.span,
        stop: Stop::Operations(options.count),
    };
    // First write every block that the workload reads or overwrites.
    let fill = Load {
        write: true,
        random: false,
        blocks: 64,
        depth: 8,
        stop: Stop::Once,
        ..load
    };
    work::run(&mut cluster, &fill, 0)?;
    let frames = cluster.frames();
    let figures = work::run(&mut cluster, &load, 1)?;
    let ops = figures.ops.max(1) as f64;
    Ok(json!({
        "ops": figures.ops,
        "cpu_us_per_op": figures.cpu_us_per_op,
        "frames_per_op": (cluster.frames() - frames) as f64 / ops,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_takes_three_round_trips_and_read_takes_one() {
        for (write, frames) in [(true, 6.0), (false, 2.0)] {
            let options = PathOptions {
                write,
                depth: 4,
                blocks: 1,
                count: 500,
                span: 1024,
            };
            let found = run(&options).expect("it runs");
            assert_eq!(found["ops"], 500);
            // The only other frames are occasional pings.
            let found = found["frames_per_op"].as_f64().expect("a number");
            assert!((frames..frames + 0.5).contains(&found), "{found} frames");
        }
    }
}
