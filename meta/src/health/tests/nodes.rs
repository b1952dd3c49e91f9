//! Problems of storage nodes.

use super::{Case, Cured, start_nodes, stop_nodes};
use crate::leader::testing::{Rig, disk};
use crate::state::command::RemoveDevice;
use crate::state::tests::device;

pub(super) fn a_silent_node_is_down_until_it_returns(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("n2", |rig| stop_nodes(rig, &[2]))
        .cured_by(|rig| start_nodes(rig, &[2]))
}

pub(super) fn a_node_whose_last_device_was_removed_is_reported_until_it_gets_a_disk(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("n2", |rig| {
            rig.node(2).heartbeat.devices.clear();
            rig.apply(RemoveDevice { device: device(2) });
            rig.pass(1);
        })
        .cured_by(|rig| {
            rig.node(2).heartbeat.devices.push(disk(9));
            start_nodes(rig, &[2]);
        })
}
