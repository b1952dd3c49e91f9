//! The desired state of a host for `cairn setup`: its existing configuration plus what the command line adds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use cairn_api::MetaClient;
use cairn_cli::config::{Config, ConsoleSection, ExportSection, MetaSection, MoverSection, NodeSection};
use cairn_meta_server::Bootstrap;
use cairn_ops::{Failure, FailureKind};
use cairn_trust::{Credential, Role, Roles};

use super::Options;
use super::address::{self, Relocation};
use super::console::CONSOLE_PORT;
use super::host::{Host, Service};
use super::rejoin::Predecessor;
use super::split::Split;
use crate::context::client_of;
use crate::limits::{HOST_NAME_BYTES_MAX, KNOWN_BOUND};
use crate::serve::host_name;

/// IPv4 and IPv6 addresses from the ranges reserved for documentation, which only the default route matches. Connecting
/// a UDP socket to one reveals this host's outgoing IP address without sending a packet.
const FAR_AWAY: [&str; 2] = ["192.0.2.1:9", "[2001:db8::1]:9"];

pub(super) struct Plan {
    pub(super) host: Host,
    /// The configuration as read from the file before any changes, with relative paths left unresolved.
    pub(super) before: Config,
    pub(super) config: Config,
    /// Credential of each service, whether already installed, left in a temporary file by an interrupted setup, or
    /// given on the command line. Missing ones can be requested from the cluster if the metadata server's credential is
    /// present.
    pub(super) credentials: BTreeMap<Service, Credential>,
    /// The credential in `credentials` that several services share, if this run gives each of them its own.
    pub(super) split: Option<Split>,
    wanted: BTreeSet<Service>,
    /// True if this invocation of `cairn setup` creates a new cluster instead of joining or completing an existing one.
    pub(super) creates_cluster: bool,
    /// Name of the cluster to create; `None` for the default.
    pub(super) cluster_name: Option<String>,
    pub(super) name: String,
    /// Number of this host's devices that the cluster reports as up, or `None` if the cluster has not been queried.
    pub(super) devices_up: Option<usize>,
    pub(super) predecessor: Predecessor,
    pub(super) relocation: Relocation,
}

/// An address on which a service listens.
pub(super) struct Port {
    pub(super) service: Service,
    pub(super) address: SocketAddr,
    pub(super) purpose: Purpose,
}

/// The kind of traffic on a port, which determines who must be able to reach it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    Cluster,
    Console,
    Metrics,
    Nvme,
}

pub(super) fn has(config: &Config, service: Service) -> bool {
    [
        config.meta.is_some(),
        config.node.is_some(),
        config.export.is_some(),
        config.mover.is_some(),
        config.console.is_some(),
    ][service as usize]
}

/// Returns the addresses on which the services of `config` listen.
pub(super) fn ports(config: &Config) -> Vec<Port> {
    let meta = config.meta.as_ref();
    let node = config.node.as_ref();
    let export = config.export.as_ref();
    let all = [
        (Service::Meta, meta.and_then(|it| it.listen), Purpose::Cluster),
        (Service::Node, node.and_then(|it| it.listen), Purpose::Cluster),
        (
            Service::Mover,
            config.mover.as_ref().and_then(|it| it.listen),
            Purpose::Cluster,
        ),
        (
            Service::Console,
            config.console.as_ref().and_then(|it| it.listen),
            Purpose::Console,
        ),
        (Service::Meta, meta.and_then(|it| it.metrics), Purpose::Metrics),
        (Service::Node, node.and_then(|it| it.metrics), Purpose::Metrics),
        (Service::Export, export.and_then(|it| it.metrics), Purpose::Metrics),
        (
            Service::Mover,
            config.mover.as_ref().and_then(|it| it.metrics),
            Purpose::Metrics,
        ),
        (Service::Export, super::nvme::address(config), Purpose::Nvme),
    ];
    all.into_iter()
        .filter_map(|(service, address, purpose)| {
            Some(Port {
                service,
                address: address?,
                purpose,
            })
        })
        .collect()
}

pub(super) fn roles_of(credential: &Credential) -> Roles {
    let roles = credential.owner().map(|owner| owner.claims.roles).unwrap_or_default();
    if credential.cluster_key.is_some() {
        roles.with(Role::Meta)
    } else {
        roles.without(Role::Meta)
    }
}

