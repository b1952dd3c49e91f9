//! Child processes of a `cairn dev` cluster: writes their configuration files, starts them, waits for their exits and
//! stops them.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Instant;

use cairn_cli::config::{
    ClusterSection, Config, ExportSection, MetaSection, MoverSection, NodeSection, ProcessSection, StoreSection,
};
use cairn_ops::Failure;
use cairn_proto::shell::quote_path;
use cairn_proto::units::ByteSize;
use rustix::process::Signal;
use tokio::process::Command;
use tokio::task::JoinSet;

use super::credentials::{OPERATOR, principal};
use super::layout::{ChildId, Layout};
use super::lock;
use super::state::DevState;
use crate::context::{CONFIG_VARIABLE, CREDENTIAL_VARIABLE};
use crate::limits::{KILL_BOUND, LOG_BYTES_MAX, POLL_INTERVAL, STOP_BOUND};
use crate::serve::PARENT_VARIABLE;
use crate::serve::args::Socket;

/// Name of a storage node's device file, inside the node's data directory.
const DEVICE_FILE: &str = "device-1";

/// Settings that `cairn dev` writes into the configuration files of its child processes. Ports are not included: they
/// come from `DevState`.
#[derive(Clone, Debug)]
pub(crate) struct ChildSettings {
    /// Size of newly created device files. Existing files keep their size.
    pub(crate) device_size: ByteSize,
    /// Memory budget of each storage node, written as its `memory` setting.
    pub(crate) node_memory: ByteSize,
    /// TCP address on which volumes are served over NBD, or `None` for no TCP listener.
    pub(crate) nbd_tcp: Option<SocketAddr>,
    /// Whether NBD clients may connect over TCP without TLS.
    pub(crate) plain_tcp: bool,
    /// TCP address on which volumes are served over NVMe, if any.
    pub(crate) nvme_tcp: Option<SocketAddr>,
    /// Group and file mode of the Unix socket on which volumes are served, which determine who can connect.
    pub(crate) socket: Socket,
    /// Number of threads of the export process, which serves volumes to VMs. `None` for the default.
    pub(crate) export_threads: Option<usize>,
    /// Log filter for the child processes, such as `info`. `None` for the default.
    pub(crate) log: Option<String>,
}

/// Writes the configuration file of each child process in `parts`. If `parts` includes the export process, also writes
/// the `cairn.toml` that administration commands use.
pub(crate) fn write_configs(
    layout: &Layout,
    memory: &DevState,
    parts: &[ChildId],
    settings: &ChildSettings,
) -> Result<(), Failure> {
    let store = StoreSection {
        url: layout.store_url(),
        ..StoreSection::default()
    };
    let common = Config {
        cluster: ClusterSection {
            state_dir: None,
            meta: memory.meta_addresses(),
            credential: Some(layout.credential(OPERATOR)),
        },
        kek_dir: Some(layout.keks()),
        stores: [(super::STORE.to_string(), store)].into(),
        ..Config::default()
    };
    for &part in parts {
        let data = layout.data(part);
        if part.is_server() {
            // Mode 0700 keeps guest data private.
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&data)
                .map_err(|error| Failure::failed(format!("can't create the directory {}: {error}", data.display())))?;
        }
        let mut config = Config {
            process: ProcessSection {
                log: settings.log.clone(),
                metrics: memory.metrics(part),
                pid_file: Some(layout.pid_file(part)),
                ..ProcessSection::default()
            },
            ..common.clone()
        };
        config.cluster.credential = Some(layout.credential(principal(part)));
        match part {
            ChildId::Meta(k) => {
                config.meta = Some(MetaSection {
                    id: Some(u64::from(k)),
                    dir: Some(data),
                    listen: memory.listen(part),
                    join: true,
                    ..MetaSection::default()
                });
            }
            ChildId::Node(_) => {
                config.node = Some(NodeSection {
                    name: Some(part.to_string()),
                    listen: memory.listen(part),
                    devices: vec![data.join(DEVICE_FILE).into()],
                    device_size: Some(settings.device_size),
                    memory: Some(settings.node_memory),
                    salvage_dir: Some(data.join("salvage")),
                    ..NodeSection::default()
                });
            }
            ChildId::Mover => {
                config.mover = Some(MoverSection {
                    peer_listen: memory.peer_listen(),
                    peers_dir: Some(layout.peers()),
                    listen: Some((std::net::Ipv4Addr::LOCALHOST, 0).into()),
                    name: Some(part.to_string()),
                    ..MoverSection::default()
                });
            }
            ChildId::Export => {
                let mut for_commands = common.clone();
                for_commands.mover = Some(MoverSection {
                    peer_listen: memory.peer_listen(),
                    ..MoverSection::default()
                });
                for_commands.export = layout.separate_socket_dir().map(|dir| ExportSection {
                    dir: Some(dir.to_path_buf()),
                    ..ExportSection::default()
                });
                write(&layout.config(), &for_commands)?;
                config.export = Some(ExportSection {
                    dir: Some(layout.socket_dir().to_path_buf()),
                    nbd_unix: Some(layout.socket()),
                    nbd_tcp: settings.nbd_tcp,
                    threads: settings.export_threads,
                    plain_tcp: settings.plain_tcp,
                    nvme_tcp: settings.nvme_tcp,
                    nvme_plain: settings.nvme_tcp.is_some(),
                    socket_group: settings.socket.group.clone(),
                    socket_mode: settings.socket.mode,
                    ..ExportSection::default()
                });
            }
        }
        write(&layout.part_config(part), &config)?;
    }
    Ok(())
}

