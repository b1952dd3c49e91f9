//! Runs Linux 6.12 in QEMU, for tests of kernel drivers. The guest mounts the host's root file system read-only, so it
//! can run the host's programs. Only `/run` and `/mnt` are private to the guest. Its TCP connections to loopback
//! addresses reach the host.
//!
//! The guest caches files, so a host file must not change after the guest has looked it up.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use crate::process::{self, Guarded};
use crate::wait::{wait_for, wait_until};
use crate::{machine, tools};

/// How long the boot, and each script, may take on a busy machine.
pub const BOUND: Duration = Duration::from_secs(600);
const VIRTIOFSD: &str = "/usr/lib/qemu/virtiofsd";
const CONSOLE_TAIL_LINES: usize = 60;

/// Shell script whose arguments are virtiofsd, the guest's directory, and the paths whose file systems the guest needs.
/// Even a guest that remounts its root cannot write to the host.
const SHARE: &str = r#"
mkdir "$1/root"
for mount in $(for path; do findmnt -no TARGET -T "$path"; done | sort -u); do
  mount -o bind,ro "$mount" "$1/root$mount"
done
exec "$0" --socket-path="$1/fs" -o "source=$1/root,cache=always"
"#;

fn files() -> PathBuf {
    machine::files().join("6.12")
}

/// Whether a guest can boot here. If not, the test is [skipped](tools::skip).
pub fn available() -> bool {
    let needed = [
        ("qemu-system-x86_64", "qemu-system-x86"),
        (VIRTIOFSD, "qemu-system-common"),
        ("ip", "iproute2"),
        ("modprobe", "kmod"),
        ("socat", "socat"),
    ];
    tools::available(&needed)
        && (files().join("vmlinuz").is_file() || tools::skip("needs Linux 6.12: run .ci/fetch-guest"))
        && (rustix::process::geteuid().is_root() || tools::skip("needs root"))
}

/// A running Linux guest in QEMU. If the test panics, the end of its console output is printed.
pub struct Linux {
    qemu: Guarded,
    _virtiofsd: Guarded,
    jobs: Arc<TcpListener>,
    prelude: String,
    dir: tempfile::TempDir,
}

impl Linux {
    /// Starts a guest, with its files below `parent`. The first script waits for the boot.
    pub fn boot(parent: &Path) -> Linux {
        Linux::boot_with(parent, &[])
    }

    /// Like [`boot`](Self::boot), with further arguments for QEMU, such as disks.
    pub fn boot_with(parent: &Path, qemu_args: &[&str]) -> Linux {
        Linux::start(parent, qemu_args).unwrap_or_else(|error| panic!("a guest can't start: {error}"))
    }

    fn start(parent: &Path, qemu_args: &[&str]) -> io::Result<Linux> {
        let dir = tempfile::Builder::new().prefix("linux").tempdir_in(parent)?;
        let at = dir.path().display();
        let files = files().display().to_string();
        fs::write(format!("{at}/init"), include_str!("init"))?;
        fs::set_permissions(format!("{at}/init"), fs::Permissions::from_mode(0o755))?;
        let console = fs::File::create(format!("{at}/console"))?;
        let spawn = |command: &mut Command| {
            command.stdout(console.try_clone()?).stderr(console.try_clone()?);
            command.stdin(Stdio::null()).spawn().map(Guarded::new)
        };
        let mut share = Command::new("unshare");
        share.args(["--mount", "sh", "-ec", SHARE, VIRTIOFSD]).arg(dir.path());
        share.args(["/", "/usr", &files, env!("CARGO_MANIFEST_DIR")]);
        let virtiofsd = spawn(share.arg(std::env::current_exe()?))?;
        wait_until(BOUND, || {
            let said = fs::read_to_string(format!("{at}/console")).unwrap_or_default();
            said.contains("Waiting for") || !process::is_running(virtiofsd.pid())
        });
        let jobs = Arc::new(TcpListener::bind("127.0.0.1:0")?);
        jobs.set_nonblocking(true)?;
        let port = jobs.local_addr()?.port();
        let hardware = "-accel tcg -cpu Westmere -m 1G -nodefaults -display none -no-reboot -serial stdio \
            -object memory-backend-memfd,id=m,size=1G,share=on -machine memory-backend=m \
            -device vhost-user-fs-pci,chardev=fs,tag=host -netdev user,id=n -device virtio-net-pci,netdev=n,romfile=";
        let line = format!(
            "console=ttyS0 quiet panic=-1 no_timer_check mitigations=off cryptomgr.notests root=host \
             rootfstype=virtiofs ro init={at}/init modules={files} port={port}"
        );
        let mut qemu = Command::new("qemu-system-x86_64");
        // While the guest computes, its clock counts instructions. So no deadline passes because the host is busy.
        qemu.args(["-icount", "shift=0,sleep=on"]).args(qemu_args);
        qemu.args(hardware.split(' '))
            .args(["-chardev", &format!("socket,id=fs,path={at}/fs")]);
        Ok(Linux {
            qemu: spawn(qemu.args(["-kernel", &format!("{files}/vmlinuz"), "-append", &line]))?,
            _virtiofsd: virtiofsd,
            jobs,
            prelude: String::new(),
            dir,
        })
    }

