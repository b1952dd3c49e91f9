//! Runs three real metadata servers, bootstrapped with a large state.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cairn_meta::state::command::AddMember;
use cairn_meta_server::Bootstrap;
use cairn_testkit::addresses::Loopback;
use cairn_testkit::process::{self, Guarded};
use cairn_testkit::scrape::{scrape, sum};
use cairn_trust::{Credential, Role};

pub(super) const IDS: [u8; 3] = [1, 2, 3];

pub(super) struct Servers {
    running: std::collections::BTreeMap<u8, Guarded>,
    network: Loopback,
    program: PathBuf,
    dir: tempfile::TempDir,
}

impl Servers {
    pub(super) fn new(program: &Path, dir: &Path) -> anyhow::Result<Servers> {
        fs::create_dir_all(dir)?;
        Ok(Servers {
            running: Default::default(),
            network: Loopback::lease(),
            program: program.into(),
            dir: tempfile::tempdir_in(dir)?,
        })
    }

    fn address(&self, id: u8) -> String {
        format!("{}:7000", self.network.host(id))
    }

    fn metrics_address(&self, id: u8) -> String {
        format!("{}:7001", self.network.host(id))
    }

    fn path(&self, name: impl ToString) -> PathBuf {
        self.dir.path().join(name.to_string())
    }

    /// An empty cluster of these servers, and the credential of its operator.
    pub(super) fn bootstrap(&self) -> anyhow::Result<(Bootstrap, Credential)> {
        let mut bootstrap = Bootstrap::new(1, &self.address(1))?;
        for id in [2, 3] {
            bootstrap.apply(
                AddMember {
                    level: Default::default(),
                    id: id.into(),
                    address: self.address(id),
                    directory: id.into(),
                }
                .into(),
            )?;
        }
        let admin = bootstrap.principal("admin", &[Role::Operator, Role::Meta], &[])?;
        admin.save(&self.path("credential"))?;
        Ok((bootstrap, admin))
    }

    pub(super) fn store(&self, bootstrap: Bootstrap) -> anyhow::Result<()> {
        Ok(IDS
            .iter()
            .try_for_each(|id| bootstrap.store_member((*id).into(), &self.path(id)))?)
    }

    pub(super) fn start(&mut self, id: u8) -> anyhow::Result<()> {
        let mut command = Command::new(&self.program);
        command.args([
            "serve",
            "meta",
            "--listen",
            &self.address(id),
            "--metrics",
            &self.metrics_address(id),
            "--dir",
        ]);
        command
            .arg(self.path(id))
            .env("CAIRN_CREDENTIAL", self.path("credential"))
            .env("CAIRN_DUMPABLE", "1");
        let child = command.stderr(File::create(self.path(format!("{id}.log")))?).spawn();
        self.running
            .insert(id, Guarded::new(child.context("can't start cairn")?));
        Ok(())
    }

    pub(super) fn kill(&mut self, id: u8) {
        self.running.remove(&id);
    }

    pub(super) fn check_running(&self) -> anyhow::Result<()> {
        for (id, server) in &self.running {
            ensure!(process::is_running(server.pid()), "server {id} has ended");
        }
        Ok(())
    }

    /// The last lines of each server's log.
    pub(super) fn logs(&self) -> String {
        let tail = |id| {
            let log = fs::read_to_string(self.path(format!("{id}.log"))).unwrap_or_default();
            let lines = Vec::from_iter(log.lines());
            format!("server {id}:\n{}\n", lines[lines.len().saturating_sub(10)..].join("\n"))
        };
        IDS.map(tail).concat()
    }

    /// The log lines of all servers about slow turns, each with the duration of its turn in milliseconds.
    pub(super) fn slow_turns(&self) -> BTreeSet<(u64, String)> {
        let mut turns = BTreeSet::new();
        for id in IDS {
            let log = fs::read_to_string(self.path(format!("{id}.log"))).unwrap_or_default();
            turns.extend(log.lines().filter_map(|line| {
                let (_, times) = line.split_once("slow turn of the event loop ")?;
                let total_ms = times.strip_prefix("total_ms=")?.split(' ').next()?.parse().ok()?;
                Some((total_ms, format!("server {id}: {times}")))
            }));
        }
        turns
    }

    /// Returns a server's metrics, or an empty string if it does not respond.
    pub(super) fn metrics(&self, id: u8) -> String {
        scrape(self.metrics_address(id)).unwrap_or_default()
    }

    pub(super) fn metric(&self, id: u8, name: &str) -> f64 {
        sum(&self.metrics(id), &format!("cairn_meta_{name}"), "")
    }

    pub(super) fn peak_memory_mib(&self, id: u8) -> u64 {
        process::resident(self.running[&id].pid()).map_or(0, |it| it.peak >> 20)
    }

    /// CPU time of the thread that owns Raft and the state.
    pub(super) fn cpu(&self, id: u8) -> anyhow::Result<Duration> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.running[&id].pid()))?;
        // A thread without a name of its own inherits this one.
        let nanos = threads.flatten().filter_map(|thread| {
            let read = |name| fs::read_to_string(thread.path().join(name)).ok();
            read("comm").filter(|name| name.starts_with("meta-"))?;
            read("schedstat")?.split(' ').next()?.parse().ok()
        });
        nanos
            .max()
            .map(Duration::from_nanos)
            .context("the kernel does not tell the CPU time of threads")
    }
}
