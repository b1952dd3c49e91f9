//! Finds out which libvirt domain a local process is, and which disks that domain has.
//!
//! The `cairn-domains` service lists all domains from libvirt's files, which no client can change. One listing is in
//! progress at a time, and serves all checks that began before it. So clients can't flood the service.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_api::impairments::{self, OptionalPart};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::ExportConfig;
use crate::control::SocketOp;
use crate::limits::{DOMAIN_LIST_BYTES_MAX, DOMAIN_LIST_DEADLINE, DOMAIN_LIST_PAUSE, DOMAIN_LIST_RETRY};
use crate::shared::{ExportState, split_name};
use crate::vhost::{socket_file, socket_name};

/// File name of the socket of the `cairn-domains` service, which is in the directory of the libvirt helper's socket.
const SERVICE_SOCKET: &str = "cairn-domains.sock";

/// The peer of a Unix socket, as reported by the kernel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LocalPeer {
    pub(crate) user: u32,
    /// The process id, or `None` if the process is in another pid namespace.
    pub(crate) process: Option<u32>,
}

/// The disks that one domain has on this export.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct DomainDisks {
    /// Names of its vhost-user sockets.
    pub(crate) sockets: BTreeSet<String>,
    /// Names of the volumes and snapshots that it opens over NBD.
    pub(crate) nbd_disks: BTreeSet<String>,
}

type Domains = BTreeMap<LocalPeer, Arc<DomainDisks>>;

/// The latest list of this host's domains.
#[derive(Default)]
pub(crate) struct DomainTable {
    state: Mutex<State>,
    requested: Notify,
}

#[derive(Default)]
struct State {
    domains: Domains,
    /// Serial number of the last listing that has begun.
    started: u64,
    /// Serial number of the last listing that has ended, with or without success.
    ended: u64,
    /// Serial number of the listing in `domains`.
    listed: u64,
}

impl DomainTable {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Requests a new listing, and returns its serial number.
    pub(super) fn request(&self) -> u64 {
        let serial = self.state().started + 1;
        self.requested.notify_one();
        serial
    }
}

/// A request for the domain of one peer. It uses only a listing that began after the request, because an older one may
/// name an earlier process with the same id, or a disk that was unplugged.
pub(crate) struct DomainCheck {
    table: Arc<DomainTable>,
    peer: LocalPeer,
    serial: u64,
}

/// The state of a [`DomainCheck`].
#[derive(Debug)]
pub(crate) enum DomainVerdict {
    Pending,
    /// The `cairn-domains` service has failed. The export retries, so another verdict can follow.
    Unavailable,
    NoDomain,
    Domain(Arc<DomainDisks>),
}

impl DomainCheck {
    pub(crate) fn start(table: &Arc<DomainTable>, peer: LocalPeer) -> DomainCheck {
        DomainCheck {
            table: table.clone(),
            peer,
            serial: table.request(),
        }
    }

    /// Discards the verdict, and requests a newer one.
    pub(crate) fn restart(&mut self) {
        self.serial = self.table.request();
    }

    pub(crate) fn verdict(&self) -> DomainVerdict {
        let state = self.table.state();
        if state.listed >= self.serial {
            let disks = state.domains.get(&self.peer).cloned();
            return disks.map_or(DomainVerdict::NoDomain, DomainVerdict::Domain);
        }
        match state.ended >= self.serial {
            true => DomainVerdict::Unavailable,
            false => DomainVerdict::Pending,
        }
    }
}

/// Lists the domains whenever that is requested, and creates the vhost-user sockets that they lack.
pub(super) async fn run(export: &Arc<ExportState>) {
    let Some(libvirt) = &export.config.libvirt else { return };
    let socket = libvirt.helper_socket.with_file_name(SERVICE_SOCKET);
    let table = &export.domains;
    loop {
        table.requested.notified().await;
        table.state().started += 1;
        let result = timeout(DOMAIN_LIST_DEADLINE, list(export, &socket)).await;
        let result = result.unwrap_or_else(|late| Err(late.into()));
        impairments::record(OptionalPart::DomainList, result.as_ref().map(drop).map_err(describe));
        let Ok((domains, missing)) = result else {
            table.state().ended += 1;
            sleep(DOMAIN_LIST_RETRY).await;
            table.request();
            continue;
        };
        {
            let mut state = table.state();
            state.domains = domains;
            state.ended = state.started;
            state.listed = state.started;
        }
        for name in missing {
            super::request_socket(export, name, SocketOp::Require).await;
        }
        sleep(DOMAIN_LIST_PAUSE).await;
    }
}

fn describe(error: &io::Error) -> String {
    format!(
        "can't list the libvirt domains ({error}), so VMs can't connect to their disks: run `systemctl start \
         cairn-domains.socket`"
    )
}

/// Returns the domains, and the names of those of their vhost-user sockets that do not exist.
async fn list(export: &Arc<ExportState>, socket: &Path) -> io::Result<(Domains, Vec<String>)> {
    let mut reply = Vec::new();
    let stream = UnixStream::connect(socket).await?;
    stream.take(DOMAIN_LIST_BYTES_MAX).read_to_end(&mut reply).await?;
    let export = export.clone();
    let resolve = tokio::task::spawn_blocking(move || {
        let own = OwnSockets::of(&export.config);
        let domains = parse(&String::from_utf8_lossy(&reply), &own)?;
        let names = domains.values().flat_map(|disks| &disks.sockets);
        let is_missing = |name: &&String| {
            own.vhost_dirs
                .first()
                .is_some_and(|it| !it.join(socket_file(name)).exists())
        };
        let missing = names.filter(is_missing).cloned().collect();
        Ok((domains, missing))
    });
    resolve.await.map_err(io::Error::other)?
}

