//! Formats a disk's own health data for the command line and the console.

use crate::admin::{DiskCondition, DiskHealth};

impl DiskHealth {
    /// Returns the health of a disk for which there is no data, for `reason`.
    pub fn unknown(disk: &str, reason: impl Into<String>) -> DiskHealth {
        DiskHealth {
            disk: disk.to_string(),
            condition: DiskCondition::Unknown.into(),
            unknown_reason: Some(reason.into()),
            ..DiskHealth::default()
        }
    }

    /// Returns one line with the disk's name, its condition, and the figures that it reports.
    pub fn summary(&self) -> String {
        let condition = match self.condition() {
            DiskCondition::Good => "good".to_string(),
            DiskCondition::Worn => "worn".to_string(),
            DiskCondition::Warning => format!("warning ({})", self.warnings.join("; ")),
            DiskCondition::Unknown | DiskCondition::Unspecified => format!("unknown ({})", self.unknown_reason()),
        };
        let parts = [
            Some(condition),
            self.wear_percent.map(|it| format!("wear {it} %")),
            self.spare_percent.map(|it| format!("spare {it} %")),
            self.temperature_celsius.map(|it| format!("{it} °C")),
            self.media_errors.map(|it| format!("media errors {it}")),
            self.reallocated_sectors.map(|it| format!("reallocated sectors {it}")),
        ];
        let text = Vec::from_iter(parts.into_iter().flatten()).join(", ");
        match self.disk.as_str() {
            "" => text,
            disk => format!("{disk}: {text}"),
        }
    }
}
