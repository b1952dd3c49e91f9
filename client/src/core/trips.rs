//! Where the time of a volume's requests goes. Nothing is decided by it.

use cairn_proto::collections::Map;
use cairn_proto::frame::Class;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::message::{Envelope, Message};
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::VolumeHandle;
use super::limits::{TRIPS_EXACT, TRIPS_THINNING};

/// The sums of one volume.
#[derive(Debug, Default)]
pub struct Trips {
    /// Of reads, and of writes.
    pub(crate) awaited: [Awaited; 2],
    /// The waits of reads, and of writes, for the volume's limit.
    pub(crate) limited_us: [u64; 2],
    pub(crate) paths: Map<DeviceId, Path>,
    answers: u64,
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
    /// How many answers it stands for.
    weight: u64,
    stages_us: [u64; 4],
}

impl Trips {
    /// A device has answered what was sent at `sent`.
    #[inline]
    pub(super) fn answered(&mut self, now: Time, sent: Time, device: DeviceId, envelope: &Envelope) {
        self.answers += 1;
        self.last = None;
        let weight = match self.answers {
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
        path.answers += weight;
        path.network_us += network_us * weight;
        path.node_us += node_us * weight;
        self.last = Some(Trip {
            device,
            answered: now,
            is_write,
            weight,
            stages_us: [network_us, queue_us, device_us, flush_us].map(|us| us * weight),
        });
    }

    /// The coordinator has ended an operation. If an answer has just come, the operation waited for that.
    #[inline]
    pub(super) fn ended(&mut self, now: Time) {
        let Some(trip) = self.last.take().filter(|trip| trip.answered == now) else {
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairn_proto::ids::Correlation;
    use cairn_proto::message::Durable;

    use super::*;

    #[test]
    fn stages_follow_the_answer_that_completes_the_quorum_also_when_few_are_counted() {
        let mut trips = Trips::default();
        for write in 0..10_000 {
            // The exact answers at the start must not outweigh the later ones.
            let second_us = if write < 5000 { 1000 } else { 3000 };
            for write_us in [100, second_us, 50_000] {
                let now = Time::ZERO + Duration::from_micros(u64::from(write_us) + 70);
                let answer = Envelope::new(
                    Correlation(write),
                    Message::Durable(Durable {
                        write_us,
                        ..Default::default()
                    }),
                );
                trips.answered(now, Time::ZERO, DeviceId::default(), &answer);
                if write_us == second_us {
                    trips.ended(now);
                }
            }
        }
        let Awaited { count, stages_us } = trips.awaited[1];
        assert!(
            matches!(stages_us.map(|sum| sum / count), [70, 0, 1990..=2010, 0]),
            "{trips:?}"
        );
    }
}
