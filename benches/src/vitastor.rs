//! Runs a Vitastor 3 cluster for comparison: one etcd and three OSDs on files in one directory, on loopback, with three
//! replicas.
//!
//! It is configured as for drives with power-loss protection, so it is measured only on memory-backed files. It needs
//! `etcd`, `etcdctl` and `vitastor-osd` in `PATH`, and `libvitastor_client.so.0` on the library search path.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use cairn_proto::units::ByteSize;
use cairn_testkit::process::Guarded;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;
use serde_json::{Map, Value, json};

use crate::cost::Role;
use crate::targets::{VOLUME, check_room};

/// Number of OSDs, each of which has one replica of all data.
const OSDS: u32 = 3;
/// Placement groups of the pool.
const GROUPS: u32 = 24;
/// Where the metadata of an OSD begins, behind its journal.
const META_OFFSET: u64 = 32 << 20;
/// Where its data begins.
const DATA_OFFSET: u64 = META_OFFSET + (256 << 20);
/// How long all placement groups may take to be active.
const READY_BOUND: Duration = Duration::from_secs(60);

/// A running Vitastor cluster. Dropping it stops its processes and removes its files.
#[derive(Debug)]
pub struct Vitastor {
    // The field order matters: the processes must exit before their files are removed.
    daemons: Vec<(&'static str, Guarded)>,
    files: tempfile::TempDir,
    /// A loopback address of its own, for etcd.
    host: String,
    /// Size of the file of each OSD.
    osd_bytes: u64,
}

impl Vitastor {
    /// Starts the cluster in `dir`, with an image of `size` bytes, and `data_bytes` for data on each OSD.
    pub fn start(dir: &Path, size: ByteSize, data_bytes: ByteSize) -> anyhow::Result<Vitastor> {
        let osd_bytes = DATA_OFFSET + data_bytes.0;
        check_room(dir, ByteSize(osd_bytes * u64::from(OSDS)))?;
        let files = tempfile::Builder::new().prefix("vitastor-").tempdir_in(dir);
        let [.., high, low] = std::process::id().to_be_bytes();
        let mut cluster = Vitastor {
            daemons: Vec::new(),
            files: files?,
            host: format!("127.78.{high}.{}", low.max(1)),
            osd_bytes,
        };
        cluster.start_etcd()?;
        cluster.configure(size)?;
        for number in 1..=OSDS {
            cluster.start_osd(number)?;
        }
        if wait_until(READY_BOUND, || cluster.is_clean().unwrap_or(false)) {
            return Ok(cluster);
        }
        let log = fs::read_to_string(cluster.path("osd-1.log")).unwrap_or_default();
        Err(anyhow!(
            "Vitastor is not ready after {READY_BOUND:?}. Its first OSD says:\n{log}"
        ))
    }

    /// The configuration file for clients.
    pub fn conf(&self) -> PathBuf {
        self.path("conf")
    }

    /// The cluster's processes, each with its role.
    pub fn processes(&self) -> Vec<Role> {
        self.daemons
            .iter()
            .map(|(role, daemon)| (*role, daemon.pid()))
            .collect()
    }

