//! A test cluster of real processes (metadata servers, storage nodes and exports), each started with its own command
//! line. It behaves like a `cairn dev` cluster, but every process can be reconfigured and started individually, in any
//! order.
//!
//! A process is killed when the thread that started it exits, for whatever reason.

mod credentials;
mod nvme;
mod recovery;
mod upgrade;

use cairn_proto::level::TEST_LEVEL_VARIABLE;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use rustix::process::Signal;
use serde_json::Value;

use super::addresses::Loopback;
use super::inject::netns::{Namespace, Network};
use super::process::{self, Guarded};
use super::wait::wait_for;

/// Timeout for a cluster to become able to create volumes, on a busy machine.
pub const READY_BOUND: Duration = Duration::from_secs(90);
/// Timeout of a command against the cluster. The command's own timeout is 5 s for each request.
const COMMAND_BOUND: Duration = Duration::from_secs(30);
/// Interval between two polls of the cluster's health.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
const META_PORT: u16 = 7401;
const NODE_PORT: u16 = 7402;
const METRICS_PORT: u16 = 9400;
const BEFORE_PORT: u16 = 7403;
/// Environment variable that makes `cairn` exit with the process that holds its standard input.
const PARENT_VARIABLE: &str = "CAIRN_DEV_CHILD";

/// Identifies one process of a test cluster, by kind and number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Part {
    /// A metadata server, numbered from 1.
    Meta(u8),
    /// A storage node, numbered from 1.
    Node(u8),
    /// An export, numbered from 1.
    Export(u8),
    /// A mover, numbered from 1. See [`Cluster::configure_movers`].
    Mover(u8),
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Part::Meta(k) => write!(f, "meta-{k}"),
            Part::Node(k) => write!(f, "node-{k}"),
            Part::Export(k) => write!(f, "export-{k}"),
            Part::Mover(k) => write!(f, "mover-{k}"),
        }
    }
}

/// Options for creating a test cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The `cairn` program.
    pub program: PathBuf,
    /// Directory for all files. It is created if it does not exist.
    pub dir: PathBuf,
    /// Number of metadata servers.
    pub metas: u8,
    /// Number of storage nodes, each with one device.
    pub nodes: u8,
    /// Bytes of each device.
    pub device_bytes: u64,
    /// Time for which a node must be unresponsive before its replicas are rebuilt elsewhere.
    pub rebuild_after: Duration,
    /// Additional environment variables for every process.
    pub env: Vec<(String, String)>,
}

/// Error from setting up or controlling a test cluster.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ClusterError(pub String);

/// Exit code and output of a `cairn` command run against the test cluster.
#[derive(Clone, Debug)]
pub struct Said {
    /// The exit code; `None` if the command timed out.
    pub code: Option<i32>,
    /// Standard output as JSON, or `Null` if it is not JSON.
    pub json: Value,
    /// Standard error.
    pub err: String,
}

impl Said {
    /// Whether the command succeeded.
    pub fn is_success(&self) -> bool {
        self.code == Some(0)
    }
}

/// A test cluster, running or stopped. Dropping it kills all processes but keeps the directory.
#[derive(Debug)]
pub struct Cluster {
    options: ClusterOptions,
    network: Loopback,
    /// The metadata servers that belong to the cluster.
    metas: BTreeSet<u8>,
    /// The number of the newest metadata server.
    last_meta: u8,
    running: BTreeMap<Part, Guarded>,
    /// Parts whose advertised address differs from their listen address.
    advertised: BTreeMap<Part, SocketAddr>,
    /// Devices outside the cluster's directory.
    devices: BTreeMap<u8, PathBuf>,
    /// Data directories of metadata servers outside the cluster's directory.
    meta_dirs: BTreeMap<u8, PathBuf>,
    /// The rack of each node that has one.
    racks: BTreeMap<u8, String>,
    /// Additional command-line arguments of each part.
    arguments: BTreeMap<Part, Vec<String>>,
    /// The network namespaces of the parts, if they are used. They must be dropped after the processes.
    ways: Option<Ways>,
}

/// The virtual network of a test cluster, and the network namespace of each process.
#[derive(Debug)]
struct Ways {
    network: Network,
    of: BTreeMap<Part, Namespace>,
}

