//! An export has one connection to a node for short frames and one for long frames, however many devices the node has.
//! The export also has a dedicated connection to each device that it keeps busy with small requests.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::inject::shim::{Effect, Rule, Shim};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::process::run;
use cairn_testkit::wait::wait_until;

use crate::power::can_mount;
use crate::reload::{TAKEN, edit, hang_up};
use crate::support::cluster::{WHOLE_BOUND, json, log_of, metric};
use crate::support::{cairn, cluster_dir};

const MIB: u32 = 1 << 20;
/// The number of connections that all sessions with a node share: one for each lane.
const SHARED: usize = 2;
/// The number and the size of requests that make a session busy.
const SMALL_REQUESTS: (u32, u32) = (64, 4096);

/// One node with this I/O engine, whose first device has the volume `first`.
fn start(io_engine: &str) -> Dev {
    let mut options = DevOptions::new(cairn())
        .volumes(&["first:64M"])
        .device_size("1GiB")
        .local_tls(true);
    options.env.push(("CAIRN_IO_ENGINE", io_engine.to_string()));
    let options = options.args(&["--metas", "1", "--nodes", "1", "--export-threads", "1"]);
    Dev::start(options, cluster_dir()).unwrap_or_else(|error| panic!("{error}"))
}

/// The node has these devices besides its first.
fn set_devices(dev: &Dev, more: &[PathBuf]) {
    edit(dev, "node-1", |config| {
        let devices = &mut config.node.as_mut().unwrap().devices;
        devices.truncate(1);
        devices.extend(more.iter().map(|path| path.clone().into()));
    });
    hang_up(dev, "node-1", TAKEN);
    assert!(wait_until(WHOLE_BOUND, || json(dev, &["status"])["devices_up"] == more.len() + 1));
}

/// Guests of `first`, and of a new volume whose writes need all of so many devices. Both have written.
fn guests(dev: &Dev, devices: &str) -> [Connection; 2] {
    assert!(wait_until(WHOLE_BOUND, || connections(dev).is_empty()));
    let mut create = dev.cairn(&["volume", "create", "all", "64M", "--failure-domain", "device"]);
    run(create.args(["--replicas", devices, "--write-quorum", devices])).expect_success();
    ["first", "all"].map(|volume| {
        let mut guest = Connection::open(&dev.socket(), volume).unwrap();
        write_and_read(&mut guest, 1);
        guest
    })
}

/// More than a window and the buffers for answers hold.
fn write_and_read(guest: &mut Connection, fill: u8) {
    let data = vec![fill; 16 * MIB as usize];
    guest.write(0, &data);
    assert!(guest.read(0, 16 * MIB) == data);
}

/// The inodes of the export's TCP connections to the node, as the kernel lists them.
fn connections(dev: &Dev) -> Vec<String> {
    let listen = edit(dev, "node-1", |config| config.node.as_ref().unwrap().listen.unwrap());
    let files = fs::read_dir(format!("/proc/{}/fd", dev.pid("export"))).unwrap();
    let own: Vec<PathBuf> = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok()).collect();
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[2].ends_with(&format!(":{:04X}", listen.port())))
        .map(|row| format!("socket:[{}]", row[9]))
        .filter(|socket| own.contains(&socket.into()))
        .collect()
}

fn handshakes(dev: &Dev) -> f64 {
    metric(dev, "export", "cairn_client_device_handshakes_total")
}

#[test]
fn four_devices_share_connections_that_survive_removal_of_three() {
    let dev = start("auto");
    set_devices(&dev, &["b", "c", "d"].map(|name| dev.path().join("node-1").join(name)));
    let before = handshakes(&dev);
    let [mut first, _all] = guests(&dev, "4");
    // The kernel's list may skip or repeat a row while other tests connect.
    assert!(wait_until(WHOLE_BOUND, || connections(&dev).len() == SHARED));
    set_devices(&dev, &[]);
    write_and_read(&mut first, 2);
    assert_eq!(handshakes(&dev), before + SHARED as f64);
}

