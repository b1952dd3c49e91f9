//! Starts the systems under test. Each runs on new files in the same directory, so that all of them use the same
//! device.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use cairn_cli::config::{Config, DeviceSection, WriteCache};
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::Target;
use cairn_testkit::process::Guarded;
use cairn_testkit::wait::wait_until;
use cairn_testkit::{scrape, tools};
use cairn_wire::local::LOCAL_TLS_VARIABLE;
use cairn_wire::network_threads::NETWORK_THREADS_VARIABLE;
use clap::ValueEnum;
use serde_json::Value;

use crate::ceph::{Ceph, ConnectionMode};
use crate::cost::Role;
use crate::floor::Floor;
use crate::guest::Access;
use crate::library::Library;
use crate::rebuild;
use crate::vitastor::Vitastor;

/// How long a server may take to listen.
const LISTEN_BOUND: Duration = Duration::from_secs(20);
/// What a bench leaves free on its disk.
const SPARE: ByteSize = ByteSize(1 << 30);
/// The part of an aged device that the volume fills, in percent.
pub const AGED_PERCENT: u64 = 86;
/// The volume that is measured.
pub const VOLUME: &str = "bench";

/// The kinds of target.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub enum Kind {
    /// A volume with three replicas of a `cairn dev` cluster, over NBD. A write is durable on two when answered.
    /// Like all of Cairn's targets but `cairn-unix`, it reaches every device over TCP and TLS.
    Cairn,
    /// The same, a cluster of its own, through the library in this process instead of NBD and fio.
    CairnLibrary,
    /// The same, a cluster of its own, over vhost-user-blk by libblkio in this process instead of NBD and fio.
    CairnVhost,
    /// The same as `cairn`, with Unix sockets instead of TCP and TLS. In a real cluster only a local replica has them.
    CairnUnix,
    /// The same as `cairn-vhost`, on devices that are not aged while those of the other targets are.
    #[value(skip)]
    CairnFresh,
    /// The same as `cairn`, a cluster of another build: what a change gives, within one run.
    #[value(skip)]
    CairnBefore,
    /// The same as `cairn`, a cluster of its own, with an encrypted volume.
    CairnEncrypted,
    /// The same as `cairn`, a cluster of its own, with a volume of one replica.
    CairnSingle,
    /// A file opened with `O_DIRECT`, through io_uring. A write is not durable when answered.
    Raw,
    /// The same, each write durable when answered (`O_DSYNC`).
    RawDsync,
    /// Three such files, each with a writer of its own at the depth of the case: what three durable copies cost at the
    /// least. Its rate is that of all three together.
    RawDsync3,
    /// The same file as `raw`, over NBD by `qemu-nbd --cache=none`. A write is not durable when answered.
    QemuNbd,
    /// An image of Ceph with three replicas. A write is durable on all three when answered.
    Ceph,
    /// The same, with all connections encrypted.
    CephEncrypted,
    /// An image of Vitastor with three replicas, on memory only. A write is on all three when answered.
    Vitastor,
    /// Only the sockets, encryption, checksums and file I/O of three replicas, on memory only. It stores nothing.
    Floor,
}

/// What the files of all targets lie on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Medium {
    /// The disk under the directory.
    Disk,
    /// Memory, without flushes. It stands in for NVMe with power-loss protection: only the software's cost is left.
    Memory,
}

impl Medium {
    /// The directory for the files if none is given.
    pub fn default_dir(self) -> PathBuf {
        match self {
            Medium::Disk => Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench"),
            Medium::Memory => "/dev/shm".into(),
        }
    }
}

/// The condition in which the targets are measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// All replicas are in sync, on devices with much free space.
    Healthy,
    /// The devices are nearly full, and the volume was overwritten with small random writes.
    Aged,
    /// A replica is lost, and is being rebuilt.
    Rebuilding,
}

/// The parameters that all targets of a run share.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The storage that backs the files.
    pub medium: Medium,
    /// The directory of the files.
    pub dir: PathBuf,
    /// The size of the volume.
    pub size: ByteSize,
    /// The condition for which the clusters are laid out.
    pub condition: Condition,
    /// The devices of each of Cairn's nodes. A node with several takes another path than one with a single device.
    pub devices: u8,
}

