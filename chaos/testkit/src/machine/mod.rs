//! Runs an unmodified guest in QEMU: a distribution kernel, an initramfs with busybox and e2fsprogs as its only file
//! system, and a disk over NBD or vhost-user-blk. A test scenario is a shell script, whose output is returned over the
//! serial console.

mod cpio;
mod monitor;
pub mod workload;

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use self::cpio::Cpio;
pub use self::monitor::Monitor;
use super::process::Guarded;
use super::tools;

/// Where `.ci/fetch-guest` was told to put the kernel and busybox.
const GUEST_DIR: &str = "CAIRN_GUEST_DIR";
/// The guest's kernel modules, in load order.
const MODULES: [&str; 6] = [
    "virtio_ring",
    "virtio",
    "virtio_pci_modern_dev",
    "virtio_pci_legacy_dev",
    "virtio_pci",
    "virtio_blk",
];
/// Programs from the package e2fsprogs, which are copied into the guest with their libraries.
const HOST_PROGRAMS: [&str; 2] = ["mke2fs", "e2fsck"];
/// 384 MiB and two pages. If the size is a multiple of 256 KiB, QEMU 7.2 loses writes of emulated CPUs during a
/// live migration, with any disk. The guest's kernel then crashes at the target.
const MEMORY: &str = "393224K";
/// `no_timer_check`: if an emulated CPU waits for a real one, the kernel's timer test fails and the kernel panics.
///
/// `maxcpus=1`: Linux patches its own code many times while it boots. If a second CPU runs that code meanwhile, QEMU
/// 7.2 may keep the translation of a temporary breakpoint, and that CPU then traps for ever. So [`INIT`] starts the
/// second CPU, and `noreplace-smp` spares the kernel the patches that this would need.
const KERNEL_ARGUMENTS: &str =
    "console=ttyS0 quiet no_timer_check maxcpus=1 noreplace-smp panic=-1 sysctl.kernel.hung_task_timeout_secs=30";
/// Size of the file system of a bootable image, in bytes.
pub const BOOT_IMAGE_BYTES: u64 = 64 << 20;
/// Prefix of the last line of a scenario's output, which is followed by its exit status.
const END_MARK: &str = "GUEST-END status=";
/// Prefix of each line that a scenario prints with `say`.
const SAY_MARK: &str = "GUEST ";

const INIT: &str = r#"#!/bin/busybox sh
/bin/busybox mkdir -p /proc /sys /dev /mnt /etc /tmp
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs devtmpfs /dev
for module in $(cat /modules/order); do insmod /modules/$module.ko || echo "GUEST no module $module"; done
say() { echo "GUEST $*"; }
# Ends the scenario unless the command works.
must() { "$@" > /tmp/out 2>&1 || { say "failed: $*"; while read -r line; do say "$line"; done < /tmp/out; end 1; }; }
end() { echo; echo "GUEST-END status=$1"; poweroff -f; sleep 60; }
# What a kernel says when a disk has failed it.
kernel_complaints() {
  dmesg | grep -iE 'I/O error|EXT4-fs (error|warning)|Remounting filesystem read-only|Aborting journal|blocked for more than|JBD2.*(error|abort)'
}
n=0; while [ ! -b /dev/vda ]; do n=$((n+1)); [ $n -gt 100 ] && { say "no disk /dev/vda"; end 1; }; sleep 0.1; done
for cpu in /sys/devices/system/cpu/cpu[1-9]; do [ ! -d $cpu ] || must sh -c "echo 1 > $cpu/online"; done
. /scenario
end 0
"#;

/// The start of a `drive` that is the path of a vhost-user socket.
pub const VHOST_USER: &str = "vhost-user:";

/// Output and exit status of a script that ran in a QEMU guest.
#[derive(Debug)]
pub struct Outcome {
    /// The lines that the scenario printed with `say`.
    pub said: Vec<String>,
    /// The whole output of the serial console.
    pub console: String,
    /// The scenario's exit status; `None` if the guest died or timed out.
    pub status: Option<i32>,
}

impl Outcome {
    /// Returns the scenario's lines that begin with `start`, without that prefix.
    pub fn said_after(&self, start: &str) -> Vec<&str> {
        self.said.iter().filter_map(|line| line.strip_prefix(start)).collect()
    }

    /// Panics unless the scenario succeeded.
    #[track_caller]
    pub fn expect_success(self) -> Outcome {
        assert_eq!(
            self.status,
            Some(0),
            "the guest's scenario failed; its console:\n{}",
            self.console
        );
        self
    }
}

/// Where `.ci/fetch-guest` has put its files.
pub(crate) fn files() -> PathBuf {
    std::env::var_os(GUEST_DIR).map_or_else(default_files, PathBuf::from)
}

