//! Runs a Ceph cluster for comparison: one monitor, one manager and three BlueStore OSDs on files in one directory, on
//! loopback, with CephX and three replicas. Writes are durable when acknowledged. Requires root, and the Debian
//! packages ceph-mon, ceph-mgr, ceph-osd and ceph-common.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{anyhow, bail};
use cairn_proto::units::ByteSize;
use cairn_testkit::fio::Target;
use cairn_testkit::process::Guarded;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::targets::VOLUME;

/// Number of OSDs, each of which has one replica of all data.
const OSDS: u32 = 3;
/// Placement groups of the pool, and one of Ceph's own.
const GROUPS: u32 = 32;
/// Bytes of each OSD's file at the least.
const OSD_BYTES_MIN: u64 = 12 << 30;
/// Bytes of the file for an OSD's database, if it has one.
const DATABASE_BYTES: u64 = 4 << 30;
/// How long the monitor, and then all placement groups, may take to be ready.
const READY_BOUND: Duration = Duration::from_secs(60);
/// How long an OSD may take to be up.
const OSD_BOUND: Duration = Duration::from_secs(20);
/// Maximum number of starts of an OSD. One occasionally exits at its first start, because the monitor refuses its first
/// command.
const OSD_STARTS_MAX: u32 = 5;

/// The second byte of the next monitor's address, so that the clusters of one run have different ones.
static NEXT_NETWORK: AtomicU8 = AtomicU8::new(77);

/// How Ceph's messenger protects all connections of clients and OSDs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectionMode {
    /// With checksums only, as by default.
    Crc,
    /// With AES-128-GCM.
    Secure,
}

/// A running Ceph cluster. Dropping it stops its processes and removes its files.
#[derive(Debug)]
pub struct Ceph {
    // The field order matters: the processes must exit before their files are removed.
    daemons: Vec<(String, Guarded)>,
    files: tempfile::TempDir,
    image: u64,
    /// Size of the file for data of each OSD, if its database has a file of its own.
    data_bytes: Option<ByteSize>,
}

impl Ceph {
    /// Starts the cluster in `dir`, with an image of `size` bytes. With `data_bytes`, each OSD has only that much space
    /// for data, and keeps its database in another file.
    pub fn start(
        dir: &Path,
        size: ByteSize,
        data_bytes: Option<ByteSize>,
        mode: ConnectionMode,
    ) -> anyhow::Result<Ceph> {
        for (program, package) in [
            ("ceph-mon", "ceph-mon"),
            ("ceph-mgr", "ceph-mgr"),
            ("ceph-osd", "ceph-osd"),
            ("rbd", "ceph-common"),
        ] {
            if tools::find(program).is_none() {
                bail!("{program} is not installed (package {package})");
            }
        }
        let files = tempfile::Builder::new().prefix("ceph-").tempdir_in(dir)?;
        let mut ceph = Ceph {
            daemons: Vec::new(),
            files,
            image: size.0,
            data_bytes,
        };
        ceph.monitor(mode)?;
        for number in 0..OSDS {
            ceph.osd(number)?;
        }
        ceph.pool()?;
        Ok(ceph)
    }

    /// The image as a target for fio.
    pub fn target(&self) -> Target {
        Target::Rbd {
            conf: self.conf(),
            image: VOLUME.to_string(),
        }
    }

    /// The cluster's processes, each with its role.
    pub fn processes(&self) -> Vec<(&'static str, i32)> {
        let of = |(name, daemon): &(String, Guarded)| {
            (if name.starts_with("osd") { "osd" } else { "mon, mgr" }, daemon.pid())
        };
        self.daemons.iter().map(of).collect()
    }

    /// The process of the OSD with this number.
    pub fn osd_pid(&self, number: u32) -> Option<i32> {
        let name = format!("osd.{number}");
        let daemon = self.daemons.iter().find(|(known, _)| *known == name)?;
        Some(daemon.1.pid())
    }

    /// Kills the last OSD, and replaces it by an empty one. Recovery begins when this returns.
    pub fn replace_osd(&mut self) -> anyhow::Result<()> {
        let number = OSDS - 1;
        let name = format!("osd.{number}");
        self.ceph(&["osd", "set", "norecover"])?;
        self.daemons.retain(|(known, _)| *known != name);
        self.ceph(&["osd", "down", &name])?;
        self.ceph(&["osd", "purge", &name, "--force", "--yes-i-really-mean-it"])?;
        fs::remove_dir_all(self.dir().join(format!("osd{number}")))?;
        self.osd(number)?;
        self.ceph(&["osd", "unset", "norecover"]).map(drop)
    }

