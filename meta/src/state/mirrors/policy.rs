//! Tells the follower how the primary protects the members (MR21). It gets their labels. The rest is never adopted,
//! because the peer is not trusted (MR13): it only says what this side should have once it is the primary.

use std::collections::BTreeMap;

use cairn_api::internal;
use cairn_api::limits::MIRROR_VOLUMES_MAX;
use cairn_api::names::{NO_BACKUP_LABEL, NO_LOCKS_LABEL, NO_SNAPSHOTS_LABEL};
use cairn_proto::ids::VolumeId;

use super::{Mirror, peer_invalid};
use crate::limits::{MIRROR_LABEL_BYTES_MAX, TEXT_BYTES_MAX};
use crate::state::Refusal;
use crate::state::codec::record;
use crate::state::model::{State, Volume};
use crate::state::volumes::labels::{check_label, check_labels, check_text};

record! {
    /// How the peer protects the volumes of a mirror.
    #[derive(Default)]
    pub struct PeerPolicy {
        /// The label, as `KEY=VALUE`, whose volumes the peer adds. Empty for none.
        pub label: String,
        /// The libvirt domain whose volumes the peer adds. Empty for none.
        pub vm: String,
        /// By the key of the member.
        pub members: BTreeMap<u64, MemberPolicy>,
    }
}

record! {
    /// How the peer protects one member.
    #[derive(Default)]
    pub struct MemberPolicy {
        /// `None` if the labels are too large to be copied, or have been applied.
        pub labels: Option<BTreeMap<String, String>>,
        /// Whether a schedule takes snapshots of the volume.
        pub has_snapshots: bool,
        /// Whether a schedule locks these snapshots.
        pub has_locks: bool,
        /// Whether a schedule backs the volume up.
        pub has_backups: bool,
    }
}

/// Returns whether a label means the same in another cluster. The others that begin with `cairn/` describe the contents
/// by counters of this cluster, so an incremental import there could trust a checksum of other data.
fn is_portable(key: &str) -> bool {
    let exemptions = [NO_BACKUP_LABEL.0, NO_SNAPSHOTS_LABEL.0, NO_LOCKS_LABEL.0];
    !key.starts_with("cairn/") || exemptions.contains(&key)
}

fn fits<'a>(labels: impl Iterator<Item = (&'a String, &'a String)>) -> bool {
    labels.map(|(key, value)| key.len() + value.len()).sum::<usize>() <= MIRROR_LABEL_BYTES_MAX
}

impl Volume {
    fn portable_labels(&self) -> impl Iterator<Item = (&String, &String)> {
        self.attributes.labels.iter().filter(|(key, _)| is_portable(key))
    }

    /// Returns whether the volume's labels are small enough for a mirror to copy them.
    pub(in crate::state) fn has_mirrorable_labels(&self) -> bool {
        fits(self.portable_labels())
    }
}

impl From<internal::PeerPolicy> for PeerPolicy {
    fn from(internal::PeerPolicy { label, vm, members }: internal::PeerPolicy) -> PeerPolicy {
        let member = |it: internal::MemberPolicy| MemberPolicy {
            labels: (!it.labels_omitted).then_some(it.labels),
            has_snapshots: it.has_snapshots,
            has_locks: it.has_locks,
            has_backups: it.has_backups,
        };
        let members = members.into_iter().map(|(key, it)| (key, member(it))).collect();
        PeerPolicy { label, vm, members }
    }
}

impl PeerPolicy {
    /// Fails with `peer-invalid` unless the policy is within the limits that an honest peer keeps.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        let selector = self.label.split_once('=');
        let mut labels = self.members.values().filter_map(|it| it.labels.as_ref());
        let is_valid = self.members.len() <= MIRROR_VOLUMES_MAX
            && (self.label.is_empty() || selector.is_some_and(|(key, value)| check_label(key, value).is_ok()))
            && check_text(&self.vm, "", TEXT_BYTES_MAX).is_ok()
            && labels.all(|it| check_labels(it).is_ok() && fits(it.iter()) && it.keys().all(|key| is_portable(key)));
        is_valid.then_some(()).ok_or_else(|| peer_invalid("label"))
    }
}

