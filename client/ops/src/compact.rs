//! Compacts a volume: has its devices compress all its data now, and follows their progress.

use cairn_api::admin::{CompactVolumeRequest, Volume, VolumeSelector};

use crate::limits::JOB_POLL_INTERVAL;
use crate::volumes::{failed, look_up};
use crate::{Failure, FailureKind, Ops};

/// Starts a compaction of the volume `name`, or joins the running one. With `wait`, returns when it has ended. The
/// cluster ends a compaction that makes no progress, so the wait is bounded.
///
/// # Errors
/// The volume is encrypted or has compression off, its replicas are down, or the metadata servers are unreachable.
pub async fn run(ops: &Ops, name: &str, wait: bool) -> Result<Volume, Failure> {
    let id = look_up(&ops.meta, "compact", name).await?.id;
    let failure = |error| match failed(&ops.meta, format!("compact volume `{name}`"), &error) {
        unreachable if unreachable.kind == FailureKind::Unreachable => {
            unreachable.hint(format!("Run `cairn volume compact {name}` to resume."))
        }
        refused => refused,
    };
    let request = CompactVolumeRequest {
        volume: VolumeSelector::id(id),
    };
    let mut volume = ops.meta.compact_volume(request).await.map_err(failure)?;
    let mut meter = None;
    while wait && let Some(compaction) = volume.compaction.as_ref().filter(|it| it.running) {
        // The size may be outdated until the devices have reported progress.
        if compaction.percent > 0 {
            let meter = meter.get_or_insert_with(|| ops.meter(name, volume.used_bytes));
            meter.set_position(volume.used_bytes() / 100 * u64::from(compaction.percent.min(100)));
        }
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
        volume = ops
            .meta
            .get_volume(VolumeSelector::id(id).into())
            .await
            .map_err(failure)?;
    }
    match volume.compaction.as_ref().and_then(|it| it.error.as_ref()) {
        Some(error) => Err(Failure::failed(format!(
            "the compaction of volume `{name}` has ended early: {error}"
        ))),
        None => Ok(volume),
    }
}
