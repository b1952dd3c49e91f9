//! `cairn snapshot`: creates, lists, locks, publishes, rolls back to and deletes snapshots.

use cairn_api::{Json, MetaClient, admin};
use cairn_cli::config::Span;
use cairn_ops::settle::{Obstacle, look_up_settled};
use cairn_ops::snapshots::{self, SnapshotName, all, by_id, find, with_wait_notice};
use cairn_ops::volumes::{failed, retry_while_in_use};
use cairn_ops::{Failure, Ops};
use cairn_proto::units::ByteSize;
use clap::{Args, Subcommand};
use serde_json::json;

use super::{block_on, combine_failures, label, note_failure, run_confirmed, size_if_known, utc};
use crate::args::Global;
use crate::context;
use crate::output::{self, Table};

/// Help text of `cairn snapshot`. A test runs the indented example commands in order.
pub(crate) const SNAPSHOT_HELP: &str = "\
A snapshot is a crash-consistent, point-in-time copy of a volume. The guest keeps running while it is taken.
It is named VOLUME@NAME, and uses space only for data overwritten later. Exports serve it as a read-only disk.

Create a snapshot and list it:
  cairn snapshot create demo@monday
  cairn snapshot list demo
Stop the guest, then roll back to the snapshot (this can be undone):
  cairn snapshot rollback demo@monday
Clone it to a new volume, without copying data:
  cairn volume clone demo@monday test
Export it to an image file:
  cairn volume export demo@monday -o monday.qcow2
Clean up. A clone depends on its snapshot, so delete the clone first:
  cairn volume delete test --now
  cairn snapshot delete demo@monday

See `cairn schedule --help` for scheduled snapshots.";

