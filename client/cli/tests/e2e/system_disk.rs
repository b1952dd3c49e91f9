//! The system disk is full, or fails for a while. Services keep running, or continue by themselves afterwards.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_testkit::addresses::Loopback;
use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::inject::full_disk::{FullDisk, Shortage};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Guarded, Ran, run};
use cairn_testkit::wait::{wait_for, wait_until};
use cairn_testkit::{scrape, tools};
use rustix::process::{Pid, Resource, Signal, getrlimit, prlimit};

use crate::support::cairn;
use crate::support::runbook::Runbook;

const BOUND: Duration = Duration::from_secs(60);
/// Number of servers among which the steps of a start are divided. Each mostly waits.
const WORKERS: u32 = 4;

/// A small file system in memory, which returns the kernel's own `ENOSPC`.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    pub(crate) fn mount(path: PathBuf) -> Option<SmallDisk> {
        fs::create_dir(&path).unwrap();
        let options = [
            "-t",
            "tmpfs",
            "-o",
            "size=160m,nr_inodes=400",
            "tmpfs",
            path.to_str().unwrap(),
        ];
        let is_mounted = tools::run("mount", &options).is_ok() || tools::skip("needs root, to mount a file system");
        is_mounted.then(|| SmallDisk(path))
    }

    fn filler(&self) -> File {
        fs::create_dir_all(self.0.join("filler")).unwrap();
        let path = self.0.join("filler/blocks");
        File::options().create(true).append(true).open(path).unwrap()
    }

    pub(crate) fn leave_mib(&self, mib: u64) {
        let found = rustix::fs::statvfs(&self.0).unwrap();
        let bytes = found.f_bavail * found.f_frsize - (mib << 20);
        self.filler().write_all(&vec![0; bytes as usize]).unwrap();
    }

    /// Takes all blocks and all inodes.
    pub(crate) fn fill(&self) {
        let mut filler = self.filler();
        while filler.write_all(&[0; 1 << 16]).is_ok() {}
        let paths = (0..).map(|number| self.0.join(format!("filler/{number}")));
        for path in paths.filter(|path| !path.exists()) {
            if File::create(path).is_err() {
                return;
            }
        }
    }

    pub(crate) fn free_space(&self) {
        fs::remove_dir_all(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

fn cluster(dir: &Path, metas: u8, nodes: u8) -> Cluster {
    Cluster::new(ClusterOptions {
        program: cairn().into(),
        dir: dir.to_path_buf(),
        metas,
        nodes,
        device_bytes: 256 << 20,
        rebuild_after: Duration::from_secs(600),
        env: Vec::new(),
    })
    .unwrap()
}

/// Returns a running cluster of three metadata servers, each on a disk of its own.
fn on_small_disks(dir: &Path) -> Option<(Cluster, Vec<SmallDisk>)> {
    let disks = (1..=3).map(|id| SmallDisk::mount(dir.join(format!("disk-{id}"))));
    let disks: Vec<SmallDisk> = disks.collect::<Option<_>>()?;
    let mut cluster = cluster(dir, 3, 0);
    for (id, disk) in (1..).zip(&disks) {
        cluster.use_meta_dir(id, disk.0.join("meta"));
    }
    cluster.begin().unwrap();
    Some((cluster, disks))
}

#[track_caller]
fn wait_for_metric(cluster: &Cluster, name: &str, holds: impl Fn(f64) -> bool) {
    for part in cluster.metas() {
        let has_held = wait_until(BOUND, || holds(scrape::sum(&cluster.metrics(part), name, "")));
        assert!(
            has_held,
            "{name} of {part}: {}",
            fs::read_to_string(cluster.log(part)).unwrap()
        );
    }
}

#[track_caller]
fn create_tenant(cluster: &Cluster, name: &str) {
    // Code 4: an earlier attempt has succeeded, but its response was lost in an election.
    let is_created = wait_until(BOUND, || {
        matches!(cluster.ask(&["tenant", "create", name]).code, Some(0 | 4))
    });
    assert!(
        is_created,
        "{}",
        fs::read_to_string(cluster.log(Part::Meta(1))).unwrap()
    );
}

fn restart_metas(cluster: &mut Cluster) {
    let metas = Vec::from_iter(cluster.metas());
    cluster.kill(&metas);
    metas.into_iter().for_each(|part| cluster.start(part).unwrap());
}

#[test]
fn full_metadata_disk_is_reported_and_servers_continue_on_reserved_space() {
    let dir = tempfile::tempdir().unwrap();
    let Some((mut cluster, disks)) = on_small_disks(dir.path()) else {
        return;
    };
    let runbook = Runbook::new(dir.path(), "CAIRN_CREDENTIAL", &cluster.credential(Part::Meta(1)));
    wait_for_metric(&cluster, "cairn_meta_disk_reserve_bytes", |bytes| bytes > 40e6);

    disks[1].leave_mib(25);
    let low = runbook.sees("meta-disk-low");
    assert_eq!(low.subject(), "2");
    assert!(!cluster.ask(&["status", "--check"]).is_success());
    low.on("disk-2/meta").follow(|| disks[1].free_space());

    disks.iter().for_each(SmallDisk::fill);
    wait_for_metric(&cluster, "cairn_meta_disk_free_bytes", |bytes| bytes < 4e6);
    create_tenant(&cluster, "while-full");
    restart_metas(&mut cluster);
    create_tenant(&cluster, "after-a-restart");
    let full = runbook.sees("meta-disk-full").on("disk-1/meta");
    full.follow(|| disks.iter().for_each(SmallDisk::free_space));
    wait_for_metric(&cluster, "cairn_meta_disk_reserve_bytes", |bytes| bytes > 40e6);
    assert!(cluster.ask(&["tenant", "show", "while-full"]).is_success());
    assert_eq!(cluster.ended(), []);
}

#[test]
fn servers_on_full_disk_start_once_space_is_available() {
    let dir = tempfile::tempdir().unwrap();
    let Some((mut cluster, disks)) = on_small_disks(dir.path()) else {
        return;
    };
    create_tenant(&cluster, "before");
    cluster.kill(&Vec::from_iter(cluster.metas()));
    for disk in &disks {
        fs::remove_dir_all(disk.0.join("meta/reserve")).unwrap();
        // An earlier start ran out of space inside `sled`.
        File::create(disk.0.join("meta/log/snap.00000000FFFFFFFF.generating")).unwrap();
        disk.fill();
    }
    cluster.metas().for_each(|part| cluster.start(part).unwrap());
    wait_for_metric(&cluster, "cairn_meta_waiting_for_space", |waits| waits == 1.0);
    disks.iter().for_each(SmallDisk::free_space);
    cluster.wait_well(BOUND).unwrap();
    assert!(cluster.ask(&["tenant", "show", "before"]).is_success());
    assert_eq!(cluster.ended(), []);
}

#[test]
fn server_out_of_descriptors_recovers_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster(dir.path(), 3, 0);
    cluster.begin().unwrap();
    let leader = cluster.leader();
    let follower = cluster.metas().find(|part| Some(*part) != leader).unwrap();
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(8);
    prlimit(Pid::from_raw(cluster.pid(follower)), Resource::Nofile, limit).unwrap();
    create_tenant(&cluster, "first");
    let log = || fs::read_to_string(cluster.log(follower)).unwrap();
    assert!(
        wait_until(BOUND, || log().matches("metadata server starting").count() > 1),
        "{}",
        log()
    );
    cluster.wait_well(BOUND).unwrap();
    assert_eq!(cluster.ended(), []);
}

/// A cluster of one metadata server, whose data directory is on a disk that runs out of space.
struct LoneServer<'a> {
    disk: &'a FullDisk,
    dir: PathBuf,
    address: String,
    log: PathBuf,
}

