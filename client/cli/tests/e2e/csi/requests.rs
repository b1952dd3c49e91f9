//! Valid requests, and short ways to send them.

use std::collections::BTreeMap;
use std::fmt::Debug;

use cairn_csi::capability::Mode;
use cairn_csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use cairn_csi::v1::*;
use tonic::{Code, Status};

use super::{Client, block};

pub(super) const MIB: i64 = 1 << 20;

/// The request of a call.
pub(super) trait Rpc: prost::Message + Clone + Debug + 'static {
    type Response: prost::Message + Default + PartialEq + Debug + 'static;
    const NAME: &'static str;

    fn but(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut changed = self.clone();
        change(&mut changed);
        changed
    }
}

macro_rules! calls {
    ($($service:ident { $($request:ident $response:ident)* })*) => {$($(
        impl Rpc for $request {
            type Response = $response;
            const NAME: &'static str = concat!(stringify!($service), "/", stringify!($request));
        }
    )*)*};
}

calls! {
    Identity {
        GetPluginInfoRequest GetPluginInfoResponse
        ProbeRequest ProbeResponse
    }
    Controller {
        CreateVolumeRequest CreateVolumeResponse
        DeleteVolumeRequest DeleteVolumeResponse
        ControllerExpandVolumeRequest ControllerExpandVolumeResponse
        ControllerGetVolumeRequest ControllerGetVolumeResponse
        ListVolumesRequest ListVolumesResponse
        ValidateVolumeCapabilitiesRequest ValidateVolumeCapabilitiesResponse
        GetCapacityRequest GetCapacityResponse
        CreateSnapshotRequest CreateSnapshotResponse
        DeleteSnapshotRequest DeleteSnapshotResponse
        ListSnapshotsRequest ListSnapshotsResponse
    }
    GroupController {
        CreateVolumeGroupSnapshotRequest CreateVolumeGroupSnapshotResponse
        DeleteVolumeGroupSnapshotRequest DeleteVolumeGroupSnapshotResponse
        GetVolumeGroupSnapshotRequest GetVolumeGroupSnapshotResponse
    }
    Node {
        NodeStageVolumeRequest NodeStageVolumeResponse
        NodeUnstageVolumeRequest NodeUnstageVolumeResponse
        NodePublishVolumeRequest NodePublishVolumeResponse
        NodeUnpublishVolumeRequest NodeUnpublishVolumeResponse
        NodeGetVolumeStatsRequest NodeGetVolumeStatsResponse
        NodeExpandVolumeRequest NodeExpandVolumeResponse
    }
}

impl Client {
    pub(super) fn send<R: Rpc>(&self, request: &R) -> Result<R::Response, Status> {
        self.call(R::NAME.trim_end_matches("Request"), request.clone())
    }

    /// Makes a call twice. It must succeed with the same answer.
    #[track_caller]
    pub(super) fn twice<R: Rpc>(&self, request: &R) -> R::Response {
        let first = self.send(request).unwrap();
        assert_eq!(self.send(request).unwrap(), first, "{request:?}");
        first
    }

    #[track_caller]
    pub(super) fn refuses<R: Rpc>(&self, request: &R, code: Code, words: &str) {
        let answer = self.send(request);
        let is_so = answer
            .as_ref()
            .is_err_and(|it| it.code() == code && it.message().contains(words));
        assert!(is_so, "{request:?} should be {code:?} with `{words}`: {answer:?}");
    }

    /// Creates a volume, and returns its id.
    #[track_caller]
    pub(super) fn made(&self, request: &CreateVolumeRequest) -> String {
        let volume = self.twice(request).volume.unwrap();
        assert_eq!(volume.content_source, request.volume_content_source);
        volume.volume_id
    }

    /// Takes a snapshot, and returns its id.
    #[track_caller]
    pub(super) fn taken(&self, name: &str, volume: &str) -> String {
        let taken = self.twice(&snapshot(name, volume)).snapshot.unwrap();
        assert!(taken.ready_to_use && taken.creation_time.is_some() && taken.source_volume_id == volume);
        taken.snapshot_id
    }

