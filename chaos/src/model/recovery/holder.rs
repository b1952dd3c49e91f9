//! Behaviour of a volume's holder in the recovery model. Functions return `None` if the holder cannot proceed.

use super::rules::Rule;
use super::step::{Step, Verb};
use super::world::{Attachment, Block, Config, Coordinated, Devices, Volume, WRITE_QUORUM, World};

/// Context for executing one step of a holder.
struct Holder<'a> {
    world: &'a mut World,
    attachment: Attachment,
    client: usize,
    /// The index of the metadata cluster that the holder calls.
    cluster: usize,
    /// The index of the group that the holder works on.
    index: usize,
    has_ended: bool,
}

impl World {
    pub(super) fn holder_takes(&mut self, step: Step, cluster: usize) -> Option<()> {
        let attachment = self.clients[step.client].attachment.take()?;
        let index = step.group.min(attachment.groups.len() - 1);
        let mut holder = Holder {
            world: self,
            attachment,
            client: step.client,
            cluster,
            index,
            has_ended: false,
        };
        let done = holder.take(step);
        self.clients[step.client].attachment = (!holder.has_ended).then_some(holder.attachment);
        done
    }
}

impl Holder<'_> {
    fn take(&mut self, step: Step) -> Option<()> {
        match step.verb {
            Verb::Seal => _ = self.send(step.devices, Self::seal),
            Verb::Join => _ = self.send(step.devices, Self::join),
            Verb::Copy => _ = self.send(step.devices, Self::copy),
            Verb::Serve => {
                for index in 0..self.attachment.groups.len() {
                    self.index = index;
                    self.serve();
                }
            }
            Verb::Write => self.write(step.devices)?,
            Verb::Read => self.read()?,
            Verb::Fill => self.fill(step.devices)?,
            Verb::Propose => self.propose(step.devices, step.second)?,
            Verb::Commit => self.commit()?,
            Verb::Refresh => self.refresh()?,
            Verb::Eject => self.replace(step.devices, Devices::NONE)?,
            Verb::Move => {
                self.fill(step.second)?;
                self.replace(step.devices, step.second)?;
            }
            Verb::Release => self.release()?,
            verb => unreachable!("{verb:?} is no step of a holder"),
        }
        Some(())
    }

    fn group(&mut self) -> &mut Coordinated {
        &mut self.attachment.groups[self.index]
    }

    /// Sends a request to the members among `to`. Returns those that have obeyed it.
    fn send(&mut self, to: Devices, request: fn(&mut Self, usize) -> Option<()>) -> Devices {
        (to & self.group().config.members()).filter(|device| request(self, device).is_some())
    }

    /// Seals `device`, which is the first part of every request: the holder and the device both learn the higher of
    /// their incarnations, and the device checks and adopts the generation.
    fn seal(&mut self, device: usize) -> Option<()> {
        let world = &mut *self.world;
        let attachment = &self.attachment;
        if self.has_ended || world.devices[device].is_off || world.clients[self.client].cut_off_from.has(device) {
            return None;
        }
        world.device_hears(device, attachment.incarnation);
        let known = world.incarnation_of(device);
        world.clients[self.client].incarnation = known.max(world.clients[self.client].incarnation);
        let sealed = world.held(device, attachment.id).sealed;
        if attachment.generation < sealed {
            world.note(format_args!("{} fences the holder", Devices::one(device)));
            self.has_ended = true;
            return None;
        }
        (attachment.generation == sealed || attachment.incarnation >= known).then_some(())?;
        world.held(device, attachment.id).sealed = attachment.generation;
        Some(())
    }

    fn describe(&mut self, device: usize) -> Option<()> {
        self.seal(device)?;
        if !self.attachment.described.has(device) {
            self.world
                .keep_descriptor(device, self.attachment.id, self.attachment.descriptor)?;
            self.attachment.described.add(device);
        }
        Some(())
    }

    fn block(&mut self, device: usize) -> Option<&mut Block> {
        Some(
            &mut self
                .world
                .held(device, self.attachment.id)
                .copies
                .get_mut(&self.index)?
                .block,
        )
    }

    fn join(&mut self, device: usize) -> Option<()> {
        let Coordinated { config, proposed, .. } = *self.group();
        // Rule 10: the holder ignores a member once it has asked for its ejection.
        proposed
            .is_none_or(|(next, _)| next.members().has(device))
            .then_some(())?;
        match self.world.obeys(Rule::DescribeFirst) {
            true => self.describe(device)?,
            false => self.seal(device)?,
        }
        self.world.keep_config(device, self.attachment.id, self.index, config)?;
        let block = *self.block(device)?;
        let group = self.group();
        group.joined.add(device);
        group.told.add(device);
        if !group.is_served && config.in_sync.has(device) && block.version >= group.newest.version {
            if block.version > group.newest.version {
                (group.newest, group.complete) = (block, Devices::NONE);
            }
            group.complete.add(device);
        }
        Some(())
    }

    /// Sends `device` the descriptor and the configuration, without which its next response would not count towards a
    /// quorum.
    fn prepare(&mut self, device: usize) -> Option<()> {
        match self.world.obeys(Rule::AnswerKnows) || !self.group().joined.has(device) {
            true => self.join(device),
            false => self.describe(device),
        }
    }

    /// Sends the newest block to a member.
    fn store(&mut self, device: usize) -> Option<()> {
        self.prepare(device)?;
        self.describe(device)?;
        let group = *self.group();
        let generation = self.attachment.generation;
        let block = self.block(device)?;
        let is_resync = group.config.joining.has(device) && block.version.0 < generation;
        if block.version < group.newest.version || is_resync {
            *block = group.newest;
        }
        self.group().complete.add(device);
        self.acknowledge();
        Some(())
    }

    /// Copies the newest block from an in-sync member that has it.
    fn copy(&mut self, device: usize) -> Option<()> {
        let group = *self.group();
        (group.is_served || group.config.in_sync.has(device)).then_some(())?;
        let mut sources = (group.complete & group.config.in_sync).iter();
        (group.is_writing || sources.any(|source| self.seal(source).is_some())).then_some(())?;
        self.store(device)
    }

    /// Whether the members `answered` are a quorum, both of the current configuration and of a proposed one whose
    /// outcome is unknown.
    fn is_quorum(&mut self, answered: Devices) -> bool {
        let group = *self.group();
        let counted = if self.world.obeys(Rule::AnswerKnows) {
            answered & group.told
        } else {
            answered
        };
        !self.has_ended
            && group.config.has_quorum(counted)
            && group.proposed.is_none_or(|(next, _)| next.has_quorum(counted))
    }

    fn acknowledge(&mut self) {
        let group = *self.group();
        if group.is_writing && self.is_quorum(group.complete) {
            self.group().is_writing = false;
            self.world.note(format_args!(
                "write {} is acknowledged by {}",
                group.newest.write, group.complete
            ));
            self.world.onlooker.acknowledged(
                self.attachment.descriptor.volume,
                self.index,
                group.config,
                group.newest.write,
            );
        }
    }

    fn serve(&mut self) -> Option<()> {
        self.send(Devices::ALL, Self::join);
        let group = *self.group();
        (!group.is_served && group.proposed.is_none() && group.config.is_sealed_by(group.joined)).then_some(())?;
        self.send(group.joined - group.complete, Self::copy);
        let missing = group.config.in_sync - self.group().complete;
        if !missing.is_empty() {
            self.replace(missing, Devices::NONE)?;
        }
        let group = self.group();
        group.is_served = group.proposed.is_none() && group.complete.covers(group.config.in_sync);
        self.read()
    }

    fn write(&mut self, to: Devices) -> Option<()> {
        if self.attachment.descriptor.key.is_none() {
            self.draw_key()?;
        }
        (self.group().is_served && !self.group().is_writing).then_some(())?;
        self.attachment.writes += 1;
        let version = (self.attachment.generation, self.attachment.writes);
        let write = self.world.onlooker.begin_write(self.attachment.descriptor);
        let group = self.group();
        (group.newest, group.complete, group.is_writing) = (Block { version, write }, Devices::NONE, true);
        self.send(to, Self::store);
        Some(())
    }

    fn read(&mut self) -> Option<()> {
        let group = *self.group();
        (group.is_served && !group.is_writing).then_some(())?;
        let answered = self.send(group.config.in_sync, Self::prepare);
        self.is_quorum(answered).then_some(())?;
        for device in (answered & group.complete).iter() {
            let write = self.block(device)?.write;
            self.world
                .onlooker
                .read(&self.attachment.descriptor, self.index, group.config, write);
        }
        self.world.note(format_args!(
            "the guest reads write {} in G{}",
            group.newest.write,
            self.index + 1
        ));
        Some(())
    }

    fn fill(&mut self, device: Devices) -> Option<()> {
        let group = *self.group();
        (group.is_served && device.len() == 1 && !group.config.in_sync.covers(device)).then_some(())?;
        if group.config.joining != device {
            self.ask_for(Config {
                joining: device,
                ..group.config
            })?;
            self.commit()?;
            self.refresh()?;
        }
        self.send(device, Self::copy);
        Some(())
    }

    fn replace(&mut self, ejected: Devices, admitted: Devices) -> Option<()> {
        self.propose(ejected, admitted)?;
        self.commit()?;
        self.refresh()
    }

    fn propose(&mut self, ejected: Devices, admitted: Devices) -> Option<()> {
        let config = self.group().config;
        let volume = self.attachment.descriptor;
        let in_sync = (config.in_sync - ejected) | admitted;
        let least = if volume.single { 1 } else { WRITE_QUORUM };
        (in_sync != config.in_sync && (least..=volume.copies).contains(&in_sync.len())).then_some(())?;
        let rescue = match (config.in_sync.len(), in_sync.len()) {
            (_, WRITE_QUORUM..) => Devices::NONE,
            (WRITE_QUORUM.., _) => config.in_sync,
            _ => config.rescue,
        };
        let next = Config {
            in_sync,
            joining: config.joining - admitted,
            rescue,
            ..config
        };
        // Propose the change only if it is safe: the attachment is complete (rule 7), a quorum of the new members has
        // the newest block (rule 19), and so does each admitted member (rule 22). See also rule 32.
        let request = if self.world.obeys(Rule::ChangeKnows) {
            Self::prepare
        } else {
            Self::seal
        };
        let answered = self.send(in_sync, request);
        let group = *self.group();
        let is_safe = config.is_sealed_by(group.joined)
            && next.has_quorum(answered & group.complete)
            && (config.joining & group.complete).covers(admitted)
            && in_sync != admitted;
        is_safe.then(|| self.ask_for(next))?
    }

    fn ask_for(&mut self, next: Config) -> Option<()> {
        self.group().proposed.is_none().then_some(())?;
        self.call()?;
        self.group().proposed = Some((
            Config {
                epoch: next.epoch + 1,
                ..next
            },
            self.cluster,
        ));
        Some(())
    }

    fn commit(&mut self) -> Option<()> {
        let (next, cluster) = self.group().proposed?;
        self.world.configure(cluster, &self.attachment, self.index, next)
    }

    /// Calls meta. Returns the volume if meta knows this holder.
    fn call(&mut self) -> Option<&mut Volume> {
        (!self.has_ended).then_some(())?;
        self.world.client_calls(self.cluster, self.client)?;
        self.has_ended = !self.world.note_holding(self.cluster, &self.attachment);
        self.world.volume_held(self.cluster, &self.attachment)
    }

    fn draw_key(&mut self) -> Option<()> {
        let key = self.attachment.number;
        let descriptor = self.call()?.descriptor.as_mut()?;
        if descriptor.key.is_none() {
            (descriptor.key, descriptor.revision) = (Some(key), descriptor.revision + 1);
        }
        self.refresh()
    }

    fn refresh(&mut self) -> Option<()> {
        let volume = self.call()?.clone();
        let world = &*self.world;
        let attachment = &mut self.attachment;
        attachment.incarnation = world.clusters[self.cluster].incarnation;
        if volume.descriptor? != attachment.descriptor && world.obeys(Rule::DescribeChanges) {
            attachment.described = Devices::NONE;
        }
        attachment.descriptor = volume.descriptor?;
        for (group, known) in attachment.groups.iter_mut().zip(volume.groups.values()) {
            let config = known.config;
            if config.epoch <= group.config.epoch {
                continue;
            }
            if config.incarnation != group.config.incarnation && !group.is_served {
                *group = Coordinated::default();
            }
            (group.config, group.proposed, group.told) = (config, None, Devices::NONE);
            (group.joined, group.complete) = (group.joined & config.members(), group.complete & config.members());
        }
        Some(())
    }

    fn release(&mut self) -> Option<()> {
        let is_equal = |group: &Coordinated| {
            group.is_served && group.proposed.is_none() && group.complete.covers(group.config.in_sync)
        };
        let are_equal = self.attachment.groups.iter().all(is_equal);
        let believes_all = !self.world.obeys(Rule::OldRelease);
        let volume = self.call()?;
        (volume.holder, volume.is_settled) = (None, are_equal && (volume.is_granted || believes_all));
        self.has_ended = true;
        Some(())
    }
}
