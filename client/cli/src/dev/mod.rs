//! `cairn dev`: runs a complete cluster on the local machine. Each metadata server, storage node, export and mover
//! (backup worker) is a child process running this same binary. Variables call such a process a `part`.
//!
//! Stdout carries only the lines that scripts rely on (`ready …`, `cluster ready`). Everything else goes to stderr.
//!
//! Suggested reading order: `layout` (directory structure), `state` (ports kept across restarts), `lock` (one instance
//! per directory), `children` (child processes), `ready` and `probe` (waiting until volumes are usable), `logs`, `grow`
//! (adding nodes at run time).

pub(crate) mod args;
mod children;
mod credentials;
mod grow;
mod layout;
mod lock;
mod logs;
mod probe;
mod ready;
mod recover;
mod sockets;
mod state;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use cairn_api::MetaClient;
use cairn_cli::config::Config;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_proto::units::ByteSize;
use cairn_storage_node::process::memory::{DEVICE_MEMORY_MIN, host_memory};
use children::{ChildExit, ChildProcesses, ChildSettings, write_configs};
use layout::{ChildId, Layout};
use ready::{Progress, Startup};
use sockets::Sockets;
use state::DevState;
use tokio::task::JoinHandle;

use crate::args::Global;
use crate::commands::block_on;
use crate::context::client_of;
use crate::dev::args::Dev;
use crate::limits::{
    DEV_MEMORY, GROWTH_INTERVAL, LOG_FOLLOW_INTERVAL, RESTART_CALM, RESTART_PAUSES, START_BOUND, TIMEOUT_INTERVAL,
};
use crate::output::{self, count};
use crate::serve::export::socket_access;
use crate::serve::{StopSignals, console, refuse_canary};

/// Default number of metadata servers and of storage nodes in a new development cluster.
const COUNTS: (u32, u32) = (3, 3);
/// Default size of a newly created device file.
const DEVICE_SIZE: ByteSize = ByteSize(8 << 30);
/// Name of the development cluster's backup store, which is a local directory.
const STORE: &str = "local";

/// Prints a formatted status message to stderr, prefixed with the name of the command.
macro_rules! say {
    ($($arguments:tt)*) => {
        $crate::output::print_stderr(format_args!("cairn dev: {}", format_args!($($arguments)*)))
    };
}
use say;

/// Returns whether `credential` is the path of the operator credential file of a `cairn dev` cluster. Servers may then
/// use the file although it holds the root signing key, because all processes of such a cluster can read it anyway.
pub(crate) fn owns(credential: &std::path::Path) -> bool {
    let path = std::path::absolute(credential).unwrap_or_default();
    Layout::new(path.parent()).is_ok_and(|it| it.credential(credentials::OPERATOR) == path && it.lock().exists())
}

