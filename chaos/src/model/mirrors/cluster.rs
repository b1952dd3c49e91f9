//! One cluster: production's metadata state, and stand-ins for its leader, repair workers and devices.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_meta::state::access::Caller;
use cairn_meta::state::command::{
    Attach, Command, CreateSnapshots, Detach, DiscardFound, FinishRecovery, InitCluster, Logged, NoteFound,
    NumberLayers, VolumeRef,
};
use cairn_meta::state::history::{ClosedHead, NewSnapshot, SnapshotOptions};
use cairn_meta::state::mirrors::{Mirror, MirrorRole};
use cairn_meta::state::model::Volume;
use cairn_meta::state::recovery::RecoveryParams;
use cairn_meta::state::{Refusal, State};
use cairn_proto::ids::{ClientId, ClusterId, ClusterIncarnation, Generation, Layer, VolumeId};
use cairn_proto::keys::SecretKey;
use cairn_proto::level::FEATURE_LEVEL;
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;
use cairn_proto::views::StampedTable;
use cairn_proto::volume_report::VolumeReport;

use super::replicas::{DiskView, Replicas};
use crate::model::initiators::meta::node;

/// The name of the mirror under test.
pub(super) const MIRROR: &str = "shop";
/// The name under which each cluster knows the other.
pub(super) const PEER: &str = "peer";
pub(super) const GUEST: ClientId = ClientId([0xfe; 16]);
const REPAIR_WORKER: ClientId = ClientId([0xff; 16]);
const START_UNIX_MS: u64 = 1_800_000_000_000;

pub(super) struct Cluster {
    id: ClusterId,
    pub(super) state: State,
    /// The last backup of the metadata. Empty if there is none.
    pub(super) backup: State,
    pub(super) now_ms: u64,
    /// Whether the cluster has changed since the checker last examined it.
    pub(super) is_changed: bool,
    replicas: BTreeMap<VolumeId, Replicas>,
    planted: Planted,
}

impl Cluster {
    pub(super) fn new(number: u8, planted: Planted) -> Cluster {
        let id = ClusterId([number; 16]);
        let mut cluster = Cluster {
            id,
            state: State::default(),
            backup: State::default(),
            now_ms: START_UNIX_MS,
            is_changed: false,
            replicas: BTreeMap::new(),
            planted,
        };
        cluster.state.plant(planted);
        let init = InitCluster {
            cluster: id,
            incarnation: Default::default(),
            feature_level: FEATURE_LEVEL.0,
        };
        for command in [init.into(), node(1), node(2), node(3)] {
            cluster.apply(command).expect("a new cluster accepts its nodes");
        }
        cluster
    }

    pub(super) fn apply(&mut self, command: impl Into<Command>) -> Result<(), Refusal> {
        self.apply_as(None, command.into())
    }

    pub(super) fn apply_as(&mut self, by: Option<&Caller>, command: Command) -> Result<(), Refusal> {
        self.now_ms += 1;
        self.state.apply(&Logged {
            time_ms: self.now_ms,
            by: by.cloned(),
            command,
        })?;
        self.is_changed = true;
        for id in self.state.volumes().keys() {
            self.replicas.entry(*id).or_default();
        }
        Ok(())
    }

    /// Applies an operator's command. If the command is refused as busy, fences the running round, brings the mirror's
    /// volumes to rest (detached, with equal replicas), and tries again.
    pub(super) fn apply_at_rest(&mut self, command: impl Into<Command>) -> Result<(), Refusal> {
        let command = command.into();
        match self.apply(command.clone()) {
            Err(refusal) if refusal.code == Code::Busy => {}
            result => return result,
        }
        if let Some(fence) = self.state.due_fence(MIRROR) {
            self.apply(fence)?;
        }
        self.settle_members()?;
        self.apply(command)
    }

    pub(super) fn mirror(&self) -> Option<&Mirror> {
        self.state.mirrors().get(MIRROR)
    }

    pub(super) fn has_role(&self, role: MirrorRole) -> bool {
        self.mirror().is_some_and(|it| it.role == role)
    }

    pub(super) fn members(&self) -> Vec<VolumeId> {
        self.mirror()
            .iter()
            .flat_map(|it| it.members.values().copied())
            .collect()
    }

