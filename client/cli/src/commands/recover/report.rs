//! Formats the status report of a metadata recovery, and resolves volume and device arguments from the command line to
//! the ids listed in that report.

use cairn_api::admin;
use cairn_api::admin::RecoveredState;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::ids::DeviceUuid;
use cairn_proto::units::ByteSize;

use crate::commands::explain::list as listed;
use crate::commands::utc;
use crate::output::Table;

/// Status of a metadata recovery, as reported by the metadata leader.
pub(super) struct Report(pub(super) admin::Recovery);

impl std::ops::Deref for Report {
    type Target = admin::Recovery;

    fn deref(&self) -> &admin::Recovery {
        &self.0
    }
}

impl Report {
    /// Resolves `text` (a volume name, an id or `id:N`) to exactly one volume id. If the report's volume list is
    /// truncated, ids that are not listed are accepted too.
    pub(super) fn volume_id(&self, text: &str) -> Result<u64, Failure> {
        let named = self
            .volumes
            .iter()
            .filter(|volume| volume.name == text)
            .map(|volume| volume.id);
        let is_cut = self.volume_count > self.volumes.len() as u64;
        let id = text
            .parse()
            .ok()
            .filter(|id| is_cut || self.volumes.iter().any(|volume| volume.id == *id));
        let sure = text.strip_prefix("id:").and_then(|id| id.parse().ok());
        only(
            named.filter(|named| Some(*named) != id).chain(id).chain(sure),
            "volume",
            text,
        )
    }

    /// Whether `text` names a volume that the recovery has found, and has not brought online.
    pub(super) fn is_offline(&self, text: &str) -> bool {
        let number = text.strip_prefix("id:").unwrap_or(text).parse().ok();
        let mut offline = self
            .volumes
            .iter()
            .filter(|volume| volume.state() != RecoveredState::NewerReplica);
        offline.any(|volume| volume.name == text || Some(volume.id) == number)
    }

    /// Describes the volume `id` by name, id and size, for use in a confirmation prompt.
    pub(super) fn volume_message(&self, id: u64) -> String {
        let known = self.volumes.iter().find(|volume| volume.id == id);
        known.map_or(id.to_string(), |volume| {
            format!("`{}` (id {id}, {})", volume.name, ByteSize(volume.size_bytes))
        })
    }

    /// Resolves `text` to a device UUID. Accepts any full UUID, or a prefix that matches exactly one missing device.
    pub(super) fn device(&self, text: &str) -> Result<DeviceUuid, Failure> {
        let meant = self
            .missing_devices
            .iter()
            .filter(|device| !text.is_empty() && device.uuid.starts_with(text));
        text.parse().or_else(|_| {
            only(
                meant.filter_map(|device| device.uuid.parse().ok()),
                "missing device",
                text,
            )
        })
    }

    pub(super) fn has_newer_copy(&self, id: u64) -> bool {
        self.volumes
            .iter()
            .any(|volume| volume.id == id && volume.state() == RecoveredState::NewerReplica)
    }

    /// Returns a warning about the data that could be lost if the missing devices never return.
    pub(super) fn risk(&self) -> String {
        let names = self
            .volumes
            .iter()
            .filter(|volume| volume.may_be_newer)
            .map(|volume| volume.name.clone());
        format!(
            "The recovery started from {}. The missing devices may hold unknown volumes, and newer data for these \
             volumes: {}.\n",
            self.source(),
            listed(&Vec::from_iter(names))
        )
    }

    fn source(&self) -> String {
        self.source_unix_ms
            .map_or("the devices alone (no metadata backup)".to_string(), |time| {
                format!("the metadata as of {}", utc(time))
            })
    }

