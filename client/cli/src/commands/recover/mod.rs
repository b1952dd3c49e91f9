//! Commands for recovering from the loss of the metadata servers: `cairn meta backup`, `cairn meta recover` and `cairn
//! volume adopt`.

mod begin;
mod loss;
mod report;

use std::path::PathBuf;

pub(crate) use begin::backup;
use cairn_api::{Json, MetaClient, admin};
use cairn_ops::Failure;
use cairn_proto::ids::ClusterId;
use clap::{Args, Subcommand, ValueEnum};
use report::Report;
pub(crate) use report::describe_losses;

use super::block_on;
use super::meta::FirstServer;
use crate::args::Global;
use crate::context::meta_client;
use crate::limits::{RECOVERY_PATIENCE, RECOVERY_POLL_INTERVAL};
use crate::output::{self, confirm, count};

#[derive(Args, Debug)]
#[command(after_help = "\
The backup does not contain the cluster key: also keep a copy of a metadata server's credential file.

Example:
  cairn meta backup /mnt/safe/meta.backup")]
pub(crate) struct BackupMeta {
    /// Output file; an existing backup at this path is replaced
    pub(crate) file: PathBuf,
}

#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Without a subcommand, creates the data directory of one new metadata server. That server rebuilds the metadata from
what the devices report, while running guests continue their I/O. A backup, or the directory of a surviving metadata
server, also restores volumes that were never used, credentials, and the list of devices.

Example:
  cairn meta recover --dir /var/lib/cairn/new --advertise 10.0.0.1:7401 --credential meta.cairn --backup meta.backup
  cairn serve meta --dir /var/lib/cairn/new --listen 10.0.0.1:7401 --credential meta.cairn &
  cairn meta recover status
  cairn meta recover finish"
)]
pub(crate) struct RecoverMeta {
    #[command(subcommand)]
    pub(crate) command: Option<RecoverCommand>,
    #[command(flatten)]
    pub(crate) server: FirstServer,
    /// Start the recovery from this metadata backup
    #[arg(long, value_name = "FILE", conflicts_with = "from_dir")]
    pub(crate) backup: Option<PathBuf>,
    /// Start the recovery from the data directory of a stopped metadata server, or from an old copy of it
    #[arg(long, value_name = "DIR")]
    pub(crate) from_dir: Option<PathBuf>,
    /// Use if the cluster key is also lost: generate a new key and write it to --credential [default: DIR/meta.cairn].
    /// Every host then needs a new credential
    #[arg(long)]
    pub(crate) new_key: bool,
    /// Recover even if the old metadata servers still have a leader
    #[arg(long)]
    pub(crate) force: bool,
    /// With --new-key: the cluster ID, as shown by `cairn device inspect` [default: the ID in the backup]
    #[arg(long, value_name = "ID", requires = "new_key")]
    pub(crate) cluster: Option<ClusterId>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum RecoverCommand {
    /// Show which nodes have reported, and which volumes are fully recovered
    #[command(after_help = "Example:\n  cairn meta recover status")]
    Status,
    /// Finish the recovery: list what it may have lost, and bring the fully recovered volumes online
    Finish(FinishRecovery),
    /// Delete an unrecovered volume, or discard a recovered volume's late-reported replicas
    Discard(DiscardArgs),
}

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  cairn meta recover finish\n  cairn meta recover finish --lost 3f2a --accept-loss vm1"
)]
pub(crate) struct FinishRecovery {
    /// Bring this volume online from the replicas reported so far, accepting that writes may be lost; may be repeated
    #[arg(long, value_name = "VOLUME")]
    pub(crate) accept_loss: Vec<String>,
    #[command(flatten)]
    pub(crate) give_up: GiveUpArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  cairn volume adopt 57
  cairn volume adopt id:57 --acknowledge schedules
  cairn volume adopt vm1 --accept-loss
  cairn volume adopt vm1 --accept-loss --lost 30d77688 --lost e699fa32")]
pub(crate) struct AdoptVolume {
    /// Volume ID or name, as shown by `cairn meta recover status`; for a volume that is online, its name or id:N
    pub(crate) volume: String,
    /// Stop reporting that the recovery has lost these settings of the volume, as named by `cairn status`
    #[arg(long, value_name = "LOSS", value_enum, value_delimiter = ',')]
    pub(crate) acknowledge: Vec<Loss>,
    /// Accept that writes may be lost: bring the volume online from the replicas reported so far, or stop an online
    /// volume from waiting for a device. With --lost, an unavailable volume continues from its surviving replicas
    #[arg(long)]
    pub(crate) accept_loss: bool,
    #[command(flatten)]
    pub(crate) give_up: GiveUpArgs,
}

/// A setting of a volume that a metadata recovery can lose.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Loss {
    Redundancy,
    Schedules,
}

