//! Formats a device at an operator's request. The device's content is inspected first, so that only data which the
//! operator has confirmed is destroyed.

use std::path::{Path, PathBuf};

use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::disk::DiskGeometry;
use cairn_proto::ids::{ClusterId, DeviceUuid, Incarnation};
use cairn_proto::units::ByteSize;

use super::device::random;
use super::{NodeError, aliases};
use crate::driver::{self, DeviceFile, DevicePath, DriverError};
use crate::store::{FormatParams, Identity, OpenError, Probe};

/// The existing content that formatting a device would destroy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExistingContent {
    /// The device is blank, so nothing would be lost.
    Nothing,
    /// The device holds a Cairn store with the given identity.
    Device(Identity),
    /// The device holds foreign data, or a Cairn store whose identity can no longer be read.
    Other {
        /// Human-readable description of the content, such as `a partition table (GPT)`.
        description: String,
    },
}

/// Result of formatting or clearing a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FormatOutcome {
    /// The device was formatted for the cluster, with the given identity.
    Device(Identity),
    /// The device was made blank. The node that it is given to will format it for its own cluster.
    Blank,
}

/// A device that is about to be formatted: open, exclusively locked, and inspected.
#[derive(Debug)]
pub struct FormatPlan {
    device: DeviceFile,
    path: PathBuf,
    loss: ExistingContent,
    /// Whether the device holds the remains of an interrupted format.
    is_unfinished: bool,
}

impl FormatPlan {
    /// Opens and inspects the device. A missing file is created with `create_size`. Existing data is not changed.
    ///
    /// # Errors
    /// The device is unusable, or another process is using it, through this path or another.
    pub fn open(path: &Path, create_size: Option<ByteSize>) -> Result<FormatPlan, NodeError> {
        let of_device = |error| NodeError::Device {
            path: path.to_path_buf(),
            error,
        };
        let device = DeviceFile::open(&DevicePath {
            path: path.to_path_buf(),
            create_size,
            volatile_cache: None,
        })
        .map_err(of_device)?;
        aliases::check_not_in_use(path, &[]).map_err(of_device)?;
        let found = device.probe().map_err(of_device)?;
        let is_unfinished = found == Probe::Unfinished;
        let loss = match found {
            Probe::Blank | Probe::Unfinished => ExistingContent::Nothing,
            Probe::Cairn(superblock) => ExistingContent::Device(superblock.identity),
            Probe::Foreign { description } => ExistingContent::Other { description },
            Probe::Truncated { .. } => ExistingContent::Other {
                description: "a truncated Cairn device".to_string(),
            },
            Probe::Damaged { description } => ExistingContent::Other {
                description: format!("a damaged Cairn device ({description})"),
            },
        };
        Ok(FormatPlan {
            device,
            path: path.to_path_buf(),
            loss,
            is_unfinished,
        })
    }

    /// Returns the content that formatting would destroy.
    pub fn loss(&self) -> &ExistingContent {
        &self.loss
    }

    /// Returns the device's size and whether it has a volatile write cache.
    pub fn geometry(&self) -> DiskGeometry {
        self.device.geometry()
    }

    /// Formats the device for `cluster`. A Cairn device keeps its UUID and gets a new incarnation, so that the metadata
    /// servers know that its data is gone; any other device gets a new UUID. The caller must have confirmed the
    /// [`loss`](Self::loss).
    ///
    /// # Errors
    /// An I/O operation or system call fails. The device may then be partly written.
    pub fn format(self, cluster: ClusterId) -> Result<FormatOutcome, NodeError> {
        let mut incarnation = Incarnation(u64::from_le_bytes(random()?).max(1));
        let mut device = DeviceUuid(random()?);
        if let ExistingContent::Device(former) = &self.loss {
            device = former.device.uuid;
            if incarnation == former.device.incarnation {
                incarnation = Incarnation((incarnation.0 ^ 1).max(2));
            }
        }
        let params = FormatParams {
            cluster,
            device,
            incarnation,
            program_level: cairn_api::program_level(),
            checksum: ChecksumAlgorithm::Xxh3,
        };
        let path = self.path;
        let formatted = driver::format(self.device, params).map_err(|error| match error {
            DriverError::Store(error) => NodeError::Store { path, error },
            DriverError::Io {
                operation: doing,
                error,
            } => NodeError::Device {
                path,
                error: driver::DeviceError::Io {
                    operation: doing,
                    error,
                },
            },
            error => NodeError::ThreadExited { path, error },
        });
        formatted.map(FormatOutcome::Device)
    }

    /// Makes the device blank. The caller must have confirmed the [`loss`](Self::loss).
    ///
    /// # Errors
    /// An I/O operation fails. The device may then be partly cleared.
    pub fn clear(self) -> Result<FormatOutcome, NodeError> {
        let path = self.path;
        if self.loss != ExistingContent::Nothing || self.is_unfinished {
            self.device.clear().map_err(|error| NodeError::Device {
                path: path.clone(),
                error,
            })?;
        }
        match self.device.probe() {
            Ok(Probe::Blank) => Ok(FormatOutcome::Blank),
            Ok(_) => Err(NodeError::Store {
                path,
                error: OpenError::Damaged {
                    description: "data written to the device does not read back correctly".to_string(),
                },
            }),
            Err(error) => Err(NodeError::Device { path, error }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::{DeviceError, DeviceReader};
    use crate::store::inspect::{InspectOptions, inspect};

    const ONE: ClusterId = ClusterId([1; 16]);
    const SIZE: Option<ByteSize> = Some(ByteSize(8 << 20));

    fn formatted(path: &Path, cluster: ClusterId) -> Identity {
        match FormatPlan::open(path, SIZE).unwrap().format(cluster).unwrap() {
            FormatOutcome::Device(identity) => identity,
            FormatOutcome::Blank => panic!("it was formatted"),
        }
    }

    #[test]
    fn format_initialises_blank_file_and_reformat_creates_new_incarnation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("device");
        let first = formatted(&path, ONE);
        let plan = FormatPlan::open(&path, None).unwrap();
        assert_eq!(plan.loss(), &ExistingContent::Device(first));
        let locked = FormatPlan::open(&path, None);
        assert!(matches!(
            locked,
            Err(NodeError::Device {
                error: DeviceError::InUse,
                ..
            })
        ));
        drop(plan);
        let second = formatted(&path, ClusterId([2; 16]));
        assert_eq!(
            (second.device.uuid, second.cluster),
            (first.device.uuid, ClusterId([2; 16]))
        );
        assert_ne!(second.device.incarnation, first.device.incarnation);
        let mut reader = DeviceReader::open(&path).unwrap();
        let found = inspect(&mut reader, InspectOptions::default(), &mut |_| {});
        assert_eq!((found.identity, found.damage.total), (Some(second), 0));
        assert!(found.contents.is_ok());
    }

    #[test]
    fn clear_erases_a_formatted_device_or_foreign_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("device");
        formatted(&path, ONE);
        assert_eq!(
            FormatPlan::open(&path, None).unwrap().clear().unwrap(),
            FormatOutcome::Blank
        );
        assert_eq!(FormatPlan::open(&path, None).unwrap().loss(), &ExistingContent::Nothing);
        std::fs::write(&path, vec![7; 2 << 20]).unwrap();
        let plan = FormatPlan::open(&path, None).unwrap();
        assert!(matches!(plan.loss(), ExistingContent::Other { .. }));
        plan.clear().unwrap();
        assert_eq!(FormatPlan::open(&path, None).unwrap().loss(), &ExistingContent::Nothing);
    }
}
