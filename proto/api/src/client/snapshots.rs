//! Snapshot and rollback operations, which repeat their RPC until the leader reports completion.

use std::time::Duration;

use tokio::time::Instant;

use super::{ClientError, MetaClient};
use crate::Code;
use crate::admin::*;

impl MetaClient {
    /// Takes snapshots of one or more volumes at the same instant, and waits until they are complete.
    ///
    /// # Errors
    /// The leader rejected the request, or `timeout` expired. A timeout error names what the operation was waiting for;
    /// the snapshots may still be taken within the next 10 s.
    pub async fn take_snapshots(
        &self,
        request: CreateSnapshotsRequest,
        timeout: Duration,
    ) -> Result<CreateSnapshotsResponse, ClientError> {
        let began = Instant::now();
        loop {
            let response = self.create_snapshots(request.clone()).await?;
            if is_done("snapshot", response.waits_for.as_deref(), began.elapsed() >= timeout)? {
                return Ok(response);
            }
        }
    }

    /// Rolls volumes back to snapshots, and waits until the rollback is complete.
    ///
    /// # Errors
    /// See [`take_snapshots`](Self::take_snapshots).
    pub async fn roll_back_and_wait(
        &self,
        request: RollBackRequest,
        timeout: Duration,
    ) -> Result<RollBackResponse, ClientError> {
        let began = Instant::now();
        loop {
            let response = self.roll_back(request.clone()).await?;
            if is_done("rollback", response.waits_for.as_deref(), began.elapsed() >= timeout)? {
                return Ok(response);
            }
        }
    }
}

fn is_done(what: &str, waits_for: Option<&str>, is_late: bool) -> Result<bool, ClientError> {
    let Some(waits_for) = waits_for.filter(|_| is_late) else {
        return Ok(waits_for.is_none());
    };
    Err(ClientError {
        code: Code::Timeout,
        message: format!("timed out: the {what} is still waiting for {waits_for}; see `cairn status`"),
        outcome_unknown: true,
    })
}