    /// Puts variables or functions before all later scripts.
    pub fn define(&mut self, script: &str) {
        self.prelude += &format!("{script}\n");
    }

    /// Runs a script in `bash -e`, and returns its output. Its background processes keep running.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        match self.try_sh(script) {
            Ok(output) => output,
            Err(output) => panic!("this failed in the guest:\n{script}\n--- It printed:\n{output}"),
        }
    }

    /// Like `sh`, for a script that may fail.
    pub fn try_sh(&self, script: &str) -> Result<String, String> {
        let job = format!(
            r#"set +e; out=/run/job.$BASHPID
            (set -eE; trap 'echo "failed: $BASH_COMMAND" >&2' ERR; eval '{}') >$out 2>&1 3>&- </dev/null
            printf '%s %s' $? "$(<$out)" >&3"#,
            format!("{}{script}", self.prelude).replace('\'', r"'\''")
        );
        let mut answer = Vec::new();
        let read = begin(&self.jobs, self.qemu.pid(), &job).and_then(|mut stream| {
            stream.set_read_timeout(Some(BOUND))?;
            stream.read_to_end(&mut answer)
        });
        match String::from_utf8_lossy(&answer).split_once(' ') {
            Some(("0", output)) => Ok(output.to_string()),
            Some((_, output)) => Err(output.to_string()),
            None => panic!("the guest has not finished this ({read:?}):\n{script}"),
        }
    }

    /// Makes a Unix socket on the host, whose connections reach this socket of the guest.
    pub fn forward(&self, socket: &str) -> PathBuf {
        let path = self.dir.path().join(socket.replace('/', "_"));
        let listener = UnixListener::bind(&path).expect("each socket is forwarded once");
        let jobs = self.jobs.clone();
        let qemu = self.qemu.pid();
        let job = format!("exec socat FD:3 UNIX-CONNECT:{socket} 2>/dev/null");
        thread::spawn(move || -> io::Result<()> {
            loop {
                let here = Arc::new(listener.accept()?.0);
                let there = Arc::new(begin(&jobs, qemu, &job)?);
                let from = here.clone();
                let to = there.clone();
                thread::spawn(move || (io::copy(&mut &*from, &mut &*to), to.shutdown(Shutdown::Both)));
                thread::spawn(move || (io::copy(&mut &*there, &mut &*here), here.shutdown(Shutdown::Both)));
            }
        });
        path
    }

    /// Whether the guest has switched itself off within [`BOUND`].
    pub fn wait_off(&self) -> bool {
        wait_until(BOUND, || !process::is_running(self.qemu.pid())) && self.console().contains("Power down")
    }

    /// The guest's console output so far.
    pub fn console(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.dir.path().join("console")).unwrap_or_default()).into_owned()
    }
}

/// Gives a job to the connection that the guest keeps ready.
fn begin(jobs: &TcpListener, qemu: i32, job: &str) -> io::Result<TcpStream> {
    let accepted = wait_for(BOUND, || {
        Some(jobs.accept()).filter(|it| it.is_ok() || !process::is_running(qemu))
    });
    let (mut stream, _) = accepted.ok_or(io::ErrorKind::TimedOut)??;
    stream.set_nodelay(true)?;
    stream.write_all(format!("{job}\0").as_bytes())?;
    Ok(stream)
}

impl Drop for Linux {
    fn drop(&mut self) {
        if thread::panicking() {
            let console = self.console();
            let lines = Vec::from_iter(console.lines());
            let end = lines[lines.len().saturating_sub(CONSOLE_TAIL_LINES)..].join("\n");
            eprintln!("--- the guest's console (its end)\n{end}");
        }
    }
}
