//! `cairn snapshot`: creates, lists, locks, publishes, rolls back to and deletes snapshots.

use cairn_api::{Json, MetaClient, admin};
use cairn_cli::config::Span;
use cairn_ops::settle::{Obstacle, look_up_settled};
use cairn_ops::snapshots::{self, SnapshotName, all, by_id, find, with_wait_notice};
use cairn_ops::volumes::failed;
use cairn_ops::{Failure, Ops};
use cairn_proto::units::ByteSize;
use clap::{Args, Subcommand};
use serde_json::json;

use super::{block_on, label, run_confirmed, size_if_known, utc};
use crate::args::Global;
use crate::context;
use crate::output::{self, Table};

/// Help text of `cairn snapshot`. A test runs the indented example commands in order.
pub(crate) const SNAPSHOT_HELP: &str = "\
A snapshot keeps a volume as it is at one instant, as a power cut would leave it. The guest goes on meanwhile.
It is called VOLUME@NAME, and takes space only for what is overwritten later. Exports serve it as a read-only disk.

Take one, and look at it:
  cairn snapshot create demo@monday
  cairn snapshot list demo
Go back to it, after you have stopped the guest. That can be undone:
  cairn snapshot rollback demo@monday
Make a new volume of it, which copies nothing:
  cairn volume clone demo@monday test
Write it to a file:
  cairn volume export demo@monday -o monday.qcow2
Clean up. A clone needs its snapshot, so the clone goes first:
  cairn volume delete test --now
  cairn snapshot delete demo@monday

`cairn schedule --help` tells how to take snapshots regularly.";

#[derive(Subcommand, Debug)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot, or those of several volumes at one instant
    Create(CreateSnapshots),
    /// List snapshots, the oldest first
    #[command(
        visible_alias = "ls",
        after_help = "\
NEW is what was written since the snapshot before. FREES is what deleting this one alone gives back.
Both count one replica, and follow a change with a delay.

Example:
  cairn snapshot list demo"
    )]
    List {
        /// Only those of this volume
        volume: Option<String>,
    },
    /// Set a volume back to a snapshot; newer snapshots stay
    Rollback(RollBack),
    /// Keep a snapshot from being deleted, by anybody. A lock can only be made longer
    #[command(after_help = "Example:\n  cairn snapshot lock demo@monday --until 90d")]
    Lock {
        /// The snapshot
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// The time from now at which the lock ends, as 12h or 90d
        #[arg(long, value_name = "TIME")]
        until: Span,
    },
    /// Make a snapshot public, or private again
    #[command(after_help = "Example:\n  cairn snapshot set golden@v1 --public")]
    Set {
        /// The snapshot
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: SnapshotName,
        /// Let all tenants read and clone it. With `false` their reads end, and their clones stay
        #[arg(long, required = true, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        public: Option<bool>,
    },
    /// Delete snapshots; the volume and its other snapshots stay as they are
    #[command(visible_alias = "rm")]
    Delete(DeleteSnapshots),
}

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  cairn snapshot create demo@monday\n  cairn snapshot create db@v2 log@v2 --expire 7d"
)]
pub(crate) struct CreateSnapshots {
    /// A volume, and a name for its snapshot
    #[arg(required = true, value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Delete it after this time, as 12h or 7d
    #[arg(long, value_name = "TIME")]
    pub(crate) expire: Option<Span>,
    /// Freeze the guest's file systems meanwhile, through libvirt and the guest agent; at most for 10 s
    #[arg(long)]
    pub(crate) freeze: bool,
    /// A note for programs; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// How long to wait if the volume's client has died
    #[arg(long, value_name = "TIME", default_value = "2m")]
    pub(crate) timeout: Span,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Stop the guest first. The present state stays for a day as the snapshot undone-TIME: roll back to that to undo it.

Example:
  cairn snapshot rollback demo@monday")]
pub(crate) struct RollBack {
    /// One snapshot of each volume
    #[arg(required = true, value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Even when the volume is in use; the I/O of its guest fails from then on
    #[arg(long)]
    pub(crate) force: bool,
    /// Keep no snapshot of the present state
    #[arg(long)]
    pub(crate) no_undo: bool,
    /// How long to wait until the replicas are equal
    #[arg(long, value_name = "TIME", default_value = "2m")]
    pub(crate) timeout: Span,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn snapshot delete demo@monday\n  cairn snapshot delete --all demo")]
pub(crate) struct DeleteSnapshots {
    /// Snapshots or bookmarks
    #[arg(required_unless_present = "all", value_name = "VOLUME@NAME")]
    pub(crate) snapshots: Vec<SnapshotName>,
    /// All snapshots and bookmarks of this volume
    #[arg(long, value_name = "VOLUME", conflicts_with = "snapshots")]
    pub(crate) all: Option<String>,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Free the space, but keep a bookmark that the next incremental backup can start from
    #[arg(long)]
    pub(crate) keep_bookmark: bool,
    /// If it has clones: hide it now, and delete it after the last one
    #[arg(long, conflicts_with = "keep_bookmark")]
    pub(crate) when_unused: bool,
    /// Even when somebody reads it, or a recovery of the metadata may have missed a clone
    #[arg(long)]
    pub(crate) force: bool,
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
                let locked = response.map_err(|error| failed(meta, format!("lock {snapshot}"), &error))?;
                let mut text = format!("{snapshot} is locked until {}\n", utc(locked.locked_until_unix_ms()));
                if locked.unconfirmed {
                    text += "Its devices have not confirmed it yet: see `cairn snapshot list`.\n";
                }
                show(global, &[locked], text)
            }
            SnapshotCommand::Set { snapshot, public } => {
                let request = admin::PublishSnapshotRequest {
                    snapshot: Some(snapshots::by_name(snapshot)),
                    public: *public == Some(true),
                };
                let response = meta.publish_snapshot(request).await;
                let set = response.map_err(|error| failed(meta, format!("change {snapshot}"), &error))?;
                let text = format!("{snapshot} is {} now\n", if set.public { "public" } else { "private" });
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
                "warning: {} is not frozen, but as a power cut would leave it: {why}",
                name(snapshot)
            ));
        }
    }
    let how = if taken.iter().all(|it| it.frozen) {
        ", frozen"
    } else {
        ""
    };
    show(global, &taken, format!("took {} at {time}{how}\n", names(&taken)))
}

