//! The leader's part in serving remote hosts (rules NV2 and NV4). The terms are those of
//! [`state::targets`](crate::state::targets).

mod admission;
mod denials;
mod moves;
mod paths;
mod reports;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cairn_proto::ids::{GuestName, VolumeId};

/// The soft state about initiators.
#[derive(Debug, Default)]
pub(super) struct Targets {
    /// The last report of each process of an export, by the export's name. The newest is last.
    reports: BTreeMap<String, Vec<reports::PortalReport>>,
    /// The initiators whose last claim could not move their volume.
    refused: BTreeMap<(VolumeId, GuestName), moves::RefusedMove>,
    /// The timers of the volumes with pending denials.
    denials: BTreeMap<VolumeId, denials::DenialTimer>,
}
