//! A recovery misses a resize, and a device has a replica of a group that the resize has added (rule M5).

use cairn_proto::planted::BUILT_IN;
use cairn_proto::volume_report::VolumeReport;

use super::tests::{V, cluster, finish, holding, recovered};
use super::*;
use crate::state::tests::{Fixture, GIB, device, node, registration};

const LARGE_BYTES: u64 = 96 * GIB;
const ADDED: GroupId = GroupId {
    volume: V,
    index: GroupIndex(1),
};
/// The device with a replica of the added group. No configuration of the first group lists it.
const LATE: u8 = 7;

/// What devices and the holder know of a volume that has grown.
struct Reports {
    /// The report of a member of the first group that does not know of the resize.
    small: VolumeReport,
    /// The report of the holder.
    large: VolumeReport,
    /// The report of device `LATE`.
    added: VolumeReport,
}

fn reports() -> Reports {
    let mut old = cluster();
    let small = old.replica(V);
    old.grow(LARGE_BYTES);
    let large = old.replica(V);
    let mut added = large.clone();
    added.groups.retain(|(index, _)| *index == ADDED.index);
    Reports { small, large, added }
}

/// Returns a cluster that has recovered the volume with its old size. `accept_loss` lets it do so from one replica.
fn recovered_small(small: &VolumeReport, accept_loss: bool) -> Fixture {
    let mut new = recovered(&State::default(), 10);
    new.hear(&[4, 5, 6], &[]);
    new.hear(if accept_loss { &[1] } else { &[1, 2] }, &[small]);
    new.apply(finish(&[2, 3], if accept_loss { &[V] } else { &[] }))
        .unwrap();
    new
}

fn is_kept(new: &Fixture) -> bool {
    let late = device(LATE);
    new.0.keeps_newer_copy(&late) && !new.0.groups[&ADDED].has(&late) && !new.0.may_drop_replica(ADDED, &late, Epoch(1))
}

#[test]
fn replica_of_a_missed_group_is_kept_whenever_the_volume_regains_that_group() {
    let Reports { small, large, added } = reports();
    let grow = |new: &mut Fixture| new.grow(LARGE_BYTES);
    let hear_holder = |new: &mut Fixture| drop(new.apply(holding(1, &large)).unwrap());
    let hear_device = |new: &mut Fixture| new.hear(&[LATE], &[&added]);
    let recover_again = |new: &mut Fixture| {
        let replica = new.replica(V);
        *new = recovered(&new.0, 20);
        new.hear(&[1, 2, 3, 4, 5, 6], &[&replica]);
        new.apply(finish(&[], &[])).unwrap();
    };
    type Step<'a> = &'a dyn Fn(&mut Fixture);
    let orders: [&[Step<'_>]; 5] = [
        &[&hear_device, &grow],
        &[&grow, &hear_device],
        &[&hear_device, &hear_holder],
        &[&hear_holder, &hear_device],
        &[&grow, &recover_again, &hear_device],
    ];
    for (number, order) in orders.into_iter().enumerate() {
        for accept_loss in [false, true] {
            let mut new = recovered_small(&small, accept_loss);
            order.iter().for_each(|step| step(&mut new));
            assert!(is_kept(&new), "order {number}, accept_loss: {accept_loss}");
        }
    }
}

#[test]
fn planted_bug_drops_the_replica_of_a_missed_group() {
    let Reports { small, added, .. } = reports();
    let mut new = recovered_small(&small, false);
    new.0.planted = Planted::MissedGroupDropped;
    new.grow(LARGE_BYTES);
    new.0.planted = Planted::Nothing;
    new.hear(&[LATE], &[&added]);
    assert_eq!(is_kept(&new), !BUILT_IN);
}

#[test]
fn replica_of_an_added_group_is_kept_if_no_descriptor_has_that_group() {
    let Reports { small, mut added, .. } = reports();
    added.descriptor = None;
    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2, 3], &[&small]);
    new.hear(&[4], &[]);
    new.hear(&[LATE], &[&added]);
    new.apply(finish(&[], &[])).unwrap();
    new.grow(LARGE_BYTES);
    assert!(is_kept(&new));
}

#[test]
fn added_group_is_not_placed_on_a_device_that_has_not_reported_its_replicas() {
    let mut new = recovered_small(&reports().small, false);
    let mut roomy = registration(device(LATE));
    roomy.capacity_bytes *= 100;
    new.apply(node("n7", [""; 3], vec![roomy])).unwrap();
    let mut reported = Fixture(new.0.clone());
    reported.0.recovery.reported.insert(device(LATE));
    let is_used = |mut it: Fixture| {
        it.grow(LARGE_BYTES);
        it.0.groups_of(V).any(|(_, group)| group.has(&device(LATE)))
    };
    assert_eq!([is_used(reported), is_used(new)], [true, false]);
}

#[test]
fn replica_of_a_missed_group_is_dropped_only_after_it_was_discarded() {
    let Reports { small, added, .. } = reports();
    let mut new = recovered_small(&small, false);
    let is_dropped = |new: &Fixture, last| new.0.is_discarded_group(ADDED, &device(LATE), last);
    assert!(!is_dropped(&new, Epoch(1)));
    new.hear(&[LATE], &[&added]);
    assert!(!is_dropped(&new, Epoch(1)));
    new.apply(DiscardFound { volume: V }).unwrap();
    assert!(is_dropped(&new, Epoch(1)));
    assert!(!is_dropped(&new, new.0.first_epoch(V)), "it may be of a recent resize");
    let fencing_token = GroupId {
        index: GroupIndex(u8::MAX),
        ..ADDED
    };
    assert!(!new.0.is_discarded_group(fencing_token, &device(LATE), Epoch(0)));
}
