//! Command-line entry point of the benchmarks.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use cairn_allocator as _;
use cairn_benches::backups::{self, BackupsOptions};
use cairn_benches::ceilings::{self, CeilingsOptions};
use cairn_benches::compression::{self, CompressionOptions};
use cairn_benches::counts::{self, CountsOptions};
use cairn_benches::degraded::{self, DegradedOptions};
use cairn_benches::limits::{self, LimitsOptions};
use cairn_benches::link::{self, LinkOptions};
use cairn_benches::matrix::{self, MatrixOptions};
use cairn_benches::meta::{self, MetaOptions};
use cairn_benches::migrate::{self, MigrateOptions};
use cairn_benches::mirror::{self, MirrorOptions};
use cairn_benches::model::{self, ModelOptions};
use cairn_benches::neighbours::{self, NeighboursOptions};
use cairn_benches::nvme::{self, NvmeOptions};
use cairn_benches::rebuild::{self, RebuildOptions};
use cairn_benches::scale::{self, ScaleOptions};
use cairn_benches::size::{self, SizeOptions};
use cairn_benches::snapshots::{self, SnapshotsOptions};
use cairn_benches::stall::{self, StallOptions};
use cairn_benches::store::spin::{self, SpinOptions};
use cairn_benches::store::{self, StoreOptions};
use cairn_benches::targets::{Condition, Kind, Medium};
use cairn_benches::threads::{self, ThreadsOptions};
use cairn_proto::units::ByteSize;
use clap::{Parser, Subcommand};

/// Devices in each node by default. Real hosts have more than one.
const DEVICES: u8 = 2;

/// Measures Cairn beside its peers.
#[derive(Parser)]
#[command(name = "cairn-benches")]
struct Arguments {
    #[command(subcommand)]
    command: Benches,
}

#[derive(Subcommand)]
enum Benches {
    /// The fio matrix on every target in turn. Example: cairn-benches fio --rounds 5
    Fio(FioArguments),
    /// A volume through the library beside the same through NBD. Example: cairn-benches volume --rounds 5
    Volume(VolumeArguments),
    /// Count copies, allocations and system calls per request; needs root. Example: cairn-benches counts
    Counts(CountsOptions),
    /// What an idle cluster costs, and an I/O as work grows. Example: cairn-benches scale
    Scale(ScaleArguments),
    /// What metadata servers compute in a large cluster. Example: cairn-benches meta
    Meta(MetaOptions),
    /// How guests and copies share a device. Example: cairn-benches neighbours
    Neighbours(NeighboursOptions),
    /// Sharing and ageing on modelled devices, in virtual time. Example: cairn-benches model
    Model(ModelOptions),
    /// How exact the limits of a volume are. Example: cairn-benches limits
    Limits(LimitsOptions),
    /// The bytes that reads, writes and rebuilds put on a link of 1 Gb/s. Example: cairn-benches link
    Link(LinkOptions),
    /// A full volume of 1 TiB on hollow devices; needs root. Example: cairn-benches size
    Size(SizeOptions),
    /// What snapshots and clones cost. Example: cairn-benches snapshots
    Snapshots(SnapshotsOptions),
    /// What a backup to MinIO costs. Example: cairn-benches backups
    Backups(BackupsOptions),
    /// The cost of a mirror in a second cluster. Example: cairn-benches mirror
    Mirror(MirrorOptions),
    /// Snapshots, backups, restores and a mirror of idle volumes, with a node down. Example: cairn-benches degraded
    Degraded(DegradedOptions),
    /// The cost of compression for guests. Example: cairn-benches compression
    Compression(CompressionOptions),
    /// Two volumes on two threads of an export, beside one. Example: cairn-benches threads
    Threads(ThreadsOptions),
    /// The highest rate of one volume and one device, with and without network threads. Example: cairn-benches ceilings
    Ceilings(CeilingsOptions),
    /// NVMe/TCP beside NBD, and its fail-over. Example: cairn-benches nvme
    Nvme(NvmeOptions),
    /// What a guest feels of its live migration. Example: cairn-benches migrate
    Migrate(MigrateOptions),
    /// The longest I/O when something fails. Example: cairn-benches stall
    Stall(StallArguments),
    /// What guests feel of a rebuild. Example: cairn-benches rebuild --size 2G
    Rebuild(RebuildArguments),
    /// The store of one device beside the device itself. Example: cairn-benches store
    /// --rounds 5
    Store(StoreArguments),
    /// What the index of a dense TiB costs, in counts. Example: cairn-benches index
    Index(store::index::IndexOptions),
    /// The store on a device that does nothing: what it costs itself. Prints JSON.
    Spin(SpinArguments),
}

/// Where a cluster runs that is measured, and of what.
#[derive(clap::Args)]
struct ClusterArguments {
    /// Where the files lie, those of all that it is compared with too; the device under it is what is measured.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    cairn: Option<PathBuf>,
}

