//! Holds back the responses of a device that has lost a replica, until the metadata servers confirm that the volume
//! still exists.
//!
//! A device drops a replica when the metadata servers order it: the volume was deleted, or its group no longer needs
//! the replica. The coordinator is not notified. If responses were not held back: (1) The volume is deleted, and all
//! devices drop their replicas. (2) The coordinator makes the devices members again. Their replicas are empty, and
//! therefore equal. (3) Guests read zeroes, and writes are acknowledged and then dropped again.
//!
//! A device that has lost commits is held back too, because it may have lost the seal of a newer holder (rule FD4).

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{DeviceId, Generation, GroupIndex, Version};
use cairn_proto::message::{FailureKind, Message};
use cairn_proto::replication::{Event, GroupConfig};

/// Buffer for responses from devices that report a replica as missing. They are held back until the metadata servers
/// confirm that the volume still exists, so that a deleted volume is not mistaken for a lost replica. The volume's
/// limit on requests in flight bounds the buffer.
#[derive(Default)]
pub(super) struct HeldResponses {
    devices: BTreeSet<DeviceId>,
    responses: Vec<(DeviceId, Event)>,
    /// Replicas that their device has confirmed with a `Joined` response since this client attached the volume. If such
    /// a replica is later reported as newly created, the device has lost it in between.
    seen: BTreeSet<(DeviceId, GroupIndex)>,
    /// The in-sync replicas that earlier holders may have written to, until their first `Joined` response. The value
    /// says whether a connection has ended meanwhile, and may have taken such a response with it.
    inherited: BTreeMap<(DeviceId, GroupIndex), bool>,
}

/// The decision whether to deliver a device's response or to hold it back.
pub(super) enum Verdict {
    /// The response may be passed to the volume's replication state machine.
    Deliver(Event),
    /// The response is held back, and the metadata servers must be asked whether the volume exists.
    HoldAndVerify,
    /// The response is held back behind earlier responses from this device.
    Hold,
}

impl HeldResponses {
    /// Creates the buffer for an attachment that was granted with `generation` and `groups`.
    pub(super) fn new(generation: Generation, groups: &[GroupConfig]) -> HeldResponses {
        let is_first = Generation::NONE.next() == Some(generation);
        let groups = groups.iter().zip(0..=u8::MAX).filter(|_| !is_first);
        let replicas = groups.flat_map(|(group, index)| group.in_sync.iter().map(move |it| (*it, GroupIndex(index))));
        HeldResponses {
            inherited: replicas.map(|replica| (replica, false)).collect(),
            ..HeldResponses::default()
        }
    }

    /// Returns whether any device's responses are held back until the volume's existence is confirmed.
    pub(super) fn is_holding(&self) -> bool {
        !self.devices.is_empty()
    }

    /// Returns whether `response` can skip `classify`: it is a read or write response, and no device's responses are
    /// being held back.
    pub(super) fn can_bypass(&self, response: &Message) -> bool {
        !self.is_holding() && matches!(response, Message::Durable(_) | Message::ReadAnswer(_))
    }

    /// Decides whether to deliver or hold back a response. The responses of one device must be passed in the order of
    /// their arrival.
    pub(super) fn classify(&mut self, device: DeviceId, response: Event) -> Verdict {
        let verdict = match self.devices.contains(&device) {
            true => Verdict::Hold,
            false if self.has_lost(device, &response) => Verdict::HoldAndVerify,
            false => return Verdict::Deliver(response),
        };
        self.devices.insert(device);
        self.responses.push((device, response));
        verdict
    }

