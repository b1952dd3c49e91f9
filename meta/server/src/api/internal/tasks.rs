//! Connects the snapshot scheduler to gRPC: streams its tasks to clients (`Watch`), receives their responses, and lets
//! API callers wait for a snapshot or rollback.

use std::time::Duration;

use cairn_api::internal::{self, CloseSpansRequest, EndAttemptRequest, Notice, ReportTasksRequest, WatchRequest};
use cairn_meta::convert::{self, generation, invalid};
use cairn_meta::leader::snapshot_jobs::{JobRequest, Progress};
use cairn_meta::limits::{JOB_REQUEST_WAIT_MS, NOTICE_TASKS_MAX, PAGE_MAX, TASKS_QUEUED_MAX, WATCH_INTERVAL_MS};
use cairn_meta::state::Outcome;
use cairn_meta::state::command::{CloseSpans, Command, EndAttempt};
use cairn_proto::ids::{Layer, TableRevision};
use cairn_proto::tasks::{Task, TaskResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::api::call::{Call, ServiceContext, refusal_status};
use crate::process::lock;

/// Submits `request`, a snapshot or rollback request, to the snapshot scheduler and waits up to `JOB_REQUEST_WAIT_MS`.
/// Returns `None` once the request is complete, or else a description of what the leader is still waiting for.
pub(crate) async fn submit_and_wait(call: &Call, request: JobRequest) -> Result<Option<String>, Status> {
    call.check_audit_share()?;
    let end = Instant::now() + Duration::from_millis(JOB_REQUEST_WAIT_MS);
    loop {
        let id = request.id();
        let request = request.clone();
        let by = call.caller.clone();
        let waiters = call.calls.handle.waiters.clone();
        let submitted = call.update_leader(move |leader, cx, _| {
            cx.check_leader()?;
            match leader.submit_snapshot_job(cx, Some(by), request) {
                Progress::Done => Ok(None),
                Progress::Refused(refusal) => Err(refusal),
                Progress::Waiting(message) => Ok(Some((message, lock(&waiters).subscribe(id)))),
            }
        });
        match submitted.await? {
            Some((_, mut ended)) if Instant::now() < end => {
                // Whether woken or timed out, the next iteration gets the status from the snapshot scheduler.
                let _ = timeout_at(end, ended.changed()).await;
            }
            progress => return Ok(progress.map(|(message, _)| message)),
        }
    }
}

pub(crate) async fn handle_task_response(
    call: Call,
    request: ReportTasksRequest,
) -> Result<internal::ReportTasksResponse, Status> {
    if request.answers.len() > TASKS_QUEUED_MAX {
        return Err(refusal_status(invalid(format!(
            "a request may contain at most {TASKS_QUEUED_MAX} task responses"
        ))));
    }
    let responses: Result<Vec<_>, _> = request.answers.iter().map(TaskResponse::try_from).collect();
    let responses = responses.map_err(|error| refusal_status(invalid(format!("malformed task response: {error}"))))?;
    let recorded = call.update_leader(move |leader, cx, access| {
        cx.check_leader()?;
        for response in responses {
            leader.handle_task_response(cx, access, response);
        }
        Ok(internal::ReportTasksResponse {})
    });
    recorded.await
}

pub(crate) async fn end_attempt(mut call: Call, request: EndAttemptRequest) -> Result<internal::VolumeViews, Status> {
    let command = EndAttempt {
        volume: call.target_volume(request.volume)?,
        generation: generation(request.generation).map_err(refusal_status)?,
        number: Layer(request.number),
    };
    change_views(&call, command.into()).await
}

pub(crate) async fn close_spans(mut call: Call, request: CloseSpansRequest) -> Result<internal::VolumeViews, Status> {
    let command = CloseSpans {
        volume: call.target_volume(request.volume)?,
        generation: generation(request.generation).map_err(refusal_status)?,
        table_revision: TableRevision(request.table_revision),
    };
    change_views(&call, command.into()).await
}

async fn change_views(call: &Call, command: Command) -> Result<internal::VolumeViews, Status> {
    let views = call.propose(
        |_, _| Ok(command),
        |outcome, _| match outcome {
            Outcome::Volume(id, volume) => (id, volume.generation, volume.views()),
            other => unreachable!("not the outcome of a command on a volume: {other:?}"),
        },
    );
    let (id, generation, views) = views.await?;
    Ok(call.calls.sign_views(id, generation, views))
}

/// The response stream of the `Watch` RPC, on which the leader pushes revoked keys and snapshot tasks to a client or
/// node.
pub(crate) type NoticeStream = ReceiverStream<Result<Notice, Status>>;

/// Handles `Watch`: streams the revoked keys that the caller lacks, then pushes each newly revoked key and each
/// snapshot task for the caller as it arises. Also sends a message every second to show that this server is still the
/// leader.
pub(crate) async fn watch(call: Call, request: WatchRequest) -> Result<NoticeStream, Status> {
    let calls = call.calls.clone();
    let mut revoked = calls.identity().watch_revoked();
    let is_same_list = request.incarnation == calls.succession().incarnation().0;
    let mut next = Ok(notice(&calls, &call, if is_same_list { request.revoked_count } else { 0 }).await?);
    let (stream, mut tasks) = mpsc::channel(TASKS_QUEUED_MAX);
    if !request.client_id.is_empty() {
        let waiters = calls.handle.waiters.clone();
        let listed = call.update_leader(move |leader, _, access| {
            let client = convert::client_id(&request.client_id)?;
            lock(&waiters).add_stream(client, access.name.clone(), stream);
            leader.handle_watch_opened(client, access.name.clone());
            Ok(())
        });
        listed.await?;
    }
    let (sender, notices) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut looked = Instant::now();
        loop {
            let sent = next.as_ref().ok().map(|notice| Notice {
                revoked: Vec::new(),
                diagnostics_wanted: Vec::new(),
                ..notice.clone()
            });
            let (Ok(()), Some(last)) = (sender.send(next).await, sent) else {
                return;
            };
            let due = looked + Duration::from_millis(if last.more { 0 } else { WATCH_INTERVAL_MS });
            let mut batch = Vec::new();
            next = tokio::select! {
                // Holders may be pausing writes, so send tasks without first reading the state again.
                1.. = tasks.recv_many(&mut batch, NOTICE_TASKS_MAX) => {
                    Ok(Notice { tasks: batch.iter().map(|task| signed_task(&calls, task)).collect(), ..last })
                }
                _ = tokio::time::timeout_at(due, revoked.changed()) => {
                    looked = Instant::now();
                    notice(&calls, &call, last.revoked_count).await
                }
                () = sender.closed() => return,
                () = calls.stopping() => return,
            };
        }
    });
    Ok(ReceiverStream::new(notices))
}

fn signed_task(calls: &ServiceContext, task: &Task) -> internal::Task {
    internal::Task {
        views: Some(calls.sign_views(task.volume, task.generation, task.views.clone())),
        ..task.into()
    }
}

async fn notice(calls: &ServiceContext, call: &Call, known: u32) -> Result<Notice, Status> {
    calls.succession().check()?;
    let incarnation = calls.succession().card_bytes();
    let identity = calls.identity().clone();
    let waiters = calls.handle.waiters.clone();
    let look = call.read_local(move |cluster, access| {
        cluster.check_leader()?;
        let (before, rest) = cluster.state.revoked_after(known as usize);
        let count = rest.len().min(PAGE_MAX);
        Ok(Notice {
            incarnation,
            revoked: rest[..count].iter().map(|key| key.0.to_vec()).collect(),
            revoked_count: (before + count) as u32,
            more: count < rest.len(),
            root_step: identity.key().step.0,
            root_term: cluster.state.root_step().map_or(0, |_| cluster.status.term),
            tasks: Vec::new(),
            diagnostics_wanted: lock(&waiters).diagnostics.pending_for(&access.name),
            members: convert::addresses(cluster),
        })
    });
    look.await
}
