//! The model of mirrors: the invariants hold, and each planted bug violates one.

use cairn_chaos::model::mirrors::{BUGS, search};
use cairn_proto::planted::Planted;

#[test]
fn mirror_invariants_hold() {
    if let Some((seed, report)) = search(1..201, None) {
        panic!("walk {seed}: {report}");
    }
}

#[test]
fn mirrored_volume_cannot_be_deleted_while_a_switchover_offer_is_open() {
    assert_eq!(search(260..261, None), None);
}

#[test]
fn deletion_does_not_cancel_a_switchover_whose_offer_was_accepted() {
    assert_eq!(search(1676..1677, None), None);
}

#[test]
fn the_model_lists_each_planted_bug() {
    let planted = Planted::ALL.iter().filter(|it| it.component() == "mirror");
    assert_eq!(
        Vec::from_iter(planted),
        Vec::from_iter(BUGS.iter().map(|(bug, ..)| bug))
    );
}

#[cfg(feature = "canary")]
#[test]
fn each_planted_bug_is_found() {
    for (bug, name, _) in BUGS {
        // The search for the rarest bugs begins near the seeds that have shown them.
        let first = match bug {
            Planted::MirrorAnyOffer | Planted::MirrorAnyTicket => 460,
            _ => 1,
        };
        assert!(search(first..5001, Some(*bug)).is_some(), "{name} is not found");
    }
}