fn write(path: &Path, config: &Config) -> Result<(), Failure> {
    let text = format!("# Written by `cairn dev` at each start.\n{}", config.to_toml());
    super::state::write_if_changed(path, &text)
}

/// Exit report of a child process.
#[derive(Debug)]
pub(crate) struct ChildExit {
    pub(crate) part: ChildId,
    pub(crate) pid: u32,
    pub(crate) status: io::Result<ExitStatus>,
    /// Time at which the process was started.
    pub(crate) since: Instant,
}

impl ChildExit {
    /// Describes how the process exited, such as "was killed by signal 9".
    pub(crate) fn describe(&self) -> String {
        use std::os::unix::process::ExitStatusExt as _;
        match &self.status {
            Ok(status) => match (status.code(), status.signal()) {
                (Some(0), _) => "exited".to_string(),
                (Some(code), _) => format!("failed with exit code {code}"),
                (None, Some(signal)) => format!("was killed by signal {signal}"),
                (None, None) => "exited with an unknown status".to_string(),
            },
            Err(error) => format!("has an unknown exit status (wait failed: {error})"),
        }
    }
}

/// The set of child processes started by this `cairn dev`.
#[derive(Debug)]
pub(crate) struct ChildProcesses {
    layout: Layout,
    program: PathBuf,
    children: JoinSet<ChildExit>,
    running: BTreeMap<ChildId, u32>,
}

impl ChildProcesses {
    pub(crate) fn new(layout: &Layout) -> Result<ChildProcesses, Failure> {
        let program = std::env::current_exe()
            .map_err(|error| Failure::failed(format!("can't determine the path of the cairn executable: {error}")))?;
        Ok(ChildProcesses {
            layout: layout.clone(),
            program,
            children: JoinSet::new(),
            running: BTreeMap::new(),
        })
    }

    /// Returns the shell command with which the user can restart the process `part` by hand.
    pub(crate) fn command_line(&self, part: ChildId) -> String {
        let config = self.layout.part_config(part);
        format!(
            "{} serve {} --config {}",
            quote_path(&self.program),
            part.command(),
            quote_path(config)
        )
    }

