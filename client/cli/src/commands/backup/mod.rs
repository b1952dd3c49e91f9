//! `cairn backup`: argument definitions, and the admin API calls that list backups and enqueue backup jobs.

mod direct;
mod jobs;
mod text;

use std::time::Instant;

use cairn_api::admin::*;
use cairn_api::{ClientError, Json, MetaClient};
use cairn_ops::snapshots::request_id;
use cairn_ops::volumes::failed;
use cairn_ops::{Failure, FailureKind};
use clap::{Args, Subcommand};
use jobs::WaitArgs;
use text::{BackupName, parse_time, pick};

use super::block_on;
use crate::args::Global;
use crate::context::meta_client;
use crate::limits::{BACKUP_SNAPSHOT_BOUND, STORE_DEADLINE};
use crate::output;

#[derive(Subcommand, Debug)]
pub(crate) enum BackupCommand {
    Create(Create),
    #[command(visible_alias = "ls")]
    List(List),
    Restore(Restore),
    Export(direct::Export),
    Verify(Verify),
    #[command(visible_alias = "rm")]
    Delete(Delete),
    Sweep(Sweep),
    Jobs(jobs::Jobs),
    /// Cancel a job; a cancelled restore leaves no volume behind
    #[command(after_help = "Example:\n  cairn backup cancel 7")]
    Cancel {
        /// Job ID, as shown by `cairn backup jobs`
        job: u64,
    },
}

/// Back up one or more volumes at the same point in time
#[derive(Args, Debug)]
#[command(after_help = "\
A mover uploads the data that has changed since the last backup. Ctrl-C stops watching, but does not cancel the job.

Example:
  cairn backup create demo --to local
  cairn backup create db log --to s3 --freeze")]