impl Plan {
    /// Creates a plan from the configuration and credentials that already exist on `host`.
    pub(super) fn from_host(host: Host) -> Result<Plan, Failure> {
        let config = match fs::read_to_string(host.config()) {
            Ok(text) => Config::parse(&host.config(), &text)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Config::default(),
            Err(error) => {
                return Err(Failure::usage(format!(
                    "can't read {}: {error}",
                    host.config().display()
                )));
            }
        };
        let mut plan = Plan {
            name: config
                .node
                .as_ref()
                .and_then(|node| node.name.clone())
                .unwrap_or_else(host_name),
            wanted: Service::ALL
                .into_iter()
                .filter(|service| has(&config, *service))
                .collect(),
            before: config.clone(),
            config,
            credentials: BTreeMap::new(),
            split: None,
            creates_cluster: false,
            cluster_name: None,
            devices_up: None,
            predecessor: Predecessor::default(),
            relocation: Relocation {
                is_pending: host.relocation_marker().exists(),
                ..Relocation::default()
            },
            host,
        };
        for service in Service::ALL {
            let staged = plan.has_metadata().then(|| plan.host.staged_credential(service));
            let mut paths = std::iter::once(plan.host.credential(service)).chain(staged);
            if let Some(path) = paths.find(|path| path.symlink_metadata().is_ok()) {
                plan.credentials.insert(service, Credential::load(path)?);
            }
        }
        Ok(plan)
    }

    /// Extends the plan for `cairn setup new`: creates a cluster, with a metadata server and the services for `roles`
    /// on this host.
    pub(super) fn create_cluster(&mut self, name: Option<String>, roles: &[Role]) -> Result<(), Failure> {
        for role in roles.iter().chain(&[Role::Meta]) {
            let service = Service::ALL.into_iter().find(|service| service.role() == *role);
            let wrong = || {
                Failure::usage(format!(
                    "role {role} does not correspond to a service that a host can run"
                ))
                .hint("Choose from meta, node, hypervisor and mover.")
            };
            self.wanted.insert(service.ok_or_else(wrong)?);
        }
        let has_joined = self.config.meta.as_ref().is_some_and(|meta| meta.join);
        if let Some(own) = self
            .credentials
            .values()
            .next()
            .filter(|_| has_joined || !self.has_metadata())
        {
            return Err(Failure::new(
                FailureKind::Exists,
                format!("this host already belongs to cluster {}", own.describe_cluster()),
            )
            .hint(
                "Run `cairn setup join` to complete this host's setup. If its metadata is missing, check that the \
                 disk is mounted, or see `cairn meta recover`.",
            ));
        }
        self.cluster_name = name;
        self.creates_cluster = !self.has_metadata();
        Ok(())
    }

    /// Extends the plan for `cairn setup join`: adds the services that the roles of the credentials in `files` allow. A
    /// nonempty `meta` overrides the metadata server addresses listed in those files, and is added to the installed
    /// ones.
    pub(super) fn join(&mut self, files: &[PathBuf], meta: &[String]) -> Result<(), Failure> {
        let mut given = files.iter().map(Credential::load).collect::<Result<Vec<_>, _>>()?;
        // Each service gets the least privileged credential that has its role.
        given.sort_by_key(|file| roles_of(file).iter().count());
        if given.is_empty() && self.wanted.is_empty() {
            return Err(Failure::usage("no credential file is specified").hint(
                "Create one on an existing cluster host with `cairn access create NAME --role \
                     meta,node,hypervisor`.",
            ));
        }
        self.relocation.meta = meta.to_vec();
        for own in self.credentials.values_mut() {
            address::add_to(own, meta);
        }
        if !meta.is_empty() && !self.config.cluster.meta.is_empty() {
            self.config.cluster.meta = meta.to_vec();
        }
        for mut file in given {
            let name = file.name.clone();
            let roles = roles_of(&file);
            if let Some(own) = self.credentials.values().find(|own| own.cluster != file.cluster) {
                let what = format!(
                    "credential `{name}` is for cluster {}, but this host belongs to cluster {}",
                    file.describe_cluster(),
                    own.describe_cluster()
                );
                let hint = "A host can belong to only one cluster: check that this is the right credential file. To \
                     leave the present cluster, see `cairn setup leave --help`.";
                return Err(Failure::new(FailureKind::Exists, what).hint(hint));
            }
            if !meta.is_empty() {
                file.meta = meta.to_vec();
            }
            let services = Vec::from_iter(Service::ALL.into_iter().filter(|service| roles.has(service.role())));
            if services.is_empty() {
                return Err(Failure::usage(format!(
                    "credential `{name}` has role {roles}, which does not allow running any service"
                ))
                .hint("Create a credential with the roles meta, node, hypervisor or mover."));
            }
            for service in services {
                self.wanted.insert(service);
                if roles.has(Role::Meta) == (service == Service::Meta) {
                    self.credentials.entry(service).or_insert_with(|| file.clone());
                }
            }
        }
        Ok(())
    }

    /// Extends the plan by a mover, whose credential this host's metadata server issues.
    pub(super) fn add_mover(&mut self) -> Result<(), Failure> {
        if !self.credentials.contains_key(&Service::Meta) && !self.credentials.contains_key(&Service::Mover) {
            return Err(Failure::usage("this host runs no mover").hint(
                "On a metadata host, run `cairn access create NAME --role mover --out mover.cairn`. Then run `cairn \
                 setup join mover.cairn` here.",
            ));
        }
        self.wanted.insert(Service::Mover);
        self.configure(&Options::default())
    }

