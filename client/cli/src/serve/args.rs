//! The arguments of `cairn serve`.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_cli::config::{SocketMode, WriteCache};
use cairn_client::driver::limits::THREADS_MAX;
use cairn_proto::units::ByteSize;
use cairn_storage_node::driver::IoEngineSetting;
use clap::{Args, Subcommand};

use crate::args::host_port;

#[derive(Subcommand, Debug)]
pub(crate) enum ServeCommand {
    Meta(Meta),
    Node(Node),
    Export(Export),
    Mover(Mover),
    Console(super::console::TeamConsole),
    Linger(super::linger::Linger),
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
    /// Its number among the metadata servers, from 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) id: Option<u64>,
    /// Where it keeps its log and state
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Where it listens
    #[arg(long, value_name = "ADDR")]
    pub(crate) listen: Option<SocketAddr>,
    /// How others reach it, when that is not where it listens
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) advertise: Option<String>,
    /// Append a line of JSON to this file for each change, read and backup [default: DIR/audit.log]
    #[arg(long, value_name = "FILE")]
    pub(crate) audit_log: Option<PathBuf>,
    /// Copy the hourly backups of the metadata to this directory, which must exist; best on another host
    #[arg(long, value_name = "DIR")]
    pub(crate) backup_to: Option<PathBuf>,
    /// With an empty directory: join the credential's cluster, under an --id that was never used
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
    /// Its name in the cluster [default: the host's name]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Where it listens for clients and other nodes
    #[arg(long, value_name = "ADDR")]
    pub(crate) listen: Option<SocketAddr>,
    /// How others reach it, when that is not where it listens
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) advertise: Option<String>,
    /// A device: a block device or a file; may be repeated
    #[arg(long = "device", value_name = "PATH")]
    pub(crate) devices: Vec<PathBuf>,
    /// Overrule what the kernel says of a device's write cache: `none` where completed writes survive a loss of power (a
    /// battery, capacitors), `volatile` where they do not. With `none` nothing is flushed: IF IT IS WRONG, A POWER FAILURE LOSES
    /// WRITES THAT WERE ACKNOWLEDGED. May be repeated [default: detected; files are always volatile]
    #[arg(long = "write-cache", value_name = "PATH=none|volatile", value_parser = write_cache)]
    pub(crate) write_caches: Vec<(PathBuf, WriteCache)>,
    /// Make device files that do not exist yet, of this size
    #[arg(long, value_name = "SIZE")]
    pub(crate) device_size: Option<ByteSize>,
    /// The I/O engine: `io_uring`, the slower `threads`, or `auto` for io_uring where it is available [default: auto]
    #[arg(long, value_name = "ENGINE", env = "CAIRN_IO_ENGINE")]
    pub(crate) io_engine: Option<IoEngineSetting>,
    /// The host, as a failure domain [default: the node's name]
    #[arg(long, value_name = "NAME")]
    pub(crate) host: Option<String>,
    /// The rack that the host stands in
    #[arg(long, value_name = "NAME")]
    pub(crate) rack: Option<String>,
    /// The room that the rack stands in
    #[arg(long, value_name = "NAME")]
    pub(crate) room: Option<String>,
    #[command(flatten)]
    pub(crate) process: Process,
}

/// Serve volumes to hypervisors, over vhost-user-blk and NBD.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  cairn serve export --credential host-4.cairn --dir /run/cairn
  cairn serve export --credential host-4.cairn --nbd-tcp 127.0.0.1:10809 --volume vm1
  nbdinfo 'nbd+unix:///vm1?socket=/run/cairn/nbd.sock'")]
pub(crate) struct Export {
    /// Serve DIR/nbd.sock, and the sockets that `cairn attach` makes in DIR/vhost
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Make block devices for `cairn attach --block`; needs a directory, and root with CAP_SYS_ADMIN
    #[arg(long)]
    pub(crate) block_devices: bool,
    /// The same, beside another export of this host: ignore the section `[export]`, and the configuration's metrics
    #[arg(long, requires = "dir")]
    pub(crate) block_service: bool,
    /// Serve NBD on this Unix socket [default: DIR/nbd.sock]
    #[arg(long, value_name = "PATH")]
    pub(crate) nbd_unix: Option<PathBuf>,
    /// The TCP address to serve: clients need TLS and a guest's certificate
    #[arg(long, value_name = "ADDR")]
    pub(crate) nbd_tcp: Option<SocketAddr>,
    /// Serve TCP without TLS too: everybody who reaches the address can read and write the volumes
    #[arg(long)]
    pub(crate) plain_tcp: bool,
    #[command(flatten)]
    pub(crate) socket: Socket,
    /// Threads that serve the volumes [default: one for two cores, at most 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=THREADS_MAX as i64))]
    pub(crate) threads: Option<u8>,
    /// Refuse writes
    #[arg(long)]
    pub(crate) read_only: bool,
    /// Serve only this volume; may be repeated [default: all]
    #[arg(long = "volume", value_name = "NAME")]
    pub(crate) volumes: Vec<String>,
    /// Take the sockets and connections of the export that runs at the same Unix socket, which then ends
    #[arg(long)]
    pub(crate) take_over: bool,
    /// For systemd: unless process PID runs this very program, take over in the background, and wait for that
    #[arg(long, value_name = "PID", conflicts_with = "take_over")]
    pub(crate) replace: Option<u32>,
    #[command(flatten)]
    pub(crate) process: Process,
}

/// Copy backups between the cluster and the stores of the configuration.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn serve mover --config /etc/cairn/cairn.toml --credential mover.cairn")]
pub(crate) struct Mover {
    /// Its name in lists of jobs and stores [default: the host's name]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) process: Process,
}

/// What every process does beside its task.
#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Process options")]
pub(crate) struct Process {
    /// Serve metrics for Prometheus at http://ADDR/metrics; any address but loopback has TLS, and needs a token
    #[arg(long, value_name = "ADDR")]
    pub(crate) metrics: Option<SocketAddr>,
    /// File with the bearer token that clients of --metrics must show
    #[arg(long, value_name = "FILE")]
    pub(crate) http_token_file: Option<PathBuf>,
    /// Append logs to this file instead of standard error
    #[arg(long, value_name = "FILE")]
    pub(crate) log_file: Option<PathBuf>,
    /// Write the process id here while it runs
    #[arg(long, value_name = "FILE")]
    pub(crate) pid_file: Option<PathBuf>,
    /// Only check the configuration and the credential, as SIGHUP would
    #[arg(long)]
    pub(crate) check: bool,
}

/// Who can connect to the Unix socket of an export.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Socket {
    /// Let this group use the sockets of volumes, such as kvm for the QEMU of libvirt
    #[arg(long = "socket-group", value_name = "GROUP")]
    pub(crate) group: Option<String>,
    /// The mode of these sockets [default: 0600, or 0660 with --socket-group]
    #[arg(long = "socket-mode", value_name = "MODE")]
    pub(crate) mode: Option<SocketMode>,
}

fn write_cache(text: &str) -> Result<(PathBuf, WriteCache), String> {
    let parts = text.rsplit_once('=').filter(|(path, _)| !path.is_empty());
    let (path, cache) = parts.ok_or_else(|| format!("`{text}` is not PATH=none or PATH=volatile"))?;
    Ok((PathBuf::from(path), cache.parse()?))
}
