//! The arguments of `cairn dev`.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_cli::config::Span;
use cairn_client::driver::limits::THREADS_MAX;
use cairn_proto::units::ByteSize;
use clap::Args;

use crate::limits::{DEV_METAS_MAX, DEV_NODES_MAX};
use crate::serve::args::Socket;

/// Run a complete development cluster on this machine
///
/// The metadata servers, storage nodes and an export run as separate processes. When the volumes are ready, the command
/// prints `ready nbd+unix:///NAME?socket=DIR/nbd.sock` for each volume, then `cluster ready`, and stays in the
/// foreground. Ctrl-C stops all processes. All data is kept in DIR: run the command again to restart the cluster.
#[derive(Args, Debug)]
#[command(
    verbatim_doc_comment,
    after_help = "\
Examples:
  cairn dev
  cairn dev --dir /tmp/c --volume vm1:10GiB --volume vm2:512M
  qemu-system-x86_64 ... -drive file='nbd+unix:///vm1?socket=/tmp/c/nbd.sock',format=raw,if=virtio
  nbdcopy disk.img 'nbd+unix:///vm1?socket=/tmp/c/nbd.sock'"
)]
pub(crate) struct Dev {
    /// Directory for all data of the cluster [default: ./cairn-data]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Volume to create if it does not exist, such as demo:1GiB; may be repeated [default: demo:1GiB in a new cluster]
    #[arg(long = "volume", value_name = "NAME:SIZE")]
    pub(crate) volumes: Vec<VolumeSpec>,
    /// Number of storage nodes; missing nodes are added, even while the cluster is running [default: 3, or the number
    /// already in DIR]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=DEV_NODES_MAX))]
    pub(crate) nodes: Option<u32>,
    /// Number of metadata servers: 1, 3 or 5 [default: 3, or the number already in DIR]
    #[arg(long, value_name = "N", value_parser = parse_odd_count)]
    pub(crate) metas: Option<u32>,
    /// Number of I/O threads of the export [default: one per two CPU cores, at most 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=THREADS_MAX as i64))]
    pub(crate) export_threads: Option<u8>,
    /// Size of each new device file; the files are sparse, grow as they are written, and never shrink [default: 8GiB]
    #[arg(long, value_name = "SIZE", value_parser = device_size)]
    pub(crate) device_size: Option<ByteSize>,
    /// Total memory budget for the indexes of all nodes; with the default, the entire cluster uses at most 1GiB
    /// [default: 512MiB, at most a quarter of the host's memory]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory: Option<ByteSize>,
    /// Rebuild the metadata from the devices, if it is lost, corrupt or outdated
    #[arg(long)]
    pub(crate) recover: bool,
    /// Print the logs of all processes to the terminal, in addition to writing them to DIR/log
    #[arg(long)]
    pub(crate) foreground_logs: bool,
    /// Automatically restart processes that crash
    #[arg(long)]
    pub(crate) supervise: bool,
    /// Name of the cluster, if this command creates it [default: dev]
    #[arg(long, value_name = "NAME", value_parser = crate::args::cluster_name)]
    pub(crate) cluster_name: Option<String>,
    /// Set `rebuild-after`: how long a node can be down before its replicas are rebuilt on other nodes, such as 90s or
    /// 2h
    #[arg(long, value_name = "TIME")]
    pub(crate) rebuild_after: Option<Span>,
    /// Also serve the volumes over NBD on this TCP address; clients need TLS and a certificate, except on loopback
    #[arg(long, value_name = "ADDR")]
    pub(crate) nbd_tcp: Option<SocketAddr>,
    /// Also accept NBD connections without TLS: anyone who can reach the address can read and write the volumes
    #[arg(long)]
    pub(crate) plain_tcp: bool,
    /// Also serve NVMe over TCP on this address, without encryption, to the hosts named with `cairn volume allow`
    #[arg(long, value_name = "ADDR")]
    pub(crate) nvme_tcp: Option<SocketAddr>,
    /// Address on which the mover listens for paired clusters; kept for later starts [default: a free port on loopback]
    #[arg(long, value_name = "ADDR")]
    pub(crate) peer_listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) socket: Socket,
}

/// A volume for `cairn dev` to create if it does not exist, given on the command line as `NAME:SIZE`, such as
/// `demo:1GiB`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct VolumeSpec {
    pub(crate) name: String,
    pub(crate) size: ByteSize,
}

impl std::str::FromStr for VolumeSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<VolumeSpec, String> {
        let (name, size) = text
            .rsplit_once(':')
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(|| format!("`{text}` is not valid: expected NAME:SIZE, for example demo:1GiB"))?;
        let size = size
            .parse()
            .map_err(|error: cairn_proto::units::ParseByteSizeError| error.to_string())?;
        Ok(VolumeSpec {
            name: name.to_string(),
            size,
        })
    }
}

/// Parses the number of metadata servers, which must be odd and at most `DEV_METAS_MAX`. An even number would tolerate
/// no more failures than one server fewer.
fn parse_odd_count(text: &str) -> Result<u32, String> {
    let number: u32 = text.parse().map_err(|_| "expected a number".to_string())?;
    if number % 2 == 1 && number <= DEV_METAS_MAX {
        Ok(number)
    } else {
        Err(format!("expected an odd number up to {DEV_METAS_MAX}: 1, 3 or 5"))
    }
}

/// Parses the size of a device file, which must be at least 32 MiB. A smaller device has no space for data, so the
/// cluster could never create its first volume.
fn device_size(text: &str) -> Result<ByteSize, String> {
    const LEAST: ByteSize = ByteSize(32 << 20);
    match text.parse::<ByteSize>().map_err(|error| error.to_string())? {
        size if size.0 < LEAST.0 => Err(format!("the device size must be at least {LEAST}")),
        size => Ok(size),
    }
}
