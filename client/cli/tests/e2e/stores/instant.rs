//! A guest runs from a backup in a distant S3 server.

use std::time::{Duration, Instant};

use cairn_testkit::inject::proxy::Proxy;
use cairn_testkit::machine::{self, Guest, Machine};
use cairn_testkit::nbd::Connection;
use cairn_testkit::s3::Server;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use super::cluster;
use crate::support::cluster::json;

const GUEST_BOUND: Duration = Duration::from_secs(400);
const OUTAGE: Duration = Duration::from_secs(60);
/// Adds 30 ms to each request.
const DISTANCE: &str = "delay 15";

/// Installs a system with 40 files. Its init checks and copies one file after the other. Before files 11 and 21 it
/// waits until the test has written their number to the second disk.
const INSTALL: &str = r#"
must /sbin/mke2fs -q -t ext4 /dev/vda; must mount /dev/vda /mnt
must cp -a /bin /sbin /lib* /mnt; mkdir /mnt/dev
for n in $(seq 40); do head -c 1048576 /dev/urandom >/mnt/$n; md5sum </mnt/$n >/mnt/$n.sum; done
cat >/mnt/init <<'END'
status=0
for n in $(seq 40); do
    case $n in 11|21) until dd if=/dev/vdb count=1 iflag=direct 2>/dev/null | grep -q $n; do sleep 1; done; esac
    md5sum </$n | cmp - /$n.sum && cp /$n /$n.copy && sync || status=1
    echo "GUEST copied $n"
done
dmesg | grep -E 'I/O error|EXT4-fs error' && status=1
echo "GUEST-END status=$status"; poweroff -f
END
must umount /mnt
"#;

const BOOT: &str = "
must mount -t ext4 /dev/vda /mnt
must mount --move /dev /mnt/dev
exec switch_root /mnt /bin/sh /init
";

#[track_caller]
fn await_copy(vm: &mut Machine, number: u32) {
    let is_copied = |vm: &Machine| machine::said(&vm.console()).contains(&format!("copied {number}"));
    wait_until(GUEST_BOUND, || is_copied(vm) || vm.has_ended());
    assert!(is_copied(vm), "{}", vm.console());
}

#[test]
fn guest_boots_from_instant_restore_and_survives_mover_restart_and_store_outage() {
    let Some(guest) = Guest::new().filter(|_| tools::available(&[("qemu-img", "qemu-utils")])) else {
        return;
    };
    let Some(server) = Server::minio(false) else { return };
    server.create_bucket("backups", false);
    let proxy = Proxy::start((server.address().ip(), 0).into(), server.address(), 1).unwrap();
    let inject = |commands: &[&str]| commands.iter().for_each(|it| drop(proxy.handle_command(it).unwrap()));
    let section = server
        .section("s3", "backups/a")
        .replace(&server.address().to_string(), &proxy.address().to_string());
    let (mut dev, sh) = cluster("vm:128M");
    dev.add_store("s3", &section);
    guest.run(&dev.uri("vm"), INSTALL, &[], GUEST_BOUND).expect_success();
    sh.ok("cairn store init s3 --yes; cairn backup create vm --to s3; cairn backup restore vm@latest plain --store s3");

    // The rate holds the filling back, so that the guest depends on the store until its end.
    dev.add_store("s3", "rate = '16KiB'\n");
    inject(&[DISTANCE]);
    let began = Instant::now();
    sh.ok("cairn backup restore vm@latest now --store s3 --now");
    let usable = began.elapsed();
    Connection::open(&dev.socket(), "now").unwrap().read(0, 4096);
    println!(
        "the command took {usable:.2?}, and the first read {:.2?}",
        began.elapsed() - usable
    );

    // QEMU sends each write to both volumes, and fails if a read of them differs.
    let socket = sh.socket.display();
    let children = [("test", "now"), ("raw", "plain")].map(|(child, volume)| {
        format!(",{child}.driver=nbd,{child}.server.type=unix,{child}.server.path={socket},{child}.export={volume}")
    });
    let drive = format!("driver=blkverify{}", children.concat());
    let signal = format!("file={}/signal,format=raw,if=none,id=signal", sh.dir.display());
    sh.ok("truncate -s 4096 signal");
    let mut vm = guest.boot_with(
        &drive,
        BOOT,
        &[],
        &sh.dir,
        &["-drive", &signal, "-device", "virtio-blk-pci,drive=signal"],
    );
    await_copy(&mut vm, 10);
    sh.ok("echo 11 | dd of=signal conv=notrunc");
    await_copy(&mut vm, 11);
    let line = dev.kill("mover");
    dev.restart("mover", &line);
    await_copy(&mut vm, 20);

    inject(&["refuse", "drop"]);
    sh.ok("echo 21 | dd of=signal conv=notrunc");
    std::thread::sleep(OUTAGE);
    let is_reported = || {
        json(&dev, &["status"])["problems"]
            .to_string()
            .contains("origin-unreachable")
    };
    assert!(wait_until(GUEST_BOUND, is_reported));
    assert!(
        !vm.console().contains("copied 40"),
        "the guest has not needed the store"
    );
    inject(&["heal", DISTANCE]);
    vm.outcome(GUEST_BOUND).expect_success();
    assert!(wait_until(GUEST_BOUND, || !is_reported()));

    sh.ok("sed -i '/^rate = /d' conf/mover.toml");
    dev.add_store("s3", "");
    sh.ok("cairn volume flatten now");
    dev.kill("mover");
    sh.ok(r#"same "$(uri plain)" now"#);
}
