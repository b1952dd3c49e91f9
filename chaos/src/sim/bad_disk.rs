//! Simulates one faulty disk in addition to all other faults. The disk corrupts guest data or the store's metadata, or
//! reverts to an earlier state.
//!
//! Any combination of faults is allowed as long as each acknowledged write keeps an intact copy. These limits ensure
//! that:
//! - Only one device is faulty, and each write is acknowledged by two.
//! - No new fault hits the disk once a volume may have a single replica. Earlier damage stays.
//! - If the device has lost commits and nobody could detect that, an empty device replaces it before its node starts.
//!
//! One combination can still destroy a last copy: a recovery of the metadata accepts a loss, and of the survivors only
//! this disk has some write. Guests may then get errors for exactly those blocks.
//!
//! The operator also replaces the disk when its store fails, or when it has lost writes and either holds no replica or
//! is the only spare for a group without a quorum. If the disk's damaged index or its replacement blocks a group, and
//! each spare is draining, the operator cancels the drains. If there is no spare at all, or an unreadable part of its
//! index keeps a change of the replicas waiting or keeps it from rejoining a group without a spare, the operator
//! replaces the disk.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_meta::state::State;
use cairn_meta::state::model::Group;
use cairn_proto::disk::DeviceBlock;
use cairn_proto::ids::{CommitSeq, GroupId, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};
use cairn_proto::replication::{GroupStatus, MemberRole};
use cairn_proto::time::Time;
use cairn_proto::volume_report::VolumeReport;
use cairn_storage_node::store::api::{DamagedMetadata, MetadataKind};
use cairn_storage_node::testing::{MemoryDevice, Prng};
use cairn_testkit::rng::Rng;

use super::actors::Actor;
use super::disk::Lie;
use super::faulting::Strike;
use super::guest::Plan;
use super::nemesis::FaultKind;
use super::options::Options;
use super::process::Process;
use super::swarm::{Feature, Scenario};
use super::world::{SessionPhase, World};
use crate::checker::history::Violation;
use crate::checker::pattern::{Content, SECTORS_PER_BLOCK, content_of};

/// Interval at which the operator looks at the faulty disk.
const TEND_INTERVAL: Duration = Duration::from_secs(2);
/// Number of looks at which the operator must find new read errors before it takes them as persistent. That spans
/// several attempts to rejoin a group, so the cluster has had its chance to rebuild the replica in place.
const FAILING_LOOKS_MIN: u32 = 10;
/// Maximum number of earlier states of the disk that are kept for a revert.
const IMAGES_MAX: usize = 8;
/// The setting `rebuild-after` in seeds with corruption. A group stops waiting for a missing device after this time,
/// and may then lose a write. So it is longer than any absence of a node.
const REBUILD_AFTER: Duration = Duration::from_secs(90);

/// Number of bits that are flipped in the last `RECENT_BLOCKS` written blocks just before a volume is reduced to one
/// replica. The cluster must repair them before it removes the other replicas (rule RC6).
const LATENT_FLIPS: usize = 16;
const RECENT_BLOCKS: usize = 64;
/// Time for which guests are idle after the `LATENT_FLIPS`. Otherwise their reads would repair the damage, and the
/// verification before a replica is removed would have nothing to find.
pub(super) const QUIET_SPAN: Duration = Duration::from_secs(12);

/// The faults that corrupt blocks.
const CORRUPTIONS: [FaultKind; 6] = [
    FaultKind::BitRot,
    FaultKind::LostWrite,
    FaultKind::Misdirected,
    FaultKind::StaleSector,
    FaultKind::MisdirectedRead,
    FaultKind::BadSector,
];

