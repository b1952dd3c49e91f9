//! Relays snapshot coordination between the core and the metadata servers: the leader's tasks, and the holder's
//! responses and proposed changes.

use cairn_api::{Code, MetaClient, admin, internal};
use cairn_proto::ids::{ClientId, Generation, Revision};
use cairn_proto::qos::Qos;
use cairn_proto::quorum::Quorums;
use cairn_proto::replication::{OnFull, ReplicaPolicy, Room};
use cairn_proto::tasks::TaskResponse;
use cairn_proto::units::ByteSize;
use tokio::sync::{mpsc, oneshot};

use super::{failed, malformed};
use crate::core::api::{Amendment, Lineage, MetaError};
use crate::driver::limits::{TASK_BATCHES_MAX, TASK_RESPONSE_DEADLINE};
use crate::driver::mailbox::{Command, Mailbox};

/// Receives tasks from the metadata leader, and forwards them to the driver thread. At most one batch is in the mailbox
/// at a time.
pub(in crate::driver) async fn watch(meta: &MetaClient, client: ClientId, mailbox: &Mailbox) {
    let (sender, mut batches) = mpsc::channel(TASK_BATCHES_MAX);
    let pass_on = async {
        while let Some(tasks) = batches.recv().await {
            let (taken, is_taken) = oneshot::channel();
            mailbox.send(Command::Tasks(tasks, taken));
            let _ = is_taken.await;
        }
    };
    tokio::select! {
        () = pass_on => {}
        never = meta.watch_as(client, sender) => match never {},
    }
}

/// Sends the response to a task. If that fails, the metadata leader resends the task.
pub(super) async fn respond(meta: MetaClient, response: TaskResponse) -> Command {
    let request = internal::ReportTasksRequest {
        answers: vec![(&response).into()],
    };
    if let Err(error) = meta.with_deadline(TASK_RESPONSE_DEADLINE).report_tasks(request).await {
        tracing::debug!(%error, volume = response.volume.0, "can't send the result of a task to the metadata servers");
    }
    Command::TaskResponseSent
}

/// Proposes a change to the volume's snapshots or origin. A rejection as outdated is not an error, because the refresh
/// that follows shows the current state.
pub(super) async fn amend(
    meta: &MetaClient,
    volume: Option<admin::VolumeSelector>,
    generation: Generation,
    amendment: &Amendment,
) -> Result<(), MetaError> {
    let generation = generation.get();
    let error = match amendment {
        Amendment::EndAttempt(number) => {
            let request = internal::EndAttemptRequest {
                volume,
                generation,
                number: number.0,
            };
            meta.end_attempt(request).await.err()
        }
        Amendment::CloseSpans(revision) => {
            let request = internal::CloseSpansRequest {
                volume,
                generation,
                table_revision: revision.0,
            };
            meta.close_spans(request).await.err()
        }
        Amendment::EndOrigin(epochs) => {
            let epochs = epochs.iter().map(|epoch| epoch.0).collect();
            let request = internal::EndOriginRequest {
                volume,
                generation,
                epochs,
            };
            meta.end_origin(request).await.err()
        }
        Amendment::ConfirmQuorum(revision) => {
            let request = internal::ConfirmQuorumRequest {
                volume,
                generation,
                revision: revision.0,
            };
            meta.confirm_quorum(request).await.err()
        }
    };
    let outdated = [
        Code::StaleGeneration,
        Code::StaleNumber,
        Code::StaleTable,
        Code::StaleEpoch,
    ];
    error
        .filter(|error| !outdated.contains(&error.code))
        .map_or(Ok(()), |error| Err(failed(error)))
}

pub(super) fn room(room: internal::Room) -> Room {
    match room {
        internal::Room::Unspecified => Room::Unknown,
        internal::Room::Expected => Room::Expected,
        internal::Room::Exhausted => Room::Exhausted,
    }
}

/// Converts a number of replicas from a metadata response.
pub(super) fn replica_count(count: u32) -> Result<u8, MetaError> {
    let count = u8::try_from(count).ok().filter(|count| *count > 0);
    count.ok_or_else(|| malformed("number of replicas"))
}

/// Extracts a volume's quorums from a metadata response.
pub(super) fn quorums(volume: &admin::Volume) -> Result<Quorums, MetaError> {
    let lowest = replica_count(volume.write_quorum)?;
    let fixed = |write_quorum| Quorums {
        write_quorum,
        allow_single_replica: volume.allow_single_replica,
        change: None,
    };
    Ok(match &volume.replica_change {
        None => fixed(lowest),
        Some(change) => {
            fixed(replica_count(change.guaranteed_write_quorum)?).changing(lowest, replica_count(change.write_quorum)?)
        }
    })
}

fn policy(volume: &admin::Volume, revision: Revision) -> Result<ReplicaPolicy, MetaError> {
    let change = volume.replica_change.as_ref();
    Ok(ReplicaPolicy {
        revision,
        replicas: replica_count(change.map_or(volume.replicas, |it| it.desired_replicas))?,
        quorums: quorums(volume)?,
        needs_confirmation: change.is_some_and(|it| !it.confirmed && it.verified_percent.is_none()),
    })
}

/// Extracts a volume's snapshot table, origin and I/O settings from a metadata response. `revision` is that of the
/// descriptor in the response, which only the holder gets.
pub(super) fn lineage(
    volume: &admin::Volume,
    views: Option<internal::VolumeViews>,
    revision: Option<Revision>,
) -> Result<Lineage, MetaError> {
    // A missing table must not default to the initial one, or devices would free all snapshots.
    let views = views.and_then(|views| (&views).try_into().ok());
    Ok(Lineage {
        views: views.ok_or_else(|| malformed("table of snapshots"))?,
        origin_size: volume.origin.as_ref().map(|origin| ByteSize(origin.size_bytes)),
        flattens: volume.flatten,
        on_full: match volume.effective_on_full() {
            admin::OnFull::Wait => OnFull::Wait,
            admin::OnFull::Error => OnFull::Error,
            admin::OnFull::Auto | admin::OnFull::Unspecified => OnFull::Auto,
        },
        room: Vec::new(),
        policy: revision.map(|revision| policy(volume, revision)).transpose()?,
        rates: Qos::from(volume.limits.unwrap_or_default()).rates,
    })
}
