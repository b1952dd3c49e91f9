//! Implements `cairn attach` and `cairn detach` for kernel block devices, as opposed to vhost-user sockets.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cairn_cli::config::Config;
use cairn_export::AttachError;
use cairn_export::block::{self, Device, Disk, Driver};
use cairn_ops::Failure;
use cairn_proto::units::ByteSize;
use clap::Args;
use serde_json::json;

use super::attach::{Attach, Attachment, Detach, export_dir};
use super::block_on;
use crate::args::Global;
use crate::context::command_config;
use crate::output::{self, Table};

/// Runtime directory of the export process that the systemd unit `cairn-block.service` runs to serve volumes as kernel
/// block devices.
pub(crate) const SERVICE_DIR: &str = "/run/cairn-block";
const FOR_SOCKETS: [&str; 3] = ["vhost_user", "libvirt", "guest"];

#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Attach as a block device. DRIVER is nbd; loop is for testing only, and does not survive an exit of the export
    /// process
    #[arg(long, value_name = "DRIVER", num_args = 0..=1, require_equals = true, default_missing_value = "nbd")]
    #[arg(conflicts_with_all = FOR_SOCKETS)]
    pub(crate) block: Option<Driver>,
    /// Attach the block device read-only, without taking the volume over from its current writer
    #[arg(long, requires = "block", conflicts_with_all = ["family", "force"], conflicts_with_all = FOR_SOCKETS)]
    read_only: bool,
    /// For live migration: use the same ID on both hosts. The block device can then read while the other host is still
    /// attached, and takes over the volume on its first write
    #[arg(long, value_name = "ID", requires = "block", conflicts_with_all = FOR_SOCKETS)]
    family: Option<String>,
    /// Take over the volume even if a running guest is using it; that guest then gets I/O errors
    #[arg(long, requires = "block", conflicts_with_all = FOR_SOCKETS)]
    force: bool,
    /// List the volumes that are attached as block devices on this host
    #[arg(long, conflicts_with = "name", conflicts_with_all = FOR_SOCKETS)]
    list: bool,
}

pub(super) fn attach(global: &Global, name: &str, driver: Driver, args: &Attach) -> Result<(), Failure> {
    let dir = locate(global, &args.attachment)?;
    let request = block::AttachRequest {
        driver,
        read_only: args.device.read_only,
        family: args.device.family.clone(),
        force: args.device.force,
        ..block::AttachRequest::new(Disk::Name(name.to_string()))
    };
    let attached =
        block_on(block::attach(&dir, &request)).map_err(|error| failure(&format!("attach `{name}`"), &dir, error))?;
    output::show(global.json, &attached, || {
        format!("{}\n", attached.device.path.display())
    })
}

pub(super) fn list(global: &Global, attachment: &Attachment) -> Result<(), Failure> {
    let dir = locate(global, attachment)?;
    let mut devices = block_on(block::list(&dir)).map_err(|error| failure("list the block devices", &dir, error))?;
    devices.sort_by(|a, b| (&a.name, &a.path).cmp(&(&b.name, &b.path)));
    output::show(global.json, &json!({ "devices": devices }), || {
        let mut table = Table::new(&["DEVICE", "VOLUME", "SIZE", "MODE", "STATE", "REASON"]).right(&[2]);
        for device in devices {
            let path = device.path.display().to_string();
            let size = ByteSize(device.size).to_string();
            let mode = if device.read_only { "ro" } else { "rw" }.to_string();
            table.row([path, device.name, size, mode, device.state.to_string(), device.reason]);
        }
        table.render()
    })
}

/// Detaches the block device given by path or volume name. Returns `false` if the volume has no block device, so the
/// caller can try a vhost-user socket instead.
pub(super) fn detach(global: &Global, args: &Detach) -> Result<bool, Failure> {
    let dir = locate(global, &args.attachment)?;
    let name = &args.name;
    let fail = |error| failure(&format!("detach `{name}`"), &dir, error);
    let path = if name.starts_with('/') {
        std::fs::canonicalize(name).unwrap_or_else(|_| name.into())
    } else {
        let mut devices = block_on(block::list(&dir)).unwrap_or_default();
        devices.retain(|it| it.name == *name);
        match &devices[..] {
            [] if args.force => return Err(fail(AttachError::NotAttached)),
            [] => return Ok(false),
            [only] => only.path.clone(),
            several => {
                let shown = |it: &Device| format!("{} ({})", it.path.display(), it.state);
                let paths = Vec::from_iter(several.iter().map(shown)).join(", ");
                return Err(
                    Failure::usage(format!("volume `{name}` is attached as several block devices: {paths}"))
                        .hint("Specify the path of the block device to detach."),
                );
            }
        }
    };
    let device = block_on(block::detach(&dir, &path, args.force)).map_err(fail)?;
    let record = json!({ "name": device.name, "guest": device.guest, "path": path });
    output::show(global.json, &record, || format!("removed {}\n", path.display())).map(|()| true)
}

/// Returns the runtime directory of the export process that serves kernel block devices on this host: the directory in
/// the configuration's export section if that has `block_devices` set, otherwise `SERVICE_DIR` if it exists.
pub(crate) fn configured_dir(config: &Config) -> Option<PathBuf> {
    let own = config.export.as_ref().filter(|it| it.block_devices);
    own.and_then(|it| it.dir.clone())
        .or_else(|| Some(PathBuf::from(SERVICE_DIR)).filter(|dir| dir.exists()))
}

pub(crate) fn locate(global: &Global, attachment: &Attachment) -> Result<PathBuf, Failure> {
    let dir = attachment.dir.clone().or(configured_dir(&command_config(global)?));
    dir.map_or_else(|| export_dir(global, attachment), Ok)
}

fn failure(doing: &str, dir: &Path, error: AttachError) -> Failure {
    let hint = match &error {
        AttachError::NoExport(error) if error.kind() == ErrorKind::PermissionDenied => "Run the command as root.",
        AttachError::NoExport(_) if doing.starts_with("detach") => "Restart the export process, or use --force.",
        AttachError::NoExport(_) => {
            "Run `systemctl enable --now cairn-block`, or specify the directory of a running export with --dir."
        }
        AttachError::NotAttached => "Run `cairn attach --list` to list the attached block devices.",
        AttachError::InUse(_) => {
            "Unmount the device and stop the programs that use it. With --force, they will get I/O errors."
        }
        _ => return super::attach::failure(doing, dir, error),
    };
    super::attach::failure(doing, dir, error).hint(hint)
}
