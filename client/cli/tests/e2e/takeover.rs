//! A new export process takes over from the old one. The clients here never connect again, unless a test says so.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use cairn_export::takeover::Message;
use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::{self, ANSWER_BOUND, Connection};
use cairn_testkit::process::{self, PROGRAM_BOUND, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::one_guest::{Io, wait_unused};
use crate::support::cluster::{ends, events, is_held};
use crate::support::export::{Export, guest_certificate, qemu_credentials, qemu_disk};
use crate::support::start;

const WRITE: nbd::Command = nbd::Command::Write { fua: false };
const EIO: u32 = 5;

fn command(dev: &Dev) -> Command {
    let mut command = dev.cairn(&["serve", "export", "--take-over", "--threads=2", "--plain-tcp"]);
    command
        .args(["--nbd-tcp=127.0.0.1:0", "--dir"])
        .arg(dev.path().join("x"));
    command
}

fn socket(dev: &Dev) -> PathBuf {
    dev.path().join("x/nbd.sock")
}

fn open(dev: &Dev, export: &str) -> Connection {
    Connection::open(&socket(dev), export).unwrap()
}

/// The client speaks to a relay.
fn open_tcp(export: &Export, name: &str) -> Connection {
    let dir = tempfile::tempdir().unwrap();
    let far = TcpStream::connect(("127.0.0.1", export.port())).unwrap();
    let listener = UnixListener::bind(dir.path().join("s")).unwrap();
    far.set_nodelay(true).unwrap();
    let copy = |from: &mut dyn io::Read, to: &mut dyn io::Write| io::copy(from, to);
    thread::spawn(move || {
        let near = listener.accept().unwrap().0;
        thread::scope(|scope| {
            scope.spawn(|| (copy(&mut &near, &mut &far), far.shutdown(Shutdown::Write)));
            drop((copy(&mut &far, &mut &near), near.shutdown(Shutdown::Both)));
        });
    });
    Connection::open(&dir.path().join("s"), name).unwrap()
}

#[track_caller]
fn replace(dev: &Dev, export: &mut Export) {
    std::mem::replace(export, Export::start(&mut command(dev))).expect_end();
}

/// Writes several blocks at a time, and reads them back.
struct Writer(mpsc::Sender<()>, JoinHandle<Duration>);

impl Writer {
    fn start(mut disk: Connection, offset: u64) -> Writer {
        // The last one fits into no socket, so a pause finds it half read.
        const PIECES: [(u64, u32); 4] = [(0, 4096), (4096, 4096), (8192, 512), (16384, 300 << 10)];
        let (stop, stopped) = mpsc::channel();
        disk.write(offset, &[0; 4096]);
        let work = move || {
            let mut longest = Duration::ZERO;
            for byte in (1..=u8::MAX).cycle() {
                let is_last = stopped.recv_timeout(Duration::from_millis(5)) != Err(mpsc::RecvTimeoutError::Timeout);
                let began = Instant::now();
                for (at, length) in PIECES {
                    disk.submit(WRITE, offset + at, length, &vec![byte; length as usize])
                        .unwrap();
                }
                for _ in PIECES {
                    assert_eq!(disk.poll(ANSWER_BOUND).unwrap().unwrap().error, 0);
                }
                for (at, length) in PIECES {
                    assert!(disk.read(offset + at, length) == vec![byte; length as usize]);
                }
                longest = longest.max(began.elapsed());
                if is_last {
                    break;
                }
            }
            longest
        };
        Writer(stop, thread::spawn(work))
    }

    fn finish(self) {
        drop(self.0);
        println!("the longest round took {:?}", self.1.join().unwrap());
    }
}

#[test]
fn takeover_passes_connections_between_processes() {
    let dev = start(&["unix:8M", "named:8M", "plain:8M", "idle:8M", "unused:8M", "tls:8M"]);
    ends(&dev, 0, "volume create shared 8M --shared --encrypt");
    for volume in ["plain", "idle"] {
        ends(&dev, 0, &format!("volume set {volume} --tcp-without-id"));
    }
    let mut export = Export::start(&mut command(&dev));
    let mut idle = open(&dev, "idle:a");
    let mut unused = open(&dev, "unused");
    idle.write(0, b"old");
    ends(&dev, 0, "snapshot create idle@old");
    idle.write(0, b"new");
    let mut snapshot = open(&dev, "idle@old");
    ends(&dev, 0, "volume rename idle renamed --force");

    let local = ["unix", "unix", "shared:a", "shared:b"].map(|name| open(&dev, name));
    let remote = ["named:a", "plain", "plain"].map(|name| open_tcp(&export, name));
    let disks = local.into_iter().chain(remote).zip(0..);
    let writers = Vec::from_iter(disks.map(|(disk, n)| Writer::start(disk, n << 20)));
    for _ in 0..3 {
        replace(&dev, &mut export);
    }
    writers.into_iter().for_each(Writer::finish);

    assert_eq!(
        (snapshot.read(0, 3), snapshot.try_write(0, b"x").unwrap().is_err()),
        (b"old".to_vec(), true)
    );
    assert!(!is_held(&dev, "unused"));
    unused.write(0, b"first");
    // The idle guest has claimed, so its goodbye counts.
    assert!(wait_until(PROGRAM_BOUND, || is_held(&dev, "renamed")));
    drop(idle);
    wait_unused(&dev, "renamed");
    assert_eq!(events(&dev).get("taken-over"), None);

    a_lost_disk_stays_lost(&dev, &mut export);
    if tools::available(&[("qemu-io", "qemu-utils")]) {
        qemu_keeps_its_options_and_connects_again_for_tls(&dev, &mut export);
    }
}

/// D9. The old process has not noticed the loss, but for the first connection.
fn a_lost_disk_stays_lost(dev: &Dev, export: &mut Export) {
    let mut losers = [
        open_tcp(export, "renamed"),
        open(dev, "unix:z"),
        open_tcp(export, "named:z"),
        open_tcp(export, "plain"),
        open(dev, "shared:z"),
    ];
    losers.iter_mut().for_each(|it| it.write(0, b"lost"));
    // The guest over TCP has only turned to another export (D4).
    let names = ["renamed:w", "unix:w", "named:z", "plain:w", "shared:w"];
    let mut winners = names.map(|name| Connection::open(&dev.socket(), name).unwrap());
    process::freeze(export.pid());
    for volume in ["renamed", "unix", "plain", "shared"] {
        ends(dev, 0, &format!("volume evict {volume} --yes"));
    }
    winners.iter_mut().for_each(|it| it.write(0, b"kept"));
    process::resume(export.pid());
    assert_eq!(losers[0].try_write(0, b"late").unwrap(), Err(EIO));
    replace(dev, export);
    assert_eq!(losers[0].try_write(0, b"late").unwrap(), Err(EIO));
    for ((loser, winner), name) in losers.iter_mut().zip(&mut winners).zip(names) {
        assert!(!matches!(loser.try_write(0, b"late"), Ok(Ok(()))), "{name}");
        winner.write(4096, b"more");
        assert_eq!(winner.read(0, 4), b"kept", "{name}");
    }
}

fn qemu_keeps_its_options_and_connects_again_for_tls(dev: &Dev, export: &mut Export) {
    let credentials = qemu_credentials(&guest_certificate(dev, "guest", "tls", &[]));
    let disk = qemu_disk(export.port(), "tls:a") + ",file.reconnect-delay=600";
    let mut secure = Io::with(&["--object", &credentials, "--image-opts", &disk]);
    let mut plain = Io::with(&[
        "--image-opts",
        &format!("driver=nbd,path={},export=unix", socket(dev).display()),
    ]);
    secure.does("write", 1);
    plain.does("write", 2);
    replace(dev, export);
    std::fs::remove_file(socket(dev)).unwrap();
    secure.does("read", 1);
    // These need structured replies, and `base:allocation`.
    plain.does("read", 2).send("alloc 1M 4k");
    assert!(plain.answer().contains("4096/4096"), "{}", plain.answer());
}

/// Plays the new process.
struct Impostor(UnixStream);

impl Impostor {
    fn connect(dev: &Dev) -> Impostor {
        let stream = UnixStream::connect(dev.path().join("x/nbd.sock.takeover")).unwrap();
        stream.set_read_timeout(Some(PROGRAM_BOUND)).unwrap();
        Impostor(stream)
    }

    fn say(&mut self, message: &Message) -> Message {
        let body = message.encode();
        self.send(&[&(body.len() as u32).to_le_bytes()[..], &body].concat())
    }

    fn send(&mut self, bytes: &[u8]) -> Message {
        let mut length = [0; 4];
        self.0.write_all(bytes).unwrap();
        self.0.read_exact(&mut length).unwrap();
        let mut body = vec![0; u32::from_le_bytes(length) as usize];
        self.0.read_exact(&mut body).unwrap();
        Message::decode(&body).unwrap()
    }
}

#[test]
fn failed_export_takeover_does_not_affect_guests() {
    let dev = start(&["a:8M", "b:8M"]);
    let export = Export::start(&mut command(&dev));
    let mut guest = open(&dev, "a:guest");
    guest.write(0, b"one");
    the_new_process_ends_at_each_message(&dev, &export, &mut guest);
    for (option, why) in [("--volume=b", "does not serve `a`"), ("--read-only", "read-only")] {
        let ran = run(command(&dev).arg(option));
        assert!(!ran.status.success() && ran.err.contains(why), "{ran:?}");
    }

    // A reader keeps `a` in the old process, while `b` moves. The new process dies.
    let mut reader = open(&dev, "a:reader");
    let mut moved = open(&dev, "b");
    reader.read(4096, 1);
    let new = half_replace(&dev, &export, "while a guest has it attached");
    let third = run(&mut command(&dev));
    assert!(third.err.contains("another takeover"), "{third:?}");
    let failures = export.log().matches("this process continues to serve").count();
    moved_to(&new, &mut moved);
    drop(new);
    export.expect_log("this process continues to serve", failures + 1);
    guest.write(0, b"two");
    assert_eq!(reader.read(0, 3), b"two");
    assert!(moved.try_read(0, 1).is_err());
    ends(&dev, 0, &format!("attach b --dir {}/x", dev.path().display()));

    // The old one dies.
    let mut moved = open(&dev, "b");
    let new = half_replace(&dev, &export, "while a guest has it attached");
    moved_to(&new, &mut moved);
    drop(export);
    assert_eq!(open(&dev, "a:guest").read(0, 3), b"two");
    a_volume_with_a_waiting_write_moves_later(&dev, new, moved);
}

/// Starts a process, from which the old one keeps a volume for this reason.
fn half_replace(dev: &Dev, old: &Export, why: &str) -> Export {
    let before = old.log().matches(why).count();
    let new = Export::start(&mut command(dev));
    old.expect_log(why, before + 1);
    new
}

fn moved_to(export: &Export, disk: &mut Connection) {
    let has_attached = || {
        disk.write(0, b"moved");
        export.log().contains("volume attached")
    };
    assert!(wait_until(PROGRAM_BOUND, has_attached), "{}", export.log());
}

fn the_new_process_ends_at_each_message(dev: &Dev, export: &Export, guest: &mut Connection) {
    let refusal = |answer| match answer {
        Message::Refused(why) => why,
        other => panic!("{other:?}"),
    };
    let hello = |versions, cluster: &str| Message::Hello {
        versions,
        cluster: cluster.to_string(),
    };
    assert!(refusal(Impostor::connect(dev).send(&[0xff; 4])).contains("too long"));
    assert!(refusal(Impostor::connect(dev).say(&hello(98..=99, ""))).contains("one release at a time"));
    let foreign = refusal(Impostor::connect(dev).say(&hello(1..=99, "")));
    let cluster = foreign.split(['(', ')']).nth(1).unwrap();
    for answers in 0.. {
        let mut new = Impostor::connect(dev);
        let welcome = new.say(&hello(1..=99, cluster));
        let last = (0..answers).fold(welcome, |_, _| new.say(&Message::Ok));
        // The guest goes on while the new process is silent, too.
        guest.write(4096, &[answers]);
        drop(new);
        export.expect_log("this process continues to serve", usize::from(answers) + 4);
        assert_eq!(open(dev, "a:guest").read(4096, 1), [answers]);
        if matches!(last, Message::Connection(_)) {
            return;
        }
    }
}

/// TK1 and TK2: a second connection must not attach the volume in the new process, or the waiting write would fail.
fn a_volume_with_a_waiting_write_moves_later(dev: &Dev, old: Export, mut guest: Connection) {
    let nodes = ["node-1", "node-2", "node-3"].map(|node| dev.pid(node));
    nodes.into_iter().for_each(process::freeze);
    guest.submit(WRITE, 0, 4096, &[7; 4096]).unwrap();
    let new = half_replace(dev, &old, "did not complete in time");
    let mut second = nbd::hello(&socket(dev), PROGRAM_BOUND).unwrap();
    nbd::send_option(&mut second, 7, b"\0\0\0\x01b\0\0").unwrap();
    new.expect_log("has not yet handed this volume over", 1);
    nodes.into_iter().for_each(process::resume);
    assert_eq!(guest.poll(ANSWER_BOUND).unwrap().unwrap().error, 0);
    old.expect_end();
    assert_eq!(guest.read(0, 4096), [7; 4096]);
    assert_eq!(nbd::read_option_reply(&mut second).unwrap().0, 3);
}
