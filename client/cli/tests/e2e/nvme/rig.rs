//! A cluster with two exports that serve NVMe.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::dev::DevDir;
use cairn_testkit::nvme::{ConnectOptions, Controller, Error, Host};
use cairn_testkit::process::run;
use cairn_testkit::scrape;
use serde_json::Value;

use super::{eventually, nqn};
use crate::support::runbook::Runbook;
use crate::support::{cairn, cluster_dir};

pub(super) const SIZE: u64 = 16 << 20;

pub(super) struct Rig {
    pub(super) cluster: Cluster,
    _dir: DevDir,
}

impl Rig {
    /// Starts the cluster, and waits until both exports have registered. They have the key-encryption key `default`.
    pub(super) fn start(nodes: u8) -> Rig {
        let dir = cluster_dir();
        let options = ClusterOptions {
            program: cairn().into(),
            dir: dir.path().into(),
            metas: 1,
            nodes,
            device_bytes: 256 << 20,
            rebuild_after: Duration::from_secs(600),
            env: Vec::new(),
        };
        let cluster = Cluster::new(options).unwrap();
        let mut rig = Rig { cluster, _dir: dir };
        let config = "version = 1\n[keys.default]\nfile = 'default.kek'\n";
        fs::write(rig.cluster.dir().join("keys.toml"), config).unwrap();
        rig.cluster.begin().unwrap();
        rig.cairn("key create default.kek");
        for export in [1, 2] {
            rig.cluster
                .add_arguments(Part::Export(export), &["--config", "keys.toml"]);
            rig.cluster.start_nvme_export(export).unwrap();
        }
        rig.create("registered", "");
        let args = [
            "registered",
            "--host",
            &nqn("nobody"),
            "--no-secret",
            "--from",
            "192.0.2.1/32",
        ];
        rig.cluster.allow_with_paths(2, &args).unwrap();
        rig
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(cairn());
        command.env("CAIRN_CONFIG", "keys.toml");
        command.env("CAIRN_CREDENTIAL", self.cluster.credential(Part::Meta(1)));
        command.current_dir(self.cluster.dir()).args(line.split_whitespace());
        command
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub(super) fn cairn(&self, line: &str) -> String {
        run(&mut self.command(line)).expect_success().out
    }

    #[track_caller]
    pub(super) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.cairn(&format!("{line} --json"))).unwrap()
    }

    /// Runs a command that must fail with this exit code, and with `text` in its message or hint.
    #[track_caller]
    pub(super) fn fails(&self, code: i32, line: &str, text: &str) {
        let ran = run(&mut self.command(line));
        assert!(
            ran.status.code() == Some(code) && ran.err.contains(text),
            "{line}: {ran:#?}"
        );
    }

    /// Repeats a command until its JSON output meets the condition.
    #[track_caller]
    pub(super) fn wait_for(&self, line: &str, mut condition: impl FnMut(&Value) -> bool) {
        let args = Vec::from_iter(line.split(' '));
        eventually(|| condition(&self.cluster.ask(&args).json));
    }

    /// Waits until meta knows of this many pairs of a host and an export that are connected.
    #[track_caller]
    pub(super) fn wait_for_connections(&self, volume: &str, count: usize) {
        self.wait_for(&format!("volume show {volume}"), |shown| {
            let hosts = shown["nvme"]["hosts"].as_array().into_iter().flatten();
            hosts.flat_map(|host| host["connected"].as_array().unwrap()).count() == count
        });
    }

    /// Creates a volume of [`SIZE`] with a replica on each node.
    #[track_caller]
    pub(super) fn create(&self, volume: &str, flags: &str) {
        let replicas = self.cluster.nodes().count();
        self.cairn(&format!("volume create {volume} {SIZE} --replicas {replicas} {flags}"));
    }

    /// Allows a host with a secret, and returns the options with which it connects.
    #[track_caller]
    pub(super) fn allow(&self, volume: &str, host: &str, flags: &str) -> ConnectOptions {
        let file = format!("{host}.secret");
        let host = nqn(host);
        let target = self.json(&format!(
            "volume allow {volume} --host {host} --secret-out {file} {flags}"
        ));
        let mut options = ConnectOptions::new(&host, target["subsystem_nqn"].as_str().unwrap());
        options.secret = Some(fs::read_to_string(self.cluster.dir().join(file)).unwrap());
        options
    }

    /// Creates a volume, and allows the host `a`.
    #[track_caller]
    pub(super) fn create_for_host(&self, volume: &str, flags: &str) -> ConnectOptions {
        self.create(volume, flags);
        self.allow(volume, "a", "")
    }

    pub(super) fn address(&self, export: u8) -> SocketAddr {
        self.cluster.nvme_address(export)
    }

    pub(super) fn connect(&self, options: &ConnectOptions, export: u8) -> Result<Controller, Error> {
        Controller::connect(options, self.address(export))
    }

    /// Connects a multipath host to these exports.
    #[track_caller]
    pub(super) fn host(&self, options: &ConnectOptions, exports: &[u8]) -> Host {
        Host::connect(options, &Vec::from_iter(exports.iter().map(|it| self.address(*it)))).unwrap()
    }

    /// Destroys the metadata server, and starts one that recovers from the file `backup`.
    pub(super) fn begin_recovery_from(&mut self, backup: &str) {
        self.cluster.kill(&[Part::Meta(1)]);
        std::fs::remove_dir_all(self.cluster.meta_dir(1)).unwrap();
        let address = self.cluster.address(Part::Meta(1));
        self.cairn(&format!(
            "meta recover --dir meta-1 --advertise {address} --credential meta.cairn --backup {backup}"
        ));
        self.cluster.start(Part::Meta(1)).unwrap();
    }

    pub(super) fn export_pid(&self, export: u8) -> i32 {
        self.cluster.pid(Part::Export(export))
    }

    pub(super) fn metric(&self, export: u8, name: &str) -> f64 {
        scrape::sum(&self.cluster.metrics(Part::Export(export)), name, "")
    }

    pub(super) fn runbook(&self) -> Runbook {
        Runbook::new(
            self.cluster.dir(),
            "CAIRN_CREDENTIAL",
            &self.cluster.credential(Part::Meta(1)),
        )
    }
}

impl Drop for Rig {
    /// A multipath host hides the crash of an export, so the logs are checked.
    fn drop(&mut self) {
        for export in [1, 2].map(Part::Export) {
            let log = fs::read_to_string(self.cluster.log(export)).unwrap_or_default();
            assert!(!log.contains("panicked") || std::thread::panicking(), "{export}: {log}");
        }
    }
}