/// The state of the faulty disk of one seed.
pub(super) struct BadDisk {
    rng: Rng,
    /// Earlier states of the disk, the oldest first.
    images: VecDeque<MemoryDevice>,
    /// Whether a volume may have a single replica, so that no further fault may hit the disk.
    is_spared: bool,
    /// Number of looks that have found new read errors in the store's metadata while a group waited for this disk.
    failing_looks: u32,
    /// Set from a revert until the next start of the disk's node: the number of losses of the metadata before the revert.
    reverted_after_losses: Option<usize>,
    /// The time until which guests begin no operation.
    pub(super) quiet_until: Time,
    /// Whether the disk stays in use even if it has lost commits undetectably. `disk_faults` sets this, and judges the
    /// outcome itself.
    pub(super) keeps_unnoticed_losses: bool,
    /// The contents that were corrupted on this disk when no other device had a copy.
    pub(super) last_copies: Vec<Content>,
    /// The number of corrupted contents, and the applied index of the metadata, when `last_copies` was last updated.
    pub(super) last_copies_as_of: (usize, u64),
    /// The volumes that the disk listed before each time that it was reverted. `None` if its node was down.
    pub(super) reverted_listings: Vec<Option<Vec<VolumeReport>>>,
}

impl BadDisk {
    pub(super) fn new(seed: u64) -> BadDisk {
        BadDisk {
            rng: Rng::stream(seed, "bad-disk"),
            images: VecDeque::new(),
            is_spared: false,
            failing_looks: 0,
            reverted_after_losses: None,
            quiet_until: Time::ZERO,
            keeps_unnoticed_losses: false,
            last_copies: Vec::new(),
            last_copies_as_of: (0, 0),
            reverted_listings: Vec::new(),
        }
    }
}

impl Options {
    /// Whether the seed has a faulty disk whose node may restart. The limits of this module then apply to its faults.
    pub(super) fn has_bad_disk(&self) -> bool {
        let features = [Feature::CorruptData, Feature::CorruptStore, Feature::RevertedDisk];
        features.iter().any(|it| self.draw.has(*it)) || self.restarts_corrupting_node()
    }

    /// Whether the seed runs the scenario `corruption` with a feature that restarts nodes.
    fn restarts_corrupting_node(&self) -> bool {
        use Feature::{FullDevices, Outages, Recovery, Twins, Upgrade};
        let features = [Recovery, Outages, FullDevices, Twins, Upgrade];
        self.draw.scenario == Scenario::Corruption && features.iter().any(|it| self.draw.has(*it))
    }

    /// If a feature restarts nodes in the scenario `corruption`, applies the limits of this module to the seed, so that
    /// each acknowledged write keeps an intact copy.
    pub(super) fn prepare_for_restarts(&mut self) {
        if !self.restarts_corrupting_node() {
            return;
        }
        self.use_bad_disk(&[]);
        // Only these two features keep a healthy node offline for so long that a wait for it could time out.
        if self.draw.has(Feature::Recovery) || self.draw.has(Feature::Outages) {
            self.rebuild_after = REBUILD_AFTER;
        }
    }

    /// Lets the disk corrupt blocks in some of the possible ways.
    pub(super) fn use_corruption(&mut self) {
        let rng = &mut Rng::stream(self.seed, "corruptions");
        let mut kinds = Vec::from_iter(CORRUPTIONS.into_iter().filter(|_| rng.permille(300)));
        kinds.extend((kinds.is_empty() || rng.permille(500)).then_some(FaultKind::BitRot));
        self.use_bad_disk(&kinds);
        self.rebuild_after = REBUILD_AFTER;
    }

    pub(super) fn use_bad_disk(&mut self, kinds: &[FaultKind]) {
        self.rot = true;
        self.add_faults(|kind| kinds.contains(&kind));
        for volume in &mut self.volumes {
            if volume.copies < 2 {
                volume.set_copies(2);
            }
            volume.allow_single_replica = false;
        }
    }
}

impl World {
    pub(super) fn begin_bad_disk(&mut self) {
        if self.options.has_bad_disk() {
            self.later(Duration::ZERO, Strike::TendBadDisk);
        }
    }

