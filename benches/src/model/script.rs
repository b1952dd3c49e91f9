//! A command of the model: the setup of a cluster, and the steps that run on it.

use anyhow::{Context as _, ensure};
use clap::Parser;

use super::MIB;
use super::cluster::Cluster;
use super::device::DeviceKind;
use super::figures::Figures;
use super::step::Step;

/// Size in bytes of volumes 1 and 2, and of the volume that is copied: one chunk.
pub(super) const SMALL_VOLUME_BYTES: u64 = 64 * MIB;

/// The hardware and the volumes of a modelled cluster, and the duration of its measurements.
#[derive(clap::Args, Clone, Debug)]
pub struct Setup {
    /// The model of the devices.
    #[arg(long, value_enum, default_value = "nvme", requires = "steps")]
    pub device: DeviceKind,
    /// Number of nodes. Each has one device, with a replica of every volume.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3), requires = "steps")]
    pub nodes: u8,
    /// Size of a device in GiB.
    #[arg(long, default_value_t = 2.0, requires = "steps")]
    pub gib: f64,
    /// Size of volume 0, as a part of a device.
    #[arg(long, default_value_t = 0.25, requires = "steps")]
    pub full: f64,
    /// Round trip of the network in microseconds.
    #[arg(long, default_value_t = 100, requires = "steps")]
    pub rtt: u32,
    /// Rate of each host's interface in Gb/s.
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..), requires = "steps")]
    pub gbit: u32,
    /// Milliseconds that streams run before they are measured.
    #[arg(long, default_value_t = 1200, requires = "steps")]
    pub warm: u32,
    /// Milliseconds for which streams are measured.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..), requires = "steps")]
    pub time: u32,
    /// Guaranteed IOPS of volume 0.
    #[arg(long, default_value_t = 0, requires = "steps")]
    pub floor: u32,
    /// Rate of compaction in MiB/s.
    #[arg(long, default_value_t = 8, requires = "steps")]
    pub compaction: u32,
    /// Number of hosts with clients. With 1, both clients are threads of one export.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=2), requires = "steps")]
    pub hosts: u8,
    /// Put node 0 on the host of client 0.
    #[arg(long, requires = "steps")]
    pub local: bool,
    /// Let threads take time for frames and requests, as they do with TLS.
    #[arg(long, requires = "steps")]
    pub cpu: bool,
    /// Let the stores buffer the index entries of small writes, which they otherwise do only beyond 4 GiB of data.
    #[arg(long, requires = "steps")]
    pub buffered: bool,
}

impl Setup {
    pub(super) fn device_bytes(&self) -> u64 {
        (self.gib * 1024.0) as u64 * MIB
    }

    pub(super) fn volume_bytes(&self, volume: usize) -> u64 {
        match volume {
            0 => (self.gib * 1024.0 * self.full) as u64 * MIB,
            _ => SMALL_VOLUME_BYTES,
        }
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            (0.0625..=1024.0).contains(&self.gib),
            "--gib must be between 0.0625 and 1024"
        );
        ensure!(
            self.full < 1.0 && self.volume_bytes(0) > 0,
            "--full must be below 1, and leave volume 0 at least 1 MiB"
        );
        Ok(())
    }
}

/// A setup with its steps.
#[derive(Parser, Debug)]
#[command(about = None, long_about = None)]
pub struct Script {
    /// The cluster on which the steps run.
    #[command(flatten, next_help_heading = "Steps")]
    pub setup: Setup,
    /// Steps to run instead of the scenarios. Example: fill rr:4k:1 rr:4k:1,copy:256k:8
    ///
    /// A load is one or more streams, joined by commas. A stream is `KIND:BYTES:DEPTH`, and any number of `:KEY=VALUE`.
    /// The kinds are `rr` and `rw` (random reads and writes), `sr` and `sw` (sequential ones), `trim`, and the `copy`
    /// and `fetch` (writes and reads) of a rebuild. The keys are `vol` (0 and 2 belong to client 0, 1 to client 1), `x`
    /// (end after this many times the volume's size, without warming up), `rate` (IOPS), `shift` (bytes added to each
    /// offset), `hot` (9 of 10 requests go to this part of the volume), `once=1` (random order without repeats), and
    /// `stall` (the device of node 0 stops for this many milliseconds at the start).
    ///
    /// The other steps are `fill` (write all volumes in order, and rest), `rest:MILLISECONDS`, `snapshot`, `unsnapshot`
    /// (delete the oldest one) and `delete` of volume 0, and `=DEVICE` (take the times of another model, except for the
    /// flush).
    ///
    /// These steps, and loads that begin with `+`, last: later steps see their effects. After any other load a new
    /// cluster repeats the lasting steps.
    pub steps: Vec<Step>,
}

impl Script {
    /// Parses options and steps that are separated by white space.
    ///
    /// # Errors
    /// An option or a step is invalid.
    pub fn from_command(command: &str) -> anyhow::Result<Script> {
        Ok(Script::try_parse_from(
            std::iter::once("model").chain(command.split_whitespace()),
        )?)
    }

    /// Runs the steps in order, and passes the figures of each to `report`.
    ///
    /// # Errors
    /// The setup is invalid, or a step fails.
    pub fn run(&self, mut report: impl FnMut(&Step, Figures)) -> anyhow::Result<()> {
        self.setup.check()?;
        let mut kept = None;
        for (index, step) in self.steps.iter().enumerate() {
            let mut cluster = match kept.take() {
                Some(cluster) => cluster,
                None => self.replay(&self.steps[..index])?,
            };
            let figures = cluster.run(step).with_context(|| format!("step `{}`", step.text))?;
            report(step, figures);
            if step.is_lasting {
                kept = Some(cluster);
            }
        }
        Ok(())
    }

    fn replay(&self, steps: &[Step]) -> anyhow::Result<Cluster> {
        let mut cluster = Cluster::start(self.setup.clone())?;
        for step in steps.iter().filter(|step| step.is_lasting) {
            cluster.run(step)?;
        }
        Ok(cluster)
    }
}
