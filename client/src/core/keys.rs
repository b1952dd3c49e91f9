//! Keeps capabilities and connections current when a volume grows, or the client's key changes (rules 50 and 53).
//!
//! All volumes share the connection to a device, and a connection has one key. So a rotation has three steps:
//! 1. Every attachment asks meta for a capability that names the new key. It keeps the old one too.
//! 2. A connection is replaced when all its attachments have the new capability. Until then it uses the old key, also
//!    when it is made again. So a rotation stops no I/O while meta is away.
//! 3. The next connection follows when the device has caught up.

use std::collections::VecDeque;

use cairn_proto::capability::Capability;
use cairn_proto::ids::{DeviceId, Generation};
use cairn_proto::keys::{Fingerprint, PublicKey, Roots};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::replication::{self, OpToken, Operation};
use cairn_proto::time::Time;
use cairn_proto::units::{BlockRange, ByteSize};

use super::ClientCore;
use super::api::{Described, GroupConfig, MemberRole, Notice, VolumeHandle};
use super::limits::{OWN_KEYS_MAX, ROTATION_TICK, ROTATION_TIMEOUT};
use super::phase::{Attachment, Phase};

/// The capabilities of an attachment.
pub(super) struct Capabilities {
    /// One for each key, the newest first. Never empty.
    by_key: VecDeque<Capability>,
    /// The volume's size in the descriptor, and as guests see it.
    pub(super) described: ByteSize,
    size: ByteSize,
    /// Writes beyond the newest one or the descriptor. The permits of the volume's layer bound their number.
    waiting: Vec<(OpToken, Operation)>,
    /// Whether the newest one is from the root that retires.
    has_old_root: bool,
}

impl Capabilities {
    pub(super) fn new(first: Capability, described: ByteSize, size: ByteSize) -> Capabilities {
        Capabilities {
            by_key: [first].into(),
            described,
            size,
            waiting: Vec::new(),
            has_old_root: false,
        }
    }

    /// Whether a write must wait for a larger capability (rule 50) or descriptor (rule 63).
    fn is_beyond(&self, range: BlockRange) -> bool {
        let end = || (range.volume_block(0) + u64::from(range.count())) * BLOCK_BYTES as u64;
        range.chunk().0 >= self.newest().chunks || (self.size > self.described && end() > self.described.0)
    }

    pub(super) fn newest(&self) -> &Capability {
        &self.by_key[0]
    }

    /// The one to show on a connection with this key.
    pub(super) fn of(&self, key: Option<Fingerprint>) -> Option<Capability> {
        self.by_key.iter().find(|known| Some(known.key) == key).copied()
    }
}

/// How far the client is with the change of its key.
#[derive(Default)]
pub(super) struct Rotation {
    /// The newest key. `None` while the client has its first one.
    key: Option<Fingerprint>,
    /// The root that retires, or has retired last.
    old_root: Option<Roots>,
    /// Whether the cluster refuses the newest key for good.
    pub(super) is_revoked: bool,
    /// When to take the next step. `None` when everything uses the newest key.
    pub(super) tick_at: Option<Time>,
    /// The device whose connection was replaced last, and until when the next one waits for it.
    replaced: Option<(DeviceId, Time)>,
}

impl Rotation {
    pub(super) fn is_old(&self, key: Fingerprint) -> bool {
        self.key.is_some_and(|newest| newest != key)
    }
}

impl Attachment {
    /// Gives an operation to the coordinator. A write that devices would refuse waits for a larger capability.
    pub(super) fn submit(&mut self, now: Time, op: OpToken, operation: Operation) {
        let is_beyond = self.capabilities.is_beyond(operation.range());
        // The question whether blocks are blank is the first step of a write.
        if is_beyond && (!operation.is_read() || matches!(operation, Operation::Blank { .. })) {
            return self.capabilities.waiting.push((op, operation));
        }
        self.coordinator
            .handle(now, replication::Event::Submit { op, operation });
    }

    fn take_capability(&mut self, now: Time, capability: Capability) {
        if capability.incarnation != self.capabilities.newest().incarnation {
            // A recovery has changed all configurations.
            self.coordinator.handle(now, replication::Event::Look);
        }
        let by_key = &mut self.capabilities.by_key;
        by_key.retain(|known| known.key != capability.key);
        by_key.truncate(OWN_KEYS_MAX - 1);
        by_key.push_front(capability);
        self.coordinator.handle(now, replication::Event::Capability(capability));
    }

    fn take_descriptor(&mut self, now: Time, described: Described, groups: &[GroupConfig]) {
        self.capabilities.described = described.size;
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
    /// The client has a new key.
    pub(super) fn rotated(&mut self, key: Fingerprint) {
        (self.rotation.key, self.rotation.tick_at) = (Some(key), Some(self.now));
        self.rotation.is_revoked = false;
        self.renew_capabilities();
    }

    /// Asks for all that this root has signed anew. Connections stay.
    pub(super) fn root_retires(&mut self, root: PublicKey) {
        self.rotation.old_root = Some(root.into());
        self.renew_capabilities();
    }

    /// Whether an attachment still has a capability of the root that retires.
    pub fn needs_old_root(&self) -> bool {
        self.attachments().any(|it| it.capabilities.has_old_root)
    }

    fn renew_capabilities(&mut self) {
        for handle in self.volumes.keys().copied().collect::<Vec<_>>() {
            self.want_capability(handle);
            self.renew_sources(handle);
        }
    }

    /// The cluster refuses the client's key. No operation can succeed any more, so none waits.
    pub(super) fn revoked(&mut self, why: &str) {
        self.rotation.is_revoked = true;
        for handle in self.volumes.keys().copied().collect::<Vec<_>>() {
            if !self.is_over(handle) {
                self.refused(handle, why.to_string());
            }
        }
    }

    /// Asks meta for a new capability if the volume's is too small, or has an old key or root. Returns whether so.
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
            || u64::from(newest.chunks) < size.chunks()
            || attachment.capabilities.described < size;
        attachment.capabilities.has_old_root = has_old_root;
        attachment.refresh.is_wanted |= is_wanted;
        is_wanted
    }

    /// Meta has named the volume's last generation. It adds a capability and a descriptor if this client is the holder.
    pub(super) fn regranted(
        &mut self,
        handle: VolumeHandle,
        seen: Generation,
        capability: Option<Capability>,
        described: Option<Described>,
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
        // The recovered servers know another holder. Its generation may be lower, so no device would ever say so.
        if capability.is_none() && attachment.capabilities.newest().incarnation < incarnation {
            return self.notice(handle, Notice::Fenced { seen });
        }
        if !self.want_capability(handle) || capability.is_some() {
            return;
        }
        // No capability will come. The attachment would wait for ever, and keep its connections on the old key.
        if seen > ours {
            self.notice(handle, Notice::Fenced { seen });
        } else {
            self.refused(handle, "this client holds it no more: open it again".to_string());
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

    /// The key for a new connection to a device: an old one while some attachment has no newer capability.
    pub(super) fn key_for(&self, device: DeviceId) -> Option<Fingerprint> {
        let keys = self.users(device).map(|user| user.capabilities.newest().key);
        keys.max_by_key(|key| self.rotation.is_old(*key))
    }

    /// Takes the next step of a rotation, if one is due.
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
                self.drop_link(id, "connecting again with the new key", true);
                self.connect(id);
            }
        }
    }
}