    /// The ids on a page of volumes, and the next token.
    pub(super) fn volumes(&self, max_entries: i32, token: &str) -> (Vec<String>, String) {
        let page = self
            .send(&ListVolumesRequest {
                max_entries,
                starting_token: token.into(),
            })
            .unwrap();
        (
            page.entries
                .into_iter()
                .map(|it| it.volume.unwrap().volume_id)
                .collect(),
            page.next_token,
        )
    }

    /// The ids of all snapshots that pass these filters. It asks for two at a time.
    pub(super) fn snapshots(&self, volume: &str, snapshot: &str) -> Vec<String> {
        let mut request = ListSnapshotsRequest {
            max_entries: 2,
            source_volume_id: volume.into(),
            snapshot_id: snapshot.into(),
            ..Default::default()
        };
        let mut ids = Vec::new();
        loop {
            let page = self.send(&request).unwrap();
            let count = page.entries.len();
            ids.extend(page.entries.into_iter().map(|it| it.snapshot.unwrap().snapshot_id));
            assert!(count == 2 || (count < 2 && page.next_token.is_empty()), "{ids:?}");
            if page.next_token.is_empty() {
                return ids;
            }
            request.starting_token = page.next_token;
        }
    }
}

pub(super) fn range(required_bytes: i64, limit_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange {
        required_bytes,
        limit_bytes,
    })
}

/// Reads `KEY=VALUE KEY=VALUE`.
pub(super) fn texts(line: &str) -> BTreeMap<String, String> {
    let pairs = line.split_whitespace().map(|it| it.split_once('=').unwrap());
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

/// For a raw volume of 4 MiB.
pub(super) fn create(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: range(4 * MIB, 0),
        volume_capabilities: vec![block(Mode::SingleNodeWriter)],
        ..Default::default()
    }
}

pub(super) fn clone(name: &str, volume: &str) -> CreateVolumeRequest {
    create_from(
        name,
        Type::Volume(VolumeSource {
            volume_id: volume.into(),
        }),
    )
}

pub(super) fn restore(name: &str, snapshot: &str) -> CreateVolumeRequest {
    create_from(
        name,
        Type::Snapshot(SnapshotSource {
            snapshot_id: snapshot.into(),
        }),
    )
}

fn create_from(name: &str, source: Type) -> CreateVolumeRequest {
    create(name).but(|it| it.volume_content_source = Some(VolumeContentSource { r#type: Some(source) }))
}

pub(super) fn delete(volume: &str) -> DeleteVolumeRequest {
    DeleteVolumeRequest {
        volume_id: volume.into(),
    }
}

pub(super) fn get(volume: &str) -> ControllerGetVolumeRequest {
    ControllerGetVolumeRequest {
        volume_id: volume.into(),
    }
}

pub(super) fn expand(volume: &str, bytes: i64) -> ControllerExpandVolumeRequest {
    ControllerExpandVolumeRequest {
        volume_id: volume.into(),
        capacity_range: range(bytes, 0),
        volume_capability: None,
    }
}

pub(super) fn snapshot(name: &str, volume: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest {
        name: name.into(),
        source_volume_id: volume.into(),
        ..Default::default()
    }
}

pub(super) fn delete_snapshot(snapshot: &str) -> DeleteSnapshotRequest {
    DeleteSnapshotRequest {
        snapshot_id: snapshot.into(),
    }
}

pub(super) fn group(name: &str, volumes: &[&str]) -> CreateVolumeGroupSnapshotRequest {
    CreateVolumeGroupSnapshotRequest {
        name: name.into(),
        source_volume_ids: volumes.iter().map(|it| it.to_string()).collect(),
        ..Default::default()
    }
}

pub(super) fn delete_group(group: &VolumeGroupSnapshot) -> DeleteVolumeGroupSnapshotRequest {
    DeleteVolumeGroupSnapshotRequest {
        group_snapshot_id: group.group_snapshot_id.clone(),
        snapshot_ids: group.snapshots.iter().map(|it| it.snapshot_id.clone()).collect(),
    }
}
