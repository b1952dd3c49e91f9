//! What clients may hold of the export's room, and what becomes of it when they go.

use super::*;

#[test]
fn saturated_volume_gets_no_more_requests() {
    let world = World::start();
    let mut client = world.client();
    let mut other = world.client();
    world.change(|shared| (shared.hold, shared.room) = (true, Some(3)));
    for cookie in 0..50 {
        client.send(WRITE, cookie, cookie * 512, 512, &[cookie as u8; 512]);
    }
    wait("three are in flight", || world.shared().held.len() == 3);
    other.send(FLUSH, 99, 0, 0, &[]);
    world.change(|shared| shared.room = Some(5));
    assert_eq!(world.shared().held.len(), 3, "it waits for a reply");
    world.change(|shared| shared.hold = false);
    for cookie in 0..50 {
        assert_eq!(client.reply(), (0, cookie));
    }
    assert_eq!(other.reply(), (0, 99));
}

#[test]
fn a_deep_queue_does_not_starve_another_client_of_the_volume() {
    let world = World::start();
    let mut greedy = world.client();
    let mut modest = world.client();
    world.change(|shared| (shared.hold, shared.room) = (true, Some(1)));
    for cookie in 0..10 {
        greedy.send(READ, cookie, 0, 512, &[]);
    }
    world.wait_for_event("read 0+512");
    modest.send(READ, 99, 4096, 512, &[]);
    // After another handshake, the export has seen all of these requests.
    let _barrier = world.client();
    world.change(|shared| shared.hold = false);
    world.wait_for_event("read 4096+512");
    let shared = world.shared();
    let mut reads = shared.events.iter().filter(|event| event.starts_with("read "));
    assert_eq!(reads.nth(1).unwrap(), "read 4096+512");
}

#[test]
fn client_disconnecting_mid_request_does_not_affect_the_next_connection() {
    let world = World::start();
    world.change(|shared| shared.hold = true);
    let mut gone = world.client();
    gone.send(WRITE, 1, 0, 4096, &[1; 4096]);
    gone.send(WRITE, 2, 0, 8192, &[2; 100]);
    world.wait_for_event("write 0+4096");
    drop(gone);
    // Its result comes when another connection may have its place.
    let mut next = world.client();
    next.send(FLUSH, 3, 0, 0, &[]);
    wait("the flush", || world.shared().held.len() == 2);
    world.change(|shared| shared.hold = false);
    assert_eq!(next.reply(), (0, 3));
    assert_eq!(next.read_at(0, 512), [1; 512]);
}

#[test]
fn unstarted_writes_of_departed_client_do_not_overwrite_its_successor() {
    for (tcp, threads) in [(false, 1), (true, 1), (false, 2), (true, 2)] {
        let world = World::with_threads(threads);
        let mut gone = match tcp {
            true => Client::connect_tcp(world.port),
            false => world.client(),
        };
        world.change(|shared| (shared.hold, shared.room) = (true, Some(1)));
        gone.send(WRITE, 1, 0, 4096, &[1; 4096]);
        gone.send(WRITE, 2, 4096, 4096, &[1; 4096]);
        world.wait_for_event("write 0+4096");
        drop(gone);
        let mut next = world.client();
        world.change(|shared| shared.room = Some(2));
        next.send(WRITE, 3, 4096, 4096, &[2; 4096]);
        world.wait_for_event("write 4096+4096");
        world.change(|shared| (shared.hold, shared.room) = (false, None));
        assert_eq!(next.reply(), (0, 3));
        assert!(next.read_at(4096, 512) == [2; 512], "tcp: {tcp}: its write is gone");
        assert_eq!(world.count("write 4096+4096"), 1, "tcp: {tcp}");
    }
}