pub(crate) fn run(global: &Global, args: &Dev) -> Result<(), Failure> {
    refuse_canary()?;
    let layout = Layout::new(args.dir.as_deref())?;
    if layout.state().exists() {
        // Refuse a directory of another version before anything in it changes.
        DevState::load(&layout.state())?;
    } else {
        // Validate `--memory` before creating anything, so that a rejected start leaves no directory behind.
        node_memory(args.memory, host_memory(), args.nodes.unwrap_or(COUNTS.1))?;
    }
    layout.create()?;
    let _lock = match lock::DirLock::acquire(&layout) {
        Err(failure) if failure.kind == FailureKind::Occupied => return grow::request(&layout, args, failure),
        lock => lock?,
    };
    grow::withdraw(&layout);
    let leftovers = lock::stop_leftovers(&layout)?;
    if !leftovers.is_empty() {
        let names: Vec<_> = leftovers
            .iter()
            .map(|(part, pid)| format!("{part} (process {pid})"))
            .collect();
        say!("stopped processes left over from a previous run: {}", names.join(", "));
    }
    layout.grant_socket_access(socket_access(&args.socket)?)?;
    let mut memory = DevState::load(&layout.state())?;
    let (metas, nodes) = counts(&memory, args)?;
    for part in memory.assign(metas, nodes)? {
        say!("a port of {part} is in use by another process: assigned a new port");
    }
    memory.assign_peer_listen(args.peer_listen)?;
    let node_memory = node_memory(args.memory, host_memory(), memory.counts().1)?;
    memory.store(&layout.state())?;
    let meta = client_of(&credentials::prepare(
        &layout,
        &memory,
        args.cluster_name.as_deref(),
        args.recover,
    )?);
    if memory.was_ready() && args.device_size.is_some() {
        say!("--device-size applies only to new devices; existing devices keep their size");
    }
    // Create the key only for a new cluster: a key that the user has deleted must not be replaced by a different key
    // with the same name.
    let kek = layout.keks().join(format!("{}.kek", cairn_ops::volumes::DEFAULT_KEK));
    if !memory.was_ready() && !kek.exists() {
        crate::commands::key::create(&kek)?;
    }
    let settings = ChildSettings {
        device_size: args.device_size.unwrap_or(DEVICE_SIZE),
        node_memory,
        nbd_tcp: args.nbd_tcp,
        plain_tcp: is_plain_tcp(args),
        nvme_tcp: args.nvme_tcp,
        socket: args.socket.clone(),
        export_threads: args.export_threads.map(usize::from),
        log: global.log.clone(),
    };
    check_tcp_addresses(args)?;
    write_configs(&layout, &memory, &memory.parts(), &settings)?;
    ChildProcesses::remove_pid_files(&layout, &memory.parts());
    if let Some(warning) = crate::BUILD_WARNING {
        say!("{warning}");
    }
    // Everything runs on this thread, because the child processes are killed when the thread that spawned them exits.
    block_on(async {
        let signals = StopSignals::listen()?;
        if !memory.was_ready() {
            create_store(&layout).await?;
        }
        let parts = ChildProcesses::new(&layout)?;
        let mut cluster = Cluster {
            layout: &layout,
            state: &mut memory,
            args,
            settings,
            meta,
            signals,
            parts,
            backoffs: BTreeMap::new(),
            restarts: Vec::new(),
        };
        let result = cluster.run().await;
        let stopped = cluster.stop().await;
        result.and(stopped)
    })
}

/// Creates the development cluster's backup store and its encryption key. Call only for a new cluster: if an existing
/// cluster's store has disappeared, recreating it empty would hide the loss of its backups (rule BK9).
async fn create_store(layout: &Layout) -> Result<(), Failure> {
    let config = Config::load(&layout.config())?;
    let settings = config.store(STORE)?;
    let kek = layout.keks().join(format!("{}.kek", settings.kek));
    if !kek.exists() {
        crate::commands::key::create(&kek)?;
    }
    match cairn_stores::Remote::new(settings)
        .init(&config.keks())
        .await
        .map_err(Failure::from)
    {
        Err(failure) if failure.kind != FailureKind::Exists => Err(failure),
        _ => Ok(()),
    }
}

/// Fails if a TCP address of the export is in use. The export would start without it, and the announcement of the
/// address would be wrong.
fn check_tcp_addresses(args: &Dev) -> Result<(), Failure> {
    // The first listener stays open, to detect that both options name the same address.
    let mut listeners = Vec::new();
    for (protocol, option, address) in [
        ("NBD", "--nbd-tcp", args.nbd_tcp),
        ("NVMe", "--nvme-tcp", args.nvme_tcp),
    ] {
        let Some(address) = address else { continue };
        listeners.push(std::net::TcpListener::bind(address).map_err(|error| {
            Failure::new(
                FailureKind::Occupied,
                format!("can't serve {protocol} on {address}: {error}"),
            )
            .hint(format!("Choose another address with {option}."))
        })?);
    }
    Ok(())
}

/// Returns whether NBD clients may connect over TCP without TLS. Always allowed on a loopback address, so that local
/// use needs no setup.
fn is_plain_tcp(args: &Dev) -> bool {
    args.plain_tcp || args.nbd_tcp.is_some_and(|address| address.ip().is_loopback())
}

/// Returns the memory budget of each storage node: `requested` (`--memory`) divided by `nodes`. The default total is
/// capped at a quarter of `host`, the host's memory or cgroup limit.
fn node_memory(requested: Option<ByteSize>, host: Option<ByteSize>, nodes: u32) -> Result<ByteSize, Failure> {
    let least = ByteSize(DEVICE_MEMORY_MIN.0 * u64::from(nodes));
    let default = host.map_or(DEV_MEMORY.0, |host| DEV_MEMORY.0.min(host.0 / 4));
    let all = requested.unwrap_or(ByteSize(default.max(least.0)));
    let most = host.unwrap_or(all);
    if !(least.0..=most.0).contains(&all.0) {
        let failure = Failure::usage(format!(
            "--memory is {all}, but for {nodes} nodes on this host it must be between {least} and {most}"
        ));
        return Err(failure.hint("Set --memory to a size in that range."));
    }
    Ok(ByteSize((all.0 / u64::from(nodes)) >> 20 << 20))
}