pub(crate) struct Create {
    /// Volumes to back up (up to 64), or `_metadata` for the cluster metadata
    #[arg(required = true)]
    volumes: Vec<String>,
    /// Destination backup store; required if there is more than one
    #[arg(long, value_name = "STORE", alias = "store")]
    to: Option<String>,
    /// Create a full backup: upload all data, and share none with earlier backups
    #[arg(long)]
    full: bool,
    /// Freeze the guests' file systems while the snapshot is taken, using libvirt and the guest agent
    #[arg(long)]
    freeze: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Where a backup is.
#[derive(Args, Debug)]
pub(crate) struct LocationArgs {
    /// Backup store name; required if there is more than one
    #[arg(long, alias = "from")]
    store: Option<String>,
    /// ID of the backup series (all backups of one volume); required if several volumes have had the same name
    #[arg(long, value_name = "ID")]
    series: Option<String>,
}

/// List the backups in a store, including those of deleted volumes and other clusters
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup list\n  cairn backup list demo --store local")]
pub(crate) struct List {
    /// List only the backups of this volume
    volume: Option<String>,
    #[command(flatten)]
    place: LocationArgs,
    /// List the store as it was at this time: a timestamp such as 2026-12-24T18:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    as_of: Option<u64>,
    #[command(flatten)]
    direct: direct::DirectStoreArgs,
}

/// Restore a backup to a new volume
#[derive(Args, Debug)]
#[command(after_help = "\
A restore never overwrites an existing volume. The new volume is named NAME.restoring until the restore is complete.

Example:
  cairn backup restore demo@latest demo2
  cairn backup restore db@20261224T180000Z db --store s3 --take-over")]
pub(crate) struct Restore {
    /// Backup to restore: VOLUME@NAME or VOLUME@latest
    #[arg(value_parser = BackupName::parse_full)]
    backup: BackupName,
    /// Name of the new volume. Without a `TENANT/` prefix, it belongs to the original volume's tenant
    name: String,
    #[command(flatten)]
    place: LocationArgs,
    /// Continue the original volume's backup series with the new volume. Further backups of the original volume to this
    /// store will fail
    #[arg(long, conflicts_with = "as_of")]
    take_over: bool,
    /// Read the store as it was at this time: a timestamp such as 2026-12-24T18:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    as_of: Option<u64>,
    /// Do not encrypt the new volume, even if the original volume was encrypted
    #[arg(long, conflicts_with = "kek")]
    decrypt: bool,
    /// Encrypt the new volume with this key-encryption key instead of the original volume's
    #[arg(long, value_name = "NAME")]
    kek: Option<String>,
    /// Use this placement profile for the new volume instead of the original volume's settings
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// Replace corrupt or missing blocks with zeroes, and report their locations
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Verify the integrity of backups by reading all their data
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup verify\n  cairn backup verify demo@latest --against-volume")]
pub(crate) struct Verify {
    /// Backup to verify: VOLUME@NAME, or VOLUME for all backups of a volume; if omitted, the entire store is verified
    backup: Option<BackupName>,
    #[command(flatten)]
    place: LocationArgs,
    /// Also compare the backup with the live volume, for blocks that have not changed since the backup
    #[arg(long, requires = "backup", conflicts_with = "url")]
    against_volume: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    direct: direct::DirectStoreArgs,
}

/// Delete a backup; other backups are not affected
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup delete demo@20261224T180000Z")]
pub(crate) struct Delete {
    /// Backup to delete, as VOLUME@NAME
    #[arg(value_parser = BackupName::parse_full)]
    backup: BackupName,
    #[command(flatten)]
    place: LocationArgs,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Delete store objects that no backup references (also runs automatically once a day)
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup sweep --store local")]
pub(crate) struct Sweep {
    /// Backup store name; required if there is more than one
    #[arg(long)]
    store: Option<String>,
    #[command(flatten)]
    wait: WaitArgs,
    /// With --url: grace period before the objects of a deleted backup are removed [default: 3d]
    #[arg(long, value_name = "TIME", requires = "url")]
    grace: Option<cairn_cli::config::Span>,
    #[command(flatten)]
    direct: direct::DirectStoreArgs,
}

pub(crate) fn run(global: &Global, command: &BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::Export(args) => block_on(direct::export(global, args)),
        BackupCommand::List(args) if args.direct.url.is_some() => block_on(direct::list(global, args)),
        BackupCommand::Verify(args) if args.direct.url.is_some() => block_on(direct::verify(global, args)),
        BackupCommand::Sweep(args) if args.direct.url.is_some() => block_on(direct::sweep(global, args)),
        _ => run_via_cluster(global, command),
    }
}

fn run_via_cluster(global: &Global, command: &BackupCommand) -> Result<(), Failure> {
    let meta = &meta_client(global)?;
    let json = global.json;
    block_on(async {
        let (queued, wait) = match command {
            BackupCommand::Create(args) => (create(meta, args).await?, &args.wait),
            BackupCommand::Restore(args) => (vec![restore(meta, args).await?], &args.wait),
            BackupCommand::Verify(args) => (vec![verify(meta, args).await?], &args.wait),
            BackupCommand::Delete(args) => (vec![delete(meta, args).await?], &args.wait),
            BackupCommand::Sweep(args) => {
                let store = args.store.clone().unwrap_or_default();
                let id = request_id();
                let job = meta.sweep_store(SweepStoreRequest { store, id }).await;
                (
                    vec![job.map_err(map_error(meta, "delete unreferenced objects from the backup store"))?],
                    &args.wait,
                )
            }
            BackupCommand::List(args) => {
                let all = list(meta, &args.place, args.volume.as_deref().unwrap_or(""), args.as_of).await?;
                return text::print_list(json, &all);
            }
            BackupCommand::Export(_) => unreachable!("an export needs no cluster"),
            BackupCommand::Jobs(args) => return jobs::list(meta, json, args).await,
            BackupCommand::Cancel { job } => {
                let job = meta.cancel_job(CancelJobRequest { id: *job }).await;
                let job = job.map_err(map_error(meta, "cancel the job"))?;
                return output::show(json, &Json(&job), || match job.state() {
                    JobState::Cancelled => format!("cancelled job {}\n", job.id),
                    _ => format!("job {} has already finished: see `cairn backup jobs --all`\n", job.id),
                });
            }
        };
        jobs::follow(meta, json, queued, wait).await
    })
}

fn map_error<'a>(meta: &'a MetaClient, doing: &'a str) -> impl Fn(ClientError) -> Failure + 'a {
    move |error| failed(meta, doing.to_string(), &error)
}

/// Returns a copy of the metadata client `meta` with the longer timeout `STORE_DEADLINE`, for requests whose response
/// must wait until a mover (the process that runs backup jobs) has read the backup store.
fn with_store_deadline(meta: &MetaClient) -> MetaClient {
    meta.clone().with_deadline(STORE_DEADLINE)
}

async fn create(meta: &MetaClient, args: &Create) -> Result<Vec<Job>, Failure> {
    let request = CreateBackupsRequest {
        volumes: args.volumes.clone(),
        store: args.to.clone().unwrap_or_default(),
        id: request_id(),
        full: args.full,
        freeze: args.freeze,
    };
    let began = Instant::now();
    let mut said = String::new();
    loop {
        let response = meta
            .create_backups(request.clone())
            .await
            .map_err(map_error(meta, "create the backup"))?;
        let Some(waits_for) = response.waits_for else {
            return Ok(response.jobs);
        };
        let message = format!("the snapshot for the backup is waiting for {waits_for}");
        if began.elapsed() >= BACKUP_SNAPSHOT_BOUND {
            return Err(Failure::new(FailureKind::Unreachable, message).hint("See `cairn status`, and try again."));
        }
        if std::mem::replace(&mut said, waits_for) != said {
            output::print_stderr(message);
        }
    }
}

async fn list(
    meta: &MetaClient,
    place: &LocationArgs,
    volume: &str,
    as_of_unix_ms: Option<u64>,
) -> Result<ListBackupsResponse, Failure> {
    let mut all = ListBackupsResponse::default();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let request = ListBackupsRequest {
            store: place.store.clone().unwrap_or_default(),
            volume: volume.to_string(),
            series: place.series.clone().unwrap_or_default(),
            after,
            as_of_unix_ms,
        };
        let page = with_store_deadline(meta)
            .list_backups(request)
            .await
            .map_err(map_error(meta, "list the backups"))?;
        all.backups.extend(page.backups);
        all.unreadable.extend(page.unreadable);
        next = page.next;
    }
    Ok(all)
}

async fn find(
    meta: &MetaClient,
    place: &LocationArgs,
    wanted: &BackupName,
    as_of: Option<u64>,
) -> Result<BackupSelector, Failure> {
    let StoredBackup {
        store, series, name, ..
    } = pick(&list(meta, place, &wanted.volume, as_of).await?, wanted)?.clone();
    Ok(BackupSelector { store, series, name })
}

async fn restore(meta: &MetaClient, args: &Restore) -> Result<Job, Failure> {
    let request = RestoreBackupRequest {
        backup: Some(find(meta, &args.place, &args.backup, args.as_of).await?),
        name: args.name.clone(),
        options: Some(RestoreOptions {
            take_over: args.take_over,
            as_of_unix_ms: args.as_of,
            decrypt: args.decrypt,
            skip_damaged: args.skip_damaged,
            kek: args.kek.clone(),
            profile: args.profile.clone(),
        }),
        id: request_id(),
    };
    with_store_deadline(meta)
        .restore_backup(request)
        .await
        .map_err(map_error(meta, "restore the backup"))
}

async fn verify(meta: &MetaClient, args: &Verify) -> Result<Job, Failure> {
    let mut backup = match &args.backup {
        Some(wanted) => find(meta, &args.place, wanted, None).await?,
        None => BackupSelector {
            store: args.place.store.clone().unwrap_or_default(),
            series: args.place.series.clone().unwrap_or_default(),
            name: String::new(),
        },
    };
    if args.backup.as_ref().is_some_and(|it| it.name.is_none()) {
        backup.name.clear();
    }
    let request = VerifyBackupsRequest {
        backup: Some(backup),
        against_volume: args.against_volume,
        id: request_id(),
    };
    with_store_deadline(meta)
        .verify_backups(request)
        .await
        .map_err(map_error(meta, "verify the backups"))
}

async fn delete(meta: &MetaClient, args: &Delete) -> Result<Job, Failure> {
    let backup = find(meta, &args.place, &args.backup, None).await?;
    let prompt = format!(
        "Delete backup {}@{} in store {}?",
        args.backup.volume, backup.name, backup.store
    );
    output::confirm(&prompt, args.yes)?;
    let request = DeleteBackupRequest {
        backup: Some(backup),
        id: request_id(),
    };
    with_store_deadline(meta)
        .delete_backup(request)
        .await
        .map_err(map_error(meta, "delete the backup"))
}
