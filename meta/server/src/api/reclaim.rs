//! Repeats a request that lacks resources, after purging volumes from the trash on the caller's behalf (rule TR1).

use cairn_api::Code;
use cairn_api::client::code_of;
use cairn_meta::leader::ClusterView;
use cairn_meta::limits::RECLAIM_ROUNDS_MAX;
use cairn_meta::state::access::Access;
use cairn_meta::state::command::Command;
use cairn_meta::state::volumes::reclaim::{Demand, ReclaimPlanner, is_shortage};
use cairn_proto::planted::Planted;
use tonic::Status;

use crate::api::call::Call;

/// Runs `attempt`, which carries out `demand`. While it is refused for lack of a resource that the trash holds, purges
/// what it needs and runs it again.
pub(super) async fn with_reclaim<T, F: Future<Output = Result<T, Status>>>(
    call: &Call,
    demand: Demand,
    attempt: impl Fn() -> F,
) -> Result<T, Status> {
    for _ in 0..RECLAIM_ROUNDS_MAX {
        let refusal = match attempt().await {
            Err(status) if !call.is_dry_run && code_of(&status).is_some_and(is_shortage) => status,
            result => return result,
        };
        if !reclaim(call, demand.clone(), &refusal).await? {
            return Err(refusal);
        }
    }
    attempt().await
}

/// Purges volumes for `demand`, which has met `refusal`, and returns whether another attempt may succeed.
async fn reclaim(call: &Call, demand: Demand, refusal: &Status) -> Result<bool, Status> {
    let read = call.read(|cluster, _| Ok((cluster.state.clone(), cluster.clocks().stamp_ms())));
    let (state, time_ms) = read.await?;
    let by = Some(call.caller.clone());
    // Planning may apply thousands of commands to copies of the state, which must not delay the Raft thread.
    let planning = tokio::task::spawn_blocking(move || {
        let planner = ReclaimPlanner {
            demand: &demand,
            by,
            time_ms,
            planted: Planted::Nothing,
        };
        (planner.plan(&state), planner.is_satisfied(&state))
    });
    let (purges, is_satisfied) = planning.await.map_err(|error| Status::internal(error.to_string()))?;
    if purges.is_empty() {
        // A concurrent request may have purged enough since the refusal. But the planner does not know which devices
        // are down, so it can't tell whether a placement would succeed now.
        return Ok(is_satisfied && code_of(refusal) != Some(Code::NotEnoughDevices));
    }
    for purge in purges {
        let make = move |cluster: &ClusterView<'_>, _: &Access| {
            cluster.check_may_delete(cluster.state.find(&purge.volume)?.0)?;
            Ok(Command::from(purge))
        };
        match call.propose(make, |_, _| ()).await {
            Ok(()) => {}
            // A concurrent request has purged or restored the volume, so the plan is out of date.
            Err(status) if matches!(code_of(&status), Some(Code::VolumeNotFound | Code::InvalidArgument)) => break,
            Err(status) => return Err(status),
        }
    }
    Ok(true)
}