/// Returns the number of metadata servers and of storage nodes to run. An existing cluster can gain nodes, but cannot
/// lose nodes or change its number of metadata servers.
fn counts(memory: &DevState, args: &Dev) -> Result<(u32, u32), Failure> {
    if memory.is_empty() {
        return Ok((args.metas.unwrap_or(COUNTS.0), args.nodes.unwrap_or(COUNTS.1)));
    }
    let (metas, nodes) = memory.counts();
    let refuse =
        |what: String| Err(Failure::usage(what).hint("Omit the option, or choose another directory with --dir."));
    if args.metas.is_some_and(|wanted| wanted != metas) {
        return refuse(format!(
            "the cluster in this directory has {}: --metas can't change that",
            count(metas.into(), "metadata server")
        ));
    }
    match args.nodes {
        Some(wanted) if wanted < nodes => Err(Failure::usage(format!(
            "the cluster in this directory has {}: starting fewer would make replicas unreachable",
            count(nodes.into(), "storage node")
        ))
        .hint("Nothing was changed. Omit --nodes. To move all replicas off a node, run `cairn node drain NAME`.")),
        Some(wanted) => Ok((metas, wanted)),
        None => Ok((metas, nodes)),
    }
}

/// Supervisor of a running development cluster: starts the child processes, reacts to their exits and to signals, and
/// stops them.
struct Cluster<'a> {
    layout: &'a Layout,
    state: &'a mut DevState,
    args: &'a Dev,
    settings: ChildSettings,
    meta: MetaClient,
    signals: StopSignals,
    parts: ChildProcesses,
    /// Backoff delay to apply before each process's next restart, with `--supervise`.
    backoffs: BTreeMap<ChildId, Duration>,
    /// Pending restarts: the time at which each exited process is due to be started again.
    restarts: Vec<(Instant, ChildId)>,
}

