//! Problems of nodes that are not admitted.

use cairn_api::ProblemCode;

use super::{Case, Cured, eject_device_1, stop_nodes};
use crate::state::history::tests::V;
use crate::state::protection::tests::{add_unadmitted_node, admit, key_owner, lock, rig_with_operator};
use crate::state::tests::{GIB, create};

pub(super) fn a_rebuild_of_a_locked_snapshot_waits_until_its_spare_is_admitted(case: Case) -> Cured {
    let mut rig = rig_with_operator(3);
    let layer = rig.fixture.take(V, "s");
    rig.apply(lock(V, layer, 1));
    add_unadmitted_node(&mut rig, 4);
    stop_nodes(&mut rig, &[1]);
    eject_device_1(&mut rig);
    case.given(rig)
        .caused_by("n4", |rig| rig.pass(30))
        .mentions("a rebuild of volume `v`")
        .cured_by(|rig| {
            rig.apply_as(&key_owner(), admit(4));
            rig.pass(3);
        })
}

#[test]
fn a_lock_on_a_node_that_is_not_admitted_is_reported_until_its_admission() {
    let mut rig = rig_with_operator(3);
    add_unadmitted_node(&mut rig, 4);
    // The new node is the emptiest, so it gets a replica.
    rig.apply(create("w", GIB));
    let id = rig.state().names()["w"];
    let layer = rig.fixture.take(id, "s");
    rig.pass(2);
    let Cured = Case(ProblemCode::AdmissionNeeded)
        .given(rig)
        .caused_by("n4", |rig| {
            rig.apply(lock(id, layer, 1));
            rig.pass(2);
        })
        .mentions("a locked snapshot of volume `w`")
        .cured_by(|rig| drop(rig.apply_as(&key_owner(), admit(4))));
}
