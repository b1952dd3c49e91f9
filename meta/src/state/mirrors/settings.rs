//! The settings of one side of a mirror.

use cairn_api::limits::MIRROR_NAME_BYTES_MAX;
use cairn_api::{Code, admin};
use cairn_proto::ids::{Family, VolumeId};

use super::{Mirror, MirrorRef, MirrorRole};
use crate::limits::{MIRROR_EVERY_MS, MIRROR_SIZE_FACTOR, MIRROR_SIZE_LIMIT_MIN, TEXT_BYTES_MAX};
use crate::state::access::principals::check_name;
use crate::state::codec::record;
use crate::state::events::EventDetails;
use crate::state::model::{State, VolumeKey};
use crate::state::volumes::labels::{check_label, check_text};
use crate::state::{Outcome, Refusal, invalid};

record! {
    /// The settings of one side of a mirror. An empty string means none.
    #[derive(Default)]
    pub struct MirrorSettings {
        /// The interval between rounds, in milliseconds.
        pub every_ms: u64,
        /// Whether an operator has set the interval on this follower, which then does not adopt the primary's.
        pub has_own_interval: bool,
        /// The label, as `KEY=VALUE`, whose volumes a primary adds.
        pub label: String,
        /// The name of the libvirt domain whose volumes a primary adds.
        pub vm: String,
        /// The id of that domain, once it has been seen in this cluster.
        pub family: Option<Family>,
        /// The prefix of the names of the volumes that a follower creates.
        pub prefix: String,
        /// The profile of those volumes.
        pub profile: String,
        /// The KEK of those volumes.
        pub kek: String,
        /// The total size in bytes to which the peer can grow the members (MR13).
        pub max_size_bytes: u64,
        /// The limit of a round's traffic; 0 for none.
        pub bytes_per_second: u64,
    }
}

record! {
    /// Changes of [`MirrorSettings`]. `None` keeps a value.
    #[derive(Default)]
    pub struct MirrorEdits {
        pub every_ms: Option<u64>,
        pub label: Option<String>,
        pub vm: Option<String>,
        pub prefix: Option<String>,
        pub profile: Option<String>,
        pub kek: Option<String>,
        pub max_size_bytes: Option<u64>,
        pub bytes_per_second: Option<u64>,
    }
}

record! {
    /// Command that changes a mirror's settings, and adds members to a primary. Idempotent.
    #[derive(Default)]
    pub struct UpdateMirror {
        pub mirror: MirrorRef,
        pub edits: Box<MirrorEdits>,
        /// The new name of the peer.
        pub peer: Option<String>,
        /// The volumes to add.
        pub add: Vec<VolumeId>,
    }
}

record! {
    /// Command with which the leader gives a follower the interval of its primary.
    pub struct AdoptInterval {
        pub mirror: MirrorRef,
        /// The peer's interval in milliseconds.
        pub every_ms: u64,
    }
}

impl From<admin::MirrorSettings> for MirrorEdits {
    fn from(settings: admin::MirrorSettings) -> MirrorEdits {
        let admin::MirrorSettings {
            every_ms,
            label,
            vm,
            prefix,
            profile,
            kek,
            max_size_bytes,
            bytes_per_second,
        } = settings;
        MirrorEdits {
            every_ms,
            label,
            vm,
            prefix,
            profile,
            kek,
            max_size_bytes,
            bytes_per_second,
        }
    }
}

/// Returns the default limit for the total size of members that now have `total_bytes`.
pub(super) fn default_size_limit(total_bytes: u64) -> u64 {
    total_bytes
        .saturating_mul(MIRROR_SIZE_FACTOR)
        .max(MIRROR_SIZE_LIMIT_MIN)
}

impl Mirror {
    /// Returns whether this side would change its interval to the peer's `every_ms`.
    pub(crate) fn adopts_interval(&self, every_ms: u64) -> bool {
        self.role == MirrorRole::Follower
            && !self.settings.has_own_interval
            && MIRROR_EVERY_MS.contains(&every_ms)
            && every_ms != self.settings.every_ms
    }
}

