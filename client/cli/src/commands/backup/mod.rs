//! `cairn backup`: argument definitions, and the admin API calls that list backups and enqueue backup jobs.

mod direct;
mod jobs;
mod renamed;
mod restore_all;
mod sets;
mod text;

use std::time::Instant;

use cairn_api::admin::*;
use cairn_api::{ClientError, Code, Json, MetaClient};
use cairn_ops::snapshots::request_id;
use cairn_ops::volumes::{failed, retry_while_in_use};
use cairn_ops::{Failure, FailureKind};
use clap::{Args, Subcommand};
use jobs::WaitArgs;
use text::{BackupName, parse_time, pick};

use super::{block_on, combine_failures};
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
    /// Cancel a job; a cancelled restore leaves no volume behind, and no change in an existing one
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
If a volume can't be backed up, the others still are, and the command fails.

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
    /// First take the volume's backup series back from a restored volume that has taken it over, as in a drill
    #[arg(long)]
    take_back: bool,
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

/// Restore a backup to a new volume, or into an existing one
#[derive(Args, Debug)]
#[command(after_help = "\
A new volume is named NAME.restoring until the restore is complete. Only --in-place overwrites an existing volume.

Example:
  cairn backup restore demo@latest demo2
  cairn backup restore demo@latest demo3 --now
  cairn backup restore demo@latest demo --in-place
  cairn backup restore db@20261224T180000Z db --store s3 --take-over
  cairn backup restore web@latest --set --suffix -test
  cairn backup restore --all --store s3 --take-over")]
