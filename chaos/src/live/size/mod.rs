//! Tests of real processes at production scale, on a small machine.
//!
//! Reading order: [`hollow`] (sparse devices with the index of terabytes of data), [`rig`] (a cluster on such devices),
//! [`guest`] (a self-checking workload), [`figures`] (the measurements). Then the scenarios: [`faults`] on hollow
//! devices, and those of [`dev`].

pub mod dev;
mod events;
pub mod faults;
pub mod figures;
pub mod guest;
pub mod hollow;
pub mod rig;

use std::path::PathBuf;
use std::time::Duration;

use cairn_proto::units::ByteSize;

/// Options of a production-scale scenario. A field that is `None` takes the scenario's default.
#[derive(Clone, Debug)]
pub struct SizeOptions {
    /// The `cairn` program.
    pub program: PathBuf,
    /// An existing directory for all files of the run.
    pub dir: PathBuf,
    /// Seed for the choice of blocks.
    pub seed: u64,
    /// The size of each volume, in whole chunks.
    pub size: Option<ByteSize>,
    /// The setting `memory` of nodes with hollow devices.
    pub memory: ByteSize,
    /// Downtime of a node in [`faults`], and duration of the load in [`dev`].
    pub span: Option<Duration>,
    /// Names of the [`faults`] to run; all if empty.
    pub only: Vec<String>,
    /// Number of guests in [`dev::many_guests`].
    pub guests: u32,
    /// Number of busy loops in [`dev::busy`].
    pub busy_loops: u32,
}
