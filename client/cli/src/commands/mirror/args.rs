//! The arguments of `cairn mirror`.

use cairn_api::admin::MirrorSettings;
use cairn_cli::config::Span;
use cairn_proto::units::ByteSize;
use clap::{ArgGroup, Args, Subcommand};

use crate::setup::pairing::{Pair, PeersDir, Unpair};

pub(crate) const MIRROR_HELP: &str = "\
Example, in the clusters a and b:
  a# cairn mirror pair b --peer-address mover.b.example --invite invitation.cairn
  b# cairn mirror pair a --accept invitation.cairn
  a# cairn mirror create shop db log --peer b
  b# cairn mirror follow shop --peer a";

#[derive(Subcommand, Debug)]
pub(crate) enum MirrorCommand {
    Pair(Pair),
    /// List the clusters that this host's mover is paired with, and test the connections
    #[command(after_help = "Example:\n  cairn mirror peers")]
    Peers(PeersDir),
    Unpair(Unpair),
    Create(Create),
    Follow(Follow),
    /// List the mirrors, with their roles and lags
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn mirror list")]
    List,
    /// Show the state, the settings and the volumes of a mirror
    #[command(after_help = "Example:\n  cairn mirror show shop")]
    Show {
        /// Mirror name
        name: String,
    },
    Set(Set),
    /// At the follower: copy the primary's current state now, and wait until it is complete
    #[command(after_help = "Example:\n  cairn mirror sync shop")]
    Sync {
        /// Mirror name
        name: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// At the primary: add volumes to a mirror
    #[command(after_help = "Example:\n  cairn mirror add shop uploads")]
    Add(Members),
    /// Remove volumes from a mirror, first at the primary and then at the follower; no volume is deleted
    #[command(after_help = "Example:\n  cairn mirror remove shop uploads")]
    Remove(Members),
    /// Clone the volumes of the last point for a drill; the mirror continues
    #[command(after_help = "Example:\n  cairn mirror test shop --suffix=-drill")]
    Test {
        /// Mirror name
        name: String,
        /// Text that is appended to the name of each volume to form that of its clone
        #[arg(long, default_value = "-drill", allow_hyphen_values = true)]
        suffix: String,
    },
    Promote(Promote),
    Demote(Demote),
    /// Delete this cluster's side of a mirror; the volumes remain in both clusters
    #[command(after_help = "Example:\n  cairn mirror delete shop")]
    Delete {
        /// Mirror name
        name: String,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// Create a mirror whose primary is this cluster
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("members").args(["volumes", "label", "vm"]).required(true).multiple(true))]
#[command(after_help = "\
Nothing is copied until the peer runs `cairn mirror follow`.

Examples:
  cairn mirror create shop db log --peer b --every 5m
  cairn mirror create gold --label tier=gold --peer b
  cairn mirror create web --vm web --peer b")]
pub(crate) struct Create {
    /// Mirror name, which is the same in both clusters
    pub(super) name: String,
    /// Volumes of one tenant (up to 64), which are always copied at the same point in time
    pub(super) volumes: Vec<String>,
    /// Name of the other cluster, as given to `cairn mirror pair`
    #[arg(long, value_name = "NAME")]
    pub(super) peer: String,
    /// Tenant in which --label or --vm is looked up
    #[arg(long, value_name = "NAME")]
    pub(super) tenant: Option<String>,
    #[command(flatten)]
    pub(super) primary: PrimaryOptions,
}

/// Follow a mirror of the peer: create its volumes in this cluster, and keep them up to date
#[derive(Args, Debug)]
#[command(after_help = "\
The volumes take no guests until the mirror is promoted. The command waits for the first complete point. Ctrl-C stops
watching, but does not stop the mirror.

Examples:
  cairn mirror follow shop --peer a
  cairn mirror follow shop --peer a --kek default --rate 50MiB")]
pub(crate) struct Follow {
    /// Name of the mirror at the peer
    pub(super) name: String,
    /// Name of the other cluster, as given to `cairn mirror pair`
    #[arg(long, value_name = "NAME")]
    pub(super) peer: String,
    /// Tenant in which the volumes are created
    #[arg(long, value_name = "NAME")]
    pub(super) tenant: Option<String>,
    #[command(flatten)]
    pub(super) follower: FollowerOptions,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
}

/// Change the settings of this cluster's side of a mirror
#[derive(Args, Debug)]
#[command(after_help = "\
An empty value removes a label, a VM, a prefix, a profile or a key.

Examples:
  cairn mirror set shop --every 1m
  cairn mirror set shop --rate 100MiB --max-size 4TiB")]
pub(crate) struct Set {
    /// Mirror name
    pub(super) name: String,
    /// Name of the other cluster, as given to `cairn mirror pair`
    #[arg(long, value_name = "NAME")]
    pub(super) peer: Option<String>,
    #[command(flatten)]
    pub(super) primary: PrimaryOptions,
    #[command(flatten)]
    pub(super) follower: FollowerOptions,
}

#[derive(Args, Debug)]
pub(crate) struct Members {
    /// Mirror name
    pub(super) name: String,
    /// Volume names
    #[arg(required = true)]
    pub(super) volumes: Vec<String>,
}

/// Make this cluster the primary, in a planned switchover or after a disaster
#[derive(Args, Debug)]
#[command(after_help = "\
For a switchover, stop the VMs at the primary first. No write is lost, and the old primary becomes the follower.
Ctrl-C stops watching, but does not cancel the switchover. While the old primary is handing over, this command cancels
it there.

Examples:
  cairn mirror promote shop
  cairn mirror promote shop --force")]
pub(crate) struct Promote {
    /// Mirror name
    pub(super) name: String,
    /// Fail over without the peer: the volumes lack all writes after the last point
    #[arg(long)]
    pub(super) force: bool,
    /// With --force: do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
}

/// Make this cluster the follower after a failover; its own state is kept in snapshots
#[derive(Args, Debug)]
#[command(after_help = "\
Stop this cluster's VMs first. Only the blocks that have changed on either side are copied. For a planned switchover,
run `cairn mirror promote` at the follower instead.

Example:
  cairn mirror demote shop")]
pub(crate) struct Demote {
    /// Mirror name
    pub(super) name: String,
    /// Demote even if the peer is unreachable or is not the primary; implies --no-wait
    #[arg(long)]
    pub(super) force: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
}

#[derive(Args, Debug)]
pub(crate) struct WaitArgs {
    /// Return without waiting for the copy
    #[arg(long)]
    pub(super) no_wait: bool,
}

/// The settings that apply while this cluster is the primary.
#[derive(Args, Debug, Default)]
pub(super) struct PrimaryOptions {
    /// Interval between rounds, from 1m to 7d; 5m for a new mirror. A follower adopts that of the primary
    #[arg(long, value_name = "TIME")]
    every: Option<Span>,
    /// Mirror all current and future volumes with this label
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "vm")]
    label: Option<String>,
    /// Mirror all current and future volumes of this libvirt domain
    #[arg(long, value_name = "DOMAIN")]
    vm: Option<String>,
}

/// The settings that apply while this cluster is the follower.
#[derive(Args, Debug, Default)]
pub(super) struct FollowerOptions {
    /// Prefix of the names of the volumes that the follower creates
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Placement profile of the volumes that the follower creates
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// Key-encryption key of the volumes that the follower creates; required if the peer's volumes are encrypted
    #[arg(long, value_name = "NAME")]
    kek: Option<String>,
    /// Limit of the total size to which the peer can grow the follower's volumes
    #[arg(long, value_name = "SIZE")]
    max_size: Option<ByteSize>,
    /// Bandwidth limit of the follower's rounds in bytes per second; 0 for none
    #[arg(long, value_name = "SIZE")]
    rate: Option<ByteSize>,
}

pub(super) fn settings(primary: &PrimaryOptions, follower: &FollowerOptions) -> MirrorSettings {
    MirrorSettings {
        every_ms: primary.every.map(Span::as_ms),
        label: primary.label.clone(),
        vm: primary.vm.clone(),
        prefix: follower.prefix.clone(),
        profile: follower.profile.clone(),
        kek: follower.kek.clone(),
        max_size_bytes: follower.max_size.map(|size| size.0),
        bytes_per_second: follower.rate.map(|size| size.0),
    }
}
