//! The arguments of commands that ask the cluster, or change it. `commands` has what they do.

use std::path::PathBuf;
use std::str::FromStr;

use cairn_proto::limits::REPLICAS_MAX;
use cairn_proto::units::ByteSize;
use cairn_trust::Role;
use clap::{Args, Subcommand, ValueEnum};

use super::{
    AdoptVolume, BackupMeta, CopyVolume, Encrypt, FormatDevice, InspectDevice, RecoverMeta, RekeyVolume, RenameVolume,
    SetVolume, host_port,
};
use crate::limits::EVENTS_SHOWN;

#[derive(Subcommand, Debug)]
pub(crate) enum VolumeCommand {
    /// Create a volume
    Create(CreateVolume),
    /// List all volumes
    #[command(
        visible_alias = "ls",
        after_help = "\
DATA counts one copy with its snapshots, and follows a change with a delay.

Example:
  cairn volume list --json"
    )]
    List,
    /// Show one volume and where its copies are
    Show(ShowVolume),
    /// Make a volume larger
    #[command(alias = "resize")]
    Grow(GrowVolume),
    /// Give a volume another name
    Rename(RenameVolume),
    /// Change the labels, description or settings of a volume
    Set(SetVolume),
    /// Make a new volume with the content of another one
    Copy(CopyVolume),
    /// Make a new volume of a snapshot at once, without copying
    Clone(super::CloneVolume),
    /// Make a clone independent of its snapshot
    Flatten(super::FlattenVolume),
    /// Make a new volume of an image file
    Import(super::ImportVolume),
    /// Write a snapshot or a volume to an image file
    Export(super::ExportVolume),
    /// Put an encrypted volume under another key-encryption key
    Rekey(RekeyVolume),
    /// Put a volume and its snapshots into the trash
    #[command(visible_alias = "rm")]
    Delete(DeleteVolume),
    /// Serve a volume that a recovery of the metadata has left out
    Adopt(AdoptVolume),
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume create demo 10GiB\n  cairn volume create scratch 512M --copies 1")]
pub(crate) struct CreateVolume {
    /// Its name: letters, digits, `-`, `_` and `.`, up to 128
    pub(crate) name: String,
    /// Its size, as 512M, 10Gi or 1.5TiB (powers of 1024; a multiple of 512 bytes)
    pub(crate) size: ByteSize,
    /// Whose volume it is, for good [default: the only tenant of the credential, else none]
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// Copies of each block
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) copies: u32,
    /// Durable copies that acknowledge a write; a majority unless told otherwise
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=REPLICAS_MAX as i64))]
    pub(crate) write_quorum: Option<u32>,
    /// Go on writing when a single copy is left: no wait, and no second copy of what is written then
    #[arg(long)]
    pub(crate) allow_single_copy: bool,
    #[command(flatten)]
    pub(crate) encrypt: Encrypt,
    /// How far apart the copies must stand at least
    #[arg(long, value_enum, default_value_t = SpreadArg::Host)]
    pub(crate) spread: SpreadArg,
    /// Let all guests of one export write at once: only for cluster file systems
    #[arg(long)]
    pub(crate) shared: bool,
    /// Succeed if the same volume exists already
    #[arg(long)]
    pub(crate) if_missing: bool,
}

/// How far apart copies stand.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SpreadArg {
    /// On distinct devices, perhaps of one host: for trials
    Device,
    /// On distinct hosts
    Host,
    /// In distinct racks
    Rack,
    /// In distinct rooms
    Room,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume show demo")]
pub(crate) struct ShowVolume {
    /// Which
    pub(crate) name: String,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume grow demo 20GiB\n  cairn volume grow demo +5GiB")]
pub(crate) struct GrowVolume {
    /// Which
    pub(crate) name: String,
    /// Its new size, as 20GiB, or what to add, as +5GiB; it can't become smaller
    pub(crate) size: Growth,
}

/// How far a volume grows.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Growth {
    To(ByteSize),
    By(ByteSize),
}

impl FromStr for Growth {
    type Err = <ByteSize as FromStr>::Err;

