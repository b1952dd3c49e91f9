//! The entry points of the snapshot scheduler: requests of callers, and responses of the volumes' holders.

use cairn_api::admin::*;
use cairn_proto::ids::VolumeId;
use cairn_proto::tasks::TaskResponse;

use crate::leader::snapshot_jobs::{JobRequest, Progress};
use crate::leader::{Context, Leader};
use crate::queries::snapshots::{is_unconfirmed, to_snapshot};
use crate::state::Refusal;
use crate::state::access::{Access, Caller};
use crate::state::command::VolumeRef;

impl Leader {
    /// Starts a snapshot or rollback on behalf of `by`, or returns its progress if it is already known. The caller
    /// repeats the request until it has a result.
    pub fn submit_snapshot_job(&mut self, cx: &Context<'_>, by: Option<Caller>, request: JobRequest) -> Progress {
        self.snapshot_jobs.submit(cx.state, cx.now, by, request)
    }

    /// Passes a holder's response to the snapshot scheduler. Ignores it unless the sender holds that volume.
    pub fn handle_task_response(&mut self, cx: &Context<'_>, access: &Access, response: TaskResponse) {
        if self.view(cx).holds(access, response.volume) {
            self.snapshot_jobs.handle_response(response);
        }
    }

    /// Builds the `CreateSnapshots` response for the committed snapshots `names`. A snapshot counts as taken only once
    /// its devices have confirmed that they hold all its data and accept no further writes to it (rule T2). Until then
    /// the response has only `waits_for`.
    pub fn poll_confirmation(
        &mut self,
        cx: &Context<'_>,
        names: &[(VolumeId, String)],
    ) -> Result<CreateSnapshotsResponse, Refusal> {
        cx.check_leader()?;
        let state = cx.state;
        let mut response = CreateSnapshotsResponse::default();
        for (id, name) in names {
            let (_, volume) = state.find(&VolumeRef::Id(*id))?;
            let (layer, snapshot) = volume
                .history
                .named(name)
                .ok_or_else(|| volume.no_snapshot(&format!("`{name}` any more")))?;
            if is_unconfirmed(&self.view(cx), *id, snapshot) {
                self.term.observations.request_frozen(state, *id, cx.now);
                response.waits_for = Some(format!(
                    "the devices of volume `{}` to confirm the snapshot",
                    volume.name
                ));
            }
            response.snapshots.extend(to_snapshot(&self.view(cx), *id, layer));
        }
        if response.waits_for.is_some() {
            response.snapshots.clear();
        }
        Ok(response)
    }
}
