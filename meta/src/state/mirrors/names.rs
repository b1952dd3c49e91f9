//! Moves a name between the members of a follower when the primary has given it to another volume (MR16).

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_api::names::full_name;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;

use super::{Mirror, SourceVolume};
use crate::state::Refusal;
use crate::state::events::EventDetails;
use crate::state::model::State;
use crate::state::policy::tenants::check_volume_name;

impl Mirror {
    /// Returns the local name that corresponds to the name of the peer's volume.
    pub(super) fn local_name(&self, source: &SourceVolume) -> String {
        full_name(&self.tenant, &format!("{}{}", self.settings.prefix, source.name))
    }
}

fn substitute_suffix(key: u64) -> String {
    format!("-{:08x}", key as u32)
}

/// Returns the name that member `key` has while another member has `name`.
fn substitute_name(name: &str, key: u64) -> String {
    let suffix = substitute_suffix(key);
    format!("{name:.*}{suffix}", VOLUME_NAME_BYTES_MAX - suffix.len())
}

impl State {
    /// Returns the name under which a round creates member `key`. A member of the last point keeps its name until the
    /// commit, because a promotion may still return to that point.
    pub(super) fn new_member_name(&self, mirror: &Mirror, key: u64, source: &SourceVolume) -> Result<String, Refusal> {
        let mut name = mirror.local_name(source);
        if self.mirror_members(mirror).any(|(_, it)| it.name == name) {
            name = substitute_name(&name, key);
        }
        if !self.names.contains_key(&name) {
            return Ok(name);
        }
        let message = format!(
            "volume `{name}` already exists at the follower, and a mirror never overwrites another volume: rename or \
             delete it there, or follow with --prefix"
        );
        Err(Refusal::new(Code::NameTaken, message))
    }

    /// Gives each of the `wanted` names, which are listed by key, to its member if another member has had it.
    pub(super) fn reassign_names(
        &mut self,
        time_ms: u64,
        mirror: &Mirror,
        wanted: &BTreeMap<u64, String>,
    ) -> Result<(), Refusal> {
        let mut vacated = Vec::new();
        for (key, id) in &mirror.members {
            let name = self.volumes[id].name.clone();
            if wanted.get(key) != Some(&name) && wanted.values().any(|it| *it == name) {
                self.rename_member(time_ms, *id, substitute_name(&name, *key))?;
                vacated.push(name);
            }
        }
        for (key, name) in wanted {
            let id = mirror.members[key];
            let is_due = vacated.contains(name) || self.volumes[&id].name.ends_with(&substitute_suffix(*key));
            if is_due && self.check_member_name(id, name).is_ok() {
                self.rename_member(time_ms, id, name.clone())?;
            }
        }
        Ok(())
    }

    fn check_member_name(&self, id: VolumeId, name: &str) -> Result<(), Refusal> {
        check_volume_name(name, &self.volumes[&id].tenant)?;
        self.check_name_is_free(name)
    }

    fn rename_member(&mut self, time_ms: u64, id: VolumeId, name: String) -> Result<(), Refusal> {
        self.check_member_name(id, &name)?;
        let named = (self.incarnation, self.last_event());
        let volume = self.member_mut(id);
        let old_name = std::mem::replace(&mut volume.name, name.clone());
        volume.named = named;
        volume.revise_urgently();
        self.names.remove(&old_name);
        self.names.insert(name, id);
        self.log_volume_event(id, time_ms, EventDetails::VolumeRenamed { old_name });
        Ok(())
    }
}
