//! The recovery procedure in the model: how the metadata servers start a recovery, merge the devices' reports, and
//! finish it.

use super::rules::Rule;
use super::world::{
    Attachment, CLUSTERS_MAX, Cluster, Config, Devices, Generation, Group, Held, Replica, State, Volume, VolumeId,
    World,
};

/// The amount by which a recovery raises ids, generations, epochs and revisions.
const LEAP: u64 = 1000;
/// For each incarnation, a fixed stand-in for the random amount by which its recovery raises generations. A later
/// incarnation may have a smaller amount than an earlier one.
const DRAWN: [u64; CLUSTERS_MAX + 1] = [0, 0, 700, 300, 500];

/// The metadata from which a recovery starts.
pub(super) enum Source {
    Nothing,
    Backup,
    /// The state of a surviving metadata server of the cluster with this index.
    Survivor(usize),
}

/// The losses that the operator accepts in order to finish a recovery.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Consent {
    Nothing,
    LostDevices,
    /// The operator accepts the loss of data as well as of devices.
    LostData,
}

impl Volume {
    fn named(&self) -> Devices {
        self.groups
            .values()
            .fold(Devices::NONE, |all, group| all | group.config.named())
    }
}

impl Group {
    fn show(&mut self, from: Devices, config: &Config) {
        self.shown = self.shown | from;
        from.iter()
            .for_each(|device| self.ages[device] = (config.incarnation, config.epoch));
    }

    /// Adds to `newer` those of `devices` whose replicas have missed a recovery and may be newer than the state that it
    /// found. Such replicas must not be dropped.
    fn keep_newer(&mut self, devices: Devices) {
        let Config {
            incarnation,
            found,
            loss_accepted,
            ..
        } = self.config;
        let may_be_newer =
            |(of, epoch)| of < incarnation && (loss_accepted || found.is_some_and(|found| epoch > found));
        self.newer = self.newer | devices.filter(|device| may_be_newer(self.ages[device]));
    }
}

impl World {
    fn state_of(&self, source: Source) -> Option<State> {
        let cluster = match source {
            Source::Nothing => return Some(State::default()),
            Source::Backup => return self.backup.clone(),
            Source::Survivor(cluster) => &self.clusters[cluster],
        };
        let mut state = cluster.survivor.as_ref().unwrap_or(&cluster.state).clone();
        if let Some(id) = cluster.uncommitted.filter(|_| !self.obeys(Rule::Committed)) {
            state.remove(id);
        }
        Some(state)
    }

    pub(super) fn recover(&mut self, source: Source) -> Option<()> {
        let mut state = self.state_of(source).filter(|_| self.clusters.len() < CLUSTERS_MAX)?;
        let incarnation = if self.obeys(Rule::IncarnationUnique) {
            self.clusters.len() as u64 + 1
        } else {
            2
        };
        let first_id = match (self.obeys(Rule::Ids), self.obeys(Rule::IdsByTime)) {
            (true, true) => incarnation * LEAP,
            (true, false) => (state.last_volume / LEAP + 1) * LEAP,
            (false, _) => state.last_volume,
        };
        if !self.obeys(Rule::Ranges) {
            state.unknown.clear();
        }
        if self.obeys(Rule::Unknown) {
            state.unknown.push(state.last_volume + 1..=first_id);
        }
        if self.obeys(Rule::NodeIds) {
            state.last_node = incarnation * LEAP;
        }
        (state.last_volume, state.is_recovering, state.heard) = (first_id, true, Devices::NONE);
        for volume in state.volumes.values_mut() {
            (volume.holder, volume.is_granted, volume.is_served) = (None, false, false);
            volume.sealed_on = Devices::NONE;
            volume.is_settled &= !self.obeys(Rule::Unsettled);
            volume.groups.values_mut().for_each(|group| group.shown = Devices::NONE);
        }
        self.clusters.iter_mut().for_each(|cluster| cluster.is_off = true);
        self.clusters.push(Cluster {
            incarnation,
            state,
            ..Cluster::default()
        });
        Some(())
    }

    /// Returns the first generation that `cluster` grants for a volume, if the highest generation reported to it is
    /// `found`.
    fn generation_after(&self, cluster: usize, found: Generation) -> Generation {
        match (self.obeys(Rule::Generations), self.obeys(Rule::GenerationsDiffer)) {
            (true, true) => found + LEAP + DRAWN[self.clusters[cluster].incarnation as usize],
            (true, false) => found + LEAP,
            (false, _) => found + 1,
        }
    }

