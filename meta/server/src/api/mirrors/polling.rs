//! Polls the leader for the requests about mirrors that have to wait.

use std::time::Duration;

use cairn_api::Code;
use cairn_api::client::code_of;
use cairn_api::internal::PeerMirror;
use cairn_meta::leader::mirrors::MirrorPlan;
use cairn_meta::limits::{JOB_REQUEST_WAIT_MS, MARK_POLL_MS, RELEASE_GRACE_MS};
use cairn_meta::state::command::Command;
use cairn_meta::state::history::RequestId;
use cairn_trust::random;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::api::call::{Call, dry_run_status, refusal_status};

/// One call about one mirror. All its waits together take at most `JOB_REQUEST_WAIT_MS`.
pub(in crate::api) struct MirrorCall {
    pub(in crate::api) call: Call,
    pub(super) name: String,
    started_at: Instant,
}

impl MirrorCall {
    pub(in crate::api) fn new(call: Call, name: &str) -> MirrorCall {
        MirrorCall {
            call,
            name: name.to_string(),
            started_at: Instant::now(),
        }
    }

    /// Sleeps before the next poll, and returns whether the call is still younger than `limit_ms`.
    async fn pause(&self, limit_ms: u64) -> bool {
        sleep(Duration::from_millis(MARK_POLL_MS)).await;
        self.started_at.elapsed() < Duration::from_millis(limit_ms)
    }

    /// Returns the next step for `command`. Only with `has_effect` does the leader prepare that step.
    pub(super) async fn plan(&self, command: &Command, has_effect: bool) -> Result<MirrorPlan, Status> {
        loop {
            let caller = self.call.caller.clone();
            let name = self.name.clone();
            let command = command.clone();
            let plan = self
                .call
                .read_and_update_leader(move |leader, cx, access| match has_effect {
                    true => leader.drive_mirror_command(cx, (&caller, access), &name, &command),
                    false => leader.try_mirror_command(cx, (&caller, access), &name, &command),
                });
            let plan = plan.await;
            // An export releases a volume shortly after its guest has stopped.
            if !has_code(&plan, Code::VolumeAttached) || !self.pause(RELEASE_GRACE_MS).await {
                return plan;
            }
        }
    }

    /// Applies `command`. Returns `None` once that is done, or else what the leader is still waiting for.
    pub(in crate::api) async fn apply(&self, command: Command) -> Result<Option<String>, Status> {
        if self.call.is_dry_run {
            self.plan(&command, false).await?;
            return Err(refusal_status(dry_run_status()));
        }
        loop {
            let waits_for = match self.plan(&command, true).await? {
                MirrorPlan::Done => return Ok(None),
                MirrorPlan::Propose => match self.propose(command.clone()).await {
                    // A repair worker has attached a member since the plan.
                    result if has_code(&result, Code::Busy) => "a repair worker to finish".to_string(),
                    result => return result.map(|()| None),
                },
                MirrorPlan::Fence(fence) => self
                    .propose(fence.into())
                    .await
                    .map(|()| "the round to end".to_string())?,
                MirrorPlan::Wait(what) => what,
            };
            if !self.pause(JOB_REQUEST_WAIT_MS).await {
                return Ok(Some(waits_for));
            }
        }
    }

    /// Like [`apply`](Self::apply), for a response without `waits_for`. The client retries the error `busy`.
    pub(in crate::api) async fn apply_or_busy(&self, command: Command) -> Result<(), Status> {
        let busy = |what| cairn_meta::state::Refusal::new(Code::Busy, format!("waiting for {what}: try again"));
        self.apply(command)
            .await?
            .map_or(Ok(()), |what| Err(refusal_status(busy(what))))
    }

    async fn propose(&self, command: Command) -> Result<(), Status> {
        self.call
            .propose_and_update(|_, _| Ok(command), |_, leader, cx| leader.handle_mirror_changed(cx))
            .await
    }

    /// Returns the mirror as `peer` describes it, or `None` if no response has arrived yet.
    pub(super) async fn probe(&self, request: RequestId, peer: &str) -> Result<Option<PeerMirror>, Status> {
        loop {
            let peer = peer.to_string();
            let name = self.name.clone();
            let result = self
                .call
                .update_leader(move |leader, cx, _| leader.poll_probe(cx, request, &peer, &name))
                .await;
            // A mover needs a moment to notice a new pairing.
            let is_open = matches!(result, Ok(None)) || has_code(&result, Code::NoMover);
            if !is_open || !self.pause(JOB_REQUEST_WAIT_MS).await {
                return result;
            }
        }
    }

    /// Takes a point of a primary, and returns its id.
    pub(in crate::api) async fn take_point(&self) -> Result<u64, Status> {
        loop {
            let name = self.name.clone();
            let id = u64::from_le_bytes(*random());
            let result = self
                .call
                .update_leader(move |leader, cx, _| leader.poll_point(cx, &name, id))
                .await;
            if !has_code(&result, Code::Busy) || !self.pause(JOB_REQUEST_WAIT_MS).await {
                return result;
            }
        }
    }
}

fn has_code<T>(result: &Result<T, Status>, code: Code) -> bool {
    result.as_ref().is_err_and(|status| code_of(status) == Some(code))
}
