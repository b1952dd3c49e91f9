//! Tells meta of guests that wait.

use cairn_api::{MetaClient, v1};

use super::Command;
use crate::core::api::{WaitReason, WaitReport};

/// A report that is lost is repeated, and meta forgets a wait that it hears of no more.
pub(super) async fn report(client: &MetaClient, waits: &[WaitReport]) -> Command {
    let request = v1::ReportAttachmentsRequest {
        reports: Vec::new(),
        waits: waits.iter().map(wire_wait).collect(),
    };
    if let Err(error) = client.report_attachments(request).await {
        tracing::debug!(%error, "can't tell the metadata servers that guests wait");
    }
    Command::Advice(Vec::new())
}

fn wire_wait(wait: &WaitReport) -> v1::WaitReport {
    let (reason, progress_percent) = match wait.reason {
        None => (v1::WaitReason::Unspecified, None),
        Some(WaitReason::Attachment) => (v1::WaitReason::Attachment, None),
        Some(WaitReason::Key) => (v1::WaitReason::Key, None),
        Some(WaitReason::Replicas) => (v1::WaitReason::Replicas, None),
        Some(WaitReason::Comparison { percent }) => (v1::WaitReason::Comparison, Some(percent.into())),
        Some(WaitReason::Metadata) => (v1::WaitReason::Metadata, None),
        Some(WaitReason::Devices) => (v1::WaitReason::Devices, None),
        Some(WaitReason::Origin) => (v1::WaitReason::Origin, None),
    };
    v1::WaitReport {
        volume_id: wait.id.0,
        waited_ms: wait.waited.as_millis() as u64,
        reason: reason.into(),
        progress_percent,
    }
}