    /// Records a report of what a device holds of a volume. `from` is empty for the report of a holder.
    pub(super) fn note_found(&mut self, cluster: usize, from: Devices, id: VolumeId, held: &Held) {
        let state = &mut self.clusters[cluster].state;
        if state.is_deleted(id) {
            return;
        }
        let mut volume = state.volumes.remove(&id).unwrap_or_default();
        match volume.is_served {
            true => self.note_late(cluster, &mut volume, from, held),
            false => self.merge(&mut volume, from, held),
        }
        self.clusters[cluster].state.volumes.insert(id, volume);
    }

    fn merge(&self, volume: &mut Volume, from: Devices, held: &Held) {
        volume.sealed_on = volume.sealed_on | from;
        if held.sealed > volume.generation {
            (volume.generation, volume.holder) = (held.sealed, None);
        }
        let counts = |new: &_| self.is_newer_descriptor(new, volume.descriptor) || !self.obeys(Rule::HighestRevision);
        volume.descriptor = held.descriptor.filter(counts).or(volume.descriptor);
        for (index, copy) in &held.copies {
            let group = volume.groups.entry(*index).or_default();
            group.show(from, &copy.config);
            if self.is_newer_config(&copy.config, &group.config) || !self.obeys(Rule::HighestEpoch) {
                group.config = copy.config;
            }
        }
    }

    /// Handles a report that arrives after the volume is served again.
    fn note_late(&self, cluster: usize, volume: &mut Volume, from: Devices, held: &Held) {
        if held.sealed >= volume.next_generation && self.obeys(Rule::LateSeals) {
            volume.next_generation = self.generation_after(cluster, held.sealed);
        }
        for (index, group) in &mut volume.groups {
            let Some(Replica { config: late, .. }) = held.copies.get(index) else {
                continue;
            };
            if late.incarnation < group.config.incarnation
                && late.epoch >= group.config.epoch
                && self.obeys(Rule::LateEpochs)
                && self.obeys(Rule::Epochs)
            {
                group.config.epoch = late.epoch + LEAP;
            }
            group.show(from, late);
            if self.obeys(Rule::NewerKept) {
                group.keep_newer(from);
            }
        }
    }

    /// Handles a call from a holder. If meta has lost its record of the attachment, the holder's state counts as a
    /// report of the volume. Returns false if the attachment has been superseded.
    pub(super) fn note_holding(&mut self, cluster: usize, attachment: &Attachment) -> bool {
        let known = self.clusters[cluster].state.volumes.get(&attachment.id);
        if let Some(volume) = known.filter(|volume| {
            volume.is_granted
                || volume
                    .holder
                    .is_some_and(|holder| volume.is_served || holder == attachment.number)
        }) {
            return volume.holder == Some(attachment.number);
        }
        let copies = attachment.groups.iter().map(|group| Replica {
            config: group.config,
            ..Replica::default()
        });
        let held = Held {
            sealed: attachment.generation,
            descriptor: Some(attachment.descriptor),
            copies: copies.enumerate().collect(),
        };
        self.note_found(cluster, Devices::NONE, attachment.id, &held);
        let merges = self.obeys(Rule::LateDescriptor);
        let volume = self.clusters[cluster].state.volumes.get_mut(&attachment.id);
        let Some(volume) = volume.filter(|volume| volume.generation <= attachment.generation) else {
            return false;
        };
        (volume.generation, volume.holder) = (attachment.generation, Some(attachment.number));
        if let Some(known) = volume.descriptor.as_mut().filter(|_| volume.is_served && merges) {
            known.size = known.size.max(attachment.descriptor.size);
            known.key = known.key.or(attachment.descriptor.key);
            known.revision += 1;
        }
        true
    }

