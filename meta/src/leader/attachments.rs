//! Handles the periodic reports of volume holders (the clients attached for writing) about their replica groups.

use std::collections::BTreeMap;

use cairn_api::internal::AttachmentAdvice;
use cairn_api::internal::*;
use cairn_proto::ids::{DeviceId, Epoch, GroupId, GroupIndex, Revision, VolumeId};
use cairn_proto::replication::GroupWait;

use crate::convert::{self, attachment_report, client_id, group_waits, invalid};
use crate::leader::guest_errors::Reporter;
use crate::leader::heal::AttachmentReport;
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::ATTACHMENT_REPORTS_MAX;
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};

impl Leader {
    /// Records a client's reports about the volumes that it holds and its blocked guests. The response tells the client
    /// which group configurations to fetch again, and which volumes it has lost.
    ///
    /// # Errors
    /// This server is not the leader, or the request is malformed or too large.
    pub fn handle_attachment_reports(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: ReportAttachmentsRequest,
    ) -> Result<ReportAttachmentsResponse, Refusal> {
        if request.reports.len().max(request.waits.len()).max(request.errors.len()) > ATTACHMENT_REPORTS_MAX {
            return Err(invalid(format!(
                "at most {ATTACHMENT_REPORTS_MAX} attachments can be reported at a time"
            )));
        }
        let reports = request
            .reports
            .iter()
            .map(|report| Ok((attachment_report(report)?, group_waits(report)?)))
            .collect::<Result<Vec<_>, Refusal>>()?;

        cx.check_leader()?;
        let reporter = Reporter {
            is_tenant: !access.tenants.is_empty(),
            client: match request.client_id.is_empty() {
                true => Default::default(),
                false => client_id(&request.client_id)?,
            },
        };
        for wait in request.waits {
            self.record_wait(cx, access, reporter, wait);
        }
        let settled = request
            .errors
            .iter()
            .filter(|error| self.record_error(cx, access, reporter, error));
        let settled_errors = settled.map(|error| error.number).collect();
        let advice = reports
            .into_iter()
            .zip(request.reports)
            .map(|(((volume, report), waits), raw_report)| {
                if self.view(cx).holds(access, volume) {
                    let observations = &mut self.term.observations;
                    observations.record_flatten_progress(volume, raw_report.flattened_bytes, cx.now);
                    observations.record_failed_flatten_passes(volume, raw_report.failed_flatten_passes);
                    let mark = (raw_report.mark, Revision(raw_report.revision));
                    observations.record_marked_report(volume, report.clone(), mark, cx.state, cx.now);
                    observations.record_waits(volume, &report, &waits, cx.state, cx.now);
                }
                advise(&self.view(cx), access, volume, &report, &waits)
            });
        Ok(ReportAttachmentsResponse {
            advice: advice.collect(),
            settled_errors,
            digest: match request.digest {
                Some(digest) => self.term.observations.handle_digest(
                    &access.name,
                    client_id(&digest.client_id)?,
                    digest.sum,
                    cx.now,
                ),
                None => 0,
            },
            members: convert::addresses(&self.view(cx)),
        })
    }
}

/// Builds the response to a client's status `report` on a volume that it has attached. The response tells the client
/// whether a newer client has taken over the volume, the current revision of the volume's metadata, which replica
/// groups' configurations to fetch again, and which of its `waits` are over. A client that attached the volume only to
/// repair it also learns when it must detach.
fn advise(
    cluster: &ClusterView<'_>,
    access: &Access,
    volume: VolumeId,
    report: &AttachmentReport,
    waits: &BTreeMap<GroupIndex, GroupWait>,
) -> AttachmentAdvice {
    if cluster.state.awaits_holder(volume, report.generation) {
        return AttachmentAdvice {
            volume_id: volume.0,
            generation: report.generation.get(),
            recovering: true,
            ..AttachmentAdvice::default()
        };
    }
    let known = cluster
        .state
        .volumes()
        .get(&volume)
        .filter(|_| cluster.may_access(access, Rpc::ReportAttachments, volume));
    let is_last = known.is_some_and(|known| known.generation == report.generation);
    let observations = &cluster.leader.term.observations;
    let is_wanted = |node| observations.is_repaired_by(volume, node);
    // The holder must learn a node's new key before it has to reconnect, because meta may be down by then.
    let is_rotating = |device: &DeviceId| cluster.state.is_rotating(device);
    let newer = |index: &GroupIndex, epoch: Epoch| {
        let group = cluster.state.groups().get(&GroupId { volume, index: *index });
        known.is_some() && group.is_some_and(|group| group.epoch > epoch || group.listed_devices().any(is_rotating))
    };
    let look = report.groups.iter().filter(|(index, group)| newer(index, group.epoch));
    let ended = waits.iter().filter(|&(&index, wait)| {
        let (state, id) = (cluster.state, GroupId { volume, index });
        // The holder must first learn that a device has left the joining set, or it would overwrite it (rule FD11).
        let may_overwrite = state
            .groups()
            .get(&id)
            .zip(report.groups.get(&index))
            .is_some_and(|(group, used)| {
                used.epoch < group.epoch && group.stale.iter().any(|device| state.may_have_late_writes(id, device))
            });
        is_last && state.has_wait_ended(id, report.generation, wait.number) && !may_overwrite
    });
    AttachmentAdvice {
        volume_id: volume.0,
        give_way: report.repair_worker.is_some_and(|node| !is_last || !is_wanted(node)),
        release_when_done: report.repair_worker.is_some() && observations.has_task_without_repairs(volume),
        look: look.map(|(index, _)| index.0.into()).collect(),
        generation: known.map_or(0, |known| known.generation.get()),
        revision: known.map_or(0, |known| known.revision.0),
        recovering: false,
        ended_waits: ended.map(|(index, wait)| (index.0.into(), wait.number)).collect(),
    }
}
