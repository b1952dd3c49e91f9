//! Normal operation of the metadata servers in the recovery model. Functions return `None` if the servers reject the
//! request or do not respond.

use super::rules::Rule;
use super::world::{
    Attachment, Config, Coordinated, Descriptor, Devices, Group, Incarnation, State, VOLUMES_MAX, Volume, VolumeId,
    World,
};

impl State {
    pub(super) fn is_deleted(&self, id: VolumeId) -> bool {
        let is_known = id <= self.last_volume && !self.unknown.iter().any(|range| range.contains(&id));
        self.deleted.contains(&id) || (is_known && !self.volumes.contains_key(&id))
    }

    pub(super) fn remove(&mut self, id: VolumeId) {
        self.volumes.remove(&id);
        self.deleted.insert(id);
    }

    /// The names of all served volumes.
    pub(super) fn names(&self) -> Vec<u64> {
        let served = self.volumes.values().filter(|volume| volume.is_served);
        served.filter_map(|volume| Some(volume.descriptor?.name)).collect()
    }

    /// Returns the served volume whose [`Descriptor::volume`] is `number`, which is how scenarios refer to volumes.
    pub(super) fn find(&mut self, number: usize) -> Option<(VolumeId, &mut Volume)> {
        let mut volumes = self.volumes.iter_mut().map(|(id, volume)| (*id, volume));
        volumes.find(|(_, volume)| volume.is_served && volume.descriptor.is_some_and(|it| it.volume == number))
    }
}

impl World {
    /// Calls the metadata cluster `cluster` on behalf of a process that knows the incarnation `shown`. Returns the
    /// cluster's state, or `None` if it does not respond. A cluster stops for good when it learns of a higher
    /// incarnation than its own.
    pub(super) fn call(&mut self, cluster: usize, shown: Incarnation) -> Option<&mut State> {
        let stops = self.obeys(Rule::Incarnation);
        let cluster = Some(&mut self.clusters[cluster]).filter(|cluster| !cluster.is_off)?;
        cluster.is_superseded |= shown > cluster.incarnation && stops;
        (!cluster.is_superseded).then_some(&mut cluster.state)
    }

    pub(super) fn client_calls(&mut self, cluster: usize, client: usize) -> Option<()> {
        self.call(cluster, self.clients[client].incarnation)?;
        self.clients[client].incarnation = self.clusters[cluster].incarnation;
        Some(())
    }

    pub(super) fn create(&mut self, cluster: usize, places: [Devices; 2], single: bool) -> Option<()> {
        let incarnation = self.clusters[cluster].incarnation;
        let number = self.onlooker.volumes.len();
        let copies = places[0].len();
        (number < VOLUMES_MAX && (2..=3).contains(&copies)).then_some(())?;
        let state = self.call(cluster, 0).filter(|state| !state.is_recovering)?;
        let mut volume = Volume {
            next_generation: 1,
            is_served: true,
            ..Volume::default()
        };
        for in_sync in places.into_iter().filter(|place| place.len() == copies) {
            let config = Config {
                incarnation,
                epoch: 1,
                in_sync,
                ..Config::default()
            };
            volume.groups.insert(
                volume.groups.len(),
                Group {
                    config,
                    ..Group::default()
                },
            );
        }
        let names = state.names();
        let name = (0..=names.len() as u64).find(|name| !names.contains(name))?;
        let groups = volume.groups.len();
        volume.descriptor = Some(Descriptor {
            incarnation,
            revision: 1,
            volume: number,
            name,
            size: 1,
            key: None,
            groups,
            copies,
            single,
        });
        state.last_volume += 1;
        let id = state.last_volume;
        state.volumes.insert(id, volume);
        self.onlooker.volumes.push(Default::default());
        self.note(format_args!("V{} has the id {id}", number + 1));
        Some(())
    }

    pub(super) fn grow(&mut self, cluster: usize, number: usize) -> Option<()> {
        let descriptor = self.call(cluster, 0)?.find(number)?.1.descriptor.as_mut()?;
        descriptor.size += 1;
        descriptor.revision += 1;
        Some(())
    }

    pub(super) fn delete(&mut self, cluster: usize, number: usize) -> Option<()> {
        let state = self.call(cluster, 0)?;
        let (id, _) = state.find(number).filter(|(_, volume)| volume.holder.is_none())?;
        state.remove(id);
        self.onlooker.volumes[number].is_deleted = true;
        Some(())
    }

