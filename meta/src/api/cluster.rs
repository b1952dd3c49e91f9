//! The gRPC service `Cluster`: status, events, settings, metadata backups and removal of metadata servers. The larger
//! handlers are in [`status`] and [`recovery`](super::recovery).

use cairn_api::Code;
use cairn_api::admin::*;
use tonic::Status;

use super::call::Call;
use super::problems::{mute_problem, unmute_problem};
use super::recovery::{adopt_volume, discard_found, finish_recovery, get_recovery};
use super::{convert, status};
use crate::api::convert::{page_size, to_event};
use crate::limits::READY_ENTRIES;
use crate::metadata_backup::Backup;
use crate::server::driver::{Context, unix_ms};
use crate::server::streams;
use crate::state::access::{Access, Rpc};
use crate::state::{Refusal, command, events};

service! {
    "cairn.admin.v1.Cluster" {
        GetStatus: unary(get_status),
        ListEvents: unary(list_events),
        MuteProblem: unary(mute_problem),
        UnmuteProblem: unary(unmute_problem),
        ChangeSettings: unary(change_settings),
        RemoveMember: unary(remove_member),
        Backup: server_streaming(backup),
        GetRecovery: unary(get_recovery),
        FinishRecovery: unary(finish_recovery),
        AdoptVolume: unary(adopt_volume),
        DiscardFound: unary(discard_found),
    }
}

async fn get_status(call: Call, _: GetStatusRequest) -> Result<ClusterStatus, Status> {
    call.read_local(|world, access| Ok(status::status(world, access))).await
}

async fn list_events(call: Call, request: ListEventsRequest) -> Result<ListEventsResponse, Status> {
    call.read(move |world, access| Ok(events_for(world, access, &request)))
        .await
}

/// Returns one page of the events that match `request` and that the caller may see.
fn events_for(world: &Context<'_>, access: &Access, request: &ListEventsRequest) -> ListEventsResponse {
    let limit = page_size(request.limit);
    let of_volume = |event: &events::Event| request.volume.is_empty() || event.name == request.volume;
    let of_caller = |event: &events::Event| {
        // The owner of the cluster key calls as `NAME@cluster-key`.
        let is_meant = |name: &str| name == request.by || name.split('@').next() == Some(&request.by);
        request.by.is_empty() || event.by.as_ref().is_some_and(|by| is_meant(&by.name))
    };
    let sees_cluster = access.check(Rpc::ListNodes).is_ok();
    let is_visible = |event: &events::Event| match event.volume {
        Some(id) => access.permits(Rpc::ListEvents, &event.tenant, world.repairs(access, id)),
        None if !event.tenant.is_empty() => access.permits(Rpc::ListEvents, &event.tenant, false),
        // A tenant's observer may see events about nodes and devices, but not about credentials or settings.
        None => sees_cluster && (access.tenants.is_empty() || event.node.is_some()),
    };
    let state = world.state;
    let mut found = state
        .events_after(request.after)
        .filter(|(_, event)| of_volume(event) && of_caller(event) && is_visible(event));
    let (events, more) = if request.newest {
        let mut events: Vec<Event> = found.rev().take(limit).map(|(id, event)| to_event(id, event)).collect();
        events.reverse();
        (events, false)
    } else {
        let page = found.by_ref().take(limit);
        let events = page.map(|(id, event)| to_event(id, event)).collect();
        (events, found.next().is_some())
    };
    ListEventsResponse {
        events,
        more,
        first_id: state.events().next().map(|(id, _)| id.max(state.first_recent_event())),
        last_id: Some(state.last_event()).filter(|id| *id != 0),
    }
}

async fn change_settings(call: Call, request: ChangeSettingsRequest) -> Result<Settings, Status> {
    let Settings {
        rebuild_after_ms,
        trash_keep_ms,
        slow_after_ms,
        dead_after_ms,
        finish_upgrade_after_ms,
        purge_when_full,
        overcommit_percent,
        refuse_overcommit,
        balance_paused,
    } = request.settings.unwrap_or_default();
    let change = command::ChangeSettings {
        rebuild_after_ms,
        trash_keep_ms,
        slow_after_ms,
        dead_after_ms,
        finish_upgrade_after_ms,
        purge_when_full,
        overcommit_percent,
        refuse_overcommit,
        balance_paused,
    };
    call.propose(|_, _| Ok(change.into()), |_, world| convert::to_settings(world.state))
        .await
}

type BackupStream = streams::PieceStream<BackupPiece>;

