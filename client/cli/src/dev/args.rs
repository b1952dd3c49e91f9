//! The arguments of `cairn dev`.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_cli::config::Span;
use cairn_client::driver::limits::THREADS_MAX;
use cairn_proto::units::ByteSize;
use clap::Args;

use crate::limits::{DEV_METAS_MAX, DEV_NODES_MAX};
use crate::serve::args::Socket;

/// Start a whole cluster on this machine: metadata servers, storage nodes, an export
///
/// Each is a process of its own. When the volumes can be used it prints a line
/// `ready nbd+unix:///NAME?socket=DIR/nbd.sock` for each, then `cluster ready`, and stays in the foreground.
/// Ctrl-C stops everything. All data stays in DIR: start it again and it is back.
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
    /// Where everything is kept [default: ./cairn-data]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// A volume to create unless it exists, as demo:1GiB; may be repeated [default: demo:1GiB in a new cluster]
    #[arg(long = "volume", value_name = "NAME:SIZE")]
    pub(crate) volumes: Vec<VolumeSpec>,
    /// Storage nodes; adds those that DIR lacks, also while its cluster runs [default: 3, or as many as DIR has]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=DEV_NODES_MAX))]
    pub(crate) nodes: Option<u32>,
    /// Metadata servers: 1, 3 or 5 [default: 3, or as many as DIR has]
    #[arg(long, value_name = "N", value_parser = parse_odd_count)]
    pub(crate) metas: Option<u32>,
    /// Threads of the export [default: one for two cores, at most 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=THREADS_MAX as i64))]
    pub(crate) export_threads: Option<u8>,
    /// Size of each new device file; it takes space only as it is written, and never gives that back [default: 8GiB]
    #[arg(long, value_name = "SIZE", value_parser = device_size)]
    pub(crate) device_size: Option<ByteSize>,
    /// Memory for the indexes of all nodes together; with the default the whole cluster stays within 1GiB [default:
    /// 512MiB, at most a quarter of the host's memory]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory: Option<ByteSize>,
    /// Make the metadata anew from the devices, when it is lost, damaged or an old copy
    #[arg(long)]
    pub(crate) recover: bool,
    /// Show the logs of all processes here as well as in DIR/log
    #[arg(long)]
    pub(crate) foreground_logs: bool,
    /// Start a process again when it dies
    #[arg(long)]
    pub(crate) supervise: bool,
    /// Set `rebuild-after`: how long a node may be gone before its replicas are rebuilt on others, as 90s or 2h
    #[arg(long, value_name = "TIME")]
    pub(crate) rebuild_after: Option<Span>,
    /// Serve the volumes on this TCP address too; clients need TLS and a certificate, except on loopback
    #[arg(long, value_name = "ADDR")]
    pub(crate) nbd_tcp: Option<SocketAddr>,
    /// Serve TCP without TLS too: everybody who reaches the address can read and write the volumes
    #[arg(long)]
    pub(crate) plain_tcp: bool,
    #[command(flatten)]
    pub(crate) socket: Socket,
}

/// A volume that `cairn dev` is to have, written `demo:1GiB`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct VolumeSpec {
    /// Its name.
    pub(crate) name: String,
    /// Its size.
    pub(crate) size: ByteSize,
}

impl std::str::FromStr for VolumeSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<VolumeSpec, String> {
        let (name, size) = text
            .rsplit_once(':')
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(|| format!("`{text}` is not NAME:SIZE: write it as demo:1GiB"))?;
        let size = size
            .parse()
            .map_err(|error: cairn_proto::units::ParseByteSizeError| error.to_string())?;
        Ok(VolumeSpec {
            name: name.to_string(),
            size,
        })
    }
}

/// A majority of an even number is no smaller than that of the next odd one, and fails sooner.
fn parse_odd_count(text: &str) -> Result<u32, String> {
    let number: u32 = text.parse().map_err(|_| "write a number".to_string())?;
    if number % 2 == 1 && number <= DEV_METAS_MAX {
        Ok(number)
    } else {
        Err(format!("write an odd number up to {DEV_METAS_MAX}: 1, 3 or 5"))
    }
}

/// A tiny device has no room for data, so the cluster would never get its first volume.
fn device_size(text: &str) -> Result<ByteSize, String> {
    const LEAST: ByteSize = ByteSize(32 << 20);
    match text.parse::<ByteSize>().map_err(|error| error.to_string())? {
        size if size.0 < LEAST.0 => Err(format!("a device needs at least {LEAST}")),
        size => Ok(size),
    }
}