/// The files, kernel modules and programs from which QEMU guests are built.
pub struct Guest {
    files: PathBuf,
    modules: Vec<&'static str>,
    programs: Vec<PathBuf>,
    scratch: tempfile::TempDir,
}

impl Guest {
    /// Returns `None` if a file or program that a guest needs is missing. The test is then reported as skipped (or
    /// fails, see [`tools::skip`]).
    pub fn new() -> Option<Guest> {
        let needed = [
            ("qemu-system-x86_64", "qemu-system-x86"),
            ("mke2fs", "e2fsprogs"),
            ("e2fsck", "e2fsprogs"),
            ("ldd", "libc-bin"),
        ];
        if !tools::available(&needed) {
            return None;
        }
        let files = files();
        if !files.join("vmlinuz").is_file() || !files.join("busybox").is_file() {
            tools::skip(&format!(
                "needs the packages linux-image-cloud-amd64 and busybox-static unpacked in {}: run .ci/fetch-guest",
                files.display()
            ));
            return None;
        }
        let scratch = tempfile::tempdir().expect("a temporary directory can be made");
        let programs = HOST_PROGRAMS.map(|name| tools::find(name).expect("found before"));
        Some(Guest {
            files,
            modules: MODULES.into(),
            programs: programs.into(),
            scratch,
        })
    }

    /// Puts a program of this machine into the guest's `/sbin`, with its libraries.
    pub fn add_program(&mut self, program: PathBuf) {
        self.programs.push(program);
    }

    /// Has the guest load more modules, in this order. If one is missing, see [`tools::skip`].
    pub fn add_modules(&mut self, modules: &[&'static str]) -> bool {
        self.modules.extend(modules);
        let is_there = |name: &&str| self.files.join(format!("modules/{name}.ko")).is_file();
        modules.iter().all(is_there) || tools::skip(&format!("needs the modules {modules:?}: run .ci/fetch-guest"))
    }

    /// Boots with the disk at `uri`, runs the scenario, and waits at most `bound` for its end. The scenario is a shell
    /// script that can use `say`, `must` and `kernel_complaints`. `files` has the paths and contents of files for the
    /// guest.
    pub fn run(&self, uri: &str, scenario: &str, files: &[(&str, &str)], bound: Duration) -> Outcome {
        let drive = format!("file={uri},format=raw");
        self.boot(&drive, scenario, files, self.scratch.path()).outcome(bound)
    }

    /// Like `run`, but does not wait. `drive` is QEMU's description of the disk, as for `-drive`, or [`VHOST_USER`] and
    /// a path, which options of `-chardev` may follow. The serial console's output is kept in `dir`.
    pub fn boot(&self, drive: &str, scenario: &str, files: &[(&str, &str)], dir: &Path) -> Machine {
        self.boot_with(drive, scenario, files, dir, &[])
    }

    /// Like `boot`, with more arguments for QEMU.
    pub fn boot_with(&self, drive: &str, scenario: &str, files: &[(&str, &str)], dir: &Path, args: &[&str]) -> Machine {
        let archive = dir.join("initramfs");
        fs::write(&archive, self.archive(scenario, files)).expect("the archive can be written");
        let console = dir.join("console");
        fs::write(&console, "").expect("the console's file can be written");
        let program = tools::find("qemu-system-x86_64").expect("found before");
        let mut command = Command::new(program);
        command.args(["-accel", "tcg,thread=multi", "-smp", "2", "-m", MEMORY]);
        command.args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]);
        command
            .arg("-kernel")
            .arg(self.files.join("vmlinuz"))
            .arg("-initrd")
            .arg(&archive);
        command.args(["-append", KERNEL_ARGUMENTS]);
        command.arg("-serial").arg(format!("file:{}", console.display()));
        if let Some(socket) = drive.strip_prefix(VHOST_USER) {
            command.args([
                "-object",
                &format!("memory-backend-memfd,id=ram,size={MEMORY},share=on"),
            ]);
            command.args(["-machine", "memory-backend=ram"]);
            command.args(["-chardev", &format!("socket,id=disk,reconnect=1,path={socket}")]);
            command.args(["-device", "vhost-user-blk-pci,chardev=disk"]);
        } else {
            command.args(["-drive", &format!("{drive},if=none,id=disk,cache=none,discard=unmap")]);
            command.args(["-device", "virtio-blk-pci,drive=disk"]);
        }
        command.args(args);
        let errors = dir.join("qemu");
        let log = fs::File::create(&errors).expect("the log of QEMU can be created");
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a file can be shared"))
            .stderr(log);
        let qemu = Guarded::new(command.spawn().expect("QEMU can be started"));
        Machine { qemu, console, errors }
    }

    /// Writes a raw disk image of [`BOOT_IMAGE_BYTES`] from which a BIOS boots this guest. The guest then runs the
    /// scenario. Needs the packages mtools and syslinux.
    pub fn write_boot_image(&self, image: &Path, scenario: &str) {
        let initramfs = self.scratch.path().join("initrd");
        let configuration = self.scratch.path().join("syslinux.cfg");
        fs::write(&initramfs, self.archive(scenario, &[])).expect("the archive can be written");
        let entry = format!("default guest\nlabel guest\nlinux vmlinuz\ninitrd initrd\nappend {KERNEL_ARGUMENTS}\n");
        fs::write(&configuration, entry).expect("the boot loader's configuration can be written");
        let sized = fs::File::create(image).and_then(|file| file.set_len(BOOT_IMAGE_BYTES));
        sized.expect("the image can be created");
        let files = [self.files.join("vmlinuz"), initramfs, configuration];
        for command in [
            Command::new("mformat").arg("-i").arg(image).arg("::"),
            Command::new("mcopy").arg("-i").arg(image).args(files).arg("::"),
            Command::new("syslinux").arg("--install").arg(image),
        ] {
            assert!(
                command.status().is_ok_and(|status| status.success()),
                "{command:?} failed"
            );
        }
    }

    fn archive(&self, scenario: &str, files: &[(&str, &str)]) -> Vec<u8> {
        let read = |path: &Path| fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let mut archive = Cpio::new();
        archive.file("/init", true, INIT.as_bytes());
        archive.file("/scenario", false, scenario.as_bytes());
        archive.file("/bin/busybox", true, &read(&self.files.join("busybox")));
        archive.file("/modules/order", false, self.modules.join("\n").as_bytes());
        for module in &self.modules {
            let name = format!("{module}.ko");
            archive.file(
                &format!("/modules/{name}"),
                false,
                &read(&self.files.join("modules").join(&name)),
            );
        }
        let mut libraries = std::collections::BTreeSet::new();
        for program in &self.programs {
            let name = program.file_name().expect("a program is a file").display();
            archive.file(&format!("/sbin/{name}"), true, &read(program));
            libraries.extend(libraries_of(program));
        }
        for library in libraries {
            archive.file(&library, true, &read(Path::new(&library)));
        }
        for (path, content) in files {
            archive.file(path, false, content.as_bytes());
        }
        archive.finish()
    }
}