impl Cluster<'_> {
    /// Starts all processes, waits until the cluster is ready, and then supervises them until a stop signal arrives.
    async fn run(&mut self) -> Result<(), Failure> {
        let parts = self.state.parts();
        let (metas, nodes) = self.state.counts();
        say!(
            "starting {} and {} in {}",
            count(metas.into(), "metadata server"),
            count(nodes.into(), "storage node"),
            self.layout.dir().display()
        );
        if let Some(dir) = self.layout.separate_socket_dir() {
            say!(
                "the cluster directory's path is too long for Unix sockets, so the sockets are in {}",
                dir.display()
            );
        }
        let follower = self.args.foreground_logs.then(|| follow(self.layout, &parts));
        for part in &parts {
            self.parts.start(*part)?;
        }
        let Some(volumes) = self.start().await? else {
            return Ok(());
        };
        self.state.set_ready();
        self.state.store(&self.layout.state())?;
        let mut sockets = Sockets::new(self.layout, self.meta.clone());
        sockets.attach_all(volumes.iter().map(String::as_str)).await;
        let operator = self.layout.credential(credentials::OPERATOR);
        console::start_on_loopback(0, |url| say!("the web console is at {url}"), &self.meta, operator).await?;
        self.announce(&volumes)?;
        let following = sockets.follow();
        tokio::pin!(following);
        loop {
            tokio::select! {
                never = &mut following => match never {},
                () = tokio::time::sleep(GROWTH_INTERVAL) => if let Err(failure) = self.grow() {
                    say!("can't add nodes: {failure}");
                },
                signal = self.signals.next() => {
                    say!("{signal} received, stopping");
                    break;
                }
                ended = self.parts.next_exit() => self.handle_exit(&ended, None)?,
                () = next_restart(&self.restarts) => self.restart()?,
            }
        }
        if let Some(follower) = follower {
            follower.abort();
        }
        Ok(())
    }

    /// Waits until the cluster's volumes are usable and returns their names. Returns `None` if a stop signal arrives
    /// first.
    async fn start(&mut self) -> Result<Option<Vec<String>>, Failure> {
        let progress = Progress::default();
        let layout = self.layout;
        let start = Startup {
            layout,
            meta: self.meta.clone(),
            metas: self.state.counts().0,
            nodes: self.state.counts().1,
            is_new: !self.state.was_ready(),
            is_recovered: self.args.recover,
            volumes: &self.args.volumes,
            rebuild_after: self.args.rebuild_after,
            progress: &progress,
            began: Instant::now(),
        };
        let up = start.bring_up();
        let bound = tokio::time::sleep(START_BOUND);
        let mut timeout = tokio::time::interval_at(tokio::time::Instant::now() + TIMEOUT_INTERVAL, TIMEOUT_INTERVAL);
        let behind = recover::detect_stale_metadata(self.meta.clone());
        tokio::pin!(up, bound, behind);
        let mut said = String::new();
        let mut gave_up = false;
        loop {
            tokio::select! {
                volumes = &mut up => return volumes.map(Some),
                failure = &mut behind => return Err(failure),
                ended = self.parts.next_exit() => self.handle_exit(&ended, Some(&progress))?,
                () = next_restart(&self.restarts) => self.restart()?,
                signal = self.signals.next() => {
                    say!("{signal} received before the cluster was ready, stopping");
                    return Ok(None);
                }
                _ = timeout.tick() => {
                    let now = format!("{}{}", progress.waiting_for(), progress.losses());
                    if now != said {
                        say!("waiting for {now}");
                        said = now;
                    }
                }
                () = &mut bound, if !gave_up => {
                    gave_up = true;
                    let missing = format!("{}{}", progress.waiting_for(), progress.losses());
                    let bound = START_BOUND.as_secs();
                    let logs = layout.dir().join("log");
                    if !self.state.was_ready() {
                        let what = format!("the cluster is not ready after {bound} s: still waiting for {missing}");
                        return Err(Failure::failed(what).hint(format!("Check the logs in {} for the cause.", logs.display())));
                    }
                    // Keep running: the cluster holds data, and saving or repairing that data needs the processes that
                    // did start.
                    say!(
                        "the cluster is not ready after {bound} s and keeps running: still waiting for {missing}. \
                         Check the logs in {} for the cause, or press Ctrl-C to stop it.",
                        logs.display()
                    );
                }
            }
        }
    }

    /// Handles the unexpected exit of a child process: schedules a restart if `--supervise` is set, otherwise prints
    /// the command that restarts it. `progress` is `Some` during startup, when this returns an error if the cluster
    /// cannot become ready without that process.
    fn handle_exit(&mut self, ended: &ChildExit, progress: Option<&Progress>) -> Result<(), Failure> {
        let part = ended.part;
        say!("{part} (process {}) {}", ended.pid, ended.describe());
        if self.args.supervise {
            let (first, longest) = RESTART_PAUSES;
            let calm = ended.since.elapsed() >= RESTART_CALM;
            let pause = self.backoffs.get(&part).copied().filter(|_| !calm).unwrap_or(first);
            self.backoffs.insert(part, (pause * 2).min(longest));
            self.restarts.push((Instant::now() + pause, part));
            return Ok(());
        }
        if let Some(progress) = progress {
            let log = self.layout.log(part);
            let tail = logs::tail(&log);
            let tail = tail.trim_end();
            progress.mark_dead(part);
            let (metas, nodes) = self.state.counts();
            let hopeless = !self.state.was_ready()
                || part == ChildId::Export
                || progress.dead("meta") * 2 > metas
                || progress.dead("node") * 2 > nodes;
            if hopeless {
                let what = format!(
                    "{part} {} during startup; last lines of its log:\n{tail}",
                    ended.describe()
                );
                return Err(Failure::failed(what).hint(format!("The full log is in {}.", log.display())));
            }
            say!("last lines of the process's log:\n{tail}");
        }
        say!("restart the process with: {}", self.parts.command_line(part));
        Ok(())
    }

    fn restart(&mut self) -> Result<(), Failure> {
        let now = Instant::now();
        let due: Vec<ChildId> = self
            .restarts
            .iter()
            .filter(|(at, _)| *at <= now)
            .map(|(_, part)| *part)
            .collect();
        self.restarts.retain(|(at, _)| *at > now);
        // The user may already have restarted the process by hand.
        let running = lock::running(self.layout);
        for part in due {
            if !running.iter().any(|(other, _)| *other == part) {
                self.parts.start(part)?;
                say!("restarted {part}");
            }
        }
        Ok(())
    }

    /// Prints `cluster ready` to stdout for scripts, then usage hints to stderr.
    fn announce(&self, volumes: &[String]) -> Result<(), Failure> {
        output::print("cluster ready\n")?;
        let mut err = std::io::stderr().lock();
        // Ignore write errors: stderr may be closed.
        let _ = err.write_all(self.advice(volumes).as_bytes());
        Ok(())
    }

    fn advice(&self, volumes: &[String]) -> String {
        let config = quote_path(self.layout.config());
        let program = quote_path(std::env::args_os().next().unwrap_or_else(|| "cairn".into()));
        let mut text = String::new();
        match volumes.first() {
            Some(volume) => {
                let uri = self.layout.uri(volume);
                text.push_str(&format!(
                    "\nUse the disk `{volume}`:\n  \
                     qemu-system-x86_64 -m 1G -drive 'file={uri},format=raw,if=virtio,discard=unmap' ...\n  \
                     nbdcopy image.raw '{uri}'\n  \
                     nbdcopy '{uri}' image.raw\n"
                ));
                if let Some(address) = self.args.nbd_tcp {
                    text.push_str(&match is_plain_tcp(self.args) {
                        true => format!(
                            "Over TCP: nbd://{address}/{volume}\n  To write, append `:ID`, with a new ID for each \
                             client.\n  Anyone who can connect to that address can read and \
                         write all volumes.\n"
                        ),
                        false => format!(
                            "Over TCP, at {address}, QEMU needs `tls-hostname=cairn` and a certificate:\n  \
                             {program} --config {config} access create NAME --role guest --volume {volume} --pem DIR\n"
                        ),
                    });
                }
                if let Some(address) = self.args.nvme_tcp {
                    text.push_str(&format!(
                        "Over NVMe, at {address} and without encryption, a host needs permission:\n  \
                         {program} --config {config} volume allow {volume} --host NQN --secret-out FILE\n"
                    ));
                }
            }
            None => text.push_str(&format!(
                "\nCreate a volume:\n  {program} --config {config} volume create demo 1GiB\n"
            )),
        }
        text.push_str(&format!(
            "Check the cluster:\n  {program} --config {config} status\nCtrl-C stops the cluster; its data is kept.\n"
        ));
        text
    }

    /// Stops all child processes gracefully, or kills them immediately on a second signal. Fails if a process did not
    /// stop in time and had to be killed.
    async fn stop(&mut self) -> Result<(), Failure> {
        let killed = tokio::select! {
            killed = self.parts.stop() => killed,
            signal = self.signals.next() => {
                say!("second {signal} received: killing the processes");
                self.parts.kill().await;
                Vec::new()
            }
        };
        ChildProcesses::remove_pid_files(self.layout, &self.state.parts());
        if let Some(dir) = self.layout.separate_socket_dir() {
            // The next start replaces any socket that stays behind.
            let _ = std::fs::remove_dir_all(dir);
        }
        if killed.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = killed.iter().map(ChildId::to_string).collect();
        Err(Failure::new(
            FailureKind::Failed,
            format!("had to kill {}, which did not stop in time", names.join(", ")),
        )
        .hint("No written data was lost. The log may show what delayed the shutdown."))
    }
}

