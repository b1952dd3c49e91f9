//! What devices and holders tell metadata servers that are being recovered.

use crate::descriptor::Descriptor;
use crate::ids::{Generation, GroupIndex, VolumeId};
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
