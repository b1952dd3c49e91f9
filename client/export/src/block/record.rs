//! Record files, `DIR/block/GUEST.json`, which let the next export process resume serving a block device (BD1). The
//! files are not synced to disk, because no block device survives a reboot.

use std::path::{Path, PathBuf};
use std::{fs, io};

use cairn_client::frontend::Lookup;
use cairn_proto::ids::{GuestName, Layer, VolumeId};
use serde::{Deserialize, Serialize};

use super::{Device, State, kernel};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    /// Description of the block device. Its path is empty while the kernel has no device for it. Its `state` is stored
    /// only as `Waiting` or `Lost` (permanently failed).
    pub(super) device: Device,
    /// Number, within its volume, of the snapshot that the block device exposes. `None` if the device exposes the live
    /// volume.
    pub(super) snapshot: Option<u32>,
    /// Whether a detach has started. The kernel still shows the device until its last user closes it.
    pub(super) is_removed: bool,
}

impl Record {
    pub(super) fn guest(&self) -> GuestName {
        self.device.guest.parse().expect("`load` has checked it")
    }

    /// Returns the key for looking up the device's volume or snapshot. Ids are used because a name can be reassigned to
    /// another volume.
    pub(super) fn lookup(&self) -> Lookup {
        let volume = VolumeId(self.device.volume);
        self.snapshot
            .map_or(Lookup::Id(volume), |layer| Lookup::Snapshot(volume, Layer(layer)))
    }

    pub(super) fn has_device(&self) -> bool {
        !self.is_removed && !self.device.path.as_os_str().is_empty()
    }

    /// Returns the block device's description for the case that no export process is serving it. Sets its `reason` to
    /// `why`, unless the device has already failed permanently (`State::Lost`).
    pub(super) fn unserved_device(self, why: &str) -> Device {
        let mut device = self.device;
        device.size = kernel::size(&device).unwrap_or_default();
        if device.state != State::Lost {
            device.reason = why.to_string();
        }
        device
    }
}

/// The directory that holds one state file (record) per block device, from which the next export process resumes
/// serving the devices.
#[derive(Clone)]
pub(super) struct RecordDir(pub(super) PathBuf);

impl RecordDir {
    pub(super) fn of(export_dir: &Path) -> RecordDir {
        RecordDir(export_dir.join("block"))
    }

    /// Reads the state files of all block devices. Each device's `/dev` path is looked up again in sysfs by the
    /// device's unique id, because the kernel reuses paths (BD2).
    pub(super) fn load(&self) -> io::Result<Vec<Record>> {
        let mut records = Vec::new();
        let mut paths = kernel::paths_by_guest()?;
        for entry in fs::read_dir(&self.0)? {
            let file = entry?.path();
            if file.extension().is_none_or(|it| it != "json") {
                continue;
            }
            match serde_json::from_slice::<Record>(&fs::read(&file)?) {
                Ok(mut record) if record.device.guest.parse::<GuestName>().is_ok() => {
                    record.device.path = paths.remove(&record.device.guest).unwrap_or_default();
                    records.push(record);
                }
                _ => tracing::warn!("{} is not a valid block device state file: remove it", file.display()),
            }
        }
        Ok(records)
    }

    /// Rereads `record` from its file to pick up changes that another process has made since [`load`](Self::load).
    pub(super) fn refresh(&self, record: &mut Record) {
        let bytes = fs::read(self.file(record)).unwrap_or_default();
        if let Ok(mut fresh) = serde_json::from_slice::<Record>(&bytes) {
            fresh.device.path = std::mem::take(&mut record.device.path);
            *record = fresh;
        }
    }

    pub(super) fn save(&self, record: &Record) -> io::Result<()> {
        let file = self.file(record);
        let new = file.with_extension("new");
        let saved = fs::write(&new, serde_json::to_vec(record)?).and_then(|()| fs::rename(&new, &file));
        saved.map_err(|error| io::Error::other(format!("can't write {}: {error}", file.display())))
    }

    /// Deletes the record file. Errors are ignored: the next export process removes any record that has no device.
    pub(super) fn remove(&self, record: &Record) {
        let _ = fs::remove_file(self.file(record));
    }

    fn file(&self, record: &Record) -> PathBuf {
        self.0.join(format!("{}.json", record.device.guest))
    }
}