    /// Does the operator's periodic check of the faulty disk: replaces it if its store has failed or it can get no more
    /// replicas, frees a spare for a replica that blocks its group, and saves an image for a later revert. The checks
    /// continue after the faults have ended, because the store may find damage at any time.
    pub(super) fn tend_bad_disk(&mut self) -> Result<(), Violation> {
        let node = self.victim();
        let has_failed = match self.slots.get(&Process::Node(node)).and_then(|it| it.actor.as_ref()) {
            Some(Actor::Node(actor)) => actor.status().is_some_and(|status| status.failed.is_some()),
            _ => false,
        };
        self.count_failing_look();
        if (has_failed && self.may_be_unusable(node))
            || self.is_bad_disk_useless()
            || self.is_bad_disk_needed_as_spare()
            || self.is_bad_disk_unable_to_rejoin()
        {
            self.restart_with_new_disk();
        }
        let spares = self.unusable_spares_for_bad_disk();
        if !spares.is_empty() || self.is_replaced_disk_without_spare() {
            self.make_room()?;
            spares.into_iter().for_each(|node| self.fill(node, false));
        }
        if self.is_bad_disk_blocking_its_only_place() {
            self.restart_with_new_disk();
            // The new disk gets no replicas while its node is draining.
            self.make_room()?;
        }
        self.free_devices_for_replaced_disk();
        self.keep_image();
        self.later(TEND_INTERVAL, Strike::TendBadDisk);
        Ok(())
    }

    /// Returns the nodes that could take a replica on the faulty disk that blocks its group, if the faults have ended
    /// and all of them are draining or full. With a damaged index, I/O "waits until a spare device has a new replica"
    /// (the guide's `reference/devices.md`), and such a node gets no new replicas.
    fn unusable_spares_for_bad_disk(&self) -> Vec<u8> {
        let may_block = !self.faulting.active && self.may_be_unusable(self.victim());
        let Some(state) = self.newest_state().filter(|_| may_block) else {
            return Vec::new();
        };
        let full = self.setup.full_nodes();
        let is_unusable = |node: &u8| self.is_draining(state, *node) || full.contains(node);
        let held_up = self.groups_held_up_by_bad_disk();
        let spares = held_up.iter().map(|(_, group)| self.spares_for_bad_disk(group));
        spares
            .filter(|spares| spares.iter().all(is_unusable))
            .flatten()
            .collect()
    }

    /// Whether everything has healed, the faulty disk was replaced, and a group has lost its quorum with it and has no
    /// place for a new replica. The problem `no-spare` then asks the operator to provide one.
    fn is_replaced_disk_without_spare(&self) -> bool {
        let Some(state) = self.newest_state() else { return false };
        let lacks_spare = |(id, group): (&GroupId, &Group)| {
            let needed = state.volumes()[&id.volume].quorums().in_sync_min();
            self.places(state, &self.present_members(group)) < needed
        };
        self.faulting.healed_at.is_some() && self.setup.has_renewed() && state.groups().iter().any(lacks_spare)
    }

    /// Whether everything has healed, a replica on the faulty disk blocks a group that can't eject it (rule 20), no
    /// other node could replace it, and the disk can be replaced. I/O then waits for a spare device, and only a new
    /// disk in the same node can be one.
    fn is_bad_disk_blocking_its_only_place(&self) -> bool {
        if self.faulting.healed_at.is_none() || !self.may_be_unusable(self.victim()) {
            return false;
        }
        let Some(state) = self.newest_state() else { return false };
        let is_stuck = |(id, group): &(VolumeId, GroupStatus)| {
            let in_sync = group.members.iter().filter(|it| it.role == MemberRole::InSync).count();
            let needed = state.volumes().get(id).map(|volume| volume.quorums().in_sync_min());
            needed.is_some_and(|needed| in_sync <= needed) && self.spares_for_bad_disk(group).is_empty()
        };
        self.groups_held_up_by_bad_disk().iter().any(is_stuck) && self.is_bad_disk_dispensable(state)
    }

    /// Returns the groups whose holder, a guest's client or a repair worker, reports that the faulty disk keeps
    /// rejecting its requests.
    fn groups_held_up_by_bad_disk(&self) -> Vec<(VolumeId, GroupStatus)> {
        let device = self.setup.device(self.victim());
        let is_held_up = |group: &GroupStatus| group.members.iter().any(|it| it.device == device && it.refuses);
        let mut held_up = Vec::new();
        for session in self.sessions.iter().filter(|it| it.phase != SessionPhase::Over) {
            if let Some(status) = self.client(session.client).and_then(|it| it.status(session.handle)) {
                let id = self.volumes[session.volume].created.id;
                held_up.extend(status.groups.into_iter().filter(is_held_up).map(|group| (id, group)));
            }
        }
        for slot in self.slots.values() {
            let Some(Actor::RepairWorker(worker)) = &slot.actor else {
                continue;
            };
            for (id, status) in worker.statuses() {
                held_up.extend(status.groups.into_iter().filter(is_held_up).map(|group| (id, group)));
            }
        }
        held_up
    }

