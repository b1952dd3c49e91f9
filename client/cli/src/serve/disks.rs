//! `cairn serve disks`: opens a configured disk for the storage node, which has no access to any disk itself.

use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;

use cairn_ops::Failure;
use cairn_storage_node::driver::disk_helper;
use clap::Args;

use crate::args::Global;
use crate::{context, output};

/// Open one of this host's storage disks, and pass it to the storage node.
#[derive(Args, Debug)]
#[command(after_help = "\
cairn-disks.socket runs this command as root for each request of the node, with the connection as standard input. It
opens only the block devices in `devices` under [node].

Example:
  cairn serve disks --config /etc/cairn/cairn.toml")]
pub(crate) struct Disks {}

pub(crate) fn run(global: &Global) -> Result<(), Failure> {
    let input = std::io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from);
    let stream = input.ok().filter(|stream| stream.local_addr().is_ok()).ok_or_else(|| {
        Failure::usage("standard input is not a Unix socket").hint("Run `systemctl start cairn-disks.socket` instead.")
    })?;
    let configured = match context::named_config(global) {
        Ok(config) => {
            let devices = config.node.into_iter().flat_map(|node| node.devices);
            Ok(Vec::from_iter(devices.map(|device| device.path)))
        }
        Err(failure) => Err(failure.message),
    };
    let refusal = disk_helper::respond(&stream, configured)
        .map_err(|error| Failure::failed(format!("can't handle the request of the storage node: {error}")))?;
    // The node reports and retries a disk that can't be opened, so that is no failure of this unit.
    if let Some(message) = refusal {
        output::print_stderr(message);
    }
    Ok(())
}
