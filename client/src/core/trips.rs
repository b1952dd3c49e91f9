//! Where the time of a volume's requests goes. Nothing is decided by it.

use cairn_proto::collections::Map;
use cairn_proto::frame::Class;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::message::{Envelope, Message};
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::VolumeHandle;

/// The sums of one volume.
#[derive(Debug, Default)]
pub struct Trips {
    /// Of reads, and of writes.
    pub(crate) awaited: [Awaited; 2],
    /// The waits of reads, and of writes, for the volume's limit.
    pub(crate) limited_us: [u64; 2],
    pub(crate) paths: Map<DeviceId, Path>,
    last: Option<Trip>,
}

/// The answers that have ended an operation. Of a write that is the one that completes the quorum.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Awaited {
    pub(crate) count: u64,
    /// Network, queue, device and flush.
    pub(crate) stages_us: [u64; 4],
}

/// All answers of one device.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Path {
    pub(crate) answers: u64,
    pub(crate) network_us: u64,
    pub(crate) node_us: u64,
    /// The round trips of those that were awaited.
    pub(crate) awaited_us: u64,
}

#[derive(Debug)]
struct Trip {
    device: DeviceId,
    answered: Time,
    is_write: bool,
    stages_us: [u64; 4],
}

impl Trips {
    /// A device has answered what was sent at `sent`.
    #[inline]
    pub(super) fn answered(&mut self, now: Time, sent: Time, device: DeviceId, envelope: &Envelope) {
        let (is_write, within) = match (envelope.class, &envelope.message) {
            (Class::Guest, Message::Durable(it)) => (true, [it.queue_us, it.write_us, it.flush_us]),
            (Class::Guest, Message::ReadAnswer(it)) => (false, [it.queue_us, it.read_us, 0]),
            _ => return,
        };
        let [queue_us, device_us, flush_us] = within.map(u64::from);
        let node_us = queue_us + device_us + flush_us;
        let network_us = ((now.as_nanos() - sent.as_nanos()) / 1000).saturating_sub(node_us);
        let path = self.paths.entry(device).or_default();
        path.answers += 1;
        path.network_us += network_us;
        path.node_us += node_us;
        self.last = Some(Trip {
            device,
            answered: now,
            is_write,
            stages_us: [network_us, queue_us, device_us, flush_us],
        });
    }

    /// The coordinator has ended an operation. If an answer has just come, the operation waited for that.
    #[inline]
    pub(super) fn ended(&mut self, now: Time) {
        let Some(trip) = self.last.take().filter(|trip| trip.answered == now) else {
            return;
        };
        let awaited = &mut self.awaited[usize::from(trip.is_write)];
        awaited.count += 1;
        for (sum, more) in awaited.stages_us.iter_mut().zip(trip.stages_us) {
            *sum += more;
        }
        self.paths.entry(trip.device).or_default().awaited_us += trip.stages_us.iter().sum::<u64>();
    }
}

impl ClientCore {
    /// The sums of an attached volume since the last call.
    pub fn take_trips(&mut self, volume: VolumeHandle) -> Option<(VolumeId, Trips)> {
        let volume = self.volumes.get_mut(&volume)?;
        let trips = Trips {
            limited_us: volume.layer.take_limited_us(),
            ..std::mem::take(&mut volume.trips)
        };
        volume.attachment()?;
        Some((volume.description.id, trips))
    }
}
