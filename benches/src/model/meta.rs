//! A stand-in for the metadata service. Each volume has one group with a replica on every node, and only the snapshots
//! of volume 0 ever change.

use anyhow::Context as _;
use cairn_client::core::api::{
    DeviceEntry, Grant, GroupConfig, Lineage, MetaCall, MetaError, MetaReply, MetaRequest, SizedDescriptor,
    VolumeDescription,
};
use cairn_proto::capability::{self, Capability, ClusterKey, Rights};
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::identity::Serial;
use cairn_proto::ids::{
    ClusterId, DeviceId, DeviceUuid, Epoch, Generation, GroupId, GroupIndex, Incarnation, Layer, Revision, Version,
    VolumeId,
};
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::limits::VOLUME_BYTES_MAX;
use cairn_proto::message::Holder;
use cairn_proto::qos::Share;
use cairn_proto::quorum::Quorums;
use cairn_proto::signed::{OriginUse, TableProof};
use cairn_proto::tasks::{Step, Task, VolumeViews};
use cairn_proto::units::ByteSize;
use cairn_proto::views::ViewTable;

use super::script::Setup;

pub(super) const CLUSTER: ClusterId = ClusterId([1; 16]);
pub(super) const KEY: ClusterKey = ClusterKey([3; 32]);
pub(super) const EPOCH: Epoch = Epoch(1);
/// Number of volumes that guests use.
pub(super) const VOLUMES: usize = 3;
const REVISION: Revision = Revision(1);

pub(super) fn device_id(node: usize) -> DeviceId {
    DeviceId {
        uuid: DeviceUuid([node as u8 + 1; 16]),
        incarnation: Incarnation(1),
    }
}

pub(super) fn node_of(device: DeviceId) -> usize {
    usize::from(device.uuid.0[0]) - 1
}

pub(super) fn volume_id(volume: usize) -> VolumeId {
    VolumeId(volume as u64 + 1)
}

pub(super) fn holder_of(volume: VolumeId) -> Holder {
    let generation = Generation::new(1).expect("not zero");
    Holder { volume, generation }
}

pub(super) fn group_of(volume: VolumeId) -> GroupId {
    let index = GroupIndex(0);
    GroupId { volume, index }
}

pub(super) struct Meta {
    setup: Setup,
    /// The snapshots of volume 0.
    table: ViewTable,
    /// Number of the last attempt to take a snapshot of volume 0.
    last_number: Layer,
}

impl Meta {
    pub(super) fn new(setup: &Setup) -> Meta {
        Meta {
            setup: setup.clone(),
            table: ViewTable::default(),
            last_number: Layer(0),
        }
    }

    pub(super) fn description(&self, volume: usize) -> VolumeDescription {
        VolumeDescription {
            id: volume_id(volume),
            name: format!("volume-{volume}"),
            serial: Serial::derive(b"disk"),
            size: ByteSize(self.setup.volume_bytes(volume)),
            layout: Layout::fixed(1),
            replicas: self.setup.nodes,
            quorums: Quorums {
                write_quorum: self.setup.nodes / 2 + 1,
                allow_single_replica: false,
                change: None,
            },
            layer: Layer(0),
            checksum: ChecksumAlgorithm::Xxh3,
            kind: Default::default(),
            turn: Default::default(),
            guest: None,
            allows_unnamed_writers: false,
            encryption: Default::default(),
        }
    }

    pub(super) fn config(&self, volume: VolumeId) -> GroupConfig {
        let config = GroupConfig {
            epoch: EPOCH,
            in_sync: (0..usize::from(self.setup.nodes)).map(device_id).collect(),
            ..GroupConfig::default()
        };
        config.sign(&KEY.root(), CLUSTER, group_of(volume), Layout::fixed(1), false)
    }

    pub(super) fn capability(&self, volume: VolumeId) -> Capability {
        let generation = holder_of(volume).generation;
        let floor_iops = if volume == volume_id(0) { self.setup.floor } else { 0 };
        let grant = capability::Grant {
            share: Share { floor_iops, weight: 0 },
            ..capability::Grant::of_any_size(volume, generation, Rights::Write, Fingerprint([0; 32]))
        };
        grant.sign(&KEY.root(), CLUSTER)
    }

    /// Grants and releases volumes. For all other calls the service is down, which attached volumes tolerate.
    pub(super) fn respond(&self, request: &MetaRequest) -> Result<MetaReply, MetaError> {
        match request.call {
            MetaCall::Attach | MetaCall::AttachFree => Ok(self.attach(request.id)),
            MetaCall::Detach { .. } => Ok(MetaReply::Detached),
            _ => Err(MetaError::Unreachable("the model has no metadata servers".to_string())),
        }
    }

    fn attach(&self, volume: VolumeId) -> MetaReply {
        let entry = |node| DeviceEntry {
            device: device_id(node),
            addresses: vec![format!("node-{node}:7402")],
            ..DeviceEntry::default()
        };
        MetaReply::Attached {
            lineage: Box::new(Lineage::default()),
            descriptor: SizedDescriptor {
                descriptor: Descriptor::sign(&KEY.root(), CLUSTER, volume, (Default::default(), REVISION), &[]),
                size: ByteSize(VOLUME_BYTES_MAX),
            },
            grant: Grant {
                generation: holder_of(volume).generation,
                capability: self.capability(volume),
            },
            groups: vec![self.config(volume)],
            devices: (0..usize::from(self.setup.nodes)).map(entry).collect(),
        }
    }

    /// Returns a task for the holder of volume 0, with the present snapshots.
    pub(super) fn task(&self, step: Step) -> Task {
        let holder = holder_of(volume_id(0));
        let views = VolumeViews {
            table: self.table.clone(),
            last_number: self.last_number,
            extent_bytes: self.setup.volume_bytes(0),
            proof: Box::new(TableProof {
                last_number: self.last_number,
                origin: OriginUse::None,
                ..TableProof::default()
            }),
            ..VolumeViews::default()
        };
        Task {
            volume: holder.volume,
            generation: holder.generation,
            revision: REVISION,
            views: views.sign(&KEY.root(), CLUSTER, holder),
            step,
        }
    }

    pub(super) fn begin_snapshot(&mut self) {
        self.last_number.0 += 1;
    }

    pub(super) fn commit_snapshot(&mut self, cut: Version) -> anyhow::Result<()> {
        self.table = self.table.snapshot(self.last_number, cut)?;
        Ok(())
    }

    pub(super) fn delete_oldest_snapshot(&mut self) -> anyhow::Result<()> {
        let oldest = self.table.committed().first().context("volume 0 has no snapshot")?;
        self.table = self.table.delete(oldest.layer)?;
        Ok(())
    }
}
