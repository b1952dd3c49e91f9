//! Keeps capabilities and connections current when a volume grows or the client's key is rotated (rules 50 and 53).
//!
//! All volumes share the connection to a device, and a connection has one key. So a rotation has three steps:
//!
//! 1. Every attachment requests a capability for the new key from the metadata servers, and also keeps the old one.
//! 2. A connection is replaced when all attachments that use it have the new capability. Until then it uses the old
//!    key, even after a reconnect. So a rotation stops no I/O while the metadata servers are unreachable.
//! 3. The next connection is replaced when the previous device has caught up.

use std::collections::VecDeque;

use cairn_proto::capability::Capability;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{DeviceId, Generation};
use cairn_proto::keys::{Fingerprint, PublicKey, Roots};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::replication::{self, OpToken, Operation};
use cairn_proto::time::Time;
use cairn_proto::units::{BlockRange, ByteSize};

use super::ClientCore;
use super::api::{GroupConfig, MemberRole, Notice, SizedDescriptor, VolumeHandle};
use super::limits::{OWN_KEYS_MAX, ROTATION_TICK, ROTATION_TIMEOUT};
use super::phase::{Attachment, Phase};

/// The signed access tokens with which this client writes one volume on its devices. A token covers only the volume's
/// size at the time it was issued, so this also queues writes to a newly grown part until a new token arrives.
pub(super) struct Capabilities {
    /// One capability per client key, newest first. Never empty.
    by_key: VecDeque<Capability>,
    /// The volume size recorded in the descriptor (the record of volume settings that devices store). After a resize it
    /// may lag behind `size`, the size that guests see.
    pub(super) descriptor_size: ByteSize,
    size: ByteSize,
    /// Writes to a newly grown part of the volume, which wait until the metadata servers supply an access token and a
    /// volume record for the new size. The volume's limit on operations in flight bounds their number.
    waiting: Vec<(OpToken, Operation)>,
    /// Whether the newest capability was signed by the root key that is being retired.
    has_old_root: bool,
    /// Whether all operations wait for the next descriptor.
    awaits_descriptor: bool,
}

impl Capabilities {
    pub(super) fn new(first: Capability, described: ByteSize, size: ByteSize) -> Capabilities {
        Capabilities {
            by_key: [first].into(),
            descriptor_size: described,
            size,
            waiting: Vec::new(),
            has_old_root: false,
            awaits_descriptor: false,
        }
    }

    /// Returns whether a write to `range` must wait because the volume has grown, and the range lies beyond the size
    /// stated in the access token that devices check under rule 50, or in the volume record that they store under
    /// rule 63.
    fn is_beyond(&self, range: BlockRange) -> bool {
        let end = || (range.volume_block(0) + u64::from(range.count())) * BLOCK_BYTES as u64;
        range.chunk().0 >= self.newest().chunks || (self.size > self.descriptor_size && end() > self.descriptor_size.0)
    }

    /// Returns whether operations wait for a capability or a descriptor from the metadata servers.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn newest(&self) -> &Capability {
        &self.by_key[0]
    }

    /// Returns the capability to present on a connection authenticated with `key`.
    pub(super) fn of(&self, key: Option<Fingerprint>) -> Option<Capability> {
        self.by_key.iter().find(|known| Some(known.key) == key).copied()
    }
}

/// The progress of a rotation of the client's key.
#[derive(Default)]
pub(super) struct Rotation {
    /// Fingerprint of the client's newest key; `None` until the first rotation.
    key: Option<Fingerprint>,
    /// The root key that is being retired, or was retired most recently.
    old_root: Option<Roots>,
    /// Whether the cluster permanently refuses the client's newest key.
    pub(super) is_revoked: bool,
    /// Time of the next step in rotating the client's key; `None` once all connections and access tokens use the newest
    /// key.
    pub(super) tick_at: Option<Time>,
    /// During a rotation of the client's key, the device whose connection was most recently reopened with the new key,
    /// and the deadline for its replicas to catch up on missed writes. The next connection is replaced once they have,
    /// or at the deadline.
    replaced: Option<(DeviceId, Time)>,
}

impl Rotation {
    pub(super) fn is_old(&self, key: Fingerprint) -> bool {
        self.key.is_some_and(|newest| newest != key)
    }
}