    /// Returns the other nodes that could take over the faulty disk's replica of `group`, including draining ones.
    fn spares_for_bad_disk(&self, group: &GroupStatus) -> Vec<u8> {
        let victim = self.victim();
        let in_sync = group.members.iter().filter(|it| it.role == MemberRole::InSync);
        let others = in_sync.filter_map(|it| self.setup.node_of(&it.device));
        let taken = Vec::from_iter(others.filter(|node| *node != victim).map(|node| self.domain(node)));
        let is_spare = |node: &u8| {
            *node != victim && !self.losses.holds(Process::Node(*node)) && !taken.contains(&self.domain(*node))
        };
        Vec::from_iter((0..self.options.nodes).filter(is_spare))
    }

    /// Whether the faults have ended, and the faulty disk is flagged as having lost writes and holds no replica. The
    /// leader would never place a replica on it again.
    fn is_bad_disk_useless(&self) -> bool {
        let device = self.setup.device(self.victim());
        let is_useless = |state: &State| {
            let is_listed = |group: &Group| {
                [&group.in_sync, &group.joining, &group.stale]
                    .iter()
                    .any(|it| it.contains(&device))
            };
            state.devices().get(&device).is_some_and(|it| it.lost_writes) && !state.groups().values().any(is_listed)
        };
        !self.faulting.active && self.newest_state().is_some_and(is_useless)
    }

    /// Whether everything has healed, the faulty disk is flagged as having lost writes, and a group can regain its
    /// quorum, or a volume its size, only with a new replica on that node. The leader places none on a flagged disk, so
    /// the operator follows the guide's advice for `device-lost-writes`: "When all other devices are up, replace the
    /// disk".
    fn is_bad_disk_needed_as_spare(&self) -> bool {
        let victim = self.victim();
        let device = self.setup.device(victim);
        let Some(state) = self.newest_state() else { return false };
        let is_flagged = state.devices().get(&device).is_some_and(|it| it.lost_writes);
        if self.faulting.healed_at.is_none() || !is_flagged {
            return false;
        }
        let needed = |id: &GroupId| state.volumes()[&id.volume].quorums().in_sync_min();
        let lacks_spare = |id: &GroupId, group: &Group| {
            let left = self.present_members(group);
            let with_victim = [left.as_slice(), &[victim]].concat();
            left.len() < needed(id)
                && self.places(state, &left) < needed(id)
                && self.places(state, &with_victim) >= needed(id)
        };
        // A growth that a recovery has lost needs a place for each replica of its new groups.
        let blocks_growth = self
            .lost_growths()
            .iter()
            .any(|(id, _)| self.places(state, &[]) < usize::from(state.volumes()[id].replicas));
        (blocks_growth || state.groups().iter().any(|(id, group)| lacks_spare(id, group)))
            && self.is_bad_disk_dispensable(state)
    }

    /// Counts this look if the store has failed to read its metadata since the last one, while a group waits for the
    /// faulty disk after everything has healed. Starts over when no group waits.
    fn count_failing_look(&mut self) {
        let node = usize::from(self.victim());
        let has_failed = std::mem::take(&mut self.disks[node].has_failed_store_read);
        if self.faulting.healed_at.is_some() && self.is_bad_disk_awaited_without_spare() {
            self.bad_disk.failing_looks += u32::from(has_failed);
        } else {
            self.bad_disk.failing_looks = 0;
        }
    }

    /// Whether a group lacks a replica that is assigned to the faulty disk, and no other node could hold it.
    fn is_bad_disk_awaited_without_spare(&self) -> bool {
        let victim = self.victim();
        let device = self.setup.device(victim);
        let Some(state) = self.newest_state() else { return false };
        state.groups().iter().any(|(id, group)| {
            let present = self.present_members(group);
            let is_taken = |node: u8| present.iter().any(|it| self.domain(*it) == self.domain(node));
            let is_spare = |node: u8| node != victim && self.may_hold(state, node) && !is_taken(node);
            (group.joining.contains(&device) || group.stale.contains(&device))
                && present.len() < usize::from(state.volumes()[&id.volume].replicas)
                && !(0..self.options.nodes).any(is_spare)
        })
    }

