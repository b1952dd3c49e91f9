//! The arguments of `cairn serve`.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_cli::config::{SocketMode, WriteCache};
use cairn_client::driver::limits::THREADS_MAX;
use cairn_proto::units::ByteSize;
use cairn_storage_node::driver::IoEngineSetting;
use clap::{Args, Subcommand};

use crate::args::{host_port, ip_port};

#[derive(Subcommand, Debug)]
pub(crate) enum ServeCommand {
    Meta(Meta),
    Node(Node),
    Export(Export),
    Mover(Mover),
    Console(super::console::TeamConsole),
    Linger(super::linger::Linger),
    Smart(super::smart::Smart),
    Disks(super::disks::Disks),
}

/// Run a metadata server.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  cairn meta init --dir /var/lib/cairn/meta --advertise 10.0.0.1:7401 --credential meta.cairn
  cairn serve meta --dir /var/lib/cairn/meta --listen 10.0.0.1:7401 --credential meta.cairn
  cairn serve meta --join --id 2 --dir /var/lib/cairn/meta --listen 10.0.0.2:7401 --credential host-2.cairn
  cairn serve meta --config /etc/cairn/cairn.toml")]
pub(crate) struct Meta {
    /// ID of this metadata server, 1 or higher
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) id: Option<u64>,
    /// Data directory for the metadata server's Raft log and state
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Address to listen on, as IP:PORT
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    pub(crate) listen: Option<SocketAddr>,
    /// Address that clients and other servers connect to, if it differs from the listen address
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) advertise: Option<String>,
    /// Audit log file, with one JSON line for each change, read and backup [default: DIR/audit.log]
    #[arg(long, value_name = "FILE")]
    pub(crate) audit_log: Option<PathBuf>,
    /// Copy the hourly metadata backups to this existing directory, preferably on storage of another host
    #[arg(long, value_name = "DIR")]
    pub(crate) backup_to: Option<PathBuf>,
    /// If the data directory is empty, join the existing cluster that the credential belongs to; --id must never have
    /// been used before
    #[arg(long)]
    pub(crate) join: bool,
    #[command(flatten)]
    pub(crate) process: Process,
}

/// Run a storage node.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  cairn serve node --name host-4 --listen 10.0.0.4:7402 --device /dev/nvme0n1 --device /dev/nvme1n1 \\
      --credential host-4.cairn
  cairn serve node --config /etc/cairn/cairn.toml")]
pub(crate) struct Node {
    /// Node name in the cluster [default: the hostname]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Address to listen on for clients and other nodes, as IP:PORT
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    pub(crate) listen: Option<SocketAddr>,
    /// Address that clients and other servers connect to, if it differs from the listen address
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) advertise: Option<String>,
    /// Block device or file to store data on; may be repeated
    #[arg(long = "device", value_name = "PATH")]
    pub(crate) devices: Vec<PathBuf>,
    /// Override the write cache type that the kernel reports for a device: `none` if completed writes survive a power
    /// failure (battery or capacitors), `volatile` if they do not. With `none`, no flushes are issued: IF THIS IS
    /// WRONG, A POWER FAILURE LOSES ACKNOWLEDGED WRITES. May be repeated [default: detected; files are always volatile]
    #[arg(long = "write-cache", value_name = "PATH=none|volatile", value_parser = write_cache)]
    pub(crate) write_caches: Vec<(PathBuf, WriteCache)>,
    /// Create missing device files with this size
    #[arg(long, value_name = "SIZE")]
    pub(crate) device_size: Option<ByteSize>,
    /// I/O engine: `io_uring`, the slower `threads`, or `auto` to use io_uring if it is available [default: auto]
    #[arg(long, value_name = "ENGINE", env = "CAIRN_IO_ENGINE")]
    pub(crate) io_engine: Option<IoEngineSetting>,
    /// Name of the node's host failure domain [default: the node name]
    #[arg(long, value_name = "NAME")]
    pub(crate) host: Option<String>,
    /// Name of the node's rack failure domain
    #[arg(long, value_name = "NAME")]
    pub(crate) rack: Option<String>,
    /// Name of the node's room failure domain
    #[arg(long, value_name = "NAME")]
    pub(crate) room: Option<String>,
    #[command(flatten)]
    pub(crate) process: Process,
}

/// Run an export, which serves volumes to hypervisors over vhost-user-blk, NBD and NVMe over TCP.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  cairn serve export --credential host-4.cairn --dir /run/cairn
  cairn serve export --credential host-4.cairn --nbd-tcp 127.0.0.1:10809 --volume vm1
  cairn serve export --credential host-4.cairn --dir /run/cairn --nvme-tcp 10.0.0.4:4420 --nvme-plain
  nbdinfo 'nbd+unix:///vm1?socket=/run/cairn/nbd.sock'")]
