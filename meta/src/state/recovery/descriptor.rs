//! Builds and parses volume descriptors, and tracks their revision. A descriptor is a signed summary of a volume's
//! record that devices store for metadata recovery.

use cairn_proto::codec::Reader;
use cairn_proto::descriptor::{BODY_BYTES_MAX, Descriptor};
use cairn_proto::ids::{ClusterId, ClusterIncarnation, ExportId, Family, Generation, GuestName, Revision, VolumeId};
use cairn_proto::keys::SecretKey;
use cairn_proto::level::Level;

use super::Losses;
use crate::limits::PROFILE_NAME_BYTES_MAX;
use crate::state::codec::{Codec as _, record};
use crate::state::guests::Guests;
use crate::state::history::LockSpan;
use crate::state::is_name;
use crate::state::model::{State, Volume};
use crate::state::policy::tenants::check_volume_name;
use crate::state::volumes::{check_copies, check_size};

record! {
    /// Record of which VM may use a volume, in the reduced form that devices store so that it can be recovered if the
    /// metadata is lost.
    pub struct DescriptorGuests {
        /// Whether the volume is shared: all VMs served by one exporting process may write to it. See
        /// [`Guests::shared`].
        pub shared: bool,
        /// Name of the VM or tool that currently has the right to use the volume, if any.
        pub name: Option<GuestName>,
        /// Id of the export, the process that serves the volume to the VM. A second VM that connects to the same export
        /// may read alongside the first. If this id were lost in a metadata recovery, such a reader would take the
        /// volume over instead (rule D5).
        pub export: ExportId,
        /// Process id of the VM that uses the volume, on the host that serves the volume to it; `None` if unknown.
        pub process: Option<u32>,
        /// Id that the VM using the volume keeps across its live migrations. Needed to recognise the VM's migration
        /// target after a metadata recovery (rule D8).
        pub family: Option<Family>,
        /// Names of the VMs and tools that used the volume earlier and have lost the right to use it.
        pub lost: Vec<GuestName>,
    }
}

impl DescriptorGuests {
    pub(crate) fn restored(&self) -> Guests {
        let mut guests = Guests::of_names(self.shared, self.name, &self.lost);
        if let Some(owner) = &mut guests.guest {
            (owner.guest.export, owner.guest.process) = (self.export, self.process);
            (owner.guest.family, guests.last_family) = (self.family, self.family);
        }
        guests
    }
}

impl Guests {
    pub(crate) fn for_descriptor(&self) -> DescriptorGuests {
        // No `..` here: each new field needs a decision (rule M11).
        let Guests {
            // Recovered, the guests without their descriptions and claims.
            shared,
            guest: _,
            lost: _,
            // Derived: a recovery starts a new turn, and the last family is that of the guest.
            turn: _,
            last_family: _,
            // Lost: the next claim is decided as if no migration or displacement had begun.
            handover: _,
            is_displaced: _,
        } = self;
        DescriptorGuests {
            shared: *shared,
            name: self.name(),
            export: self.named().map(|guest| guest.export).unwrap_or_default(),
            process: self.named().and_then(|guest| guest.process),
            family: self.named().and_then(|guest| guest.family),
            lost: self.lost_names(),
        }
    }
}

/// Returns the feature level of the record in `descriptor`, which a program of any level can read.
pub(super) fn level_of(descriptor: &Descriptor) -> Level {
    Level(Reader::new(descriptor.body()).u32().unwrap_or_default())
}

impl State {
    /// Returns the descriptor of volume `id` (the summary of its record that devices store for metadata recovery),
    /// signed with `root`. `None` if the volume is not in service.
    pub fn descriptor(&self, id: VolumeId, root: &SecretKey) -> Option<Descriptor> {
        Some(
            self.volumes
                .get(&id)?
                .descriptor(id, root, self.cluster?, self.incarnation),
        )
    }
}