fn table(snapshots: &[admin::Snapshot]) -> String {
    if snapshots.is_empty() {
        return "there is no snapshot: `cairn snapshot create VOLUME@NAME` takes one\n".to_string();
    }
    let mut table = Table::new(&["SNAPSHOT", "TAKEN", "SIZE", "NEW", "FREES", "CLONES", "NOTE"]).right(&[2, 3, 4, 5]);
    for snapshot in snapshots {
        let note = match snapshot.expires_unix_ms {
            _ if snapshot.bookmark => "only a bookmark, for incremental backups".to_string(),
            _ if snapshot.hidden => "deleted; stays until its last clone is gone".to_string(),
            Some(end) => format!("expires {}", utc(end)),
            None => snapshot
                .schedule
                .as_ref()
                .map_or(String::new(), |name| format!("schedule {name}")),
        };
        let notes = [
            snapshot.frozen.then(|| "frozen".to_string()),
            snapshot.freeze_failure.as_ref().map(|why| format!("not frozen: {why}")),
            snapshot.unconfirmed.then(|| "unconfirmed".to_string()),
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
    table.render() + "NEW and FREES follow changes after some seconds.\n"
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
    let fate = if args.no_undo { "is lost" } else { "is kept for a day" };
    let doing = format!("roll back to {to}");
    let prompt = format!("Roll back to {to}? The present state {fate}.");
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
            "rolled back to {to}\nTo undo that within a day: cairn snapshot rollback {}\n",
            names(undone)
        ),
    })
}

async fn delete(global: &Global, meta: &MetaClient, args: &DeleteSnapshots) -> Result<(), Failure> {
    let mut snapshots = match &args.all {
        Some(volume) => all(meta, Some(volume)).await?,
        None => Vec::new(),
    };
    snapshots.retain(|snapshot| !snapshot.hidden);
    for name in &args.snapshots {
        snapshots.push(find(meta, name).await?);
    }
    if snapshots.is_empty() {
        return show(global, &[], table(&[]));
    }
    let request = admin::DeleteSnapshotsRequest {
        snapshots: snapshots.iter().map(by_id).collect(),
        keep_bookmark: args.keep_bookmark,
        when_unused: args.when_unused,
        force: args.force,
    };
    let doing = format!("delete {}", names(&snapshots));
    let prompt = format!("Delete {} for good?", names(&snapshots));
    run_confirmed(meta, &doing, (&prompt, args.yes), async |meta| {
        meta.delete_snapshots(request.clone()).await
    })
    .await?;
    let lines = snapshots.iter().map(|snapshot| match name(snapshot) {
        name if args.when_unused && snapshot.clones > 0 => format!("{name} will be deleted after its last clone\n"),
        name if args.keep_bookmark => format!("deleted {name}, and kept its bookmark\n"),
        name => format!("deleted {name}\n"),
    });
    show(global, &snapshots, lines.collect())
}