    /// Kills the last OSD, and starts it again on an empty file. Recovery has begun when this returns.
    pub fn replace_osd(&mut self) -> anyhow::Result<()> {
        self.daemons.pop();
        // The new OSD refuses to start while the lease of the old one lasts.
        let state = self.etcdctl(&["get", &format!("/vitastor/osd/state/{OSDS}"), "--write-out=json"])?;
        if let Some(lease) = serde_json::from_str::<Value>(&state)?["kvs"][0]["lease"].as_u64() {
            self.etcdctl(&["lease", "revoke", &format!("{lease:x}")])?;
        }
        self.start_osd(OSDS)?;
        let has_peered = |states: String| states.matches(r#""active""#).count() == GROUPS as usize;
        let is_up = wait_until(READY_BOUND, || self.group_states().is_ok_and(has_peered));
        ensure!(is_up, "Vitastor's new OSD is not active after {READY_BOUND:?}");
        Ok(())
    }

    /// Whether every placement group has all its replicas.
    pub fn is_clean(&self) -> anyhow::Result<bool> {
        Ok(self.group_states()?.matches(r#"["active"]"#).count() == GROUPS as usize)
    }

    fn group_states(&self) -> anyhow::Result<String> {
        self.etcdctl(&["get", "--prefix", "/vitastor/pg/state/", "--print-value-only"])
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    fn start_etcd(&mut self) -> anyhow::Result<()> {
        let [client, peer] = [2379, 2380].map(|port| format!("http://{}:{port}", self.host));
        let mut etcd = command("etcd")?;
        etcd.arg("--data-dir").arg(self.path("etcd"));
        etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        etcd.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        etcd.args(["--initial-cluster", &format!("default={peer}")]);
        self.spawn("etcd", "etcd.log", etcd)
    }

    /// The options are those that `vitastor-disk` chooses for such drives. The groups never move, so no monitor runs.
    fn configure(&self, size: ByteSize) -> anyhow::Result<()> {
        let conf = json!({
            "etcd_address": format!("{}:2379", self.host), "bind_address": "127.0.0.1", "use_rdma": false,
            "meta_format": 3, "journal_no_same_sector_overwrites": true, "journal_sector_buffer_count": 1024,
            "immediate_commit": "all", "data_io": "cached",
            "disable_data_fsync": true, "disable_meta_fsync": true, "disable_journal_fsync": true,
            // On loopback, zero-copy sends cost Vitastor a quarter of its rate with large requests.
            "min_zerocopy_send_size": -1,
        });
        fs::write(self.conf(), conf.to_string())?;
        let pool = json!({
            "name": "p", "scheme": "replicated", "failure_domain": "osd",
            "pg_size": OSDS, "pg_minsize": 2, "pg_count": GROUPS,
        });
        let osds: Vec<u32> = (1..=OSDS).collect();
        let group = |number: u32| {
            (
                number.to_string(),
                json!({"osd_set": osds, "primary": number % OSDS + 1}),
            )
        };
        let groups: Map<String, Value> = (1..=GROUPS).map(group).collect();
        for (key, value) in [
            ("config/global", conf),
            ("config/pools", json!({"1": pool})),
            ("pg/config", json!({"items": {"1": groups}})),
            ("config/inode/1/1", json!({"name": VOLUME, "size": size.0})),
        ] {
            self.etcdctl(&["put", &format!("/vitastor/{key}"), &value.to_string()])?;
        }
        Ok(())
    }

    fn start_osd(&mut self, number: u32) -> anyhow::Result<()> {
        let device = self.path(&format!("osd-{number}"));
        fs::File::create(&device).and_then(|file| file.set_len(self.osd_bytes))?;
        let mut osd = command("vitastor-osd")?;
        osd.arg("--config_path").arg(self.conf());
        osd.arg("--data_device").arg(device);
        osd.args(["--osd_num", &number.to_string(), "--journal_offset", "0"]);
        osd.args(["--meta_offset", &META_OFFSET.to_string()]);
        osd.args(["--data_offset", &DATA_OFFSET.to_string()]);
        self.spawn("osd", &format!("osd-{number}.log"), osd)
    }

    fn spawn(&mut self, role: &'static str, log: &str, mut command: Command) -> anyhow::Result<()> {
        let log = fs::File::create(self.path(log))?;
        command.stdout(log.try_clone()?).stderr(log);
        self.daemons.push((role, Guarded::new(command.spawn()?)));
        Ok(())
    }

    fn etcdctl(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut etcdctl = command("etcdctl")?;
        etcdctl.arg(format!("--endpoints={}:2379", self.host));
        etcdctl.args(["--dial-timeout=20s", "--command-timeout=20s"]).args(args);
        let output = etcdctl.output()?;
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(anyhow!("etcdctl failed: {}", String::from_utf8_lossy(&output.stderr))),
        }
    }
}

fn command(program: &str) -> anyhow::Result<Command> {
    let found = tools::find(program).ok_or_else(|| anyhow!("Vitastor needs {program}, which is not installed"))?;
    let mut command = Command::new(found);
    command.stdin(Stdio::null());
    Ok(command)
}
