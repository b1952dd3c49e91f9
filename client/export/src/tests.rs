//! NBD connections on a driver with stand-ins for its core and for meta.

mod certificates;
mod client;
mod holders;
mod room;
mod threads;

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::ops::{Deref, DerefMut};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command as Process;
use std::sync::{Arc, Mutex};

use bytes::{Buf, BufMut};
use cairn_client::driver::ShutdownSummary;
use cairn_client::driver::limits::GUEST_BYTES_MAX;
use cairn_client::driver::testing::{BOUND, HOST, Rig, SIZE, Shared, wait};
use cairn_proto::ids::VolumeId;
use cairn_testkit::tools;

use self::client::*;
use crate::server::BoundExport;
use crate::{ExportConfig, ListenAddress};

/// An export with two volumes, a unix socket and a TCP port.
struct World {
    rig: Rig,
    port: u16,
    dir: tempfile::TempDir,
}

impl World {
    fn start() -> World {
        World::with_threads(1)
    }

    fn with_threads(threads: usize) -> World {
        let mut config = ExportConfig::default();
        (config.access.plain_tcp, config.threads) = (true, Some(threads));
        World::with(config)
    }

    fn with(config: ExportConfig) -> World {
        World::of(HOST.clone(), config)
    }

    fn of(identity: cairn_trust::Identity, mut config: ExportConfig) -> World {
        let dir = tempfile::tempdir().unwrap();
        config.listen = vec![
            ListenAddress::Unix(dir.path().join("sock")),
            ListenAddress::Tcp("127.0.0.1:0".parse().unwrap()),
        ];
        config.threads.get_or_insert(1);
        let parts = BoundExport::bind(crate::shared::ExportState::new(config).into(), Vec::new()).unwrap();
        let ListenAddress::Tcp(address) = parts.addresses[1] else {
            unreachable!()
        };
        let rig = Rig::start(identity, &parts.settings, parts.frontends);
        let port = address.port();
        World { rig, port, dir }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("sock")
    }

    fn client(&self) -> Client {
        Client::connect(&self.socket(), "disk")
    }
}

impl Deref for World {
    type Target = Rig;

    fn deref(&self) -> &Rig {
        &self.rig
    }
}

impl DerefMut for World {
    fn deref_mut(&mut self) -> &mut Rig {
        &mut self.rig
    }
}

#[test]
fn write_on_one_connection_is_visible_on_another_over_both_socket_kinds() {
    let world = World::start();
    let mut unix = world.client();
    let mut tcp = Client::connect_tcp(world.port);
    let data: Vec<u8> = (0..3 << 20).map(|i| (i % 251) as u8).collect();
    unix.write_at(4096, &data);
    assert!(tcp.read_at(4096, data.len()) == data);
    tcp.write_at(512, &[9; 512]);
    assert_eq!(unix.read_at(512, 512), [9; 512]);
    assert_eq!(world.count("open disk"), 1, "one volume for both");
}

#[test]
fn volume_is_open_from_export_selection_until_last_connection_closes() {
    let world = World::start();
    let mut first = world.client();
    let second = world.client();
    world.wait_for_event("open disk");
    drop(second);
    first.write_at(0, &[1; 4096]);
    assert_eq!(world.count("close"), 0);
    first.send(DISC, 0, 0, 0, &[]);
    assert!(first.is_closed());
    world.wait_for_event("close");
    wait("the volume is closed", || world.shared().closing.is_empty());

    // Whoever comes while it is being closed waits until it can be opened again.
    world.change(|shared| shared.hold_closing = true);
    drop(world.client());
    wait("the second close", || world.count("close") == 2);
    let mut early = world.client();
    early.send(READ, 5, 0, 512, &[]);
    let mut other = Client::connect(&world.socket(), "other");
    other.write_at(0, &[2; 512]);
    assert_eq!(world.count("open disk"), 2);
    world.change(|shared| shared.hold_closing = false);
    assert_eq!(early.reply(), (0, 5));
    assert_eq!(early.read(512), [1; 512]);
    assert_eq!(world.count("open disk"), 3);
}

#[test]
fn pipelined_requests_get_replies_in_volume_completion_order() {
    let world = World::start();
    let mut client = world.client();
    world.change(|shared| shared.hold = true);
    for cookie in 0..100 {
        client.send(WRITE, cookie, cookie * 4096, 4096, &[cookie as u8; 4096]);
    }
    wait("all are in flight", || world.shared().held.len() == 100);
    world.change(|shared| {
        shared.held.reverse();
        shared.hold = false;
    });
    for cookie in (0..100).rev() {
        assert_eq!(client.reply(), (0, cookie));
    }
    assert_eq!(client.read_at(99 * 4096, 4096), [99; 4096]);
}

