//! Requests to the metadata servers about snapshots and the origins of clones.

use cairn_api::{ClientError, Code, MetaClient, admin, internal};
use cairn_proto::ids::{Layer, Version, VolumeId};
use cairn_proto::units::ByteSize;
use cairn_proto::views::ViewTable;

use super::{Identity, OpenError, capability, description, devices, failed, group_configs, malformed, recovery};
use crate::core::api::{ChainEnd, DiskKind, Encryption, MetaError, MetaReply, Source, VolumeDescription};
use crate::driver::limits::READING_DEADLINE;
use crate::driver::unlock::Unlocker;
use crate::driver::volumes::DiskId;
use crate::keys::by_id;

/// The relation of a disk to a base snapshot or bookmark (the marker left by a deleted snapshot), which determines how
/// the blocks changed since that base are listed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BaseRelation {
    /// The disk descends from the base snapshot, which was taken at this position in the volume's sequence of writes.
    /// Blocks written after that position have changed since.
    Ancestor(Version),
    /// The base is a snapshot from which the disk does not descend, as after a rollback. Holds that snapshot's number,
    /// and the position in the volume's sequence of writes at which the two histories diverged.
    OtherBranch(Layer, Version),
    /// The base is a deleted snapshot, kept only as a bookmark, from which the disk does not descend. Changes since it
    /// can't be listed, because that would need the deleted snapshot's record of which blocks it wrote.
    Unusable,
}

impl BaseRelation {
    /// Returns the relation of the disk that shows `view` of `table` to the snapshot or bookmark `since`.
    pub fn of(table: &ViewTable, view: Layer, since: &admin::Snapshot) -> BaseRelation {
        let parted = since
            .view
            .and_then(|its| table.view(table.common_ancestor(view, Layer(its))?));
        match parted {
            Some(parted) if since.view == Some(parted.layer.0) => BaseRelation::Ancestor(Version::from_bits(since.cut)),
            Some(parted) if !since.bookmark && parted.layer != table.head() => {
                BaseRelation::OtherBranch(Layer(since.layer), parted.cut)
            }
            _ => BaseRelation::Unusable,
        }
    }
}

/// The snapshots and bookmarks (markers left by deleted snapshots) of a disk's volume, as possible bases for listing
/// the disk's changed blocks.
#[derive(Debug)]
pub struct Bases {
    /// Id of the volume or snapshot for which the list was requested.
    pub disk: DiskId,
    /// The volume's current name.
    pub volume: String,
    /// The possible bases for listing changed blocks: for each snapshot or bookmark, the part of its name after the
    /// `@`, and its relation to the disk.
    pub by_name: Vec<(String, BaseRelation)>,
}

/// Builds the selector for `VOLUME` or `VOLUME@SNAPSHOT`.
pub(in crate::driver) fn select_name(disk: &str) -> admin::SnapshotSelector {
    let (volume, name) = disk.split_once('@').unwrap_or((disk, ""));
    let by = Some(admin::volume_selector::By::Name(volume.to_string()));
    admin::SnapshotSelector {
        volume: Some(admin::VolumeSelector { by }),
        name: name.to_string(),
        layer: None,
    }
}

pub(in crate::driver) fn select_id((volume, snapshot): DiskId) -> admin::SnapshotSelector {
    admin::SnapshotSelector {
        volume: by_id(volume),
        name: String::new(),
        layer: snapshot.map(|layer| layer.0),
    }
}

async fn open(
    client: &MetaClient,
    disk: admin::SnapshotSelector,
) -> Result<internal::OpenSnapshotResponse, ClientError> {
    let response = client
        .open_snapshot(internal::OpenSnapshotRequest { snapshot: Some(disk) })
        .await?;
    recovery::adopt_incarnation(client, &response.incarnation);
    Ok(response)
}

/// Fetches the description of the snapshot `disk`, whose name is `VOLUME@SNAPSHOT`.
pub(super) async fn describe(
    client: &MetaClient,
    name: &str,
    disk: admin::SnapshotSelector,
) -> Result<VolumeDescription, OpenError> {
    let not_found = || OpenError::NotFound(name.to_string());
    let response = open(client, disk).await.map_err(|error| match error.code {
        Code::VolumeNotFound | Code::SnapshotNotFound | Code::InvalidName => not_found(),
        _ => OpenError::from(failed(error)),
    })?;
    let snapshot = response.snapshot.ok_or_else(not_found)?;
    let volume = description(&response.volume.unwrap_or_default())?;
    Ok(VolumeDescription {
        name: name.to_string(),
        size: ByteSize(snapshot.size_bytes),
        kind: DiskKind::Snapshot(Layer(snapshot.layer), Version::from_bits(snapshot.cut)),
        serial: volume.serial.of_snapshot(Layer(snapshot.layer)),
        ..volume
    })
}

