//! Per-volume reports that devices and holders send to the metadata servers during a recovery of lost metadata.

use crate::descriptor::Descriptor;
use crate::ids::{ClusterId, Generation, GroupId, GroupIndex, VolumeId};
use crate::keys::Roots;
use crate::message::Holder;
use crate::replication::GroupConfig;
use crate::views::StampedTable;

/// The state of one volume as stored on a device or known to the attached client, reported so that lost cluster
/// metadata can be rebuilt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeReport {
    pub volume: VolumeId,
    /// In a device's report, the highest fencing token that the device has recorded for the volume. In a client's
    /// report, the token that the client was granted when it attached the volume.
    pub sealed: Generation,
    /// The newest known descriptor of the volume (the signed record of its name, size, key and settings).
    pub descriptor: Option<Descriptor>,
    /// The newest committed configuration of each group. A device lists only the groups of which it has a replica.
    pub groups: Vec<(GroupIndex, GroupConfig)>,
    /// The last table of the volume's snapshots that the reporting device accepted, or that the reporting client sent.
    pub table: Option<StampedTable>,
}

impl VolumeReport {
    /// Removes every configuration, descriptor and table that is not signed by one of `roots` (rule M6). Returns true
    /// if nothing was removed.
    pub fn retain_signed(&mut self, roots: &Roots, cluster: ClusterId) -> bool {
        let volume = self.volume;
        let groups = self.groups.len();
        self.groups
            .retain(|(index, config)| config.is_valid(roots, cluster, GroupId { volume, index: *index }));
        // Meta stores configurations without their signatures.
        self.groups.iter_mut().for_each(|(_, config)| config.proof = None);
        let descriptor = self.descriptor.take_if(|reported| !reported.is_valid(roots, cluster));
        let table = self.table.take_if(|reported| {
            let holder = Holder {
                volume,
                generation: reported.stamp.generation,
            };
            !reported.proof.allows(roots, cluster, holder, &reported.table)
        });
        groups == self.groups.len() && descriptor.is_none() && table.is_none()
    }
}