    pub(super) fn text(&self) -> String {
        if !self.recovering && self.nodes_heard.is_empty() && self.source_unix_ms.is_none() {
            return "no metadata recovery has been run on this cluster\n".to_string();
        }
        let mut head = Table::pairs();
        let phase = if self.recovering { "in progress" } else { "finished" };
        head.row(["recovery", &format!("{phase}; started from {}", self.source())]);
        head.row(["nodes reporting", &listed(&self.nodes_heard)]);
        for admin::MissingDevice { uuid, node } in &self.missing_devices {
            head.row([
                "missing device",
                &format!("{uuid:.8} (node: {})", node.as_deref().unwrap_or("unknown")),
            ]);
        }
        if !self.principals_returned.is_empty() {
            let names = listed(&self.principals_returned);
            head.row(["credentials", &format!("re-registered: {names}")]);
        }
        if self.volumes.is_empty() {
            return format!("{}\n{}", head.render(), self.advice());
        }
        head.row([
            "volumes",
            &format!(
                "{} pending, {} of them complete",
                self.volume_count, self.complete_count
            ),
        ]);
        let mut table = Table::new(&["ID", "NAME", "SIZE", "STATE"]);
        for volume in &self.volumes {
            table.row([
                volume.id.to_string().as_str(),
                &volume.name,
                &ByteSize(volume.size_bytes).to_string(),
                match volume.state() {
                    RecoveredState::Complete => "complete",
                    RecoveredState::Incomplete => "incomplete",
                    RecoveredState::NotSeen | RecoveredState::Unspecified => "no replica found",
                    RecoveredState::NewerReplica => "newer replica",
                    RecoveredState::AwaitsLevel => "awaits feature level",
                },
            ]);
        }
        format!("{}\n{}\n{}", head.render(), table.render(), self.advice())
    }

    fn advice(&self) -> String {
        let awaits_level = |volume: &admin::RecoveredVolume| volume.state() == RecoveredState::AwaitsLevel;
        let level = if self.volumes.iter().any(awaits_level) {
            "A volume that awaits a feature level is read when the recovery has finished and all processes support \
             that level\n(see `cairn upgrade`). If it is complete, it then comes online by itself.\n"
        } else {
            ""
        };
        let next = match self.recovering {
            true if self.missing_devices.is_empty() => {
                "When all storage nodes are listed above, run: cairn meta recover finish"
            }
            true => "Start the missing nodes, or power them off and run: cairn meta recover finish --lost DEVICE",
            false if self.volumes.is_empty() => {
                "All known volumes are online. Add more metadata servers with `cairn serve meta --join`."
            }
            false if self.volumes.iter().all(awaits_level) => "Upgrade or remove the outdated processes.",
            false => {
                "Bring the missing devices back online. Run `cairn volume adopt ID` to bring a pending volume \
                 online, or\n`cairn meta recover discard ID` to erase it; in state `newer replica`, this erases only \
                 the replicas that reported late."
            }
        };
        let risk = if self.missing_devices.is_empty() {
            String::new()
        } else {
            self.risk()
        };
        format!(
            "{risk}Re-registered credentials of users and tools must be confirmed with `cairn access confirm \
             NAME`.\n{level}{next}\n"
        )
    }
}

/// Lists what `recovery` may have lost in the whole cluster. Whoever acknowledges the losses must show this.
pub(crate) fn describe_losses(recovery: &admin::Recovery) -> String {
    let what = match recovery.source_unix_ms {
        Some(time) => format!("Changes after {} to the following", utc(time)),
        None => "Without a metadata backup, the following".to_string(),
    };
    let losses = recovery.losses.join("\n  - ");
    format!("{what} are not recovered. Check them, and set them again:\n  - {losses}\n")
}

fn only<T>(mut found: impl Iterator<Item = T>, what: &str, text: &str) -> Result<T, Failure> {
    let failure = match (found.next(), found.next()) {
        (Some(one), None) => return Ok(one),
        (None, _) => Failure::new(
            FailureKind::NotFound,
            format!("{what} `{text}` not found in the recovery status"),
        ),
        _ => Failure::usage(format!("`{text}` matches more than one {what}")),
    };
    Err(failure.hint(
        "Run `cairn meta recover status` to see the IDs. Use `id:7` to select ID 7 if another volume is named 7.",
    ))
}

#[cfg(test)]
mod tests {
    use super::{RecoveredState, Report, admin};

    #[test]
    fn status_advises_upgrade_not_discard_for_volume_awaiting_a_feature_level() {
        let volume = admin::RecoveredVolume {
            state: RecoveredState::AwaitsLevel.into(),
            ..Default::default()
        };
        let report = Report(admin::Recovery {
            nodes_heard: vec!["n1".to_string()],
            volumes: vec![volume],
            ..Default::default()
        });
        let text = report.text();
        assert!(
            text.contains("awaits feature level") && text.contains("`cairn upgrade`"),
            "{text}"
        );
        assert!(!text.contains("discard"), "{text}");
    }
}