    /// Finishes the recovery (`cairn meta recover finish`). If it has already finished, adopts each volume that was
    /// found later and can be served (`cairn volume adopt`).
    pub(super) fn finish(&mut self, cluster: usize, consent: Consent) -> Option<()> {
        let mut state = self.call(cluster, 0)?.clone();
        if state.is_recovering {
            let registered = Devices::ALL.filter(|device| state.nodes.values().any(|known| *known == device));
            let named = state
                .volumes
                .values()
                .fold(registered, |all, volume| all | volume.named());
            if self.obeys(Rule::FinishWaits) {
                self.give_up(cluster, named - state.heard, consent)?;
            }
            // `recover status` names the keys that were accepted during the recovery, so the operator revokes the
            // intruder's key again.
            state.lists_thief &= !self.obeys(Rule::CredentialsNamed);
        }
        for (id, volume) in state
            .volumes
            .clone()
            .into_iter()
            .filter(|(_, volume)| !volume.is_served)
        {
            let waits = !state.is_recovering && self.obeys(Rule::AdoptWaits);
            if waits && self.give_up(cluster, volume.named() - state.heard, consent).is_none() {
                continue;
            }
            if let Some(volume) = self.restore(cluster, &state, (id, volume), consent) {
                state.volumes.insert(id, volume);
            }
        }
        state.is_recovering = false;
        self.clusters[cluster].state = state;
        Some(())
    }

    /// Declares the `missing` devices lost. Returns `None` unless the operator consents and all of them are off.
    fn give_up(&mut self, cluster: usize, missing: Devices, consent: Consent) -> Option<()> {
        let may = |device: usize| {
            consent != Consent::Nothing && (self.devices[device].is_off || !self.obeys(Rule::LostIsOff))
        };
        missing.iter().all(may).then_some(())?;
        for device in missing.iter() {
            let by = &mut self.devices[device].given_up_by;
            *by = self.clusters[cluster].incarnation.max(*by);
        }
        Some(())
    }

    /// Whether enough members of `group` have reported a replica for the recovery to serve the group without a loss.
    fn is_whole(&self, volume: &Volume, group: &Group, heard: Devices) -> bool {
        let shown = if volume.generation > 0 && self.obeys(Rule::CopiesCount) {
            group.shown & heard
        } else {
            heard
        };
        let config = &group.config;
        let is_outdated =
            !(shown | group.shown).covers(config.in_sync & volume.sealed_on) && self.obeys(Rule::MissingCopy);
        let needs_all = volume.descriptor.is_some_and(|descriptor| descriptor.single);
        config.is_sealed_by(shown) && !is_outdated && (!needs_all || shown.covers(config.in_sync | config.rescue))
    }

    /// Returns the record with which a recovered volume is served, or `None` if too little of it was found.
    fn restore(
        &mut self,
        cluster: usize,
        state: &State,
        (id, mut volume): (VolumeId, Volume),
        consent: Consent,
    ) -> Option<Volume> {
        let mut descriptor = volume.descriptor?;
        let incarnation = self.clusters[cluster].incarnation;
        let groups = (0..descriptor.groups).map(|index| volume.groups.get(&index).copied().unwrap_or_default());
        let groups: Vec<(Group, bool)> = groups
            .map(|group| (group, self.is_whole(&volume, &group, state.heard)))
            .collect();
        let needed = if self.obeys(Rule::AllGroups) { groups.len() } else { 1 };
        (consent == Consent::LostData || groups.iter().filter(|(_, is_whole)| *is_whole).count() >= needed)
            .then_some(())?;
        for (index, (mut group, is_whole)) in groups.into_iter().enumerate() {
            if self.obeys(Rule::NewerKeptAgain) {
                group.keep_newer(group.shown);
            }
            let used = match consent {
                Consent::LostData if !is_whole => Consent::LostData,
                _ if state.heard.covers(group.config.named()) => Consent::Nothing,
                _ => consent.min(Consent::LostDevices),
            };
            self.excuse(cluster, (id, descriptor.volume, index), &group, used);
            let config = &mut group.config;
            if !is_whole {
                let empty = Devices((1 << descriptor.copies) - 1);
                config.in_sync = if group.shown.is_empty() { empty } else { group.shown };
                (config.joining, config.rescue, config.loss_accepted) = (Devices::NONE, Devices::NONE, true);
            }
            config.joining = config.joining & state.heard;
            (config.incarnation, config.found) = (incarnation, config.found.or(Some(config.epoch)));
            config.epoch += if self.obeys(Rule::Epochs) { LEAP } else { 0 };
            self.note(format_args!(
                "M{} serves G{} of id {id}: {config}",
                cluster + 1,
                index + 1
            ));
            volume.groups.insert(index, group);
        }
        if state.names().contains(&descriptor.name) && self.obeys(Rule::Names) {
            descriptor.name = LEAP * id;
        }
        (descriptor.incarnation, descriptor.revision) = (incarnation, descriptor.revision + LEAP);
        (volume.descriptor, volume.is_served) = (Some(descriptor), true);
        volume.next_generation = self.generation_after(cluster, volume.generation);
        Some(volume)
    }
}