/// The paths under which a domain may name this export's sockets.
///
/// A domain's paths are compared as text. Resolving them would let a QEMU that can write to the directory of some other
/// socket turn that socket into a link to any disk.
struct OwnSockets {
    nbd_sockets: Vec<PathBuf>,
    vhost_dirs: Vec<PathBuf>,
    default_export: Option<String>,
}

impl OwnSockets {
    fn of(config: &ExportConfig) -> OwnSockets {
        let nbd_sockets = config.listen.iter().filter_map(|address| address.path());
        OwnSockets {
            nbd_sockets: nbd_sockets.flat_map(aliases).collect(),
            vhost_dirs: config.dir.iter().flat_map(|dir| aliases(&dir.join("vhost"))).collect(),
            default_export: config.default_export.clone(),
        }
    }
}

/// Returns `path`, its form without symbolic links, and the same below `/var/run` if it is below `/run`.
fn aliases(path: &Path) -> Vec<PathBuf> {
    let resolved = path.canonicalize().unwrap_or_else(|_| path.to_path_buf());
    let below_var = resolved
        .strip_prefix("/run")
        .ok()
        .map(|rest| Path::new("/var/run").join(rest));
    [path.to_path_buf(), resolved].into_iter().chain(below_var).collect()
}

/// Parses the reply of the `cairn-domains` service, and keeps the disks that are on the sockets `own`.
fn parse(reply: &str, own: &OwnSockets) -> io::Result<Domains> {
    let incomplete = || io::Error::other("the reply of cairn-domains is incomplete");
    let mut domains: Vec<(LocalPeer, DomainDisks)> = Vec::new();
    for line in reply.strip_suffix("end\n").ok_or_else(incomplete)?.lines() {
        let fields = Vec::from_iter(line.split('\t'));
        if let ["domain", process, user] = fields[..] {
            let peer = LocalPeer {
                user: user.parse().map_err(io::Error::other)?,
                process: Some(process.parse().map_err(io::Error::other)?),
            };
            domains.push((peer, DomainDisks::default()));
        }
        let Some((_, disks)) = domains.last_mut() else { continue };
        match fields[..] {
            ["vhost", path] => {
                let path = Path::new(path);
                let is_own = own.vhost_dirs.iter().any(|dir| path.parent() == Some(dir));
                let file = path.file_name().filter(|_| is_own);
                disks.sockets.extend(file.and_then(|file| socket_name(file.to_str()?)));
            }
            ["nbd", path, name] if own.nbd_sockets.iter().any(|socket| socket == Path::new(path)) => {
                let name = Some(split_name(name).0).filter(|name| !name.is_empty());
                disks.nbd_disks.extend(name.or_else(|| own.default_export.clone()));
            }
            _ => {}
        }
    }
    Ok(domains
        .into_iter()
        .map(|(peer, disks)| (peer, Arc::new(disks)))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const QEMU: LocalPeer = LocalPeer {
        user: 64,
        process: Some(7),
    };

    fn parsed(reply: &str) -> io::Result<Domains> {
        let own = OwnSockets {
            nbd_sockets: vec!["/c/nbd.sock".into()],
            vhost_dirs: vec!["/c/vhost".into()],
            default_export: None,
        };
        parse(reply, &own)
    }

    #[test]
    fn domain_listing_includes_only_disks_served_by_this_export() {
        let reply = "domain\t7\t64\nvhost\t/c/vhost/shop+a:1.sock\nvhost\t/other/vhost/b.sock\n\
                     nbd\t/c/nbd.sock\tc@monday:1\nnbd\t/other/nbd.sock\td\nnbd\t/c/nbd.sock\t\n\
                     domain\t8\t64\nvhost\t/c/vhost/e.sock\nend\n";
        let expected = DomainDisks {
            sockets: BTreeSet::from(["shop/a:1".to_string()]),
            nbd_disks: BTreeSet::from(["c@monday".to_string()]),
        };
        assert_eq!(*parsed(reply).unwrap()[&QEMU], expected);
        assert!(parsed(reply.strip_suffix("end\n").unwrap()).is_err());
        assert!(parsed("").is_err());
    }

    #[test]
    fn domain_check_ignores_a_listing_that_started_before_the_check() {
        let table = Arc::new(DomainTable::default());
        table.state().domains = parsed("domain\t7\t64\nend\n").unwrap();
        table.state().started = 1;
        let check = DomainCheck::start(&table, QEMU);
        let other_user = DomainCheck::start(&table, LocalPeer { user: 65, ..QEMU });
        table.state().listed = 1;
        assert!(matches!(check.verdict(), DomainVerdict::Pending));
        table.state().ended = 2;
        assert!(matches!(check.verdict(), DomainVerdict::Unavailable));
        table.state().listed = 2;
        assert!(matches!(check.verdict(), DomainVerdict::Domain(_)));
        assert!(matches!(other_user.verdict(), DomainVerdict::NoDomain));
    }
}
