//! What a volume's descriptor says, and when it changes.

use cairn_proto::codec::Reader;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::{ClusterId, ClusterIncarnation, ExportId, Family, Generation, GuestName, Revision, VolumeId};
use cairn_proto::keys::SecretKey;

use crate::limits::PROFILE_NAME_BYTES_MAX;
use crate::state::codec::{Code as _, record};
use crate::state::guests::Guests;
use crate::state::history::History;
use crate::state::is_name;
use crate::state::model::{State, Volume};
use crate::state::tenants::check_volume_name;
use crate::state::volumes::{check_copies, check_size};

record! {
    /// What a descriptor keeps of a volume's guests.
    pub struct BareGuests {
        /// See [`Guests::shared`].
        pub shared: bool,
        /// The guest that has the disk.
        pub name: Option<GuestName>,
        /// Its export. Without it, a reader there would take the disk (D5).
        pub export: ExportId,
        /// Its process id there.
        pub process: Option<u32>,
        /// Its family. Without it, the VM could not be migrated (D8).
        pub family: Option<Family>,
        /// The guests that have lost it.
        pub lost: Vec<GuestName>,
    }
}

impl BareGuests {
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
    pub(crate) fn bare(&self) -> BareGuests {
        BareGuests {
            shared: self.shared,
            name: self.name(),
            export: self.named().map(|guest| guest.export).unwrap_or_default(),
            process: self.named().and_then(|guest| guest.process),
            family: self.named().and_then(|guest| guest.family),
            lost: self.lost_names(),
        }
    }
}

impl State {
    /// The signed descriptor of a volume; `None` if the volume is not served.
    pub fn descriptor(&self, id: VolumeId, root: &SecretKey) -> Option<Descriptor> {
        Some(
            self.volumes
                .get(&id)?
                .descriptor(id, root, self.cluster?, self.incarnation),
        )
    }
}

impl Volume {
    /// The record without what belongs to one attachment, signed.
    pub fn descriptor(
        &self,
        id: VolumeId,
        root: &SecretKey,
        cluster: ClusterId,
        incarnation: ClusterIncarnation,
    ) -> Descriptor {
        let mut body = Vec::new();
        let lasting = Volume {
            generation: Generation::NONE,
            holder: None,
            notes: Default::default(),
            replicas_equal: false,
            holder_revoked: false,
            unclaimed: false,
            guests: Guests::default(),
            history: History {
                described_locks: self.history.lock_spans(),
                ..self.history.lasting()
            },
            ..self.clone()
        };
        (lasting, self.guests.bare()).encode(&mut body);
        Descriptor::sign(root, cluster, id, (incarnation, self.revision), &body)
    }

    /// The record in a descriptor; `None` if no volume can be like that. The signature may be of a lost root.
    pub(super) fn described(descriptor: &Descriptor) -> Option<Volume> {
        let mut reader = Reader::new(descriptor.body());
        let (volume, guests) = <(Volume, BareGuests)>::decode(&mut reader).ok()?;
        let volume = Volume {
            guests: guests.restored(),
            notes: Default::default(),
            ..volume
        };
        let is_sound = reader.finish().is_ok()
            && check_volume_name(&volume.name, &volume.tenant).is_ok()
            && (volume.profile.is_empty() || is_name(&volume.profile, PROFILE_NAME_BYTES_MAX))
            && volume.revision == descriptor.revision()
            && volume.key.as_ref().is_none_or(|key| key.check().is_ok())
            && check_size(volume.size_bytes).is_ok()
            && check_size(volume.extent_bytes()).is_ok()
            && check_copies(volume.replicas, volume.write_quorum).is_ok();
        is_sound.then_some(volume)
    }

    /// The descriptor has changed. The next holder brings it to the devices.
    pub(crate) fn revise(&mut self) {
        self.revision = Revision(self.revision.0.saturating_add(1));
    }

    /// Name, size or key has changed. If no holder brings the descriptor to the devices, a repair worker does.
    pub(crate) fn revise_at_once(&mut self) {
        self.revise();
        self.revision_needed = self.revision;
        // The devices know nothing of a volume that was never attached.
        self.replicas_equal &= self.generation == Generation::NONE;
    }
}
