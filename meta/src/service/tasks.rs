//! Connects the conductor with holders, and with the callers that wait for it.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::v1::{
    AnswerTaskRequest, CloseSpansRequest, EndAttemptRequest, {self},
};
use cairn_proto::ids::{ClientId, Layer, TableRevision};
use cairn_proto::tasks::{Task, TaskAnswer};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::call::{Call, refuse};
use super::convert::{generation, invalid};
use crate::conductor::{Progress, Wish};
use crate::limits::{TASKS_QUEUED_MAX, WISH_WAIT_MS};
use crate::state::Outcome;
use crate::state::command::{CloseSpans, Command, EndAttempt};
use crate::state::history::RequestId;

/// Those who wait for a word of the conductor.
#[derive(Debug, Default)]
pub(super) struct Listeners {
    /// The newest `Attend` stream of each process, by principal and process.
    streams: BTreeMap<(String, ClientId), mpsc::Sender<Task>>,
    /// One for each wish. Dropping it wakes the callers.
    pub(super) callers: BTreeMap<RequestId, watch::Sender<()>>,
}

impl Listeners {
    pub(super) fn attend(&mut self, principal: String, client: ClientId, stream: mpsc::Sender<Task>) {
        self.streams.retain(|_, stream| !stream.is_closed());
        self.streams.insert((principal, client), stream);
    }

    pub(super) fn tell(&self, principal: String, client: ClientId, task: Task) {
        if let Some(stream) = self.streams.get(&(principal, client)) {
            // The conductor repeats a task that finds no room.
            let _ = stream.try_send(task);
        }
    }
}

/// Waits a while for a wish. Returns what the leader still waits for, or `None` when the wish is fulfilled.
pub(super) async fn pursue(call: &Call, wish: Wish) -> Result<Option<String>, Status> {
    let end = Instant::now() + Duration::from_millis(WISH_WAIT_MS);
    loop {
        let (id, wish, by) = (wish.id(), wish.clone(), call.caller.clone());
        let asked = call.look(move |world, _| {
            world.check_leads()?;
            match world.soft.conductor.ask(world.state, world.now, Some(by), wish) {
                Progress::Done => Ok(None),
                Progress::Refused(refusal) => Err(refusal),
                Progress::Waiting(words) => Ok(Some((
                    words,
                    world.soft.listeners.callers.entry(id).or_default().subscribe(),
                ))),
            }
        });
        match asked.await? {
            Some((_, mut ended)) if Instant::now() < end => {
                // However the wait ends, the conductor says how things stand.
                let _ = timeout_at(end, ended.changed()).await;
            }
            progress => return Ok(progress.map(|(words, _)| words)),
        }
    }
}

pub(super) async fn answer(call: Call, request: AnswerTaskRequest) -> Result<v1::AnswerTaskResponse, Status> {
    if request.answers.len() > TASKS_QUEUED_MAX {
        return Err(refuse(invalid(format!(
            "at most {TASKS_QUEUED_MAX} tasks can be answered at a time"
        ))));
    }
    let answers: Result<Vec<_>, _> = request.answers.iter().map(TaskAnswer::try_from).collect();
    let answers = answers.map_err(|error| refuse(invalid(format!("an answer can't be read: {error}"))))?;
    let heard = call.look(move |world, access| {
        world.check_leads()?;
        for answer in answers {
            if world.holds(access, answer.volume) {
                world.soft.conductor.heard(answer);
            }
        }
        Ok(v1::AnswerTaskResponse {})
    });
    heard.await
}

pub(super) async fn end_attempt(mut call: Call, request: EndAttemptRequest) -> Result<v1::VolumeViews, Status> {
    let command = EndAttempt {
        volume: call.about(request.volume)?,
        generation: generation(request.generation).map_err(refuse)?,
        number: Layer(request.number),
    };
    change_views(&call, command.into()).await
}

pub(super) async fn close_spans(mut call: Call, request: CloseSpansRequest) -> Result<v1::VolumeViews, Status> {
    let command = CloseSpans {
        volume: call.about(request.volume)?,
        generation: generation(request.generation).map_err(refuse)?,
        table_revision: TableRevision(request.table_revision),
    };
    change_views(&call, command.into()).await
}

async fn change_views(call: &Call, command: Command) -> Result<v1::VolumeViews, Status> {
    let views = call.propose(
        |_, _| Ok(command),
        |outcome, _| match outcome {
            Outcome::Volume(_, volume) => v1::VolumeViews::from(&volume.views()),
            other => unreachable!("not the outcome of a command on a volume: {other:?}"),
        },
    );
    views.await
}
