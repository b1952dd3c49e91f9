//! State that `cairn dev` persists across restarts: which processes the cluster has, and their ports.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::Instant;

use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_trust::atomic_file;
use serde::{Deserialize, Serialize};

use super::layout::ChildId;
use crate::limits::{KILL_BOUND, POLL_INTERVAL, PORT_ATTEMPTS_MAX, PORTS};

const VERSION: u32 = 2;
/// The version of directories whose clusters are below the baseline feature level.
const BEFORE_BASELINE: u32 = 1;

/// Persistent state of a development cluster (its processes and their ports), stored in `DIR/dev.toml`.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DevState {
    version: u32,
    /// Whether the cluster has ever become ready. If not, the next start must complete the initial setup.
    was_ready: bool,
    /// Address on which the mover listens for other clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    peer_listen: Option<SocketAddr>,
    /// Ports of each process, keyed by process name such as `meta-1`.
    parts: BTreeMap<String, Ports>,
}

/// The ports of one process, all on the loopback interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ports {
    /// Port on which a metadata server or storage node serves requests. `None` for the export and the mover (backup
    /// worker), which have no such port.
    #[serde(skip_serializing_if = "Option::is_none")]
    listen: Option<u16>,
    /// Port of the process's metrics endpoint.
    metrics: u16,
}

impl DevState {
    /// Returns the listen addresses of the metadata servers.
    pub(crate) fn meta_addresses(&self) -> Vec<String> {
        let metas = (1..=self.counts().0).filter_map(|k| self.listen(ChildId::Meta(k)));
        metas.map(|address| address.to_string()).collect()
    }

