//! `cairn dev` on hosts that lack something: each restriction has a fallback, or an error that names the cure.

use std::fs;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::seccomp::{Denial, deny_on_this_thread};
use cairn_testkit::stamped::Stamped;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;
use rustix::process::Signal;

use crate::support::cluster::{WHOLE_BOUND, json, metric};
use crate::support::{cairn, cluster_dir};

fn start(options: DevOptions, dir: DevDir) -> Dev {
    Dev::start(options, dir).unwrap_or_else(|error| panic!("{error}"))
}

/// Writes to the volume `demo`, kills all processes, and reads the data back from the restarted cluster.
fn assert_serves(dev: Dev) -> Dev {
    let mut blocks = Stamped::new(0, 256, 1);
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    blocks.write_all(&mut guest).unwrap();
    let dev = dev.kill_all_and_start_again().unwrap();
    blocks.check(&mut Connection::open(&dev.socket(), "demo").unwrap());
    dev
}

fn log(dev: &Dev, part: &str) -> String {
    fs::read_to_string(dev.path().join(format!("log/{part}.log"))).unwrap()
}

/// A launcher that removes root's exemptions from limits and file permissions.
fn unprivileged() -> Vec<&'static str> {
    match rustix::process::geteuid().is_root() {
        true => vec!["setpriv", "--bounding-set=-all", "--inh-caps=-all"],
        false => vec!["env"],
    }
}

#[test]
fn cluster_serves_without_direct_io_fallocate_rename_flags_or_ipv6() {
    deny_on_this_thread(&[
        Denial::DirectIo,
        Denial::Fallocate,
        Denial::RenameNoReplace,
        Denial::Ipv6,
    ]);
    let dev = assert_serves(start(DevOptions::new(cairn()), cluster_dir()));
    assert!(log(&dev, "node-1").contains("using the page cache"));
    run(&mut dev.cairn(&["backup", "create", "demo", "--to", "local"])).expect_success();
}

#[test]
fn cluster_serves_with_one_cpu_1024_open_files_and_no_locked_memory() {
    if !tools::available(&[("prlimit", "util-linux"), ("taskset", "util-linux")]) {
        return;
    }
    let cpu = rustix::thread::sched_getcpu().to_string();
    let options = DevOptions::new(cairn()).launcher(&unprivileged()).launcher(&[
        "prlimit",
        "--nofile=1024",
        "--memlock=0",
        "taskset",
        "-c",
        &cpu,
    ]);
    let dev = assert_serves(start(options, cluster_dir()));
    assert!(log(&dev, "node-1").contains("open file limit (RLIMIT_NOFILE): 1024"));
}

/// A preloaded library makes `sched_getaffinity` report 64 CPUs, which is where Rust's standard library counts them.
#[test]
fn thread_count_stays_bounded_with_64_cpus() {
    if !tools::available(&[("cc", "gcc"), ("prlimit", "util-linux")]) {
        return;
    }
    let dir = cluster_dir();
    let source = dir.path().join("cpus.c");
    let library = dir.path().join("cpus.so");
    let code = "#include <string.h>\n\
        int sched_getaffinity(int pid, size_t size, void *mask) {\n\
            memset(mask, 0, size); memset(mask, 0xff, 8); return 0;\n\
        }\n";
    fs::write(&source, code).unwrap();
    run(Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source]))
    .expect_success();
    let preload = format!("LD_PRELOAD={}", library.display());
    let options = DevOptions::new(cairn()).launcher(&["prlimit", "--nofile=1024", "env", &preload]);
    let dev = assert_serves(start(options, dir));
    let threads = |pid| {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
        Vec::from_iter(tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok()))
    };
    let export = threads(dev.pid("export"));
    let io_threads = export.iter().filter(|name| name.starts_with("cairn-driver"));
    assert_eq!(io_threads.count(), 4, "{export:?}");
    for (part, pid) in dev.pids() {
        assert!(threads(pid).len() < 64, "{part}: {:?}", threads(pid));
    }
}

/// A memory cgroup below this process's own, or below the root with cgroup v2. Dropping it removes it.
struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    fn create(bytes: u64) -> std::io::Result<MemoryCgroup> {
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let (parent, limit) = match memberships.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, own)) => (format!("/sys/fs/cgroup/memory{own}"), "memory.limit_in_bytes"),
            None => ("/sys/fs/cgroup".to_string(), "memory.max"),
        };
        let cgroup = MemoryCgroup(Path::new(&parent).join(format!("cairn-test-{}", std::process::id())));
        fs::create_dir(&cgroup.0)?;
        fs::write(cgroup.0.join(limit), bytes.to_string())?;
        Ok(cgroup)
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // A process that was just killed may still be a member.
        wait_until(WHOLE_BOUND, || !self.0.exists() || fs::remove_dir(&self.0).is_ok());
    }
}

