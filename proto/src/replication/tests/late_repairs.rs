//! Repair copies that arrive after their comparison was given up (rule 68).

use std::time::Duration;

use super::stories::{attached, range};
use super::world::World;
use super::{ReplicationLimits, usual};
use crate::ids::Layer;
use crate::message::Message;
use crate::planted::{BUILT_IN, Planted};
use crate::replication::GroupPhase;

/// A write is on device 0 alone. Holder 1 has sent it to the others, and has lost its connections to all three.
fn with_late_copies(limits: ReplicationLimits) -> (World, [Message; 2]) {
    let mut world = attached(limits);
    world.submit(0, range(0, 1), true);
    while world.deliver_to(0, 0) {}
    world.abandon(0);
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    let late = world.catch(h, [1, 2], |message| matches!(message, Message::Copy(_)));
    (0..3).for_each(|d| world.disconnect(h, d));
    (world, late)
}

/// Connects the last holder to these devices, and renews it if it must be. Returns whether it serves within 30 s.
fn is_served_by(world: &mut World, devices: &[usize]) -> bool {
    (0..300).any(|_| {
        world.renew_if_required();
        let h = world.holders.len() - 1;
        devices.iter().for_each(|d| world.connect(h, *d));
        while world.deliver_any() {}
        world.pass(Duration::from_millis(100));
        world.status(h).iter().all(|group| group.phase == GroupPhase::Serving)
    })
}

fn late_copies_change_nothing(world: &mut World, late: &[Message; 2]) {
    for (device, copy) in world.devices[1..].iter_mut().zip(late) {
        let before = device.value(Layer(0), range(0, 1));
        let _unheard = device.handle(world.now, copy);
        assert_eq!(device.value(Layer(0), range(0, 1)), before);
    }
}

fn the_source_stays_away(limits: ReplicationLimits) {
    let (mut world, late) = with_late_copies(limits);
    assert!(is_served_by(&mut world, &[1, 2]));
    late_copies_change_nothing(&mut world, &late);
}

#[test]
fn missing_source_of_late_repair_copy_forces_reattach() {
    the_source_stays_away(usual());
    let planted = Planted::LateRepairIgnored;
    let is_found =
        std::panic::catch_unwind(|| the_source_stays_away(ReplicationLimits { planted, ..usual() })).is_err();
    assert_eq!(is_found, BUILT_IN);
}

#[test]
fn late_repair_copies_have_no_effect_after_their_source_lost_the_write() {
    let (mut world, late) = with_late_copies(usual());
    world.crash(0);
    world.devices[0].blocks.clear();
    world.devices[0].commit = 0;
    world.restart(0);
    assert!(is_served_by(&mut world, &[0, 1, 2]));
    late_copies_change_nothing(&mut world, &late);
}

#[test]
fn without_meta_the_holder_waits_for_the_source_and_keeps_its_generation() {
    let (mut world, late) = with_late_copies(usual());
    world.meta.down = true;
    world.pass(Duration::from_secs(5));
    assert!(!is_served_by(&mut world, &[1, 2]));
    assert!(is_served_by(&mut world, &[0, 1, 2]));
    assert_eq!(world.renewals, 0);
    late_copies_change_nothing(&mut world, &late);
}