/// Lists the names of the snapshots that can be opened, with the ids of their volumes. Stops after about
/// `LISTED_VOLUMES_MAX` entries.
pub(super) async fn catalogue(client: &MetaClient) -> Result<Vec<(String, VolumeId)>, MetaError> {
    let mut all = Vec::<admin::Snapshot>::new();
    let mut more = true;
    while more && all.len() <= super::LISTED_VOLUMES_MAX {
        let after = all.last().map(|it| admin::SnapshotKey {
            volume_id: it.volume_id,
            layer: it.layer,
        });
        let request = admin::ListSnapshotsRequest {
            after,
            ..Default::default()
        };
        let page = client.list_snapshots(request).await.map_err(failed)?;
        more = page.more && !page.snapshots.is_empty();
        all.extend(page.snapshots);
    }
    let disks = all.into_iter().filter(|it| !it.bookmark && !it.hidden);
    Ok(disks
        .map(|it| (format!("{}@{}", it.volume, it.name), VolumeId(it.volume_id)))
        .collect())
}

/// Decrypts the data key of a disk that is being opened. A host that lacks the key of a clone's origin snapshot fails
/// here, before it can take write access from a client that is able to serve the clone.
pub(super) async fn unlock(unlocker: &Unlocker<'_>, disk: VolumeDescription) -> Result<VolumeDescription, OpenError> {
    if disk.kind != DiskKind::Plain {
        sources(unlocker, (disk.id, None), true).await?;
    }
    unlocker.open(disk).await
}

/// Fetches the chain of snapshots from which `disk` reads, and unwraps their keys if `with_keys` is set.
pub(super) async fn sources(unlocker: &Unlocker<'_>, disk: DiskId, with_keys: bool) -> Result<MetaReply, MetaError> {
    let response = open(unlocker.meta, select_id(disk)).await.map_err(failed)?;
    let size_of_origin = |volume: &admin::Volume| volume.origin.as_ref().map(|origin| ByteSize(origin.size_bytes));
    let mut origin_size = size_of_origin(response.volume.as_ref().ok_or_else(|| malformed("volume"))?);
    if disk.1.is_some() && response.sources.is_empty() {
        return Err(malformed("snapshot"));
    }
    let mut chain = Vec::new();
    for source in response.sources {
        let volume = source.volume.unwrap_or_default();
        let described = description(&volume)?;
        if source.groups.len() < usize::from(described.layout.group_count(source.size_bytes)) {
            return Err(malformed("list of groups"));
        }
        let key = if with_keys {
            unlocker.committed(&volume).await?
        } else {
            None
        };
        origin_size = size_of_origin(&volume);
        chain.push(Source {
            volume: described.id,
            layer: Layer(source.layer),
            cut: Version::from_bits(source.cut),
            size: ByteSize(source.size_bytes),
            encryption: key.map_or(described.encryption, Encryption::Unlocked),
            capability: capability(&source.capability)?,
            layout: described.layout,
            groups: group_configs(source.groups)?,
            devices: devices(&source.devices)?,
        });
    }
    let end = ChainEnd::of(origin_size, response.origin_gone);
    Ok(MetaReply::Sources { chain, end })
}

pub(super) async fn bases(client: &MetaClient, disk: admin::SnapshotSelector) -> Result<Bases, MetaError> {
    let response = open(client, disk).await.map_err(failed)?;
    let table = ViewTable::from_bytes(&response.table).map_err(|_| malformed("table"))?;
    let volume = response.volume.unwrap_or_default();
    let disk = (VolumeId(volume.id), response.snapshot.map(|it| Layer(it.layer)));
    let view = disk.1.unwrap_or(table.head());
    let all = client.all_snapshots(by_id(disk.0)).await.map_err(failed)?;
    let by_name = all
        .snapshots
        .iter()
        .filter(|it| !it.hidden)
        .map(|it| (it.name.clone(), BaseRelation::of(&table, view, it)));
    Ok(Bases {
        disk,
        volume: volume.name,
        by_name: by_name.collect(),
    })
}

/// Reports the open snapshots to the metadata servers. Errors are only logged: another report follows, or the previous
/// one expires.
pub(super) async fn report(client: MetaClient, identity: &Identity, open: &[(VolumeId, Layer)]) {
    let request = internal::ReportReadingRequest {
        client_id: identity.client.0.to_vec(),
        address: identity.description.clone(),
        open: open
            .iter()
            .map(|(volume, layer)| admin::SnapshotKey {
                volume_id: volume.0,
                layer: layer.0,
            })
            .collect(),
    };
    if let Err(error) = client.with_deadline(READING_DEADLINE).report_reading(request).await {
        tracing::debug!(%error, "can't report open snapshots to the metadata servers");
    }
}