pub(crate) struct Export {
    /// Runtime directory: NBD is served on DIR/nbd.sock, and `cairn attach` creates its sockets in DIR/vhost
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Create block devices for `cairn attach --block`; requires a runtime directory, and root with CAP_SYS_ADMIN
    #[arg(long)]
    pub(crate) block_devices: bool,
    /// Like --block-devices, but for a second export on this host: ignore the `[export]` section and the metrics
    /// address in the configuration file
    #[arg(long, requires = "dir")]
    pub(crate) block_service: bool,
    /// Serve NBD on this Unix socket [default: DIR/nbd.sock]
    #[arg(long, value_name = "PATH")]
    pub(crate) nbd_unix: Option<PathBuf>,
    /// Serve NBD on this TCP address; clients must use TLS with a guest certificate
    #[arg(long, value_name = "ADDR")]
    pub(crate) nbd_tcp: Option<SocketAddr>,
    /// Also accept NBD connections without TLS: anyone who can reach the address can read and write the volumes
    #[arg(long)]
    pub(crate) plain_tcp: bool,
    /// Serve NVMe over TCP on this address, to the hosts named with `cairn volume allow`; requires --nvme-plain
    #[arg(long, value_name = "ADDR")]
    pub(crate) nvme_tcp: Option<SocketAddr>,
    /// Accept that NVMe over TCP is not encrypted: anyone on the network path can read and change the data
    #[arg(long)]
    pub(crate) nvme_plain: bool,
    #[command(flatten)]
    pub(crate) socket: Socket,
    /// Number of I/O threads [default: one per two CPU cores, at most 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=THREADS_MAX as i64))]
    pub(crate) threads: Option<u8>,
    /// Serve volumes read-only
    #[arg(long)]
    pub(crate) read_only: bool,
    /// Serve only this volume; may be repeated [default: all]
    #[arg(long = "volume", value_name = "NAME")]
    pub(crate) volumes: Vec<String>,
    /// Take over the sockets and connections of the export that is running on the same Unix socket; that export then
    /// exits
    #[arg(long)]
    pub(crate) take_over: bool,
    /// For systemd reloads: if process PID runs a different binary than this one, start a new export in the background,
    /// and wait until it has taken over
    #[arg(long, value_name = "PID", conflicts_with = "take_over")]
    pub(crate) replace: Option<u32>,
    #[command(flatten)]
    pub(crate) process: Process,
}

/// Run a mover, which copies backups to and from the configured stores, and mirrors between clusters.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn serve mover --config /etc/cairn/cairn.toml --credential mover.cairn")]
pub(crate) struct Mover {
    /// Mover name, as shown in job and store listings [default: the hostname]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Serve backups at this address to the volumes of `cairn backup restore --now`, such as 10.0.0.4:7404
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    pub(crate) listen: Option<SocketAddr>,
    /// Address to listen on for the movers of paired clusters, as IP:PORT [default: port 7405]
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    pub(crate) peer_listen: Option<SocketAddr>,
    /// Directory with the pairings of `cairn mirror pair` [default: `peers` beside the configuration file]
    #[arg(long, value_name = "DIR")]
    pub(crate) peers_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) process: Process,
}

/// Options shared by all server processes.
#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Process options")]
pub(crate) struct Process {
    /// Serve Prometheus metrics at http://ADDR/metrics; a non-loopback address uses TLS and requires a token
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    pub(crate) metrics: Option<SocketAddr>,
    /// File with the bearer token that clients of the --metrics endpoint must present
    #[arg(long, value_name = "FILE")]
    pub(crate) http_token_file: Option<PathBuf>,
    /// Serve liveness and readiness probes at http://ADDR/livez and /readyz, without authentication
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    pub(crate) probes: Option<SocketAddr>,
    /// Append logs to this file instead of standard error
    #[arg(long, value_name = "FILE")]
    pub(crate) log_file: Option<PathBuf>,
    /// File that contains the process ID while the process is running
    #[arg(long, value_name = "FILE")]
    pub(crate) pid_file: Option<PathBuf>,
    /// Reload the configuration file whenever it changes, as on SIGHUP
    #[arg(long)]
    pub(crate) watch_config: bool,
    /// Validate the configuration and the credential, as a reload by SIGHUP would, and exit
    #[arg(long)]
    pub(crate) check: bool,
}

/// Who can connect to the Unix socket of an export.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Socket {
    /// Unix group that may use the volume sockets, such as kvm for QEMU under libvirt
    #[arg(long = "socket-group", value_name = "GROUP")]
    pub(crate) group: Option<String>,
    /// File mode of the volume sockets [default: 0600, or 0660 with --socket-group]
    #[arg(long = "socket-mode", value_name = "MODE")]
    pub(crate) mode: Option<SocketMode>,
}

fn write_cache(text: &str) -> Result<(PathBuf, WriteCache), String> {
    let parts = text.rsplit_once('=').filter(|(path, _)| !path.is_empty());
    let (path, cache) = parts.ok_or_else(|| format!("`{text}` is not valid: expected PATH=none or PATH=volatile"))?;
    Ok((PathBuf::from(path), cache.parse()?))
}