#[derive(clap::Args)]
struct ScaleArguments {
    /// How often every case runs on every cluster; the spread is over the rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Seconds per case.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=3600))]
    runtime: u32,
    /// Bytes of the small volume; the large one has a hundred times as many, of which three replicas are written twice:
    /// that takes room for six hundred times as many.
    #[arg(long, default_value = "16M")]
    size: ByteSize,
    /// Volumes of the cluster with many.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(2..=10_000))]
    volumes: u32,
    /// Only look at an idle cluster.
    #[arg(long)]
    idle: bool,
    #[command(flatten)]
    cluster: ClusterArguments,
}

#[derive(clap::Args)]
struct StallArguments {
    /// Seconds of each run; a fault comes after 3.
    #[arg(long, default_value_t = 18, value_parser = clap::value_parser!(u32).range(5..=3600))]
    runtime: u32,
    /// Only faults whose name contains one of these, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Then Ceph under the same load, with one of its OSDs frozen and killed; takes Debian's packages of Ceph, and
    /// root.
    #[arg(long)]
    ceph: bool,
    #[command(flatten)]
    cluster: ClusterArguments,
}

#[derive(clap::Args)]
struct RebuildArguments {
    /// Add three nodes to three, instead of losing one of four.
    #[arg(long, conflicts_with = "idle")]
    balance: bool,
    /// Bytes of the volume.
    #[arg(long, default_value = "2G")]
    size: ByteSize,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=60))]
    runtime: u32,
    /// Without guests while the copies are made anew: how fast it can be.
    #[arg(long)]
    idle: bool,
    #[command(flatten)]
    cluster: ClusterArguments,
}

#[derive(clap::Args)]
struct StoreArguments {
    /// How often every case runs; the spread is over the rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Seconds per case.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3600))]
    runtime: u32,
    /// Bytes of each device (a file, as `512M` or `2G`); two are written in full in each round.
    #[arg(long, default_value = "1G")]
    size: ByteSize,
    /// Where the files lie; the device under it is what is measured.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Only cases whose name contains one of these, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Also write all figures of all rounds to this file.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(clap::Args)]
struct SpinArguments {
    /// Write.
    #[arg(long, required_unless_present = "read")]
    write: bool,
    /// Write all of the span once, then read.
    #[arg(long, conflicts_with = "write")]
    read: bool,
    /// In random order.
    #[arg(long)]
    random: bool,
    /// Operations in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    depth: u16,
    /// Blocks of 4096 bytes of one operation.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    blocks: u32,
    /// How many operations; zero to touch all of the span once.
    #[arg(long, default_value_t = 0)]
    count: u64,
    /// Blocks that they are spread over.
    #[arg(long, default_value_t = 1 << 16, value_parser = clap::value_parser!(u64).range(256..))]
    span: u64,
    /// Blocks of the device; twice the span when not given.
    #[arg(long)]
    device_blocks: Option<u64>,
}

#[derive(clap::Args)]
struct FioArguments {
    /// How often all targets are brought up anew, each time for all rounds.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10))]
    clusters: u32,
    /// How often every case runs on every target; the spread is over the rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Seconds per case.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=3600))]
    runtime: u32,
    /// What to measure, separated by commas; the first is compared with the others.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "cairn-vhost,cairn,raw,raw-dsync3,qemu-nbd"
    )]
    targets: Vec<Kind>,
    /// What the files of all targets lie on.
    #[arg(long, value_enum, default_value = "disk")]
    medium: Medium,
    /// Devices in each of Cairn's nodes. An OSD of Ceph or Vitastor always has one.
    #[arg(long, default_value_t = DEVICES, value_parser = clap::value_parser!(u8).range(1..=8))]
    #[arg(conflicts_with = "aged")]
    devices: u8,
    /// Measure what TLS to the devices costs, and the time of attaching: short for `--targets cairn,cairn-unix`.
    #[arg(long, conflicts_with = "targets")]
    tls: bool,
    /// Measure devices that are 86 % full, after as many small random writes as the volume has blocks. Each round
    /// repeats these writes. With the target cairn-vhost, a fresh cluster is measured beside it.
    #[arg(long)]
    aged: bool,
    /// Seconds without I/O after those writes.
    #[arg(long, default_value_t = 20, requires = "aged", value_parser = clap::value_parser!(u64).range(..=3600))]
    rest: u64,
    /// Measure each target before it loses a replica, and while it rebuilds that. Each round uses new clusters.
    #[arg(long, conflicts_with_all = ["aged", "json"], requires = "targets")]
    rebuild: bool,
    /// Only cases whose name contains one of these, separated by commas.
    #[arg(long, value_delimiter = ',')]
    cases: Vec<String>,
    /// Bytes that the I/O is spread over, as fio writes sizes: written in full once before anything is measured.
    #[arg(long, default_value = "1G")]
    size: String,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The `cairn` program of another build, compared with the target `cairn`: what a change gives.
    #[arg(long)]
    before: Option<PathBuf>,
    /// Measure what an encrypted volume costs: short for `--targets cairn-encrypted,cairn`.
    #[arg(long, conflicts_with = "targets")]
    encrypt: bool,
    /// Also write all figures of all rounds to this file.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(clap::Args)]