    /// Whether every placement group has all its replicas.
    pub fn is_clean(&self) -> anyhow::Result<bool> {
        let states = self.ceph(&["pg", "dump", "pgs_brief", "--format", "json"])?;
        let json: serde_json::Value = serde_json::from_str(&states)?;
        let groups = json["pg_stats"].as_array();
        Ok(groups.is_some_and(|all| {
            all.len() >= GROUPS as usize && all.iter().all(|group| group["state"] == "active+clean")
        }))
    }

    fn dir(&self) -> &Path {
        self.files.path()
    }

    /// The configuration file for clients.
    pub fn conf(&self) -> PathBuf {
        self.dir().join("ceph.conf")
    }

    fn monitor(&mut self, mode: ConnectionMode) -> anyhow::Result<()> {
        let dir = self.dir().to_path_buf();
        let fsid = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        // Use a separate address: a port that was free a moment ago may be the source port of another connection.
        let [.., high, low] = std::process::id().to_be_bytes();
        let address = format!("127.{}.{high}.{}:3300", NEXT_NETWORK.fetch_add(1, Relaxed), low.max(1));
        let osd_bytes = self
            .data_bytes
            .map_or(OSD_BYTES_MIN.max(self.image * 2), |bytes| bytes.0);
        let database = match self.data_bytes {
            Some(_) => format!("bluestore block db size = {DATABASE_BYTES}\nbluestore block db create = true\n"),
            None => String::new(),
        };
        let mode = match mode {
            ConnectionMode::Crc => "crc",
            ConnectionMode::Secure => "secure",
        };
        let path = dir.display();
        let conf = format!(
            "[global]\nfsid = {fsid}mon host = {address}\nms bind msgr1 = false\nms cluster mode = {mode}\n\
             ms service mode = {mode}\nms client mode = {mode}\nosd pool default size = {OSDS}\n\
             osd pool default min size = 2\n\
             osd crush chooseleaf type = 0\nosd crush update on start = false\nrun dir = {path}\n\
             admin socket = {path}/$name.asok\nlog file = {path}/$name.log\npid file = {path}/$name.pid\n\
             keyring = {path}/keyring\npublic network = 127.0.0.0/8\nmgr stats period = 1\nmgr tick period = 1\n\
             osd pool default pg autoscale mode = off\n[osd]\nosd data = {path}/osd$id\n{database}\
             keyring = {path}/osd$id/keyring\n\
             osd objectstore = bluestore\nbluestore block size = {osd_bytes}\nbluestore block create = true\n\
             osd memory target = 2147483648\n[client]\nrbd cache = false\nrados mon op timeout = 30\n\
             [mon]\nmon data = {path}/mon\n\
             mon initial members = a\nmgr data = {path}/mgr\n[mgr]\nmgr data = {path}/mgr\nmgr initial modules =\n\
             keyring = {path}/mgr/keyring\n"
        );
        fs::write(self.conf(), conf)?;
        for part in ["mon", "mgr"] {
            fs::create_dir_all(dir.join(part))?;
        }
        let keyring = dir.join("keyring").display().to_string();
        let map = dir.join("monmap").display().to_string();
        let all = "allow *";
        self.run(
            "monmaptool",
            &["--create", "--add", "a", &address, "--fsid", fsid.trim(), &map],
        )?;
        let monitor = [
            "--create-keyring",
            &keyring,
            "--gen-key",
            "-n",
            "mon.",
            "--cap",
            "mon",
            all,
        ];
        self.run("ceph-authtool", &monitor)?;
        let caps = ["--cap", "mon", all, "--cap", "osd", all, "--cap", "mgr", all];
        self.run(
            "ceph-authtool",
            &[&[keyring.as_str(), "--gen-key", "-n", "client.admin"], &caps[..]].concat(),
        )?;
        self.run(
            "ceph-mon",
            &["--mkfs", "-i", "a", "--monmap", &map, "--keyring", &keyring],
        )?;
        self.daemon("mon", "ceph-mon", "a")?;
        let mut why = String::new();
        let answers = wait_until(READY_BOUND, || {
            let asked = self.ceph(&["mon", "stat"]);
            asked.map_err(|error| why = error.to_string()).is_ok()
        });
        if !answers {
            bail!("Ceph's monitor did not answer within {READY_BOUND:?}: {why}");
        }
        self.create_key("mgr.x", "mgr")?;
        self.daemon("mgr", "ceph-mgr", "x")
    }

