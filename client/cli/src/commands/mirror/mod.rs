//! `cairn mirror`: keeps copies of volumes in a second cluster.
//!
//! This file has the commands that set a mirror up. `roles` changes the primary, and `watch` waits for rounds. Pairing
//! changes files of the host, so it is in `setup::pairing`.

mod args;
mod calls;
mod roles;
mod text;
mod watch;

use args::{Create, Follow, Members, Set, WaitArgs, settings};
pub(crate) use args::{MIRROR_HELP, MirrorCommand};
use cairn_api::admin::*;
use cairn_api::{Json, MetaClient};
use cairn_ops::Failure;
use cairn_ops::snapshots::request_id;
pub(crate) use calls::probe;
use calls::{change, get, map_error};
pub(super) use text::add_status_row;
use watch::Goal;

use super::{ago, block_on};
use crate::args::Global;
use crate::context::meta_client;
use crate::output;
use crate::setup::pairing;

/// The result of a command: the mirror for `--json`, and the text for people.
struct Report {
    mirror: Mirror,
    text: String,
}

impl Report {
    /// Fails if the round for which the command has waited has skipped a volume.
    fn unless_incomplete(self) -> Result<Report, Failure> {
        let Mirror { name, skipped, .. } = &self.mirror;
        let first = skipped.first().and_then(|it| it.reason.as_ref());
        let Some(first) = first.filter(|_| !self.mirror.sync_pending) else {
            return Ok(self);
        };
        let lines = String::from_iter(skipped.iter().map(|it| format!("\n  {}", it.describe())));
        let message = format!("{}, but skipped:{lines}", self.text.trim_end());
        let hint = format!("Each round tries again. Remove the cause, and run `cairn mirror sync {name}`.");
        Err(Failure::new(Failure::of_job(name, first).kind, message).hint(hint))
    }
}

pub(crate) fn run(global: &Global, command: &MirrorCommand) -> Result<(), Failure> {
    let meta = || meta_client(global);
    let report = match command {
        MirrorCommand::Pair(args) => return pairing::pair(global, args),
        MirrorCommand::Peers(args) => return pairing::list(global, args),
        MirrorCommand::Unpair(args) => return pairing::unpair(global, args),
        MirrorCommand::List => return list(global),
        MirrorCommand::Test { name, suffix } => return drill(global, name, suffix),
        MirrorCommand::Create(args) => block_on(create(&meta()?, args)),
        MirrorCommand::Follow(args) => block_on(follow(&meta()?, args)),
        MirrorCommand::Show { name } => block_on(get(&meta()?, name)).map(described),
        MirrorCommand::Set(args) => block_on(set(&meta()?, args)),
        MirrorCommand::Sync { name, wait } => block_on(sync(&meta()?, name, wait)),
        MirrorCommand::Add(args) => block_on(add(&meta()?, args)),
        MirrorCommand::Remove(args) => block_on(remove(&meta()?, args)),
        MirrorCommand::Promote(args) => block_on(roles::promote(&meta()?, args)),
        MirrorCommand::Demote(args) => block_on(roles::demote(&meta()?, args)),
        MirrorCommand::Delete { name, yes } => block_on(delete(&meta()?, name, *yes)),
    }?;
    output::show(global.json, &Json(&report.mirror), || report.text)
}

fn described(mirror: Mirror) -> Report {
    let text = text::describe(&mirror);
    Report { mirror, text }
}

fn selectors(names: &[String]) -> Vec<VolumeSelector> {
    names
        .iter()
        .filter_map(|name| VolumeSelector::name(name.as_str()))
        .collect()
}

fn list(global: &Global) -> Result<(), Failure> {
    let all = super::call(global, "list the mirrors", async |meta| meta.all_mirrors().await)?;
    output::show(global.json, &Json(&all), || text::list(&all))
}

async fn create(meta: &MetaClient, args: &Create) -> Result<Report, Failure> {
    let Create { name, peer, .. } = args;
    let request = CreateMirrorRequest {
        name: name.clone(),
        peer: peer.clone(),
        volumes: selectors(&args.volumes),
        settings: Some(settings(&args.primary, &Default::default())),
        tenant: args.tenant.clone(),
        id: request_id(),
    };
    let mirror = meta
        .create_mirror(request)
        .await
        .map_err(map_error(meta, "create", name))?;
    if let Some(failure) = &mirror.failure {
        output::print_stderr(format!("warning: {}", failure.message));
    }
    let text = format!(
        "created mirror {name} with {}\nTo start copying, run `cairn mirror follow {name} --peer NAME` in cluster \
         {peer}. NAME is its name for this cluster.\n",
        text::members(&mirror)
    );
    Ok(Report { mirror, text })
}

