//! Breaks down the latency of a volume's requests by device and by stage (network, queue, disk, flush). Used only for
//! reporting.

use cairn_proto::collections::Map;
use cairn_proto::frame::Class;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::message::{Envelope, Message};
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::VolumeHandle;
use super::limits::{TRIPS_EXACT, TRIPS_THINNING};

/// Accumulated latency statistics of one volume, by device and by stage.
#[derive(Debug, Default)]
pub struct LatencyStats {
    /// Latency totals of the device responses that operations waited for, such as the response that completed a write's
    /// quorum: index 0 for reads, 1 for writes.
    pub(crate) awaited: [CompletionLatency; 2],
    /// Total time spent waiting for the volume's rate limit, in microseconds: index 0 for reads, 1 for writes.
    pub(crate) limited_us: [u64; 2],
    pub(crate) paths: Map<DeviceId, DeviceLatency>,
    responses: u64,
    last: Option<LatencySample>,
}

/// Latency totals of the responses that completed an operation. For a write, that is the response that completes the
/// quorum.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CompletionLatency {
    pub(crate) count: u64,
    /// Total microseconds spent in the network, the node's queue, the device, and the flush.
    pub(crate) stages_us: [u64; 4],
}

/// Latency totals of all responses from one device.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeviceLatency {
    pub(crate) responses: u64,
    pub(crate) network_us: u64,
    pub(crate) node_us: u64,
    /// Total round-trip time of this device's responses that completed an operation, in microseconds.
    pub(crate) awaited_us: u64,
}

#[derive(Debug)]
struct LatencySample {
    device: DeviceId,
    responded_at: Time,
    is_write: bool,
    /// Number of device responses that this latency sample stands for; greater than 1 when only a fraction of the
    /// responses is timed.
    weight: u64,
    stages_us: [u64; 4],
}

impl LatencyStats {
    /// Records the response of `device` to a request that was sent at `sent`.
    #[inline]
    pub(super) fn record_response(&mut self, now: Time, sent: Time, device: DeviceId, envelope: &Envelope) {
        self.responses += 1;
        self.last = None;
        let weight = match self.responses {
            ..=TRIPS_EXACT => 1,
            _ if envelope.correlation.0.is_multiple_of(TRIPS_THINNING) => TRIPS_THINNING,
            _ => return,
        };
        let (is_write, within) = match (envelope.class, &envelope.message) {
            (Class::Guest, Message::Durable(it)) => (true, [it.queue_us, it.write_us, it.flush_us]),
            (Class::Guest, Message::ReadAnswer(it)) => (false, [it.queue_us, it.read_us, 0]),
            _ => return,
        };
        let [queue_us, device_us, flush_us] = within.map(u64::from);
        let node_us = queue_us + device_us + flush_us;
        let network_us = ((now.as_nanos() - sent.as_nanos()) / 1000).saturating_sub(node_us);
        let path = self.paths.entry(device).or_default();
        path.responses += weight;
        path.network_us += network_us * weight;
        path.node_us += node_us * weight;
        self.last = Some(LatencySample {
            device,
            responded_at: now,
            is_write,
            weight,
            stages_us: [network_us, queue_us, device_us, flush_us].map(|us| us * weight),
        });
    }

    /// Records that an operation has completed. If a response arrived at the same instant, it counts as the one that
    /// the operation waited for.
    #[inline]
    pub(super) fn record_completion(&mut self, now: Time) {
        let Some(trip) = self.last.take().filter(|trip| trip.responded_at == now) else {
            return;
        };
        let awaited = &mut self.awaited[usize::from(trip.is_write)];
        awaited.count += trip.weight;
        for (sum, more) in awaited.stages_us.iter_mut().zip(trip.stages_us) {
            *sum += more;
        }
        self.paths.entry(trip.device).or_default().awaited_us += trip.stages_us.iter().sum::<u64>();
    }
}

impl ClientCore {
    /// Returns and resets the latency statistics of a volume; `None` unless it is attached.
    pub fn take_latency_stats(&mut self, volume: VolumeHandle) -> Option<(VolumeId, LatencyStats)> {
        let volume = self.volumes.get_mut(&volume)?;
        let trips = LatencyStats {
            limited_us: volume.layer.take_limited_us(),
            ..std::mem::take(&mut volume.latency)
        };
        volume.attachment()?;
        Some((volume.description.id, trips))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairn_proto::ids::Correlation;
    use cairn_proto::message::Durable;

    use super::*;

    #[test]
    fn sampled_stage_latencies_reflect_the_response_that_completes_the_quorum() {
        let mut trips = LatencyStats::default();
        for write in 0..10_000 {
            // The exact answers at the start must not outweigh the later ones.
            let second_us = if write < 5000 { 1000 } else { 3000 };
            for write_us in [100, second_us, 50_000] {
                let now = Time::ZERO + Duration::from_micros(u64::from(write_us) + 70);
                let response = Envelope::new(
                    Correlation(write),
                    Message::Durable(Durable {
                        write_us,
                        ..Default::default()
                    }),
                );
                trips.record_response(now, Time::ZERO, DeviceId::default(), &response);
                if write_us == second_us {
                    trips.record_completion(now);
                }
            }
        }
        let CompletionLatency { count, stages_us } = trips.awaited[1];
        assert!(
            matches!(stages_us.map(|sum| sum / count), [70, 0, 1990..=2010, 0]),
            "{trips:?}"
        );
    }
}
