//! Reads the reports about the disks of each device periodically, and publishes them as metrics.
//!
//! A failing disk can block any of these calls, so they run on separate threads. Heartbeats never wait for them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_api::admin::{DiskCondition, DiskHealth};
use cairn_api::limits::{DISK_WARNINGS_MAX, DISKS_PER_DEVICE_MAX};
use cairn_proto::ids::DeviceId;
use metrics::{Gauge, gauge};
use tokio::time::Instant;

use super::{disks_behind, report};
use crate::hardware::{BackgroundResult, run_in_background};

/// Interval at which the reports are read.
const READ_INTERVAL: Duration = Duration::from_secs(5);
/// Age from which a report without a finding counts as missing. The timer renews the reports every 5 minutes.
const REPORT_AGE_MAX: Duration = Duration::from_secs(30 * 60);
/// Time after which a read that has not finished makes the health unknown.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a report in bytes.
const REPORT_BYTES_MAX: u64 = 1 << 20;

/// The health of the disks behind each device of a node.
#[derive(Debug)]
pub(crate) struct SmartMonitor {
    dir: PathBuf,
    devices: BTreeMap<DeviceId, DeviceDisks>,
}

#[derive(Debug, Default)]
struct DeviceDisks {
    health: Vec<DiskHealth>,
    /// The handles of the metrics. A series disappears with its handle.
    gauges: Vec<Gauge>,
    /// The read in progress.
    read: Option<BackgroundResult<Vec<DiskHealth>>>,
    /// The start of the latest read.
    read_at: Option<Instant>,
}

impl SmartMonitor {
    /// Creates a monitor for the reports in `dir`.
    pub(crate) fn new(dir: &Path) -> SmartMonitor {
        SmartMonitor {
            dir: dir.to_path_buf(),
            devices: BTreeMap::new(),
        }
    }

    /// Takes over the finished reads, and starts those that are due. `devices` has the node's devices and their paths.
    pub(crate) fn tick(&mut self, devices: &[(DeviceId, &Path)]) {
        self.devices
            .retain(|id, _| devices.iter().any(|(other, _)| other == id));
        for (id, path) in devices {
            let disks = self.devices.entry(*id).or_default();
            let age = disks.read_at.map_or(Duration::MAX, |at| at.elapsed());
            if let Some(health) = disks.read.as_ref().and_then(|read| read.get().cloned()) {
                disks.read = None;
                disks.publish(id, health);
            } else if disks.read.is_some() && age >= READ_TIMEOUT {
                disks.publish(id, vec![DiskHealth::unknown("", "the device's path does not respond")]);
            }
            if disks.read.is_none() && age >= READ_INTERVAL {
                let dir = self.dir.clone();
                let path = path.to_path_buf();
                disks.read = Some(run_in_background(move || read_all(&dir, &path)));
                disks.read_at = Some(Instant::now());
            }
        }
    }

    /// Returns the health of the disks of device `id`, worst first. The list is empty until they have been read.
    pub(crate) fn health(&self, id: &DeviceId) -> Vec<DiskHealth> {
        self.devices.get(id).map(|it| it.health.clone()).unwrap_or_default()
    }
}

impl DeviceDisks {
    fn publish(&mut self, id: &DeviceId, health: Vec<DiskHealth>) {
        self.gauges = health.iter().flat_map(|disk| gauges(id, disk)).collect();
        self.health = health;
    }
}