impl Attachment {
    /// Submits an operation for replication. A write to a newly grown part of the volume, which devices would still
    /// refuse, is queued until an access token for the new size arrives.
    pub(super) fn submit(&mut self, now: Time, op: OpToken, operation: Operation) {
        let is_beyond = self.capabilities.is_beyond(operation.range());
        // A check whether blocks are blank is the first step of a write, so it waits too.
        let is_write = !operation.is_read() || matches!(operation, Operation::Blank { .. });
        if self.capabilities.awaits_descriptor || (is_beyond && is_write) {
            coverage::hit_if(
                is_write && operation.range().chunk().0 >= self.capabilities.newest().chunks,
                Mark::WriteAwaitsCapability,
            );
            return self.capabilities.waiting.push((op, operation));
        }
        self.coordinator
            .handle(now, replication::Event::Submit { op, operation });
    }

    fn take_capability(&mut self, now: Time, capability: Capability) {
        if capability.incarnation != self.capabilities.newest().incarnation {
            // A metadata recovery has changed all group configurations.
            self.coordinator.handle(now, replication::Event::ConfigsChanged);
        }
        let by_key = &mut self.capabilities.by_key;
        by_key.retain(|known| known.key != capability.key);
        by_key.truncate(OWN_KEYS_MAX - 1);
        by_key.push_front(capability);
        self.coordinator.handle(now, replication::Event::Capability(capability));
    }

    fn take_descriptor(&mut self, now: Time, described: SizedDescriptor, groups: &[GroupConfig]) {
        self.capabilities.descriptor_size = described.size;
        self.capabilities.awaits_descriptor = false;
        self.coordinator
            .handle(now, replication::Event::Descriptor(Box::new(described.descriptor)));
        self.coordinator
            .handle(now, replication::Event::Groups(groups.to_vec()));
        for (op, operation) in std::mem::take(&mut self.capabilities.waiting) {
            self.submit(now, op, operation);
        }
    }

    fn has_caught_up(&self, device: DeviceId) -> bool {
        let members = self.coordinator.status().into_iter().flat_map(|group| group.members);
        members
            .filter(|member| member.device == device && member.role == MemberRole::InSync)
            .all(|member| member.joined && member.complete && member.lacking_blocks == 0)
    }
}

impl ClientCore {
    /// Fetches the volume's descriptor, and holds operations back until it arrives.
    pub(super) fn handle_revised(&mut self, handle: VolumeHandle) {
        if let Some(attachment) = self.volumes.get_mut(&handle).and_then(|volume| volume.attachment()) {
            attachment.capabilities.awaits_descriptor = true;
            // A refresh in flight may have been processed before the change, so issue a new one.
            let refresh = &mut attachment.refresh;
            (refresh.request, refresh.is_wanted, refresh.requested_at) = (None, true, None);
        }
    }

    /// Starts the rotation to the client's new key `key`.
    pub(super) fn handle_key_rotated(&mut self, key: Fingerprint) {
        (self.rotation.key, self.rotation.tick_at) = (Some(key), Some(self.now));
        self.rotation.is_revoked = false;
        self.renew_capabilities();
    }

    /// Requests replacements for all access tokens signed by `root`, a cluster signing key that is being retired.
    /// Connections to devices stay open.
    pub(super) fn handle_root_retiring(&mut self, root: PublicKey) {
        self.rotation.old_root = Some(root.into());
        self.renew_capabilities();
    }

    /// Returns whether any attached volume still uses an access token signed by the cluster signing key that is being
    /// retired.
    pub fn needs_old_root(&self) -> bool {
        self.attachments().any(|it| it.capabilities.has_old_root)
    }

    fn renew_capabilities(&mut self) {
        for handle in self.volumes.keys().copied().collect::<Vec<_>>() {
            self.want_capability(handle);
            self.renew_sources(handle);
        }
    }

    /// Fails all volumes because the cluster refuses the client's key, so that no operation waits in vain.
    pub(super) fn handle_revoked(&mut self, why: &str) {
        self.rotation.is_revoked = true;
        for handle in self.volumes.keys().copied().collect::<Vec<_>>() {
            if !self.has_ended(handle) {
                self.handle_refusal(handle, why.to_string());
            }
        }
    }

    /// Schedules a request for a new capability (the volume's access token for devices) if the current one does not
    /// cover the volume's size, was issued for an old client key, or was signed by a retiring root key. Returns whether
    /// a new one is needed.
    pub(super) fn want_capability(&mut self, handle: VolumeHandle) -> bool {
        let Some(volume) = self.volumes.get_mut(&handle) else {
            return false;
        };
        let size = ByteSize(volume.layer.size());
        let Some(attachment) = volume.attachment() else {
            return false;
        };
        attachment.capabilities.size = size;
        let newest = attachment.capabilities.newest();
        let has_old_key = self.rotation.is_old(newest.key);
        if has_old_key {
            self.rotation.tick_at.get_or_insert(self.now);
        }
        let has_old_root = self
            .rotation
            .old_root
            .as_ref()
            .is_some_and(|old| newest.is_valid(old, self.config.cluster));
        let is_wanted = has_old_key
            || has_old_root
            || attachment.capabilities.awaits_descriptor
            || u64::from(newest.chunks) < size.chunks()
            || attachment.capabilities.descriptor_size < size;
        attachment.capabilities.has_old_root = has_old_root;
        attachment.refresh.is_wanted |= is_wanted;
        is_wanted
    }

