//! Exports of a test cluster that serve NVMe over TCP.

use std::net::SocketAddr;

use serde_json::Value;

use super::{Cluster, ClusterError, Part, READY_BOUND};
use crate::wait::wait_until;

const NVME_PORT: u16 = 4420;

impl Cluster {
    /// Returns the address on which an export serves NVMe after [`Cluster::start_nvme_export`].
    pub fn nvme_address(&self, export: u8) -> SocketAddr {
        let address: SocketAddr = self.address(Part::Export(export)).parse().expect("it is IP:PORT");
        SocketAddr::new(address.ip(), NVME_PORT)
    }

    /// Starts an export for the first time, with NVMe. Later starts and take-overs keep that option.
    pub fn start_nvme_export(&mut self, export: u8) -> Result<(), ClusterError> {
        let address = self.nvme_address(export).to_string();
        self.add_arguments(Part::Export(export), &["--nvme-tcp", &address, "--nvme-plain"]);
        self.start(Part::Export(export))
    }

    /// Repeats `cairn volume allow ARGS` until the volume has `paths` paths, because an export registers only a moment
    /// after its start. Returns the command's JSON output.
    pub fn allow_with_paths(&self, paths: usize, args: &[&str]) -> Result<Value, ClusterError> {
        let args = [&["volume", "allow"], args].concat();
        let mut output = self.ask(&args);
        let is_complete = wait_until(READY_BOUND, || {
            if output.json["paths"].as_array().is_some_and(|it| it.len() == paths) {
                return true;
            }
            output = self.ask(&args);
            false
        });
        match is_complete {
            true => Ok(output.json),
            false => Err(ClusterError(format!(
                "{args:?} does not yield {paths} paths: {output:?}"
            ))),
        }
    }
}