#[test]
fn an_unknown_export_is_refused_and_an_open_one_needs_no_metadata_server() {
    let world = World::start();
    let try_go = |export: &str| {
        let stream = Box::new(UnixStream::connect(world.socket()).unwrap());
        Client { stream }.go(export).map(drop)
    };
    assert!(try_go("none").unwrap_err().contains("volume not found"));
    assert!(try_go("").unwrap_err().contains("volume not found"));
    let _open = world.client();
    world.wait_for_event("open disk");
    world.change(|shared| shared.meta_down = true);
    try_go("disk").unwrap();
}

#[test]
fn only_listed_volumes_are_served_and_default_needs_no_name() {
    let only = Some(["disk".to_string()].into());
    let default_export = Some("disk".to_string());
    let world = World::with(ExportConfig {
        only,
        default_export,
        read_only: true,
        ..ExportConfig::default()
    });
    let stream = Box::new(UnixStream::connect(world.socket()).unwrap());
    assert!(Client { stream }.go("other").is_err());
    let mut client = Client::connect(&world.socket(), "");
    client.send(WRITE, 1, 0, 512, &[1; 512]);
    assert_eq!(client.reply(), (1, 1), "read-only");
    assert_eq!(client.read_at(0, 512), [0; 512]);
}

#[test]
fn malformed_input_closes_only_the_offending_connection() {
    let world = World::start();
    let mut client = world.client();
    let mut peer = UnixStream::connect(world.socket()).unwrap();
    peer.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    peer.read_to_end(&mut answer).unwrap();
    assert_eq!(answer.len(), 18, "the greeting and no more");
    let mut broken = world.client();
    broken.stream.write_all(&[0x5a; 5000]).unwrap();
    assert!(broken.is_closed());
    client.write_at(0, &[1; 512]);
}

#[test]
fn graceful_shutdown_completes_requests_and_releases_volume() {
    let mut world = World::start();
    let mut client = world.client();
    let mut idle = world.client();
    world.change(|shared| shared.hold = true);
    client.send(WRITE, 1, 0, 4096, &[6; 4096]);
    world.wait_for_event("write 0+4096");
    let ended = world.shut_down();
    assert!(idle.is_closed());
    client.send(WRITE, 2, 4096, 4096, &[6; 4096]);
    world.change(|shared| shared.hold = false);
    assert_eq!(client.reply(), (0, 1));
    assert!(client.is_closed(), "what came too late is not answered");
    assert_eq!(
        ended.join().unwrap(),
        Ok(ShutdownSummary {
            unfinished: 0,
            unreleased: 0
        })
    );
    assert!(world.shared().events.contains(&"close".to_string()));
    assert!(!world.socket().exists(), "the socket's file is gone");
}

#[test]
fn fio_and_nbdcopy_verify_their_writes() {
    if !tools::available(&[("fio", "fio"), ("nbdcopy", "libnbd-bin")]) {
        return;
    }
    let world = World::start();
    let uri = cairn_testkit::nbd::uri(&world.socket(), "disk");
    let run = |program: &str, args: &[&str]| {
        let output = Process::new("timeout")
            .arg("60")
            .arg(program)
            .args(args)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    let aux = format!("--aux-path={}", world.dir.path().display());
    let fio_uri = format!("--uri={uri}");
    run(
        "fio",
        &[
            "--name=verify",
            "--ioengine=nbd",
            "--rw=randrw",
            "--bsrange=512-256k",
            "--bs_unaligned=0",
            "--blockalign=512",
            "--iodepth=32",
            "--size=16M",
            "--verify=crc32c",
            "--randseed=5",
            &aux,
            &fio_uri,
        ],
    );
    let path = |name: &str| world.dir.path().join(name).display().to_string();
    let image: Vec<u8> = (0..SIZE)
        .map(|i| if i % 50_000 < 20_000 { (i % 249) as u8 } else { 0 })
        .collect();
    std::fs::write(path("in"), &image).unwrap();
    run("nbdcopy", &["--connections=4", &path("in"), &uri]);
    run("nbdcopy", &["--connections=4", &uri, &path("out")]);
    assert!(std::fs::read(path("out")).unwrap() == image);
}