impl Setup {
    /// The space for data on each device of a cluster.
    pub fn device_size(&self) -> ByteSize {
        match self.condition {
            Condition::Healthy => device_size(self.size),
            Condition::Aged => ByteSize((self.size.0 * 100 / AGED_PERCENT).next_multiple_of(1 << 20)),
            // The volume must be large for the rebuild to last, so the devices can't have eight times its size.
            Condition::Rebuilding => ByteSize((self.size.0 * 3 / 2).max(256 << 20).next_multiple_of(1 << 20)),
        }
    }
}

impl Kind {
    /// Whether it is another storage system.
    pub fn is_peer(self) -> bool {
        matches!(self, Kind::Ceph | Kind::CephEncrypted | Kind::Vitastor)
    }

    /// Whether [`Up::lose_replica`] can start a rebuild on it.
    pub fn can_rebuild(self) -> bool {
        self.is_peer()
            || matches!(
                self,
                Kind::Cairn | Kind::CairnVhost | Kind::CairnUnix | Kind::CairnBefore
            )
    }

    /// Whether it is a cluster of Cairn's.
    pub fn is_cairn(self) -> bool {
        matches!(
            self,
            Kind::Cairn
                | Kind::CairnVhost
                | Kind::CairnUnix
                | Kind::CairnFresh
                | Kind::CairnLibrary
                | Kind::CairnBefore
                | Kind::CairnEncrypted
                | Kind::CairnSingle
        )
    }

    /// The target's name in tables.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Cairn => "cairn",
            Kind::CairnVhost => "vhost",
            Kind::CairnUnix => "unix",
            Kind::CairnFresh => "fresh",
            Kind::CairnLibrary => "library",
            Kind::CairnBefore => "before",
            Kind::CairnEncrypted => "encrypted",
            Kind::CairnSingle => "single",
            Kind::Raw => "raw",
            Kind::RawDsync => "raw-dsync",
            Kind::RawDsync3 => "3-dsync",
            Kind::QemuNbd => "qemu-nbd",
            Kind::Ceph => "ceph",
            Kind::CephEncrypted => "ceph-enc",
            Kind::Vitastor => "vitastor",
            Kind::Floor => "floor",
        }
    }
}

/// A running system under test. Dropping it stops its processes and removes its files.
#[derive(Debug)]
pub struct Up {
    /// The kind of target.
    pub kind: Kind,
    /// How a guest reaches its volume. This field is dropped before the cluster, which a library needs until then.
    pub access: Access,
    /// The target's processes.
    pub roles: Vec<Role>,
    /// The cluster, of a kind that [is Cairn's](Kind::is_cairn).
    pub cluster: Option<Dev>,
    /// The processes and files of any other kind.
    peer: Option<Peer>,
}

/// The processes and files of a system that Cairn is compared with.
#[derive(Debug)]
enum Peer {
    Ceph(Ceph),
    Vitastor(Vitastor),
    File {
        _server: Option<Guarded>,
        _files: tempfile::TempDir,
    },
}

impl Up {
    /// Destroys one of the three replicas of a target that [can rebuild](Kind::can_rebuild), and gives the target an
    /// empty device for it.
    pub fn lose_replica(&mut self) -> anyhow::Result<()> {
        match (&mut self.cluster, &mut self.peer) {
            (Some(cluster), _) => {
                let node = rebuild::host_of(cluster, VOLUME).context("the volume is on no node")?;
                cluster.kill(&node);
                Ok(())
            }
            (_, Some(Peer::Ceph(ceph))) => ceph.replace_osd(),
            (_, Some(Peer::Vitastor(vitastor))) => vitastor.replace_osd(),
            _ => Err(anyhow!("{} has no replicas", self.kind.name())),
        }
    }

    /// Whether the replica that [`Up::lose_replica`] has destroyed is being copied.
    pub fn is_rebuilding(&self) -> anyhow::Result<bool> {
        match (&self.cluster, &self.peer) {
            (Some(cluster), _) => rebuild::has_joiner(cluster, VOLUME).context("`cairn volume show` has failed"),
            (_, Some(Peer::Ceph(ceph))) => ceph.is_clean().map(|is_clean| !is_clean),
            (_, Some(Peer::Vitastor(vitastor))) => vitastor.is_clean().map(|is_clean| !is_clean),
            _ => Ok(false),
        }
    }

