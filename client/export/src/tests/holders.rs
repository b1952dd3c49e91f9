//! Volumes that other clients hold too, or have taken over.

use super::*;

fn probes(world: &World) -> usize {
    world.shared().probes
}

#[test]
fn only_a_connections_first_two_reads_at_offset_zero_skip_attaching_the_volume() {
    let world = World::start();
    let mut probing = world.client();
    probing.read_at(0, 2048);
    probing.send(FLUSH, 7, 0, 0, &[]);
    assert_eq!(probing.reply(), (0, 7));
    probing.read_at(0, 512);
    let before = probes(&world);
    probing.read_at(0, 512);
    assert_eq!(probes(&world), before, "a third one is a guest's");

    let mut far = world.client();
    far.read_at(512, 512);
    far.read_at(0, 512);
    assert_eq!(probes(&world), before, "whoever reads further wants the volume");
    let mut writing = world.client();
    writing.write_at(0, &[1; 512]);
    writing.read_at(0, 512);
    assert_eq!(probes(&world), before, "and so does who writes");
    assert_eq!(before, 3, "two reads and the flush between them");
}

#[test]
fn reads_of_a_read_only_export_need_not_attach_the_volume() {
    let world = World::with(ExportConfig {
        read_only: true,
        ..ExportConfig::default()
    });
    let mut client = world.client();
    (0..10).for_each(|i| drop(client.read_at(i << 20, 1 << 20)));
    assert_eq!(probes(&world), 10);
}

#[test]
fn taken_over_volume_is_reopened_for_new_client_while_old_ones_remain() {
    let world = World::start();
    let mut old = world.client();
    old.write_at(0, &[1; 512]);
    world.change(|shared| shared.fenced = shared.handles.keys().copied().collect());
    let mut new = world.client();
    assert_eq!(new.read_at(0, 512), [1; 512]);
    let mut second = world.client();
    second.write_at(0, &[2; 512]);
    assert_eq!(world.count("open disk"), 2, "the second one is shared");
    old.send(READ, 5, 0, 512, &[]);
    assert_eq!(old.reply(), (5, 5), "EIO, for good");
    drop(old);
    world.wait_for_event("close");
    assert_eq!(new.read_at(0, 512), [2; 512]);
    assert_eq!(world.count("close"), 1);
}
