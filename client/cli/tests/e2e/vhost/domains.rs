//! With `libvirt = true`, a process of another user gets only the disks of its own domain. The tests write libvirt's
//! files themselves, and run the real `cairn-domains`. `.ci/hosts/steps/isolation` has the real libvirt.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairn_export::limits::{SOCKETS_PER_PROCESS_MAX, VHOST_SOCKETS_MAX};
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::process::{Guarded, PROGRAM_BOUND, Ran, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::support::cairn;
use crate::support::cluster::json;
use crate::support::export::Export;

/// The user of all QEMU processes, and the group of the sockets.
const QEMU_ID: u32 = 54_321;
const SERVICE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/libvirt/cairn-domains");
/// Starts a program as libvirt does: with the lock of its pid file, and as the user of QEMU.
const LAUNCHER: &str = "import fcntl, os, sys
file = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
os.write(file, str(os.getpid()).encode())
fcntl.lockf(file, fcntl.LOCK_EX)
os.set_inheritable(file, True)
os.setgroups([])
os.setgid(int(sys.argv[2]))
os.setuid(int(sys.argv[2]))
os.execvp(sys.argv[3], sys.argv[3:])";

struct Hypervisor {
    dev: Dev,
    /// Number of times that the export has listed the domains.
    listings: Arc<AtomicUsize>,
}

impl Hypervisor {
    /// Starts a cluster with the volumes `own` and `other`. Returns `None` if the test can't run here.
    fn start() -> Option<Hypervisor> {
        let has_tools = tools::available(&[
            ("qemu-io", "qemu-utils"),
            ("qemu-system-x86_64", "qemu-system-x86"),
            ("python3", "python3"),
        ]);
        if !(has_tools && (rustix::process::geteuid().is_root() || tools::skip("needs root, for other users"))) {
            return None;
        }
        // Other users may not reach the build's directory.
        let dir = DevDir::new(Path::new("/var/tmp")).unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o700)).unwrap();
        let options = DevOptions::new(cairn()).volumes(&["own:8M", "other:8M"]);
        let options = options.args(&["--metas", "1", "--socket-group", &QEMU_ID.to_string()]);
        let hypervisor = Hypervisor {
            dev: Dev::start(options, dir).unwrap_or_else(|error| panic!("{error}")),
            listings: Arc::default(),
        };
        for dir in ["x", "x/vhost", "running", "defined"] {
            fs::create_dir(hypervisor.path(dir)).unwrap();
            fs::set_permissions(hypervisor.path(dir), Permissions::from_mode(0o755)).unwrap();
        }
        let socket = UnixListener::bind(hypervisor.path("cairn-domains.sock")).unwrap();
        let dirs = [hypervisor.path("running"), hypervisor.path("defined")];
        let listings = hypervisor.listings.clone();
        std::thread::spawn(move || {
            for stream in socket.incoming() {
                let stream = OwnedFd::from(stream.unwrap());
                Command::new(SERVICE).args(&dirs).stdout(stream).status().unwrap();
                listings.fetch_add(1, Ordering::SeqCst);
            }
        });
        Some(hypervisor)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dev.path().join(name)
    }

    fn export_command(&self, users: &str) -> Command {
        let dir = self.dev.path().display();
        let common = fs::read_to_string(self.path("cairn.toml")).unwrap();
        let own = format!(
            "[export]\nlibvirt = true\ndir = '{dir}/x'\nsocket_group = '{QEMU_ID}'\n\
             helper_socket = '{dir}/cairn-libvirt.sock'\n{users}"
        );
        fs::write(self.path("x.toml"), format!("{common}\n{own}\n")).unwrap();
        let mut export = Command::new(cairn());
        export.args(["serve", "export", "--config"]).arg(self.path("x.toml"));
        export
    }

    fn socket(&self, name: &str) -> PathBuf {
        self.path(&format!("x/vhost/{name}.sock"))
    }

    fn vhost_disk(&self, name: &str) -> String {
        format!("<source type='unix' path='{}'/>", self.socket(name).display())
    }

    fn nbd_disk(&self, name: &str) -> String {
        let socket = self.path("x/nbd.sock");
        let host = format!("<host transport='unix' socket='{}'/>", socket.display());
        format!("<source protocol='nbd' name='{name}'>\n{host}\n</source>")
    }

    /// Writes the XML of a domain with one disk. Its metadata imitates the disks of the volume `other`.
    fn define(&self, file: &str, source: &str) {
        let devices = |source: &str| format!("<devices>\n<disk device='disk'>\n{source}\n</disk>\n</devices>");
        let forged = devices(&format!("{}\n{}", self.nbd_disk("other"), self.vhost_disk("other")));
        let xml = format!(
            "<domain>\n<metadata>\n{forged}\n</metadata>\n{}\n</domain>\n",
            devices(source)
        );
        fs::write(self.path("draft"), xml).unwrap();
        fs::rename(self.path("draft"), self.path(file)).unwrap();
    }

    /// Returns a command that runs the shell's `line` as the user of QEMU, and as `domain` if that is given.
    fn command(&self, domain: Option<&str>, line: &str) -> Command {
        let pid_file = domain.map_or("unrelated".to_string(), |name| format!("running/{name}.pid"));
        let mut command = Command::new("python3");
        command.args(["-c", LAUNCHER]).arg(self.path(&pid_file));
        command.args([&QEMU_ID.to_string(), "sh", "-c", &format!("exec {line}")]);
        command.current_dir("/");
        command
    }

    fn nbd_uri(&self, volume: &str) -> String {
        format!("'nbd+unix:///{volume}?socket={}'", self.path("x/nbd.sock").display())
    }

    fn write_over_nbd(&self, domain: Option<&str>, volume: &str) -> Ran {
        let line = format!("qemu-io -f raw -c 'write 0 4k' {}", self.nbd_uri(volume));
        run(&mut self.command(domain, &line))
    }

    fn qemu_line(&self, socket: &str) -> String {
        format!(
            "qemu-system-x86_64 -nodefaults -display none -m 32M -machine memory-backend=m \
             -object memory-backend-memfd,id=m,size=32M,share=on -chardev socket,id=c,path={},reconnect=1 \
             -device vhost-user-blk-pci,chardev=c",
            self.socket(socket).display()
        )
    }

    fn can_start_vm(&self, domain: Option<&str>, socket: &str) -> bool {
        let line = format!("{} -S -monitor stdio <<END\nquit\nEND", self.qemu_line(socket));
        run(&mut self.command(domain, &line)).status.success()
    }
}