pub(crate) struct Restore {
    /// Backup to restore: VOLUME@NAME or VOLUME@latest
    #[arg(value_parser = BackupName::parse_full, required_unless_present = "all")]
    backup: Option<BackupName>,
    /// Name of the new volume. Without a `TENANT/` prefix, it belongs to the original volume's tenant
    #[arg(required_unless_present_any = ["all", "set"])]
    name: Option<String>,
    #[command(flatten)]
    sets: sets::SetArgs,
    /// Restore the newest backup of every volume that this cluster lacks, under its old name and with its settings
    #[arg(long, conflicts_with_all = ["backup", "name", "series"])]
    all: bool,
    /// With --all: restore the volumes of this cluster; required if the store has backups of several
    #[arg(long, value_name = "NAME_OR_ID", conflicts_with = "backup")]
    cluster: Option<String>,
    /// With --all: leave out this volume; can be repeated
    #[arg(long, value_name = "VOLUME", conflicts_with = "backup")]
    exclude: Vec<String>,
    /// With --all: restore no labels, limits and schedules, as in a drill
    #[arg(long, conflicts_with_all = ["backup", "take_over", "settings"])]
    no_settings: bool,
    /// Give the new volume the labels, description, limits and schedules of the original
    #[arg(long)]
    settings: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    place: LocationArgs,
    /// Replace the original volume: get its settings, and continue its backup series. Further backups of the original
    /// to this store fail, until it takes the series back
    #[arg(long, conflicts_with = "as_of")]
    take_over: bool,
    /// Read the store as it was at this time: a timestamp such as 2026-12-24T18:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    as_of: Option<u64>,
    /// Overwrite the existing volume NAME, which must not be in use. It keeps its settings, and its current contents
    /// are kept as a snapshot for one day
    #[arg(long, conflicts_with_all = ["take_over", "profile", "settings", "all"])]
    in_place: bool,
    /// Make the volume usable at once, and fill it in the background. Until it is filled, its reads need a mover and
    /// the store
    #[arg(long, conflicts_with = "in_place")]
    now: bool,
    /// With --now: connect the volume NAME, which is still being filled, to its backup again. It keeps all writes
    #[arg(long, requires = "now")]
    #[arg(conflicts_with_all = ["all", "set", "take_over", "settings", "decrypt", "kek", "profile"])]
    resume: bool,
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
    /// Give the new volume the serial number of the original, as --set does
    #[arg(long)]
    keep_serial: bool,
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

/// Delete a backup, or all backups of a volume; other backups are not affected
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn backup delete demo@20261224T180000Z\n  cairn backup delete demo --all")]
pub(crate) struct Delete {
    /// Backup to delete, as VOLUME@NAME; with --all, just VOLUME. VOLUME@lost gives up the backups whose catalogs the
    /// store has lost
    backup: BackupName,
    /// Delete all backups of the volume in the store
    #[arg(long)]
    all: bool,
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
#[command(after_help = "Example:\n  cairn backup sweep --store local\n  cairn backup sweep --store local --grace 0s")]
pub(crate) struct Sweep {
    /// Backup store name; required if there is more than one
    #[arg(long)]
    store: Option<String>,
    #[command(flatten)]
    wait: WaitArgs,
    /// Keep the objects of deleted and unfinished backups only for this time; 0s frees all their space now [default:
    /// the store's `grace`, or 3d]
    #[arg(long, value_name = "TIME")]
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
            BackupCommand::Create(args) => return create(meta, json, args).await,
            BackupCommand::Restore(args) if args.all => return restore_all::run(meta, json, args).await,
            BackupCommand::Restore(args) if args.sets.set => return sets::run(meta, json, args).await,
            BackupCommand::Restore(args) => (vec![restore(meta, args).await?], &args.wait),
            BackupCommand::Verify(args) => (vec![verify(meta, args).await?], &args.wait),
            BackupCommand::Delete(args) => (vec![delete(meta, args).await?], &args.wait),
            BackupCommand::Sweep(args) => {
                let store = args.store.clone().unwrap_or_default();
                let id = request_id();
                let grace_ms = args.grace.map(|grace| grace.as_ms());
                let job = meta.sweep_store(SweepStoreRequest { store, id, grace_ms }).await;
                (
                    vec![job.map_err(map_error(meta, "delete unreferenced objects from the backup store"))?],
                    &args.wait,
                )
            }
            BackupCommand::List(args) => {
                let all = list(meta, &args.place, args.volume.as_deref().unwrap_or(""), args.as_of).await?;
                return text::print_list(json, args, &all);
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

async fn create(meta: &MetaClient, json: bool, args: &Create) -> Result<(), Failure> {
    let mut failures = Vec::new();
    let result = match queue_backups(meta, args, &mut failures).await {
        Ok(queued) if queued.is_empty() => Ok(()),
        Ok(queued) => jobs::follow(meta, json, queued, &args.wait).await,
        Err(failure) => Err(failure),
    };
    failures.extend(result.err());
    combine_failures(failures)
}

/// Queues the backups of the volumes that the cluster accepts, and adds the others to `refused`.
async fn queue_backups(meta: &MetaClient, args: &Create, refused: &mut Vec<Failure>) -> Result<Vec<Job>, Failure> {
    let mut request = CreateBackupsRequest {
        volumes: args.volumes.clone(),
        store: args.to.clone().unwrap_or_default(),
        id: request_id(),
        full: args.full,
        freeze: args.freeze,
        take_back: args.take_back,
        omitted_volumes: 0,
    };
    let began = Instant::now();
    let mut said = String::new();
    loop {
        let response = meta
            .create_backups(request.clone())
            .await
            .map_err(map_error(meta, "create the backup"))?;
        let gone = Vec::from_iter(
            request
                .volumes
                .extract_if(.., |name| response.refused.contains_key(name)),
        );
        if !gone.is_empty() {
            let failure = |name: &String| Failure::of_job(&format!("the backup of `{name}`"), &response.refused[name]);
            refused.extend(gone.iter().map(failure));
            if request.volumes.is_empty() {
                return Ok(Vec::new());
            }
            request.omitted_volumes += gone.len() as u32;
            request.id = request_id();
            continue;
        }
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
    let request = ListBackupsRequest {
        store: place.store.clone().unwrap_or_default(),
        volume: volume.to_string(),
        series: place.series.clone().unwrap_or_default(),
        as_of_unix_ms,
        ..Default::default()
    };
    list_pages(meta, request).await
}

async fn list_pages(meta: &MetaClient, request: ListBackupsRequest) -> Result<ListBackupsResponse, Failure> {
    let mut all = ListBackupsResponse::default();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let page = with_store_deadline(meta)
            .list_backups(ListBackupsRequest {
                after,
                ..request.clone()
            })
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
    let listed = list(meta, place, &wanted.volume, as_of).await?;
    let found = pick(&listed, wanted)?;
    renamed::check(meta, place, &wanted.volume, found).await?;
    Ok(selector_of(found))
}

fn selector_of(backup: &StoredBackup) -> BackupSelector {
    BackupSelector {
        store: backup.store.clone(),
        series: backup.series.clone(),
        name: backup.name.clone(),
    }
}

async fn restore(meta: &MetaClient, args: &Restore) -> Result<Job, Failure> {
    let (wanted, name) = args
        .backup
        .as_ref()
        .zip(args.name.as_ref())
        .expect("both are required without --all and --set");
    queue_restore(meta, args, find(meta, &args.place, wanted, args.as_of).await?, name).await
}

/// Queues the restore of `backup` to the volume `name`. Prompts for confirmation if a take-over may stop the backups of
/// another volume.
async fn queue_restore(meta: &MetaClient, args: &Restore, backup: BackupSelector, name: &str) -> Result<Job, Failure> {
    let client = with_store_deadline(meta);
    let mut request = restore_request(args, backup, name);
    // The restore of a set prompts once for all of its volumes.
    if args.in_place && !args.sets.set {
        let prompt = format!("Overwrite volume {name}? The current contents will be kept as a snapshot for one day.");
        output::confirm(&prompt, args.yes)?;
    }
    if args.resume && args.skip_damaged {
        let prompt = format!("Fill the damaged ranges of {name} with zeroes? A later repair can't undo that.");
        output::confirm(&prompt, args.yes)?;
    }
    let mut response = retry_while_in_use(async || client.restore_backup(request.clone()).await).await;
    if let Err(error) = &response
        && error.code == Code::SeriesInUse
    {
        output::confirm(&format!("{}. Take the backups over?", error.message), args.yes)?;
        request.force = true;
        response = client.restore_backup(request).await;
    }
    response.map_err(map_error(meta, "restore the backup"))
}

fn restore_request(args: &Restore, backup: BackupSelector, name: &str) -> RestoreBackupRequest {
    RestoreBackupRequest {
        backup: Some(backup),
        name: name.to_string(),
        options: Some(RestoreOptions {
            take_over: args.take_over,
            // The copy of a whole VM must find its disks.
            keep_serial: args.sets.set || args.keep_serial,
            as_of_unix_ms: args.as_of,
            decrypt: args.decrypt,
            skip_damaged: args.skip_damaged,
            in_place: args.in_place,
            now: args.now,
            resume: args.resume,
            kek: args.kek.clone(),
            profile: args.profile.clone(),
            settings: args.settings || (args.all && !args.no_settings),
        }),
        id: request_id(),
        force: args.yes,
    }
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
    let volume = &args.backup.volume;
    if args.all == args.backup.name.is_some() {
        return Err(Failure::usage(format!(
            "specify one backup as {volume}@NAME, or all backups as `{volume} --all`"
        )));
    }
    let listed = list(meta, &args.place, volume, None).await?;
    let mut wanted = args.backup.clone();
    let lost = wanted.name.take_if(|name| name == cairn_api::names::LOST);
    let found = pick(&listed, &wanted)?;
    renamed::check(meta, &args.place, volume, found).await?;
    let mut backup = selector_of(found);
    let mut subject = format!("backup {volume}@{}", found.name);
    if let Some(name) = lost {
        subject = format!("the data of all backups of `{volume}` whose catalogs were lost");
        backup.name = name;
    }
    if args.all {
        if found.volume != *volume {
            let message = format!(
                "volume `{}` has taken over the backups of `{volume}`, or had that name",
                found.volume
            );
            return Err(Failure::new(FailureKind::Refused, message).hint(format!(
                "To delete the backups of both, run `cairn backup delete {} --all --series {}`.",
                found.volume, found.series
            )));
        }
        let count = listed.backups.iter().filter(|it| it.series == found.series).count();
        subject = format!("ALL backups of `{volume}` ({count})");
        backup.name.clear();
    }
    if found.cluster_id != meta.identity().cluster().to_string() {
        subject += &format!(" of ANOTHER cluster ({}, {})", found.cluster_name, found.cluster_id);
    }
    output::confirm(&format!("Delete {subject} in store {}?", found.store), args.yes)?;
    let request = DeleteBackupRequest {
        backup: Some(backup),
        id: request_id(),
        all: args.all,
    };
    with_store_deadline(meta)
        .delete_backup(request)
        .await
        .map_err(map_error(meta, "delete the backup"))
}