/// Spawns a task that copies new lines from the log files of the child processes `parts` to stderr.
fn follow(layout: &Layout, parts: &[ChildId]) -> JoinHandle<()> {
    let mut follower = logs::LogFollower::new(layout, parts);
    tokio::spawn(async move {
        loop {
            let text = follower.read();
            // Ignore write errors: stderr may be closed.
            let _ = std::io::stderr().lock().write_all(text.as_bytes());
            tokio::time::sleep(LOG_FOLLOW_INTERVAL).await;
        }
    })
}

/// Sleeps until the earliest of `restarts` is due. Never completes if `restarts` is empty.
async fn next_restart(restarts: &[(Instant, ChildId)]) {
    match restarts.iter().map(|(at, _)| *at).min() {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_node_memory_scales_with_host_ram_and_oversized_value_is_refused() {
        let mib = |mib: u64| ByteSize(mib << 20);
        let by_default = |host, nodes| node_memory(None, Some(mib(host)), nodes).unwrap();
        assert_eq!(by_default(65_536, 2), mib(256));
        assert_eq!(by_default(2048, 2), mib(256));
        assert_eq!(by_default(400, 2), mib(50));
        assert_eq!(by_default(400, 10), DEVICE_MEMORY_MIN);
        assert!(node_memory(Some(mib(512)), Some(mib(400)), 2).is_err());
    }
}
