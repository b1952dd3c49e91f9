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
    /// Where everything is kept. It exists.
    pub dir: PathBuf,
    /// Chooses the blocks.
    pub seed: u64,
    /// The size of each volume, in whole chunks.
    pub size: Option<ByteSize>,
    /// The setting `memory` of nodes with hollow devices.
    pub memory: ByteSize,
    /// How long a node is away in [`faults`], and how long guests write in [`dev`].
    pub span: Option<Duration>,
    /// Which of the [`faults`]; all if it is empty.
    pub only: Vec<String>,
    /// Guests of [`dev::many_guests`].
    pub guests: u32,
    /// Busy loops of [`dev::busy`].
    pub busy_loops: u32,
}