impl LoneServer<'_> {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(cairn());
        command.args(line.split(' ')).env_remove("CAIRN_CONFIG");
        command.arg("--credential").arg(self.dir.with_extension("cairn"));
        command
    }

    /// Runs a command until it ends with one of `codes`, and frees the space whenever it has run out.
    #[track_caller]
    fn retry(&self, line: &str, codes: &[i32]) -> Ran {
        let mut last = None;
        let has_ended = wait_until(BOUND, || {
            let mut command = self.command(line);
            let ran = std::thread::scope(|scope| {
                let running = scope.spawn(|| run(&mut command));
                wait_until(BOUND, || {
                    if self.disk.has_failed() {
                        // The shortage lasts long enough to hit the handling of the first error too.
                        std::thread::sleep(Duration::from_millis(100));
                        self.disk.free_space();
                    }
                    running.is_finished()
                });
                running.join().unwrap()
            });
            last.insert(ran).status.code().is_some_and(|code| codes.contains(&code))
        });
        assert!(
            has_ended,
            "{line}: {last:?}\n{}",
            fs::read_to_string(&self.log).unwrap_or_default()
        );
        last.unwrap()
    }

    fn init(&self) {
        self.retry(
            &format!("meta init --dir {} --advertise {}", self.dir.display(), self.address),
            &[0],
        );
    }

    fn start(&self) -> Guarded {
        let mut command = self.command(&format!(
            "serve meta --dir {} --listen {}",
            self.dir.display(),
            self.address
        ));
        Guarded::new(command.stderr(File::create(&self.log).unwrap()).spawn().unwrap())
    }

    /// Starts the server, commits a tenant, and kills the server.
    fn commit(&self, tenant: &str) {
        let _process = self.start();
        self.retry(&format!("tenant create {tenant}"), &[0, 4]);
    }

    fn assert_has(&self, tenants: &[String]) {
        self.disk.free_space();
        let _process = self.start();
        let listed = self.retry("tenant list", &[0]).out;
        assert!(
            tenants.iter().all(|name| listed.contains(name)),
            "{tenants:?}: {listed}"
        );
    }
}