    /// Loads the persisted state from `path`. Returns an empty state if the file does not exist.
    pub(crate) fn load(path: &Path) -> Result<DevState, Failure> {
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(DevState {
                    version: VERSION,
                    was_ready: false,
                    peer_listen: None,
                    parts: BTreeMap::new(),
                });
            }
            Err(error) => return Err(Failure::failed(format!("can't read {}: {error}", path.display()))),
        };
        let memory: DevState = toml::from_str(&text).map_err(|error| {
            Failure::failed(format!("{} is damaged: {}", path.display(), error.message())).hint(
                "This file records the ports of the cluster's processes. Restore it, or choose another directory.",
            )
        })?;
        if memory.version == BEFORE_BASELINE {
            let dir = path.parent().unwrap_or(path);
            let message = format!(
                "{} has a cluster of a development build from before the first release, whose formats this program \
                 can't read. Nothing was changed",
                dir.display()
            );
            return Err(Failure::new(FailureKind::Refused, message).hint(format!(
                "To start anew, delete it with all its volumes: `rm -r {}`. Or choose another directory with --dir.",
                quote_path(dir)
            )));
        }
        if memory.version != VERSION {
            return Err(Failure::failed(format!(
                "{} has format version {}, but this cairn binary supports version {VERSION}",
                path.display(),
                memory.version
            ))
            .hint("Use the Cairn release that created this directory, or choose another directory."));
        }
        Ok(memory)
    }

    /// Atomically writes the state to `path`.
    pub(crate) fn store(&self, path: &Path) -> Result<(), Failure> {
        let text = toml::to_string(self).expect("ports and names can be written as TOML");
        write_if_changed(path, &text)
    }

    /// Returns true if no cluster has ever been started in this directory.
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns whether the cluster has ever become ready for use.
    pub(crate) fn was_ready(&self) -> bool {
        self.was_ready
    }

    /// Records that the cluster has become ready for use.
    pub(crate) fn set_ready(&mut self) {
        self.was_ready = true;
    }

    /// Returns the number of metadata servers and the number of storage nodes.
    pub(crate) fn counts(&self) -> (u32, u32) {
        let count = |command: &str| {
            let parts = self.parts.keys().filter_map(|name| name.parse::<ChildId>().ok());
            parts.filter(|part| part.command() == command).count() as u32
        };
        (count("meta"), count("node"))
    }

    /// Returns all child processes of the development cluster, in the order: metadata servers, storage nodes, export,
    /// mover (backup worker).
    pub(crate) fn parts(&self) -> Vec<ChildId> {
        let mut parts: Vec<ChildId> = self.parts.keys().filter_map(|name| name.parse().ok()).collect();
        parts.sort();
        parts
    }

    /// Returns the listen address of the child process `part`. `None` if the process is unknown, or is neither a
    /// metadata server nor a storage node.
    pub(crate) fn listen(&self, part: ChildId) -> Option<SocketAddr> {
        self.parts.get(&part.to_string())?.listen.map(loopback)
    }

    /// Returns the address of the metrics endpoint of the process `part`.
    pub(crate) fn metrics(&self, part: ChildId) -> Option<SocketAddr> {
        self.parts.get(&part.to_string()).map(|ports| loopback(ports.metrics))
    }

    /// Assigns each process its previous ports if they are still free, otherwise new ones. A metadata server's listen
    /// port cannot change, because the other servers have its address in their Raft logs. Returns the processes whose
    /// ports changed.
    ///
    /// # Errors
    /// A metadata server's port is in use, or no port is free.
    pub(crate) fn assign(&mut self, metas: u32, nodes: u32) -> Result<Vec<ChildId>, Failure> {
        let parts = (1..=metas)
            .map(ChildId::Meta)
            .chain((1..=nodes).map(ChildId::Node))
            .chain([ChildId::Export, ChildId::Mover]);
        let mut chooser = self.allocator();
        let mut changed = Vec::new();
        for part in parts {
            let old = self.parts.get(&part.to_string()).copied();
            let mut ports = old.unwrap_or_default();
            if part.is_server() {
                ports.listen = Some(match ports.listen {
                    Some(port) if is_free(port) => port,
                    Some(port) if matches!(part, ChildId::Meta(_)) => wait_until_free(part, port)?,
                    _ => chooser.choose()?,
                });
            }
            if old.is_none() || !is_free(ports.metrics) {
                ports.metrics = chooser.choose()?;
            }
            if old.is_some_and(|old| old != ports) {
                changed.push(part);
            }
            self.parts.insert(part.to_string(), ports);
        }
        Ok(changed)
    }

    /// Returns the address on which the mover listens for other clusters.
    pub(crate) fn peer_listen(&self) -> Option<SocketAddr> {
        self.peer_listen
    }

    /// Sets the mover's address for other clusters to `given`, or to a free port if it has none yet. A port that is in
    /// use stays, because the pairings of the other clusters name it.
    pub(crate) fn assign_peer_listen(&mut self, given: Option<SocketAddr>) -> Result<(), Failure> {
        self.peer_listen = match given.or(self.peer_listen) {
            None => Some(loopback(self.allocator().choose()?)),
            known => known,
        };
        Ok(())
    }

    fn allocator(&self) -> PortAllocator {
        let mut allocator = PortAllocator::new(self.parts.values());
        allocator.chosen.extend(self.peer_listen.map(|address| address.port()));
        allocator
    }

    /// Adds storage nodes, with free ports, until there are `nodes` in total. Returns the added nodes.
    pub(crate) fn add_nodes(&mut self, nodes: u32) -> Result<Vec<ChildId>, Failure> {
        let mut chooser = self.allocator();
        let added: Vec<ChildId> = (self.counts().1 + 1..=nodes).map(ChildId::Node).collect();
        let mut parts = self.parts.clone();
        for part in &added {
            let listen = Some(chooser.choose()?);
            let metrics = chooser.choose()?;
            parts.insert(part.to_string(), Ports { listen, metrics });
        }
        self.parts = parts;
        Ok(added)
    }
}

