//! Devices in the recovery model: how they handle holders' requests, and what their nodes report to the metadata
//! servers.

use super::rules::Rule;
use super::step::Verb;
use super::world::{Config, Descriptor, Devices, Held, Incarnation, Memory, VolumeId, World};

impl World {
    /// Returns the highest cluster incarnation that the node of `device` knows, on disk or only in memory.
    pub(super) fn incarnation_of(&self, device: usize) -> Incarnation {
        let device = &self.devices[device];
        device.incarnation.max(device.memory.incarnation)
    }

    pub(super) fn held(&mut self, device: usize, id: VolumeId) -> &mut Held {
        self.devices[device].volumes.entry(id).or_default()
    }

    pub(super) fn device_hears(&mut self, device: usize, incarnation: Incarnation) {
        let highest = self.incarnation_of(device).max(incarnation);
        match (self.obeys(Rule::Incarnation), self.obeys(Rule::CardFirst)) {
            (true, true) => self.devices[device].incarnation = highest,
            (true, false) => self.devices[device].memory.incarnation = highest,
            (false, _) => {}
        }
    }

    /// Handles a `Describe` request: the device stores `descriptor` if it is newer than its own. Returns `None` if the
    /// device refuses the request.
    pub(super) fn keep_descriptor(&mut self, device: usize, id: VolumeId, descriptor: Descriptor) -> Option<()> {
        let known = self.held(device, id).descriptor;
        if self.is_newer_descriptor(&descriptor, known) {
            if descriptor.incarnation < self.incarnation_of(device) && self.obeys(Rule::OldDescribe) {
                return None;
            }
            self.held(device, id).descriptor = Some(descriptor);
        }
        Some(())
    }

    /// Handles a `Join` request: the device stores `config` if it is newer than its own. Returns `None` if the device
    /// refuses the request.
    pub(super) fn keep_config(&mut self, device: usize, id: VolumeId, group: usize, config: Config) -> Option<()> {
        let known = self.held(device, id).copies.get(&group).copied().unwrap_or_default();
        if self.is_newer_config(&config, &known.config) {
            if config.incarnation < self.incarnation_of(device) && self.obeys(Rule::OldJoin) {
                return None;
            }
            self.held(device, id).copies.entry(group).or_default().config = config;
        }
        Some(())
    }

    pub(super) fn node_takes(&mut self, verb: Verb, device: usize, cluster: usize) -> Option<()> {
        let node = &mut self.devices[device];
        match verb {
            Verb::On => {
                node.is_off = false;
                if self.obeys(Rule::LostIsOff) {
                    self.device_hears(device, self.devices[device].given_up_by);
                }
            }
            _ if node.is_off => {}
            Verb::Off => (node.is_off, node.memory) = (true, Memory::default()),
            Verb::List => self.list(device, cluster)?,
            Verb::Page => self.send_page(device)?,
            Verb::Report => {
                self.list(device, cluster)?;
                while self.send_page(device).is_some() {}
            }
            Verb::Ask => self.ask_unneeded(device, cluster)?,
            Verb::Drop => self.drop_unneeded(device),
            _ => unreachable!("{verb:?} is no step of a node"),
        }
        Some(())
    }

    /// A node sends a heartbeat, and registers if meta does not know its id.
    fn beat(&mut self, device: usize, cluster: usize) -> Option<()> {
        let admits = self.obeys(Rule::Credentials);
        let id = self.devices[device].memory.node_id;
        let state = self.call(cluster, self.incarnation_of(device))?;
        if state.is_recovering && admits {
            state.principals.add(device);
        }
        state.principals.has(device).then_some(())?;
        if id
            .and_then(|id| state.nodes.get(&id))
            .is_some_and(|known| *known != device)
        {
            self.onlooker.fail(format!(
                "node {} ends, because another one has its id",
                Devices::one(device)
            ));
            return None;
        }
        let known = state.nodes.iter().find(|(_, known)| **known == device);
        let id = known.map_or(state.last_node + 1, |(id, _)| *id);
        state.last_node = state.last_node.max(id);
        state.nodes.insert(id, device);
        self.devices[device].memory.node_id = Some(id);
        self.device_hears(device, self.clusters[cluster].incarnation);
        Some(())
    }

    fn list(&mut self, device: usize, cluster: usize) -> Option<()> {
        self.beat(device, cluster)?;
        if cluster > 0 && !self.clusters[cluster].state.heard.has(device) {
            let mut pages = self.devices[device].volumes.clone();
            pages.retain(|_, held| !held.copies.is_empty() || self.obeys(Rule::BareSeals));
            self.devices[device].memory.listing = Some((cluster, pages));
        }
        Some(())
    }

    fn send_page(&mut self, device: usize) -> Option<()> {
        let (cluster, mut pages) = self.devices[device].memory.listing.take()?;
        self.call(cluster, self.incarnation_of(device))?;
        if let Some((id, held)) = pages.pop_first() {
            self.note_found(cluster, Devices::one(device), id, &held);
        }
        if pages.is_empty() || !self.obeys(Rule::LastPage) {
            self.clusters[cluster].state.heard.add(device);
        }
        self.devices[device].memory.listing = (!pages.is_empty()).then_some((cluster, pages));
        Some(())
    }

    fn ask_unneeded(&mut self, device: usize, cluster: usize) -> Option<()> {
        self.beat(device, cluster)?;
        let mut unneeded = Vec::new();
        for (&id, held) in &self.devices[device].volumes {
            for (&group, copy) in &held.copies {
                if self.is_unneeded(cluster, device, (id, group), &copy.config) {
                    unneeded.push((id, group, copy.config, self.clusters[cluster].incarnation));
                }
            }
        }
        self.devices[device].memory.unneeded = unneeded;
        Some(())
    }

    fn drop_unneeded(&mut self, device: usize) {
        for (id, group, config, incarnation) in std::mem::take(&mut self.devices[device].memory.unneeded) {
            let is_void = incarnation < self.incarnation_of(device) && self.obeys(Rule::OldDrop);
            let copies = &mut self.held(device, id).copies;
            if let Some(copy) = copies
                .get(&group)
                .copied()
                .filter(|copy| copy.config == config && !is_void)
            {
                copies.remove(&group);
                self.note(format_args!("{} drops its copy of id {id}", Devices::one(device)));
                self.check_dropped(device, (id, group), copy.block.write);
            }
        }
    }
}
