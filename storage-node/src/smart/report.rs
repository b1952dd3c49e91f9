//! Interprets the output of `smartctl --json` for NVMe, ATA and SCSI disks.
//!
//! The exit status of `smartctl` is ignored: it is not 0 for a failing disk, nor for a healthy one that lacks an
//! optional log. A report without a verdict of the disk means *unknown*, never good or bad.

use cairn_api::admin::{DiskCondition, DiskHealth};
use serde_json::Value;

/// Used share of the rated write endurance, in percent, from which a disk counts as worn.
const WORN_PERCENT: u32 = 90;

/// The bits of the field "Critical Warning" in the NVMe health log, lowest first.
const NVME_WARNINGS: [&str; 6] = [
    "spare capacity is below its threshold",
    "temperature is outside its limits",
    "reliability is degraded",
    "the medium has become read-only",
    "the power-loss protection has failed",
    "the persistent memory region is unreliable",
];

/// ATA attributes whose normalized value counts the remaining endurance down from 100.
const ATA_ENDURANCE_ATTRIBUTES: [&str; 4] = [
    "Media_Wearout_Indicator",
    "Percent_Lifetime_Remain",
    "SSD_Life_Left",
    "Wear_Leveling_Count",
];

/// Returns the health of `disk` according to `json`, the output of `smartctl`.
pub(super) fn parse(disk: &str, json: &[u8]) -> DiskHealth {
    let Ok(report) = serde_json::from_slice::<Value>(json) else {
        return DiskHealth::unknown(disk, "the output of smartctl is not valid JSON");
    };
    let Some(has_passed) = report["smart_status"]["passed"].as_bool() else {
        let message = report["smartctl"]["messages"][0]["string"].as_str();
        return DiskHealth::unknown(disk, message.unwrap_or("the disk does not report its health"));
    };
    let nvme = &report["nvme_smart_health_information_log"];
    let mut warnings = nvme_warnings(nvme["critical_warning"].as_u64().unwrap_or(0));
    warnings.extend(ata_warnings(&report));
    if !has_passed && warnings.is_empty() {
        let detail = report["smart_status"]["scsi"]["ie_string"].as_str();
        warnings.push(detail.unwrap_or("its health self-assessment has failed").to_string());
    }
    let wear_percent = wear_percent(&report);
    let condition = match wear_percent {
        _ if !warnings.is_empty() => DiskCondition::Warning,
        Some(WORN_PERCENT..) => DiskCondition::Worn,
        _ => DiskCondition::Good,
    };
    let temperature = report["temperature"]["current"].as_i64();
    DiskHealth {
        disk: disk.to_string(),
        condition: condition.into(),
        warnings,
        wear_percent,
        spare_percent: as_u32(&nvme["available_spare"]),
        temperature_celsius: temperature.and_then(|it| it.try_into().ok()),
        media_errors: nvme["media_errors"]
            .as_u64()
            .or(ata_count(&report, "Reported_Uncorrect")),
        reallocated_sectors: report["scsi_grown_defect_list"]
            .as_u64()
            .or(ata_count(&report, "Reallocated_Sector_Ct")),
        ..DiskHealth::default()
    }
}

/// Returns whether the report `new` may replace `old`, which is of the same disk. A dying disk often stops responding
/// to queries, and that must not end its warning.
pub fn may_replace_report(old: &[u8], new: &[u8]) -> bool {
    parse("", new).condition() != DiskCondition::Unknown || !has_finding(&parse("", old))
}

/// Returns whether the disk is worn or has a warning.
pub(super) fn has_finding(health: &DiskHealth) -> bool {
    matches!(health.condition(), DiskCondition::Worn | DiskCondition::Warning)
}

fn as_u32(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn nvme_warnings(bits: u64) -> Vec<String> {
    let set = NVME_WARNINGS
        .iter()
        .enumerate()
        .filter(|(bit, _)| (bits >> bit) & 1 == 1);
    let mut warnings = Vec::from_iter(set.map(|(_, text)| text.to_string()));
    if bits >> NVME_WARNINGS.len() != 0 {
        warnings.push(format!("critical warning {bits:#04x}"));
    }
    warnings
}

fn ata_attribute<'a>(report: &'a Value, name: &str) -> Option<&'a Value> {
    items(&report["ata_smart_attributes"]["table"]).find(|attribute| attribute["name"] == name)
}

