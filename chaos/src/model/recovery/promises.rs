//! Invariants of the recovery model. They are checked by an observer whose state no protocol rule may use.
//!
//! 1. A read returns the last acknowledged write of its own volume, or a later one.
//! 2. The volume has the encryption key of that write, and at least the size that it had then.
//! 3. No device drops a replica that a recovery relies on, or the last copy of a write that the operator has declared
//!    lost.
//! 4. No two volumes have the same name, no node exits, and no revoked key has rights after the recovery.
//! 5. Once all devices are back, every replica belongs to a known volume, and every volume with data is served.
//! 6. At that point the members also accept every holder that the metadata servers have kept.

use super::recover::Consent;
use super::step::{Step, Verb};
use super::world::{CLIENTS, Config, Descriptor, Devices, Group, Incarnation, VolumeId, World};

/// The durability guarantee that guests have been given for one group.
#[derive(Clone, Copy, Default)]
struct Promised {
    /// The newest write that was acknowledged or read.
    write: usize,
    /// The incarnation whose recovery has last excused a loss. Reads and writes under older incarnations are no longer
    /// checked.
    since: Incarnation,
    /// The acknowledged write that this recovery did not find. If a device with the write returns, its last copy must
    /// not be dropped.
    given_up: Option<usize>,
}

/// The observer's ground truth about one volume.
#[derive(Default)]
pub(super) struct Truth {
    groups: [Promised; 2],
    pub(super) is_deleted: bool,
}

/// The observer, which records what guests and operators were told, in order to check the invariants.
#[derive(Default)]
pub(super) struct Onlooker {
    pub(super) volumes: Vec<Truth>,
    /// The descriptor under which each write was made.
    writes: Vec<Descriptor>,
    broken: Option<String>,
}

impl Onlooker {
    pub(super) fn fail(&mut self, words: String) {
        self.broken.get_or_insert(words);
    }

    /// Returns the number of a new write, from 1 on.
    pub(super) fn begin_write(&mut self, descriptor: Descriptor) -> usize {
        self.writes.push(descriptor);
        self.writes.len()
    }

    pub(super) fn acknowledged(&mut self, volume: usize, group: usize, config: Config, write: usize) {
        let promised = &mut self.volumes[volume].groups[group];
        if config.incarnation >= promised.since && write >= promised.write {
            promised.write = write;
        }
    }

    pub(super) fn read(&mut self, descriptor: &Descriptor, group: usize, config: Config, write: usize) {
        let written = write.checked_sub(1).map_or(*descriptor, |index| self.writes[index]);
        let truth = &mut self.volumes[descriptor.volume];
        let name = descriptor.volume + 1;
        let promised = &mut truth.groups[group];
        if written.volume != descriptor.volume {
            return self.fail(format!("V{name} has the data of V{}", written.volume + 1));
        }
        if truth.is_deleted || config.incarnation < promised.since {
            return;
        }
        promised
            .given_up
            .take_if(|given_up| *given_up <= write && written.incarnation < promised.since);
        let last = promised.write;
        let fits = written.key == descriptor.key && written.size <= descriptor.size;
        if write < last {
            self.fail(format!("V{name} has write {write} after write {last} was acknowledged"));
        } else if fits {
            self.acknowledged(descriptor.volume, group, config, write);
        } else if write == last {
            self.fail(format!("V{name} has lost the key or the size of write {write}"));
        }
    }
}

impl World {
    /// Called when a recovery starts to serve a group from the state that it has `found`. Resets the group's durability
    /// guarantee if a loss is excused, which it is in three cases:
    /// - The operator has accepted the loss of data.
    /// - The operator has declared devices lost, and the devices that have not reported can serve a newer configuration
    ///   on their own.
    /// - Devices that were declared lost have returned, and a later recovery hears only from them. Nothing that they
    ///   store shows that they are outdated.
    pub(super) fn excuse(
        &mut self,
        cluster: usize,
        (id, volume, index): (VolumeId, usize, usize),
        found: &Group,
        consent: Consent,
    ) {
        let heard = self.clusters[cluster].state.heard;
        let since = self.clusters[cluster].incarnation;
        let copies = |devices: Devices| {
            devices
                .iter()
                .filter_map(|it| self.devices[it].volumes.get(&id)?.copies.get(&index))
        };
        let is_fork =
            |config: Config| self.is_newer_config(&config, &found.config) && config.has_quorum(Devices::ALL - heard);
        let has_forked = copies(Devices::ALL - heard).any(|copy| is_fork(copy.config));
        let promised = self.onlooker.volumes[volume].groups[index];
        let was_warned = consent == Consent::LostDevices || found.config.incarnation < promised.since;
        if consent == Consent::LostData || (was_warned && has_forked) {
            let is_missing = copies(heard).all(|copy| copy.block.write < promised.write);
            let given_up = Some(promised.write).filter(|write| *write > 0 && is_missing);
            self.onlooker.volumes[volume].groups[index] = Promised {
                write: 0,
                since: since.max(promised.since),
                given_up,
            };
        }
    }

