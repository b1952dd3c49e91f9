//! `cairn attach` and `cairn detach`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cairn_api::v1;
use cairn_client::export::{
    AttachError, CONTROL_SOCKET, {self},
};
use cairn_ops::{Failure, Kind};
use serde_json::json;

use super::{block_on, call};
use crate::args::{Attach, Attachment, Detach, Global};
use crate::context::command_config;
use crate::output;

const DEFAULT_DIR: &str = "/run/cairn";
/// Without it QEMU does not share the guest's memory with the export.
const MEMORY_XML: &str = "<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>";

pub(crate) fn attach(global: &Global, args: &Attach) -> Result<(), Failure> {
    let (dir, socket) = locate(global, &args.attachment)?;
    let name = &args.attachment.name;
    check_exists(global, name)?;
    let path = block_on(export::attach(&dir, &socket)).map_err(|error| failure("attach", &socket, &dir, error))?;
    let xml = disk_xml(&path, &args.target);
    let record = json!({
        "name": name, "guest": args.attachment.guest, "path": path,
        "libvirt_disk": xml, "libvirt_memory": MEMORY_XML,
    });
    if args.libvirt && !global.json {
        output::say(format!("The domain also needs: {MEMORY_XML}"));
    }
    output::show(global.json, &record, || match args.libvirt {
        true => xml,
        false => format!("{}\n", path.display()),
    })
}

pub(crate) fn detach(global: &Global, Detach { attachment }: &Detach) -> Result<(), Failure> {
    let (dir, socket) = locate(global, attachment)?;
    let path = block_on(export::detach(&dir, &socket)).map_err(|error| failure("detach", &socket, &dir, error))?;
    let record = json!({ "name": attachment.name, "guest": attachment.guest, "path": path });
    output::show(global.json, &record, || format!("removed {}\n", path.display()))
}

/// The export's directory, and the socket's name.
fn locate(global: &Global, attachment: &Attachment) -> Result<(PathBuf, String), Failure> {
    let config = command_config(global)?;
    // `cairn dev` has its configuration in the export's directory.
    let beside = config.path.as_deref().and_then(Path::parent);
    let beside = beside
        .filter(|dir| dir.join(CONTROL_SOCKET).exists())
        .map(Path::to_path_buf);
    let dir = attachment.dir.clone().or(config.export.and_then(|export| export.dir));
    let socket = match &attachment.guest {
        Some(id) => format!("{}:{id}", attachment.name),
        None => attachment.name.clone(),
    };
    Ok((dir.or(beside).unwrap_or_else(|| DEFAULT_DIR.into()), socket))
}

fn check_exists(global: &Global, name: &str) -> Result<(), Failure> {
    let doing = format!("attach `{name}`");
    let (volume, snapshot) = name
        .split_once('@')
        .map_or((name, None), |(volume, snapshot)| (volume, Some(snapshot)));
    let by = Some(v1::volume_selector::By::Name(volume.to_string()));
    let volume = Some(v1::VolumeSelector { by });
    call(global, &doing, async |meta| match snapshot {
        None => meta.get_volume(v1::GetVolumeRequest { volume }).await.map(drop),
        Some(name) => {
            let snapshot = Some(v1::SnapshotSelector {
                volume,
                name: name.to_string(),
                layer: None,
            });
            meta.open_snapshot(v1::OpenSnapshotRequest { snapshot }).await.map(drop)
        }
    })
}

fn failure(verb: &str, socket: &str, dir: &Path, error: AttachError) -> Failure {
    let what = format!("can't {verb} `{socket}` in {}: {error}", dir.display());
    match error {
        AttachError::NoExport(error) if error.kind() == ErrorKind::PermissionDenied => {
            Failure::new(Kind::Denied, what).hint("Run the command as root, or as the export's user.")
        }
        AttachError::NoExport(_) => {
            Failure::failed(what).hint("Start one with `cairn export --dir DIR`, or name its directory with --dir.")
        }
        AttachError::NotAttached => {
            Failure::new(Kind::NotFound, what).hint(format!("`ls {}` shows the sockets.", dir.join("vhost").display()))
        }
        AttachError::InUse(_) => Failure::new(Kind::Refused, what).hint("Stop the VM, or unplug its disk, first."),
        AttachError::Refused(_) => Failure::new(Kind::Refused, what),
    }
}

fn disk_xml(path: &Path, target: &str) -> String {
    let escaped = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;");
    let (path, target) = (escaped(&path.display().to_string()), escaped(target));
    format!(
        "<disk type='vhostuser' device='disk'>
  <driver name='qemu' type='raw' queues='4'/>
  <source type='unix' path='{path}'>
    <reconnect enabled='yes' timeout='1'/>
  </source>
  <target dev='{target}' bus='virtio'/>
</disk>
"
    )
}