#[test]
fn cluster_writes_more_than_its_2_gib_cgroup_even_through_page_cache() {
    let Ok(cgroup) = MemoryCgroup::create(2 << 30) else {
        tools::skip("needs root, and the memory controller of cgroups");
        return;
    };
    deny_on_this_thread(&[Denial::DirectIo]);
    let members = cgroup.0.join("cgroup.procs");
    let join = ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, members.to_str().unwrap()];
    let options = DevOptions::new(cairn()).volumes(&["demo:768M"]).device_size("2G");
    let dev = start(options.launcher(&join), cluster_dir());
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    let data = vec![7; 16 << 20];
    for piece in 0..48 {
        guest.write(piece << 24, &data);
    }
    assert!(guest.read(0, 16 << 20) == data);
    let members = fs::read_to_string(&members).unwrap();
    for (part, pid) in dev.pids() {
        assert!(members.lines().any(|it| it == pid.to_string()), "{part} was killed");
    }
}

#[test]
fn cluster_serves_over_tcp_without_abstract_sockets() {
    let dir = cluster_dir();
    let occupy = |port| {
        let name = SocketAddr::from_abstract_name(format!("cairn-device-127.0.0.1:{port}")).unwrap();
        let socket = UnixListener::bind_addr(&name).unwrap();
        // The name stays taken, and connections to it are refused.
        rustix::net::shutdown(&socket, rustix::net::Shutdown::Both).unwrap();
        socket
    };
    let _occupied = Vec::from_iter(dir.ports().range().map(occupy));
    let dev = assert_serves(start(DevOptions::new(cairn()), dir));
    assert!(log(&dev, "node-1").contains("local clients will connect over TCP"));
    assert!(metric(&dev, "export", "cairn_client_device_handshakes_total") >= 2.0);
}

#[test]
fn cluster_serves_from_long_path_with_spaces_and_hints_can_be_pasted() {
    let name = format!("it's a {}", "long, long name ".repeat(8));
    let dir = DevDir::with_prefix(Path::new(env!("CARGO_TARGET_TMPDIR")), &name).unwrap();
    let mut dev = assert_serves(start(DevOptions::new(cairn()), dir));
    assert_eq!(dev.printed()[0], format!("ready {}", dev.uri("demo")));
    let socket = dev.vhost_socket("demo");
    assert_eq!(json(&dev, &["attach", "demo"])["path"], socket.to_str().unwrap());
    run(&mut dev.cairn(&["backup", "create", "demo", "--to", "local"])).expect_success();
    let socket_dir = fs::File::open(dev.socket().parent().unwrap()).unwrap();
    let cleaner = rustix::fs::flock(&socket_dir, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    assert!(cleaner.is_err(), "systemd-tmpfiles cleans a directory that it can lock");

    dev.kill("node-2");
    let mut hint = |marker: &str| {
        let mut last = None;
        let is_printed = || {
            last = dev
                .output()
                .lines()
                .rfind(|line| line.contains(marker))
                .map(str::to_string);
            last.is_some()
        };
        assert!(wait_until(WHOLE_BOUND, is_printed), "no hint has `{marker}`");
        last.unwrap()
    };
    let status = hint("cairn.toml' status");
    let restart = hint("restart the process with: ");
    let restart = format!("{} --check", restart.split_once("with: ").unwrap().1);
    for command in [status, restart] {
        run(Command::new("sh").args(["-c", &command])).expect_success();
    }
    let (_, _dir) = dev.stop(Signal::TERM);
    assert!(!socket.parent().unwrap().exists(), "nothing stays in /tmp");
}

#[test]
fn read_only_home_fails_start_only_if_the_cluster_directory_is_inside_it() {
    let home = tempfile::tempdir().unwrap();
    fs::set_permissions(&home, fs::Permissions::from_mode(0o500)).unwrap();
    let launcher = unprivileged();
    let mut command = Command::new(launcher[0]);
    let ran = run(command.args(&launcher[1..]).args([cairn(), "dev"]).current_dir(&home));
    assert!(
        ran.status.code() == Some(1) && ran.err.contains("for example --dir /"),
        "{ran:?}"
    );

    let mut options = DevOptions::new(cairn()).launcher(&launcher);
    options.env.push(("HOME", home.path().display().to_string()));
    assert_serves(start(options, cluster_dir()));
}

/// There is no safe fallback: without locks, two nodes could write to one device.
#[test]
fn file_system_without_locks_is_refused_with_advice() {
    let dir = cluster_dir();
    deny_on_this_thread(&[Denial::Flock]);
    let error = Dev::start(DevOptions::new(cairn()), dir).unwrap_err().to_string();
    assert!(error.contains("local file system, with --dir"), "{error}");
}
