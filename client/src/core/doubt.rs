//! Holds back the responses of a device that has lost a replica, until the metadata servers confirm that the volume
//! still exists.
//!
//! A device drops a replica when the metadata servers order it: the volume was deleted, or its group no longer needs
//! the replica. The coordinator is not notified. If responses were not held back: (1) The volume is deleted, and all
//! devices drop their replicas. (2) The coordinator makes the devices members again. Their replicas are empty, and
//! therefore equal. (3) Guests read zeroes, and writes are acknowledged and then dropped again.

use std::collections::BTreeSet;

use cairn_proto::ids::{DeviceId, GroupIndex};
use cairn_proto::message::{FailureKind, Joined, Message};
use cairn_proto::replication::Event;

/// Device responses that are held back until the volume's existence is confirmed. The coordinator sees these devices as
/// unresponsive, so the buffer is bounded by its requests in flight.
#[derive(Default)]
pub(super) struct Doubts {
    devices: BTreeSet<DeviceId>,
    answers: Vec<(DeviceId, Event)>,
    /// Replicas for which a `Joined` response has arrived during this attachment.
    seen: BTreeSet<(DeviceId, GroupIndex)>,
    /// Replicas that a device has recreated, but whose `Joined` response was discarded because the connection ended
    /// first. The device reports a recreation only once.
    remade: BTreeSet<(DeviceId, GroupIndex)>,
}

/// The decision whether to deliver a device's response or to hold it back.
pub(super) enum Verdict {
    /// The response may be passed to the coordinator.
    Believed(Event),
    /// The response is held back, and the metadata servers must be asked whether the volume exists.
    Doubted,
    /// The response is held back behind earlier responses from this device.
    Held,
}

impl Doubts {
    /// Returns whether any device's responses are held back until the volume's existence is confirmed.
    pub(super) fn are_open(&self) -> bool {
        !self.devices.is_empty()
    }

    /// Returns whether `answer` can skip `weigh`: it is a read or write response, and no device's responses are being
    /// held back.
    pub(super) fn is_harmless(&self, answer: &Event) -> bool {
        let is_io = |message: &Message| matches!(message, Message::Durable(_) | Message::ReadAnswer(_));
        !self.are_open() && matches!(answer, Event::Answer { message, .. } if is_io(message))
    }

    /// Decides whether to deliver or hold back a response. The responses of one device must be passed in order.
    pub(super) fn weigh(&mut self, device: DeviceId, mut answer: Event) -> Verdict {
        if let Event::Answer {
            message: Message::Joined(joined),
            ..
        } = &mut answer
        {
            joined.created |= self.remade.remove(&(device, joined.group));
        }
        let verdict = match self.devices.contains(&device) {
            true => Verdict::Held,
            false if self.has_lost(device, &answer) => Verdict::Doubted,
            false => return Verdict::Believed(answer),
        };
        self.devices.insert(device);
        self.answers.push((device, answer));
        verdict
    }

    /// Returns whether `answer` shows that the device has lost a replica: it reports none, or it had to recreate one.
    fn has_lost(&mut self, device: DeviceId, answer: &Event) -> bool {
        match answer {
            Event::Answer {
                message: Message::Failed(failed),
                ..
            } if failed.kind == FailureKind::NoReplica => {
                // From now on the device is expected to recreate its replicas.
                self.seen.retain(|(other, _)| *other != device);
                true
            }
            Event::Answer {
                message: Message::Joined(joined),
                ..
            } => !self.seen.insert((device, joined.group)) && joined.created,
            _ => false,
        }
    }

    /// Discards the held responses of `device`, whose connection has ended.
    pub(super) fn disconnected(&mut self, device: DeviceId) {
        for (_, answer) in self.answers.extract_if(.., |(from, _)| *from == device) {
            if let Event::Answer {
                message: Message::Joined(Joined {
                    group, created: true, ..
                }),
                ..
            } = answer
            {
                self.remade.insert((device, group));
            }
        }
    }

    /// Returns the held responses in order, once the metadata servers have confirmed that the volume exists.
    pub(super) fn resolve(&mut self) -> impl Iterator<Item = Event> + use<> {
        self.devices.clear();
        std::mem::take(&mut self.answers).into_iter().map(|(_, answer)| answer)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{Generation, Version, VolumeId};
    use cairn_proto::message::Holder;
    use cairn_proto::replication::RequestId;

    use super::*;

    fn joined(created: bool) -> Event {
        let holder = Holder {
            volume: VolumeId(1),
            generation: Generation::new(1).unwrap(),
        };
        let joined = Joined {
            holder,
            group: GroupIndex(0),
            created,
            stable: Version::ZERO,
        };
        Event::Answer {
            device: DeviceId::default(),
            request: RequestId(1),
            grant: false,
            message: Message::Joined(joined),
        }
    }

    #[test]
    fn that_a_replica_was_made_again_outlives_the_connection_that_said_so() {
        let device = DeviceId::default();
        let mut doubts = Doubts::default();
        assert!(matches!(doubts.weigh(device, joined(true)), Verdict::Believed(_)));
        assert!(matches!(doubts.weigh(device, joined(true)), Verdict::Doubted));
        doubts.disconnected(device);
        // It has one now, as empty as before.
        assert!(matches!(doubts.weigh(device, joined(false)), Verdict::Held));
        let told: Vec<Event> = doubts.resolve().collect();
        assert_eq!(format!("{told:?}"), format!("{:?}", [joined(true)]));
        assert!(matches!(doubts.weigh(device, joined(false)), Verdict::Believed(_)));
    }
}