    /// Spawns the process `part`, appending its stdout and stderr to its log file. Rotates the log first if it exceeds
    /// `LOG_BYTES_MAX`.
    pub(crate) fn start(&mut self, part: ChildId) -> Result<(), Failure> {
        let log = self.layout.log(part);
        let what = |error: io::Error| Failure::failed(format!("can't start {part}: {error}"));
        if fs::metadata(&log).is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX) {
            fs::rename(&log, log.with_extension("log.old")).map_err(what)?;
        }
        let output = OpenOptions::new().create(true).append(true).open(&log).map_err(what)?;
        let mut child = Command::new(&self.program)
            .args(["serve", part.command()])
            .arg("--config")
            .arg(self.layout.part_config(part))
            .env(PARENT_VARIABLE, "1")
            // These variables may refer to a different cluster.
            .env_remove(CONFIG_VARIABLE)
            .env_remove(CREDENTIAL_VARIABLE)
            // Use a separate process group, so that Ctrl-C reaches only this process, which then stops the children in
            // order.
            .process_group(0)
            // The child detects the death of this process by the closing of this pipe.
            .stdin(Stdio::piped())
            .stdout(output.try_clone().map_err(what)?)
            .stderr(output)
            .spawn()
            .map_err(what)?;
        let pid = child.id().unwrap_or(0);
        let since = Instant::now();
        self.running.insert(part, pid);
        let pipe = child.stdin.take();
        self.children.spawn(async move {
            let status = child.wait().await;
            drop(pipe);
            ChildExit {
                part,
                pid,
                status,
                since,
            }
        });
        Ok(())
    }

    /// Waits for the next child process to exit. Never completes if none is running.
    pub(crate) async fn next_exit(&mut self) -> ChildExit {
        loop {
            match self.children.join_next().await {
                Some(Ok(ended)) => {
                    if self.running.get(&ended.part) == Some(&ended.pid) {
                        self.running.remove(&ended.part);
                    }
                    return ended;
                }
                // Cannot happen: the task only waits for the child, so it does not panic, and it is never aborted.
                Some(Err(_)) => (),
                None => std::future::pending().await,
            }
        }
    }

    /// Gracefully stops all processes of this cluster, including any restarted by hand. Stops the backup worker and the
    /// NBD/vhost-user server first, so that they can detach their volumes, then the storage nodes, then the metadata
    /// servers. Returns the processes that did not exit in time and were killed.
    pub(crate) async fn stop(&self) -> Vec<ChildId> {
        let mut killed = Vec::new();
        for command in ["mover", "export", "node", "meta"] {
            let of_stage = || {
                let mut running = lock::running(&self.layout);
                running.retain(|(part, _)| part.command() == command);
                running
            };
            for (_, pid) in of_stage() {
                lock::send(pid, Signal::TERM);
            }
            let left = wait_for_none(of_stage, STOP_BOUND).await;
            if !left.is_empty() {
                for (part, pid) in left {
                    lock::send(pid, Signal::KILL);
                    killed.push(part);
                }
                wait_for_none(of_stage, KILL_BOUND).await;
            }
        }
        killed
    }

    /// Sends SIGKILL to all processes of this cluster and waits up to `KILL_BOUND` for them to exit.
    pub(crate) async fn kill(&self) {
        let running = || lock::running(&self.layout);
        for (_, pid) in running() {
            lock::send(pid, Signal::KILL);
        }
        wait_for_none(running, KILL_BOUND).await;
    }

    /// Removes the PID files of `parts`, which must no longer be running.
    pub(crate) fn remove_pid_files(layout: &Layout, parts: &[ChildId]) {
        for part in parts {
            // A missing file is fine.
            let _ = fs::remove_file(layout.pid_file(*part));
        }
    }
}

/// Polls `look` until it lists no processes or `bound` has elapsed. Returns the processes that are still running.
async fn wait_for_none(look: impl Fn() -> Vec<(ChildId, u32)>, bound: std::time::Duration) -> Vec<(ChildId, u32)> {
    let end = Instant::now() + bound;
    loop {
        let left = look();
        if left.is_empty() || Instant::now() >= end {
            return left;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_config_of_every_process_parses() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(&dir.path().join("c"))).unwrap();
        layout.create().unwrap();
        let mut memory = DevState::load(&layout.state()).unwrap();
        memory.assign(3, 2).unwrap();
        let settings = ChildSettings {
            device_size: ByteSize(1 << 30),
            node_memory: ByteSize(64 << 20),
            nbd_tcp: None,
            plain_tcp: false,
            nvme_tcp: None,
            export_threads: None,
            socket: Socket::default(),
            log: Some("debug".to_string()),
        };
        write_configs(&layout, &memory, &memory.parts(), &settings).unwrap();
        let load = |part| Config::load(&layout.part_config(part)).unwrap();
        let meta = load(ChildId::Meta(2));
        let section = meta.meta.unwrap();
        assert_eq!((section.id, meta.cluster.meta.len()), (Some(2), 3));
        assert_eq!(section.listen.unwrap().to_string(), meta.cluster.meta[1]);
        assert_eq!(meta.process.pid_file, Some(layout.pid_file(ChildId::Meta(2))));
        let node = load(ChildId::Node(2)).node.unwrap();
        assert_eq!(node.devices, [layout.data(ChildId::Node(2)).join(DEVICE_FILE).into()]);
        assert!(layout.data(ChildId::Node(2)).is_dir());
        assert_eq!(load(ChildId::Export).export.unwrap().nbd_unix, Some(layout.socket()));
        let other = Config::load(&layout.config()).unwrap();
        assert_eq!(other.cluster.meta.len(), 3);
        assert!(other.meta.is_none() && other.process.pid_file.is_none());
    }
}
