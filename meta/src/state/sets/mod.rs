//! Backup sets: the backups that a schedule takes of all volumes of one VM at the same instant. See rules VS1 to VS6 in
//! `meta/DESIGN.md`.
//!
//! This file decides which volumes form a set. `domains` has the libvirt domains, and `progress` follows a set through
//! its jobs.

mod domains;
mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::str::FromStr;

use cairn_api::Code;
use cairn_api::names::full_name;
use cairn_proto::ids::{Family, VolumeId};
pub use domains::{Domain, DomainKey, NoteDomain};
pub use progress::{OpenSet, SetHistory};

use super::Refusal;
use super::codec::variants;
use super::collections::map::Map;
use super::history::RequestId;
use super::model::{State, Volume};
use crate::limits::VOLUMES_AT_ONCE_MAX;
use crate::state::codec::parts::tables;

variants! {
    /// The property by which a schedule recognises the volumes of one VM.
    pub enum GroupBy {
        /// The libvirt domain that uses the volumes, or that last used them.
        Domain = 1,
        /// The value of the label with this key.
        Label(key: String) = 2,
    }
}

tables! {
    /// The replicated state of backup sets.
    pub(crate) struct SetState {
        pub(crate) domains: Map<DomainKey, Domain>,
        /// Index of `Domain::volumes`: the domain that lists each volume.
        pub(crate) domain_of: Map<VolumeId, DomainKey>,
        /// The sets that have an open job, by the request that took their snapshots.
        pub(crate) open: Map<RequestId, OpenSet>,
        /// The sets of each volume, by schedule name.
        pub(crate) history: Map<VolumeId, BTreeMap<String, SetHistory>>,
    }
}

impl SetState {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let SetState {
            // From the backup, or lost with the schedules that they describe.
            domains: _,
            domain_of: _,
            // Lost on purpose: later sets may have replaced those that the backup knows (VS2).
            history,
            // Lost with the jobs.
            open,
        } = self;
        history.clear();
        open.clear();
    }
}

/// The volumes that one schedule backs up at the same instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct VolumeSet {
    /// Name of the VM, with its tenant.
    pub(crate) name: String,
    /// The members, sorted by id. Never empty.
    pub(crate) volumes: Vec<VolumeId>,
    /// Whether more volumes have the VM's label or domain than one snapshot can cover. `volumes` then lacks some.
    pub(crate) is_too_large: bool,
}

impl FromStr for GroupBy {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<GroupBy, Refusal> {
        match text.split_once(':') {
            None if text == "domain" => Ok(GroupBy::Domain),
            Some(("label", key)) if !key.is_empty() => Ok(GroupBy::Label(key.to_string())),
            _ => Err(Refusal::new(
                Code::InvalidArgument,
                "--group-by must be `domain` or `label:KEY`, such as `label:vm`",
            )),
        }
    }
}

impl fmt::Display for GroupBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GroupBy::Domain => write!(f, "domain"),
            GroupBy::Label(key) => write!(f, "label:{key}"),
        }
    }
}

/// Returns the key of a label in the index of volumes. A hash keeps the index small; its users check each match.
fn label_hash(tenant: &str, key: &str, value: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (tenant, key, value).hash(&mut hasher);
    hasher.finish()
}

/// Returns the name of a set, without the characters that separate the parts of `TENANT/VM@BACKUP`.
fn set_name(tenant: &str, vm: &str) -> String {
    full_name(tenant, &vm.replace(['/', '@'], "_"))
}

impl Volume {
    fn may_be_in_set(&self) -> bool {
        self.trash.is_none() && !self.is_partial()
    }

    /// Returns the keys of this volume in the index by label.
    pub(super) fn label_hashes(&self) -> Vec<u64> {
        let labels = self.attributes.labels.iter().filter(|_| self.may_be_in_set());
        labels
            .map(|(key, value)| label_hash(&self.tenant, key, value))
            .collect()
    }

    /// Returns the key of this volume in the index by VM.
    pub(super) fn last_vm(&self) -> Option<Family> {
        self.guests.last_family.filter(|_| self.may_be_in_set())
    }
}

impl State {
    /// Returns the set in which the backup schedule `schedule` takes volume `id`. `None` if the schedule does not group
    /// volumes, or if the volume belongs to no VM.
    pub(crate) fn set_of(&self, id: VolumeId, schedule: &str) -> Option<VolumeSet> {
        let volume = self.volumes.get(&id).filter(|it| it.may_be_in_set())?;
        let settings = *self.schedules_of(volume).get(schedule)?;
        let (vm, candidates) = match settings.options.group_by.as_ref()? {
            GroupBy::Domain => {
                let key = self.domain_key(id)?;
                (self.domain_name(&key)?, self.volumes_of_domain(&key))
            }
            GroupBy::Label(key) => {
                let value = volume.attributes.labels.get(key).filter(|it| !it.is_empty())?;
                (value.clone(), self.volumes_with_label(&volume.tenant, key, value))
            }
        };
        let is_too_large = candidates.len() > VOLUMES_AT_ONCE_MAX;
        // A volume's own schedule of the same name overrides the one that groups.
        let has_schedule = |id: &VolumeId| self.schedules_of(&self.volumes[id]).get(schedule) == Some(&settings);
        let members = BTreeSet::from_iter(candidates.into_iter().filter(has_schedule).chain([id]));
        Some(VolumeSet {
            name: set_name(&volume.tenant, &vm),
            volumes: members.into_iter().collect(),
            is_too_large,
        })
    }

    /// Returns the volumes of `tenant` with a label. Stops at one more than a set may have.
    pub(super) fn volumes_with_label(&self, tenant: &str, key: &str, value: &str) -> BTreeSet<VolumeId> {
        let has_label = |id: &VolumeId| {
            let volume = self.volumes.get(id).filter(|it| it.tenant == tenant);
            volume.is_some_and(|it| it.attributes.labels.get(key).is_some_and(|own| own == value))
        };
        let indexed = self.lookup().volumes_by_label.of(label_hash(tenant, key, value));
        indexed
            .copied()
            .filter(has_label)
            .take(VOLUMES_AT_ONCE_MAX + 1)
            .collect()
    }

    /// Removes the records about sets of a volume that has been deleted.
    pub(super) fn remove_from_sets(&mut self, id: VolumeId) {
        self.sets.history.remove(&id);
        self.sets.leave_domain(id);
    }
}