/// Calls `scenario` on several threads, each with its own server and its own share of the steps.
fn with_lone_servers(scenario: impl Fn(LoneServer<'_>, &mut dyn Iterator<Item = u32>) + Sync) {
    let network = Loopback::lease();
    let logs = tempfile::tempdir().unwrap();
    let work = |worker: u32| {
        let Some(disk) = FullDisk::mount() else { return };
        let server = LoneServer {
            disk: &disk,
            dir: disk.path().join("meta"),
            address: format!("{}:7401", network.host(worker as u8 + 1)),
            log: logs.path().join(worker.to_string()),
        };
        scenario(server, &mut (worker..).step_by(WORKERS as usize));
    };
    std::thread::scope(|scope| {
        let work = &work;
        (0..WORKERS).for_each(|worker| drop(scope.spawn(move || work(worker))));
    });
}

#[test]
fn enospc_at_each_write_of_creation_and_first_start_is_survived() {
    with_lone_servers(|mut server, steps| {
        for step in steps {
            server.dir = server.disk.path().join(format!("meta-{step}"));
            server.disk.run_out_after(step, Shortage::Lasting);
            server.init();
            server.commit("first");
            server.assert_has(&["first".into()]);
            if !server.disk.has_run_out() {
                return assert!(step > 50, "only {step} steps");
            }
        }
    });
}

#[test]
fn enospc_at_each_write_of_restart_and_append_is_survived() {
    with_lone_servers(|server, steps| {
        let mut tenants = vec!["first".to_string()];
        server.init();
        server.commit("first");
        for step in steps {
            tenants.push(format!("at-{step}-steps"));
            server.disk.run_out_after(step, Shortage::Lasting);
            server.commit(&tenants[tenants.len() - 1]);
            if !server.disk.has_run_out() {
                assert!(step > 20, "only {step} steps");
                break;
            }
        }
        server.assert_has(&tenants);
    });
}

#[test]
fn an_export_serves_guests_and_writes_its_files_when_there_is_space_again() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = SmallDisk::mount(dir.path().join("system")) else {
        return;
    };
    let mut cluster = cluster(dir.path(), 1, 3);
    cluster.begin().unwrap();
    cluster.create_volume("demo", "8M").unwrap();
    disk.fill();
    let socket = dir.path().join("nbd.sock");
    let mut command = Command::new(cairn());
    command.args([
        "serve",
        "export",
        "--log-file",
        "log",
        "--pid-file",
        "pid",
        "--nbd-unix",
    ]);
    command.arg(&socket).current_dir(&disk.0);
    command.arg("--credential").arg(cluster.credential(Part::Export(1)));
    let export = Guarded::new(command.stderr(Stdio::null()).spawn().unwrap());
    let mut guest = wait_for(BOUND, || Connection::open(&socket, "demo").ok()).expect("the export serves");
    guest.write(0, &[7; 4096]);

    disk.free_space();
    let has = |name: &str, text: &str| fs::read_to_string(disk.0.join(name)).is_ok_and(|it| it.contains(text));
    assert!(wait_until(BOUND, || has("pid", &export.pid().to_string())));
    cairn_testkit::process::signal(export.pid(), Signal::TERM);
    assert!(wait_until(BOUND, || has("log", "stopping")));
}

/// The units do not restart a service that exits with the code 2, which stands for an invalid configuration.
#[test]
fn system_disk_read_error_is_not_reported_as_invalid_configuration() {
    let Some(disk) = FullDisk::mount() else { return };
    let outcome = |line: &str| run(Command::new(cairn()).args(line.split(' ')).current_dir(disk.path()));
    fs::write(disk.path().join("cairn.toml"), "version = 1\n").unwrap();
    outcome("meta init --dir meta --advertise 127.0.0.1:7401 --credential meta.cairn").expect_success();

    for file in ["cairn.toml", "meta.cairn", "meta/bootstrap", "meta/log"] {
        disk.fail_reads_of(Some(file));
        let ran = outcome("serve meta --dir meta --listen 127.0.0.1:0 --config cairn.toml --credential meta.cairn");
        assert_eq!(ran.status.code(), Some(1), "{file}: {ran:?}");
        assert!(
            ran.err.contains("Input/output error") && !ran.err.contains("corrupt"),
            "{file}: {ran:?}"
        );
    }
}
