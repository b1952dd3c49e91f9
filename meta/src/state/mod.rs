//! The deterministic state machine of the metadata service: `State::apply` takes a command and returns an outcome or a
//! refusal.
//!
//! It uses no clock, randomness or I/O, so the same commands in the same order produce byte-identical state on every
//! member. Anything that depends on the moment, such as the time or which devices seem dead, is an argument of the
//! command.

pub mod access;
pub mod backups;
pub mod cluster;
pub mod codec;
pub mod collections;
pub mod command;
mod dispatch;
pub mod events;
pub mod guests;
pub mod history;
pub mod hosts;
pub mod identity;
pub mod mirrors;
pub mod model;
pub mod monitoring;
pub mod nodes;
pub mod notifications;
pub(crate) mod placement;
pub mod policy;
#[cfg(test)]
mod properties;
pub mod protection;
pub mod recovery;
pub mod replicas;
pub mod safeguards;
pub mod samples;
pub mod schedules;
pub mod sets;
pub mod targets;
#[cfg(test)]
pub(crate) mod tests;
pub mod volumes;

use crate::state::command::{ClusterCommand, VolumeCommand};
use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::*;
use cairn_proto::level::Level;
use command::{Command, InitCluster, Logged};
pub use model::State;
use model::{Group, Volume};

/// The error returned when a command or request is rejected. A refused command changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// Stable, machine-readable error code.
    pub code: Code,
    /// Human-readable error message.
    pub message: String,
}

impl Refusal {
    /// Creates a refusal from an error code and a message.
    pub fn new(code: Code, message: impl Into<String>) -> Refusal {
        Refusal {
            code,
            message: message.into(),
        }
    }
}

/// Creates an `invalid-argument` error.
pub fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidArgument, message)
}

/// Result of a successfully applied command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The command succeeded and has no return value.
    Done,
    /// A late holder's report was not accepted, for this reason, and the holder must repeat it. Unlike a refused
    /// command, it may have changed the state: it proves the cluster's former feature level (rule U4).
    HolderDeferred(Refusal),
    /// The affected volume after the command or, for a deletion, just before it.
    Volume(VolumeId, Volume),
    /// The snapshot number allocated to each volume for an attempt to take a snapshot. The volume's writes after the
    /// snapshot will be stored under this number.
    Numbered(BTreeMap<VolumeId, Layer>),
    /// The decision on a request by a VM or tool for the right to use a volume.
    ClaimDecided(cairn_proto::guests::Ruling),
    /// The affected principal after the command or, for a revocation, just before it.
    Principal(access::principals::Principal),
    /// The client was granted exclusive write access to the volume. Includes the configurations of the volume's replica
    /// groups as of the commit.
    Attached {
        /// Id of the attached volume.
        id: VolumeId,
        /// The volume's record after the attach. Its `generation` is the fencing token just granted to the client.
        volume: Volume,
        /// The volume's group configurations, ordered by group index.
        groups: Vec<Group>,
    },
    /// Result of each requested group change, in request order: the group's index, its current configuration, and the
    /// refusal if the change was rejected.
    Configured(Vec<(GroupIndex, Group, Option<Refusal>)>),
    /// A storage node was registered. Includes the result for each of its devices.
    Registered {
        /// Id of the registered node.
        node: NodeId,
        /// Registration result of each device, in request order.
        devices: Vec<DeviceOutcome>,
    },
}

/// Result of registering one device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceOutcome {
    pub id: DeviceId,
    /// Reason why the device was refused, or `None` if it was not.
    pub refusal: Option<Refusal>,
    /// Whether the device reported a lower commit sequence (the counter of its durable commits) than before, and so
    /// seems to have lost writes. Such a device is registered only once its node has confirmed the loss.
    pub lost_writes: bool,
}

/// The parts of the state before a command with which [`State::follow_up`] compares. The maps share their memory.
struct BeforeChange {
    last_event: u64,
    volumes: collections::map::Map<VolumeId, Volume>,
    principals: collections::map::Map<String, access::principals::Principal>,
    targets: collections::map::Map<VolumeId, targets::Target>,
}

impl State {
    /// Applies one committed command in stages: authorization, the guards of locks, levels and mirrors, the change,
    /// and its follow-up. A refused command changes nothing.
    pub fn apply(&mut self, logged: &Logged) -> Result<Outcome, Refusal> {
        if self.cluster.is_none()
            && !matches!(
                logged.command,
                Command::Cluster(ClusterCommand::InitCluster(_)) | Command::Cluster(ClusterCommand::UpdateMember(_))
            )
        {
            return Err(Refusal::new(
                Code::NotReady,
                "the cluster is still being initialised: try again shortly",
            ));
        }
        let Logged { time_ms, by, command } = logged;
        let name = by.as_ref().map_or("", |caller| &caller.name);
        // Authorization comes first, so that no other refusal reveals anything to a caller without the right.
        if let Some(caller) = by {
            self.authorize(caller, *time_ms, command)?;
            self.check_locks(caller, &self.access(caller, *time_ms)?, command)?;
        }
        self.check_joining_level(command)?;
        self.check_mirror_guards(name, command)?;
        let before = BeforeChange {
            last_event: self.last_event(),
            volumes: self.volumes.clone(),
            principals: self.principals.clone(),
            targets: self.targets().clone(),
        };
        let mut outcome = self.dispatch(*time_ms, name, command);
        self.follow_up(logged, &before, outcome.as_mut().ok());
        self.update_lookup();
        if self.self_checks_enabled() {
            assert_eq!(self.check_invariants(), Ok(()), "after {:?}", logged.command);
            assert!(self.is_indexed(), "the index is wrong after {:?}", logged.command);
        }
        outcome
    }

