//! What libnbd and QEMU meet at the edges: odd sizes and offsets, refused requests, empty images, and a cluster that
//! starts after them.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{Guarded, PROGRAM_BOUND, run};
use cairn_testkit::tools;
use cairn_testkit::wait::{wait_for, wait_until};

use crate::nbd_clients::python_with_libnbd;
use crate::support::cluster::{json, log_of};
use crate::support::export::{Export, guest_certificate, qemu_credentials, qemu_disk};
use crate::support::{cairn, start_with};

const ODD_BYTES: usize = 1_001_472;
/// How long the metadata servers stay away: longer than the 15 s for which a command waits for them.
const META_AWAY: Duration = Duration::from_secs(17);

const PRELUDE: &str = r#"
import errno, nbd, random, sys
h = nbd.NBD()
h.add_meta_context("base:allocation")
h.connect_uri(sys.argv[1])
size = h.get_size()
def refused(expected, length, offset, flags=0):
    h.set_strict_mode(0)
    before = h.pread(512, size - 512)
    try:
        h.pwrite(b"x" * length, offset, flags)
    except nbd.Error as error:
        assert error.errnum == expected, error
    else:
        raise AssertionError("no error")
    assert h.pread(512, size - 512) == before
"#;

const REFUSED_WRITES: &str = "
refused(errno.ENOSPC, 1 << 20, size - 512)
refused(errno.ENOSPC, (1 << 20) + 1, size - 37)
refused(errno.EINVAL, 33 << 20, 0)
refused(errno.EINVAL, 1 << 20, 0, nbd.CMD_FLAG_NO_HOLE)
";

const ANY_BYTES: &str = r#"
assert (h.get_block_size(nbd.SIZE_MINIMUM), h.get_block_size(nbd.SIZE_PREFERRED)) == (1, 4096)
h.pwrite(b"x" * 100, 37)
assert h.pread(102, 36) == b"\0" + b"x" * 100 + b"\0"
h.pwrite(b"x", size - 1)
extents = []
h.block_status(size - 37, 37, lambda context, offset, entries, error: extents.extend(entries))
assert extents == [4096 - 37, 0, size - 4096 - size % 4096, 3, size % 4096, 0], extents
random.seed(1)
base = size - 30000
model = bytearray(h.pread(30000, base))
for step in range(90):
    at = random.randrange(30000)
    length = min(random.randrange(1, 15000), 30000 - at)
    data = random.randbytes(length) if step % 3 == 2 else bytes(length)
    h.pwrite(data, base + at) if step % 3 == 2 else [h.trim, h.zero][step % 3](length, base + at)
    model[at:at + length] = data
    assert h.pread(30000, base) == model, step
"#;

#[track_caller]
fn libnbd(uri: &str, script: &str) {
    let mut python = Command::new(python_with_libnbd().unwrap());
    run(python.args(["-c", &format!("{PRELUDE}{script}\nh.shutdown()"), uri])).expect_success();
}

#[track_caller]
fn volume(dev: &Dev, args: &[&str]) {
    run(dev.cairn(&["volume"]).args(args)).expect_success();
}

#[test]
fn real_clients_can_use_unaligned_sizes_and_offsets() {
    let has_libnbd = python_with_libnbd().is_some() || tools::skip("needs the package python3-libnbd");
    if !has_libnbd
        || !tools::available(&[
            ("qemu-img", "qemu-utils"),
            ("qemu-storage-daemon", "qemu-system-common"),
        ])
    {
        return;
    }
    let mut dev = start_with(
        DevOptions::new(cairn())
            .volumes(&["demo:64Mi", "tiny:512"])
            .args(&["--metas", "1"]),
    );
    sizes_are_exact_or_refused_with_the_nearest(&dev);
    a_refused_write_leaves_the_connection_alive(&dev);
    a_disk_of_an_odd_size_is_mirrored_copied_and_grown(&dev, "plain", &[]);
    a_disk_of_an_odd_size_is_mirrored_copied_and_grown(&dev, "secret", &["--encrypt"]);
    volume(&dev, &["copy", "tiny", "tiny-copy"]);
    zeroes_over_nothing_are_not_written(&mut dev);
}

fn sizes_are_exact_or_refused_with_the_nearest(dev: &Dev) {
    for (size, bytes) in [("1Gi", 1 << 30), ("1.5GiB", 3 << 29), ("1e9", 1_000_000_000)] {
        assert_eq!(
            json(dev, &["volume", "create", &format!("v{bytes}"), size])["size_bytes"],
            bytes
        );
    }
    for (size, nearest) in [("1.1Gi", "1181115904 or 1181116416"), ("1000000", "999936 or 1000448")] {
        for command in [["create", "inexact"], ["resize", "tiny"]] {
            let ran = run(dev.cairn(&["volume"]).args(command).arg(size));
            assert!(ran.status.code() == Some(2) && ran.err.contains(nearest), "{ran:#?}");
        }
    }
}

fn a_refused_write_leaves_the_connection_alive(dev: &Dev) {
    libnbd(&dev.uri("demo"), REFUSED_WRITES);
    let export = Export::start(&mut dev.cairn(&[
        "serve",
        "export",
        "--read-only",
        "--plain-tcp",
        "--nbd-tcp",
        "127.0.0.1:0",
    ]));
    libnbd(
        &format!("nbd://127.0.0.1:{}/demo", export.port()),
        "refused(errno.EPERM, 16 << 20, 0)",
    );
}

