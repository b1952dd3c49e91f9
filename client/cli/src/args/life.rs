//! The arguments of commands about the life of nodes and devices, and about settings.

use cairn_cli::config::Span;
use clap::{Args, Subcommand, ValueEnum};

#[derive(Args, Debug)]
#[command(after_help = "\
Drain the node first. Its devices can't be used again until they are formatted.

Example:
  cairn node remove node-1 --yes")]
pub(crate) struct RemoveNode {
    /// Its name or number
    pub(crate) node: String,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Maintenance ends when the node was stopped and is back, or when the time is over. It is refused with code 6 if a volume
would stop without the node. Other nodes in maintenance count as stopped.

Examples:
  cairn node maintenance node-1 2h
  cairn node maintenance node-1 --end")]
pub(crate) struct MaintainNode {
    /// Its name or number
    pub(crate) node: String,
    /// For how long at the most, as 30m or 2h; up to 7d
    #[arg(required_unless_present = "end")]
    pub(crate) time: Option<Span>,
    /// End the maintenance now
    #[arg(long, conflicts_with_all = ["time", "force"])]
    pub(crate) end: bool,
    /// Even if a volume would stop without the node
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum DeviceCommand {
    /// List all devices
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn device list")]
    List,
    /// Show one device and its disk
    #[command(after_help = "Example:\n  cairn device show bd5cf62d")]
    Show {
        /// The start of its UUID, or the serial number of its disk
        device: String,
    },
    /// Say which disk a device is, and light its slot for 15 minutes
    #[command(after_help = "It ends with code 6 if the slot can't be lit.\n\nExample:\n  cairn device locate bd5cf62d")]
    Locate {
        /// The start of its UUID, or the serial number of its disk
        device: String,
        /// Switch the light off
        #[arg(long)]
        off: bool,
    },
    /// Empty a device: its copies are made elsewhere, and it gets no new ones
    #[command(after_help = "For a dead device this ends the wait.\n\nExample:\n  cairn device drain bd5cf62d --yes")]
    Drain {
        /// The start of its UUID, or the serial number of its disk
        device: String,
        /// Do not ask. Needed where there is no terminal to ask on
        #[arg(long, short)]
        yes: bool,
    },
    /// Let a device hold copies again
    #[command(after_help = "Example:\n  cairn device undrain bd5cf62d")]
    Undrain {
        /// The start of its UUID, or the serial number of its disk
        device: String,
    },
    /// Remove a device that holds nothing. It can't be used again until it is formatted
    #[command(after_help = "Example:\n  cairn device remove bd5cf62d --yes")]
    Remove {
        /// The start of its UUID, or the serial number of its disk
        device: String,
        /// Do not ask. Needed where there is no terminal to ask on
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Subcommand, Debug)]
pub(crate) enum ExplainCommand {
    /// Say what would stop without the hosts of these nodes; exit with code 6 if anything would
    #[command(after_help = "Example:\n  cairn explain stop node-1 node-2")]
    Stop {
        /// Their names or numbers
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Name further nodes that may stop together with these
        #[arg(long)]
        more: bool,
    },
}

#[derive(Subcommand, Debug)]
pub(crate) enum SettingCommand {
    /// List all settings
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn setting list")]
    List,
    /// Change a setting, at once and for all metadata servers
    #[command(after_help = "Example:\n  cairn setting set rebuild-after 30m")]
    Set {
        /// Which one
        #[arg(value_enum)]
        name: Setting,
        /// Its new value
        value: String,
    },
}

/// A setting of the cluster.
#[derive(ValueEnum, Clone, Copy, Debug)]
pub(crate) enum Setting {
    /// How long a device may be silent before its copies are rebuilt elsewhere: 1s to 30d, at first 10m
    RebuildAfter,
    /// How long a deleted volume stays in the trash
    TrashKeep,
    /// Whether the trash and scheduled snapshots may go early to free a full device: on or off, at first off
    PurgeWhenFull,
}
