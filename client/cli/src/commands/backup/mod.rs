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
    /// End a job. A restore leaves no volume
    #[command(after_help = "Example:\n  cairn backup cancel 7")]
    Cancel {
        /// Its number, as `cairn backup jobs` shows it
        job: u64,
    },
}

/// Back up volumes, all at one instant
#[derive(Args, Debug)]
#[command(after_help = "\
A mover uploads what has changed since the last backup. Ctrl-C ends only the watching.

Example:
  cairn backup create demo --to local
  cairn backup create db log --to s3 --freeze")]
pub(crate) struct Create {
    /// Up to 64 volumes, or `_metadata` for the cluster's metadata
    #[arg(required = true)]
    volumes: Vec<String>,
    /// The store; needed if there are several
    #[arg(long, value_name = "STORE", alias = "store")]
    to: Option<String>,
    /// Upload everything, and share nothing with earlier backups
    #[arg(long)]
    full: bool,
    /// Freeze the guests' file systems for the snapshot, through libvirt and the guest agent
    #[arg(long)]
    freeze: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Where a backup is.
#[derive(Args, Debug)]
pub(crate) struct LocationArgs {
    /// The store; needed if there are several
    #[arg(long, alias = "from")]
    store: Option<String>,
    /// Only this series; needed if two volumes have had the name
    #[arg(long, value_name = "ID")]
    series: Option<String>,
}

/// List the backups in a store, also those of deleted volumes and of other clusters
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup list\n  cairn backup list demo --store local")]
pub(crate) struct List {
    /// Only the backups of this volume
    volume: Option<String>,
    #[command(flatten)]
    place: LocationArgs,
    /// List what the store had then, as 2026-12-24T18:00:00Z, or as 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    as_of: Option<u64>,
    #[command(flatten)]
    direct: direct::DirectStoreArgs,
}

/// Make a new volume from a backup
#[derive(Args, Debug)]
#[command(after_help = "\
A restore never overwrites. The volume is called NAME.restoring until it is complete.

Example:
  cairn backup restore demo@latest demo2
  cairn backup restore db@20261224T180000Z db --store s3 --take-over")]
pub(crate) struct Restore {
    /// VOLUME@NAME, or VOLUME@latest
    #[arg(value_parser = BackupName::parse_full)]
    backup: BackupName,
    /// The name of the new volume. Without `TENANT/` it gets the tenant of the old one
    name: String,
    #[command(flatten)]
    place: LocationArgs,
    /// Let the new volume continue the series. Backups of the old volume to this store fail from then on
    #[arg(long, conflicts_with = "as_of")]
    take_over: bool,
    /// Read what the store had then, as 2026-12-24T18:00:00Z, or as 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    as_of: Option<u64>,
    /// Do not encrypt the new volume, though the old one was encrypted
    #[arg(long, conflicts_with = "kek")]
    decrypt: bool,
    /// Encrypt the new volume under this KEK, instead of that of the old one
    #[arg(long, value_name = "NAME")]
    kek: Option<String>,
    /// Place the new volume by this profile, instead of the settings of the old one
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// Write zeroes in the place of damaged and lost blocks, and say where
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Read backups, and check each byte
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup verify\n  cairn backup verify demo@latest --against-volume")]
pub(crate) struct Verify {
    /// VOLUME@NAME, or VOLUME for all its backups; without it the whole store
    backup: Option<BackupName>,
    #[command(flatten)]
    place: LocationArgs,
    /// Also compare the backup with the blocks of its volume that have not changed since
    #[arg(long, requires = "backup", conflicts_with = "url")]
    against_volume: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    direct: direct::DirectStoreArgs,
}

/// Delete a backup. No other backup needs it
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup delete demo@20261224T180000Z")]
pub(crate) struct Delete {
    /// VOLUME@NAME
    #[arg(value_parser = BackupName::parse_full)]
    backup: BackupName,
    #[command(flatten)]
    place: LocationArgs,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Delete the objects that no backup needs. The cluster does that once a day
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup sweep --store local")]
pub(crate) struct Sweep {
    /// The store; needed if there are several
    #[arg(long)]
    store: Option<String>,
    #[command(flatten)]
    wait: WaitArgs,
    /// With --url: how long the objects of a deleted backup stay [default: 3d]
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
                (vec![job.map_err(map_error(meta, "sweep the store"))?], &args.wait)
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
                    JobState::Cancelled => format!("job {} is cancelled\n", job.id),
                    _ => format!("job {} had ended already: see `cairn backup jobs --all`\n", job.id),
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
            .map_err(map_error(meta, "make the backup"))?;
        let Some(waits_for) = response.waits_for else {
            return Ok(response.jobs);
        };
        let message = format!("the snapshot for the backup waits for {waits_for}");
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