/// The shared libraries of a program, the loader too, as absolute paths.
fn libraries_of(program: &Path) -> Vec<String> {
    let output = Command::new("ldd").arg(program).output().expect("ldd can be run");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.split_whitespace()
        .filter(|word| word.starts_with('/'))
        .map(str::to_string)
        .collect()
}

fn default_files() -> PathBuf {
    let beside = std::env::current_exe().ok().and_then(|program| {
        let target = program.ancestors().find(|dir| dir.join("guest/vmlinuz").is_file())?;
        Some(target.join("guest"))
    });
    beside.unwrap_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/guest"))
}

/// A booted QEMU guest. Dropping it powers the guest off.
#[derive(Debug)]
pub struct Machine {
    qemu: Guarded,
    console: PathBuf,
    errors: PathBuf,
}

impl Machine {
    /// Whether QEMU has exited.
    pub fn has_ended(&mut self) -> bool {
        matches!(self.qemu.child().try_wait(), Ok(Some(_)))
    }

    /// The serial console's output so far.
    pub fn console(&self) -> String {
        read_text(&self.console).replace('\r', "")
    }

    /// Waits for the guest to end, and kills it after `bound`.
    pub fn outcome(mut self, bound: Duration) -> Outcome {
        let ended = self.qemu.wait(bound);
        let Machine { qemu, console, errors } = self;
        drop(qemu);
        Outcome::of(read_text(&console).replace('\r', ""), ended, bound, &read_text(&errors))
    }
}

fn read_text(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

impl Outcome {
    fn of(mut console: String, ended: Option<ExitStatus>, bound: Duration, errors: &str) -> Outcome {
        let status = console
            .lines()
            .find_map(|line| line.strip_prefix(END_MARK)?.parse().ok());
        let said = said(&console);
        if status.is_none() {
            let end = ended.map_or(format!("did not end within {bound:?}"), |status| {
                format!("ended, {status}")
            });
            console.push_str(&format!("\n[QEMU {end}] {errors}"));
        }
        Outcome { said, console, status }
    }
}

/// Extracts the lines that a scenario printed with `say` from the console's output.
pub fn said(console: &str) -> Vec<String> {
    // The last line may be incomplete.
    let whole = console.rfind('\n').map_or("", |end| &console[..end]);
    whole
        .lines()
        .filter_map(|line| line.strip_prefix(SAY_MARK))
        .map(str::to_string)
        .collect()
}
