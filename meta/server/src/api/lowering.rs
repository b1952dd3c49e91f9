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
    let read = call.read(move |cluster, _| {
        let time_ms = cluster.clocks().stamp_ms();
        let losses = losses_of(cluster.state, &change, time_ms);
        if !losses.is_empty() {
            let command = change.into();
            cluster.state.clone().apply(&Logged { time_ms, by, command })?;
        }
        Ok(losses)
    });
    let losses = read.await?;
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