struct VolumeArguments {
    /// How often every case runs each way; the spread is over the rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Seconds per case.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=3600))]
    runtime: u32,
    /// Only cases whose name contains one of these, separated by commas.
    #[arg(long, value_delimiter = ',')]
    cases: Vec<String>,
    /// Bytes that the I/O is spread over: written in full before anything is measured.
    #[arg(long, default_value = "1G")]
    size: String,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Also write all figures of all rounds to this file.
    #[arg(long)]
    json: Option<PathBuf>,
}

pub(crate) fn main() -> ExitCode {
    let done = match Arguments::parse().command {
        Benches::Fio(arguments) => run_matrix(arguments),
        Benches::Volume(arguments) => run_volume(arguments),
        Benches::Scale(arguments) => scale::run(&ScaleOptions {
            rounds: arguments.rounds,
            runtime_s: arguments.runtime,
            size: arguments.size,
            volumes: arguments.volumes as usize,
            idle_only: arguments.idle,
            dir: arguments.cluster.dir,
            cairn: arguments.cluster.cairn,
        }),
        Benches::Counts(options) => counts::run(&options),
        Benches::Meta(options) => meta::run(&options),
        Benches::Model(options) => model::run(&options),
        Benches::Limits(options) => limits::run(&options),
        Benches::Link(options) => link::run(&options),
        Benches::Neighbours(options) => neighbours::run(&options),
        Benches::Backups(options) => backups::run(&options),
        Benches::Mirror(options) => mirror::run(&options),
        Benches::Degraded(options) => degraded::run(&options),
        Benches::Compression(options) => compression::run(&options),
        Benches::Size(options) => size::run(&options),
        Benches::Snapshots(options) => snapshots::run(&options),
        Benches::Stall(arguments) => stall::run(&StallOptions {
            runtime_s: arguments.runtime,
            only: arguments.only,
            ceph: arguments.ceph,
            dir: arguments.cluster.dir,
            cairn: arguments.cluster.cairn,
        }),
        Benches::Rebuild(arguments) => rebuild::run(&RebuildOptions {
            size: arguments.size,
            runtime_s: arguments.runtime,
            idle: arguments.idle,
            balance: arguments.balance,
            dir: arguments.cluster.dir,
            cairn: arguments.cluster.cairn,
        }),
        Benches::Store(arguments) => store::run(&StoreOptions {
            rounds: arguments.rounds,
            runtime_s: arguments.runtime,
            size: arguments.size,
            dir: arguments.dir,
            only: arguments.only,
            json: arguments.json,
        }),
        Benches::Index(options) => store::index::run(&options),
        Benches::Threads(options) => threads::run(&options),
        Benches::Ceilings(options) => ceilings::run(&options),
        Benches::Nvme(options) => nvme::run(&options),
        Benches::Migrate(options) => migrate::run(&options),
        Benches::Spin(arguments) => run_spin(&arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_matrix(arguments: FioArguments) -> anyhow::Result<()> {
    matrix::run(&MatrixOptions {
        clusters: arguments.clusters,
        rounds: arguments.rounds,
        runtime_s: arguments.runtime,
        targets: match (arguments.tls, arguments.encrypt) {
            (true, true) => vec![Kind::Cairn, Kind::CairnUnix, Kind::CairnEncrypted],
            (true, false) => vec![Kind::Cairn, Kind::CairnUnix],
            (false, true) => vec![Kind::CairnEncrypted, Kind::Cairn],
            (false, false) => arguments.targets,
        },
        cases: arguments.cases,
        size: arguments.size,
        dir: arguments.cluster.dir,
        cairn: arguments.cluster.cairn,
        medium: arguments.medium,
        condition: match (arguments.aged, arguments.rebuild) {
            (true, _) => Condition::Aged,
            (false, true) => Condition::Rebuilding,
            (false, false) => Condition::Healthy,
        },
        devices: arguments.devices,
        rest: Duration::from_secs(arguments.rest),
        before: arguments.before,
        json: arguments.json,
    })
}

/// The matrix with these two targets.
fn run_volume(arguments: VolumeArguments) -> anyhow::Result<()> {
    matrix::run(&MatrixOptions {
        rounds: arguments.rounds,
        runtime_s: arguments.runtime,
        clusters: 1,
        targets: vec![Kind::CairnLibrary, Kind::Cairn],
        cases: arguments.cases,
        size: arguments.size,
        dir: arguments.cluster.dir,
        cairn: arguments.cluster.cairn,
        medium: Medium::Disk,
        condition: Condition::Healthy,
        devices: DEVICES,
        rest: Duration::ZERO,
        before: None,
        json: arguments.json,
    })
}

fn run_spin(arguments: &SpinArguments) -> anyhow::Result<()> {
    let figures = spin::run(&SpinOptions {
        write: !arguments.read,
        random: arguments.random,
        depth: arguments.depth.into(),
        blocks: arguments.blocks,
        count: arguments.count,
        span: arguments.span,
        device_blocks: arguments.device_blocks.unwrap_or(arguments.span * 2),
    })?;
    println!("{figures:#}");
    Ok(())
}
