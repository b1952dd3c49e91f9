//! The right of a node's credential to retire the node's own devices, so that `cairn device replace` works on a host
//! that has no operator's credential.
//!
//! The node gains little by it, since it can erase those disks anyway. A drain and a removal keep all their checks. A
//! node can't cancel a drain, because an operator may have ordered it.

use cairn_proto::ids::DeviceId;
use cairn_trust::Role;

use crate::state::access::{Access, Rpc};
use crate::state::{Refusal, State};

impl State {
    /// Checks that the caller may drain or remove device `id`: as its node, or with the right to call `rpc`.
    pub(super) fn check_may_retire(&self, access: &Access, rpc: Rpc, id: &DeviceId) -> Result<(), Refusal> {
        let is_owner = self.devices.get(id).is_some_and(|it| it.principal == access.name);
        if is_owner && access.roles.has(Role::Node) {
            return Ok(());
        }
        access.check(rpc)
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::Code;

    use super::*;
    use crate::state::access::tests::{apply, cluster, principal};
    use crate::state::command::{DrainDevice, RemoveDevice};
    use crate::state::model::DeviceState;
    use crate::state::tests::{device, node, registration};

    #[test]
    fn a_node_retires_only_its_own_devices() {
        let drain = |number, drain| DrainDevice {
            device: device(number),
            drain,
            unresponsive: vec![],
        };
        let remove = |number| RemoveDevice { device: device(number) };
        let mut state = cluster();
        let own = Some(("n9", 9));
        apply(&mut state, None, principal("n9", 9, &[Role::Node])).unwrap();
        apply(&mut state, own, node("n9", [""; 3], vec![registration(device(9))])).unwrap();
        let other = Some(("n1", 1));
        assert_eq!(apply(&mut state, other, drain(9, true)).err(), Some(Code::Denied));
        assert_eq!(apply(&mut state, other, remove(9)).err(), Some(Code::Denied));
        assert_eq!(apply(&mut state, other, remove(1)).err(), Some(Code::HoldsReplicas));
        apply(&mut state, own, drain(9, true)).unwrap();
        assert_eq!(apply(&mut state, own, drain(9, false)).err(), Some(Code::Denied));
        apply(&mut state, own, remove(9)).unwrap();
        assert_eq!(state.devices()[&device(9)].state, DeviceState::Removed);
    }
}