    pub(super) fn volume(&self, id: VolumeId) -> &Volume {
        &self.state.volumes()[&id]
    }

    pub(super) fn view(&self, id: VolumeId, layer: Layer) -> DiskView<'_> {
        DiskView {
            volume: self.volume(id),
            replicas: &self.replicas[&id],
            layer,
        }
    }

    /// Returns the current contents of a volume. The clones of drills are never written, and so equal their origins.
    pub(super) fn head(&self, id: VolumeId) -> DiskView<'_> {
        match self
            .volume(id)
            .history
            .origin
            .filter(|it| self.state.volumes().contains_key(&it.volume))
        {
            Some(origin) => self.view(origin.volume, origin.layer),
            None => self.view(id, self.volume(id).layer),
        }
    }

    /// Returns a volume's record and its devices, in order to run a request on them. If the volume has a holder, the
    /// devices first get the current descriptor and view table, as a real holder would send them.
    pub(super) fn devices(&mut self, id: VolumeId) -> (&Volume, &mut Replicas) {
        self.is_changed = true;
        let volume = &self.state.volumes()[&id];
        let replicas = self.replicas.entry(id).or_default();
        if volume.holder.is_some() && !replicas.is_current(volume) {
            replicas.delivered = Some(volume.clone());
        }
        (volume, replicas)
    }

    pub(super) fn has_guest(&self, id: VolumeId) -> bool {
        self.volume(id).holder.as_ref().is_some_and(|it| it.client == GUEST)
    }

    /// Returns whether the devices accept the requests of this attachment, which the metadata may have revoked.
    pub(super) fn accepts(&self, id: VolumeId, generation: Generation) -> bool {
        self.state.volumes().contains_key(&id) && self.replicas[&id].sealed == generation
    }

    pub(super) fn attach(
        &mut self,
        by: Option<&Caller>,
        id: VolumeId,
        client: ClientId,
    ) -> Result<Generation, Refusal> {
        let mut attach = Attach {
            volume: VolumeRef::Id(id),
            client,
            address: String::new(),
            force: false,
            repair_worker: client == REPAIR_WORKER,
            displace: self.state.generation_of(id).filter(|_| client == REPAIR_WORKER),
            after: None,
            turn: None,
            device: None,
            process: Default::default(),
        };
        attach.process.level = FEATURE_LEVEL;
        self.apply_as(by, attach.into())?;
        let (volume, replicas) = self.devices(id);
        replicas.seal(volume.generation);
        Ok(volume.generation)
    }

    /// Detaches the client whose generation the volume's devices currently accept.
    pub(super) fn detach(&mut self, by: Option<&Caller>, id: VolumeId, replicas_equal: bool) -> Result<(), Refusal> {
        let (volume, replicas) = self.devices(id);
        let detach = Detach {
            volume: VolumeRef::Id(id),
            generation: replicas.sealed,
            replicas_equal,
            revision: volume.revision,
            table_revision: Some(volume.history.table.revision()),
            next_write: Some(replicas.next_version().seq().get()),
        };
        self.apply_as(by, detach.into())
    }

    pub(super) fn stop_guest(&mut self, id: VolumeId) -> Result<(), Refusal> {
        if self.has_guest(id) {
            self.detach(None, id, true)
        } else {
            Ok(())
        }
    }

    pub(super) fn stop_guests(&mut self) -> Result<(), Refusal> {
        self.members().into_iter().try_for_each(|id| self.stop_guest(id))
    }

    /// Brings the devices of a volume up to date, through its holder or a repair worker.
    pub(super) fn repair(&mut self, id: VolumeId) -> Result<(), Refusal> {
        if self.devices(id).0.holder.is_some() {
            return Ok(());
        }
        self.attach(None, id, REPAIR_WORKER)?;
        self.detach(None, id, true)
    }

    pub(super) fn settle(&mut self, id: VolumeId) -> Result<(), Refusal> {
        if self.volume(id).is_at_rest() {
            Ok(())
        } else {
            self.repair(id)
        }
    }

    pub(super) fn settle_members(&mut self) -> Result<(), Refusal> {
        self.members().into_iter().try_for_each(|id| self.settle(id))
    }

    /// Takes snapshots at one instant, as the leader's snapshot job does.
    pub(super) fn take_snapshots(
        &mut self,
        names: Vec<(VolumeId, String)>,
        details: SnapshotOptions,
    ) -> Result<(), Refusal> {
        let mut snapshots = Vec::new();
        for (id, name) in names {
            self.state.find(&VolumeRef::Id(id))?;
            self.settle(id)?;
            let Volume {
                generation,
                layer,
                size_bytes,
                ..
            } = *self.volume(id);
            let mut closed = None;
            if self.has_guest(id) {
                self.apply(NumberLayers {
                    volumes: vec![(id, generation)],
                })?;
                let (volume, replicas) = self.devices(id);
                closed = Some(ClosedHead {
                    number: volume.history.last_number,
                    cut: replicas.next_version(),
                    size_bytes,
                });
            }
            snapshots.push(NewSnapshot {
                volume: id,
                name,
                generation,
                head: layer,
                closed,
            });
        }
        self.apply(CreateSnapshots { snapshots, details })
    }

    /// Returns the volumes whose devices lack the current descriptor and table.
    pub(super) fn undelivered(&self) -> Vec<VolumeId> {
        let volumes = self.state.volumes().iter();
        volumes
            .filter(|(id, it)| !self.replicas[id].is_current(it))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns whether a recovery of the metadata can find a received point on the devices. That is so if, for each
    /// volume of the mirror, both meta and the devices record a received point with as many volumes as the mirror has
    /// now. The volumes need not record the same point.
    pub(super) fn has_delivered_points(&self) -> bool {
        let members = self.members();
        let follows = |volume: &Volume| {
            let last = volume
                .mirror
                .as_ref()
                .filter(|it| it.is_follower && !it.is_retired)
                .and_then(|it| it.last);
            last.is_some_and(|it| !it.is_unreplicated && it.volumes as usize == members.len())
        };
        let is_delivered = |id: &VolumeId| self.replicas[id].delivered.as_ref().is_some_and(follows);
        !members.is_empty() && members.iter().all(|id| follows(self.volume(*id)) && is_delivered(id))
    }

    /// Simulates the loss of the metadata, which also ends the guests' attachments, and runs production's recovery from
    /// the backup and the devices.
    pub(super) fn recover(&mut self) -> Result<(), Refusal> {
        let volumes = Vec::from_iter(self.state.volumes().keys().filter_map(|id| self.report(*id)));
        let devices = Vec::from_iter(self.state.devices().keys().copied());
        let incarnation = ClusterIncarnation::at(self.now_ms / 1000, 0);
        self.state = std::mem::take(&mut self.backup).recover(RecoveryParams {
            cluster: self.id,
            incarnation,
            members: BTreeMap::new(),
            time_ms: self.now_ms,
            source_ms: 0,
            program_level: FEATURE_LEVEL,
            planted: Planted::Nothing,
        })?;
        self.state.plant(self.planted);
        for (device, number) in devices.into_iter().zip(1..) {
            self.apply(node(number))?;
            self.apply(NoteFound {
                level: Level::FIRST,
                device,
                incarnation,
                volumes: volumes.clone(),
                last: true,
            })?;
        }
        self.apply(FinishRecovery {
            lost: Vec::new(),
            accept_loss: Vec::new(),
        })?;
        // A volume that was deleted after the backup keeps its name until the operator discards it.
        for volume in Vec::from_iter(self.state.discovered().keys().copied()) {
            self.apply(DiscardFound { volume })?;
        }
        Ok(())
    }

    fn report(&self, id: VolumeId) -> Option<VolumeReport> {
        let replicas = &self.replicas[&id];
        let record = replicas.delivered.as_ref()?;
        let mut table = StampedTable {
            table: record.history.table.clone(),
            ..StampedTable::default()
        };
        table.stamp.generation = replicas.sealed;
        Some(VolumeReport {
            volume: id,
            sealed: replicas.sealed,
            descriptor: Some(record.descriptor(id, &SecretKey::from_seed(&[1; 32]), self.id, self.state.incarnation())),
            groups: self
                .state
                .groups_of(id)
                .map(|(index, group)| (index, group.config()))
                .collect(),
            table: Some(table),
        })
    }
}
