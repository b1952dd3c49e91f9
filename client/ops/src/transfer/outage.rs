//! Requests of a job that has begun. They wait for an outage of the metadata servers to end, because a failure would
//! interrupt the job. The data path does not need those servers.

use std::time::Instant;

use cairn_api::admin;

use super::Session;
use crate::limits::{OUTAGE_BOUND, OUTAGE_PAUSE};
use crate::volumes::{look_up, update};
use crate::{Failure, FailureKind};

impl Session {
    pub(super) async fn look_up_patiently(&self, name: &str) -> Result<admin::Volume, Failure> {
        let mut since = None;
        loop {
            match look_up(&self.ops.meta, self.verb, name).await {
                Err(failure) => self.wait_out(failure, &mut since).await?,
                found => return found,
            }
        }
    }

    /// Sends `request`, which must select the volume by its id and be idempotent.
    pub(super) async fn update_patiently(
        &self,
        name: &str,
        request: admin::UpdateVolumeRequest,
    ) -> Result<admin::Volume, Failure> {
        let mut since = None;
        loop {
            match update(&self.ops.meta, name, request.clone()).await {
                Err(failure) => self.wait_out(failure, &mut since).await?,
                updated => return updated,
            }
        }
    }

    /// Pauses if `failure` is part of an outage that began at `since` and may still end. Otherwise returns it.
    async fn wait_out(&self, failure: Failure, since: &mut Option<Instant>) -> Result<(), Failure> {
        if failure.kind != FailureKind::Unreachable || since.is_some_and(|it| it.elapsed() >= OUTAGE_BOUND) {
            return Err(failure);
        }
        if since.is_none() {
            self.ops
                .notify(format_args!("waiting for the metadata servers: {}", failure.message));
            *since = Some(Instant::now());
        }
        tokio::time::sleep(OUTAGE_PAUSE).await;
        Ok(())
    }
}