impl Volume {
    /// Returns the part of the record that devices store.
    fn for_descriptor(&self) -> Volume {
        let known = self.for_recovery();
        // No `..` here: each new field needs a decision (rule M11).
        Volume {
            // Recovered. A change must call `revise`, or `revise_urgently` if its loss would do harm.
            name: known.name,
            named: known.named,
            identity: known.identity,
            is_replaced: known.is_replaced,
            tenant: known.tenant,
            trash: known.trash,
            size_bytes: known.size_bytes,
            layout: known.layout,
            replicas: known.replicas,
            write_quorum: known.write_quorum,
            lowered_from: known.lowered_from,
            allow_single_replica: known.allow_single_replica,
            mirror: known.mirror,
            on_full: known.on_full,
            compression: known.compression,
            tcp_takeover: known.tcp_takeover,
            tcp_without_id: known.tcp_without_id,
            qos: known.qos,
            checksum: known.checksum,
            spread: known.spread,
            profile: known.profile,
            key: known.key,
            created_ms: known.created_ms,
            test_level_noted_ms: known.test_level_noted_ms,
            // Recovered in part. The guests follow the record, as `DescriptorGuests`.
            history: known.history.for_descriptor(),
            guests: Guests::default(),
            // Derived in `serve` from these values and the reports (M4, M6, M10).
            layer: known.layer,
            revision: known.revision,
            revision_needed: known.revision_needed,
            generation_floor: known.generation_floor,
            // Recovered only to name an attachment that has yet to be fenced. `serve` derives the current generation.
            holder_revoked: known.holder_revoked,
            generation: match known.holder_revoked {
                true => known.generation,
                false => Generation::NONE,
            },
            // Derived in `serve` from the reports alone (M4, M7).
            holder: None,
            unclaimed: false,
            replicas_equal: false,
            // Lost, though a backup has the attributes. `losses` reports what protected the data (M13).
            attributes: Default::default(),
            replica_change: None,
            losses: Losses {
                schedules: known.losses.schedules || !known.attributes.schedules.is_empty(),
                ..known.losses
            },
        }
    }

    /// Builds the signed summary of the volume that devices store so that lost metadata can be recovered. It is the
    /// volume's record without its current writer, labels, description, schedules and snapshots.
    pub fn descriptor(
        &self,
        id: VolumeId,
        root: &SecretKey,
        cluster: ClusterId,
        incarnation: ClusterIncarnation,
    ) -> Descriptor {
        let mut content = (self.for_descriptor(), self.guests.for_descriptor());
        let mut body = content.encode_with_level();
        if self.history.locked_until_ms().is_some() {
            let spans_max = BODY_BYTES_MAX.saturating_sub(body.len()) / LockSpan::BYTES;
            content.0.history.described_locks = self.history.lock_spans(spans_max);
            body = content.encode_with_level();
        }
        Descriptor::sign(root, cluster, id, (incarnation, self.revision), &body)
    }

    /// Decodes the volume record from `descriptor`, the copy that a device stored for metadata recovery. Returns `None`
    /// if it is malformed or has invalid values. Does not check the signature, which may be from a lost root key.
    ///
    /// Also returns `None` above the cluster's `level`: only some members could decode the record, and no snapshot
    /// could store it (rule U4).
    pub(in crate::state) fn from_descriptor(descriptor: &Descriptor, level: Level) -> Option<Volume> {
        if level_of(descriptor) > level {
            return None;
        }
        let (volume, guests) = <(Volume, DescriptorGuests)>::decode_with_level(descriptor.body()).ok()?;
        let volume = Volume {
            guests: guests.restored(),
            replica_change: None,
            attributes: Default::default(),
            ..volume
        };
        let is_sound = check_volume_name(&volume.name, &volume.tenant).is_ok()
            && (volume.profile.is_empty() || is_name(&volume.profile, PROFILE_NAME_BYTES_MAX))
            && volume.revision == descriptor.revision()
            && volume.key.as_ref().is_none_or(|key| key.check().is_ok())
            && volume
                .mirror
                .as_ref()
                .is_none_or(|it| it.is_valid() && volume.trash.is_none())
            && check_size(volume.size_bytes).is_ok()
            && check_size(volume.extent_bytes()).is_ok()
            && check_copies(volume.replicas, volume.write_quorum).is_ok()
            && volume.lowered_from.is_none_or(|it| {
                check_copies(it.replicas, it.write_quorum).is_ok() && it.is_at_least(volume.redundancy())
            });
        is_sound.then_some(volume)
    }

    /// Raises the revision of the volume's descriptor (the summary of its record that devices store) after a change.
    /// The client that has the volume attached, or the next one to attach it, delivers the new descriptor to the
    /// devices.
    pub(crate) fn revise(&mut self) {
        self.revision = Revision(self.revision.0.saturating_add(1));
    }

    /// Raises the revision of the volume's descriptor (the summary of its record that devices store) after an urgent
    /// change, such as of name, size or key. Also marks the volume as needing repair, so that a storage node attaches
    /// it and delivers the descriptor if no client does.
    pub(crate) fn revise_urgently(&mut self) {
        self.revise();
        self.revision_needed = self.revision;
        // A volume that was never attached is unknown to the devices, so there is nothing to update.
        self.replicas_equal &= self.generation == Generation::NONE;
    }
}