    /// Stores the access token and volume record from a metadata refresh, or stops writing if the refresh shows that
    /// this client has lost its write access. `seen` is the generation number of the latest grant of write access.
    /// `capability` and `described` are present only if this client still has that access.
    pub(super) fn handle_refreshed_grant(
        &mut self,
        handle: VolumeHandle,
        seen: Generation,
        capability: Option<Capability>,
        described: Option<SizedDescriptor>,
        groups: &[GroupConfig],
    ) {
        let incarnation = self.incarnation();
        let Some(attachment) = self.volumes.get_mut(&handle).and_then(|volume| volume.attachment()) else {
            return;
        };
        let ours = attachment.coordinator.generation();
        let capability = capability.filter(|capability| capability.generation == ours);
        if let Some(changed) = capability.filter(|capability| capability != attachment.capabilities.newest()) {
            attachment.take_capability(self.now, changed);
        }
        if let Some(described) = described.filter(|_| capability.is_some()) {
            attachment.take_descriptor(self.now, described, groups);
        }
        // The recovered servers have another holder on record. Its generation may be lower, so no device would ever
        // fence this client.
        if capability.is_none() && attachment.capabilities.newest().incarnation < incarnation {
            return self.notice(handle, Notice::Fenced { seen });
        }
        if !self.want_capability(handle) || capability.is_some() {
            return;
        }
        // No capability will come, so the attachment would wait forever and keep its connections on the old key.
        if seen > ours {
            self.notice(handle, Notice::Fenced { seen });
        } else {
            self.handle_refusal(
                handle,
                "this client no longer has the volume attached: reopen it".to_string(),
            );
        }
    }

    fn attachments(&self) -> impl Iterator<Item = &Attachment> {
        self.volumes.values().filter_map(|volume| match &volume.phase {
            Phase::Attached(attachment) => Some(&**attachment),
            _ => None,
        })
    }

    fn users(&self, device: DeviceId) -> impl Iterator<Item = &Attachment> {
        self.attachments().filter(move |user| user.devices.contains(&device))
    }

    /// Returns the client key with which to open a new connection to `device`. All volumes share that connection, so
    /// during a key rotation this is the old key until every attached volume on the device has an access token for the
    /// new one.
    pub(super) fn key_for(&self, device: DeviceId) -> Option<Fingerprint> {
        let key_of = |user: &Attachment| user.capabilities.newest().key;
        let of_users = self
            .users(device)
            .map(key_of)
            .max_by_key(|key| self.rotation.is_old(*key));
        // A device whose path is only watched has no users, and gets no request that needs an access token.
        of_users
            .or_else(|| self.attachments().next().map(key_of))
            .or_else(|| self.devices.get(&device)?.key)
    }

    /// Takes the next step of a key rotation, if one is due.
    pub(super) fn rotate_due(&mut self) {
        let now = self.now;
        if self.rotation.tick_at.is_none_or(|at| at > now) {
            return;
        }
        let is_old = |key| self.rotation.is_old(key);
        let connected = self.devices.values().filter(|device| device.conn().is_some());
        let old = connected.filter(|device| device.key.is_some_and(is_old));
        let old: Vec<_> = old.map(|device| (device.id, device.key)).collect();
        let goes_on = !old.is_empty() || self.attachments().any(|it| is_old(it.capabilities.newest().key));
        self.rotation.tick_at = goes_on.then_some(now + ROTATION_TICK);
        let is_back = |(id, until)| until <= now || self.users(id).all(|user| user.has_caught_up(id));
        let mut is_next = self.rotation.replaced.is_none_or(is_back);
        for (id, key) in old {
            // A volume that was attached with the new key can't use the old connection at all.
            let is_due = is_next || self.users(id).any(|user| user.capabilities.of(key).is_none());
            if is_due && self.key_for(id) == self.rotation.key {
                (self.rotation.replaced, is_next) = (Some((id, now + ROTATION_TIMEOUT)), false);
                self.drop_link(id, "reconnecting to the device with this client's new credential", true);
                self.connect(id);
            }
        }
    }
}