    fn from_str(text: &str) -> Result<Growth, Self::Err> {
        match text.trim_start().starts_with('+') {
            true => text.parse().map(Growth::By),
            false => text.parse().map(Growth::To),
        }
    }
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume delete demo\n  cairn volume delete demo --now --yes")]
pub(crate) struct DeleteVolume {
    /// Which
    pub(crate) name: String,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Skip the trash: free the space at once, with no way back
    #[arg(long)]
    pub(crate) now: bool,
    /// Even when it is in use; the I/O of its guest fails from then on
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum NodeCommand {
    /// List all storage nodes
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn node list")]
    List,
    /// Show one storage node and its devices
    Show(ShowNode),
    /// Have a node verify all that its devices hold, now
    Scrub(ScrubNode),
    /// Empty a node while it serves on: its copies are made elsewhere, and it gets no new ones
    Drain(DrainNode),
    /// Let a node hold copies again
    Undrain(UndrainNode),
    /// Let a node be away for a while, without a rebuild or an alert
    Maintenance(super::MaintainNode),
    /// Remove a node that holds nothing, with its devices
    Remove(super::RemoveNode),
    /// Look at a device that no node serves: what it holds, and whether all of it can be read
    Inspect(InspectDevice),
    /// Format a device, or make it blank
    Format(FormatDevice),
}

#[derive(Subcommand, Debug)]
pub(crate) enum MetaCommand {
    /// Found a new cluster: make the directory of its first metadata server, and the credential with the cluster key
    Init(InitMeta),
    /// List all metadata servers
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn meta list")]
    List,
    /// Remove a metadata server for good: its process ends, and its number is never used again
    Remove(RemoveMeta),
    /// Write the metadata to a file
    Backup(BackupMeta),
    /// Bring lost metadata back: from the devices alone, with a backup, or with one surviving server
    Recover(RecoverMeta),
}

#[derive(Args, Debug)]
#[command(after_help = "\
It writes the file of --credential. Keep a copy of that file outside the cluster.

Example:
  cairn meta init --dir /var/lib/cairn/meta --advertise 10.0.0.1:7401 --credential meta.cairn")]
pub(crate) struct InitMeta {
    #[command(flatten)]
    pub(crate) server: FirstServer,
    /// The name of the credential [default: meta-N]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Roles beside meta, as node,hypervisor, so that this host needs only one file
    #[arg(long = "role", value_name = "ROLE", value_delimiter = ',')]
    pub(crate) roles: Vec<Role>,
    /// A DNS name or IP address under which NBD clients reach this host; may be repeated
    #[arg(long = "host", value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct FirstServer {
    /// The server's number [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) id: Option<u64>,
    /// Where the server keeps its log and state
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// How others reach the server
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) advertise: Option<String>,
}

#[derive(Args, Debug)]
#[command(
    after_help = "It may lead, or be gone. It is refused when too few of those that are left would answer. Before it is removed a successor is added:\n`cairn meta --join` starts one.\n\nExample:\n  cairn meta remove 2 --yes"
)]
pub(crate) struct RemoveMeta {
    /// Its number
    pub(crate) id: u64,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn node show node-1")]
pub(crate) struct ShowNode {
    /// Its name or number
    pub(crate) node: String,
}

#[derive(Args, Debug)]
#[command(
    after_help = "No volume has a copy less at any time. It is refused when some copy has no place elsewhere. When `cairn status` says that the\nnode holds nothing, stop it, and run `cairn node remove`.\n\nExample:\n  cairn node drain node-1 --yes"
)]
pub(crate) struct DrainNode {
    /// Its name or number
    pub(crate) node: String,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "What was made elsewhere stays there.\n\nExample:\n  cairn node undrain node-1")]
pub(crate) struct UndrainNode {
    /// Its name or number
    pub(crate) node: String,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Every device is verified now and then anyway. This begins at once, at the usual rate.\n\nExample:\n  cairn node scrub node-1\n  cairn node scrub node-1 --device 3f2a"
)]
pub(crate) struct ScrubNode {
    /// Its name or number
    pub(crate) node: String,
    /// Only this device: the begin of its UUID; may be given more than once
    #[arg(long = "device", value_name = "UUID")]
    pub(crate) devices: Vec<String>,
}

/// Show how the cluster is.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn status\n  cairn --config DIR/cairn.toml status --check && echo all is well")]
pub(crate) struct Status {
    /// Exit with code 8 when something is wrong. After a change of the leader, wait until that is known
    #[arg(long)]
    pub(crate) check: bool,
}

/// Show what has happened in the cluster, and why.
#[derive(Args, Debug)]
#[command(after_help = "\
The metadata servers keep the last 4096 events. Times are UTC, by the clock of the server that led. With --json and --follow
each line is a document of its own.

Example:
  cairn events
  cairn events --follow --volume demo")]
pub(crate) struct Events {
    /// Go on with what happens from now on, until it is interrupted
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Only what is about this volume
    #[arg(long, value_name = "NAME")]
    pub(crate) volume: Option<String>,
    /// Only what the owner of this credential has done
    #[arg(long, value_name = "NAME")]
    pub(crate) by: Option<String>,
    /// The newest so many
    #[arg(long, value_name = "N", default_value_t = EVENTS_SHOWN, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) limit: u32,
}