#[derive(Args, Debug)]
pub(crate) struct GiveUpArgs {
    /// Declare the device with this UUID prefix lost instead of waiting for it; it must be powered off. May be repeated
    #[arg(long, value_name = "DEVICE")]
    pub(crate) lost: Vec<String>,
    /// Do not prompt for confirmation before declaring devices lost or accepting data loss
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn meta recover discard 57 --yes")]
pub(crate) struct DiscardArgs {
    /// Volume ID or name, as shown by `cairn meta recover status`
    pub(crate) volume: String,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
}

pub(crate) fn run(global: &Global, args: &RecoverMeta) -> Result<(), Failure> {
    let Some(command) = &args.command else {
        return begin::run(global, args);
    };
    let meta = meta_client(global)?;
    let report = block_on(async {
        match command {
            RecoverCommand::Status => fetch_report(&meta).await,
            RecoverCommand::Finish(args) => finish(&meta, args).await,
            RecoverCommand::Discard(args) => discard(&meta, args).await,
        }
    })?;
    output::show(global.json, &Json(&report.0), || match command {
        RecoverCommand::Status if !report.losses.is_empty() => {
            format!("{}\n{}", report.text(), describe_losses(&report))
        }
        RecoverCommand::Status | RecoverCommand::Finish(_) | RecoverCommand::Discard(_) => report.text(),
    })
}

async fn fetch_report(meta: &MetaClient) -> Result<Report, Failure> {
    let mut response = meta.get_recovery(admin::GetRecoveryRequest {}).await;
    if response.as_ref().is_err_and(|error| error.outcome_unknown) {
        output::print_stderr("the metadata server is busy, possibly processing many volumes: waiting for its response");
        response = meta
            .clone()
            .with_attempt_deadline(RECOVERY_PATIENCE)
            .get_recovery(admin::GetRecoveryRequest {})
            .await;
    }
    response
        .map(Report)
        .map_err(|error| Failure::of_meta("get the recovery status", &meta.endpoints(), &error))
}

async fn finish(meta: &MetaClient, args: &FinishRecovery) -> Result<Report, Failure> {
    let mut report = fetch_report(meta).await?;
    if report.awaits_clients && std::io::IsTerminal::is_terminal(&std::io::stderr()) {
        output::print_stderr("waiting up to 30 s for running clients to report to the metadata server");
    }
    while report.awaits_clients {
        tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        report = fetch_report(meta).await?;
    }
    let accept_loss = args.accept_loss.iter().map(|volume| report.volume_id(volume));
    let request = admin::FinishRecoveryRequest {
        accept_loss: accept_loss.collect::<Result<_, _>>()?,
        lost: confirm_lost_devices(&report, &args.give_up, &args.accept_loss)?,
        acknowledged_losses: report.losses.clone(),
    };
    // Show them first: the request may take effect even if this command fails or is interrupted.
    if report.recovering {
        describe_losses(&report).lines().for_each(output::print_stderr);
    }
    let response = meta.finish_recovery(request).await;
    // With many volumes, the server keeps working long after the request has timed out, so check whether it finished
    // anyway.
    let may_be_done = response
        .as_ref()
        .is_err_and(|error| error.outcome_unknown || error.code == cairn_api::Code::NotRecovering);
    if report.recovering
        && may_be_done
        && let Ok(now) = fetch_report(meta).await
        && !now.recovering
    {
        return Ok(now);
    }
    response
        .map(Report)
        .map_err(|error| Failure::of_meta("finish the recovery", &meta.endpoints(), &error))
}

pub(super) async fn adopt(global: &Global, meta: &MetaClient, args: &AdoptVolume) -> Result<(), Failure> {
    let report = fetch_report(meta).await?;
    let online = match report.is_offline(&args.volume) {
        true => None,
        false => loss::find_online(meta, &args.volume).await?,
    };
    if let Some(volume) = online
        .as_ref()
        .filter(|_| args.accept_loss && args.acknowledge.is_empty())
    {
        return match &args.give_up.lost[..] {
            [] => loss::accept(global, meta, volume, args.give_up.yes).await,
            lost => loss::abandon_replicas(global, meta, volume, lost, args.give_up.yes).await,
        };
    }
    if let Some(volume) = online.as_ref().filter(|_| args.accept_loss) {
        loss::check_nothing_is_at_stake(volume, &args.give_up.lost)?;
    }
    let request = admin::AdoptVolumeRequest {
        volume_id: match online.filter(|_| !args.acknowledge.is_empty()) {
            Some(volume) => volume.id,
            None => report.volume_id(&args.volume)?,
        },
        lost: confirm_lost_devices(
            &report,
            &args.give_up,
            args.accept_loss.then(|| args.volume.clone()).as_slice(),
        )?,
        accept_loss: args.accept_loss,
        acknowledge_redundancy: args.acknowledge.contains(&Loss::Redundancy),
        acknowledge_schedules: args.acknowledge.contains(&Loss::Schedules),
        ..Default::default()
    };
    let response = meta.adopt_volume(request).await;
    let volume = response.map_err(|error| Failure::of_meta("adopt the volume", &meta.endpoints(), &error))?;
    let message = match args.acknowledge.is_empty() {
        true => format!("adopted volume {}: it is now available as {}\n", volume.id, volume.name),
        false => format!("acknowledged the loss for volume {}\n", volume.name),
    };
    output::show(global.json, &Json(&volume), || message)
}

/// Resolves the devices that the operator declares permanently lost (`--lost`) to full UUIDs, and returns them. Prompts
/// the operator to confirm the data loss that may follow from abandoning these devices, and from serving the volumes in
/// `accept_loss` although they may lack acknowledged writes.
fn confirm_lost_devices(report: &Report, args: &GiveUpArgs, accept_loss: &[String]) -> Result<Vec<String>, Failure> {
    let lost = args.lost.iter().map(|device| Ok(report.device(device)?.to_string()));
    let lost: Vec<String> = lost.collect::<Result<_, Failure>>()?;
    if !lost.is_empty() {
        let devices = count(lost.len() as u64, "device");
        confirm(
            &format!(
                "{}Only devices that are powered off may be declared lost. Declare {devices} lost?",
                report.risk()
            ),
            args.yes,
        )?;
    }
    if !accept_loss.is_empty() {
        confirm(
            &format!(
                "Bring {} online even though acknowledged writes may be missing?",
                accept_loss.join(", ")
            ),
            args.yes,
        )?;
    }
    Ok(lost)
}

async fn discard(meta: &MetaClient, args: &DiscardArgs) -> Result<Report, Failure> {
    let report = fetch_report(meta).await?;
    let volume_id = report.volume_id(&args.volume)?;
    let what = if report.has_newer_copy(volume_id) {
        "the replicas that reported late, which may hold newer data,"
    } else {
        "all data"
    };
    let prompt = format!(
        "Permanently erase {what} of volume {}?",
        report.volume_message(volume_id)
    );
    let response = super::run_confirmed(meta, "discard the replicas", (&prompt, args.yes), async |meta| {
        meta.discard_found(admin::DiscardFoundRequest { volume_id }).await
    });
    response.await.map(Report)
}
