//! `cairn attach` and `cairn detach`: request this host's export (the process that serves volumes to VMs) to create or
//! remove a vhost-user socket or a block device for a volume.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cairn_api::names::follower_message;
use cairn_api::{ClientError, Code, admin, internal};
use cairn_export::{AttachError, CONTROL_SOCKET};
use cairn_ops::{Failure, FailureKind};
use clap::Args;
use serde_json::json;

use super::{block, block_on, call};
use crate::args::Global;
use crate::context::command_config;
use crate::output;

/// Attach a volume on this host and print the path of its socket or block device
///
/// The volume is attached as a vhost-user-blk socket or as a block device. Either persists until `cairn detach`, even
/// across restarts of the export process. A socket serves one hypervisor at a time.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  cairn attach vm1 --vhost-user
  cairn attach vm1 --libvirt
  cairn attach data --block
  cairn attach --list
  qemu-system-x86_64 -m 1G -object memory-backend-memfd,id=m,size=1G,share=on -machine memory-backend=m \\
      -chardev socket,id=c,path=$(cairn attach vm1),reconnect=1 -device vhost-user-blk-pci,chardev=c")]
pub(crate) struct Attach {
    /// Volume name, or VOLUME@SNAPSHOT to attach a snapshot read-only
    #[arg(required_unless_present = "list")]
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) attachment: Attachment,
    /// Attach as a vhost-user-blk socket (the default)
    #[arg(long)]
    pub(crate) vhost_user: bool,
    /// Print the libvirt disk XML instead of the socket path
    #[arg(long)]
    pub(crate) libvirt: bool,
    /// Target device name in the libvirt disk XML
    #[arg(long, value_name = "DEV", default_value = "vda", requires = "libvirt", value_parser = target)]
    pub(crate) target: String,
    #[command(flatten)]
    pub(crate) device: block::Options,
}

/// Remove a volume's vhost-user socket or block device; the volume and its data are kept.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  cairn detach vm1\n  cairn detach /dev/nbd0 --force")]
pub(crate) struct Detach {
    /// Volume name, VOLUME@SNAPSHOT, or the path of a block device
    pub(crate) name: String,
    /// Remove the block device even if it is in use or its export process is not running; unflushed writes are lost
    #[arg(long, conflicts_with = "guest")]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) attachment: Attachment,
}

