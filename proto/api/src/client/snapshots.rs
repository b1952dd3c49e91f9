//! Calls about snapshots that take more than one request.

use std::time::Duration;

use tokio::time::Instant;

use super::{ClientError, MetaClient};
use crate::Code;
use crate::v1::*;

impl MetaClient {
    /// Takes snapshots of one instant, and waits for them.
    ///
    /// # Errors
    /// The leader's refusal; or `timeout`, with what it waits for. The snapshots may then still be taken for 10 s.
    pub async fn take_snapshots(
        &self,
        request: CreateSnapshotsRequest,
        timeout: Duration,
    ) -> Result<CreateSnapshotsResponse, ClientError> {
        let began = Instant::now();
        loop {
            let answer = self.create_snapshots(request.clone()).await?;
            if is_done("snapshot", &answer.waits_for, began.elapsed() >= timeout)? {
                return Ok(answer);
            }
        }
    }

    /// Rolls volumes back, and waits for that.
    ///
    /// # Errors
    /// As [`take_snapshots`](Self::take_snapshots).
    pub async fn roll_back_and_wait(
        &self,
        request: RollBackRequest,
        timeout: Duration,
    ) -> Result<RollBackResponse, ClientError> {
        let began = Instant::now();
        loop {
            let answer = self.roll_back(request.clone()).await?;
            if is_done("rollback", &answer.waits_for, began.elapsed() >= timeout)? {
                return Ok(answer);
            }
        }
    }

    /// All snapshots and marks of one volume, or of all volumes.
    pub async fn all_snapshots(&self, volume: Option<VolumeSelector>) -> Result<Vec<Snapshot>, ClientError> {
        let mut all: Vec<Snapshot> = Vec::new();
        loop {
            let after = all.last().map(|last| SnapshotKey {
                volume_id: last.volume_id,
                layer: last.layer,
            });
            let page = self
                .list_snapshots(ListSnapshotsRequest {
                    volume: volume.clone(),
                    after,
                    limit: 0,
                })
                .await?;
            all.extend(page.snapshots);
            if !page.more {
                return Ok(all);
            }
        }
    }
}

fn is_done(what: &str, waits_for: &str, is_late: bool) -> Result<bool, ClientError> {
    if waits_for.is_empty() || !is_late {
        return Ok(waits_for.is_empty());
    }
    Err(ClientError {
        code: Code::Timeout,
        message: format!("the {what} still waits for {waits_for}: see `cairn status`"),
        outcome_unknown: true,
    })
}
