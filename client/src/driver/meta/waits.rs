//! Reports guests with stalled I/O to the metadata servers.

use cairn_api::{MetaClient, admin, internal};

use super::Command;
use crate::core::api::{WaitReason, WaitReport};

/// Reports guests whose I/O is stalled to the metadata servers. Errors are only logged: reports are repeated, and the
/// servers expire a stall that is no longer reported.
pub(super) async fn report(client: &MetaClient, waits: &[WaitReport]) -> Command {
    let request = internal::ReportAttachmentsRequest {
        reports: Vec::new(),
        digest: None,
        waits: waits.iter().map(wire_wait).collect(),
    };
    if let Err(error) = client.report_attachments(request).await {
        tracing::debug!(%error, "can't report blocked guest I/O to the metadata servers");
    }
    Command::Advice(Vec::new())
}

fn wire_wait(wait: &WaitReport) -> internal::WaitReport {
    let (reason, progress_percent) = match wait.reason {
        None => (admin::WaitReason::Unspecified, None),
        Some(WaitReason::Attachment) => (admin::WaitReason::Attachment, None),
        Some(WaitReason::Key) => (admin::WaitReason::Key, None),
        Some(WaitReason::Replicas) => (admin::WaitReason::Replicas, None),
        Some(WaitReason::Comparison { percent }) => (admin::WaitReason::Comparison, Some(percent.into())),
        Some(WaitReason::Metadata) => (admin::WaitReason::Metadata, None),
        Some(WaitReason::Space) => (admin::WaitReason::Space, None),
        Some(WaitReason::Devices) => (admin::WaitReason::Devices, None),
        Some(WaitReason::Origin) => (admin::WaitReason::Origin, None),
    };
    internal::WaitReport {
        volume_id: wait.id.0,
        waited_ms: wait.waited.as_millis() as u64,
        reason: reason.into(),
        progress_percent,
    }
}
