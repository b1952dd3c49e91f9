//! The node's part in a recovery of the metadata (rules 60 and 65). The node trusts what its devices have stored: it
//! follows the highest cluster incarnation, reports the devices' contents to recovering servers, and keeps serving if
//! it reaches servers of another cluster.

use std::time::Duration;

use cairn_api::{ClientError, Code, internal};
use cairn_proto::ids::{ClusterIncarnation, Revision};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::limits::FOUND_PAGE_MAX;
use cairn_proto::planted::Planted;
use cairn_proto::revoked::{PAGE_KEYS_MAX, PAGES_PER_CALL_MAX, RevokedPages};
use cairn_proto::volume_report::VolumeReport;
use prost::Message as _;
use tokio::time::timeout;

use super::{INTERVAL, Reporter};
use crate::process::device::{Device, Phase};

/// Delay before retrying after reaching the metadata servers of a different cluster.
const WRONG_CLUSTER_PAUSE: Duration = Duration::from_secs(5);
/// Maximum encoded bytes of volume entries in one request with which a device reports its content for rebuilding lost
/// metadata. The metadata service accepts requests of up to 256 KiB.
const FOUND_PAGE_BYTES_MAX: usize = 240 << 10;

impl Reporter {
    /// Passes the highest cluster incarnation known on this node to the metadata client and to all devices. Each
    /// disaster recovery of the metadata raises the incarnation, so the highest one identifies the current metadata
    /// servers.
    pub(super) fn propagate_incarnation(&self, devices: &[Device]) {
        for card in devices.iter().filter_map(durable_card) {
            self.meta.observe_incarnation(card.clone());
        }
        let Some(card) = self.meta.incarnation() else { return };
        let roots = self.meta.identity().roots();
        let cluster = self.meta.identity().cluster();
        for device in devices
            .iter()
            .filter(|device| card.replaces(durable_card(device), &roots, cluster))
        {
            if let Phase::Running(thread) = &device.phase {
                // If the thread is stuck, the next heartbeat retries.
                thread.adopt_incarnation(card.clone());
            }
        }
    }