    /// Whether a bad sector in its index keeps the faulty disk from rejoining a group without a spare, and the disk can
    /// be replaced. The store takes a read error as transient, so it neither lists that replica nor starts it anew. The
    /// guide promises a rebuild only "if there is a spare device". In production the weekly scrub raises
    /// `device-damaged`, whose advice applies: "If damage persists or recurs, replace the disk". A seed may have no
    /// scrub, so the operator goes by the disk's read errors.
    fn is_bad_disk_unable_to_rejoin(&self) -> bool {
        self.bad_disk.failing_looks >= FAILING_LOOKS_MIN
            && self
                .newest_state()
                .is_some_and(|state| self.is_bad_disk_dispensable(state))
    }

    /// Returns the nodes of the in-sync members of `group` that are not lost.
    pub(super) fn present_members(&self, group: &Group) -> Vec<u8> {
        let nodes = group.in_sync.iter().filter_map(|it| self.setup.node_of(it));
        Vec::from_iter(nodes.filter(|node| !self.losses.holds(Process::Node(*node))))
    }

    /// Whether the faulty disk can be replaced without destroying the last copy of an acknowledged write.
    fn is_bad_disk_dispensable(&self, state: &State) -> bool {
        let device = self.setup.device(self.victim());
        state.groups().iter().all(|(id, group)| {
            let needed = state.volumes()[&id.volume].quorums().in_sync_min();
            !group.in_sync.contains(&device)
                || (needed >= 2 && self.present_members(group).len() == group.in_sync.len())
        })
    }

    /// Whether a verification (rule RC6) waits for a part of the faulty disk's index that lies in a bad sector, and the
    /// disk can be replaced. The store takes a read error as transient, so it only reports that part. The change then
    /// "waits as long as a block can't be repaired" (the guide's `operate/changes.md`), and the advice for
    /// `device-damaged` applies: "If damage persists or recurs, replace the disk".
    pub(super) fn is_bad_disk_blocking_verification(&self) -> bool {
        if !self.options.has_bad_disk() {
            return false;
        }
        let node = self.victim();
        let Some(host) = self.host_of(Process::Node(node)) else {
            return false;
        };
        let is_unreadable_index = |found: &DamagedMetadata| {
            matches!(found.kind, MetadataKind::IndexPage { .. } | MetadataKind::Leaf { .. })
                && !found.is_repaired
                && self.disks[usize::from(node)].has_bad_sector(found.place)
        };
        host.damaged_metadata().iter().any(is_unreadable_index)
            && host.status().verifications.iter().any(|it| it.damaged)
            && self
                .newest_state()
                .is_some_and(|state| self.is_bad_disk_dispensable(state))
    }

    /// Stops the node of the faulty disk, and starts it again with an empty disk.
    pub(super) fn restart_with_new_disk(&mut self) {
        let process = Process::Node(self.victim());
        self.kill(process, false);
        self.replace_bad_disk();
        self.later(Duration::ZERO, Strike::Restart(process));
    }

    /// Whether `node` has the faulty disk, and a fault may have hit the store's metadata, so that the store may rightly
    /// fail.
    pub(super) fn may_be_unusable(&self, node: u8) -> bool {
        self.options.has_bad_disk() && self.disks[usize::from(node)].has_lied()
    }

    /// Replaces the faulty device, whose node must not run, with an empty one. Later faults hit the new device too.
    pub(super) fn replace_bad_disk(&mut self) {
        let node = self.victim();
        self.note(format_args!("the disk of node-{node} is replaced"));
        *self.faulting.counts.entry("bad-disk-replaced").or_default() += 1;
        let disk = &mut self.disks[usize::from(node)];
        disk.forget_faults();
        self.setup.renew(node, true, disk);
        self.bad_disk.failing_looks = 0;
        self.bad_disk.images.clear();
    }

    /// Returns the extra time that the final checks must allow if the faulty disk was replaced. The leader waits that
    /// long (`rebuild-after`) for the old disk before it rebuilds its replicas elsewhere.
    pub(super) fn replacement_delay(&self) -> Duration {
        match self.options.has_bad_disk() && self.setup.has_renewed() {
            true => self.options.rebuild_after,
            false => Duration::ZERO,
        }
    }

