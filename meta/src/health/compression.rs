//! The savings of compression in each pool, and health checks for lagging devices and for pools that depend on them.

use std::collections::BTreeMap;

use cairn_api::ProblemCode;
use cairn_api::admin::{Pool, Problem};
use cairn_proto::ids::DeviceId;
use cairn_proto::units::ByteSize;

use crate::leader::ClusterView;
use crate::limits::{COMPRESSION_LAG_MS_MAX, FULL_PERCENT, NEARLY_FULL_COMPRESSION_LAG_MS_MAX};
use crate::state::model::{Device, DeviceState};
use crate::state::nodes::space::Fullness;
use crate::state::policy::profiles::Medium;

/// The sums of what the devices of a pool report. The fields are those of [`Pool`].
#[derive(Clone, Copy, Default)]
pub(super) struct Savings {
    pub(super) data_bytes: u64,
    pub(super) compressed_bytes: u64,
    pub(super) saved_bytes: u64,
}

impl Savings {
    /// Returns the sums for each medium, over the devices that `State::pools` counts.
    pub(super) fn by_medium(
        cluster: &ClusterView<'_>,
        is_lost: impl Fn(&DeviceId) -> bool,
    ) -> BTreeMap<Option<Medium>, Savings> {
        let mut all = BTreeMap::<_, Savings>::new();
        for (id, device) in cluster.state.devices() {
            if device.state == DeviceState::Active && !is_lost(id) {
                let sum = all.entry(device.medium()).or_default();
                let report = cluster.leader.device_compression(id);
                sum.data_bytes = sum
                    .data_bytes
                    .saturating_add(report.map_or(device.used_bytes, |it| it.data_bytes));
                let report = report.unwrap_or_default();
                let compressed_bytes = report.compressed_bytes.min(report.data_bytes);
                sum.compressed_bytes = sum.compressed_bytes.saturating_add(compressed_bytes);
                sum.saved_bytes = sum.saved_bytes.saturating_add(report.saved_bytes.min(compressed_bytes));
            }
        }
        all
    }

    /// Returns the bytes of data that fit into `room_bytes` if they compress like the existing data.
    pub(super) fn data_fitting(&self, room_bytes: u64) -> u64 {
        let stored_bytes = self.data_bytes - self.saved_bytes;
        let scaled = (u128::from(room_bytes) * u128::from(self.data_bytes)).checked_div(stored_bytes.into());
        scaled.map_or(room_bytes, |bytes| bytes.try_into().unwrap_or(u64::MAX))
    }
}

/// Returns a problem if the data of `pool` would not fit without compression (rule CA3).
pub(super) fn overwrite_problem(pool: &Pool) -> Option<Problem> {
    let room_bytes = pool.writable_bytes.saturating_mul(pool.replicas.into());
    let lacking_bytes = pool.saved_bytes.checked_sub(room_bytes).filter(|bytes| *bytes > 0)?;
    let message = format!(
        "the data on the {} devices fits only because it is compressed: they may fill up if guests overwrite it with \
         data that does not compress. Without compression, it would need at least {} more capacity",
        pool.medium(),
        ByteSize(lacking_bytes.div_ceil(FULL_PERCENT).saturating_mul(100))
    );
    Some(Problem::new(ProblemCode::NoOverwriteRoom, message).about(pool.medium()))
}

/// Returns a problem if cold data has waited too long for compression on the device `id`.
pub(super) fn lag_problem(cluster: &ClusterView<'_>, id: &DeviceId, device: &Device) -> Option<Problem> {
    let report = cluster.leader.device_compression(id).filter(|it| !it.disabled)?;
    let (lag_ms_max, advice) = match device.fullness() {
        Fullness::Normal => (COMPRESSION_LAG_MS_MAX, "Raise `compression_rate`"),
        // The rate does not limit a nearly full device.
        _ => (NEARLY_FULL_COMPRESSION_LAG_MS_MAX, "Add devices"),
    };
    if report.lag_ms < lag_ms_max || device.state != DeviceState::Active || !cluster.leader.is_served(id, cluster.now) {
        return None;
    }
    let message = format!(
        "compression on {} is {} h behind, so data takes more space than it needs. {advice}, or check the load on the \
         node's CPUs and on the disk",
        cluster.state.describe_device(id),
        report.lag_ms / 3_600_000
    );
    Some(Problem::new(ProblemCode::CompressionBehind, message).about(id.uuid))
}