    /// Checks that a cluster of Cairn's has used the transport that its kind stands for. Call it after the first I/O.
    pub fn check_transport(&self) -> anyhow::Result<()> {
        // The library does not pass through the export, whose handshakes are counted here.
        let Some(cluster) = self.cluster.as_ref().filter(|_| self.kind != Kind::CairnLibrary) else {
            return Ok(());
        };
        let needs_tls = self.kind != Kind::CairnUnix;
        let is_right = || {
            let metrics = cluster.metrics("export").unwrap_or_default();
            (scrape::sum(&metrics, "cairn_client_device_handshakes_total", "") > 0.0) == needs_tls
        };
        let transport = if needs_tls { "TCP and TLS" } else { "Unix sockets" };
        ensure!(
            wait_until(LISTEN_BOUND, is_right),
            "the target {} has not used {transport}",
            self.kind.name()
        );
        Ok(())
    }
}

/// Brings a target up. `cairn` is the program, used where there is a cluster.
pub fn bring_up(kind: Kind, setup: &Setup, cairn: &Path) -> anyhow::Result<Up> {
    match kind {
        _ if kind.is_cairn() => bring_up_cairn(kind, setup, cairn),
        Kind::Ceph | Kind::CephEncrypted => {
            let mode = match kind {
                Kind::CephEncrypted => ConnectionMode::Secure,
                _ => ConnectionMode::Crc,
            };
            let data_bytes = (setup.condition == Condition::Aged).then(|| setup.device_size());
            let ceph = Ceph::start(&setup.dir, setup.size, data_bytes, mode)?;
            Ok(peer(kind, Access::Rbd(ceph.conf()), ceph.processes(), Peer::Ceph(ceph)))
        }
        Kind::Vitastor | Kind::Floor if setup.medium == Medium::Disk => {
            bail!("the target {} does not flush: add --medium memory", kind.name())
        }
        Kind::Vitastor => {
            let vitastor = Vitastor::start(&setup.dir, setup.size, setup.device_size())?;
            Ok(peer(
                kind,
                Access::Vitastor(vitastor.conf()),
                vitastor.processes(),
                Peer::Vitastor(vitastor),
            ))
        }
        Kind::Floor => {
            let access = Access::Floor(Floor::create(&setup.dir, setup.size)?);
            Ok(Up {
                kind,
                roles: with_own_process(Vec::new(), &access),
                access,
                cluster: None,
                peer: None,
            })
        }
        _ => bring_up_file(kind, setup.medium, &setup.dir, setup.size),
    }
}

fn bring_up_file(kind: Kind, medium: Medium, dir: &Path, size: ByteSize) -> anyhow::Result<Up> {
    let failed = |error: std::io::Error| anyhow!("{} in {}: {error}", kind.name(), dir.display());
    let files = tempfile::Builder::new()
        .prefix("bench-")
        .tempdir_in(dir)
        .map_err(failed)?;
    let image = files.path().join("image");
    fs::File::create(&image)
        .and_then(|file| file.set_len(size.0))
        .map_err(failed)?;
    let mut server = None;
    let mut roles = Vec::new();
    let mut target = Target::File(image.clone());
    if kind == Kind::RawDsync3 {
        // One file for each writer. fio creates them, and like all targets they are written in full before the
        // measurement.
        fs::remove_file(&image).map_err(failed)?;
        target = Target::FilePerJob(files.path().to_path_buf());
    }
    if kind == Kind::QemuNbd {
        let program = tools::find("qemu-nbd").context("qemu-nbd is not installed (package qemu-utils)")?;
        let socket = files.path().join("sock");
        let mut command = Command::new(program);
        command.args([
            "-f",
            "raw",
            "-t",
            "-e",
            "16",
            "--cache=none",
            // On tmpfs native AIO would do each request in the caller.
            if medium == Medium::Memory {
                "--aio=io_uring"
            } else {
                "--aio=native"
            },
            "-x",
            VOLUME,
            "-k",
        ]);
        command.arg(&socket).arg(&image).stdin(Stdio::null());
        let child = Guarded::new(command.spawn().map_err(failed)?);
        roles.push(("qemu-nbd", child.pid()));
        server = Some(child);
        if !wait_until(LISTEN_BOUND, || socket.exists()) {
            bail!(
                "qemu-nbd did not listen on {} within {LISTEN_BOUND:?}",
                socket.display()
            );
        }
        target = Target::Nbd(cairn_testkit::nbd::uri(&socket, VOLUME));
    }
    let args: &[&str] = match kind {
        Kind::RawDsync => &["--sync=dsync"],
        Kind::RawDsync3 => &["--sync=dsync", "--numjobs=3"],
        _ => &[],
    };
    Ok(Up {
        kind,
        access: Access::Fio(target, args),
        roles,
        cluster: None,
        peer: Some(Peer::File {
            _server: server,
            _files: files,
        }),
    })
}