impl Ways {
    fn join(&mut self, part: Part) -> Result<(), ClusterError> {
        if self.of.contains_key(&part) {
            return Ok(());
        }
        let namespace = self
            .network
            .join()
            .map_err(|error| ClusterError(format!("{part} has no network namespace: {error}")))?;
        self.of.insert(part, namespace);
        Ok(())
    }
}

impl Cluster {
    /// Chooses addresses and makes the directory; nothing is started.
    pub fn new(options: ClusterOptions) -> Result<Cluster, ClusterError> {
        let failed = |error: std::io::Error| {
            ClusterError(format!(
                "can't make the directory of the cluster, {}: {error}",
                options.dir.display()
            ))
        };
        for sub in ["log", "run"] {
            fs::create_dir_all(options.dir.join(sub)).map_err(failed)?;
        }
        Ok(Cluster {
            metas: (1..=options.metas).collect(),
            last_meta: options.metas,
            options,
            network: Loopback::lease(),
            running: BTreeMap::new(),
            advertised: BTreeMap::new(),
            devices: BTreeMap::new(),
            meta_dirs: BTreeMap::new(),
            racks: BTreeMap::new(),
            arguments: BTreeMap::new(),
            ways: None,
        })
    }

    /// Starts each part in its own network namespace from now on, so that links between parts can be cut. No part may
    /// be running yet.
    ///
    /// # Errors
    /// The caller is not root, or `ip` is missing.
    pub fn use_namespaces(&mut self) -> Result<(), ClusterError> {
        assert!(self.running.is_empty(), "what runs has its addresses already");
        let network =
            Network::new().map_err(|error| ClusterError(format!("network namespaces can't be made: {error}")))?;
        let mut ways = Ways {
            network,
            of: BTreeMap::new(),
        };
        self.servers().into_iter().try_for_each(|part| ways.join(part))?;
        self.ways = Some(ways);
        Ok(())
    }

    /// The interface that carries all traffic between the parts, if they are in namespaces.
    pub fn bridge(&self) -> Option<String> {
        self.ways.as_ref().map(|ways| ways.network.bridge())
    }

    /// Whether links between parts can be cut, see [`Cluster::cut`].
    pub fn has_namespaces(&self) -> bool {
        self.ways.is_some()
    }

    /// Silently drops all packets from `from` to `to`. The other direction stays open.
    ///
    /// # Errors
    /// The parts are not in namespaces, or `ip` fails.
    pub fn cut(&mut self, from: Part, to: Part) -> Result<(), ClusterError> {
        let failed = |words: String| ClusterError(format!("the way from {from} to {to} can't be cut: {words}"));
        let ways = self
            .ways
            .as_mut()
            .ok_or_else(|| failed("there are no namespaces".into()))?;
        let at = |part: Part| {
            ways.of
                .get(&part)
                .copied()
                .ok_or_else(|| failed(format!("{part} is in none")))
        };
        let from = at(from)?;
        let to = at(to)?;
        ways.network.cut(from, to).map_err(|error| failed(error.to_string()))
    }

    /// Pulls the cable of a part.
    ///
    /// # Errors
    /// The part is not in a namespace, or `ip` fails.
    pub fn pull_cable(&mut self, part: Part) -> Result<(), ClusterError> {
        let failed = |words: String| ClusterError(format!("the cable of {part} can't be pulled: {words}"));
        let ways = self
            .ways
            .as_mut()
            .ok_or_else(|| failed("there are no namespaces".into()))?;
        let at = ways
            .of
            .get(&part)
            .copied()
            .ok_or_else(|| failed("it is in none".into()))?;
        ways.network.isolate(at).map_err(|error| failed(error.to_string()))
    }