    /// Adds the missing service sections and devices to the planned configuration.
    pub(super) fn configure(&mut self, options: &Options) -> Result<(), Failure> {
        self.take_name(options.name.as_deref())?;
        if options.console.adds_console(self)? {
            self.wanted.insert(Service::Console);
        }
        let ip = self.address(options.address)?;
        if let Some(old) = self.configured_address().filter(|old| *old != ip) {
            self.config = address::moved(&self.config, old, ip)?;
            self.relocation.old = Some(old);
            self.relocation.is_pending = true;
        }
        let at = |port| Some(SocketAddr::new(ip, port));
        let join = !self.creates_cluster && !self.has_metadata();
        let host = &self.host;
        let config = &mut self.config;
        for service in self.wanted.iter().filter(|service| !has(&self.before, **service)) {
            config.cluster.state_dir.get_or_insert_with(|| host.state());
            config
                .process
                .http_token_file
                .get_or_insert_with(|| "http.token".into());
            match service {
                Service::Meta => {
                    config.meta = Some(MetaSection {
                        dir: Some(host.state().join("meta")),
                        id: Some(1),
                        listen: at(7401),
                        metrics: at(9401),
                        join,
                        ..MetaSection::default()
                    });
                }
                Service::Node => {
                    config.node = Some(NodeSection {
                        name: Some(self.name.clone()),
                        listen: at(7402),
                        metrics: at(9402),
                        ..NodeSection::default()
                    });
                }
                Service::Console => {
                    config.console = Some(ConsoleSection {
                        listen: at(CONSOLE_PORT),
                        dir: Some(host.state().join("console")),
                        ..ConsoleSection::default()
                    });
                }
                Service::Mover => {
                    config.mover = Some(MoverSection {
                        name: Some(self.name.clone()),
                        listen: at(7404),
                        metrics: at(9404),
                        ..MoverSection::default()
                    });
                }
                Service::Export => {
                    config.export = Some(ExportSection {
                        dir: Some(host.root.join("run/cairn")),
                        socket_group: host.has_systemd.then(|| "kvm".to_string()),
                        metrics: at(9403),
                        libvirt: host.has_systemd,
                        ..ExportSection::default()
                    });
                }
            }
        }
        options.nvme.apply(config)?;
        self.add_devices(&options.devices)
    }

    fn add_devices(&mut self, paths: &[PathBuf]) -> Result<(), Failure> {
        for path in paths {
            let Some(node) = &mut self.config.node else {
                return Err(Failure::usage("--device requires this host to have the role `node`")
                    .hint("Omit --device, or give this host the role `node`."));
            };
            let path = stable_path(path, &self.host.root.join("dev/disk/by-id"));
            if !node
                .devices
                .iter()
                .any(|own| is_same(&self.host.etc().join(&own.path), &path))
            {
                node.devices.push(path.into());
            }
        }
        if self.config.node.as_ref().is_some_and(|node| node.devices.is_empty()) {
            return Err(
                Failure::usage("a host with the role `node` needs at least one storage device")
                    .hint("Pass --device PATH. Run `lsblk` to list the disks."),
            );
        }
        Ok(())
    }

