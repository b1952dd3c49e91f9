//! `cairn volume delete` and `cairn trash`: move volumes to the trash or delete them immediately, and list, restore and
//! purge trashed volumes.

use cairn_api::admin::VolumeSelector;
use cairn_api::names::former_name;
use cairn_api::{Json, MetaClient, admin};
use cairn_ops::settle::{Obstacle, look_up_settled};
use cairn_ops::volumes::{failed, retry_while_in_use};
use cairn_ops::{Failure, FailureKind, Ops};
use cairn_proto::units::ByteSize;
use clap::{Args, Subcommand};
use serde_json::json;

use super::{block_on, combine_failures, note_failure, run_announced, size_if_known, utc};
use crate::args::Global;
use crate::context;
use crate::output::{self, Table};

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn volume delete demo\n  cairn volume delete demo --now --yes")]
pub(crate) struct DeleteVolume {
    /// Volume name
    pub(crate) name: String,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Bypass the trash and free the space immediately; this cannot be undone
    #[arg(long)]
    pub(crate) now: bool,
    /// Release the volume's name now, but keep its snapshots and clones usable. The volume moves to the trash after its
    /// last snapshot is deleted, and is purged early if a new volume or snapshot needs its quota
    #[arg(long, conflicts_with = "now")]
    pub(crate) when_unused: bool,
    /// Delete the volume even if it is in use; all further I/O of its guest fails, and its NVMe hosts are denied
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum TrashCommand {
    /// List the deleted volumes that can still be restored
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn trash list")]
    List,
    /// Restore a deleted volume and its snapshots from the trash
    #[command(after_help = "Example:\n  cairn trash restore demo\n  cairn trash restore --id 7 --name demo-old")]
    Restore {
        #[command(flatten)]
        which: TrashedVolumeArgs,
        /// Restore the volume under this name instead of its original name
        #[arg(long)]
        name: Option<String>,
    },
    /// Permanently delete volumes from the trash, and free their space
    #[command(after_help = "Example:\n  cairn trash purge demo\n  cairn trash purge --all --yes")]
    Purge {
        #[command(flatten)]
        which: TrashedVolumeArgs,
        /// Purge all volumes shown by `cairn trash list`, except those retained because their snapshots are still
        /// needed
        #[arg(long, group = "TrashedVolumeArgs")]
        all: bool,
        /// Do not prompt for confirmation; required when not run from a terminal
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct TrashedVolumeArgs {
    /// Name of the deleted volume
    pub(crate) volume: Option<String>,
    /// ID of the deleted volume; use it if several deleted volumes have the same name
    #[arg(long)]
    pub(crate) id: Option<u64>,
}

const EMPTY: &str = "the trash is empty\n";

pub(crate) fn run(global: &Global, command: &TrashCommand) -> Result<(), Failure> {
    let ops = &context::ops(global)?;
    let meta = &ops.meta;
    block_on(async {
        let trash = meta
            .all_trash()
            .await
            .map_err(|error| failed(meta, "list the trash".into(), &error))?
            .volumes;
        match command {
            TrashCommand::List => show(global, &trash, table(&trash)),
            TrashCommand::Restore { which, name } => restore(global, meta, &choose(trash, which)?, name.clone()).await,
            TrashCommand::Purge { all: true, yes, .. } => {
                let (retained, mut trash): (Vec<_>, Vec<_>) = trash.into_iter().partition(|volume| volume.retained);
                if !retained.is_empty() && !global.json {
                    output::print_stderr(format!(
                        "volumes not purged because their snapshots are being kept: {}",
                        retained.len()
                    ));
                    if trash.is_empty() {
                        return Ok(());
                    }
                }
                // `purge` works backwards through the list. Order it so that locked volumes, which will be refused,
                // come last and do not block the others.
                trash.sort_by_key(|volume| volume.locked_until_unix_ms.is_none());
                purge(global, meta, &trash, *yes).await
            }
            TrashCommand::Purge { which, yes, .. } => purge(global, meta, &[choose(trash, which)?], *yes).await,
        }
    })
}

pub(super) async fn delete(global: &Global, ops: &Ops, args: &DeleteVolume) -> Result<(), Failure> {
    let meta = &ops.meta;
    // Look the volume up first, so that the user is not asked to confirm a nonexistent volume and the prompt can show
    // its size.
    let name = &args.name;
    let volume = look_up_settled(ops, "delete", &args.name, Obstacle::Holder.unless(args.force)).await?;
    let size = ByteSize(volume.size_bytes);
    let about = volume
        .nvme
        .as_ref()
        .map_or(size.to_string(), |it| format!("{size}, {}", it.hosts_summary()));
    let prompt = match args.now {
        true if volume.follower => format!(
            "Permanently delete volume {name} ({about})? A failover of mirror {} lacks it until it is copied again.",
            volume.mirror()
        ),
        true => format!("Permanently delete volume {name} ({about}) with all its data and snapshots?"),
        false if args.when_unused => format!("Delete volume {name} ({about}), and keep its snapshots?"),
        false => format!("Move volume {name} ({about}) to the trash?"),
    };
    // Select by id, so that another volume that has taken the name since the prompt is not deleted.
    let selector = || VolumeSelector::id(volume.id);
    let force = args.force;
    let doing = format!("delete volume `{name}`");
    let response = run_announced(meta, &doing, (&prompt, args.yes), async |meta| match args.now {
        true => {
            meta.delete_volume(admin::DeleteVolumeRequest {
                volume: selector(),
                force,
            })
            .await
        }
        false => {
            meta.trash_volume(admin::TrashVolumeRequest {
                volume: selector(),
                force,
                when_unused: args.when_unused,
            })
            .await
        }
    });
    let volume = response.await?;
    let text = match purge_time(&volume).filter(|_| !args.now) {
        Some(until) if volume.locked_until_unix_ms.is_some() => format!(
            "moved volume {name} to the trash; it has a locked snapshot, and is kept until {}\n",
            utc(until)
        ),
        Some(until) => format!(
            "moved volume {name} to the trash; it is kept until {}\nRun `cairn trash restore {name}` to restore it, \
             or `cairn trash purge {name}` to free its space now.\n",
            utc(until)
        ),
        None if volume.retained => format!(
            "volume {0} is retained because it has snapshots; it moves to the trash when the last one is \
             deleted\nRun `cairn snapshot list {0}` to list them, or `cairn trash restore {0}` to restore the \
             volume.\n",
            volume.name
        ),
        None => deleted(&volume),
    };
    output::show(global.json, &Json(&volume), || text)
}

/// Returns the time (Unix ms) at which the metadata leader will permanently delete the trashed `volume`, or `None` if
/// that is not scheduled. A snapshot that is locked against deletion postpones this time.
fn purge_time(volume: &admin::Volume) -> Option<u64> {
    Some(volume.purge_unix_ms?.max(volume.locked_until_unix_ms()))
}

fn deleted(volume: &admin::Volume) -> String {
    let rest = match &volume.key {
        Some(key) => format!(
            "Data left on the devices can be decrypted only with the key `{}`, or a key that the volume used earlier.",
            key.kek
        ),
        None => "The volume was not encrypted: its data remains readable on the devices until it is overwritten."
            .to_string(),
    };
    format!("deleted volume {}\n{rest}\n", volume.name)
}

fn choose(mut trash: Vec<admin::Volume>, which: &TrashedVolumeArgs) -> Result<admin::Volume, Failure> {
    let is_named = |name: &str| {
        which
            .volume
            .as_deref()
            .is_some_and(|it| it == name || it == former_name(name))
    };
    trash.retain(|volume| which.id == Some(volume.id) || is_named(&volume.name));
    match trash.len() {
        0 => Err(Failure::new(FailureKind::NotFound, "volume not found in the trash").hint("See `cairn trash list`.")),
        1 => Ok(trash.remove(0)),
        count => Err(Failure::usage(format!(
            "{count} volumes in the trash are named `{}`",
            former_name(&trash[0].name)
        ))
        .hint("Find the volume's ID with `cairn trash list`, and use --id ID instead of the name.")),
    }
}

fn show(global: &Global, volumes: &[admin::Volume], text: String) -> Result<(), Failure> {
    let records = Vec::from_iter(volumes.iter().map(Json));
    output::show(global.json, &json!({ "volumes": records }), || {
        if volumes.is_empty() { EMPTY.into() } else { text }
    })
}

fn table(trash: &[admin::Volume]) -> String {
    let mut table = Table::new(&["NAME", "ID", "SIZE", "DATA", "KEY", "DELETED", "KEPT UNTIL"]).right(&[1, 2, 3]);
    for volume in trash {
        table.row([
            volume.name.clone(),
            volume.id.to_string(),
            ByteSize(volume.size_bytes).to_string(),
            size_if_known(volume.used_bytes),
            volume.key.as_ref().map_or("-".into(), |key| key.kek.clone()),
            utc(volume.trashed_unix_ms()),
            match volume.retained {
                true => "its last snapshot is deleted".into(),
                false => purge_time(volume).map_or("purged manually".into(), utc),
            },
        ]);
    }
    table.render()
}

async fn restore(
    global: &Global,
    meta: &MetaClient,
    volume: &admin::Volume,
    name: Option<String>,
) -> Result<(), Failure> {
    let response = meta
        .restore_volume(admin::RestoreVolumeRequest {
            volume: VolumeSelector::id(volume.id),
            name,
        })
        .await;
    let volume = response.map_err(
        |error| match failed(meta, format!("restore volume `{}`", volume.name), &error) {
            taken if taken.kind == FailureKind::Exists => {
                taken.hint("Use --name NAME to restore the volume under another name.")
            }
            other => other,
        },
    )?;
    let rejoined = volume
        .mirror
        .as_ref()
        .map(|it| format!(", which has rejoined mirror {it}"));
    let text = format!("restored volume {}{}\n", volume.name, rejoined.unwrap_or_default());
    output::show(global.json, &Json(&volume), || text)
}

async fn purge(global: &Global, meta: &MetaClient, volumes: &[admin::Volume], yes: bool) -> Result<(), Failure> {
    let what = match volumes {
        [one] => format!("volume {}", one.name),
        _ => format!("{} volumes", volumes.len()),
    };
    let prompt = format!("Permanently delete {what}, including all data and snapshots?");
    // Go in reverse id order: a clone has a higher id than its origin and must be purged first.
    let (mut purged, mut failures) = (Vec::new(), Vec::new());
    let mut is_confirmed = yes;
    for volume in volumes.iter().rev() {
        let error = |error| failed(meta, format!("purge volume `{}`", volume.name), &error);
        let request = async |meta: &MetaClient| {
            let volume = VolumeSelector::id(volume.id);
            meta.purge_volume(admin::PurgeVolumeRequest { volume }).await
        };
        if !is_confirmed {
            let checked = retry_while_in_use(async || meta.dry_run(&request).await).await;
            if note_failure(&mut failures, checked.map_err(error))?.is_none() {
                continue;
            }
            output::confirm(&prompt, false)?;
            is_confirmed = true;
        }
        let response = retry_while_in_use(async || request(meta).await).await;
        match note_failure(&mut failures, response.map_err(error)) {
            Ok(response) => purged.extend(response.map(|_| volume.clone())),
            Err(unreachable) => {
                failures.insert(0, unreachable);
                break;
            }
        }
    }
    purged.reverse();
    if failures.is_empty() || !purged.is_empty() {
        show(global, &purged, purged.iter().map(deleted).collect())?;
    }
    combine_failures(failures)
}
