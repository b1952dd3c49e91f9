//! `DIR/block/GUEST.json`: what the next export must know of a device (B1). It needs no flush, because no device
//! outlives its host.

use std::path::{Path, PathBuf};
use std::{fs, io};

use cairn_client::frontend::Lookup;
use cairn_proto::ids::{GuestName, Layer, VolumeId};
use serde::{Deserialize, Serialize};

use super::{Device, State, kernel};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    /// Its path is empty while the kernel has no device. Its state is `Waiting` or `Lost`.
    pub(super) device: Device,
    /// The layer, if the disk is a snapshot.
    pub(super) snapshot: Option<u32>,
    /// A detach has begun. The kernel shows the device until its last user closes it.
    pub(super) is_removed: bool,
}

impl Record {
    pub(super) fn guest(&self) -> GuestName {
        self.device.guest.parse().expect("`load` has checked it")
    }

    /// By ids, because names move to other disks.
    pub(super) fn lookup(&self) -> Lookup {
        let volume = VolumeId(self.device.volume);
        self.snapshot
            .map_or(Lookup::Id(volume), |layer| Lookup::Snapshot(volume, Layer(layer)))
    }

    pub(super) fn has_device(&self) -> bool {
        !self.is_removed && !self.device.path.as_os_str().is_empty()
    }

    /// The device as it is while nobody serves it.
    pub(super) fn waiting(self, why: &str) -> Device {
        let mut device = self.device;
        device.size = kernel::size(&device).unwrap_or_default();
        if device.state != State::Lost {
            device.reason = why.to_string();
        }
        device
    }
}

/// The directory of the records.
#[derive(Clone)]
pub(super) struct Records(pub(super) PathBuf);

impl Records {
    pub(super) fn of(export_dir: &Path) -> Records {
        Records(export_dir.join("block"))
    }

    /// Each record has the path at which the kernel shows its guest now (B2).
    pub(super) fn load(&self) -> io::Result<Vec<Record>> {
        let (mut records, mut paths) = (Vec::new(), kernel::paths_by_guest()?);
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
                _ => tracing::warn!("{} is no record of a block device: remove it", file.display()),
            }
        }
        Ok(records)
    }

    /// Takes over what another process has noted since [`load`](Self::load).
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

    /// If this fails, the next export finds a record without a device, and removes it.
    pub(super) fn remove(&self, record: &Record) {
        let _ = fs::remove_file(self.file(record));
    }

    fn file(&self, record: &Record) -> PathBuf {
        self.0.join(format!("{}.json", record.device.guest))
    }
}