    pub(super) fn verdict(&mut self) -> Result<(), String> {
        let names = self.clusters[self.clusters.len() - 1].state.names();
        if (1..names.len()).any(|index| names[..index].contains(&names[index])) {
            self.onlooker.fail("two volumes have one name".to_string());
        }
        self.onlooker.broken.take().map_or(Ok(()), Err)
    }

    /// Checks that `device` was allowed to drop a replica that contained `write`: the recovery must not rely on that
    /// replica, and it must not be the last copy of a write that was declared lost. The loss of any other write is
    /// detected by the next read.
    pub(super) fn check_dropped(&mut self, device: usize, (id, index): (VolumeId, usize), write: usize) {
        let volume = self.clusters[self.clusters.len() - 1].state.volumes.get(&id);
        let group = volume.and_then(|volume| volume.groups.get(&index));
        if group.is_some_and(|group| (group.shown & group.config.in_sync).has(device)) {
            self.onlooker.fail(format!(
                "{} drops a copy that the recovery counts on",
                Devices::one(device)
            ));
        }
        let held = self.devices.iter().flat_map(|device| device.volumes.values());
        let is_left = held
            .flat_map(|held| held.copies.values())
            .any(|copy| copy.block.write == write);
        let living = self.onlooker.volumes.iter().filter(|truth| !truth.is_deleted);
        if !is_left
            && living
                .flat_map(|truth| truth.groups)
                .any(|group| group.given_up == Some(write))
        {
            self.onlooker.fail(format!(
                "write {write} was given up and came back, and its last copy is dropped"
            ));
        }
    }

    fn check_holder_goes_on(&mut self, client: usize) {
        let mut verbs = [Verb::Reach, Verb::Refresh, Verb::Join].into_iter();
        let is_kept = verbs.all(|verb| {
            self.take(Step {
                client,
                ..Step::new(verb)
            })
            .is_some()
        });
        let group = self.clients[client]
            .attachment
            .as_ref()
            .map(|attachment| attachment.groups[0]);
        if is_kept && group.is_some_and(|group| group.proposed.is_none() && !group.told.covers(group.config.in_sync)) {
            self.onlooker.fail(format!("members refuse H{} for ever", client + 1));
        }
    }

    /// All devices return, the operator ends the recovery, and a guest reads each volume.
    pub(super) fn heal(&mut self) {
        let newest = self.clusters.len() - 1;
        for verb in [Verb::On, Verb::Reach, Verb::Report, Verb::Finish] {
            self.take(Step::new(verb));
        }
        if self.clusters[newest].state.is_recovering {
            return self
                .onlooker
                .fail("all devices are there, and the recovery can't end".to_string());
        }
        for verb in [Verb::Enrol, Verb::Report, Verb::Finish] {
            self.take(Step::new(verb));
        }
        (0..CLIENTS).for_each(|client| self.check_holder_goes_on(client));
        let has_data = |truth: &Truth| !truth.is_deleted && truth.groups.iter().any(|group| group.write > 0);
        let wanted: Vec<bool> = self.onlooker.volumes.iter().map(has_data).collect();
        // Accept losses, because a holder that died during its first attachment leaves groups with too few replicas.
        // That loses no write, so save the guarantees here and restore them afterwards.
        let promised: Vec<_> = self.onlooker.volumes.iter().map(|truth| truth.groups).collect();
        self.take(Step::new(Verb::AcceptLoss));
        for (volume, groups) in promised.into_iter().enumerate() {
            self.onlooker.volumes[volume].groups = groups;
            self.take(Step::new(Verb::Exit));
            self.take(Step {
                volume,
                ..Step::new(Verb::Open)
            });
            let attachment = self.clients[0].attachment.as_ref();
            if wanted[volume] && !attachment.is_some_and(|it| it.groups.iter().all(|group| group.is_served)) {
                self.onlooker
                    .fail(format!("all devices are there, and V{} is not served", volume + 1));
            }
        }
        let mut volumes = self.clusters[newest].state.volumes.values();
        if volumes.any(|volume| !volume.is_served && !volume.groups.is_empty()) {
            self.onlooker
                .fail("devices have copies of a volume that nobody can describe".to_string());
        }
    }
}