    /// Restores all links.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn open_ways(&mut self) -> Result<(), ClusterError> {
        let Some(ways) = &mut self.ways else { return Ok(()) };
        ways.network
            .heal()
            .map_err(|error| ClusterError(format!("ways can't be opened again: {error}")))
    }

    /// Assigns a node to a rack, from its next start on.
    pub fn put_into_rack(&mut self, node: u8, rack: &str) {
        self.racks.insert(node, rack.to_string());
    }

    /// Appends `arguments` to the command line of `part`, from its next start on.
    pub fn add_arguments(&mut self, part: Part, arguments: &[&str]) {
        let added = arguments.iter().map(ToString::to_string);
        self.arguments.entry(part).or_default().extend(added);
    }

    /// Adds these lines to the section `[node]` of every node's configuration, from its next start on.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn configure_nodes(&self, lines: &str) -> Result<(), ClusterError> {
        let written = fs::write(self.node_config(), format!("version = 1\n[node]\n{lines}\n"));
        written.map_err(|error| ClusterError(format!("the configuration of nodes can't be written: {error}")))
    }

    /// Adds these sections, such as `[stores.s3]`, to the configuration of all movers. Returns the file, for
    /// `cairn --config FILE store init`.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn configure_movers(&self, sections: &str) -> Result<PathBuf, ClusterError> {
        let written = fs::write(self.mover_config(), format!("version = 1\n{sections}\n"));
        written.map_err(|error| ClusterError(format!("the configuration of movers can't be written: {error}")))?;
        Ok(self.mover_config())
    }

    fn mover_config(&self) -> PathBuf {
        self.options.dir.join("mover.toml")
    }

    fn node_config(&self) -> PathBuf {
        self.options.dir.join("node.toml")
    }

    /// The cluster's directory.
    pub fn dir(&self) -> &Path {
        &self.options.dir
    }

    /// All metadata servers and nodes.
    pub fn servers(&self) -> Vec<Part> {
        self.metas().chain(self.nodes()).collect()
    }

    /// All metadata servers.
    pub fn metas(&self) -> impl Iterator<Item = Part> + use<> {
        self.metas.clone().into_iter().map(Part::Meta)
    }

    /// Adds a metadata server without starting it. It joins the others when it starts.
    ///
    /// # Errors
    /// Its namespace cannot be created.
    pub fn add_meta(&mut self) -> Result<Part, ClusterError> {
        let meta = Part::Meta(self.last_meta + 1);
        if let Some(ways) = &mut self.ways {
            ways.join(meta)?;
        }
        self.last_meta += 1;
        self.metas.insert(self.last_meta);
        Ok(meta)
    }

    /// Runs `cairn meta remove`. On success the server no longer belongs to the cluster, and its process exits by
    /// itself: see [`Cluster::ended`].
    pub fn remove_meta(&mut self, id: u8) -> Said {
        let said = self.ask(&["meta", "remove", &id.to_string(), "--yes"]);
        if said.is_success() {
            self.forget_meta(id);
        }
        said
    }

    /// Records that a metadata server was removed.
    pub fn forget_meta(&mut self, id: u8) {
        self.metas.remove(&id);
    }

    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = Part> + use<> {
        (1..=self.options.nodes).map(Part::Node)
    }

    /// The listen address of a part. An export or a mover listens only for its metrics.
    pub fn address(&self, part: Part) -> String {
        let (kind, k, port) = match part {
            Part::Meta(k) => (1, k, META_PORT),
            Part::Node(k) => (2, k, NODE_PORT),
            Part::Export(k) => (3, k, METRICS_PORT),
            Part::Mover(k) => (0, k, METRICS_PORT),
        };
        let ways = self.ways.as_ref();
        if let Some((ways, at)) = ways.and_then(|ways| Some((ways, *ways.of.get(&part)?))) {
            return format!("{}:{port}", ways.network.address(at));
        }
        // The four kinds of parts share the last byte of the address.
        format!("{}:{port}", self.network.host(kind * 64 + k))
    }

    /// Returns the metrics of a part, if it responds.
    pub fn metrics(&self, part: Part) -> String {
        let address = self.metrics_address(part);
        let scrape = || super::scrape::scrape_what_comes(address);
        match self.ways.as_ref().and_then(|ways| Some((ways, *ways.of.get(&part)?))) {
            Some((ways, at)) => ways.network.within(at, scrape).unwrap_or_default(),
            None => scrape(),
        }
    }

    /// The metrics address of a part: on loopback, within its namespace if it has one.
    fn metrics_address(&self, part: Part) -> String {
        if self.ways.as_ref().is_some_and(|ways| ways.of.contains_key(&part)) {
            return format!("127.0.0.1:{METRICS_PORT}");
        }
        let address = self.address(part);
        let host = address.split(':').next().unwrap_or_default();
        format!("{host}:{METRICS_PORT}")
    }

    /// Sets the address at which others reach `part`, instead of its listen address. Each process uses it from its next
    /// start on.
    pub fn advertise(&mut self, part: Part, address: SocketAddr) {
        self.advertised.insert(part, address);
    }

    /// Returns a separate address for a proxy in front of `part`.
    pub fn address_before(&self, part: Part) -> String {
        let address = self.address(part);
        let host = address.split(':').next().unwrap_or_default();
        format!("{host}:{BEFORE_PORT}")
    }

    /// The address at which others reach `part`.
    pub fn reached_at(&self, part: Part) -> String {
        let advertised = self.advertised.get(&part).map(ToString::to_string);
        advertised.unwrap_or_else(|| self.address(part))
    }

    /// Bytes of each device.
    pub fn device_bytes(&self) -> u64 {
        self.options.device_bytes
    }

    /// Sets the path of a node's device, from its next start on.
    pub fn use_device(&mut self, node: u8, path: PathBuf) {
        self.devices.insert(node, path);
    }

    /// The device of a node.
    pub fn device(&self, node: u8) -> PathBuf {
        let own = || self.options.dir.join(format!("node-{node}.img"));
        self.devices.get(&node).cloned().unwrap_or_else(own)
    }

    /// The data directory of a metadata server.
    pub fn meta_dir(&self, id: u8) -> PathBuf {
        let own = || self.options.dir.join(Part::Meta(id).to_string());
        self.meta_dirs.get(&id).cloned().unwrap_or_else(own)
    }

    /// Sets the data directory of a metadata server, from its next start on.
    pub fn use_meta_dir(&mut self, id: u8, path: PathBuf) {
        self.meta_dirs.insert(id, path);
    }

    /// Time for which a node must be unresponsive before its replicas are rebuilt elsewhere.
    pub fn rebuild_after(&self) -> Duration {
        self.options.rebuild_after
    }

    /// Adds a storage node without starting it.
    ///
    /// # Errors
    /// Its namespace cannot be created.
    pub fn add_node(&mut self) -> Result<Part, ClusterError> {
        let node = Part::Node(self.options.nodes + 1);
        if let Some(ways) = &mut self.ways {
            ways.join(node)?;
        }
        self.options.nodes += 1;
        Ok(node)
    }

    /// The NBD socket of an export.
    pub fn socket(&self, export: u8) -> PathBuf {
        self.options.dir.join("run").join(format!("nbd-{export}.sock"))
    }

    /// The log of a part.
    pub fn log(&self, part: Part) -> PathBuf {
        self.options.dir.join("log").join(format!("{part}.log"))
    }

    /// The metadata servers' addresses, as `--meta` takes them, for processes of the cluster.
    fn meta_addresses(&self) -> String {
        let addresses: Vec<String> = self.metas().map(|meta| self.reached_at(meta)).collect();
        addresses.join(",")
    }

    /// The metadata servers' listen addresses, for operator commands, which bypass the proxies.
    fn own_meta_addresses(&self) -> String {
        let addresses: Vec<String> = self.metas().map(|meta| self.address(meta)).collect();
        addresses.join(",")
    }

    /// The `cairn` program, isolated from the settings in the environment.
    fn program(&self) -> Command {
        self.bare(Command::new(&self.options.program))
    }

    /// Like `program`, in the namespace of `part`.
    fn program_of(&self, part: Part) -> Command {
        let ways = self.ways.as_ref();
        match ways.and_then(|ways| Some((ways, *ways.of.get(&part)?))) {
            Some((ways, at)) => self.bare(ways.network.command(at, &self.options.program)),
            None => self.program(),
        }
    }

    fn bare(&self, mut command: Command) -> Command {
        for variable in ["CAIRN_CONFIG", "CAIRN_LOG"] {
            command.env_remove(variable);
        }
        command.env("CAIRN_CREDENTIAL", self.credential(Part::Meta(1)));
        // The harness reads /proc/PID of the processes, also when it is not root.
        command.env("CAIRN_DUMPABLE", "1");
        let test_level = self.options.env.iter().find(|(name, _)| name == TEST_LEVEL_VARIABLE);
        command.envs(test_level.cloned());
        command.current_dir(&self.options.dir);
        command
    }

    fn command(&self, part: Part) -> Command {
        let mut command = self.program_of(part);
        let address = self.address(part);
        match part {
            Part::Meta(id) => {
                command.args(["serve", "meta", "--id", &id.to_string(), "--listen", &address]);
                command.arg("--dir").arg(self.meta_dir(id));
                command.args(["--join", "--meta", &self.meta_addresses()]);
            }
            Part::Node(k) => {
                command.args(["serve", "node", "--name", &part.to_string(), "--listen", &address]);
                command.arg("--device").arg(self.device(k));
                command.args(["--device-size", &self.options.device_bytes.to_string()]);
                if self.node_config().exists() {
                    command.arg("--config").arg(self.node_config());
                }
                if let Some(rack) = self.racks.get(&k) {
                    command.args(["--rack", rack]);
                }
                command.args(["--meta", &self.meta_addresses()]);
            }
            Part::Mover(_) => {
                command.args(["serve", "mover", "--name", &part.to_string()]);
                command.arg("--config").arg(self.mover_config());
                command.args(["--meta", &self.meta_addresses()]);
            }
            Part::Export(k) => {
                command
                    .args(["serve", "export", "--threads", "2", "--nbd-unix"])
                    .arg(self.socket(k));
                command.arg("--dir").arg(export_dir(&self.socket(k)));
                command.args(["--meta", &self.meta_addresses()]);
            }
        }
        if let Some(advertised) = self.advertised.get(&part) {
            command.args(["--advertise", &advertised.to_string()]);
        }
        command.args(self.arguments.get(&part).into_iter().flatten());
        command.arg("--credential").arg(self.credential(part));
        command.args(["--metrics", &self.metrics_address(part)]);
        command.envs(self.options.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Starts a part that is not running. It may exit again immediately.
    pub fn start(&mut self, part: Part) -> Result<(), ClusterError> {
        assert!(!self.is_running(part), "{part} runs already");
        let failed = |error: std::io::Error| ClusterError(format!("{part} can't be started: {error}"));
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log(part))
            .map_err(failed)?;
        if let Some(ways) = &mut self.ways {
            ways.join(part)?;
        }
        self.provide_credential(part)?;
        self.spawn(part, log).map_err(failed)
    }

    fn spawn(&mut self, part: Part, log: fs::File) -> std::io::Result<()> {
        self.spawn_as(part, self.command(part), log)
    }

    fn spawn_as(&mut self, part: Part, mut command: Command, log: fs::File) -> std::io::Result<()> {
        command
            .process_group(0)
            .env(PARENT_VARIABLE, "1")
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = command.spawn()?;
        self.running.insert(part, Guarded::new(child));
        Ok(())
    }

    /// Whether `part` was started and not killed since. It may have exited by itself.
    pub fn is_running(&self, part: Part) -> bool {
        self.running.contains_key(&part)
    }

    /// All parts that run.
    pub fn running(&self) -> Vec<Part> {
        self.running.keys().copied().collect()
    }

    /// The process id of a part that runs.
    pub fn pid(&self, part: Part) -> i32 {
        self.running[&part].pid()
    }

    /// Sends SIGKILL to all `parts` at once, and waits until they have exited.
    pub fn kill(&mut self, parts: &[Part]) {
        let gone: Vec<Guarded> = parts.iter().filter_map(|part| self.running.remove(part)).collect();
        for child in &gone {
            process::signal(child.pid(), Signal::KILL);
        }
        // Dropping a process waits for its exit.
        drop(gone);
    }

    /// Stops a part with SIGTERM. Returns its exit status, or `None` if it had to be killed after `bound`.
    pub fn stop(&mut self, part: Part, bound: Duration) -> Option<ExitStatus> {
        let mut child = self.running.remove(&part)?;
        process::signal(child.pid(), Signal::TERM);
        child.wait(bound)
    }

    /// Removes and returns the parts that have exited by themselves.
    pub fn ended(&mut self) -> Vec<(Part, ExitStatus)> {
        let mut ended = Vec::new();
        for (part, child) in &mut self.running {
            if let Ok(Some(status)) = child.child().try_wait() {
                ended.push((*part, status));
            }
        }
        for (part, _) in &ended {
            self.running.remove(part);
        }
        ended
    }

    /// Runs `cairn ARGS --json` against the cluster.
    pub fn ask(&self, args: &[&str]) -> Said {
        let mut command = self.program();
        command
            .args(["--meta", &self.own_meta_addresses(), "--json"])
            .args(args);
        let output = tempfile::tempfile().and_then(|out| Ok((out.try_clone()?, out, tempfile::tempfile()?)));
        let failed = |error: std::io::Error| Said {
            code: None,
            json: Value::Null,
            err: format!("`cairn {}` can't be run: {error}", args.join(" ")),
        };
        let (out, mut out_read, err) = match output {
            Ok(files) => files,
            Err(error) => return failed(error),
        };
        let err_write = match err.try_clone() {
            Ok(file) => file,
            Err(error) => return failed(error),
        };
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err_write);
        let mut child = match command.spawn() {
            Ok(child) => Guarded::new(child),
            Err(error) => return failed(error),
        };
        let status = child.wait(COMMAND_BOUND);
        let mut err = err;
        let text = |file: &mut fs::File| {
            use std::io::{Read as _, Seek as _};
            let mut text = String::new();
            // Unreadable output is only missing from a failure message. The exit code decides.
            let _ = file.rewind().and_then(|()| file.read_to_string(&mut text));
            text
        };
        Said {
            code: status.and_then(|status| status.code()),
            json: serde_json::from_str(&text(&mut out_read)).unwrap_or(Value::Null),
            err: text(&mut err),
        }
    }

    /// The leader that the metadata servers report.
    pub fn leader(&self) -> Option<Part> {
        let id = self.ask(&["status"]).json["leader_id"].as_u64()?;
        u8::try_from(id).ok().map(Part::Meta)
    }

    /// Returns the cluster's problems, or one saying that no server responds.
    pub fn problems(&self) -> Vec<String> {
        let said = self.ask(&["status"]);
        if !said.is_success() {
            return vec![format!("status: {}", said.err.trim())];
        }
        let listed = said.json["problems"].as_array().cloned().unwrap_or_default();
        let mut words: Vec<String> = listed
            .iter()
            // A wiped disk stays down permanently. The count below finds a node that serves no device.
            .filter(|problem| problem["code"] != "device-down")
            // A test chooses how many metadata servers it has, and which versions.
            .filter(|problem| problem["code"] != "meta-few" && problem["code"] != "versions-mixed")
            .map(|problem| format!("{}: {}", problem["code"].as_str().unwrap_or("?"), problem["message"]))
            .collect();
        let members = said.json["members"].as_array().map_or(0, Vec::len);
        if members < self.metas.len() {
            words.push(format!(
                "{members} of {} metadata servers have joined",
                self.metas.len()
            ));
        }
        let alive = said.json["devices_up"].as_u64().unwrap_or(0);
        if alive < u64::from(self.options.nodes) {
            words.push(format!("{alive} of {} devices are up", self.options.nodes));
        }
        words
    }

    /// The nodes whose devices hold replicas, according to the metadata servers.
    pub fn holders(&self) -> Vec<Part> {
        let listed = self.ask(&["node", "list"]).json;
        let holds = |node: &Value| {
            let devices = node["devices"].as_array().into_iter().flatten();
            let groups = devices.filter_map(|device| device["groups"].as_u64()).sum::<u64>();
            groups > 0
        };
        let named = |node: &Value| {
            let name = node["name"].as_str()?.to_string();
            self.nodes().find(|part| part.to_string() == name)
        };
        let nodes = listed["nodes"].as_array().into_iter().flatten();
        nodes.filter(|node| holds(node)).filter_map(named).collect()
    }

    /// The rack of a node, if it has one.
    pub fn rack(&self, node: u8) -> Option<&str> {
        self.racks.get(&node).map(String::as_str)
    }

    /// Waits until the cluster has no problem. After `bound`, fails with the problems seen last.
    pub fn wait_well(&self, bound: Duration) -> Result<Duration, Vec<String>> {
        let begun = Instant::now();
        loop {
            let problems = self.problems();
            if problems.is_empty() {
                return Ok(begun.elapsed());
            }
            if begun.elapsed() >= bound || crate::signals::asked().is_some() {
                return Err(problems);
            }
            std::thread::sleep(ASK_INTERVAL);
        }
    }

    /// Starts everything but exports and waits until volumes can be created.
    pub fn begin(&mut self) -> Result<(), ClusterError> {
        for part in self.servers() {
            self.start(part)?;
        }
        self.wait_well(READY_BOUND)
            .map(drop)
            .map_err(|problems| ClusterError(format!("the cluster does not come up: {}", problems.join("; "))))
    }

    /// Creates a volume.
    pub fn create_volume(&self, name: &str, size: &str) -> Result<Value, ClusterError> {
        self.create_volume_under(name, size, None)
    }

    /// Like `create_volume`. With a key-encryption key the volume is encrypted.
    pub fn create_volume_under(&self, name: &str, size: &str, kek: Option<&str>) -> Result<Value, ClusterError> {
        let said = wait_for(READY_BOUND, || {
            let mut args = vec!["volume", "create", name, size];
            args.extend(kek.into_iter().flat_map(|kek| ["--encrypt", "--kek", kek]));
            if !self.racks.is_empty() {
                args.extend(["--failure-domain", "rack"]);
            }
            let said = self.ask(&args);
            // Retry while the cluster is unreachable, because the leader may have only just been elected.
            (said.code != Some(5) || crate::signals::asked().is_some()).then_some(said)
        });
        match said {
            Some(said) if said.is_success() => Ok(said.json),
            Some(said) => Err(ClusterError(format!(
                "volume {name} can't be created: {}",
                said.err.trim()
            ))),
            None => Err(ClusterError(format!("volume {name} can't be created: nobody answers"))),
        }
    }
}