#[test]
fn departed_client_releases_its_slot_and_volume() {
    let world = World::start();
    world.change(|shared| shared.hold = true);
    let mut gone = world.client();
    gone.send(WRITE, 1, 0, 4096, &[1; 4096]);
    world.wait_for_event("write 0+4096");
    drop(gone);
    world.wait_for_event("close");
}

#[test]
fn half_closed_client_gets_all_replies() {
    let world = World::start();
    let stream = UnixStream::connect(world.socket()).unwrap();
    stream.set_read_timeout(Some(BOUND)).unwrap();
    let half = stream.try_clone().unwrap();
    let stream = Box::new(stream);
    let mut client = Client { stream }.go("disk").unwrap();
    world.change(|shared| (shared.hold, shared.room) = (true, Some(2)));
    for cookie in 0..10 {
        client.send(WRITE, cookie, cookie * 512, 512, &[6; 512]);
    }
    client.send(DISC, 0, 0, 0, &[]);
    half.shutdown(std::net::Shutdown::Write).unwrap();
    wait("the first writes", || world.shared().held.len() == 2);
    world.change(|shared| shared.hold = false);
    for cookie in 0..10 {
        assert_eq!(client.reply(), (0, cookie));
    }
    assert!(client.is_closed());
}

#[test]
fn client_that_reads_no_replies_gets_backpressure() {
    let world = World::start();
    let mut greedy = world.client();
    for cookie in 0..64 {
        greedy.send(READ, cookie, 0, 8 << 20, &[]);
    }
    // 64 MiB of answers are let in, eight of them.
    wait("its first reads", || world.count("read 0+8388608") >= 7);
    let mut other = world.client();
    other.write_at(0, &[3; 4096]);
    assert!(world.count("read 0+8388608") <= 10);
    for _ in 0..64 {
        let (error, _) = greedy.reply();
        assert_eq!(error, 0);
        greedy.read(8 << 20);
    }
}

/// Clients with a write each that has begun, of more bytes together than all connections may hold.
fn greedy_clients(world: &World) -> Vec<Client> {
    let length = SIZE as u32;
    let mut begun: Vec<Client> = (0..=GUEST_BYTES_MAX / u64::from(length))
        .map(|_| world.client())
        .collect();
    for client in &mut begun {
        client.send(WRITE, 1, 0, length, &[5; 40_000]);
    }
    begun
}

#[test]
fn each_client_continues_with_its_share_under_memory_pressure() {
    let world = World::start();
    let mut begun = greedy_clients(&world);
    let mut other = world.client();
    other.write_at(0, &[1; 4096]);
    world.change(|shared| shared.hold = true);
    let read = |cookie: u64| {
        let mut out = Vec::new();
        out.put_slice(b"\x25\x60\x95\x13\0\0\0\0");
        out.put_u64(cookie);
        out.put_u64(0);
        out.put_u32(512);
        out
    };
    other.stream.write_all(&[read(2), read(3)].concat()).unwrap();
    wait("both small reads", || world.shared().held.len() == 2);
    world.change(|shared| shared.hold = false);
    for cookie in [2, 3] {
        assert_eq!(other.reply(), (0, cookie));
        assert_eq!(other.read(512), [1; 512]);
    }
    for client in &mut begun[..2] {
        client.stream.write_all(&vec![5; SIZE - 40_000]).unwrap();
        assert_eq!(client.reply(), (0, 1));
    }
}

#[test]
fn memory_of_departed_client_is_available_to_others_immediately() {
    let world = World::start();
    let mut begun = greedy_clients(&world);
    let mut other = world.client();
    other.write_at(0, &[1; 4096]);
    world.change(|shared| shared.hold = true);
    other.send(READ, 2, 0, cairn_client::driver::limits::GUEST_BYTES_KEPT as u32, &[]);
    other.send(READ, 3, 0, 512, &[]);
    wait("the first read", || world.shared().held.len() == 1);
    // With the last of them there is room again.
    begun.truncate(begun.len() - 2);
    wait("the second read", || world.shared().held.len() == 2);
}
