//! Records the libvirt domains whose volumes are backed up as sets, so that a domain that is shut off at the time of a
//! backup still has a name, disks and XML (rule VS4).

use std::collections::BTreeSet;

use cairn_proto::guests::Guest;
use cairn_proto::ids::{Family, VolumeId};

use super::SetState;
use crate::limits::{DOMAIN_XML_TOTAL_BYTES_MAX, VOLUMES_AT_ONCE_MAX};
use crate::state::codec::record;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

/// Key of a domain: the tenant of its volumes, and the hash of its UUID. A domain with volumes of two tenants has two
/// records, because a set never spans tenants.
pub type DomainKey = (String, Family);

record! {
    /// A libvirt domain, as its host last described it.
    #[derive(Default)]
    pub struct Domain {
        /// The domain's name.
        pub name: String,
        /// The domain's XML; empty if it has never been read.
        pub xml: String,
        /// Reason why the last attempt to read the XML failed; empty if it succeeded.
        pub failure: String,
        /// The volumes that the domain used.
        pub volumes: BTreeSet<VolumeId>,
    }
}

record! {
    /// Command that records a domain. Without XML, it keeps the XML of the existing record.
    pub struct NoteDomain {
        /// The domain's tenant and id.
        pub key: DomainKey,
        /// The new record.
        pub domain: Box<Domain>,
    }
}

impl Volume {
    /// Returns the volume's guest and its name, if the guest is a QEMU process with a name and a UUID.
    pub(crate) fn domain_guest(&self) -> Option<(&Guest, &str)> {
        let guest = self.guests.named()?;
        let (name, _) = guest.description.strip_prefix("domain ")?.rsplit_once(" (process ")?;
        (guest.family.is_some() && guest.process.is_some()).then_some((guest, name))
    }
}

impl SetState {
    /// Removes a volume from the domain that lists it. A domain without volumes is removed too.
    pub(super) fn leave_domain(&mut self, id: VolumeId) {
        let Some(key) = self.domain_of.remove(&id) else { return };
        let Some(domain) = self.domains.get_mut(&key) else {
            return;
        };
        domain.volumes.remove(&id);
        if domain.volumes.is_empty() {
            self.domains.remove(&key);
        }
    }
}

impl State {
    /// Returns the key of the VM that last used volume `id`. After a tool has used the volume, only the record of the
    /// domain still knows that VM.
    pub(crate) fn domain_key(&self, id: VolumeId) -> Option<DomainKey> {
        let volume = self.volumes.get(&id).filter(|it| it.may_be_in_set())?;
        let last = volume.last_vm().map(|family| (volume.tenant.clone(), family));
        let is_domain = |key: &DomainKey| volume.domain_guest().is_some() || self.sets.domains.contains_key(key);
        last.filter(is_domain).or_else(|| self.sets.domain_of.get(&id).cloned())
    }

    /// Returns the name of a domain from its record or, until it has one, from its guest.
    pub(super) fn domain_name(&self, key: &DomainKey) -> Option<String> {
        let recorded = self.sets.domains.get(key).map(|it| it.name.clone());
        recorded.or_else(|| {
            let mut volumes = self.volumes_of_domain(key).into_iter();
            volumes.find_map(|id| Some(self.volumes[&id].domain_guest()?.1.to_string()))
        })
    }

    /// Returns the volumes of a domain. Stops soon after the number that a set may have.
    pub(crate) fn volumes_of_domain(&self, key: &DomainKey) -> BTreeSet<VolumeId> {
        let recorded = self.sets.domains.get(key).into_iter().flat_map(|it| &it.volumes);
        let recorded = recorded.filter(|id| self.domain_key(**id).as_ref() == Some(key));
        let is_of_tenant = |id: &&VolumeId| self.volumes.get(*id).is_some_and(|it| it.tenant == key.0);
        let used = self.lookup().volumes_by_vm.of(key.1).filter(is_of_tenant);
        used.take(VOLUMES_AT_ONCE_MAX + 1).chain(recorded).copied().collect()
    }

    /// Returns the record that a domain has after `command`.
    pub(crate) fn noted_domain(&self, command: &NoteDomain) -> Domain {
        let mut domain = Domain::clone(&command.domain);
        let old_xml = self.sets.domains.get(&command.key).map_or("", |it| it.xml.as_str());
        let total = || self.sets.domains.values().map(|it| it.xml.len()).sum::<usize>();
        if domain.xml.len() > old_xml.len() && total() - old_xml.len() + domain.xml.len() > DOMAIN_XML_TOTAL_BYTES_MAX {
            domain.xml.clear();
            domain.failure = "the cluster has reached its limit for the XML of all domains".to_string();
        }
        if domain.xml.is_empty() {
            domain.xml = old_xml.to_string();
        }
        domain.volumes.retain(|id| self.volumes.contains_key(id));
        domain
    }

    pub(in crate::state) fn note_domain(&mut self, command: &NoteDomain) -> Result<Outcome, Refusal> {
        let domain = self.noted_domain(command);
        let old = self.sets.domains.get(&command.key).map(|it| it.volumes.clone());
        for id in old.iter().flatten().chain(&domain.volumes) {
            self.sets.leave_domain(*id);
        }
        for id in &domain.volumes {
            self.sets.domain_of.insert(*id, command.key.clone());
        }
        if !domain.volumes.is_empty() {
            self.sets.domains.insert(command.key.clone(), domain);
        }
        Ok(Outcome::Done)
    }
}
