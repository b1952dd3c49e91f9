//! The gRPC service `Cluster`: status, events, settings, metadata backups and removal of metadata servers.

use cairn_api::admin::*;
use cairn_meta::convert::{self, page_size, to_event};
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::members::check_remaining_quorum;
use cairn_meta::metadata_backup::Backup;
use cairn_meta::state::access::{Access, Rpc};
use cairn_meta::state::{command, events};
use tonic::Status;

use crate::api::call::Call;
use crate::api::problems::{acknowledge_guest_errors, list_affected_volumes, mute_problem, unmute_problem};
use crate::api::recovery::{adopt_volume, discard_found, finish_recovery, get_recovery};
use crate::driver::unix_ms;
use crate::streams;

service! {
    "cairn.admin.v1.Cluster" {
        GetStatus: unary(get_status),
        ListEvents: unary(list_events),
        MuteProblem: unary(mute_problem),
        UnmuteProblem: unary(unmute_problem),
        ListAffectedVolumes: unary(list_affected_volumes),
        AcknowledgeGuestErrors: unary(acknowledge_guest_errors),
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
    call.update_leader(|leader, cx, access| Ok(leader.handle_status_request(cx, access)))
        .await
}

async fn list_events(call: Call, request: ListEventsRequest) -> Result<ListEventsResponse, Status> {
    call.read(move |cluster, access| Ok(events_for(cluster, access, &request)))
        .await
}

/// Returns one page of the events that match `request` and that the caller may see.
fn events_for(cluster: &ClusterView<'_>, access: &Access, request: &ListEventsRequest) -> ListEventsResponse {
    let limit = page_size(request.limit);
    let of_volume = |event: &events::Event| request.volume.is_empty() || event.name == request.volume;
    let of_caller = |event: &events::Event| {
        // The owner of the cluster key calls as `NAME@cluster-key`.
        let is_meant = |name: &str| name == request.by || name.split('@').next() == Some(&request.by);
        request.by.is_empty() || event.by.as_ref().is_some_and(|by| is_meant(&by.name))
    };
    let is_severe = |event: &events::Event| EventSeverity::from(event.severity()) >= request.min_severity();
    let sees_cluster = access.check(Rpc::ListNodes).is_ok();
    let is_visible = |event: &events::Event| match event.volume {
        Some(id) => access.permits(Rpc::ListEvents, &event.tenant, cluster.repairs(access, id)),
        None if !event.tenant.is_empty() => access.permits(Rpc::ListEvents, &event.tenant, false),
        // A tenant's observer may see events about nodes and devices, but not about credentials or settings.
        None => sees_cluster && (access.tenants.is_empty() || event.node.is_some()),
    };
    let state = cluster.state;
    let mut found = state
        .events_after(request.after)
        .filter(|(_, event)| is_severe(event) && of_volume(event) && of_caller(event) && is_visible(event));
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
        cluster_name,
        rebuild_after_ms,
        trash_keep_ms,
        slow_after_ms,
        dead_after_ms,
        finish_upgrade_after_ms,
        purge_when_full,
        overcommit_percent,
        refuse_overcommit,
        balance_paused,
        max_lock_ms,
    } = request.settings.unwrap_or_default();
    let change = command::ChangeSettings {
        cluster_name,
        rebuild_after_ms,
        trash_keep_ms,
        slow_after_ms,
        dead_after_ms,
        finish_upgrade_after_ms,
        purge_when_full,
        overcommit_percent,
        refuse_overcommit,
        balance_paused,
        max_lock_ms,
    };
    let shown = |_, cluster: &ClusterView<'_>| convert::to_settings(cluster.state);
    call.propose(|_, _| Ok(change.into()), shown).await
}

type BackupStream = streams::PieceStream<BackupPiece>;

async fn backup(call: Call, _: BackupRequest) -> Result<BackupStream, Status> {
    let time_ms = unix_ms();
    let copy = move |_, cluster: &ClusterView<'_>| Backup {
        time_ms,
        state: cluster.state.clone(),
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
        move |cluster, _| check_remaining_quorum(cluster, id).map(|()| command::RemoveMember { id }.into()),
        move |_, cluster| RemoveMemberResponse {
            id,
            members: convert::members(cluster),
        },
    );
    response.await
}