/// Returns the count in an ATA attribute. Vendors pack further counters into the raw value, so this takes the first
/// number of the text that `smartctl` has decoded.
fn ata_count(report: &Value, name: &str) -> Option<u64> {
    let text = ata_attribute(report, name)?["raw"]["string"].as_str()?;
    text.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn ata_warnings(report: &Value) -> Vec<String> {
    let failing = items(&report["ata_smart_attributes"]["table"]).filter(|it| it["when_failed"] == "now");
    let names = failing.filter_map(|attribute| attribute["name"].as_str());
    let mut warnings = Vec::from_iter(names.map(|name| format!("attribute {name} has reached its threshold")));
    if let Some(count @ 1..) = ata_count(report, "Current_Pending_Sector") {
        warnings.push(format!("unreadable sectors: {count}"));
    }
    warnings
}

fn wear_percent(report: &Value) -> Option<u32> {
    let mut statistics = items(&report["ata_device_statistics"]["pages"]).flat_map(|page| items(&page["table"]));
    let statistic = statistics.find(|it| it["name"] == "Percentage Used Endurance Indicator");
    let standard = [
        &report["nvme_smart_health_information_log"]["percentage_used"],
        &report["scsi_percentage_used_endurance_indicator"],
    ];
    let mut standard = standard.into_iter().chain(statistic.map(|it| &it["value"]));
    standard.find_map(as_u32).or_else(|| {
        // For a model that `smartctl` does not know, the names of the vendor's attributes are guesses.
        let is_known = report["in_smartctl_database"] == true;
        let mut attributes = ATA_ENDURANCE_ATTRIBUTES
            .iter()
            .filter_map(|name| ata_attribute(report, name));
        100_u32.checked_sub(as_u32(&attributes.next().filter(|_| is_known)?["value"])?)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    // The samples are the output of smartctl 7.3 for QEMU's disks and for the kernel's `scsi_debug`.
    const NVME: &str = include_str!("samples/nvme.json");
    const ATA: &str = include_str!("samples/ata.json");
    const SCSI: &str = include_str!("samples/scsi.json");

    fn summary(sample: &str, change: impl FnOnce(&mut Value)) -> String {
        let mut report = serde_json::from_str(sample).unwrap();
        change(&mut report);
        parse("", report.to_string().as_bytes()).summary()
    }

    fn add_attribute(report: &mut Value, name: &str, value: u32, raw: &str, when_failed: &str) {
        let attribute = json!({"name": name, "value": value, "when_failed": when_failed, "raw": {"string": raw}});
        let table = report["ata_smart_attributes"]["table"].as_array_mut().unwrap();
        table.push(attribute);
    }

    #[test]
    fn smart_reports_of_healthy_nvme_ata_and_scsi_disks_are_rated_good() {
        assert_eq!(
            summary(NVME, |_| ()),
            "good, wear 0 %, spare 0 %, 50 °C, media errors 0"
        );
        assert_eq!(summary(ATA, |_| ()), "good, 31 °C, reallocated sectors 0");
        assert_eq!(summary(SCSI, |_| ()), "good, 38 °C");
        let past = summary(ATA, |it| add_attribute(it, "Temperature_Celsius", 60, "40", "past"));
        assert!(past.starts_with("good"), "{past}");
    }

    #[test]
    fn smart_warnings_are_identified() {
        for (found, expected) in [
            (
                summary(include_str!("samples/nvme-warning.json"), |_| ()),
                "spare capacity is below its threshold; reliability is degraded",
            ),
            (
                summary(ATA, |it| add_attribute(it, "Spin_Retry_Count", 1, "9", "now")),
                "attribute Spin_Retry_Count has reached its threshold",
            ),
            (
                summary(ATA, |it| {
                    add_attribute(it, "Current_Pending_Sector", 100, "8 (0 3)", "")
                }),
                "unreadable sectors: 8",
            ),
            (
                summary(SCSI, |it| it["smart_status"]["passed"] = false.into()),
                "its health self-assessment has failed",
            ),
        ] {
            assert!(found.starts_with(&format!("warning ({expected})")), "{found}");
        }
    }

    #[test]
    fn wear_is_read_from_each_kind_of_disk() {
        let nvme = |percent: u32| {
            summary(NVME, |it| {
                it["nvme_smart_health_information_log"]["percentage_used"] = percent.into()
            })
        };
        let ata = |is_known: bool| {
            summary(ATA, |it| {
                it["in_smartctl_database"] = is_known.into();
                add_attribute(it, "Wear_Leveling_Count", 4, "2900", "");
            })
        };
        assert!(nvme(89).starts_with("good, wear 89 %"));
        assert!(nvme(90).starts_with("worn, wear 90 %"));
        assert!(nvme(255).starts_with("worn, wear 255 %"));
        assert!(ata(true).starts_with("worn, wear 96 %"));
        assert!(ata(false).starts_with("good, 31 °C"));
        let scsi = summary(SCSI, |it| it["scsi_percentage_used_endurance_indicator"] = 93.into());
        assert!(scsi.starts_with("worn, wear 93 %"));
    }

    #[test]
    fn failed_smart_query_does_not_replace_a_warning() {
        let warning = include_bytes!("samples/nvme-warning.json");
        let failed_query = include_bytes!("samples/virtio.json");
        assert!(!may_replace_report(warning, failed_query));
        assert!(!may_replace_report(warning, b""));
        assert!(may_replace_report(warning, NVME.as_bytes()));
        assert!(may_replace_report(NVME.as_bytes(), failed_query));
    }

    #[test]
    fn a_report_without_a_verdict_is_unknown() {
        let virtio = summary(include_str!("samples/virtio.json"), |_| ());
        assert_eq!(virtio, "unknown (/dev/vda: Unable to detect device type)");
        for json in ["", "{", "[]", "null", r#"{"smart_status": 1}"#] {
            assert_eq!(parse("sda", json.as_bytes()).condition(), DiskCondition::Unknown);
        }
    }
}
