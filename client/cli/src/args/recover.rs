//! The arguments of backups and recovery.

use std::path::PathBuf;

use cairn_proto::ids::ClusterId;
use clap::{Args, Subcommand};

use super::FirstServer;

#[derive(Args, Debug)]
#[command(after_help = "\
The backup does not hold the cluster key: keep a copy of the credential file, too.

Example:
  cairn meta backup /mnt/safe/meta.backup")]
pub(crate) struct BackupMeta {
    /// Where to write it; an older backup there is replaced
    pub(crate) file: PathBuf,
}

#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Without a subcommand it makes the directory of one new metadata server. The devices tell that server what they hold, and
running guests go on. A backup or a survivor adds volumes that were never used, credentials, and the list of devices.

Example:
  cairn meta recover --dir /var/lib/cairn/new --advertise 10.0.0.1:7401 --credential meta.cairn --backup meta.backup
  cairn meta --dir /var/lib/cairn/new --listen 10.0.0.1:7401 --credential meta.cairn &
  cairn meta recover status
  cairn meta recover finish"
)]
pub(crate) struct RecoverMeta {
    #[command(subcommand)]
    pub(crate) command: Option<RecoverCommand>,
    #[command(flatten)]
    pub(crate) server: FirstServer,
    /// Begin with this backup
    #[arg(long, value_name = "FILE", conflicts_with = "from_dir")]
    pub(crate) backup: Option<PathBuf>,
    /// Begin with the directory of a stopped metadata server, or with an old copy of one
    #[arg(long, value_name = "DIR")]
    pub(crate) from_dir: Option<PathBuf>,
    /// The cluster key is lost too: draw one, and write it to --credential [default: DIR/meta.cairn]. Each host then
    /// needs a new credential
    #[arg(long)]
    pub(crate) new_key: bool,
    /// Even if the old metadata servers still have a leader
    #[arg(long)]
    pub(crate) force: bool,
    /// With --new-key: the cluster's id, as `cairn node inspect` shows it [default: that of the backup]
    #[arg(long, value_name = "ID", requires = "new_key")]
    pub(crate) cluster: Option<ClusterId>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum RecoverCommand {
    /// Show which nodes were heard, and which volumes are whole
    #[command(after_help = "Example:\n  cairn meta recover status")]
    Status,
    /// End the recovery, and serve the volumes that are whole
    Finish(FinishRecovery),
    /// Delete a volume that is not served; of a served volume, give up the late copies
    Discard(DiscardFound),
}

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  cairn meta recover finish\n  cairn meta recover finish --lost 3f2a --accept-loss vm1"
)]
pub(crate) struct FinishRecovery {
    /// Serve this volume from the copies that were heard, although writes may be missing; may be repeated
    #[arg(long, value_name = "VOLUME")]
    pub(crate) accept_loss: Vec<String>,
    #[command(flatten)]
    pub(crate) give_up: GiveUp,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume adopt 57")]
pub(crate) struct AdoptVolume {
    /// Its id or name, as `cairn meta recover status` shows them
    pub(crate) volume: String,
    /// Serve it from the copies that were heard, although writes may be missing
    #[arg(long)]
    pub(crate) accept_loss: bool,
    #[command(flatten)]
    pub(crate) give_up: GiveUp,
}

#[derive(Args, Debug)]
pub(crate) struct GiveUp {
    /// Do not wait for this device, which must be switched off: the start of its UUID; may be repeated
    #[arg(long, value_name = "DEVICE")]
    pub(crate) lost: Vec<String>,
    /// Do not ask before devices or writes are given up
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn meta recover discard 57 --yes")]
pub(crate) struct DiscardFound {
    /// Its id or name, as `cairn meta recover status` shows them
    pub(crate) volume: String,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
}
