//! Identifies the physical disk behind a device, and controls the locator LED of its slot. Both go through `/sys`.
//!
//! A failing disk can block any of these calls, so they run on separate threads. Heartbeats never wait for them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use cairn_api::internal;
use cairn_proto::ids::DeviceId;

use crate::config::DEVICES_MAX;

/// Unit of the `size` file in `/sys/block`.
pub(crate) const SECTOR_BYTES: u64 = 512;
/// Number of header bytes before the serial number in the SCSI VPD page "Unit Serial Number".
const VPD_HEADER_BYTES: usize = 4;

/// A result that a background thread fills in when it finishes.
pub(crate) type BackgroundResult<T> = Arc<OnceLock<T>>;

pub(crate) fn run_in_background<T: Send + Sync + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BackgroundResult<T> {
    let result = BackgroundResult::default();
    let shared = result.clone();
    if let Err(error) = std::thread::Builder::new().spawn(move || shared.set(work()).is_ok()) {
        tracing::warn!(%error, "can't start a thread to check a disk's hardware status");
    }
    result
}

#[derive(Debug, Default)]
struct Disk {
    hardware: internal::Hardware,
    /// The sysfs file that controls the locator LED of the disk's slot. It remains usable after the disk is gone.
    led_path: Option<PathBuf>,
}

/// The most recent request to switch a locator LED, and its result.
#[derive(Debug)]
struct LedRequest {
    on: bool,
    outcome: BackgroundResult<Result<(), String>>,
}

/// Hardware information and locator LED state for each device that this process has served.
#[derive(Debug, Default)]
pub(crate) struct DiskHardware {
    disks: BTreeMap<DeviceId, BackgroundResult<Disk>>,
    switches: BTreeMap<DeviceId, LedRequest>,
}

impl DiskHardware {
    /// Starts reading the hardware information of a device on a background thread.
    pub(crate) fn examine(&mut self, id: DeviceId, path: &Path, iops: u32) {
        if self.disks.get(&id).is_none_or(|disk| disk.get().is_some()) {
            let path = path.to_path_buf();
            self.disks.insert(id, run_in_background(move || examine(&path, iops)));
        }
    }

    /// Returns the hardware information of a device, or `None` until it has been read.
    pub(crate) fn hardware(&self, id: &DeviceId) -> Option<internal::Hardware> {
        Some(self.disks.get(id)?.get()?.hardware.clone())
    }

    /// Turns on the locator LEDs of the devices in `wanted`, and turns off all others that were turned on earlier.
    pub(crate) fn set_leds(&mut self, wanted: &[internal::DeviceId]) {
        let wanted: Vec<DeviceId> = wanted
            .iter()
            .take(DEVICES_MAX)
            .filter_map(|id| id.try_into().ok())
            .collect();
        self.switches.retain(|_, last| last.on || last.outcome.get().is_none());
        let all: Vec<DeviceId> = self.switches.keys().chain(&wanted).copied().collect();
        for id in all {
            let on = wanted.contains(&id);
            // Run only one thread per LED at a time, so that on and off are not reordered.
            if self
                .switches
                .get(&id)
                .is_none_or(|last| last.on != on && last.outcome.get().is_some())
            {
                let file = self.disks.get(&id).and_then(|disk| disk.get()?.led_path.clone());
                let outcome = run_in_background(move || set_led(file, on));
                self.switches.insert(id, LedRequest { on, outcome });
            }
        }
    }

    /// Returns, for each locator LED that should be on, whether switching it on succeeded.
    pub(crate) fn led_results(&self) -> Vec<internal::SlotLight> {
        let to_result = |(id, last): (&DeviceId, &LedRequest)| {
            let error = last
                .outcome
                .get()
                .filter(|_| last.on)?
                .clone()
                .err()
                .unwrap_or_default();
            Some(internal::SlotLight {
                device: Some((*id).into()),
                error,
            })
        };
        self.switches.iter().filter_map(to_result).take(DEVICES_MAX).collect()
    }
}

fn set_led(file: Option<PathBuf>, on: bool) -> Result<(), String> {
    let file = file.ok_or("the node found no locate LED for this device")?;
    fs::write(&file, if on { "1" } else { "0" }).map_err(|error| {
        format!(
            "the node can't write to the LED control file {}: {error}",
            file.display()
        )
    })
}

fn examine(path: &Path, iops: u32) -> Disk {
    let mut disk = Disk::default();
    match fs::metadata(path) {
        Ok(found) if found.file_type().is_block_device() => {
            let major = rustix::fs::major(found.rdev());
            let minor = rustix::fs::minor(found.rdev());
            disk = from_sys(Path::new(&format!("/sys/dev/block/{major}:{minor}")));
            let is_same = |link: &PathBuf| fs::metadata(link).is_ok_and(|other| other.rdev() == found.rdev());
            let link = entries(Path::new("/dev/disk/by-id")).filter(is_same).min();
            disk.hardware.by_id = link.as_deref().map(name_of).unwrap_or_default().to_string();
        }
        Ok(found) => (disk.hardware.medium, disk.hardware.size_bytes) = ("file".to_string(), found.len()),
        Err(_) => {}
    }
    disk.hardware.iops = iops;
    disk.hardware.path = path.display().to_string();
    disk
}

