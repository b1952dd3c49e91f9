//! Orders hosts to read the XML of the libvirt domains that are backed up as sets, and proposes what they return.
//!
//! A domain is read when a new process runs it, once an hour, and before each of its backups. A host that does not
//! respond delays a backup by at most `DOMAIN_RESPONSE_MS`, and never prevents it.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::FreeText;
use cairn_api::internal::{DomainOrder, DomainXml};
use cairn_api::limits::DOMAIN_XML_BYTES_MAX;
use cairn_proto::guests::Guest;
use cairn_proto::ids::{ExportId, GuestName, VolumeId};
use cairn_proto::time::Time;

use crate::limits::{DOMAIN_READS_MAX, DOMAIN_REFRESH_MS, DOMAIN_RESPONSE_MS, TEXT_BYTES_MAX};
use crate::state::State;
use crate::state::command::Command;
use crate::state::sets::{Domain, DomainKey, NoteDomain};

/// The leader's requests for the XML of domains.
#[derive(Debug, Default)]
pub(crate) struct DomainReads {
    pending: BTreeMap<DomainKey, DomainRead>,
    /// The guest process and the start time of the last read of each domain.
    started: BTreeMap<DomainKey, (GuestName, Time)>,
    prune_at: Time,
}

#[derive(Debug)]
struct DomainRead {
    id: String,
    /// Name of the client that has attached the volume. Only this principal gets the order, or may respond to it.
    principal: String,
    guest: Guest,
    /// The domain's name in the description of its guest, which may be truncated.
    short_name: String,
    deadline: Time,
    /// The XML, or the reason why the host can't read it.
    response: Option<Result<String, String>>,
}

impl DomainReads {
    /// Starts to read the domain that runs on volume `id`, if the volume is backed up in sets and the last read is old.
    pub(super) fn refresh(&mut self, state: &State, id: VolumeId, now: Time) {
        let volume = &state.volumes()[&id];
        let Some((guest, _)) = volume
            .domain_guest()
            .filter(|_| self.pending.len() < DOMAIN_READS_MAX.0)
        else {
            return;
        };
        let last = state.domain_key(id).and_then(|key| self.started.get(&key));
        let is_fresh = last.is_some_and(|(name, at)| {
            *name == guest.name && now.saturating_since(*at) < Duration::from_millis(DOMAIN_REFRESH_MS)
        });
        if !is_fresh
            && state
                .schedules_of(volume)
                .values()
                .any(|it| it.options.group_by.is_some())
        {
            self.start(state, id, now);
        }
    }

    /// Starts to read the domain that runs on volume `id`, unless there is none or a read is in progress.
    pub(super) fn start(&mut self, state: &State, id: VolumeId, now: Time) {
        let volume = &state.volumes()[&id];
        let holder = volume.holder.as_ref().filter(|_| volume.is_held_for_guest());
        let Some(((holder, (guest, name)), key)) = holder.zip(volume.domain_guest()).zip(state.domain_key(id)) else {
            return;
        };
        self.started.insert(key.clone(), (guest.name, now));
        self.pending.entry(key).or_insert_with(|| DomainRead {
            id: format!("{id}-{:x}", now.saturating_since(Time::ZERO).as_nanos()),
            principal: holder.principal.clone(),
            guest: guest.clone(),
            short_name: name.to_string(),
            deadline: now + Duration::from_millis(DOMAIN_RESPONSE_MS),
            response: None,
        });
    }

    /// Returns whether the domain of volume `id` is being read.
    pub(super) fn is_pending(&self, state: &State, id: VolumeId) -> bool {
        !self.pending.is_empty() && state.domain_key(id).is_some_and(|key| self.pending.contains_key(&key))
    }

    /// Records the `responses` of an export, and returns its orders that still lack a response.
    pub(crate) fn exchange(&mut self, principal: &str, export: ExportId, responses: &[DomainXml]) -> Vec<DomainOrder> {
        let mut orders = Vec::new();
        for read in self.pending.values_mut() {
            if read.principal != principal || read.guest.export != export || read.response.is_some() {
                continue;
            }
            read.response = responses.iter().find(|it| it.id == read.id).map(checked_xml);
            if read.response.is_none() && orders.len() < DOMAIN_READS_MAX.1 {
                orders.push(DomainOrder {
                    id: read.id.clone(),
                    guest: Some(read.guest.clone().into()),
                });
            }
        }
        orders
    }

    /// Ends the reads that have a response or have timed out. Returns commands for the records that have changed.
    pub(super) fn finish(&mut self, state: &State, now: Time) -> Vec<Command> {
        if now >= self.prune_at {
            let period = Duration::from_millis(DOMAIN_REFRESH_MS);
            self.prune_at = now + period;
            self.started.retain(|_, (_, at)| now.saturating_since(*at) < period);
        }
        let mut commands = Vec::new();
        self.pending.retain(|key, read| {
            if read.response.is_none() && now < read.deadline {
                return true;
            }
            let command = read.to_command(state, key);
            if state.sets.domains.get(key) != Some(&state.noted_domain(&command)) {
                commands.push(command.into());
            }
            false
        });
        commands
    }
}

impl DomainRead {
    fn to_command(&self, state: &State, key: &DomainKey) -> NoteDomain {
        let mut domain = Domain {
            volumes: state.volumes_of_domain(key),
            ..Domain::default()
        };
        match &self.response {
            Some(Ok(xml)) => domain.xml.clone_from(xml),
            Some(Err(failure)) => domain.failure.clone_from(failure),
            None => domain.failure = "its host did not respond in time".to_string(),
        }
        // A failed read must not replace the full name with a truncated one, which would rename the set.
        let known = state.sets.domains.get(key).map(|it| it.name.as_str());
        let known = known.filter(|name| name.starts_with(&self.short_name));
        domain.name = single_line(name_in(&domain.xml).or(known).unwrap_or(&self.short_name));
        NoteDomain {
            key: key.clone(),
            domain: Box::new(domain),
        }
    }
}

/// Returns the name of the domain that `xml` describes. libvirt prints it as the first element.
fn name_in(xml: &str) -> Option<&str> {
    let (name, _) = xml.split_once("<name>")?.1.split_once("</name>")?;
    Some(name).filter(|it| !it.is_empty())
}

fn single_line(text: &str) -> String {
    FreeText(text).truncate(TEXT_BYTES_MAX).to_line()
}

fn checked_xml(response: &DomainXml) -> Result<String, String> {
    match &response.failure {
        Some(failure) => Err(single_line(failure)),
        None if response.xml.len() > DOMAIN_XML_BYTES_MAX || name_in(&response.xml).is_none() => {
            Err("its host returned XML that is too long or has no name".to_string())
        }
        None => Ok(response.xml.clone()),
    }
}