async fn backup(call: Call, _: BackupRequest) -> Result<BackupStream, Status> {
    let time_ms = unix_ms();
    let copy = move |_, world: &mut Context<'_>| Backup {
        time_ms,
        state: world.state.clone(),
    };
    let backup = call
        .propose(move |_, _| Ok(command::NoteBackup { time_ms }.into()), copy)
        .await?;
    Ok(streams::send(move |out| backup.write(out), |data| BackupPiece { data }))
}

async fn remove_member(
    call: Call,
    RemoveMemberRequest { id }: RemoveMemberRequest,
) -> Result<RemoveMemberResponse, Status> {
    let response = call.propose(
        move |world, _| check_remaining_quorum(world, id).map(|()| command::RemoveMember { id }.into()),
        move |_, world| RemoveMemberResponse {
            id,
            members: convert::members(world),
        },
    );
    response.await
}

/// Rejects the removal of Raft member `id` if the remaining members could not commit without it. A majority of them
/// must be responsive and have nearly all of the log. Dead members therefore have to be removed first.
fn check_remaining_quorum(world: &Context<'_>, id: u64) -> Result<(), Refusal> {
    let members = world.state.members();
    if !members.contains_key(&id) || members.len() == 1 {
        // `State::apply` handles these cases.
        return Ok(());
    }
    let is_ready = |other: u64| {
        let peer = world.status.peers.iter().find(|peer| peer.id == other);
        let has_log = peer.is_some_and(|peer| peer.matched + READY_ENTRIES >= world.status.applied);
        other == world.status.id || (has_log && world.leader.is_member_alive(other, world.now))
    };
    let left = members.keys().copied().filter(|other| *other != id);
    let (ready, missing): (Vec<u64>, Vec<u64>) = left.partition(|other| is_ready(*other));
    let needed = (members.len() - 1) / 2 + 1;
    if ready.len() >= needed {
        return Ok(());
    }
    if !world.leader.knows_members(world.now) {
        // The error below could make an operator remove a healthy server that has not yet responded to the new leader.
        return Err(Refusal::new(
            Code::NotReady,
            "a new leader is just finding out which metadata servers are there: try again",
        ));
    }
    let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
    Err(Refusal::new(
        Code::MemberNeeded,
        format!(
            "without metadata server {id} only {} of the {} that are left would answer, and {needed} are needed: start again or remove \
             those that are missing first ({})",
            ready.len(),
            members.len() - 1,
            missing.join(", ")
        ),
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use cairn_proto::time::Time;

    use super::*;
    use crate::limits::MEMBER_SILENCE_MS;
    use crate::raft::{MetaStatus, PeerProgress};
    use crate::server::leader::{Leader, SeenMember};
    use crate::state::model::{Member, State};

    /// Server 1 led, and has handed over to be removed. Server 2 has not heard of server 3 yet.
    #[test]
    fn a_new_leader_does_not_advise_removing_a_server_it_has_not_seen() {
        let member = |id| {
            (
                id,
                Member {
                    address: format!("m{id}:1"),
                    directory: id,
                },
            )
        };
        let state = State::new(BTreeMap::from([member(1), member(2), member(3)]));
        let peer = |id, matched| PeerProgress {
            id,
            matched,
            active: true,
        };
        let mut leader = Leader::default();
        let begun = Time::ZERO + Duration::from_secs(100);
        leader.reset(begun);
        let check = |leader: &mut Leader, matched, after_ms| {
            let world = Context {
                state: &state,
                leader,
                status: MetaStatus {
                    id: 2,
                    leader: 2,
                    term: 2,
                    commit: 5000,
                    applied: 5000,
                    log: (0, 0),
                    peers: vec![peer(1, 5000), peer(2, 5000), peer(3, matched)],
                },
                is_leader: true,
                now: begun + Duration::from_millis(after_ms),
            };
            check_remaining_quorum(&world, 1).map_err(|refusal| refusal.code)
        };
        assert_eq!(check(&mut leader, 0, 10), Err(Code::NotReady));
        assert_eq!(check(&mut leader, 0, MEMBER_SILENCE_MS), Err(Code::MemberNeeded));
        let seen = SeenMember {
            unix_ms: 0,
            program: Default::default(),
            address: "m3:1".into(),
            directory: 3,
            last_seen: begun,
        };
        leader.members.insert(3, seen);
        assert_eq!(check(&mut leader, 5000, 20), Ok(()));
    }
}