    pub(super) fn grant(&mut self, cluster: usize, client: usize, volume: usize) -> Option<()> {
        self.client_calls(cluster, client)?;
        self.attachments += 1;
        let number = self.attachments;
        let incarnation = self.clusters[cluster].incarnation;
        let (id, volume) = self.clusters[cluster].state.find(volume)?;
        let generation = volume.next_generation;
        (volume.generation, volume.next_generation) = (generation, generation + 1);
        (volume.holder, volume.is_granted, volume.is_settled) = (Some(number), true, false);
        let group = |group: &Group| Coordinated {
            config: group.config,
            ..Coordinated::default()
        };
        self.clients[client].attachment = Some(Attachment {
            id,
            number,
            generation,
            incarnation,
            descriptor: volume.descriptor?,
            described: Devices::NONE,
            groups: volume.groups.values().map(group).collect(),
            writes: 0,
        });
        self.note(format_args!(
            "M{} grants generation {generation} of id {id}",
            cluster + 1
        ));
        Some(())
    }

    /// Returns the record of the volume of `attachment`, if `cluster` responds and accepts that attachment as the
    /// volume's holder.
    pub(super) fn volume_held(&mut self, cluster: usize, attachment: &Attachment) -> Option<&mut Volume> {
        let is_still = self.obeys(Rule::Still);
        let volume = self.call(cluster, 0)?.volumes.get_mut(&attachment.id)?;
        (volume.holder == Some(attachment.number) && (volume.is_served || !is_still)).then_some(volume)
    }

    pub(super) fn configure(
        &mut self,
        cluster: usize,
        attachment: &Attachment,
        index: usize,
        next: Config,
    ) -> Option<()> {
        let heard = if cluster > 0 {
            self.clusters[cluster].state.heard
        } else {
            Devices::ALL
        };
        let group = self.volume_held(cluster, attachment)?.groups.get_mut(&index)?;
        let may_join = (heard - group.newer) | group.config.joining;
        (group.config.epoch + 1 == next.epoch && may_join.covers(next.joining)).then_some(())?;
        group.config = Config {
            incarnation: group.config.incarnation,
            ..next
        };
        self.note(format_args!("M{} commits {next}", cluster + 1));
        Some(())
    }

    /// Whether meta allows `device` to drop its replica of a group. `last` is the configuration that is stored with
    /// that replica.
    pub(super) fn is_unneeded(
        &self,
        cluster: usize,
        device: usize,
        (id, index): (VolumeId, usize),
        last: &Config,
    ) -> bool {
        let state = &self.clusters[cluster].state;
        if state.is_recovering || (cluster > 0 && !state.heard.has(device)) {
            return false;
        }
        let volume = state.volumes.get(&id).filter(|volume| volume.is_served);
        let Some((descriptor, group)) = volume.and_then(|volume| volume.descriptor.zip(volume.groups.get(&index)))
        else {
            return state.is_deleted(id);
        };
        let config = group.config;
        let copy_of = |member: usize| self.devices[member].volumes.get(&id)?.copies.get(&index);
        let told = config
            .in_sync
            .filter(|member| copy_of(member).is_some_and(|copy| copy.config == config));
        !(config.named() | group.newer).has(device)
            && config.epoch > last.epoch
            && config.in_sync.len() >= descriptor.copies
            && (config.has_quorum(told) || !self.obeys(Rule::DropWaits))
    }

    pub(super) fn snapshot(&mut self, cluster: usize, number: usize, from: Devices) -> Option<()> {
        let (id, volume) = self
            .call(cluster, 0)?
            .find(number)
            .filter(|(_, volume)| volume.is_settled)?;
        let descriptor = volume.descriptor?;
        let groups = volume.groups.clone();
        (cluster + 1 == self.clusters.len()).then_some(())?;
        for (index, group) in groups {
            for device in (from & group.config.in_sync).iter() {
                let write = self.held(device, id).copies.get(&index)?.block.write;
                self.onlooker.read(&descriptor, index, group.config, write);
            }
        }
        Some(())
    }

    pub(super) fn lag(&mut self, cluster: usize, number: usize) -> Option<()> {
        let mut state = self.call(cluster, 0)?.clone();
        let free = state.find(number).filter(|(_, volume)| volume.holder.is_none());
        self.clusters[cluster].uncommitted = free.map(|(id, _)| id);
        self.clusters[cluster].survivor = Some(state);
        Some(())
    }

    pub(super) fn raft(&mut self, old: usize) -> Option<()> {
        let newest = self.clusters.len() - 1;
        let shown = if self.obeys(Rule::RaftPieces) {
            self.clusters[newest].incarnation
        } else {
            0
        };
        self.clusters[newest].state = self.call(old, shown)?.clone();
        Some(())
    }

    pub(super) fn intrude(&mut self, cluster: usize) -> Option<()> {
        let admits_always = cluster > 0 && !self.obeys(Rule::CredentialsEnd);
        let state = self.call(cluster, 0)?;
        state.lists_thief |= state.is_recovering || admits_always;
        if state.lists_thief && !state.is_recovering {
            self.onlooker.fail("a revoked key has its rights again".to_string());
        }
        Some(())
    }
}
