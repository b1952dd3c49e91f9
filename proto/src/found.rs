//! What devices and holders tell metadata servers that are being recovered.

use crate::descriptor::Descriptor;
use crate::ids::{ClusterId, Generation, GroupId, GroupIndex, VolumeId};
use crate::keys::Roots;
use crate::message::Holder;
use crate::replication::GroupConfig;
use crate::views::StampedTable;

/// What a device holds of a volume, or what its holder knows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FoundVolume {
    /// The volume.
    pub volume: VolumeId,
    /// The device's seal, or the holder's grant.
    pub sealed: Generation,
    /// The descriptor with the highest revision.
    pub descriptor: Option<Descriptor>,
    /// The newest committed configuration of each group. A device names only the groups of which it has a replica.
    pub groups: Vec<(GroupIndex, GroupConfig)>,
    /// The last table of views that the device took, or that the holder sent.
    pub table: Option<StampedTable>,
}

impl FoundVolume {
    /// Leaves only what one of these roots has signed (rule M6). Returns whether that was all.
    pub fn retain_signed(&mut self, roots: &Roots, cluster: ClusterId) -> bool {
        let (volume, groups) = (self.volume, self.groups.len());
        self.groups
            .retain(|(index, config)| config.is_valid(roots, cluster, GroupId { volume, index: *index }));
        // Meta's state has no signatures.
        self.groups.iter_mut().for_each(|(_, config)| config.proof = None);
        let descriptor = self.descriptor.take_if(|told| !told.is_valid(roots, cluster));
        let table = self.table.take_if(|told| {
            let holder = Holder {
                volume,
                generation: told.stamp.generation,
            };
            !told.proof.allows(roots, cluster, holder, &told.table)
        });
        groups == self.groups.len() && descriptor.is_none() && table.is_none()
    }
}