/// The size of each device of a cluster for a volume of this size. Ceph's are larger still, by the room that an OSD
/// wants for itself.
pub fn device_size(volume: ByteSize) -> ByteSize {
    ByteSize((volume.0 * 8).max(256 << 20))
}

/// Refuses a bench whose files would fill the disk under `dir`. It would measure full devices.
pub fn check_room(dir: &Path, files: ByteSize) -> anyhow::Result<()> {
    let failed = |error: std::io::Error| anyhow!("{}: {error}", dir.display());
    fs::create_dir_all(dir).map_err(failed)?;
    let found = rustix::fs::statvfs(dir).map_err(|error| failed(error.into()))?;
    let free = ByteSize(found.f_bavail.saturating_mul(found.f_frsize));
    let needed = ByteSize(files.0.saturating_add(SPARE.0));
    if free < needed {
        let dir = dir.display();
        bail!("{dir} has {free} free, and the bench needs {needed}: choose another --dir, or a smaller --size");
    }
    Ok(())
}

fn bring_up_cairn(kind: Kind, setup: &Setup, cairn: &Path) -> anyhow::Result<Up> {
    let Setup {
        medium, size, ref dir, ..
    } = *setup;
    let mut options = DevOptions::new(cairn)
        .volumes(&[&format!("{VOLUME}:{}", size.0)])
        .device_size(&setup.device_size().0.to_string());
    // The variable is set in both cases, because the cluster inherits the environment.
    options
        .env
        .push((LOCAL_TLS_VARIABLE, u8::from(kind != Kind::CairnUnix).to_string()));
    let mut nodes = 3;
    if setup.condition == Condition::Rebuilding {
        nodes += 1;
        options = options.args(&["--nodes", &nodes.to_string(), "--rebuild-after", rebuild::REBUILD_AFTER]);
    }
    check_room(dir, ByteSize(setup.device_size().0 * nodes * u64::from(setup.devices)))?;
    let dir = DevDir::new(dir).map_err(|error| anyhow!("{}: {error}", dir.display()))?;
    let mut cluster = Dev::start(options, dir)?;
    add_devices(&mut cluster, setup.devices)?;
    if medium == Medium::Memory {
        stop_flushing(&mut cluster)?;
    }
    let flags: &[&str] = match kind {
        Kind::CairnEncrypted => &["--encrypt"],
        Kind::CairnSingle => &["--replicas=1"],
        _ => &[],
    };
    create_anew(&cluster, size, flags)?;
    let access = match kind {
        Kind::CairnLibrary => Access::Library(Rc::new(Library::open(&cluster.path().join("cairn.toml"), VOLUME)?)),
        Kind::CairnVhost | Kind::CairnFresh => Access::Vhost(vhost_socket(&cluster)?),
        _ => Access::Fio(Target::Nbd(cluster.uri(VOLUME)), &[]),
    };
    Ok(Up {
        kind,
        roles: with_own_process(roles_of(&cluster), &access),
        access,
        cluster: Some(cluster),
        peer: None,
    })
}

/// The volume's size in a cluster of [`start_small_cluster`].
pub(crate) const SMALL_VOLUME_SIZE: ByteSize = ByteSize(64 << 20);
/// The size of each device in a cluster of [`start_small_cluster`].
pub(crate) const SMALL_DEVICE_SIZE: ByteSize = ByteSize(256 << 20);

