//! Advice for an operator whose replicas have no place to go.

use std::collections::BTreeMap;

use cairn_proto::ids::{DeviceId, VolumeId};

use super::Obstacle;
use crate::state::model::State;

impl State {
    /// Suggests how the operator can provide a device for a replica of `volume`, in words that follow "add".
    /// `examples` maps each reason for rejecting a device to one device so rejected. The advice addresses the last
    /// entry, whose device came closest to being eligible.
    pub(crate) fn suggest_place(&self, volume: VolumeId, examples: &BTreeMap<Obstacle, DeviceId>) -> String {
        let medium = self.medium_of(volume);
        let other_way = examples.last_key_value().and_then(|(obstacle, id)| {
            let node = self.node(self.devices()[id].node).ok()?;
            let name = &node.name;
            let uuid = id.uuid;
            Some(match obstacle {
                Obstacle::NotAdmitted => format!(
                    "run `cairn access admit {}` on a metadata host, if that is a real host of yours",
                    self.devices()[id].principal
                ),
                Obstacle::NoWeight => format!("run `cairn device set {uuid} --weight 100`"),
                Obstacle::Draining if node.draining.is_some() => format!("run `cairn node undrain {name}`"),
                Obstacle::Draining => format!("run `cairn device undrain {uuid}`"),
                Obstacle::Down => format!("bring {} back online", self.describe_device(id)),
                Obstacle::Maintenance => {
                    format!("wait until {}", self.describe_maintenance_end(self.devices()[id].node))
                }
                Obstacle::Unreachable => "repair the network path that `cairn status` names".to_string(),
                Obstacle::Full | Obstacle::NoRoom => "delete unneeded volumes and snapshots".to_string(),
                Obstacle::Labels => {
                    format!("run `cairn node set {name} --label KEY=VALUE` with the labels of the profile")
                }
                Obstacle::Medium => format!(
                    "run `cairn device set {uuid} --medium {}` if that disk is at least as fast",
                    medium?
                ),
                _ => return None,
            })
        });
        let domain = self.spread_of(&self.volumes()[&volume]).as_str();
        format!(
            "a {domain}{}",
            other_way.map(|way| format!(", or {way}")).unwrap_or_default()
        )
    }
}