    fn take_name(&mut self, given: Option<&str>) -> Result<(), Failure> {
        if let Some(given) = given.filter(|given| *given != self.name) {
            if self.before.node.is_some() {
                let what = format!("this host is already configured with the name {}", self.name);
                return Err(
                    Failure::usage(what).hint(format!("Omit --name, or edit {}.", self.host.config().display()))
                );
            }
            self.name = given.to_string();
        }
        let is_fit = |name: &str| {
            name.len() <= HOST_NAME_BYTES_MAX
                && name.starts_with(|c: char| c.is_ascii_alphanumeric())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        let of_meta = self.credentials.get(&Service::Meta).map(|own| &own.name);
        match std::iter::once(&self.name).chain(of_meta).find(|name| !is_fit(name)) {
            None => Ok(()),
            Some(name) => Err(Failure::usage(format!("`{name}` is not a valid host name")).hint(format!(
                "--name and the credential's name can have up to {HOST_NAME_BYTES_MAX} characters: letters, digits, \
                 `-`, `_` and `.`."
            ))),
        }
    }

    fn configured_address(&self) -> Option<IpAddr> {
        // NVMe often has a network of its own, which the other hosts of the cluster don't reach.
        let ports = self.ports().into_iter().filter(|port| port.purpose != Purpose::Nvme);
        ports.map(|port| port.address.ip()).find(|ip| !ip.is_unspecified())
    }

    /// Whether this host had no service before this run.
    pub(super) fn is_first_setup(&self) -> bool {
        !Service::ALL.into_iter().any(|service| has(&self.before, service))
    }

    /// Whether `service` can't be listening on its planned addresses yet, because it is new or the addresses are.
    pub(super) fn has_new_ports(&self, service: Service) -> bool {
        !has(&self.before, service) || self.relocation.is_pending
    }

    fn address(&self, given: Option<IpAddr>) -> Result<IpAddr, Failure> {
        let towards = self
            .credentials
            .values()
            .next()
            .map_or(FAR_AWAY.map(String::from).to_vec(), |own| own.meta.clone());
        let routed = || {
            towards
                .iter()
                .flat_map(|it| it.to_socket_addrs())
                .flatten()
                .find_map(source_towards)
        };
        given
            .or(self.configured_address())
            .or_else(routed)
            .filter(|ip| !ip.is_unspecified())
            .ok_or_else(|| {
                Failure::usage("can't determine the IP address at which other hosts can reach this host")
                    .hint("Pass --address IP. Run `ip address` to list this host's addresses.")
            })
    }

    pub(super) fn services(&self) -> std::collections::btree_set::IntoIter<Service> {
        self.wanted.clone().into_iter()
    }

    pub(super) fn ports(&self) -> Vec<Port> {
        ports(&self.config)
    }

    /// Returns the address at which other hosts reach this host's metadata server or storage node. `None` for other
    /// services.
    pub(super) fn advertised(&self, service: Service) -> Option<String> {
        let (given, listen) = match service {
            Service::Meta => self.config.meta.as_ref().map(|it| (&it.advertise, it.listen))?,
            Service::Node => self.config.node.as_ref().map(|it| (&it.advertise, it.listen))?,
            Service::Export | Service::Mover | Service::Console => return None,
        };
        given.clone().or(listen.map(|listen| listen.to_string()))
    }

    pub(super) fn devices(&self, config: &Config) -> Vec<PathBuf> {
        config
            .node
            .iter()
            .flat_map(|node| &node.devices)
            .map(|device| self.host.etc().join(&device.path))
            .collect()
    }

    pub(super) fn meta_dir(&self) -> PathBuf {
        let given = self.config.meta.as_ref().and_then(|meta| meta.dir.as_ref());
        given.map_or(self.host.state().join("meta"), |dir| self.host.etc().join(dir))
    }

    pub(super) fn has_metadata(&self) -> bool {
        Bootstrap::is_stored(&self.meta_dir())
    }

    /// Returns the name of the credential of `service`, or the name that it will get if it does not exist yet.
    pub(super) fn principal(&self, service: Service) -> String {
        if let Some(split) = self.split.as_ref().filter(|split| split.services.contains(&service)) {
            return format!("{}-{service}", split.shared.name);
        }
        match self.credentials.get(&service) {
            Some(own) => own.name.clone(),
            None if service == Service::Meta => self.name.clone(),
            None => format!("{}-{service}", self.principal(Service::Meta)),
        }
    }

    /// Returns a metadata client that uses the host's most privileged credential, or `None` if the host has no
    /// credential.
    pub(super) fn client(&self) -> Option<MetaClient> {
        Some(client_of(&self.addressed(self.credentials.values().next()?)).with_deadline(KNOWN_BOUND))
    }

    /// Returns a copy of `credential` with the metadata server addresses that a server on this host would use,
    /// including cached and configured ones.
    pub(super) fn addressed(&self, credential: &Credential) -> Credential {
        let mut credential = self.host.addressed(&self.config, credential);
        // The cluster still lists the server of a reinstalled host, and requests to it would only time out.
        if credential.meta.len() > 1 && !self.has_metadata() {
            let own = self.advertised(Service::Meta);
            credential.meta.retain(|address| Some(address) != own.as_ref());
        }
        credential
    }
}

/// Returns the local IP address that the kernel would use to reach `peer`. No packet is sent.
fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

pub(super) fn is_same(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| {
        let found = fs::metadata(path).ok()?;
        Some(if found.file_type().is_block_device() {
            (found.rdev(), 0)
        } else {
            (found.dev(), found.ino())
        })
    };
    one == other || id(one).is_some_and(|one| Some(one) == id(other))
}

/// Returns the `/dev/disk/by-id` link for the disk at `path`, if there is one. A stable name matters because the kernel
/// may renumber disks at each boot, and a storage node formats any blank disk at its configured path.
pub(super) fn stable_path(path: &Path, by_id: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    // A symbolic link, as in /dev/mapper or /dev/disk/by-path, is a stable name chosen by the operator, so keep it.
    if path.is_symlink() {
        return path;
    }
    let links = by_id
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    links.filter(|link| is_same(link, &path)).min().unwrap_or(path)
}