    /// Replaces the disk of `node` before the node starts, if its store has refused to open it, or if a dropped write
    /// or a revert has cut commits off its log and nobody could detect that.
    pub(super) fn screen_bad_disk(&mut self, node: u8) {
        let is_revert_forgotten = node == self.victim() && self.take_forgotten_revert();
        let disk = &self.disks[usize::from(node)];
        let is_screened = self.options.has_bad_disk() && disk.has_lost_write && !self.bad_disk.keeps_unnoticed_losses;
        if disk.is_unusable || is_revert_forgotten || (is_screened && self.has_unnoticed_loss()) {
            self.replace_bad_disk();
        }
    }

    /// Whether the disk was reverted while its node was down, and the only record of its later commits was then lost
    /// together with the metadata. Returns true at most once for each revert.
    fn take_forgotten_revert(&mut self) -> bool {
        let losses_before = self.bad_disk.reverted_after_losses.take();
        if losses_before.is_none_or(|losses| losses == self.recoveries.lost_states.len()) {
            return false;
        }
        let device = self.setup.device(self.victim());
        let record = self.newest_state().and_then(|state| state.devices().get(&device));
        let image = self.disks[usize::from(self.victim())].image_as_read();
        record.is_none_or(|it| {
            self.recovered_commit(image)
                .is_some_and(|commit| commit >= it.commit_seq)
        })
    }

    /// Whether the faulty disk has lost commits undetectably: its log shows no damage, and the metadata servers have
    /// not recorded a higher commit number for it.
    pub(super) fn has_unnoticed_loss(&self) -> bool {
        let disk = &self.disks[usize::from(self.victim())];
        let Ok(opened) = self.setup.inspect_device(self.victim(), disk.image_as_read()) else {
            return false;
        };
        let is_unknown = |commit| (self.known_commit()..disk.durable_commit).contains(&commit);
        opened.recovered_commit().is_some_and(is_unknown) && !opened.has_noticed_lost_commit()
    }

    /// Returns the last commit that a store finds on `image` of the faulty disk, or `None` if it refuses the device.
    fn recovered_commit(&self, image: MemoryDevice) -> Option<CommitSeq> {
        self.setup.inspect_device(self.victim(), image).ok()?.recovered_commit()
    }

    /// Returns the commit count of the faulty disk in the newest state of the metadata servers.
    fn known_commit(&self) -> CommitSeq {
        let device = self.setup.device(self.victim());
        let states = self.newest_state().into_iter().chain(self.states_at_death.values());
        let records = states.filter_map(|state| state.devices().get(&device));
        // `newest_state` comes first in the chain. The states of stopped servers are only a fallback.
        records.map(|record| record.commit_seq).next().unwrap_or_default()
    }

    /// Stops injecting faults into the disk, because a volume is about to be reduced to one replica. Returns false, and
    /// changes nothing, if the store's metadata may be damaged already, which could later destroy the entire store.
    pub(super) fn spare_bad_disk(&mut self) -> bool {
        let node = self.victim();
        if self.may_be_unusable(node) {
            return false;
        }
        // Plant damage that no read has found yet. The cluster must find and repair it before it removes a replica
        // (rule RC6).
        let has = |feature| self.options.draw.has(feature);
        if has(Feature::CorruptData) && !has(Feature::CorruptStore) && !self.bad_disk.is_spared {
            self.bad_disk.quiet_until = self.now() + QUIET_SPAN;
            let earlier = self.disks[usize::from(node)].harmed.len();
            (0..LATENT_FLIPS).for_each(|_| self.corrupt_disk(FaultKind::BitRot, RECENT_BLOCKS));
            // The guests read these blocks when they resume, before they can overwrite the evidence of a loss.
            for content in &self.disks[usize::from(node)].harmed[earlier..] {
                if let Some(volume) = self.volumes.iter().position(|it| it.created.id == content.volume) {
                    self.outages.prescribe(volume, Plan::read(content.block, 1));
                }
            }
        }
        self.disks[usize::from(node)].disarm();
        self.bad_disk.is_spared = true;
        true
    }

