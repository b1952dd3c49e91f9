//! Connections that move to the thread of their volume. `disk` is opened first, so it gets the last thread.

use super::*;
use crate::limits::CONNECTIONS_PER_VOLUME_MAX;

fn told(core: &Mutex<Shared>) -> Vec<String> {
    core.lock().unwrap().events.clone()
}

#[test]
fn connections_of_a_volume_share_one_thread_and_other_volume_gets_another() {
    let world = World::with_threads(2);
    world.client().write_at(0, &[1; 512]);
    wait("it is closed", || world.count("close") == 1);
    let mut other = Client::connect(&world.socket(), "other");
    let mut unix = world.client();
    let mut tcp = Client::connect_tcp(world.port);
    other.write_at(512, &[2; 512]);
    unix.write_at(1024, &[3; 512]);
    assert_eq!(tcp.read_at(1024, 512), [3; 512]);
    assert_eq!(told(&world.cores[0]), ["open other", "write 512+512"]);
    let of_disk = [
        "open disk",
        "write 0+512",
        "close",
        "open disk",
        "write 1024+512",
        "read 1024+512",
    ];
    assert_eq!(told(&world.cores[1]), of_disk);
}

#[test]
fn a_thread_that_is_stuck_does_not_hold_up_the_volumes_of_another() {
    let world = World::with_threads(2);
    let mut stuck = world.client();
    let mut other = Client::connect(&world.socket(), "other");
    let held = world.shared();
    stuck.send(FLUSH, 1, 0, 0, &[]);
    other.write_at(0, &[2; 512]);
    drop(held);
    assert_eq!(stuck.reply(), (0, 1));
}

#[test]
fn a_volume_that_is_open_on_another_thread_is_served_without_meta() {
    let world = World::with_threads(2);
    let mut first = world.client();
    first.write_at(0, &[1; 512]);
    world.change(|shared| shared.meta_down = true);
    assert_eq!(world.client().read_at(0, 512), [1; 512]);
}

#[test]
fn request_pipelined_after_handshake_moves_with_its_connection() {
    let world = World::with_threads(2);
    let mut stream = UnixStream::connect(world.socket()).unwrap();
    stream.set_read_timeout(Some(BOUND)).unwrap();
    // No zeroes, NBD_OPT_EXPORT_NAME, and a flush with the cookie 9.
    let mut bytes = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x04disk".to_vec();
    bytes.extend(b"\x25\x60\x95\x13\0\0\0\x03\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\0\0\0\0\0");
    stream.write_all(&bytes).unwrap();
    let stream = Box::new(stream);
    let mut client = Client { stream };
    client.read(18 + 10);
    assert_eq!(client.reply(), (0, 9));
}

#[test]
fn moved_connections_keep_their_slots_until_closed() {
    let world = World::with_threads(2);
    let try_one = || {
        let stream = Box::new(UnixStream::connect(world.socket()).unwrap());
        Client { stream }.go("disk")
    };
    let mut all: Vec<Client> = (0..CONNECTIONS_PER_VOLUME_MAX).map(|_| world.client()).collect();
    let refusal = try_one().err().expect("the share is used up");
    assert!(refusal.contains("to this volume; close some"), "{refusal}");
    all.pop();
    wait("a place is free", || try_one().is_ok());
}

#[test]
fn shutdown_waits_for_all_threads() {
    let mut world = World::with_threads(3);
    let mut client = world.client();
    world.change(|shared| shared.hold = true);
    client.send(FLUSH, 1, 0, 0, &[]);
    world.wait_for_event("Flush");
    let running = world.running.take().unwrap();
    running.stop();
    wait("the first thread ends", || !world.socket().exists());
    assert!(!running.has_ended());
    world.change(|shared| shared.hold = false);
    assert_eq!(client.reply(), (0, 1));
    world.running = Some(running);
    assert_eq!(world.shut_down().join().unwrap(), Ok(ShutdownSummary::default()));
    assert_eq!(world.count("close"), 1);
}

#[test]
fn death_of_one_thread_stops_the_export() {
    let world = World::with_threads(2);
    let poison = || {
        let _held = world.shared();
        panic!("the core of the last thread panics from now on");
    };
    assert!(std::thread::scope(|scope| scope.spawn(poison).join()).is_err());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let died = runtime.block_on(world.running.as_ref().unwrap().ended()).unwrap_err();
    assert!(died.to_string().contains("panicked"), "{died}");
}