/// Starts a cluster in which the cost of a request is measured: three nodes with `devices` small devices each, one
/// thread in the export, and TLS. Its processes get `network_threads`, and the further variables `environment`.
pub(crate) fn start_small_cluster(
    cairn: &Path,
    medium: Medium,
    devices: u8,
    network_threads: u8,
    environment: impl IntoIterator<Item = (&'static str, String)>,
) -> anyhow::Result<Dev> {
    let dir = medium.default_dir();
    check_room(&dir, ByteSize(3 * u64::from(devices) * SMALL_DEVICE_SIZE.0))?;
    let mut options = DevOptions::new(cairn)
        .local_tls(true)
        .volumes(&[&format!("{VOLUME}:1M")])
        .device_size(&SMALL_DEVICE_SIZE.0.to_string())
        .args(&["--metas", "1", "--export-threads", "1"]);
    options.env.extend(environment);
    options
        .env
        .push((NETWORK_THREADS_VARIABLE, network_threads.to_string()));
    let mut cluster = Dev::start(options, DevDir::new(&dir)?)?;
    add_devices(&mut cluster, devices)?;
    if medium == Medium::Memory {
        stop_flushing(&mut cluster)?;
    }
    create_anew(&cluster, SMALL_VOLUME_SIZE, &[])?;
    Ok(cluster)
}

/// Restarts each node with write cache `none`.
pub fn stop_flushing(cluster: &mut Dev) -> anyhow::Result<()> {
    reconfigure(cluster, "node", |config| {
        for device in config.node.iter_mut().flat_map(|node| &mut node.devices) {
            device.write_cache = Some(WriteCache::None);
        }
    })
}

/// Restarts each node with `count` devices in place of its single one, and waits until all of them are up.
pub(crate) fn add_devices(cluster: &mut Dev, count: u8) -> anyhow::Result<()> {
    if count == 1 {
        return Ok(());
    }
    let devices_up = |cluster: &Dev| {
        let listed = rebuild::json(cluster, &["device", "list"]).unwrap_or_default();
        let devices = listed["devices"].as_array().into_iter().flatten();
        devices.filter(|device| device["state"] == "up").count()
    };
    let wanted = devices_up(cluster) * usize::from(count);
    ensure!(wanted > 0, "the cluster has no device that is up");
    reconfigure(cluster, "node", |config| {
        let Some(node) = &mut config.node else { return };
        let first = node.devices[0].path.clone();
        let more = (2..=count).map(|number| first.with_file_name(format!("device-{number}")));
        node.devices.extend(more.map(DeviceSection::from));
    })?;
    ensure!(
        wait_until(LISTEN_BOUND, || devices_up(cluster) == wanted),
        "the nodes' new devices are not up after {LISTEN_BOUND:?}"
    );
    Ok(())
}

/// Restarts each process whose name begins with `prefix` with a changed configuration, and waits until the cluster is
/// healthy.
pub(crate) fn reconfigure(cluster: &mut Dev, prefix: &str, change: impl Fn(&mut Config)) -> anyhow::Result<()> {
    for part in cluster.pids().into_keys().filter(|part| part.starts_with(prefix)) {
        let path = cluster.path().join("conf").join(format!("{part}.toml"));
        let mut config = Config::load(&path)?;
        change(&mut config);
        fs::write(&path, config.to_toml()).map_err(|error| anyhow!("{}: {error}", path.display()))?;
        let line = cluster.kill(&part);
        cluster.restart(&part, &line);
    }
    // Until its first heartbeat a restarted node still counts as up. That heartbeat may lack devices that it is
    // opening, and a new volume would then be placed without them.
    let restarted = Instant::now();
    let is_healthy =
        || all_nodes_report_since(cluster, restarted) && run_cairn(cluster, &["status", "--check"]).is_ok();
    ensure!(
        wait_until(LISTEN_BOUND, is_healthy),
        "the cluster is not healthy {LISTEN_BOUND:?} after a restart"
    );
    Ok(())
}

/// Whether each node has sent a heartbeat after `since`, and all devices are up.
fn all_nodes_report_since(cluster: &Dev, since: Instant) -> bool {
    let elapsed = since.elapsed();
    let is_ready = |node: &Value| {
        let heard_ago = node["heard_ms_ago"].as_u64().map(Duration::from_millis);
        let mut devices = node["devices"].as_array().into_iter().flatten();
        heard_ago.is_some_and(|ago| ago < elapsed) && devices.all(|device| device["state"] == "up")
    };
    let listed = rebuild::json(cluster, &["node", "list"]).unwrap_or_default();
    listed["nodes"]
        .as_array()
        .is_some_and(|nodes| nodes.iter().all(is_ready))
}

/// Replaces the cluster's empty volume by one with these flags. The new volume is placed with all devices known, so no
/// move of it disturbs a measurement.
pub(crate) fn create_anew(cluster: &Dev, size: ByteSize, flags: &[&str]) -> anyhow::Result<()> {
    run_cairn(cluster, &["volume", "delete", VOLUME, "--yes", "--force", "--now"])?;
    let size = size.0.to_string();
    run_cairn(cluster, &[&["volume", "create", VOLUME, &size], flags].concat())
}

/// Returns the volume's vhost-user socket, which a new volume would get only after some seconds without this call.
pub(crate) fn vhost_socket(cluster: &Dev) -> anyhow::Result<PathBuf> {
    run_cairn(cluster, &["attach", VOLUME])?;
    Ok(cluster.vhost_socket(VOLUME))
}

/// Runs a command against the cluster. The error has what a failed command has printed.
pub fn run_cairn(cluster: &Dev, args: &[&str]) -> anyhow::Result<()> {
    let ran = cluster
        .cairn(args)
        .output()
        .map_err(|error| anyhow!("cairn can't be run: {error}"))?;
    if !ran.status.success() {
        bail!("{}", String::from_utf8_lossy(&ran.stderr));
    }
    Ok(())
}

/// Returns the sum, over all nodes, of the series of `metric` whose labels contain `label`.
pub(crate) fn sum_of_nodes(cluster: &Dev, metric: &str, label: &str) -> anyhow::Result<f64> {
    let mut sum = 0.0;
    for node in cluster.pids().into_keys().filter(|part| part.starts_with("node")) {
        let metrics = cluster
            .metrics(&node)
            .with_context(|| format!("{node} shows no metrics"))?;
        sum += scrape::sum(&metrics, metric, label);
    }
    Ok(sum)
}

/// The processes of a cluster, by role.
pub fn roles_of(cluster: &Dev) -> Vec<Role> {
    let role = |part: &str| match part.split('-').next() {
        Some("node") => "nodes",
        Some("meta") => "metas",
        Some("export") => "export",
        _ => "other",
    };
    let pids = cluster.pids().into_iter();
    pids.map(|(part, pid)| (role(&part), pid)).collect()
}

/// Adds this process to a target's, if the load and the target's client run in it.
fn with_own_process(mut roles: Vec<Role>, access: &Access) -> Vec<Role> {
    if !matches!(access, Access::Fio(..)) {
        roles.push(("load+client", std::process::id() as i32));
    }
    roles
}

fn peer(kind: Kind, access: Access, roles: Vec<Role>, cluster: Peer) -> Up {
    Up {
        kind,
        roles: with_own_process(roles, &access),
        access,
        cluster: None,
        peer: Some(cluster),
    }
}

/// The `cairn` program of this build: built with the cargo that runs this, in the same profile.
pub fn build_cairn() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe().map_err(|error| anyhow!("the path of this program is not known: {error}"))?;
    let folder = own.parent().context("this program lies in no directory")?;
    let program = folder.join("cairn");
    let profile = match folder.file_name().and_then(|name| name.to_str()) {
        Some("debug") | None => "dev",
        Some(name) => name,
    };
    let build = ["build", "--profile", profile, "-p", "cairn-cli", "--bin", "cairn"];
    match std::env::var_os("CARGO") {
        Some(cargo) => {
            let status = Command::new(cargo).args(build).stdin(Stdio::null()).status();
            let built = status
                .map_err(|error| anyhow!("cargo can't be run: {error}"))?
                .success();
            if !built {
                bail!("cargo {} failed", build.join(" "));
            }
        }
        None if !program.is_file() => {
            bail!(
                "there is no {}: build it with cargo {}",
                program.display(),
                build.join(" ")
            );
        }
        None => {}
    }
    Ok(program)
}
