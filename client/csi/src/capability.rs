//! Parses and validates CSI volume capabilities: the access mode, and whether a volume is mounted or used as a raw
//! block device.

use tonic::Status;

use crate::errors::missing;
use crate::mount_options;
use crate::v1::VolumeCapability;
use crate::v1::volume_capability::AccessType;
pub use crate::v1::volume_capability::access_mode::Mode;

/// A validated CSI `VolumeCapability` that the plugin supports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Capability {
    /// CSI access mode, which says how many nodes may use the volume at once and whether they may write.
    pub mode: Mode,
    /// Mount settings, or `None` if the volume is used as a raw block device.
    pub mount: Option<Mount>,
}

/// File system type and options with which a volume is mounted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// Requested file system, or `None` if the caller leaves the choice to the plugin.
    pub file_system: Option<FileSystem>,
    /// Options for `mount`. They may contain secrets, so never log them.
    pub flags: Vec<String>,
}

/// A file system that the plugin can create, mount and grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FileSystem {
    /// The ext4 file system, which is the default.
    #[default]
    Ext4,
    /// The XFS file system.
    Xfs,
}

impl FileSystem {
    /// Returns the file system's name as used by Linux and CSI: `ext4` or `xfs`.
    pub fn name(self) -> &'static str {
        match self {
            FileSystem::Ext4 => "ext4",
            FileSystem::Xfs => "xfs",
        }
    }

    /// Returns the file system called `name`, or `None` if it is not supported.
    pub fn named(name: &str) -> Option<FileSystem> {
        [FileSystem::Ext4, FileSystem::Xfs]
            .into_iter()
            .find(|it| it.name() == name)
    }
}

/// Reason why a CSI volume capability is rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CapabilityError {
    /// The required field with this name is missing.
    MissingField(&'static str),
    /// The capability is well-formed but not supported. The string explains why.
    Unsupported(String),
}

impl CapabilityError {
    /// Converts the rejection into a gRPC status, using the code `unsupported` for an unsupported capability. The CSI
    /// specification requires `FAILED_PRECONDITION` for stage and publish calls, and `INVALID_ARGUMENT` otherwise.
    pub fn status(self, unsupported: tonic::Code) -> Status {
        match self {
            CapabilityError::MissingField(field) => missing(field),
            CapabilityError::Unsupported(why) => Status::new(unsupported, why),
        }
    }
}

impl Capability {
    /// Parses and validates the required `volume_capability` field of a request.
    ///
    /// # Errors
    /// The capability is missing, incomplete or not supported.
    pub fn parse(given: Option<&VolumeCapability>) -> Result<Capability, CapabilityError> {
        let given = given.ok_or(CapabilityError::MissingField("volume_capability"))?;
        let access = given
            .access_type
            .as_ref()
            .ok_or(CapabilityError::MissingField("access_type"))?;
        let mode = given
            .access_mode
            .ok_or(CapabilityError::MissingField("access_mode"))?
            .mode();
        let mount = match access {
            AccessType::Block(_) => None,
            AccessType::Mount(mount) => {
                let file_system = FileSystem::named(&mount.fs_type.to_ascii_lowercase());
                if file_system.is_none() && !mount.fs_type.is_empty() {
                    let why = format!("file system `{:.32}` is not supported: use ext4 or xfs", mount.fs_type);
                    return Err(CapabilityError::Unsupported(why));
                }
                let flags = mount.mount_flags.clone();
                mount_options::check_safe(&flags).map_err(CapabilityError::Unsupported)?;
                Some(Mount { file_system, flags })
            }
        };
        let why = match mode {
            Mode::Unknown => "use a single-node access mode, such as SINGLE_NODE_WRITER",
            Mode::MultiNodeSingleWriter => {
                "readers on other nodes would see stale cached data. Give them a clone of the volume instead"
            }
            Mode::MultiNodeMultiWriter if mount.is_some() => {
                "ext4 and XFS can be mounted on only one node. Use a single-node access mode (ReadWriteOnce), or a raw \
                 block volume (volumeMode: Block) for KubeVirt"
            }
            _ => return Ok(Capability { mode, mount }),
        };
        let mode = mode.as_str_name();
        Err(CapabilityError::Unsupported(format!(
            "access mode {mode} is not supported: {why}"
        )))
    }

    /// Returns whether the access mode is read-only.
    pub fn is_read_only(&self) -> bool {
        matches!(self.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
    }
}
