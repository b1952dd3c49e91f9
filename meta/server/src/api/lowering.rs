//! Refuses an unconfirmed change that would let a schedule delete existing snapshots or backups (rule SC7).

use std::time::Duration;

use cairn_api::admin::ListBackupsRequest;
use cairn_meta::leader::retention::lowering::Losses;
use cairn_meta::limits::LOSS_LISTING_MS;
use cairn_meta::state::State;
use cairn_meta::state::command::{Command, Logged};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::api::backups::list_backups;
use crate::api::call::{Call, refusal_status};

/// Fails with `would-delete` if `losses_of` finds that `change` deletes something. Any other refusal of the change
/// comes first, so that nobody confirms a request that then fails.
pub(super) async fn check<C: Into<Command> + Send + 'static>(
    call: &Call,
    change: C,
    losses_of: fn(&State, &C, u64) -> Losses,
) -> Result<(), Status> {
    let by = Some(call.caller.clone());
    let read = call.read(|cluster, _| Ok((cluster.state.clone(), cluster.clocks().stamp_ms())));
    let (mut state, time_ms) = read.await?;
    // A change of the cluster's schedules is compared for every volume, which must not delay the Raft thread.
    let comparison = tokio::task::spawn_blocking(move || {
        let losses = losses_of(&state, &change, time_ms);
        if !losses.is_empty() {
            let command = change.into();
            state.apply(&Logged { time_ms, by, command })?;
        }
        Ok(losses)
    });
    let compared = comparison.await.map_err(|error| Status::internal(error.to_string()))?;
    let losses = compared.map_err(refusal_status)?;
    let deadline = Instant::now() + Duration::from_millis(LOSS_LISTING_MS);
    let mut listed = Vec::new();
    let requests = Vec::from_iter(losses.series().map(|loss| ListBackupsRequest {
        store: loss.store.clone(),
        series: loss.series.clone(),
        ..Default::default()
    }));
    for request in requests {
        let response = timeout_at(deadline, list_backups(call.clone(), request)).await;
        let page = response.ok().and_then(Result::ok);
        listed.push(page.filter(|it| it.unreadable.is_empty()).map(|it| it.backups));
    }
    losses.check(&listed).map_err(refusal_status)
}
