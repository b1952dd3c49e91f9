//! A volume grows, and the client's key is rotated or revoked.

use super::*;

const NEW_KEY: Fingerprint = Fingerprint([1; 32]);

impl Bench {
    fn attached() -> Bench {
        let mut bench = Bench::new();
        bench.write(1, 0);
        bench
    }

    fn rotate(&mut self) {
        self.key = NEW_KEY;
        self.tell(Event::Rotated(NEW_KEY));
    }

    fn new_connections(&self) -> usize {
        self.conns.keys().filter(|conn| self.keys[conn] == NEW_KEY).count()
    }
}

#[test]
fn write_beyond_the_capabilitys_size_limit_waits_for_a_new_capability() {
    let mut bench = Bench::new();
    bench.chunks = 16;
    bench.write(1, 0);
    (bench.chunks, bench.meta_down) = (32, true);
    let size = ByteSize(2 << 30);
    bench.tell(Event::Grown { volume: V, size });
    bench.write(2, 1 << 30);
    bench.write(3, 0);
    bench.pass(Duration::from_secs(10));
    assert!(!bench.replies.contains_key(&OpId(2)) && bench.replies[&OpId(3)].is_ok());
    bench.meta_down = false;
    bench.pass(Duration::from_secs(3));
    assert!(bench.replies[&OpId(2)].is_ok());
    assert_eq!((bench.generation, bench.sent["Seal"]), (1, 6));
}

#[test]
fn sequential_reads_of_a_newly_grown_range_need_no_metadata_server() {
    let mut bench = Bench::attached();
    bench.meta_down = true;
    let size = ByteSize(4 << 30);
    bench.tell(Event::Grown { volume: V, size });
    for op in 2..200 {
        bench.read(op, (3 << 30) + op * BLOCK_BYTES as u64);
        assert!(bench.replies[&OpId(op)].is_ok());
    }
    assert!(bench.core.take_read_ahead_bytes().used > 0);
}

#[test]
fn a_rotation_replaces_one_connection_at_a_time_under_the_same_generation() {
    let mut bench = Bench::attached();
    bench.nodes.get_mut(&device(1)).unwrap().mute = true;
    bench.rotate();
    bench.pass(limits::ROTATION_TIMEOUT / 2);
    assert_eq!(bench.new_connections(), 1, "the first device is not back");
    bench.write(2, 0);
    assert!(bench.replies[&OpId(2)].is_ok());
    bench.nodes.get_mut(&device(1)).unwrap().mute = false;
    bench.pass(Duration::from_secs(10));
    assert_eq!((bench.new_connections(), bench.generation), (3, 1));
    assert_eq!(bench.core.rotation.tick_at, None);
}

#[test]
fn old_key_keeps_working_for_new_connections_without_meta() {
    let mut bench = Bench::attached();
    bench.meta_down = true;
    bench.rotate();
    (1..=3).for_each(|number| bench.lose(device(number)));
    bench.write(2, 0);
    bench.pass(Duration::from_secs(5));
    assert!(bench.replies[&OpId(2)].is_ok() && bench.new_connections() == 0);
    bench.meta_down = false;
    bench.pass(Duration::from_secs(5));
    assert_eq!(bench.new_connections(), 3);
}

#[test]
fn key_rotation_ends_the_attachment_of_a_superseded_or_deleted_volume() {
    let mut superseded = Bench::attached();
    let mut deleted = Bench::attached();
    (superseded.generation, deleted.unknown) = (2, true);
    for mut bench in [superseded, deleted] {
        bench.rotate();
        bench.pass(Duration::from_secs(1));
        assert!(bench.core.has_ended(V) && bench.conns.is_empty());
    }
}

#[test]
fn revoked_client_fails_pending_operations() {
    let mut bench = Bench::attached();
    bench.nodes.values_mut().for_each(|node| node.mute = true);
    bench.write(2, 0);
    bench.tell(Event::Revoked("it was stolen".to_string()));
    assert!(matches!(&bench.replies[&OpId(2)], Err(VolumeError::Gone(why)) if why == "it was stolen"));
    assert!(bench.conns.is_empty());
}
