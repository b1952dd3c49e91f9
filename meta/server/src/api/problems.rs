//! Handlers for the RPCs that mute and unmute health problems, and that list and acknowledge those of guests.

use std::collections::BTreeMap;

use cairn_api::{Code, admin};
use cairn_meta::health;
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::problems::{matches_key, to_mute};
use cairn_meta::queries::affected_volumes;
use cairn_meta::state::Refusal;
use cairn_meta::state::access::Access;
use cairn_meta::state::command::AcknowledgeGuestErrors;
use cairn_meta::state::monitoring::mutes;
use cairn_meta::state::monitoring::mutes::{EndMute, MuteProblem};
use tonic::Status;

use crate::api::call::Call;

pub(super) async fn mute_problem(call: Call, request: admin::MuteProblemRequest) -> Result<admin::Mute, Status> {
    let admin::MuteProblemRequest {
        code,
        subject,
        duration_ms,
        why,
    } = request;
    let key = (code, subject);
    let muted = key.clone();
    let make = move |cluster: &ClusterView<'_>, access: &Access| {
        let mut extents = BTreeMap::<String, u64>::new();
        for problem in health::with_problems(cluster, access)
            .problems
            .into_iter()
            .filter(|it| matches_key(&key, it))
        {
            let extent = extents.entry(problem.subject).or_default();
            *extent = problem.extent.max(*extent);
        }
        if extents.is_empty() {
            let message = format!(
                "health problem `{}` is not currently active: `cairn health list` shows the active problems",
                mutes::name(&key)
            );
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        Ok(MuteProblem {
            key,
            duration_ms,
            reason: why,
            extents,
        }
        .into())
    };
    let response = call.propose(make, move |_, cluster| {
        // A command applied in the same batch may already have ended the mute.
        let mute = cluster.state.settings().mutes.get(&muted);
        mute.map(|mute| to_mute(&muted, mute)).unwrap_or_default()
    });
    response.await
}

pub(super) async fn unmute_problem(
    call: Call,
    request: admin::UnmuteProblemRequest,
) -> Result<admin::UnmuteProblemResponse, Status> {
    let end = EndMute {
        key: (request.code, request.subject),
        until_ms: None,
        cause: "unmuted by an operator".into(),
    };
    call.propose(|_, _| Ok(end.into()), |_, _| admin::UnmuteProblemResponse {})
        .await
}

pub(super) async fn list_affected_volumes(
    call: Call,
    request: admin::ListAffectedVolumesRequest,
) -> Result<admin::ListAffectedVolumesResponse, Status> {
    call.read(move |cluster, access| affected_volumes::list(cluster, access, &request))
        .await
}

pub(super) async fn acknowledge_guest_errors(
    mut call: Call,
    request: admin::AcknowledgeGuestErrorsRequest,
) -> Result<admin::AcknowledgeGuestErrorsResponse, Status> {
    let command = AcknowledgeGuestErrors {
        volume: call.target_volume(request.volume)?,
    };
    call.propose(
        |_, _| Ok(command.into()),
        |_, _| admin::AcknowledgeGuestErrorsResponse {},
    )
    .await
}