/// Atomically replaces the file at `path`, unless it holds `text` already. An unchanged cluster therefore starts on a
/// full disk, and a failed write leaves the old file.
pub(super) fn write_if_changed(path: &Path, text: &str) -> Result<(), Failure> {
    if fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    atomic_file::write(path, 0o644, text).map_err(|error| Failure::unwritable(path, &error))
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

fn is_free(port: u16) -> bool {
    TcpListener::bind(loopback(port)).is_ok()
}

/// Waits up to `KILL_BOUND` for `port` to become free. This is needed because a process from an earlier `cairn dev`
/// that was killed during disk I/O keeps its port until the I/O completes. Its command line in `/proc` is already
/// empty, so the scan for leftover processes does not wait for it.
fn wait_until_free(part: ChildId, port: u16) -> Result<u16, Failure> {
    let end = Instant::now() + KILL_BOUND;
    while !is_free(port) {
        if Instant::now() >= end {
            return Err(port_in_use(part, port));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(port)
}

fn port_in_use(part: ChildId, port: u16) -> Failure {
    Failure::new(
        FailureKind::Occupied,
        format!("port {port} of {part} is in use by another process"),
    )
    .hint(format!(
        "The cluster was created with this port. Find the process with `ss -ltnp 'sport = :{port}'`, stop it, and \
         try again."
    ))
}

/// Picks free TCP ports that are not yet assigned to a child process. Stays below the kernel's ephemeral port range,
/// because ports are reused across restarts and an outgoing connection could take an ephemeral one in between.
struct PortAllocator {
    chosen: Vec<u16>,
    next: u16,
}

impl PortAllocator {
    fn new<'a>(known: impl Iterator<Item = &'a Ports>) -> PortAllocator {
        let chosen = known
            .flat_map(|ports| ports.listen.into_iter().chain([ports.metrics]))
            .collect();
        let mut random = [0; 2];
        // If no randomness is available, starting at the first port works just as well.
        let _ = getrandom::fill(&mut random);
        let drawn = PORTS.start + u16::from_le_bytes(random) % (PORTS.end - PORTS.start);
        let wished = std::env::var("CAIRN_FIRST_PORT")
            .ok()
            .and_then(|port| port.parse().ok());
        let next = wished.filter(|port| PORTS.contains(port)).unwrap_or(drawn);
        PortAllocator { chosen, next }
    }

    fn choose(&mut self) -> Result<u16, Failure> {
        for _ in 0..PORT_ATTEMPTS_MAX {
            let port = self.next;
            self.next = if port + 1 < PORTS.end { port + 1 } else { PORTS.start };
            if !self.chosen.contains(&port) && is_free(port) {
                self.chosen.push(port);
                return Ok(port);
            }
        }
        Err(Failure::new(
            FailureKind::Occupied,
            format!(
                "no free port found after {PORT_ATTEMPTS_MAX} attempts in the range {} to {}",
                PORTS.start,
                PORTS.end - 1
            ),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn empty() -> DevState {
        DevState {
            version: VERSION,
            was_ready: false,
            peer_listen: None,
            parts: BTreeMap::new(),
        }
    }

    #[test]
    fn ports_are_distinct_and_persist_across_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dev.toml");
        let mut memory = DevState::load(&path).unwrap();
        assert!(memory.is_empty() && !memory.was_ready());
        assert_eq!(memory.assign(3, 2).unwrap(), []);
        assert_eq!(memory.counts(), (3, 2));
        assert_eq!(memory.parts().len(), 7);
        let ports = |memory: &DevState| -> Vec<_> {
            let parts = memory.parts();
            parts
                .iter()
                .flat_map(|part| [memory.listen(*part), memory.metrics(*part)])
                .flatten()
                .collect()
        };
        let before = ports(&memory);
        let mut distinct = before.clone();
        distinct.sort();
        distinct.dedup();
        assert_eq!((before.len(), distinct.len()), (12, 12));
        memory.store(&path).unwrap();
        let mut again = DevState::load(&path).unwrap();
        assert_eq!(again, memory);
        // One more node leaves the others as they were.
        again.assign(3, 3).unwrap();
        assert_eq!(again.counts(), (3, 3));
        assert_eq!(again.listen(ChildId::Meta(1)), memory.listen(ChildId::Meta(1)));
        assert_eq!(again.listen(ChildId::Node(2)), memory.listen(ChildId::Node(2)));
    }

    #[test]
    fn port_in_use_is_changed_for_node_and_refused_for_meta() {
        let mut memory = empty();
        memory.assign(1, 1).unwrap();
        let node = memory.listen(ChildId::Node(1)).unwrap();
        let holder = TcpListener::bind(node).unwrap();
        assert_eq!(memory.assign(1, 1).unwrap(), [ChildId::Node(1)]);
        assert_ne!(memory.listen(ChildId::Node(1)), Some(node));
        drop(holder);
        let meta = memory.listen(ChildId::Meta(1)).unwrap();
        let _holder = TcpListener::bind(meta).unwrap();
        let failure = memory.assign(1, 1).unwrap_err();
        assert_eq!(failure.kind, FailureKind::Occupied);
        assert!(
            failure.message.contains(&format!("port {} of meta-1", meta.port())),
            "{failure}"
        );
    }

    #[test]
    fn a_meta_port_held_by_an_exiting_process_is_waited_for() {
        let mut memory = empty();
        memory.assign(1, 1).unwrap();
        let before = memory.clone();
        let dying = TcpListener::bind(memory.listen(ChildId::Meta(1)).unwrap()).unwrap();
        let end = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(300));
            drop(dying);
        });
        assert_eq!(memory.assign(1, 1).unwrap(), []);
        assert_eq!(memory, before);
        end.join().unwrap();
    }

    #[test]
    fn damaged_or_newer_state_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dev.toml");
        fs::write(&path, "nonsense").unwrap();
        assert!(DevState::load(&path).unwrap_err().message.contains("is damaged"));
        fs::write(&path, "version = 3\nwas_ready = true\n[parts]\n").unwrap();
        assert!(
            DevState::load(&path)
                .unwrap_err()
                .message
                .contains("has format version 3")
        );
    }
}