#[derive(Subcommand, Debug)]
pub(crate) enum SnapshotCommand {
    /// Create a snapshot of one volume, or of several volumes at the same point in time
    Create(CreateSnapshots),
    /// List snapshots, oldest first
    #[command(
        visible_alias = "ls",
        after_help = "\
WRITTEN is the data written since the previous snapshot. RECLAIMABLE is the space freed by deleting only this
snapshot. Both are per replica, and are updated with a delay.

Example:
  cairn snapshot list demo"
    )]
    List {
        /// List only the snapshots of this volume
        volume: Option<String>,
    },
    /// Roll a volume back to a snapshot; newer snapshots are kept
    Rollback(RollBack),
    /// Lock a snapshot against deletion; only the cluster key can end a lock early
    #[command(after_help = "Example:\n  cairn snapshot lock demo@monday --until 30d")]
    Lock {
        /// Snapshot to lock
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// Duration of the lock, counted from now, such as 12h or 30d; at most the setting max-lock
        #[arg(long, value_name = "TIME")]
        until: Span,
    },
    /// End the locks of snapshots before their time; requires the cluster key
    Unlock(UnlockSnapshots),
    /// Make a snapshot public (readable by all tenants) or private
    #[command(after_help = "Example:\n  cairn snapshot set golden@v1 --public")]
    Set {
        /// Snapshot to modify
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// Allow all tenants to read and clone the snapshot. With `false`, other tenants lose read access but keep
        /// their existing clones
        #[arg(long, required = true, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        public: Option<bool>,
    },
    /// Delete snapshots; the volume and its other snapshots are not affected
    #[command(visible_alias = "rm")]
    Delete(DeleteSnapshots),
}

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  cairn snapshot create demo@monday\n  cairn snapshot create db@v2 log@v2 --expire 7d"
)]
pub(crate) struct CreateSnapshots {
    /// Volume name and name of the new snapshot
    #[arg(required = true, value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Delete the snapshot automatically after this duration, such as 12h or 7d
    #[arg(long, value_name = "TIME")]
    pub(crate) expire: Option<Span>,
    /// Freeze the guest's file systems during the snapshot (for at most 10 s), using libvirt and the guest agent
    #[arg(long)]
    pub(crate) freeze: bool,
    /// Label to set on the snapshot, for use by other tools; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// How long to wait for the snapshot if the client that has the volume attached has crashed
    #[arg(long, value_name = "TIME", default_value = "2m")]
    pub(crate) timeout: Span,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Stop the guest first. The current contents are kept for one day as the snapshot undone-TIME: roll back to that
snapshot to undo the rollback.

Example:
  cairn snapshot rollback demo@monday")]
pub(crate) struct RollBack {
    /// Snapshots to roll back to, one per volume
    #[arg(required = true, value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Roll back even if the volume is in use; all further I/O of its guest fails
    #[arg(long)]
    pub(crate) force: bool,
    /// Do not keep a snapshot of the current state; the rollback cannot be undone
    #[arg(long)]
    pub(crate) no_undo: bool,
    /// How long to wait for the replicas to be in sync
    #[arg(long, value_name = "TIME", default_value = "2m")]
    pub(crate) timeout: Span,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn snapshot delete demo@monday\n  cairn snapshot delete --all demo")]
pub(crate) struct DeleteSnapshots {
    /// Snapshots or bookmarks to delete
    #[arg(required_unless_present = "all", value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Delete all snapshots and bookmarks of this volume, except for the points of its mirror
    #[arg(long, value_name = "VOLUME", conflicts_with = "snapshots")]
    pub(crate) all: Option<String>,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Free the snapshot's space, but keep a bookmark as the base for the next incremental backup
    #[arg(long)]
    pub(crate) keep_bookmark: bool,
    /// If the snapshot has clones, hide it now and delete it when no clone depends on it any more
    #[arg(long, conflicts_with = "keep_bookmark")]
    pub(crate) when_unused: bool,
    /// Delete the snapshot even if a client is reading it, or if a metadata recovery may have missed one of its clones
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn snapshot unlock demo@monday\n  cairn snapshot unlock --all demo")]
pub(crate) struct UnlockSnapshots {
    /// Snapshots to unlock
    #[arg(required_unless_present = "all", value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Unlock all snapshots of this volume
    #[arg(long, value_name = "VOLUME", conflicts_with = "snapshots")]
    pub(crate) all: Option<String>,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
}

pub(crate) fn run(global: &Global, command: &SnapshotCommand) -> Result<(), Failure> {
    let ops = &context::ops(global)?;
    let meta = &ops.meta;
    block_on(async {
        match command {
            SnapshotCommand::Create(args) => create(global, ops, args).await,
            SnapshotCommand::List { volume } => {
                let snapshots = all(meta, volume.as_deref()).await?;
                show(global, &snapshots, table(&snapshots))
            }
            SnapshotCommand::Rollback(args) => roll_back(global, ops, args).await,
            SnapshotCommand::Lock { snapshot, until } => {
                let request = admin::LockSnapshotRequest {
                    snapshot: Some(snapshots::by_name(snapshot)),
                    length_ms: until.as_ms(),
                };
                let response = meta.lock_snapshot(request).await;
                let locked = response.map_err(|error| failed(meta, format!("lock snapshot {snapshot}"), &error))?;
                let mut text = format!(
                    "snapshot {snapshot} is locked against deletion until {}\n",
                    utc(locked.locked_until_unix_ms())
                );
                if locked.unconfirmed {
                    text += "The storage devices have not confirmed the snapshot yet: check its status with `cairn \
                         snapshot list`.\n";
                }
                show(global, &[locked], text)
            }
            SnapshotCommand::Unlock(args) => unlock(global, meta, args).await,
            SnapshotCommand::Set { snapshot, public } => {
                let request = admin::PublishSnapshotRequest {
                    snapshot: Some(snapshots::by_name(snapshot)),
                    public: *public == Some(true),
                };
                let response = meta.publish_snapshot(request).await;
                let set = response.map_err(|error| failed(meta, format!("change snapshot {snapshot}"), &error))?;
                let text = format!(
                    "snapshot {snapshot} is now {}\n",
                    if set.public { "public" } else { "private" }
                );
                show(global, &[set], text)
            }
            SnapshotCommand::Delete(args) => delete(global, meta, args).await,
        }
    })
}

fn show(global: &Global, snapshots: &[admin::Snapshot], text: String) -> Result<(), Failure> {
    output::show(
        global.json,
        &json!({ "snapshots": Vec::from_iter(snapshots.iter().map(Json)) }),
        || text,
    )
}

pub(super) fn name(snapshot: &admin::Snapshot) -> String {
    format!("{}@{}", snapshot.volume, snapshot.name)
}

fn names(snapshots: &[admin::Snapshot]) -> String {
    Vec::from_iter(snapshots.iter().map(name)).join(" ")
}

async fn create(global: &Global, ops: &Ops, args: &CreateSnapshots) -> Result<(), Failure> {
    let taken = snapshots::take(
        ops,
        &args.snapshots,
        args.labels.iter().cloned().collect(),
        args.expire.map(|it| it.0),
        args.freeze,
        args.timeout.0,
    )
    .await?;
    let time = taken.first().map(|first| utc(first.taken_unix_ms)).unwrap_or_default();
    for snapshot in &taken {
        if let Some(why) = &snapshot.freeze_failure {
            output::print_stderr(format!(
                "warning: snapshot {} is only crash-consistent, because the guest's file systems could not be \
                 frozen: {why}",
                name(snapshot)
            ));
        }
    }
    let how = if taken.iter().all(|it| it.frozen) {
        ", with guest file systems frozen"
    } else {
        ""
    };
    show(
        global,
        &taken,
        format!("created snapshot {} at {time}{how}\n", names(&taken)),
    )
}

fn table(snapshots: &[admin::Snapshot]) -> String {
    if snapshots.is_empty() {
        return "no snapshots: create one with `cairn snapshot create VOLUME@NAME`\n".to_string();
    }
    let headings = ["SNAPSHOT", "TAKEN", "SIZE", "WRITTEN", "RECLAIMABLE", "CLONES", "NOTE"];
    let mut table = Table::new(&headings).right(&[2, 3, 4, 5]);
    for snapshot in snapshots {
        let note = match snapshot.expires_unix_ms {
            _ if snapshot.bookmark => "bookmark only (no data), kept for incremental backups".to_string(),
            _ if snapshot.hidden => "deleted; retained while clones depend on it".to_string(),
            Some(end) => format!("expires {}", utc(end)),
            None => snapshot
                .schedule
                .as_ref()
                .map_or(String::new(), |name| format!("schedule {name}")),
        };
        let notes = [
            snapshot.frozen.then(|| "frozen".to_string()),
            snapshot
                .freeze_failure
                .as_ref()
                .map(|why| format!("file system freeze failed: {why}")),
            snapshot.unconfirmed.then(|| "unconfirmed".to_string()),
            snapshot.mirror_point.then(|| "mirror point".to_string()),
            snapshot.public.then(|| "public".to_string()),
            snapshot
                .locked_until_unix_ms
                .map(|end| format!("locked until {}", utc(end))),
            Some(note).filter(|note| !note.is_empty()),
        ];
        table.row([
            name(snapshot),
            utc(snapshot.taken_unix_ms),
            ByteSize(snapshot.size_bytes).to_string(),
            size_if_known(snapshot.new_bytes),
            size_if_known(snapshot.exclusive_bytes),
            snapshot.clones.to_string(),
            Vec::from_iter(notes.into_iter().flatten()).join("; "),
        ]);
    }
    table.render() + "WRITTEN and RECLAIMABLE are updated with a delay of a few seconds.\n"
}

async fn roll_back(global: &Global, ops: &Ops, args: &RollBack) -> Result<(), Failure> {
    let meta = &ops.meta;
    let mut snapshots = Vec::new();
    let mut targets = Vec::new();
    for name in &args.snapshots {
        let snapshot = find(meta, name).await?;
        let volume = look_up_settled(ops, "roll back", &name.volume, Obstacle::Both.unless(args.force)).await?;
        targets.push(admin::RollBackTarget {
            snapshot: Some(by_id(&snapshot)),
            generation: volume.generation,
            head: volume.layer,
        });
        snapshots.push(snapshot);
    }
    let to = names(&snapshots);
    let fate = if args.no_undo {
        "will be lost"
    } else {
        "will be kept as a snapshot for one day"
    };
    let doing = format!("roll back to {to}");
    let prompt = format!("Roll back to snapshot {to}? The current contents {fate}.");
    let response = run_confirmed(meta, &doing, (&prompt, args.yes), async |meta| {
        let id = snapshots::request_id();
        let request = admin::RollBackRequest {
            targets: targets.clone(),
            id,
            force: args.force,
            discard_undone: args.no_undo,
        };
        with_wait_notice(ops, meta.roll_back_and_wait(request, args.timeout.0)).await
    });
    let response = response.await?;
    output::show(global.json, &Json(&response), || match &response.undone[..] {
        [] => format!("rolled back to {to}\n"),
        undone => format!(
            "rolled back to {to}\nTo undo the rollback within one day, run: cairn snapshot rollback {}\n",
            names(undone)
        ),
    })
}

async fn unlock(global: &Global, meta: &MetaClient, args: &UnlockSnapshots) -> Result<(), Failure> {
    let mut snapshots = match &args.all {
        Some(volume) => all(meta, Some(volume)).await?,
        None => Vec::new(),
    };
    let mut failures = Vec::new();
    for name in &args.snapshots {
        snapshots.extend(note_failure(&mut failures, find(meta, name).await)?);
    }
    snapshots.retain(|snapshot| snapshot.locked_until_unix_ms.is_some());
    let subject = match &snapshots[..] {
        [] if !failures.is_empty() => return combine_failures(failures),
        [] => return show(global, &[], "none of these snapshots is locked\n".to_string()),
        [only] => format!("snapshot {}", name(only)),
        several => format!("{} snapshots", several.len()),
    };
    let request = admin::UnlockSnapshotsRequest {
        snapshots: snapshots.iter().map(by_id).collect(),
    };
    let doing = format!("unlock {subject}");
    let prompt = format!("Unlock {subject}? A snapshot that has expired or exceeds its schedule is deleted at once.");
    let response = run_confirmed(meta, &doing, (&prompt, args.yes), async |meta| {
        meta.unlock_snapshots(request.clone()).await
    });
    show(global, &response.await?.snapshots, format!("unlocked {subject}\n"))?;
    combine_failures(failures)
}

async fn delete(global: &Global, meta: &MetaClient, args: &DeleteSnapshots) -> Result<(), Failure> {
    let mut snapshots = match &args.all {
        Some(volume) => all(meta, Some(volume)).await?,
        None => Vec::new(),
    };
    snapshots.retain(|snapshot| !snapshot.hidden);
    let points = Vec::from_iter(snapshots.extract_if(.., |snapshot| snapshot.mirror_point));
    if !points.is_empty() {
        let points = names(&points);
        output::print_stderr(format!(
            "keeping {points}: the volume's mirror deletes its points by itself"
        ));
    }
    let mut failures = Vec::new();
    for name in &args.snapshots {
        snapshots.extend(note_failure(&mut failures, find(meta, name).await)?);
    }
    let snapshots = deletable(meta, args, snapshots, &mut failures).await?;
    if snapshots.is_empty() {
        combine_failures(failures)?;
        return show(global, &[], "no snapshots to delete\n".to_string());
    }
    failures
        .iter()
        .filter(|_| !args.yes)
        .for_each(|it| output::print_stderr(format!("warning: {}", it.message)));
    let request = args.request(&snapshots);
    let doing = format!("delete {}", names(&snapshots));
    let prompt = format!("Permanently delete snapshot {}?", names(&snapshots));
    run_confirmed(meta, &doing, (&prompt, args.yes), async |meta| {
        meta.delete_snapshots(request.clone()).await
    })
    .await?;
    let lines = snapshots.iter().map(|snapshot| match name(snapshot) {
        name if args.when_unused && snapshot.clones > 0 => {
            format!("snapshot {name} will be deleted once no clone depends on it\n")
        }
        name if args.keep_bookmark => format!("deleted snapshot {name}, and kept a bookmark for incremental backups\n"),
        name => format!("deleted {name}\n"),
    });
    show(global, &snapshots, lines.collect())?;
    combine_failures(failures)
}

impl DeleteSnapshots {
    fn request(&self, snapshots: &[admin::Snapshot]) -> admin::DeleteSnapshotsRequest {
        admin::DeleteSnapshotsRequest {
            snapshots: snapshots.iter().map(by_id).collect(),
            keep_bookmark: self.keep_bookmark,
            when_unused: self.when_unused,
            force: self.force,
        }
    }
}

/// Returns those of several `snapshots` whose deletion the cluster accepts, and adds the refusals to `failures`.
async fn deletable(
    meta: &MetaClient,
    args: &DeleteSnapshots,
    snapshots: Vec<admin::Snapshot>,
    failures: &mut Vec<Failure>,
) -> Result<Vec<admin::Snapshot>, Failure> {
    let check = async |some: &[admin::Snapshot]| {
        let request = args.request(some);
        meta.dry_run(async |meta| meta.delete_snapshots(request).await).await
    };
    if snapshots.len() < 2 || retry_while_in_use(async || check(&snapshots).await).await.is_ok() {
        return Ok(snapshots);
    }
    let mut accepted = Vec::new();
    for snapshot in snapshots {
        let checked = check(std::slice::from_ref(&snapshot)).await;
        let checked = checked.map_err(|error| failed(meta, format!("delete {}", name(&snapshot)), &error));
        accepted.extend(note_failure(failures, checked)?.map(|()| snapshot));
    }
    Ok(accepted)
}
