//! Problems of the receivers of notifications.

use super::{Case, Cured};
use crate::leader::testing::{OWN_ID, Rig};
use crate::state::notifications::ReceiverKind;
use crate::state::notifications::tests::receiver;

fn deliver(rig: &mut Rig, seconds: u64, result: Result<(), &str>) {
    rig.pass_with(seconds, |rig| {
        for delivery in rig.call(|leader, cx| leader.due_deliveries(cx)) {
            rig.call(|leader, cx| leader.handle_delivery_result(cx, &delivery, result.map_err(Into::into)));
        }
    });
}

pub(super) fn a_receiver_is_failing_from_its_third_failure_until_a_delivery_succeeds(case: Case) -> Cured {
    let mut rig = Rig::new(3);
    rig.apply(receiver("pulse", ReceiverKind::Heartbeat));
    deliver(&mut rig, 2, Err("refused"));
    case.given(rig)
        .caused_by("pulse", |rig| {
            deliver(rig, 3, Err("refused"));
            rig.elect(OWN_ID);
            rig.pass(6);
        })
        .mentions("refused")
        .cured_by(|rig| deliver(rig, 2, Ok(())))
}
