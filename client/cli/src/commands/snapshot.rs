//! `cairn snapshot`.

use std::collections::BTreeMap;

use cairn_api::{MetaClient, v1};
use cairn_ops::settle::{Obstacle, look_up_settled};
use cairn_ops::snapshots::{
    all, exactly, explained, find, {self},
};
use cairn_ops::{Failure, Ops};
use cairn_proto::units::ByteSize;
use serde::Serialize;
use serde_json::json;

use super::volume::VolumeRecord;
use super::{block_on, confirmed, size_if_known, utc, uuid_text};
use crate::args::{CreateSnapshots, DeleteSnapshots, Global, RollBack, SnapshotCommand};
use crate::context;
use crate::output::{
    Table, {self},
};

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
            SnapshotCommand::Clone(args) => super::clone::clone(global, meta, args).await,
            SnapshotCommand::Delete(args) => delete(global, meta, args).await,
        }
    })
}

/// A snapshot or a mark, for programs.
#[derive(Serialize)]
struct SnapshotRecord<'a> {
    id: String,
    volume_id: u64,
    volume: &'a str,
    name: &'a str,
    layer: u32,
    taken_unix_ms: u64,
    size_bytes: u64,
    new_bytes: Option<u64>,
    exclusive_bytes: Option<u64>,
    clones: u32,
    group_id: Option<String>,
    schedule: Option<&'a str>,
    expires_unix_ms: Option<u64>,
    labels: BTreeMap<&'a String, &'a String>,
    mark: bool,
    hidden: bool,
}

fn record(snapshot: &v1::Snapshot) -> SnapshotRecord<'_> {
    SnapshotRecord {
        id: uuid_text(&snapshot.id),
        volume_id: snapshot.volume_id,
        volume: &snapshot.volume,
        name: &snapshot.name,
        layer: snapshot.layer,
        taken_unix_ms: snapshot.taken_unix_ms,
        size_bytes: snapshot.size_bytes,
        new_bytes: snapshot.new_bytes,
        exclusive_bytes: snapshot.exclusive_bytes,
        clones: snapshot.clones,
        group_id: Some(uuid_text(&snapshot.group_id)).filter(|id| !id.is_empty()),
        schedule: Some(snapshot.schedule.as_str()).filter(|name| !name.is_empty()),
        expires_unix_ms: snapshot.expires_unix_ms,
        labels: snapshot.labels.iter().map(|label| (&label.key, &label.value)).collect(),
        mark: snapshot.mark,
        hidden: snapshot.hidden,
    }
}

fn show(global: &Global, snapshots: &[v1::Snapshot], text: String) -> Result<(), Failure> {
    output::show(
        global.json,
        &json!({ "snapshots": Vec::from_iter(snapshots.iter().map(record)) }),
        || text,
    )
}

pub(super) fn name(snapshot: &v1::Snapshot) -> String {
    format!("{}@{}", snapshot.volume, snapshot.name)
}

fn names(snapshots: &[v1::Snapshot]) -> String {
    Vec::from_iter(snapshots.iter().map(name)).join(" ")
}

async fn create(global: &Global, ops: &Ops, args: &CreateSnapshots) -> Result<(), Failure> {
    let taken = snapshots::take(
        ops,
        &args.snapshots,
        args.labels.clone(),
        args.expire.map(|it| it.0),
        args.timeout.0,
    )
    .await?;
    let time = taken.first().map(|first| utc(first.taken_unix_ms)).unwrap_or_default();
    show(global, &taken, format!("took {} at {time}\n", names(&taken)))
}

fn table(snapshots: &[v1::Snapshot]) -> String {
    if snapshots.is_empty() {
        return "there is no snapshot: `cairn snapshot create VOLUME@NAME` takes one\n".to_string();
    }
    let mut table = Table::new(&["SNAPSHOT", "TAKEN", "SIZE", "NEW", "FREES", "CLONES", "NOTE"]).right(&[2, 3, 4, 5]);
    for snapshot in snapshots {
        let note = match snapshot.expires_unix_ms {
            _ if snapshot.mark => "only a mark, for incremental backups".to_string(),
            _ if snapshot.hidden => "deleted; stays until its last clone is gone".to_string(),
            Some(end) => format!("expires {}", utc(end)),
            None if snapshot.schedule.is_empty() => String::new(),
            None => format!("schedule {}", snapshot.schedule),
        };
        table.row([
            name(snapshot),
            utc(snapshot.taken_unix_ms),
            ByteSize(snapshot.size_bytes).to_string(),
            size_if_known(snapshot.new_bytes),
            size_if_known(snapshot.exclusive_bytes),
            snapshot.clones.to_string(),
            note,
        ]);
    }
    table.render() + "NEW and FREES follow changes after some seconds.\n"
}

async fn roll_back(global: &Global, ops: &Ops, args: &RollBack) -> Result<(), Failure> {
    let meta = &ops.meta;
    let (mut snapshots, mut targets) = (Vec::new(), Vec::new());
    for name in &args.snapshots {
        let snapshot = find(meta, name).await?;
        let volume = look_up_settled(ops, "roll back", &name.volume, Obstacle::Both.unless(args.force)).await?;
        targets.push(v1::RollBackTarget {
            snapshot: Some(exactly(&snapshot)),
            generation: volume.generation,
            head: volume.layer,
        });
        snapshots.push(snapshot);
    }
    let (to, fate) = (
        names(&snapshots),
        if args.no_undo { "is lost" } else { "is kept for a day" },
    );
    let (doing, question) = (
        format!("roll back to {to}"),
        format!("Roll back to {to}? The present state {fate}."),
    );
    let answer = confirmed(meta, &doing, (&question, args.yes), async |meta| {
        let id = cairn_trust::random::<16>().to_vec();
        let request = v1::RollBackRequest {
            targets: targets.clone(),
            id,
            force: args.force,
            discard_undone: args.no_undo,
        };
        explained(ops, meta.roll_back_and_wait(request, args.timeout.0)).await
    });
    let answer = answer.await?;
    let volumes = Vec::from_iter(answer.volumes.into_iter().map(VolumeRecord::from));
    let undone = Vec::from_iter(answer.undone.iter().map(record));
    output::show(
        global.json,
        &json!({ "volumes": volumes, "undone": undone }),
        || match &answer.undone[..] {
            [] => format!("rolled back to {to}\n"),
            undone => format!(
                "rolled back to {to}\nTo undo that within a day: cairn snapshot rollback {}\n",
                names(undone)
            ),
        },
    )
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
    let request = v1::DeleteSnapshotsRequest {
        snapshots: snapshots.iter().map(exactly).collect(),
        keep_mark: args.keep_mark,
        when_unused: args.when_unused,
        force: args.force,
    };
    let (doing, question) = (
        format!("delete {}", names(&snapshots)),
        format!("Delete {} for good?", names(&snapshots)),
    );
    confirmed(meta, &doing, (&question, args.yes), async |meta| {
        meta.delete_snapshots(request.clone()).await
    })
    .await?;
    let lines = snapshots.iter().map(|snapshot| match name(snapshot) {
        name if args.when_unused && snapshot.clones > 0 => format!("{name} will be deleted after its last clone\n"),
        name if args.keep_mark => format!("deleted {name}, and kept its mark\n"),
        name => format!("deleted {name}\n"),
    });
    show(global, &snapshots, lines.collect())
}