#[track_caller]
fn assert_denied(ran: &Ran, reason: &str) {
    assert!(!ran.status.success() && ran.err.contains(reason), "{ran:#?}");
}

#[test]
fn over_nbd_a_process_opens_only_the_disks_of_its_domain() {
    let Some(host) = Hypervisor::start() else { return };
    let export = Export::start(&mut host.export_command(""));
    host.define("running/web.xml", &host.nbd_disk("own"));
    assert_denied(&host.write_over_nbd(None, "other"), "is not a libvirt domain");
    assert_denied(
        &host.write_over_nbd(Some("web"), "other"),
        "not a disk of its libvirt domain",
    );
    host.write_over_nbd(Some("web"), "own").expect_success();

    // A process that has the id of a dead QEMU does not hold the lock of its pid file.
    let pid_file = host.path("running/web.pid");
    fs::set_permissions(&pid_file, Permissions::from_mode(0o666)).unwrap();
    let line = format!(
        "sh -c \"printf \\$\\$ >{}; exec qemu-io -f raw -c quit {}\"",
        pid_file.display(),
        host.nbd_uri("own")
    );
    assert_denied(&run(&mut host.command(None, &line)), "is not a libvirt domain");

    // A disk of the persistent definition can be hot-plugged.
    host.define("defined/web.xml", &host.nbd_disk("other"));
    host.write_over_nbd(Some("web"), "other").expect_success();

    drop(export);
    let users = format!("[export.users]\n'{QEMU_ID}' = ['oth*']");
    let _export = Export::start(&mut host.export_command(&users));
    host.write_over_nbd(None, "other").expect_success();
    assert_denied(&host.write_over_nbd(None, "own"), "is not permitted to open `own`");
    host.write_over_nbd(Some("web"), "own").expect_success();
}