/// Writes and checks the first `count` blocks of `bytes` each, many at a time, until the node has `wanted` dedicated
/// connections.
fn load_until_dedicated(dev: &Dev, guest: &mut Connection, (count, bytes): (u32, u32), wanted: u32) {
    let mut fill = 0u8;
    let has_moved = || {
        for _ in 0..4 {
            fill = fill.wrapping_add(1);
            let data = vec![fill; bytes as usize];
            let offsets = (0..count).map(|index| u64::from(index * bytes));
            for offset in offsets.clone() {
                guest
                    .submit(Command::Write { fua: false }, offset, bytes, &data)
                    .unwrap();
            }
            assert!((0..count).all(|_| guest.poll(WHOLE_BOUND).unwrap().unwrap().error == 0));
            assert!(offsets.into_iter().all(|offset| guest.read(offset, bytes) == data));
        }
        metric(dev, "node-1", "cairn_node_connections_dedicated") == f64::from(wanted)
    };
    assert!(wait_until(WHOLE_BOUND, has_moved));
}

#[test]
fn busy_sessions_move_to_dedicated_connections_and_back_without_reconnecting() {
    let mut dev = start("auto");
    set_devices(&dev, &[dev.path().join("node-1/b")]);
    let [_first, mut all] = guests(&dev, "2");
    let sessions = |dev: &Dev| log_of(dev, "node-1").matches("peer connected").count();
    let sessions_before = sessions(&dev);
    load_until_dedicated(&dev, &mut all, SMALL_REQUESTS, 2);
    assert!(wait_until(WHOLE_BOUND, || connections(&dev).len() == SHARED + 2));
    // Long requests do not keep a session busy, so it moves back after 30 s.
    load_until_dedicated(&dev, &mut all, (8, MIB), 0);
    assert!(wait_until(WHOLE_BOUND, || connections(&dev).len() == SHARED));
    load_until_dedicated(&dev, &mut all, SMALL_REQUESTS, 2);
    assert_eq!(sessions(&dev), sessions_before);

    let line = dev.kill("node-1");
    dev.restart("node-1", &line);
    load_until_dedicated(&dev, &mut all, SMALL_REQUESTS, 2);
    // The new sessions have had no long request, so they have no bulk lanes.
    assert!(wait_until(WHOLE_BOUND, || connections(&dev).len() == 1 + 2));
}

#[test]
fn session_on_a_relay_gets_a_dedicated_connection_after_the_other_devices_are_removed() {
    let dev = start("auto");
    set_devices(&dev, &[dev.path().join("node-1/b")]);
    let [mut first, _all] = guests(&dev, "2");
    set_devices(&dev, &[]);
    load_until_dedicated(&dev, &mut first, SMALL_REQUESTS, 1);
}

#[test]
fn with_io_uring_hung_device_does_not_block_another_on_the_same_connection() {
    serve_beside_a_hanging_disk("io_uring");
}

#[test]
fn with_threads_hung_device_does_not_block_another_on_the_same_connection() {
    serve_beside_a_hanging_disk("threads");
}

fn serve_beside_a_hanging_disk(io_engine: &str) {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let backing = dir.path().join("backing");
    let mount = dir.path().join("mount");
    File::create(&backing).unwrap().set_len(1 << 30).unwrap();
    fs::create_dir(&mount).unwrap();
    let shim = Shim::start(&backing, &mount, 1).unwrap();
    let dev = start(io_engine);
    set_devices(&dev, &[shim.device()]);
    let before = handshakes(&dev);
    let [mut first, mut all] = guests(&dev, "2");

    assert_eq!(json(&dev, &["device", "list"])["devices"][1]["io_engine"], io_engine);
    shim.add(Rule::always(None, Effect::Stick)).unwrap();
    let data = vec![3; 32 * MIB as usize];
    all.submit(Command::Write { fua: false }, 0, 32 * MIB, &data).unwrap();
    let is_reported = || {
        write_and_read(&mut first, 2);
        json(&dev, &["status"])["waits"][0]["volume"] == "all"
    };
    assert!(wait_until(WHOLE_BOUND, is_reported));
    assert!(shim.waiting() > 0 && all.poll(Duration::from_millis(1)).unwrap().is_none());

    shim.heal();
    assert_eq!(all.poll(WHOLE_BOUND).unwrap().unwrap().error, 0);
    assert!(all.read(0, 32 * MIB) == data);
    assert_eq!(handshakes(&dev), before + SHARED as f64);
}

#[test]
fn shared_and_dedicated_connections_do_not_block_a_root_rotation() {
    let dev = start("auto");
    set_devices(&dev, &[dev.path().join("node-1/b")]);
    let mut guests = guests(&dev, "2");
    load_until_dedicated(&dev, &mut guests[1], SMALL_REQUESTS, 2);
    crate::root::replace_root(&dev);
    for guest in &mut guests {
        write_and_read(guest, 2);
    }
}