    /// Returns whether `response` shows that the device has lost a replica: it reports none, or it had to recreate one.
    /// Lost commits count too.
    fn has_lost(&mut self, device: DeviceId, response: &Event) -> bool {
        match response {
            Event::Response {
                message: Message::Failed(failed),
                ..
            } if failed.kind == FailureKind::NoReplica => {
                coverage::hit(Mark::EmptyReplicaHeldBack);
                // From now on the device is expected to recreate its replicas.
                self.seen.retain(|(other, _)| *other != device);
                true
            }
            Event::Response {
                message: Message::Joined(joined),
                ..
            } => {
                let is_recreated = !self.seen.insert((device, joined.group)) && joined.created;
                // The volume may have been deleted between the grant and the first join.
                let is_missing = self
                    .inherited
                    .remove(&(device, joined.group))
                    .is_some_and(|was_cut| joined.created || (was_cut && joined.newest == Version::ZERO));
                coverage::hit_if(is_recreated || is_missing, Mark::EmptyReplicaHeldBack);
                is_recreated || is_missing || joined.doubts.has_lost_commits
            }
            _ => false,
        }
    }

    /// Discards the held responses of `device`, whose connection has ended. No loss goes unnoticed that way, because
    /// a device creates no replica that its holder relies on (rule 4).
    pub(super) fn disconnected(&mut self, device: DeviceId) {
        self.responses.retain(|(from, _)| *from != device);
        let own = (device, GroupIndex(0))..=(device, GroupIndex(u8::MAX));
        self.inherited.range_mut(own).for_each(|(_, was_cut)| *was_cut = true);
    }

    /// Returns the held responses in order, once the metadata servers have confirmed that the volume exists.
    pub(super) fn resolve(&mut self) -> impl Iterator<Item = Event> + use<> {
        self.devices.clear();
        std::mem::take(&mut self.responses)
            .into_iter()
            .map(|(_, response)| response)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::VolumeId;
    use cairn_proto::message::{Holder, Joined};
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
            newest: Version::ZERO,
            doubts: Default::default(),
        };
        Event::Response {
            device: DeviceId::default(),
            request: RequestId(1),
            grant: false,
            message: Message::Joined(joined),
        }
    }

    #[test]
    fn response_of_a_device_that_lost_commits_is_held_until_the_grant_is_verified() {
        let mut response = joined(false);
        if let Event::Response {
            message: Message::Joined(joined),
            ..
        } = &mut response
        {
            joined.doubts.has_lost_commits = true;
        }
        let verdict = HeldResponses::default().classify(DeviceId::default(), response);
        assert!(matches!(verdict, Verdict::HoldAndVerify));
    }

    #[test]
    fn first_join_is_held_only_if_it_may_have_replaced_the_data_of_an_earlier_holder() {
        let device = DeviceId::default();
        let is_held = |generation, in_sync: &[DeviceId], was_cut, created| {
            let group = GroupConfig {
                in_sync: in_sync.to_vec(),
                ..GroupConfig::default()
            };
            let mut held = HeldResponses::new(Generation::new(generation).unwrap(), &[group]);
            if was_cut {
                held.disconnected(device);
            }
            matches!(held.classify(device, joined(created)), Verdict::HoldAndVerify)
        };
        assert!(is_held(2, &[device], false, true));
        assert!(is_held(2, &[device], true, false), "the first response may be lost");
        assert!(!is_held(2, &[device], false, false));
        assert!(!is_held(1, &[device], true, true), "a new volume");
        assert!(!is_held(2, &[], true, true), "a spare");
    }

    #[test]
    fn device_is_held_beyond_the_connection_that_reported_its_loss() {
        let device = DeviceId::default();
        let mut held = HeldResponses::default();
        assert!(matches!(held.classify(device, joined(true)), Verdict::Deliver(_)));
        assert!(matches!(held.classify(device, joined(true)), Verdict::HoldAndVerify));
        held.disconnected(device);
        assert!(matches!(held.classify(device, joined(false)), Verdict::Hold));
        let released: Vec<Event> = held.resolve().collect();
        assert_eq!(format!("{released:?}"), format!("{:?}", [joined(false)]));
        assert!(matches!(held.classify(device, joined(false)), Verdict::Deliver(_)));
    }
}