async fn follow(meta: &MetaClient, args: &Follow) -> Result<Report, Failure> {
    let Follow { name, peer, .. } = args;
    let request = FollowMirrorRequest {
        name: name.clone(),
        peer: peer.clone(),
        tenant: args.tenant.clone(),
        settings: Some(settings(&Default::default(), &args.follower)),
        id: request_id(),
    };
    let call = async |meta: &MetaClient| meta.follow_mirror(request.clone()).await;
    let mirror = change(meta, "follow", name, None, call).await?;
    let mirror = watch::until(meta, mirror, Goal::NewPoint, args.wait.no_wait).await?;
    let text = format!("mirror {name} follows {peer}\n{}", text::copy_result(&mirror));
    Report { mirror, text }.unless_incomplete()
}

async fn set(meta: &MetaClient, args: &Set) -> Result<Report, Failure> {
    let settings = settings(&args.primary, &args.follower);
    if settings == MirrorSettings::default() && args.peer.is_none() {
        return Err(Failure::usage("no setting is specified").hint("See `cairn mirror set --help`."));
    }
    let request = UpdateMirrorRequest {
        name: args.name.clone(),
        settings: Some(settings),
        peer: args.peer.clone(),
        add: Vec::new(),
    };
    let updated = meta.update_mirror(request).await;
    updated.map(described).map_err(map_error(meta, "change", &args.name))
}

async fn sync(meta: &MetaClient, name: &str, wait: &WaitArgs) -> Result<Report, Failure> {
    let request = SyncMirrorRequest { name: name.to_string() };
    let mirror = meta
        .sync_mirror(request)
        .await
        .map_err(map_error(meta, "synchronize", name))?;
    let mirror = watch::until(meta, mirror, Goal::NewPoint, wait.no_wait).await?;
    let text = text::copy_result(&mirror);
    Report { mirror, text }.unless_incomplete()
}

async fn add(meta: &MetaClient, Members { name, volumes }: &Members) -> Result<Report, Failure> {
    let request = UpdateMirrorRequest {
        name: name.clone(),
        add: selectors(volumes),
        ..Default::default()
    };
    let mirror = meta
        .update_mirror(request)
        .await
        .map_err(map_error(meta, "add to", name))?;
    let text = format!(
        "added {} to mirror {name}, from its next round on\n",
        volumes.join(", ")
    );
    Ok(Report { mirror, text })
}

async fn remove(meta: &MetaClient, Members { name, volumes }: &Members) -> Result<Report, Failure> {
    let request = RemoveMirrorVolumesRequest {
        name: name.clone(),
        volumes: selectors(volumes),
        id: request_id(),
    };
    let call = async |meta: &MetaClient| meta.remove_mirror_volumes(request.clone()).await;
    let mirror = change(meta, "remove from", name, None, call).await?;
    let mut text = format!(
        "removed {} from mirror {name}; no volume was deleted\n",
        volumes.join(", ")
    );
    if mirror.role() == MirrorRole::Primary {
        text += &format!(
            "Cluster {} keeps its copies. To release them, run this command there after the next round.\n",
            mirror.peer
        );
        if mirror.volumes.is_empty() {
            text += "The mirror is empty: add a volume, or delete it in both clusters.\n";
        }
    }
    Ok(Report { mirror, text })
}

fn drill(global: &Global, name: &str, suffix: &str) -> Result<(), Failure> {
    let request = TestMirrorRequest {
        name: name.to_string(),
        suffix: suffix.to_string(),
        id: request_id(),
    };
    let doing = format!("clone the last point of mirror `{name}`");
    let made = super::call(global, &doing, async |meta| meta.test_mirror(request).await)?;
    for it in &made.skipped {
        output::print_stderr(format!("warning: the last point lacks {}", it.describe()));
    }
    output::show(global.json, &Json(&made), || {
        format!(
            "created {} from the point of {} ago; the mirror continues\nAfter the drill, delete each clone with \
             `cairn volume delete NAME --now`.\n",
            Vec::from_iter(made.volumes.iter().map(|it| it.name.as_str())).join(", "),
            ago(made.point.as_ref().map_or(0, |point| point.age_ms))
        )
    })
}

async fn delete(meta: &MetaClient, name: &str, yes: bool) -> Result<Report, Failure> {
    let before = get(meta, name).await?;
    let peer = &before.peer;
    let effect = match before.takes_guests {
        true => format!("Its volumes are then no longer copied to {peer}."),
        false if before.role() == MirrorRole::Follower && before.last_point.is_none() => {
            "Its incomplete volumes go to the trash.".to_string()
        }
        false => "Its volumes return to their last point, and become ordinary volumes.".to_string(),
    };
    let prompt = format!("Delete mirror {name} in this cluster? {effect} A new mirror would copy all data again.");
    let request = DeleteMirrorRequest {
        name: name.to_string(),
        id: request_id(),
    };
    let call = async |meta: &MetaClient| meta.delete_mirror(request.clone()).await;
    let mirror = change(meta, "delete", name, (!yes).then_some(&prompt), call).await?;
    let text = format!("deleted mirror {name} in this cluster; nothing was deleted in cluster {peer}\n");
    Ok(Report { mirror, text })
}