    /// Fetches the signed list of revoked keys from the metadata service and has the devices store it. While lost
    /// metadata is being rebuilt from the devices, a device is skipped until it has reported the list that it already
    /// stores.
    pub(super) async fn propagate_revoked(
        &mut self,
        response: &internal::HeartbeatResponse,
        devices: &[Device],
        incarnation: ClusterIncarnation,
    ) -> Result<(), ClientError> {
        let wanted = response.revoked.unwrap_or_default();
        let (known, pages) = &mut self.revoked;
        if known.edition != wanted.edition {
            (*known, *pages) = (internal::RevokedList { keys: 0, ..wanted }, Vec::new());
        }
        if known.keys < wanted.keys {
            let first_page = known.keys / PAGE_KEYS_MAX as u32;
            let more = self
                .meta
                .get_revoked(internal::GetRevokedRequest { first_page })
                .await?;
            if let Some(list) = more.list.filter(|list| list.edition == known.edition) {
                pages.truncate(first_page as usize);
                pages.extend(more.pages.into_iter().map(bytes::Bytes::from));
                *known = list;
            }
        }
        for device in devices
            .iter()
            .filter(|_| known.revision > 0 && known.keys >= wanted.keys)
        {
            let has_reported = super::id_of(device).is_some_and(|id| !response.send_found.contains(&id.into()));
            if let Phase::Running(thread) = &device.phase
                && has_reported
            {
                // If the thread is stuck, the next heartbeat retries.
                thread.store_revoked(RevokedPages {
                    incarnation,
                    revision: Revision(known.revision),
                    pages: pages.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that a response comes from the current metadata servers, not from ones replaced by a disaster recovery.
    /// `card` is the responder's signed recovery counter, which this function adopts and returns. Fails if a higher
    /// counter is known, in which case the response must be ignored.
    pub(super) fn check_response(&self, card: &[u8], devices: &[Device]) -> Result<ClusterIncarnation, ClientError> {
        let card = IncarnationCard::from_bytes(card);
        let theirs = card.as_ref().map(IncarnationCard::incarnation);
        if let Some(card) = card {
            self.meta.observe_incarnation(card);
        }
        self.propagate_incarnation(devices);
        let highest = self.meta.incarnation().map(|card| card.incarnation());
        theirs.filter(|_| theirs == highest).ok_or_else(|| ClientError {
            code: Code::Superseded,
            message:
                "the metadata server that responded is obsolete, because a metadata recovery replaced it: stop that \
                 server"
                    .to_string(),
            outcome_unknown: false,
        })
    }

    /// Reports a device's volumes and revoked keys to recovering metadata servers. If the device is not ready, the
    /// servers ask again in the next heartbeat response.
    pub(super) async fn report_stored_volumes(
        &self,
        node_id: u64,
        device: &Device,
        incarnation: ClusterIncarnation,
    ) -> Result<(), ClientError> {
        let (Phase::Running(thread), Some(status)) = (&device.phase, &device.last_status) else {
            return Ok(());
        };
        let Ok(Some(found)) = timeout(INTERVAL, thread.stored_volumes(incarnation)).await else {
            return Ok(());
        };
        let Ok(Some(revoked)) = timeout(INTERVAL, thread.revoked_pages()).await else {
            return Ok(());
        };
        let revoked = Vec::from_iter(revoked.into_iter().map(Vec::from));
        let mut parts = Vec::from_iter(
            revoked
                .chunks(PAGES_PER_CALL_MAX)
                .map(|some| (some.to_vec(), Vec::new())),
        );
        parts.extend(pages(&found).into_iter().map(|volumes| (Vec::new(), volumes)));
        let mut pages = parts.into_iter().peekable();
        while let Some((revoked, volumes)) = pages.next() {
            let request = internal::ReportFoundRequest {
                node_id,
                run_id: self.run.to_vec(),
                device: super::id_of(device).map(Into::into),
                incarnation: incarnation.0,
                feature_level: status.level.0,
                volumes,
                revoked,
                last: pages.peek().is_none(),
            };
            self.meta.report_found(request).await?;
        }
        tracing::info!(
            path = %device.path.display(), volumes = found.len(),
            "reported the device's replicas to the metadata servers for the metadata recovery"
        );
        Ok(())
    }

    /// Records whether the last call reached servers of another cluster or with another root key. If so, logs it once
    /// and backs off.
    pub(super) fn note_cluster(&mut self, error: Option<&ClientError>, devices: &mut [Device]) {
        let wrong = error.filter(|error| matches!(error.code, Code::ForeignCluster | Code::Impostor));
        let was_wrong = std::mem::replace(&mut self.is_wrong_cluster, wrong.is_some());
        metrics::gauge!("cairn_node_wrong_cluster").set(u8::from(wrong.is_some()));
        let Some(error) = wrong else { return };
        (self.interval, self.is_meta_unresponsive) = (WRONG_CLUSTER_PAUSE, true);
        if !was_wrong {
            tracing::error!(
                node = self.name,
                "wrong-cluster: {error}. This node's devices belong to cluster {} and continue to serve I/O. If the \
                 cluster's metadata was lost, run `cairn meta recover`",
                self.meta.identity().describe_cluster()
            );
        }
        if self.planted.is(Planted::NodesObeyEmptyServer) {
            devices.iter_mut().for_each(|device| device.refuse(error.to_string()));
        }
    }
}

fn durable_card(device: &Device) -> Option<&IncarnationCard> {
    device.last_status.as_ref()?.incarnation.as_ref()
}

/// Whether `device` has durably recorded `incarnation` as the current value of the counter of metadata disaster
/// recoveries.
pub(super) fn follows(device: &Device, incarnation: ClusterIncarnation) -> bool {
    durable_card(device).is_some_and(|card| card.incarnation() == incarnation)
}

/// Splits the volume reports in `found` into pages that fit in one request to the metadata service each. An empty list
/// yields one empty page.
fn pages(found: &[VolumeReport]) -> Vec<Vec<internal::FoundVolume>> {
    let mut pages = Vec::new();
    let mut page = Vec::new();
    let mut bytes = 0;
    for volume in found.iter().map(internal::FoundVolume::from) {
        if page.len() == FOUND_PAGE_MAX || bytes + volume.encoded_len() > FOUND_PAGE_BYTES_MAX {
            pages.push(std::mem::take(&mut page));
            bytes = 0;
        }
        bytes += volume.encoded_len();
        page.push(volume);
    }
    pages.push(page);
    pages
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{DeviceId, Generation, GroupIndex, VolumeId};
    use cairn_proto::replication::GroupConfig;

    use super::*;

    #[test]
    fn recovery_report_pages_cover_all_volumes_and_fit_the_request_size_limit() {
        assert_eq!(pages(&[]), [[]]);
        let config = GroupConfig {
            in_sync: vec![DeviceId::default(); 3],
            ..GroupConfig::default()
        };
        for groups in [0, 32] {
            let volume = |id| VolumeReport {
                volume: VolumeId(id),
                sealed: Generation::NONE,
                descriptor: None,
                groups: (0..groups).map(|index| (GroupIndex(index), config.clone())).collect(),
                table: None,
            };
            let found: Vec<_> = (0..300).map(volume).collect();
            let pages = pages(&found);
            assert!(
                pages
                    .concat()
                    .into_iter()
                    .eq(found.iter().map(internal::FoundVolume::from))
            );
            for volumes in pages {
                let request = internal::ReportFoundRequest {
                    volumes,
                    ..Default::default()
                };
                assert!(request.volumes.len() <= 256 && request.encoded_len() < 255 << 10);
            }
        }
    }
}
