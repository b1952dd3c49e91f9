//! Draining: an operator has all replicas moved off a storage node or device while it keeps serving I/O.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::*;

use crate::state::command::{DrainDevice, DrainNode};
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{Drain, Group, State};
use crate::state::placement::SpareSelector;
use crate::state::{Outcome, Refusal};

impl State {
    /// Returns whether the device or its node is being drained.
    pub fn is_draining(&self, device: &DeviceId) -> bool {
        self.devices.get(device).is_some_and(|device| {
            device.attributes.draining.is_some()
                || self.nodes.get(&device.node).is_some_and(|node| node.draining.is_some())
        })
    }

    /// Iterates over the replicas that `node` holds or is being given, as (group id, group, device). Includes replicas
    /// that are listed only in a group's rescue set (the former in-sync members that keep their data while the group is
    /// below its write quorum).
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = (&GroupId, &Group, DeviceId)> {
        let devices = self.devices_of(node);
        devices.flat_map(|(device, _)| self.replicas_on_device(*device))
    }

    pub(in crate::state) fn drain_node(&mut self, time_ms: u64, command: &DrainNode) -> Result<Outcome, Refusal> {
        let id = command.node;
        let node = self.node(id)?;
        if command.drain == node.draining.is_some() {
            return Ok(Outcome::Done);
        }
        let name = node.name.clone();
        let draining = match command.drain {
            true => Some(Drain {
                since_ms: time_ms,
                copies: self.replicas_on(id).count() as u64,
            }),
            false => None,
        };
        self.nodes.get_mut(&id).expect("it was just there").draining = draining;
        if command.drain
            && let Err(refusal) =
                self.check_room_elsewhere(self.replicas_on(id), &format!("node `{name}`"), &command.unresponsive)
        {
            self.nodes.get_mut(&id).expect("it was just there").draining = None;
            return Err(refusal);
        }
        let details = match command.drain {
            true => EventDetails::NodeDraining { node: name },
            false => EventDetails::NodeUndrained { node: name },
        };
        self.log_node_event(Event::new(time_ms, details).with_cause(EventCause::Operator), id);
        Ok(Outcome::Done)
    }

    /// Iterates over the replicas that a device holds or is being given, like [`Self::replicas_on`].
    pub fn replicas_on_device(&self, id: DeviceId) -> impl Iterator<Item = (&GroupId, &Group, DeviceId)> {
        self.groups_on(&id)
            .iter()
            .map(move |group| (group, &self.groups[group], id))
    }

    pub(in crate::state) fn drain_device(&mut self, time_ms: u64, command: &DrainDevice) -> Result<Outcome, Refusal> {
        let id = command.device;
        let device = self.device(&id)?;
        // A replaced device needs no drain: its replicas are rebuilt elsewhere anyway.
        if command.drain == device.attributes.draining.is_some() || !device.is_in_use() {
            return Ok(Outcome::Done);
        }
        if command.drain {
            self.check_drain(id, &command.unresponsive)?;
        }
        let draining = command.drain.then(|| Drain {
            since_ms: time_ms,
            copies: self.replicas_on_device(id).count() as u64,
        });
        self.devices
            .get_mut(&id)
            .expect("it was just there")
            .attributes
            .draining = draining;
        let device = self.device_name(&id);
        let details = match command.drain {
            true => EventDetails::DeviceDraining { device },
            false => EventDetails::DeviceUndrained { device },
        };
        self.log_device_event(Event::new(time_ms, details), id);
        Ok(Outcome::Done)
    }

    /// Checks that other devices, excluding those in `unresponsive`, can take all replicas of device `id`.
    pub(crate) fn check_drain(&self, id: DeviceId, unresponsive: &[DeviceId]) -> Result<(), Refusal> {
        self.check_room_elsewhere(self.replicas_on_device(id), &self.describe_device(&id), unresponsive)
    }

    /// Checks that other devices have enough free space for the replicas in `copies`. These must all be on one device,
    /// or on a node that is already marked as draining.
    fn check_room_elsewhere<'a>(
        &self,
        copies: impl Iterator<Item = (&'a GroupId, &'a Group, DeviceId)>,
        what: &str,
        unresponsive: &[DeviceId],
    ) -> Result<(), Refusal> {
        let mut spares = SpareSelector::new(self, |device| unresponsive.contains(device), |_| None);
        let counted = |(_, group, device): &(&GroupId, &Group, DeviceId)| group.has(device);
        let mut all = 0;
        let mut stuck = 0;
        let mut first = None;
        // The size of a single replica is unknown, but the replicas on a device cannot total more than its used bytes.
        let mut rests: BTreeMap<DeviceId, u64> = BTreeMap::new();
        for (group_id, group, device) in copies.filter(counted) {
            all += 1;
            // A replica that is still being filled has not reached its final size, so the used bytes do not bound it.
            let mut unbounded = u64::MAX;
            let rest = match group.in_sync.contains(&device) {
                true => rests.entry(device).or_insert(self.devices[&device].used_bytes),
                false => &mut unbounded,
            };
            let vacancy = spares.vacancy(*group_id, device).within(rest);
            if spares.choose_uncached(&vacancy, |_| true).is_none() {
                stuck += 1;
                first.get_or_insert_with(|| (*group_id, device, spares.obstacles(&vacancy, |_| true)));
            }
        }
        let Some((group, leaving, (obstacles, mut examples))) = first else {
            return Ok(());
        };
        // Cancelling the very drain that is requested would not help it.
        let node_of = |id: &DeviceId| self.devices[id].node;
        let is_leaving = self
            .nodes
            .get(&node_of(&leaving))
            .is_some_and(|it| it.draining.is_some());
        examples.retain(|_, id| !is_leaving || node_of(id) != node_of(&leaving));
        let (index, volume) = (group.index, &self.volumes[&group.volume]);
        let spread = self.spread_of(volume).as_str();
        let remedy = self.suggest_place(group.volume, &examples);
        Err(Refusal::new(
            Code::NotEnoughDevices,
            format!(
                "cannot drain {what}: for {stuck} of its {all} replicas (first: group {index} of volume `{}`), no \
                 other device is online, has enough free space, and is on a different {spread} than the other \
                 replicas ({obstacles}); add {remedy}, and try again",
                volume.name
            ),
        ))
    }
}