/// Reads the hardware information from the sysfs directory of a disk or partition.
fn from_sys(block: &Path) -> Disk {
    let disk_dir = block.join(if block.join("partition").exists() { ".." } else { "." });
    let disk_dir = fs::canonicalize(&disk_dir).unwrap_or(disk_dir);
    let read = |name: &str| text(&disk_dir.join(name), 0);
    let medium = match read("queue/rotational").as_deref() {
        _ if name_of(&disk_dir).starts_with("nvme") => "nvme",
        Some("0") => "ssd",
        Some(_) => "hdd",
        None => "",
    };
    // The serial number is in different places for NVMe, virtio, and SCSI or SATA, in that order.
    let serial = read("device/serial")
        .or_else(|| read("serial"))
        .or_else(|| text(&disk_dir.join("device/vpd_pg80"), VPD_HEADER_BYTES));
    let sectors = text(&block.join("size"), 0).and_then(|size| size.parse::<u64>().ok());
    Disk {
        hardware: internal::Hardware {
            model: read("device/model").unwrap_or_default(),
            serial: serial.unwrap_or_default(),
            medium: medium.to_string(),
            size_bytes: sectors.unwrap_or(0).saturating_mul(SECTOR_BYTES),
            ..internal::Hardware::default()
        },
        led_path: find_led(&disk_dir.join("device")),
    }
}

/// Finds the control file of a disk's locator LED, in a SCSI enclosure (SES) or a PCIe slot (NPEM).
fn find_led(device: &Path) -> Option<PathBuf> {
    if let Some(slot) = entries(device).find(|entry| name_of(entry).starts_with("enclosure_device:")) {
        return fs::canonicalize(slot.join("locate")).ok();
    }
    // With NVMe multipath, `device` is the subsystem, which links to its controllers.
    let controllers = entries(device)
        .filter(|entry| name_of(entry).starts_with("nvme"))
        .chain([device.to_path_buf()]);
    // The LED belongs to the controller's PCI function, or to its upstream port.
    let dirs = controllers.flat_map(|controller| ["device/leds", "device/../leds"].map(|dir| controller.join(dir)));
    let led = dirs
        .flat_map(|dir| entries(&dir))
        .find(|led| name_of(led).ends_with(":enclosure:locate"))?;
    fs::canonicalize(led.join("brightness")).ok()
}

fn text(file: &Path, skipped_bytes: usize) -> Option<String> {
    let bytes = fs::read(file).ok()?;
    let text = String::from_utf8_lossy(bytes.get(skipped_bytes..)?);
    Some(text.trim_matches([' ', '\n', '\0']).to_string()).filter(|text| !text.is_empty())
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_hardware_is_read_from_sysfs_and_locate_leds_can_be_switched() {
        let sys = tempfile::tempdir().unwrap();
        let ses = "sdb/device/enclosure_device:Slot 03/locate";
        let npem = "nvme0n1/device/device/leds/0000:02:00.0:enclosure:locate/brightness";
        for (name, content) in [
            ("sdb/sdb1/partition", "1\n"),
            ("sdb/sdb1/size", "8\n"),
            ("sdb/queue/rotational", "1\n"),
            ("sdb/device/model", "ST8000  \n"),
            ("sdb/device/vpd_pg80", "\0?\0\x06  ZA1B"),
            ("nvme0n1/size", "2\n"),
            ("nvme0n1/device/model", "PM9A3\n"),
            ("nvme0n1/device/serial", "S64F  \n"),
            (ses, "0"),
            (npem, "0"),
        ] {
            let path = sys.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        for (block, light, expected) in [
            ("sdb/sdb1", ses, "ST8000 ZA1B hdd 4096"),
            ("nvme0n1", npem, "PM9A3 S64F nvme 1024"),
        ] {
            let mut disks = DiskHardware::default();
            let id = DeviceId::default();
            disks
                .disks
                .insert(id, Arc::new(from_sys(&sys.path().join(block)).into()));
            let found = disks.hardware(&id).unwrap();
            assert_eq!(
                format!("{} {} {} {}", found.model, found.serial, found.medium, found.size_bytes),
                expected
            );
            for (wanted, content) in [(vec![id.into()], "1"), (vec![], "0")] {
                disks.set_leds(&wanted);
                assert_eq!(disks.switches[&id].outcome.wait(), &Ok(()));
                assert_eq!(fs::read_to_string(sys.path().join(light)).unwrap(), content);
                assert_eq!(disks.led_results().len(), wanted.len());
            }
        }
    }
}