/// Sets the metrics of one disk, and returns their handles. A figure that the disk does not report has no series.
fn gauges(id: &DeviceId, disk: &DiskHealth) -> Vec<Gauge> {
    let labels = [("device", id.uuid.to_string()), ("disk", disk.disk.clone())];
    let is_known = disk.condition() != DiskCondition::Unknown;
    let ratio = |percent: u32| f64::from(percent) / 100.0;
    let figures = [
        ("cairn_node_disk_health_known", Some(f64::from(u8::from(is_known)))),
        (
            "cairn_node_disk_warnings",
            is_known.then_some(disk.warnings.len() as f64),
        ),
        ("cairn_node_disk_wear_ratio", disk.wear_percent.map(ratio)),
        ("cairn_node_disk_spare_ratio", disk.spare_percent.map(ratio)),
        (
            "cairn_node_disk_temperature_celsius",
            disk.temperature_celsius.map(f64::from),
        ),
        ("cairn_node_disk_media_errors", disk.media_errors.map(|it| it as f64)),
        (
            "cairn_node_disk_reallocated_sectors",
            disk.reallocated_sectors.map(|it| it as f64),
        ),
    ];
    let set = |(name, value): (&'static str, Option<f64>)| {
        let value = value?;
        let gauge = gauge!(name, &labels);
        gauge.set(value);
        Some(gauge)
    };
    figures.into_iter().filter_map(set).collect()
}

#[expect(
    clippy::disallowed_methods,
    reason = "the age of a file is measured by the wall clock"
)]
fn read_all(dir: &Path, path: &Path) -> Vec<DiskHealth> {
    let disks = match disks_behind(path) {
        Ok(disks) if disks.is_empty() => return vec![DiskHealth::unknown("", "no disk was found behind the device")],
        Ok(disks) => disks,
        Err(error) => return vec![DiskHealth::unknown("", format!("can't examine the device: {error}"))],
    };
    let now = SystemTime::now();
    let mut all = Vec::from_iter(
        disks
            .iter()
            .map(|disk| read(&dir.join(disk.report_name()), &disk.name, now)),
    );
    all.sort_by_key(|disk| std::cmp::Reverse(disk.condition));
    all.truncate(DISKS_PER_DEVICE_MAX);
    all
}

/// Returns the health of `disk` at the time `now`, according to the report in `file`.
fn read(file: &Path, disk: &str, now: SystemTime) -> DiskHealth {
    let load = || -> io::Result<(SystemTime, Vec<u8>)> {
        let file = File::open(file)?;
        let written = file.metadata()?.modified()?;
        let mut json = Vec::new();
        file.take(REPORT_BYTES_MAX).read_to_end(&mut json)?;
        Ok((written, json))
    };
    let unknown = |reason: String| DiskHealth::unknown(disk, format!("{reason}: see `systemctl status cairn-smart`"));
    let (written, json) = match load() {
        Ok(loaded) => loaded,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return unknown("there is no report".to_string()),
        Err(error) => return unknown(format!("can't read the report ({error})")),
    };
    // After the clock was set back, a report from the future would otherwise count as current for a long time.
    let age = now.duration_since(written).unwrap_or_else(|ahead| ahead.duration());
    let mut health = report::parse(disk, &json);
    // A finding outlasts its report, because `smartctl` may hang on the very disk that is failing.
    if age >= REPORT_AGE_MAX && !report::has_finding(&health) {
        return unknown(format!("the report is {} min old", age.as_secs() / 60));
    }
    health.warnings.truncate(DISK_WARNINGS_MAX);
    health.checked_unix_ms = written.duration_since(UNIX_EPOCH).ok().map(|it| it.as_millis() as u64);
    health
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smart_warning_persists_when_its_report_is_outdated() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("sda.json");
        std::fs::write(&file, include_str!("samples/nvme-warning.json")).unwrap();
        let later = file.metadata().unwrap().modified().unwrap() + REPORT_AGE_MAX;
        assert_eq!(read(&file, "sda", later).condition(), DiskCondition::Warning);
    }

    #[test]
    fn a_missing_or_outdated_report_is_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("sda.json");
        assert!(
            read(&file, "sda", UNIX_EPOCH)
                .summary()
                .starts_with("sda: unknown (there is no report")
        );
        std::fs::write(&file, include_str!("samples/nvme.json")).unwrap();
        let written = file.metadata().unwrap().modified().unwrap();
        let condition = |now| read(&file, "sda", now).condition();
        assert_eq!(condition(written + REPORT_AGE_MAX / 2), DiskCondition::Good);
        assert_eq!(condition(written + REPORT_AGE_MAX), DiskCondition::Unknown);
        assert_eq!(condition(written - REPORT_AGE_MAX), DiskCondition::Unknown);
    }
}