    /// Creates the key of a daemon, and writes it to the daemon's directory.
    fn create_key(&self, name: &str, directory: &str) -> anyhow::Result<()> {
        let caps = ["mon", "allow *", "osd", "allow *", "mgr", "allow *"];
        let keyring = self.ceph(&[&["auth", "get-or-create", name], &caps[..]].concat())?;
        Ok(fs::write(self.dir().join(directory).join("keyring"), keyring)?)
    }

    fn osd(&mut self, number: u32) -> anyhow::Result<()> {
        let name = format!("osd.{number}");
        let id = number.to_string();
        fs::create_dir_all(self.dir().join(format!("osd{number}")))?;
        let uuid = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        self.ceph(&["osd", "new", uuid.trim(), &id])?;
        self.create_key(&name, &format!("osd{number}"))?;
        self.run("ceph-osd", &["-i", &id, "--mkfs", "--osd-uuid", uuid.trim()])?;
        let host = format!("host=h{number}");
        self.ceph(&["osd", "crush", "add", &name, "1.0", "root=default", &host])?;
        for _ in 0..OSD_STARTS_MAX {
            self.daemon(&name, "ceph-osd", &id)?;
            let mut ended = false;
            let up = wait_until(OSD_BOUND, || {
                let daemon = self.daemons.last_mut().expect("it was just started");
                ended = daemon.1.wait(Duration::ZERO).is_some();
                ended || self.is_up(number)
            });
            if up && !ended {
                return Ok(());
            }
            self.daemons.pop();
        }
        let log = self.dir().join(format!("{name}.log"));
        Err(anyhow!(
            "{name} of Ceph is not up after {OSD_STARTS_MAX} starts; {} said why",
            log.display()
        ))
    }

    fn is_up(&self, number: u32) -> bool {
        let dump = self.ceph(&["osd", "dump", "--format", "json"]).unwrap_or_default();
        let json: serde_json::Value = serde_json::from_str(&dump).unwrap_or_default();
        let osds = json["osds"].as_array();
        let found = osds.and_then(|osds| osds.iter().find(|osd| osd["osd"].as_u64() == Some(number.into())));
        found.is_some_and(|osd| osd["up"].as_u64() == Some(1))
    }

    fn pool(&mut self) -> anyhow::Result<()> {
        let groups = GROUPS.to_string();
        self.ceph(&["osd", "pool", "create", "rbd", &groups, &groups])?;
        self.ceph(&["osd", "pool", "application", "enable", "rbd", "rbd"])?;
        let bytes = format!("{}B", self.image);
        self.run("rbd", &["create", "--size", &bytes, VOLUME])?;
        self.wait_well()
    }

    /// Waits until every placement group has all its replicas.
    pub fn wait_well(&self) -> anyhow::Result<()> {
        if wait_until(READY_BOUND, || self.is_clean().unwrap_or(false)) {
            return Ok(());
        }
        Err(anyhow!(
            "Ceph's placement groups are not all active and clean after {READY_BOUND:?}: {}",
            self.ceph(&["-s"]).unwrap_or_default()
        ))
    }

    fn daemon(&mut self, name: &str, program: &str, id: &str) -> anyhow::Result<()> {
        let log = fs::File::create(self.dir().join(format!("{name}.out")))?;
        let mut command = self.command(program, &["-f", "-i", id])?;
        let out = log.try_clone()?;
        let errors = log;
        let child = command.stdin(Stdio::null()).stdout(out).stderr(errors).spawn();
        let child = child.map_err(|error| anyhow!("{program} can't be started: {error}"))?;
        self.daemons.push((name.to_string(), Guarded::new(child)));
        Ok(())
    }

    /// Runs the `ceph` tool, and returns its output.
    fn ceph(&self, args: &[&str]) -> anyhow::Result<String> {
        self.run("ceph", &[&["--connect-timeout", "20"], args].concat())
    }

    fn run(&self, program: &str, args: &[&str]) -> anyhow::Result<String> {
        let output = self.command(program, args)?.stdin(Stdio::null()).output();
        let output = output.map_err(|error| anyhow!("{program} can't be run: {error}"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(anyhow!(
            "{program} {} failed ({}): {}",
            args.join(" "),
            output.status,
            errors.trim()
        ))
    }

    fn command(&self, program: &str, args: &[&str]) -> anyhow::Result<Command> {
        let found = tools::find(program).ok_or_else(|| anyhow!("{program} is not installed"))?;
        let mut command = Command::new(found);
        if !["monmaptool", "ceph-authtool"].contains(&program) {
            command.arg("-c").arg(self.conf());
        }
        command.args(args).current_dir(self.dir());
        Ok(command)
    }
}