/// Which socket of which export.
#[derive(Args, Debug)]
pub(crate) struct Attachment {
    /// Identify the guest VM by this ID instead of by its process; use a new ID for each VM start and each migration
    #[arg(long, value_name = "ID")]
    pub(crate) guest: Option<String>,
    /// Runtime directory of the export process [default: `dir` under `[export]`, the directory of `cairn dev`, or
    /// /run/cairn; for block devices /run/cairn-block, if it exists]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

fn target(text: &str) -> Result<String, String> {
    let letters = text.strip_prefix("vd").filter(|letters| !letters.is_empty());
    match letters.is_some_and(|letters| letters.bytes().all(|byte| byte.is_ascii_lowercase())) {
        true => Ok(text.to_string()),
        false => Err("expected a disk name such as vda or vdb".to_string()),
    }
}

const DEFAULT_DIR: &str = "/run/cairn";
/// Libvirt XML that a VM needs so that QEMU shares the guest's memory with Cairn's vhost-user disk backend.
const MEMORY_XML: &str = "<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>";

pub(crate) fn attach(global: &Global, args: &Attach) -> Result<(), Failure> {
    let Some(name) = &args.name else {
        return block::list(global, &args.attachment);
    };
    if let Some(driver) = args.device.block {
        return block::attach(global, name, driver, args);
    }
    let dir = export_dir(global, &args.attachment)?;
    let socket = args.attachment.socket(name);
    check_exists(global, name)?;
    let path = block_on(cairn_export::attach(&dir, &socket))
        .map_err(|error| failure(&format!("attach `{socket}`"), &dir, error))?;
    let xml = disk_xml(&path, &args.target);
    let record = json!({
        "name": name, "guest": args.attachment.guest, "path": path,
        "libvirt_disk": xml, "libvirt_memory": MEMORY_XML,
    });
    if args.libvirt && !global.json {
        output::print_stderr(format!("Also add this to the libvirt domain XML: {MEMORY_XML}"));
    }
    output::show(global.json, &record, || match args.libvirt {
        true => xml,
        false => format!("{}\n", path.display()),
    })
}

/// Requests this host's export daemon, which serves volumes to VMs, to create the vhost-user socket for the new
/// `volume` immediately, so that the user's next command can hot-plug the disk. Does nothing unless the daemon is
/// configured for libvirt.
pub(super) async fn create_socket_now(global: &Global, volume: &str) {
    let export = command_config(global).ok().and_then(|config| config.export);
    if let Some(dir) = export.filter(|export| export.libvirt).and_then(|export| export.dir) {
        // Errors can be ignored: the export discovers the new volume by itself within a second.
        let _ = cairn_export::attach(&dir, volume).await;
    }
}

pub(crate) fn detach(global: &Global, args: &Detach) -> Result<(), Failure> {
    let Detach { name, attachment, .. } = args;
    if attachment.guest.is_none() && block::detach(global, args)? {
        return Ok(());
    }
    let dir = export_dir(global, attachment)?;
    let socket = attachment.socket(name);
    let path = block_on(cairn_export::detach(&dir, &socket))
        .map_err(|error| failure(&format!("detach `{socket}`"), &dir, error))?;
    let record = json!({ "name": name, "guest": attachment.guest, "path": path });
    output::show(global.json, &record, || format!("removed {}\n", path.display()))
}

impl Attachment {
    fn socket(&self, name: &str) -> String {
        self.guest
            .as_ref()
            .map_or_else(|| name.to_string(), |id| format!("{name}:{id}"))
    }
}

pub(super) fn export_dir(global: &Global, attachment: &Attachment) -> Result<PathBuf, Failure> {
    let config = command_config(global)?;
    // `cairn dev` keeps its configuration file in the export's directory.
    let beside = config.path.as_deref().and_then(Path::parent);
    let beside = beside
        .filter(|dir| dir.join(CONTROL_SOCKET).exists())
        .map(Path::to_path_buf);
    let dir = attachment.dir.clone().or(config.export.and_then(|export| export.dir));
    Ok(dir.or(beside).unwrap_or_else(|| DEFAULT_DIR.into()))
}

fn check_exists(global: &Global, name: &str) -> Result<(), Failure> {
    let doing = format!("attach `{name}`");
    let (volume, snapshot) = name
        .split_once('@')
        .map_or((name, None), |(volume, snapshot)| (volume, Some(snapshot)));
    let volume = admin::VolumeSelector::name(volume);
    call(global, &doing, async |meta| match snapshot {
        None => meta
            .get_volume(volume.into())
            .await
            .and_then(|it| check_not_follower(&it)),
        Some(name) => {
            let snapshot = Some(admin::SnapshotSelector {
                volume,
                name: name.to_string(),
                layer: None,
            });
            meta.open_snapshot(internal::OpenSnapshotRequest { snapshot })
                .await
                .map(drop)
        }
    })
}

/// Refuses a follower now, because its socket would only refuse each VM.
fn check_not_follower(volume: &admin::Volume) -> Result<(), ClientError> {
    if !volume.follower {
        return Ok(());
    }
    Err(ClientError {
        code: Code::IsFollower,
        message: follower_message(&volume.name, volume.mirror()),
        outcome_unknown: false,
    })
}

pub(super) fn failure(doing: &str, dir: &Path, error: AttachError) -> Failure {
    let what = format!("can't {doing} in {}: {error}", dir.display());
    match error {
        AttachError::NoExport(error) if error.kind() == ErrorKind::PermissionDenied => {
            Failure::new(FailureKind::Denied, what)
                .hint("Run the command as root, or as the user that runs `cairn serve export`.")
        }
        AttachError::NoExport(_) => Failure::failed(what).hint(
            "Start an export with `cairn serve export --dir DIR`, or specify the directory of a running export \
                 with --dir.",
        ),
        AttachError::NotAttached => Failure::new(FailureKind::NotFound, what).hint(format!(
            "Run `ls {}` to list the vhost-user sockets.",
            dir.join("vhost").display()
        )),
        AttachError::InUse(_) => {
            Failure::new(FailureKind::Refused, what).hint("Stop the VM or unplug the disk from it first.")
        }
        AttachError::NotFound(_) => Failure::new(FailureKind::NotFound, what),
        AttachError::Unavailable(_) => {
            Failure::new(FailureKind::Unreachable, what).hint("Run `cairn status` to see which components are down.")
        }
        AttachError::Held(_) | AttachError::Refused(_) => Failure::new(FailureKind::Refused, what),
    }
}

fn disk_xml(path: &Path, target: &str) -> String {
    let escaped = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;");
    let path = escaped(&path.display().to_string());
    let target = escaped(target);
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