impl State {
    pub(in crate::state) fn update_mirror(&mut self, time_ms: u64, command: &UpdateMirror) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            let before = (mirror.settings.clone(), mirror.peer.clone());
            state.edit_mirror(mirror, &command.edits)?;
            if let Some(kek) = command.edits.kek.as_ref().filter(|it| !it.is_empty()) {
                state.replace_unused_keks(mirror, &VolumeKey::ungenerated(kek)?);
            }
            if let Some(peer) = command.peer.as_ref().filter(|peer| **peer != mirror.peer) {
                check_name(peer, "peer", MIRROR_NAME_BYTES_MAX)?;
                mirror.peer.clone_from(peer);
                state.fence_round(mirror);
                for id in mirror.members.values() {
                    state.member_mut(*id).membership_mut().peer.clone_from(peer);
                    state.member_mut(*id).revise();
                }
            }
            if (&mirror.settings, &mirror.peer) != (&before.0, &before.1) {
                state.log_mirror_event(time_ms, mirror, |mirror| EventDetails::MirrorSet { mirror });
            }
            for id in &command.add {
                mirror.check_primary()?;
                state.add_to_mirror(time_ms, mirror, *id)?;
            }
            state.add_selected(time_ms, mirror)
        })
    }

    /// Gives `key` to the follower's encrypted volumes that have no key yet, because no mover has had their KEK.
    fn replace_unused_keks(&mut self, mirror: &Mirror, key: &VolumeKey) {
        for id in mirror.members.values() {
            let volume = self.member_mut(*id);
            if volume.is_follower() && volume.key.as_ref().is_some_and(|it| !it.is_generated()) {
                volume.key = Some(key.clone());
                volume.revise();
            }
        }
    }

    pub(in crate::state) fn adopt_interval(
        &mut self,
        time_ms: u64,
        command: &AdoptInterval,
    ) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |_, mirror| {
            if mirror.adopts_interval(command.every_ms) {
                mirror.settings.every_ms = command.every_ms;
            }
            Ok(())
        })
    }

    pub(super) fn edit_mirror(&self, mirror: &mut Mirror, edits: &MirrorEdits) -> Result<(), Refusal> {
        if edits.label.is_some() || edits.vm.is_some() {
            // An operator has decided which volumes this side adds (MR21).
            mirror.peer_policy.label.clear();
            mirror.peer_policy.vm.clear();
        }
        let settings = &mut mirror.settings;
        if let Some(every_ms) = edits.every_ms {
            if !MIRROR_EVERY_MS.contains(&every_ms) {
                return Err(invalid("the interval of a mirror must be between 1m and 7d"));
            }
            settings.every_ms = every_ms;
            settings.has_own_interval = mirror.role == MirrorRole::Follower;
        }
        settings.max_size_bytes = edits.max_size_bytes.unwrap_or(settings.max_size_bytes);
        settings.bytes_per_second = edits.bytes_per_second.unwrap_or(settings.bytes_per_second);
        if let Some(prefix) = edit_text(&mut settings.prefix, &edits.prefix) {
            check_name(prefix, "prefix", MIRROR_NAME_BYTES_MAX)?;
        }
        if let Some(profile) = edit_text(&mut settings.profile, &edits.profile) {
            self.profile(profile)?;
        }
        if let Some(kek) = edit_text(&mut settings.kek, &edits.kek) {
            VolumeKey::ungenerated(kek)?;
        }
        match (
            edit_text(&mut settings.label, &edits.label),
            edit_text(&mut settings.vm, &edits.vm),
        ) {
            (Some(_), Some(_)) => return Err(invalid("specify either --label or --vm")),
            (Some(label), None) => {
                let (key, value) = label
                    .split_once('=')
                    .ok_or_else(|| invalid("--label must be KEY=VALUE"))?;
                check_label(key, value)?;
                settings.vm.clear();
            }
            (None, Some(vm)) => {
                check_text(vm, "the name of a VM", TEXT_BYTES_MAX)?;
                settings.label.clear();
                settings.family = self.find_domain(&mirror.tenant, vm);
                if settings.family.is_none() && mirror.role == MirrorRole::Primary {
                    let message =
                        format!("no volume is in use by a libvirt domain `{vm}`: start it, or name its volumes");
                    return Err(Refusal::new(Code::VolumeNotFound, message));
                }
            }
            (None, None) => {}
        }
        settings.family.take_if(|_| settings.vm.is_empty());
        Ok(())
    }

    /// Finds the domain `name` among the running guests of `tenant`, or else among the domains of its backups.
    fn find_domain(&self, tenant: &str, name: &str) -> Option<Family> {
        let clients = self
            .watchlist()
            .clients
            .values()
            .filter(|it| it.tenants.contains_key(tenant));
        let attached = clients.flat_map(|it| &it.volumes).map(|id| &self.volumes[id]);
        let running = attached
            .filter(|it| it.tenant == tenant)
            .find_map(|it| it.family_of_domain(name));
        let mut recorded = self.sets.domains.iter();
        running.or_else(|| {
            recorded
                .find(|(key, it)| key.0 == tenant && it.name == name)
                .map(|(key, _)| key.1)
        })
    }
}

/// Applies `edit` to `value`. Returns the new value if it needs validation, that is, unless it is empty.
fn edit_text<'a>(value: &mut String, edit: &'a Option<String>) -> Option<&'a str> {
    value.clone_from(edit.as_ref()?);
    edit.as_deref().filter(|text| !text.is_empty())
}
