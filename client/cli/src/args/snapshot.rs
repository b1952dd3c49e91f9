//! The arguments of commands about snapshots, clones and schedules.

use cairn_api::v1::Label;
use cairn_cli::config::Span;
use cairn_ops::snapshots::SnapshotName;
use cairn_proto::limits::REPLICAS_MAX;
use cairn_proto::units::ByteSize;
use clap::{Args, Subcommand};

use super::catalog::label;
use super::{Encrypt, SpreadArg};

/// A test runs the indented lines in this order.
pub(super) const SNAPSHOT_HELP: &str = "\
A snapshot keeps a volume as it is at one instant, as a power cut would leave it. The guest goes on meanwhile.
It is called VOLUME@NAME, and takes space only for what is overwritten later. Exports serve it as a read-only disk.

Take one, and look at it:
  cairn snapshot create demo@monday
  cairn snapshot list demo
Go back to it, after you have stopped the guest. That can be undone:
  cairn snapshot rollback demo@monday
Make a new volume of it, which copies nothing:
  cairn volume clone demo@monday test
Write it to a file:
  cairn volume export demo@monday -o monday.qcow2
Clean up. A clone needs its snapshot, so the clone goes first:
  cairn volume delete test --now
  cairn snapshot delete demo@monday

`cairn schedule --help` tells how to take snapshots regularly.";

#[derive(Subcommand, Debug)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot, or those of several volumes at one instant
    Create(CreateSnapshots),
    /// List snapshots, the oldest first
    #[command(
        visible_alias = "ls",
        after_help = "\
NEW is what was written since the snapshot before. FREES is what deleting this one alone gives back.
Both count one copy, and follow a change with a delay.

Example:
  cairn snapshot list demo"
    )]
    List {
        /// Only those of this volume
        volume: Option<String>,
    },
    /// Set a volume back to a snapshot; newer snapshots stay
    #[command(aliases = ["restore", "revert"])]
    Rollback(RollBack),
    /// Make a new volume of a snapshot at once; the same as `cairn volume clone`
    Clone(CloneVolume),
    /// Delete snapshots; the volume and its other snapshots stay as they are
    #[command(visible_alias = "rm")]
    Delete(DeleteSnapshots),
}

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  cairn snapshot create demo@monday\n  cairn snapshot create db@v2 log@v2 --expire 7d"
)]
pub(crate) struct CreateSnapshots {
    /// A volume, and a name for its snapshot
    #[arg(required = true, value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Delete it after this time, as 12h or 7d
    #[arg(long, value_name = "TIME")]
    pub(crate) expire: Option<Span>,
    /// A note for programs; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) labels: Vec<Label>,
    /// How long to wait if the volume's client has died
    #[arg(long, value_name = "TIME", default_value = "2m")]
    pub(crate) timeout: Span,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Stop the guest first. The present state stays for a day as the snapshot undone-TIME: roll back to that to undo it.

Example:
  cairn snapshot rollback demo@monday")]
pub(crate) struct RollBack {
    /// One snapshot of each volume
    #[arg(required = true, value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Even when the volume is in use; the I/O of its guest fails from then on
    #[arg(long)]
    pub(crate) force: bool,
    /// Keep no snapshot of the present state
    #[arg(long)]
    pub(crate) no_undo: bool,
    /// How long to wait until the copies are equal
    #[arg(long, value_name = "TIME", default_value = "2m")]
    pub(crate) timeout: Span,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn snapshot delete demo@monday\n  cairn snapshot delete --all demo")]
pub(crate) struct DeleteSnapshots {
    /// Snapshots or marks
    #[arg(required_unless_present = "all", value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// All snapshots and marks of this volume
    #[arg(long, value_name = "VOLUME", conflicts_with = "snapshots")]
    pub(crate) all: Option<String>,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Free the space, but keep a mark that the next incremental backup can start from
    #[arg(long)]
    pub(crate) keep_mark: bool,
    /// If it has clones: hide it now, and delete it after the last one
    #[arg(long, conflicts_with = "keep_mark")]
    pub(crate) when_unused: bool,
    /// Even when somebody reads it, or a recovery of the metadata may have missed a clone
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "\
A clone reads from its snapshot whatever it has not written itself. `cairn volume flatten` ends that.

Example:
  cairn volume clone golden@v3 vm7 --size 40GiB")]
pub(crate) struct CloneVolume {
    /// A snapshot; `cairn snapshot create` takes one
    #[arg(value_name = "VOLUME@SNAPSHOT")]
    pub(crate) source: SnapshotName,
    /// The name of the new volume
    pub(crate) name: String,
    /// A larger size than the snapshot has
    #[arg(long)]
    pub(crate) size: Option<ByteSize>,
    /// Whose volume it is, for good
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// Copies of each block [default: as the source]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) copies: Option<u32>,
    /// How far apart the copies must stand at least [default: as the source]
    #[arg(long, value_enum)]
    pub(crate) spread: Option<SpreadArg>,
    #[command(flatten)]
    pub(crate) encrypt: Encrypt,
}

#[derive(Args, Debug)]
#[command(after_help = "\
The guest goes on meanwhile. The cluster finishes the work even if this command ends.
Only an encrypted clone needs its guest or this command, because storage nodes have no keys.

Example:
  cairn volume flatten vm7")]
pub(crate) struct FlattenVolume {
    /// A clone
    pub(crate) name: String,
    /// Only begin; `cairn volume show` names the origin until all is copied
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum ScheduleCommand {
    /// Add a schedule, or replace the one of this name
    #[command(after_help = "\
The first snapshot comes at once. None is taken while nobody has used the volume since the last one.

Example:
  cairn schedule set hourly --volume demo --every 1h --keep 24
  cairn schedule set daily --label tier=gold --every 1d --keep 7")]
    Set {
        /// A name for the schedule
        name: String,
        /// For this volume
        #[arg(long, required_unless_present = "label")]
        volume: Option<String>,
        /// For all volumes that have this label, now or later
        #[arg(long, value_name = "KEY=VALUE", value_parser = label, conflicts_with = "volume")]
        label: Option<Label>,
        /// The time between two snapshots, as 15m, 1h or 7d
        #[arg(long, value_name = "TIME")]
        every: Span,
        /// How many of its snapshots stay; older ones are deleted
        #[arg(long, value_name = "N")]
        keep: u32,
    },
    /// List all schedules
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn schedule list")]
    List,
    /// Remove a schedule; its snapshots stay
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  cairn schedule remove hourly --volume demo"
    )]
    Remove {
        /// Its name
        name: String,
        /// The volume that it stands on; none for the schedule of a label
        #[arg(long)]
        volume: Option<String>,
    },
}
