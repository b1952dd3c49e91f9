//! `cairn mirror promote` and `demote`: the switchover, the failover, and the end of a split brain.

use cairn_api::MetaClient;
use cairn_api::admin::*;
use cairn_ops::snapshots::request_id;
use cairn_ops::{Failure, FailureKind};

use super::args::{Demote, Promote};
use super::calls::{change, get, probe};
use super::watch::{self, Goal};
use super::{Report, text};
use crate::output;

pub(super) async fn promote(meta: &MetaClient, args: &Promote) -> Result<Report, Failure> {
    let name = &args.name;
    let mirror = get(meta, name).await?;
    if mirror.role() == MirrorRole::Primary {
        let text = format!("this cluster is already the primary of mirror {name}\n");
        return Ok(Report { mirror, text });
    }
    let request = PromoteMirrorRequest {
        name: name.clone(),
        force: args.force,
        id: request_id(),
        epoch: mirror.epoch,
    };
    match args.force {
        true => fail_over(meta, &mirror, request, args.yes).await,
        false => {
            let result = switch_over(meta, request, args.wait.no_wait).await;
            result.map_err(|failure| with_failover_hint(failure, &mirror))
        }
    }
}

async fn switch_over(meta: &MetaClient, request: PromoteMirrorRequest, no_wait: bool) -> Result<Report, Failure> {
    let name = &request.name;
    let call = async |meta: &MetaClient| meta.promote_mirror(request.clone()).await;
    let mirror = change(meta, "promote", name, None, call).await?;
    let mirror = watch::until(meta, mirror, Goal::Primary, no_wait).await?;
    let text = match mirror.role() {
        MirrorRole::Primary => promoted(&mirror),
        _ => format!("the switchover has started: `cairn mirror show {name}` shows its progress\n"),
    };
    Ok(Report { mirror, text })
}

fn with_failover_hint(failure: Failure, mirror: &Mirror) -> Failure {
    if failure.kind != FailureKind::Unreachable || mirror.last_point.is_none() || failure.message.contains("--force") {
        return failure;
    }
    failure.add_hint(format!(
        "If cluster {} is lost, run `cairn mirror promote {} --force`. {}",
        mirror.peer,
        mirror.name,
        failover_effect(mirror)
    ))
}

async fn fail_over(
    meta: &MetaClient,
    before: &Mirror,
    request: PromoteMirrorRequest,
    yes: bool,
) -> Result<Report, Failure> {
    let Mirror { name, peer, .. } = before;
    let peer_role = probe(meta, peer, name).await.map(|it| it.role());
    let facts = format!("{}\n{}", failover_effect(before), peer_state(before, &peer_role));
    let prompt = format!("{facts}\nPromote mirror {name} without {peer}?");
    let call = async |meta: &MetaClient| meta.promote_mirror(request.clone()).await;
    let mirror = change(meta, "promote", name, (!yes).then_some(&prompt), call).await?;
    if yes {
        output::print_stderr(failover_effect(before));
    }
    let next_step = match peer_role {
        Ok(MirrorRole::Follower) => String::new(),
        Ok(_) => format!("Stop the VMs in cluster {peer} now, and run `cairn mirror demote {name}` there.\n"),
        Err(_) => {
            format!("When cluster {peer} is back, keep its VMs stopped, and run `cairn mirror demote {name}` there.\n")
        }
    };
    let text = promoted(&mirror) + &next_step;
    Ok(Report { mirror, text })
}

fn promoted(mirror: &Mirror) -> String {
    format!(
        "this cluster is now the primary of mirror {}: guests can use {}\n",
        mirror.name,
        text::members(mirror)
    )
}

/// Describes the contents that a forced promotion gives the volumes.
fn failover_effect(mirror: &Mirror) -> String {
    match &mirror.last_point {
        _ if mirror.takes_guests || mirror.switchover() == Switchover::Offered => {
            "The volumes keep their current contents.".to_string()
        }
        Some(point) => format!(
            "The last point is from {}: all later writes in cluster {} will be missing.{}",
            text::point(point),
            mirror.peer,
            text::gaps(mirror)
        ),
        None => "The age of the last point is unknown.".to_string(),
    }
}

/// Describes the result of a probe, and its consequence for a forced promotion.
fn peer_state(mirror: &Mirror, role: &Result<MirrorRole, Failure>) -> String {
    let peer = &mirror.peer;
    match role {
        Ok(MirrorRole::Primary) => {
            let alternative = match mirror.role() {
                MirrorRole::Follower => "Without --force, no write is lost.".to_string(),
                _ => format!("To follow it instead, run `cairn mirror demote {}`.", mirror.name),
            };
            format!("Cluster {peer} IS REACHABLE and is the primary, so there will be two primaries. {alternative}")
        }
        Ok(role) => format!("Cluster {peer} is reachable, and has the role {}.", role.as_str()),
        Err(failure) if failure.kind == FailureKind::NotFound => {
            format!("Cluster {peer} is reachable, but no longer has this mirror.")
        }
        Err(failure) => format!(
            "Cluster {peer} is not reachable. Make sure that its VMs are stopped.\n  {}",
            failure.message
        ),
    }
}

pub(super) async fn demote(meta: &MetaClient, args: &Demote) -> Result<Report, Failure> {
    let name = &args.name;
    let before = get(meta, name).await?;
    if before.role() == MirrorRole::Follower {
        let text = format!("this cluster is already the follower of mirror {name}\n");
        return Ok(Report { mirror: before, text });
    }
    let peer = &before.peer;
    let mut prompt = format!(
        "Demote mirror {name}, and overwrite {} with the data of cluster {peer}?",
        text::members(&before)
    );
    if before.takes_guests {
        prompt += " The current contents will be kept in snapshots.";
    }
    let request = DemoteMirrorRequest {
        name: name.clone(),
        force: args.force,
        id: request_id(),
        epoch: before.epoch,
    };
    let call = async |meta: &MetaClient| meta.demote_mirror(request.clone()).await;
    let mirror = change(meta, "demote", name, (!args.yes).then_some(&prompt), call).await?;
    let mirror = watch::until(meta, mirror, Goal::NewPoint, args.wait.no_wait || args.force).await?;
    let mut text = format!("mirror {name} follows {peer}\n{}", text::copy_result(&mirror));
    let older = split_snapshots(&before);
    let mut kept = split_snapshots(&mirror);
    kept.retain(|snapshot| !older.contains(snapshot));
    if !kept.is_empty() {
        text += &format!(
            "The previous contents are kept until you delete these snapshots: {}\n",
            kept.join(" ")
        );
    }
    Report { mirror, text }.unless_incomplete()
}

fn split_snapshots(mirror: &Mirror) -> Vec<String> {
    let full_name = |it: &MirrorVolume| Some(format!("{}@{}", it.name, it.split_snapshot.as_ref()?));
    mirror.volumes.iter().filter_map(full_name).collect()
}
