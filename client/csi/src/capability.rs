//! The ways in which a volume can be used.

use tonic::Status;

use crate::errors::missing;
use crate::v1::VolumeCapability;
use crate::v1::volume_capability::AccessType;
pub use crate::v1::volume_capability::access_mode::Mode;

/// A `VolumeCapability` that the plugin supports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Capability {
    /// Who may use the volume at once.
    pub mode: Mode,
    /// `None` for a raw block device.
    pub mount: Option<Mount>,
}

/// How to mount a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// `None` if the caller leaves the choice to the plugin.
    pub file_system: Option<FileSystem>,
    /// Options of `mount`. They may hold secrets: never log them.
    pub flags: Vec<String>,
}

/// A file system that the plugin makes, mounts and grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FileSystem {
    /// ext4.
    #[default]
    Ext4,
    /// XFS.
    Xfs,
}

impl FileSystem {
    /// As Linux and CSI call it.
    pub fn name(self) -> &'static str {
        match self {
            FileSystem::Ext4 => "ext4",
            FileSystem::Xfs => "xfs",
        }
    }

    /// The one of this name.
    pub fn named(name: &str) -> Option<FileSystem> {
        [FileSystem::Ext4, FileSystem::Xfs]
            .into_iter()
            .find(|it| it.name() == name)
    }
}

/// Why a capability is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Unfit {
    /// It lacks this field.
    Lacks(&'static str),
    /// It is well-formed, but no volume has it. The words say why.
    Unsupported(String),
}

impl Unfit {
    /// The refusal. The specification's code for an unsupported capability depends on the call: it is
    /// `FAILED_PRECONDITION` for stage and publish, and else `INVALID_ARGUMENT`.
    pub fn status(self, unsupported: tonic::Code) -> Status {
        match self {
            Unfit::Lacks(field) => missing(field),
            Unfit::Unsupported(why) => Status::new(unsupported, why),
        }
    }
}

impl Capability {
    /// Reads a required field.
    ///
    /// # Errors
    /// It is incomplete, or not supported.
    pub fn parse(given: Option<&VolumeCapability>) -> Result<Capability, Unfit> {
        let given = given.ok_or(Unfit::Lacks("volume_capability"))?;
        let access = given.access_type.as_ref().ok_or(Unfit::Lacks("access_type"))?;
        let mode = given.access_mode.ok_or(Unfit::Lacks("access_mode"))?.mode();
        let mount = match access {
            AccessType::Block(_) => None,
            AccessType::Mount(mount) => {
                let file_system = FileSystem::named(&mount.fs_type.to_ascii_lowercase());
                if file_system.is_none() && !mount.fs_type.is_empty() {
                    let why = format!("file system `{:.32}` is not supported: use ext4 or xfs", mount.fs_type);
                    return Err(Unfit::Unsupported(why));
                }
                let flags = mount.mount_flags.clone();
                Some(Mount { file_system, flags })
            }
        };
        let why = match mode {
            Mode::Unknown => "use a mode for one node, such as SINGLE_NODE_WRITER",
            Mode::MultiNodeSingleWriter => "the readers' caches would go stale. Let them read a clone",
            Mode::MultiNodeMultiWriter if mount.is_some() => {
                "only one node may mount ext4 or XFS. Use a mode for one node, or a raw block volume for KubeVirt"
            }
            _ => return Ok(Capability { mode, mount }),
        };
        let mode = mode.as_str_name();
        Err(Unfit::Unsupported(format!(
            "access mode {mode} is not supported: {why}"
        )))
    }

    /// Whether the mode allows no writes.
    pub fn is_read_only(&self) -> bool {
        matches!(self.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
    }
}
