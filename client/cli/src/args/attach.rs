//! Commands that make and remove vhost-user sockets.

use std::path::PathBuf;

use clap::Args;

/// Serve a volume to a VM of this host over vhost-user-blk, and print the path of its socket
///
/// The socket stays until `cairn detach`, also when the export restarts. It serves one hypervisor at a time.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  cairn attach vm1 --vhost-user
  cairn attach vm1 --libvirt
  qemu-system-x86_64 -m 1G -object memory-backend-memfd,id=m,size=1G,share=on -machine memory-backend=m \\
      -chardev socket,id=c,path=$(cairn attach vm1),reconnect=1 -device vhost-user-blk-pci,chardev=c")]
pub(crate) struct Attach {
    #[command(flatten)]
    pub(crate) attachment: Attachment,
    /// Use vhost-user-blk; this is the default
    #[arg(long)]
    pub(crate) vhost_user: bool,
    /// Print the disk's XML for libvirt instead of the path
    #[arg(long)]
    pub(crate) libvirt: bool,
    /// The disk's name in that XML
    #[arg(long, value_name = "DEV", default_value = "vda", requires = "libvirt", value_parser = target)]
    pub(crate) target: String,
}

/// Remove the vhost-user socket of a volume; the volume and its data stay.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn detach vm1")]
pub(crate) struct Detach {
    #[command(flatten)]
    pub(crate) attachment: Attachment,
}

/// Which socket of which export.
#[derive(Args, Debug)]
pub(crate) struct Attachment {
    /// The volume, or VOLUME@SNAPSHOT to read a snapshot
    pub(crate) name: String,
    /// Name the guest by this ID instead of by its process; take a new ID for each start and each migration
    #[arg(long, value_name = "ID")]
    pub(crate) guest: Option<String>,
    /// The export's directory [default: `dir` under `[export]`, that of `cairn dev`, or /run/cairn]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

fn target(text: &str) -> Result<String, String> {
    let letters = text.strip_prefix("vd").filter(|letters| !letters.is_empty());
    match letters.is_some_and(|letters| letters.bytes().all(|byte| byte.is_ascii_lowercase())) {
        true => Ok(text.to_string()),
        false => Err("write vda, vdb and so on".to_string()),
    }
}
