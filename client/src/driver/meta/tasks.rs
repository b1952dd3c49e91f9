//! The leader's tasks and the holder's proposals about snapshots, between the core and the metadata servers.

use cairn_api::{Code, MetaClient, admin, internal};
use cairn_proto::ids::{ClientId, Generation};
use cairn_proto::qos::Qos;
use cairn_proto::tasks::TaskAnswer;
use cairn_proto::units::ByteSize;
use tokio::sync::{mpsc, oneshot};

use super::{failed, nonsense};
use crate::core::api::{Amendment, Lineage, MetaError};
use crate::driver::limits::{ANSWER_DEADLINE, TASK_BATCHES_MAX};
use crate::driver::mailbox::{Command, Mailbox};

/// Listens to the leader, and passes its tasks to the driver's thread. One batch at a time is in the mailbox.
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

/// Answers a task. If that fails, the leader repeats the task.
pub(super) async fn answer(meta: MetaClient, answer: TaskAnswer) -> Command {
    let request = internal::AnswerTaskRequest {
        answers: vec![(&answer).into()],
    };
    if let Err(error) = meta.with_deadline(ANSWER_DEADLINE).answer_task(request).await {
        tracing::debug!(%error, volume = answer.volume.0, "can't answer a task of the metadata servers");
    }
    Command::Answered
}

/// Proposes an amendment. That it is out of date is no error: the volume's groups and views show why.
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

/// What an answer says of a volume's views and origin.
pub(super) fn lineage(volume: &admin::Volume, views: Option<internal::VolumeViews>) -> Result<Lineage, MetaError> {
    // A missing table must not pass for the first one: devices would free all snapshots.
    let views = views.and_then(|views| (&views).try_into().ok());
    Ok(Lineage {
        views: views.ok_or_else(|| nonsense("table of snapshots"))?,
        origin_size: volume.origin.as_ref().map(|origin| ByteSize(origin.size_bytes)),
        flattens: volume.flatten,
        waits_when_full: volume.on_full() == admin::OnFull::Wait,
        rates: Qos::from(volume.limits.unwrap_or_default()).rates,
    })
}