    /// Applies the rules that span subjects, by comparing the state with that `before` the command.
    fn follow_up(&mut self, logged: &Logged, before: &BeforeChange, mut outcome: Option<&mut Outcome>) {
        if outcome.is_some() {
            self.follow_joining_level(&logged.command);
            self.follow_flattenings(logged.time_ms, &before.volumes);
            self.follow_locks(logged, &before.volumes);
        }
        self.follow_identities(logged.time_ms, &before.volumes, &before.targets, outcome.as_deref_mut());
        self.follow_replacements(logged.time_ms, &before.volumes, outcome.as_deref_mut());
        self.follow_names(&before.volumes);
        self.follow_admissions(&before.principals, logged);
        self.follow_guests(&before.volumes, &logged.command);
        if let Some(Outcome::Volume(id, _)) = outcome {
            self.follow_settings(*id, before.volumes.get(id));
            if let (Command::Volume(VolumeCommand::CreateVolume(_)), Some(caller)) = (&logged.command, &logged.by) {
                self.note_creator(logged.time_ms, caller, *id);
            }
        }
        self.events.attribute_after(before.last_event, logged.by.as_ref());
    }

    fn init_cluster(&mut self, command: &InitCluster) -> Result<Outcome, Refusal> {
        if self.cluster.is_none() {
            self.cluster = Some(command.cluster);
            self.incarnation = command.incarnation;
            self.feature_level = Level(command.feature_level);
        }
        Ok(Outcome::Done)
    }

    /// Checks the invariants that must hold between any two commands. The error describes the first violation.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.backups.check()?;
        self.check_targets()?;
        self.check_mirrors()?;
        self.check_identities()?;
        let fail = |what: String| Err(what);
        let named = self.volumes.values().filter(|volume| volume.trash.is_none()).count();
        if self.names.len() != named {
            return fail(format!(
                "the name index has {} entries for {named} volumes",
                self.names.len()
            ));
        }
        let mut groups = 0;
        for (id, volume) in &self.volumes {
            if (volume.trash.is_none() && self.names.get(&volume.name) != Some(id))
                || id.0 == 0
                || id.0 > self.last_volume
                || self.is_undecided(*id)
            {
                return fail(format!(
                    "volume {id} `{}` cannot be looked up by its name and id",
                    volume.name
                ));
            }
            if volume
                .holder
                .as_ref()
                .is_some_and(|holder| holder.generation != volume.generation)
            {
                return fail(format!(
                    "volume {id} is attached with a generation other than its latest"
                ));
            }
            let count = self.groups_of(*id).count();
            if count != usize::from(volume.group_count()) {
                return fail(format!("volume {id} has {count} of {} groups", volume.group_count()));
            }
            self.check_history(*id, volume)?;
            groups += count;
        }
        if groups != self.groups.len() {
            return fail("a replica group belongs to no volume".to_string());
        }
        self.check_events()?;
        for (id, group) in self.groups() {
            let quorum = usize::from(self.volumes[&id.volume].write_quorum);
            if group.in_sync.is_empty() || group.epoch.0 == 0 {
                return fail(format!("group {id} has no in-sync replica"));
            }
            if group.in_sync.iter().any(|member| group.joining.contains(member)) {
                return fail(format!("a replica of group {id} is both in sync and joining"));
            }
            if group.in_sync.len() >= quorum && !group.rescue.is_empty() {
                return fail(format!(
                    "group {id} has a write quorum, but still lists replicas for restoring one"
                ));
            }
            let members = group.in_sync.len() + group.joining.len() + group.stale.len();
            if members < usize::from(self.volumes[&id.volume].replicas) {
                return fail(format!(
                    "group {id} has only {members} replicas, and no device is assigned to the missing one"
                ));
            }
            let is_filled = |device: &DeviceId| group.joining.contains(device) || group.stale.contains(device);
            if !group.rebuilding.iter().all(is_filled) {
                return fail(format!(
                    "group {id} is rebuilding on a device that is neither joining nor stale"
                ));
            }
            let volume = &self.volumes[&id.volume];
            let has_surplus = group.in_sync.len() > usize::from(volume.desired_replicas());
            let may_eject = has_surplus || volume.desired_replicas() > volume.write_quorum;
            let is_taken = |device: &DeviceId| may_eject && group.in_sync.contains(device);
            let is_open = |moving: &model::Move| {
                group.in_sync.contains(&moving.from) && (is_filled(&moving.to) || is_taken(&moving.to))
            };
            if !group.moving.as_ref().is_none_or(is_open) {
                return fail(format!(
                    "group {id} has a replica move with an invalid source or target"
                ));
            }
            if let Some(device) = group.listed_devices().find(|device| !self.devices.contains_key(device)) {
                return fail(format!("group {id} refers to unknown device {device}"));
            }
        }
        Ok(())
    }
}

/// Returns whether `text` is a valid name for a volume or node: at most `bytes_max` ASCII letters, digits, `-`, `_` or
/// `.`, starting with a letter or digit.
pub(crate) fn is_name(text: &str, bytes_max: usize) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let first = text.chars().next();
    text.len() <= bytes_max && first.is_some_and(|c| c.is_ascii_alphanumeric()) && text.chars().all(allowed)
}
