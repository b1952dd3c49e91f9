//! Finding and taking snapshots.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use cairn_api::admin::VolumeSelector;
use cairn_api::{MetaClient, admin};

use crate::limits::{COPY_IO_BOUND, COPY_SNAPSHOT_LIFETIME, TIMEOUT_INTERVAL};
use crate::settle::{Obstacle, look_up_settled};
use crate::volumes::failed;
use crate::{Failure, Kind, Ops};

/// `VOLUME@NAME`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotName {
    /// The volume's name.
    pub volume: String,
    /// The snapshot's name.
    pub name: String,
}

impl SnapshotName {
    /// Another snapshot of the volume of `source`, written with or without the volume.
    pub(crate) fn beside(source: &str, other: &str) -> Result<SnapshotName, Failure> {
        let volume = source.split_once('@').map_or(source, |(volume, _)| volume);
        match other.split_once('@').unwrap_or((volume, other)) {
            (same, name) if same == volume => Ok(SnapshotName {
                volume: volume.into(),
                name: name.into(),
            }),
            _ => Err(Failure::usage(format!("{other} is no snapshot of volume `{volume}`"))),
        }
    }
}

impl std::str::FromStr for SnapshotName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<SnapshotName, Self::Err> {
        let parts = text
            .split_once('@')
            .filter(|(volume, name)| !volume.is_empty() && !name.is_empty());
        let (volume, name) = parts.ok_or("write a snapshot as VOLUME@NAME, such as demo@monday")?;
        Ok(SnapshotName {
            volume: volume.into(),
            name: name.into(),
        })
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// The snapshots and bookmarks of one volume, or of all.
pub async fn all(meta: &MetaClient, volume: Option<&str>) -> Result<Vec<admin::Snapshot>, Failure> {
    let answer = meta.all_snapshots(volume.and_then(VolumeSelector::name)).await;
    Ok(answer
        .map_err(|error| failed(meta, "look for snapshots".into(), &error))?
        .snapshots)
}

/// The snapshot or bookmark of this name, among those of its volume.
pub fn pick<'a>(all: &'a [admin::Snapshot], name: &SnapshotName) -> Result<&'a admin::Snapshot, Failure> {
    all.iter()
        .find(|known| known.name == name.name && !known.hidden)
        .ok_or_else(|| {
            Failure::new(Kind::NotFound, format!("there is no snapshot {name}"))
                .hint(format!("`cairn snapshot list {}` shows those that exist.", name.volume))
        })
}

/// The snapshot or bookmark of this name.
pub async fn find(meta: &MetaClient, name: &SnapshotName) -> Result<admin::Snapshot, Failure> {
    pick(&all(meta, Some(&name.volume)).await?, name).cloned()
}

/// Selects whichever snapshot has this name.
pub fn named(name: &SnapshotName) -> admin::SnapshotSelector {
    admin::SnapshotSelector {
        volume: VolumeSelector::name(&name.volume),
        name: name.name.clone(),
        layer: None,
    }
}

/// Selects this very snapshot, even if another one takes its name.
pub fn exactly(snapshot: &admin::Snapshot) -> admin::SnapshotSelector {
    admin::SnapshotSelector {
        volume: VolumeSelector::id(snapshot.volume_id),
        name: String::new(),
        layer: Some(snapshot.layer),
    }
}

/// Tells the user why a call takes long.
pub async fn explained<T>(ops: &Ops, call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    if let Ok(answer) = tokio::time::timeout(TIMEOUT_INTERVAL, &mut call).await {
        return answer;
    }
    ops.say("waiting for the volume's client and its replicas: this takes a minute if that client's host has died");
    call.await
}

/// A new UUID for a request that may be repeated.
pub fn request_id() -> String {
    cairn_proto::ids::ClientId(*cairn_trust::random()).to_string()
}

/// Takes snapshots of one instant. They are deleted after `lifetime`. `freeze` freezes the guests' file systems.
pub async fn take(
    ops: &Ops,
    names: &[SnapshotName],
    labels: BTreeMap<String, String>,
    lifetime: Option<Duration>,
    freeze: bool,
    timeout: Duration,
) -> Result<Vec<admin::Snapshot>, Failure> {
    for name in names {
        look_up_settled(ops, "take a snapshot of", &name.volume, Obstacle::Import).await?;
    }
    let request = admin::CreateSnapshotsRequest {
        snapshots: names.iter().map(named).collect(),
        id: request_id(),
        labels,
        freeze,
        lifetime_ms: lifetime.map(|it| it.as_millis().try_into().unwrap_or(u64::MAX)),
    };
    let answer = explained(ops, ops.meta.take_snapshots(request, timeout)).await;
    Ok(answer
        .map_err(|error| failed(&ops.meta, "take the snapshot".into(), &error))?
        .snapshots)
}

/// Takes a snapshot that a job needs for a moment. It expires if the job dies.
pub(crate) async fn take_temporary(
    ops: &Ops,
    volume: &str,
    prefix: &str,
    labels: BTreeMap<String, String>,
) -> Result<admin::Snapshot, Failure> {
    let name = SnapshotName {
        volume: volume.to_string(),
        name: format!("{prefix}-{:08x}", u32::from_le_bytes(*cairn_trust::random())),
    };
    let taken = take(ops, &[name], labels, Some(COPY_SNAPSHOT_LIFETIME), false, COPY_IO_BOUND)
        .await?
        .pop();
    taken.ok_or_else(|| Failure::failed("the metadata server's answer lacks the snapshot"))
}
