//! Commands for recovering from the loss of the metadata servers: `cairn meta backup`, `cairn meta recover` and `cairn
//! volume adopt`.

mod begin;
mod report;

use std::path::PathBuf;

pub(crate) use begin::backup;
use cairn_api::{Json, MetaClient, admin};
use cairn_ops::Failure;
use cairn_proto::ids::ClusterId;
use clap::{Args, Subcommand};
use report::Report;

use super::block_on;
use super::meta::FirstServer;
use crate::args::Global;
use crate::context::meta_client;
use crate::limits::{RECOVERY_PATIENCE, RECOVERY_POLL_INTERVAL};
use crate::output::{self, confirm, count};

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
  cairn serve meta --dir /var/lib/cairn/new --listen 10.0.0.1:7401 --credential meta.cairn &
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
    /// The cluster key is lost too: generate one, and write it to --credential [default: DIR/meta.cairn]. Each host then
    /// needs a new credential
    #[arg(long)]
    pub(crate) new_key: bool,
    /// Even if the old metadata servers still have a leader
    #[arg(long)]
    pub(crate) force: bool,
    /// With --new-key: the cluster's id, as `cairn device inspect` shows it [default: that of the backup]
    #[arg(long, value_name = "ID", requires = "new_key")]
    pub(crate) cluster: Option<ClusterId>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum RecoverCommand {
    /// Show which nodes were heard, and which volumes are complete
    #[command(after_help = "Example:\n  cairn meta recover status")]
    Status,
    /// End the recovery, and serve the volumes that are complete
    Finish(FinishRecovery),
    /// Delete a volume that is not served; of a served volume, give up the late replicas
    Discard(DiscardArgs),
}

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  cairn meta recover finish\n  cairn meta recover finish --lost 3f2a --accept-loss vm1"
)]
pub(crate) struct FinishRecovery {
    /// Serve this volume from the replicas that were heard, although writes may be missing; may be repeated
    #[arg(long, value_name = "VOLUME")]
    pub(crate) accept_loss: Vec<String>,
    #[command(flatten)]
    pub(crate) give_up: GiveUpArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume adopt 57")]
pub(crate) struct AdoptVolume {
    /// Its id or name, as `cairn meta recover status` shows them
    pub(crate) volume: String,
    /// Serve it from the replicas that were heard, although writes may be missing
    #[arg(long)]
    pub(crate) accept_loss: bool,
    #[command(flatten)]
    pub(crate) give_up: GiveUpArgs,
}

#[derive(Args, Debug)]
pub(crate) struct GiveUpArgs {
    /// Do not wait for this device, which must be switched off: the start of its UUID; may be repeated
    #[arg(long, value_name = "DEVICE")]
    pub(crate) lost: Vec<String>,
    /// Do not ask before devices or writes are given up
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn meta recover discard 57 --yes")]
pub(crate) struct DiscardArgs {
    /// Its id or name, as `cairn meta recover status` shows them
    pub(crate) volume: String,
    /// Do not ask. Needed where there is no terminal to ask on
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
    output::show(global.json, &Json(&report.0), || report.text())
}

async fn fetch_report(meta: &MetaClient) -> Result<Report, Failure> {
    let mut response = meta.get_recovery(admin::GetRecoveryRequest {}).await;
    if response.as_ref().is_err_and(|error| error.outcome_unknown) {
        output::print_stderr("the server is busy: waiting, for it may have many volumes to go through");
        response = meta
            .clone()
            .with_attempt_deadline(RECOVERY_PATIENCE)
            .get_recovery(admin::GetRecoveryRequest {})
            .await;
    }
    response
        .map(Report)
        .map_err(|error| Failure::of_meta("look at the recovery", &meta.endpoints(), &error))
}

async fn finish(meta: &MetaClient, args: &FinishRecovery) -> Result<Report, Failure> {
    let mut report = fetch_report(meta).await?;
    if report.awaits_clients && std::io::IsTerminal::is_terminal(&std::io::stderr()) {
        output::print_stderr("waiting for running clients to report, at most 30 s");
    }
    while report.awaits_clients {
        tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        report = fetch_report(meta).await?;
    }
    let accept_loss = args.accept_loss.iter().map(|volume| report.volume_id(volume));
    let request = admin::FinishRecoveryRequest {
        accept_loss: accept_loss.collect::<Result<_, _>>()?,
        lost: confirm_lost_devices(&report, &args.give_up, &args.accept_loss)?,
    };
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
    let request = admin::AdoptVolumeRequest {
        volume_id: report.volume_id(&args.volume)?,
        lost: confirm_lost_devices(
            &report,
            &args.give_up,
            args.accept_loss.then(|| args.volume.clone()).as_slice(),
        )?,
        accept_loss: args.accept_loss,
    };
    let response = meta.adopt_volume(request).await;
    let volume = response.map_err(|error| Failure::of_meta("adopt the volume", &meta.endpoints(), &error))?;
    let message = format!("volume {} is served as {}\n", volume.id, volume.name);
    output::show(global.json, &Json(&volume), || message)
}

/// Resolves the devices that the operator declares permanently lost (`--lost`) to full UUIDs, and returns them. Prompts
/// the operator to confirm the data loss that may follow from giving up these devices, and from serving the volumes in
/// `accept_loss` although they may lack acknowledged writes.
fn confirm_lost_devices(report: &Report, args: &GiveUpArgs, accept_loss: &[String]) -> Result<Vec<String>, Failure> {
    let lost = args.lost.iter().map(|device| Ok(report.device(device)?.to_string()));
    let lost: Vec<String> = lost.collect::<Result<_, Failure>>()?;
    if !lost.is_empty() {
        let devices = count(lost.len() as u64, "device");
        confirm(
            &format!("{}Give up only what is switched off. Give up {devices}?", report.risk()),
            args.yes,
        )?;
    }
    if !accept_loss.is_empty() {
        confirm(
            &format!(
                "Serve {} although acknowledged writes may be missing?",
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
        "the late replicas, which may be newer,"
    } else {
        "all data"
    };
    let prompt = format!("Erase {what} of volume {} for good?", report.volume_message(volume_id));
    let response = super::run_confirmed(meta, "discard the replicas", (&prompt, args.yes), async |meta| {
        meta.discard_found(admin::DiscardFoundRequest { volume_id }).await
    });
    response.await.map(Report)
}