fn a_disk_of_an_odd_size_is_mirrored_copied_and_grown(dev: &Dev, name: &str, flags: &[&str]) {
    volume(dev, &[&["create", name, &ODD_BYTES.to_string()], flags].concat());
    libnbd(&dev.uri(name), ANY_BYTES);
    let image = format!("{}/odd.raw", dev.path().display());
    fs::write(&image, Vec::from_iter((1..=251u8).cycle().take(ODD_BYTES))).unwrap();
    mirror(dev, &image, name);
    let copy = format!("{name}-copy");
    volume(dev, &["copy", name, &copy]);
    volume(dev, &["resize", name, &(ODD_BYTES + 4608).to_string()]);
    for (name, grown) in [(copy.as_str(), 0), (name, 4608)] {
        libnbd(
            &dev.uri(name),
            &format!("assert h.pread(size, 0) == open('{image}', 'rb').read() + bytes({grown})"),
        );
    }
}

/// QEMU's storage migration from a file to a volume.
fn mirror(dev: &Dev, image: &str, volume: &str) {
    let monitor = dev.path().join(volume);
    let socket = dev.socket();
    let mut command = Command::new("qemu-storage-daemon");
    command.args([
        format!("--blockdev=file,node-name=old,filename={image}"),
        format!(
            "--blockdev=nbd,node-name=new,server.type=unix,server.path={},export={volume}",
            socket.display()
        ),
        format!("--chardev=socket,id=qmp,server=on,wait=off,path={}", monitor.display()),
        "--monitor=chardev=qmp".to_string(),
    ]);
    let _daemon = Guarded::new(command.spawn().unwrap());
    let mut qmp = wait_for(PROGRAM_BOUND, || UnixStream::connect(&monitor).ok()).unwrap();
    qmp.set_read_timeout(Some(PROGRAM_BOUND)).unwrap();
    let mut lines = BufReader::new(qmp.try_clone().unwrap()).lines().map(Result::unwrap);
    let job = r#"{"execute":"blockdev-mirror","arguments":{"job-id":"j","device":"old","target":"new","sync":"full"}}"#;
    for (request, awaited) in [
        ("", "QMP"),
        (r#"{"execute":"qmp_capabilities"}"#, "return"),
        (job, "BLOCK_JOB_READY"),
    ] {
        qmp.write_all(request.as_bytes()).unwrap();
        let line = lines
            .find(|line| line.contains(awaited) || line.contains("error"))
            .unwrap();
        assert!(line.contains(awaited), "{line}");
    }
}

fn zeroes_over_nothing_are_not_written(dev: &mut Dev) {
    let image = dev.path().join("empty.raw");
    File::create(&image).unwrap().set_len(512 << 30).unwrap();
    volume(dev, &["create", "empty", "512Gi", "--encrypt"]);
    let uri = dev.uri("empty");
    libnbd(&uri, "h.pwrite(b'x' * 4096, 40 << 30)");
    run(Command::new("qemu-img")
        .args(["convert", "-n", "-f", "raw", "-O", "raw"])
        .arg(&image)
        .arg(&uri))
    .expect_success();
    libnbd(&uri, "assert h.pread(4096, 40 << 30) == bytes(4096)");
    // The image took 16,384 requests, one after the other. All other stories together need a few hundred commits.
    dev.kill("node-1");
    let device = crate::support::cluster::device_file(dev, "node-1");
    let found = json(dev, &["device", "inspect", device.to_str().unwrap()]);
    assert!(
        found["log"]["last_commit"]
            .as_u64()
            .is_some_and(|commits| commits < 1000),
        "{found}"
    );
}

#[test]
fn exports_and_their_clients_wait_for_metadata_servers_that_start_last() {
    if !tools::available(&[("qemu-io", "qemu-utils"), ("nbdinfo", "libnbd-bin")]) {
        return;
    }
    let mut dev = start_with(
        DevOptions::new(cairn())
            .volumes(&["near:8M", "far:8M"])
            .args(&["--metas", "1"]),
    );
    let certificate = qemu_credentials(&guest_certificate(&dev, "vm", "far", &[]));
    let meta = dev.kill("meta-1");
    let export = dev.kill("export");
    dev.restart("export", &export);
    let remote = Export::with_tls(&dev);
    assert!(wait_until(PROGRAM_BOUND, || UnixStream::connect(dev.socket()).is_ok()));
    let near = dev.uri("near");
    let far = qemu_disk(remote.port(), "far:vm");
    let none = dev.uri("none");
    let io = ["-c", "write -P 7 0 4k", "-c", "read -P 7 0 4k"];
    std::thread::scope(|scope| {
        let served = [
            scope.spawn(|| run(Command::new("qemu-io").args(io).args(["-f", "raw", &near]))),
            scope.spawn(|| {
                run(Command::new("qemu-io")
                    .args(io)
                    .args(["--object", &certificate, "--image-opts", &far]))
            }),
            scope.spawn(|| run(Command::new("nbdinfo").args(["--size", &near]))),
        ];
        let unknown = scope.spawn(|| run(Command::new("nbdinfo").args(["--size", &none])));
        let is_told = || log_of(&dev, "export").contains("NBD clients are waiting: the metadata servers");
        assert!(wait_until(PROGRAM_BOUND, is_told));
        let has_given_up = || served.iter().any(|client| client.is_finished());
        assert!(!wait_until(META_AWAY, has_given_up), "{}", log_of(&dev, "export"));
        assert!(!unknown.is_finished(), "only meta knows that there is no such volume");
        dev.restart("meta-1", &meta);
        served
            .into_iter()
            .for_each(|client| drop(client.join().unwrap().expect_success()));
        assert!(!unknown.join().unwrap().status.success());
    });
}