impl State {
    /// Describes to the peer how this side protects the members of `mirror`.
    pub(super) fn own_policy(&self, mirror: &Mirror) -> internal::PeerPolicy {
        let member = |volume: &Volume| {
            // A side that has offered its last point is a follower already, and its schedules rest.
            let schedules = self.configured_schedules(volume);
            let is_copied = volume.has_mirrorable_labels();
            let labels = volume.portable_labels().filter(|_| is_copied);
            internal::MemberPolicy {
                labels: labels.map(|(key, value)| (key.clone(), value.clone())).collect(),
                labels_omitted: !is_copied,
                has_snapshots: schedules.values().any(|it| it.store.is_none()),
                has_locks: schedules.values().any(|it| it.lock_ms.is_some()),
                has_backups: schedules.values().any(|it| it.store.is_some()),
            }
        };
        let current = self.mirror_members(mirror).filter(|(_, it)| !it.is_retired());
        let current = current.take(MIRROR_VOLUMES_MAX);
        internal::PeerPolicy {
            label: mirror.settings.label.clone(),
            vm: mirror.settings.vm.clone(),
            members: current.map(|(key, it)| (key, member(it))).collect(),
        }
    }

    /// Applies the policy that came with the point which the follower `mirror` is committing. This logs no events,
    /// because a label that changes often would then delay the rounds (MR13).
    pub(super) fn commit_policy(&mut self, mirror: &mut Mirror) {
        let Some(mut policy) = mirror.incoming_policy.take() else {
            return;
        };
        policy.members.retain(|key, _| mirror.members.contains_key(key));
        for (key, member) in &mut policy.members {
            let id = mirror.members[key];
            let volume = &self.volumes[&id];
            let is_new = |labels: &BTreeMap<_, _>| *labels != volume.attributes.labels && !volume.is_retired();
            if let Some(labels) = member.labels.take().filter(is_new) {
                self.member_mut(id).attributes.labels = labels;
                self.outdate_backups(id);
            }
        }
        mirror.peer_policy = policy;
    }

    /// Removes the labels by which either side would add member `id` again, if the primary has removed or deleted its
    /// volume (MR21). A copy with writes that the peer has never received keeps them, because it may be the only one.
    pub(super) fn deselect_retired(&mut self, mirror: &Mirror, id: VolumeId) {
        let volume = &self.volumes[&id];
        if !mirror.has_retired(volume) || volume.last_point().is_some_and(|it| it.is_unreplicated) {
            return;
        }
        for selector in [&mirror.settings.label, &mirror.peer_policy.label] {
            if let Some((key, _)) = selector.split_once('=')
                && self.volumes[&id].has_selector(selector)
            {
                self.member_mut(id).attributes.labels.remove(key);
            }
        }
    }

    /// Returns how the peer protected the member `volume` when it last was the primary.
    pub(in crate::state) fn peer_policy_of(&self, volume: &Volume) -> Option<&MemberPolicy> {
        let members = &self.mirror_of(volume)?.peer_policy.members;
        members.get(&volume.mirror.as_ref()?.key)
    }

    /// Returns the option of `cairn mirror set` with which the peer would have added `volume` to `mirror`.
    pub(in crate::state) fn peer_selector_of(&self, mirror: &Mirror, volume: &Volume) -> Option<String> {
        let PeerPolicy { label, vm, .. } = &mirror.peer_policy;
        if volume.has_selector(label) {
            return Some(format!("--label {label}"));
        }
        (!vm.is_empty() && volume.family_of_domain(vm).is_some()).then(|| format!("--vm {vm}"))
    }
}