    /// Whether no further fault may hit the disk.
    pub(super) fn is_bad_disk_spared(&self) -> bool {
        self.bad_disk.is_spared
    }

    /// Saves an image of the faulty disk as a power cut would leave it now, for `revert_disk` to restore later.
    pub(super) fn keep_image(&mut self) {
        if !self.options.draw.has(Feature::RevertedDisk) || !self.faulting.active {
            return;
        }
        let mut image = self.disks[usize::from(self.victim())].device.clone();
        image.power_cut(&mut Prng::new(self.bad_disk.rng.word()));
        if self.bad_disk.images.len() == IMAGES_MAX {
            self.bad_disk.images.pop_front();
        }
        self.bad_disk.images.push_back(image);
    }

    /// Cuts the power of the faulty disk's node, and restores an earlier image of the disk. Uses only an image whose
    /// last commit is older than the one that the metadata servers have recorded, so that they can detect the loss.
    pub(super) fn revert_disk(&mut self) {
        let known = self.known_commit();
        let skipped = *self.bad_disk.rng.pick(&[0, 0, 1, 3]);
        let mut images = self.bad_disk.images.iter().rev().skip(skipped);
        let is_old = |image: &&MemoryDevice| self.recovered_commit((*image).clone()).is_some_and(|it| it < known);
        let image = images.find(is_old).filter(|_| !self.bad_disk.is_spared).cloned();
        self.restart_bad_disk_from(image);
    }

    /// Cuts the power of the faulty disk's node, and schedules its restart. The disk returns as `image`, if given.
    pub(super) fn restart_bad_disk_from(&mut self, image: Option<MemoryDevice>) {
        let node = self.victim();
        let known = self.known_commit();
        let listing = self.listing(node).map(|(_, volumes)| volumes);
        self.kill(Process::Node(node), true);
        let pause = self.span();
        self.later(pause, Strike::Restart(Process::Node(node)));
        if let Some(image) = image {
            self.note(format_args!(
                "the disk of node-{node} returns to a state before commit {known}"
            ));
            *self.faulting.counts.entry("disk-reverted").or_default() += 1;
            self.disks[usize::from(node)].revert(self.schedule.now(), image);
            self.bad_disk.reverted_after_losses = Some(self.recoveries.lost_states.len());
            self.bad_disk.images.clear();
            self.bad_disk.reverted_listings.push(listing);
            self.recoveries.seen.listings.remove(&self.setup.device(node));
        }
    }

    /// Injects a fault of `CORRUPTIONS`. It hits one of the last `recent` blocks that were written, or the next write
    /// or read.
    pub(super) fn corrupt_disk(&mut self, kind: FaultKind, recent: usize) {
        let node = usize::from(self.victim());
        let has = |feature| self.options.draw.has(feature);
        let rng = &mut self.bad_disk.rng;
        let hits_store = has(Feature::CorruptStore) && (!has(Feature::CorruptData) || rng.permille(500));
        let disk = &mut self.disks[node];
        let is_target = |at: &DeviceBlock| {
            let block = disk.device.peek(*at);
            *block != [0; BLOCK_BYTES] && content_of(block).is_none() == hits_store
        };
        let places = Vec::from_iter(disk.written.iter().rev().copied().filter(is_target).take(recent));
        if self.bad_disk.is_spared || places.is_empty() {
            return;
        }
        let at = *rng.pick(&places);
        let offset = rng.within(1, disk.device.geometry().blocks - 1);
        match kind {
            FaultKind::LostWrite => disk.lie(Lie::Lost, hits_store),
            FaultKind::Misdirected if hits_store => disk.lie(Lie::Onto(at), true),
            FaultKind::Misdirected => disk.lie(Lie::Misdirected(offset), false),
            FaultKind::MisdirectedRead => disk.misdirect_read(at, hits_store),
            FaultKind::BadSector => disk.spoil_sector(at),
            FaultKind::StaleSector => disk.revert_sector(at, rng.index(SECTORS_PER_BLOCK) * SECTOR_BYTES),
            _ => disk.flip_bit(at, rng.index(BLOCK_BYTES * 8)),
        }
        let owner = if hits_store { "the store" } else { "a guest" };
        self.note(format_args!(
            "node-{node}: {} with {at}, a block of {owner}",
            kind.name()
        ));
    }
}