#[test]
fn vhost_user_disk_is_served_only_once_it_is_in_the_libvirt_domain_definition() {
    let Some(host) = Hypervisor::start() else { return };
    let _export = Export::start(&mut host.export_command(""));
    assert!(wait_until(PROGRAM_BOUND, || host.socket("other").exists()));
    host.define("running/web.xml", &host.vhost_disk("own"));
    host.define("running/db.xml", &host.vhost_disk("other"));

    // The firmware reports when it begins to read the disk, and when it has found no boot sector there.
    let firmware_log = || fs::read_to_string(host.path("firmware")).unwrap();
    let has_read = || firmware_log().contains("not a bootable disk");
    let line = host.qemu_line("other") + " -chardev stdio,id=d -device isa-debugcon,iobase=0x402,chardev=d";
    let mut qemu = host.command(Some("web"), &line);
    qemu.stdin(Stdio::null())
        .stdout(File::create(host.path("firmware")).unwrap());
    let _vm = Guarded::new(qemu.spawn().unwrap());
    let is_reading = || firmware_log().contains("Booting from Hard Disk");
    assert!(wait_until(PROGRAM_BOUND, is_reading), "{}", firmware_log());

    assert!(
        !host.can_start_vm(None, "own"),
        "a process without a domain has got a disk"
    );
    assert!(
        host.can_start_vm(Some("db"), "other"),
        "the rightful domain was kept out"
    );
    let before = host.listings.load(Ordering::SeqCst);
    assert!(wait_until(PROGRAM_BOUND, || host.listings.load(Ordering::SeqCst) > before));
    assert!(!has_read(), "a domain has read the disk of another one");
    assert!(json(&host.dev, &["volume", "show", "other"])["guest"].is_null());

    // At the end of a hot-plug, libvirt adds the disk to the domain.
    host.define("running/web.xml", &host.vhost_disk("other"));
    assert!(wait_until(PROGRAM_BOUND, has_read), "{}", firmware_log());
}

#[test]
fn export_takeover_keeps_domain_connection_and_closes_those_no_longer_permitted() {
    let Some(host) = Hypervisor::start() else { return };
    let old = Export::start(&mut host.export_command(&format!("[export.users]\n'{QEMU_ID}' = ['*']")));
    host.define("running/web.xml", &host.nbd_disk("own"));
    let connect = |domain, volume: &str| {
        let mut command = host.command(domain, &format!("qemu-io -f raw {}", host.nbd_uri(volume)));
        command
            .stdin(Stdio::piped())
            .stdout(File::create(host.path(volume)).unwrap());
        Guarded::new(command.spawn().unwrap())
    };
    let write = |client: &mut Guarded, volume: &str, offset: u32| {
        writeln!(client.child().stdin.as_mut().unwrap(), "write {offset} 4k").unwrap();
        let output = || fs::read_to_string(host.path(volume)).unwrap();
        let is_written = || output().contains(&format!("at offset {offset}"));
        assert!(wait_until(PROGRAM_BOUND, || is_written() || output().contains("failed")));
        is_written()
    };
    let mut domain = connect(Some("web"), "own");
    let mut stranger = connect(None, "other");
    assert!(write(&mut domain, "own", 0) && write(&mut stranger, "other", 0));

    let new = Export::start(host.export_command("").arg("--take-over"));
    old.expect_end();
    new.expect_log("is not permitted to open `other`", 1);
    assert!(write(&mut domain, "own", 4096) && !write(&mut stranger, "other", 4096));
    assert!(!new.log().contains("open `own`"), "{}", new.log());
}

#[test]
fn unprivileged_user_cannot_exhaust_the_vhost_socket_limit() {
    let Some(host) = Hypervisor::start() else { return };
    let users = format!("[export.users]\n'{QEMU_ID}' = ['own']");
    let export = Export::start(&mut host.export_command(&users));
    let program = host.path("x/qemu-system-fake");
    symlink("/bin/sh", &program).unwrap();
    let impersonate = |user: u32, names: &mut dyn Iterator<Item = String>| {
        let mut command = Command::new(&program);
        command
            .args(["-c", "read line", "sh"])
            .uid(user)
            .gid(user)
            .current_dir("/");
        for name in names {
            command.args(["-chardev", &format!("socket,path={}", host.socket(&name).display())]);
        }
        Guarded::new(command.stdin(Stdio::piped()).spawn().unwrap())
    };
    let mut names = (0..VHOST_SOCKETS_MAX).map(|id| format!("own:{id}"));
    let processes = 0..VHOST_SOCKETS_MAX / SOCKETS_PER_PROCESS_MAX;
    let _flood =
        Vec::from_iter(processes.map(|_| impersonate(QEMU_ID, &mut names.by_ref().take(SOCKETS_PER_PROCESS_MAX))));
    // The export handles names in their order, so this one shows that it has seen the others.
    let _last = impersonate(0, &mut std::iter::once("zzz".to_string()));
    let is_flooded = || host.socket("own:0").exists();
    assert!(wait_until(PROGRAM_BOUND, || host.socket("zzz").exists() || is_flooded()));
    assert!(
        !is_flooded(),
        "the export has created the sockets of a forged command line"
    );

    // Leftover sockets do not use up the limit either.
    drop(export);
    for id in 0..VHOST_SOCKETS_MAX {
        UnixListener::bind(host.socket(&format!("own:{id}"))).unwrap();
    }
    let _export = Export::start(&mut host.export_command(&users));
    host.define("running/db.xml", &host.vhost_disk("other:new"));
    assert!(host.can_start_vm(Some("db"), "other:new"));
}
