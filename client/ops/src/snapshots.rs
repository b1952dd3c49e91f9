//! Finding and taking snapshots.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use cairn_api::admin::VolumeSelector;
use cairn_api::{MetaClient, admin};

use crate::limits::{COPY_IO_BOUND, COPY_SNAPSHOT_LIFETIME, TIMEOUT_INTERVAL};
use crate::settle::{Obstacle, look_up_settled};
use crate::volumes::failed;
use crate::{Failure, FailureKind, Ops};

/// The full name of a snapshot, written as `VOLUME@NAME`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotName {
    /// Name of the volume to which the snapshot belongs.
    pub volume: String,
    /// Name of the snapshot within its volume.
    pub name: String,
}

impl SnapshotName {
    /// Parses `other` (`NAME` or `VOLUME@NAME`) as a snapshot of the volume named in `source`. Fails if it names
    /// another volume.
    pub(crate) fn parse_sibling(source: &str, other: &str) -> Result<SnapshotName, Failure> {
        let volume = source.split_once('@').map_or(source, |(volume, _)| volume);
        match other.split_once('@').unwrap_or((volume, other)) {
            (same, name) if same == volume => Ok(SnapshotName {
                volume: volume.into(),
                name: name.into(),
            }),
            _ => Err(Failure::usage(format!(
                "{other} is not a snapshot of volume `{volume}`"
            ))),
        }
    }
}

impl std::str::FromStr for SnapshotName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<SnapshotName, Self::Err> {
        let parts = text
            .split_once('@')
            .filter(|(volume, name)| !volume.is_empty() && !name.is_empty());
        let (volume, name) = parts.ok_or("expected a snapshot as VOLUME@NAME, for example demo@monday")?;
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

/// Lists the snapshots and bookmarks (markers that deleted snapshots leave for change tracking) of `volume`, or of all
/// volumes if it is `None`.
pub async fn all(meta: &MetaClient, volume: Option<&str>) -> Result<Vec<admin::Snapshot>, Failure> {
    let response = meta.all_snapshots(volume.and_then(VolumeSelector::name)).await;
    Ok(response
        .map_err(|error| failed(meta, "list snapshots".into(), &error))?
        .snapshots)
}

/// Finds the snapshot called `name` in `all`, the snapshot list of its volume. Also finds a bookmark (the marker that a
/// deleted snapshot leaves for change tracking).
pub fn pick<'a>(all: &'a [admin::Snapshot], name: &SnapshotName) -> Result<&'a admin::Snapshot, Failure> {
    all.iter()
        .find(|known| known.name == name.name && !known.hidden)
        .ok_or_else(|| {
            Failure::new(FailureKind::NotFound, format!("snapshot {name} not found")).hint(format!(
                "Run `cairn snapshot list {}` to see the existing snapshots.",
                name.volume
            ))
        })
}

/// Fetches the snapshot called `name` from the metadata servers. Also finds a bookmark (the marker that a deleted
/// snapshot leaves for change tracking).
pub async fn find(meta: &MetaClient, name: &SnapshotName) -> Result<admin::Snapshot, Failure> {
    pick(&all(meta, Some(&name.volume)).await?, name).cloned()
}

/// Returns a selector that identifies a snapshot by name.
pub fn by_name(name: &SnapshotName) -> admin::SnapshotSelector {
    admin::SnapshotSelector {
        volume: VolumeSelector::name(&name.volume),
        name: name.name.clone(),
        layer: None,
    }
}

/// Returns a selector that identifies `snapshot` by id, so that it stays valid if another snapshot takes over the name.
pub fn by_id(snapshot: &admin::Snapshot) -> admin::SnapshotSelector {
    admin::SnapshotSelector {
        volume: VolumeSelector::id(snapshot.volume_id),
        name: String::new(),
        layer: Some(snapshot.layer),
    }
}

/// Awaits `call`. If it is slow, notifies the user that it is waiting for the volume's client and replicas.
pub async fn with_wait_notice<T>(ops: &Ops, call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    if let Ok(response) = tokio::time::timeout(TIMEOUT_INTERVAL, &mut call).await {
        return response;
    }
    ops.notify(
        "waiting for the volume's client and replicas to respond: this takes about a minute if the client's \
         host is down",
    );
    call.await
}

/// Generates a UUID that makes retries of a request idempotent.
pub fn request_id() -> String {
    cairn_proto::ids::ClientId(*cairn_trust::random()).to_string()
}

/// Takes the snapshots `names`, all at the same point in time. They are deleted after `lifetime`, if given. If `freeze`
/// is set, the guests' file systems are frozen for the snapshot.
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
        snapshots: names.iter().map(by_name).collect(),
        id: request_id(),
        labels,
        freeze,
        lifetime_ms: lifetime.map(|it| it.as_millis().try_into().unwrap_or(u64::MAX)),
    };
    let response = with_wait_notice(ops, ops.meta.take_snapshots(request, timeout)).await;
    Ok(response
        .map_err(|error| failed(&ops.meta, "take the snapshot".into(), &error))?
        .snapshots)
}

/// Takes a temporary snapshot for a job. The snapshot expires by itself if the job dies.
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
    taken.ok_or_else(|| Failure::failed("the metadata server's response does not include the snapshot"))
}
