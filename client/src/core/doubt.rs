//! Holds back answers of devices that have lost the replica of a group that still counts on them.
//!
//! A device drops a replica when meta says so: the volume was deleted, or its group does not need the replica. A
//! coordinator is not told. If answers were not held back: 1. The volume is deleted, and all devices drop their
//! replicas. 2. The coordinator makes the devices members again. Their replicas are empty, and therefore equal. 3.
//! Guests read zeroes, and writes are acknowledged that are dropped again. So an answer waits until meta has said that
//! the volume still exists.

use std::collections::BTreeSet;

use cairn_proto::ids::{DeviceId, GroupIndex};
use cairn_proto::message::{FailureKind, Joined, Message};
use cairn_proto::replication::Event;

/// The answers that are held back for one volume. To its coordinator the devices look silent, so there are no more than
/// requests that it has sent.
#[derive(Default)]
pub(super) struct Doubts {
    devices: BTreeSet<DeviceId>,
    answers: Vec<(DeviceId, Event)>,
    /// Replicas that devices have joined with since the attachment began.
    seen: BTreeSet<(DeviceId, GroupIndex)>,
    /// Replicas that were made again, of which the coordinator has not heard because the connection ended first. The
    /// device says so only once.
    remade: BTreeSet<(DeviceId, GroupIndex)>,
}

/// What becomes of an answer.
pub(super) enum Verdict {
    /// The coordinator may have it.
    Believed(Event),
    /// It is held back, and meta must be asked whether the volume exists.
    Doubted,
    /// It is held back, like earlier answers of the device.
    Held,
}

impl Doubts {
    /// Whether answers wait for meta's word that the volume exists.
    pub(super) fn are_open(&self) -> bool {
        !self.devices.is_empty()
    }

    /// Whether it is the answer to a read or write, and no device is doubted. It need not be weighed then.
    pub(super) fn is_harmless(&self, answer: &Event) -> bool {
        let is_io = |message: &Message| matches!(message, Message::Durable(_) | Message::ReadAnswer(_));
        !self.are_open() && matches!(answer, Event::Answer { message, .. } if is_io(message))
    }

    /// Decides about an answer. Answers of one device must come in order.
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

    /// Whether an answer shows that a replica is gone: the device says so, or it had to make the replica again.
    fn has_lost(&mut self, device: DeviceId, answer: &Event) -> bool {
        match answer {
            Event::Answer {
                message: Message::Failed(failed),
                ..
            } if failed.kind == FailureKind::NoReplica => {
                // It is expected from now on that the device makes its replicas again.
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

    /// The connection to a device is over. Its answers are not needed any more.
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

    /// Meta has said that the volume exists. Returns the answers that were held back, in order.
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