/// The directory of the export that has this NBD socket.
pub fn export_dir(nbd_socket: &Path) -> PathBuf {
    nbd_socket.with_extension("d")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(dir: &Path) -> Cluster {
        Cluster::new(ClusterOptions {
            program: concat!(env!("CARGO_MANIFEST_DIR"), "/stand-in/part").into(),
            dir: dir.to_path_buf(),
            metas: 1,
            nodes: 2,
            device_bytes: 1 << 20,
            rebuild_after: Duration::from_secs(20),
            env: Vec::new(),
        })
        .unwrap()
    }

    #[test]
    fn every_process_has_own_address_and_log() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = cluster(dir.path());
        let mut parts = cluster.servers();
        parts.push(Part::Export(1));
        let mut addresses: Vec<String> = parts.iter().map(|part| cluster.address(*part)).collect();
        addresses.sort();
        addresses.dedup();
        assert_eq!(addresses.len(), 4);
        assert_eq!(cluster.log(Part::Node(2)), dir.path().join("log/node-2.log"));
        assert_eq!(cluster.meta_addresses(), cluster.address(Part::Meta(1)));
    }

    #[test]
    fn added_metadata_server_gets_join_arguments_even_as_the_only_server_left() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = cluster(dir.path());
        let first = cluster.address(Part::Meta(1));
        let joiner = cluster.add_meta().unwrap();
        let line = format!("--join --meta {first}");
        assert!(shown(&cluster.command(joiner)).contains(&line));
        cluster.forget_meta(1);
        let line = format!("--join --meta {}", cluster.address(joiner));
        assert!(shown(&cluster.command(joiner)).contains(&line));
    }

    fn shown(command: &Command) -> String {
        let args: Vec<_> = command.get_args().map(|arg| arg.to_string_lossy()).collect();
        args.join(" ")
    }

    #[test]
    fn processes_can_be_killed_and_unexpected_exits_are_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = cluster(dir.path());
        cluster.start(Part::Meta(1)).unwrap();
        let pid = cluster.pid(Part::Meta(1));
        cluster.kill(&[Part::Meta(1), Part::Node(1)]);
        assert!(!process::is_running(pid));
        assert!(cluster.ended().is_empty(), "it was killed, not lost");
        // The stand-in acts only as a metadata server. All other commands exit with status 7.
        cluster.start(Part::Node(1)).unwrap();
        let ended = wait_for(READY_BOUND, || Some(cluster.ended()).filter(|ended| !ended.is_empty())).unwrap();
        assert_eq!((ended[0].0, ended[0].1.code()), (Part::Node(1), Some(7)));
        assert!(!cluster.is_running(Part::Node(1)));
    }
}
