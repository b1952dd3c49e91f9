//! Keys in the simulator: real signatures by the root key, a key fingerprint for each process, and an attacker that
//! replays stolen capabilities.
//!
//! TLS is not simulated. A node learns the peer's identity from the simulated network, as it would from a handshake.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use cairn_meta::state::model::{Group, Volume};
use cairn_proto::capability::{Capability, Grant, Rights};
use cairn_proto::card::DeviceCard;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::{
    ClientId, ClusterId, ClusterIncarnation, CommitSeq, DeviceId, Generation, GroupId, GroupIndex, Layer, VolumeId,
};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::{ClusterKey, Fingerprint, Roots, SecretKey};
use cairn_proto::layout::Layout;
use cairn_proto::message::{Hello, Holder, Message, PeerLimits, Purpose, Release, Seal, features};
use cairn_proto::replication::GroupConfig;
use cairn_proto::tasks::VolumeViews;
use cairn_proto::units::ByteSize;
use cairn_storage_node::host::RemotePeer;
use cairn_testkit::rng::Rng;

use super::actors::node_at;
use super::process::Process;

/// Signs the capabilities and records that the metadata service would sign. Results are cached, because signing is
/// slow.
#[derive(Debug)]
pub struct Signer {
    root: SecretKey,
    cluster: ClusterId,
    /// Whether capabilities name the volume's size, so that a holder needs a new one when the volume grows.
    is_exact: bool,
    capabilities: RefCell<BTreeMap<VolumeId, Capability>>,
    readers: RefCell<Vec<Capability>>,
    configs: RefCell<BTreeMap<GroupId, GroupConfig>>,
    descriptors: RefCell<BTreeMap<VolumeId, Descriptor>>,
    cards: RefCell<BTreeMap<(DeviceId, Process), Arc<DeviceCard>>>,
}

impl Signer {
    /// Creates the signer of a seed's cluster.
    pub fn new(seed: u64, key: &ClusterKey, cluster: ClusterId) -> Signer {
        Signer {
            root: key.root(),
            cluster,
            is_exact: Rng::stream(seed, "chunks").chance(1, 2),
            capabilities: RefCell::default(),
            readers: RefCell::default(),
            configs: RefCell::default(),
            descriptors: RefCell::default(),
            cards: RefCell::default(),
        }
    }

    /// Returns the root keys with which nodes verify signatures.
    pub fn roots(&self) -> Roots {
        self.root.public().into()
    }

    /// Returns the capability of `holder` to write a volume under its last generation.
    pub fn capability(&self, id: VolumeId, volume: &Volume, holder: Process, of: ClusterIncarnation) -> Capability {
        let mut grant = Grant::of_any_size(id, volume.generation, Rights::Write, remote(holder).key);
        // Half of the volumes stand for those of tenants with their own exports.
        grant.is_trusted = id.0 % 2 == 1;
        grant.incarnation = of;
        grant.share = volume.qos.effective().share;
        if self.is_exact {
            grant.chunks = ByteSize(volume.size_bytes).chunks() as u32;
        }
        let mut signed = self.capabilities.borrow_mut();
        if signed.get(&id).is_none_or(|last| **last != grant) {
            signed.insert(id, grant.sign(&self.root, self.cluster));
        }
        signed[&id]
    }

    /// Returns the capability of `reader` to read a volume while another client holds it.
    pub fn right_to_probe(&self, id: VolumeId, volume: &Volume, reader: Process, of: ClusterIncarnation) -> Capability {
        self.sign_for_reader(
            Grant::of_any_size(id, volume.generation, Rights::Read, remote(reader).key),
            of,
        )
    }

    /// Returns the capability of `reader` to read a snapshot.
    pub fn right_to_read(&self, id: VolumeId, layer: Layer, reader: Process, of: ClusterIncarnation) -> Capability {
        self.sign_for_reader(
            Grant::of_any_size(id, Generation::NONE, Rights::Snapshot(layer), remote(reader).key),
            of,
        )
    }

    fn sign_for_reader(&self, mut grant: Grant, of: ClusterIncarnation) -> Capability {
        grant.incarnation = of;
        let mut signed = self.readers.borrow_mut();
        let known = signed.iter().copied().find(|known| **known == grant);
        known.unwrap_or_else(|| {
            let new = grant.sign(&self.root, self.cluster);
            signed.push(new);
            new
        })
    }

    /// Returns the signed configurations of all groups of a volume.
    pub fn configs(&self, id: VolumeId, volume: &Volume, groups: &[Group]) -> Vec<GroupConfig> {
        let terms = (volume.layout, !volume.history.table.is_first());
        let ids = (0..).map(|index| GroupId {
            volume: id,
            index: GroupIndex(index),
        });
        groups
            .iter()
            .zip(ids)
            .map(|(group, id)| self.config(id, group, Some(terms)))
            .collect()
    }

    /// Returns the signed configuration of a group. `terms` is the volume's layout and the flag `has_table`, which the
    /// signature also covers. If it is `None`, they are taken from the group's previous signed configuration.
    pub fn config(&self, id: GroupId, group: &Group, terms: Option<(Layout, bool)>) -> GroupConfig {
        let mut signed = self.configs.borrow_mut();
        let last = signed
            .get(&id)
            .and_then(|last| last.proof.as_ref())
            .map(|proof| (proof.layout, proof.has_table));
        let terms = terms.or(last).expect("a holder knows the groups that it changes");
        if last != Some(terms) || signed[&id].unsigned() != group.config() {
            signed.insert(id, group.config().sign(&self.root, self.cluster, id, terms.0, terms.1));
        }
        signed[&id].clone()
    }

    /// Signs a volume's table of snapshots (its views) for the holder of `generation`.
    pub fn views(&self, volume: VolumeId, generation: Generation, views: VolumeViews) -> VolumeViews {
        views.sign(&self.root, self.cluster, Holder { volume, generation })
    }

    /// Returns the signed descriptor of a volume: its name, size and settings, as its devices store them.
    pub fn descriptor(&self, id: VolumeId, volume: &Volume, of: ClusterIncarnation) -> Descriptor {
        let mut signed = self.descriptors.borrow_mut();
        if signed
            .get(&id)
            .is_none_or(|last| last.order_key() != (of, volume.revision))
        {
            signed.insert(id, volume.descriptor(id, &self.root, self.cluster, of));
        }
        signed[&id].clone()
    }

    /// Returns the signed announcement (card) of the metadata `incarnation` that a recovery has created.
    pub fn incarnation(&self, incarnation: ClusterIncarnation) -> IncarnationCard {
        IncarnationCard::sign(&self.root, self.cluster, incarnation, &[])
    }

    /// Returns the signed record (card) of a device's address and its node's key. `None` if no node has the address.
    pub fn card(&self, device: DeviceId, address: &str) -> Option<Arc<DeviceCard>> {
        let node = node_at(address)?;
        let sign = || DeviceCard::sign(&self.root, self.cluster, device, &[remote(node).key], address).into();
        Some(
            self.cards
                .borrow_mut()
                .entry((device, node))
                .or_insert_with(sign)
                .clone(),
        )
    }
}

/// Returns the identity that a device would learn from a handshake with `process`. A repair worker has the key of its
/// node.
pub fn remote(process: Process) -> RemotePeer {
    let owner = match process {
        Process::RepairWorker(index) => Process::Node(index),
        other => other,
    };
    let mut key = [0; 32];
    key[..8].copy_from_slice(&owner.number().to_le_bytes());
    RemotePeer {
        address: Ipv4Addr::from(process.number() as u32).into(),
        key: Fingerprint(key),
        is_node: matches!(owner, Process::Node(_)),
    }
}

/// Builds an attempt to use a stolen `capability`. Returns the identity of the thief, a client or a node, and its
/// messages. The device must refuse the last message. `attempt` selects the kind of theft.
pub fn theft(attempt: u64, capability: Capability, cluster: ClusterId, device: DeviceId) -> (RemotePeer, Vec<Message>) {
    let hello = |shown| hello(cluster, device, shown);
    let holder = Holder {
        volume: capability.volume,
        generation: capability.generation,
    };
    let client = remote(Process::Client(u8::MAX));
    let node = remote(Process::Node(u8::MAX));
    match attempt % 4 {
        0 => (client, vec![hello(None), Message::Seal(Seal::new(capability))]),
        1 => (client, vec![hello(Some(capability))]),
        2 => (
            node,
            vec![hello(Some(capability)), Message::Seal(Seal::new(capability))],
        ),
        _ => (
            node,
            vec![
                hello(Some(capability)),
                Message::Release(Release {
                    holder,
                    stable: Vec::new(),
                }),
            ],
        ),
    }
}

/// Returns the `Hello` message for a connection that the simulator opens to a device for an attack or a check.
pub fn hello(cluster: ClusterId, device: DeviceId, shown: Option<Capability>) -> Message {
    Message::Hello(Hello {
        version_min: Hello::VERSION,
        version_max: Hello::VERSION,
        purpose: Purpose::Guest,
        features: features::NONE,
        cluster,
        device,
        start: Default::default(),
        commit: CommitSeq(0),
        client: ClientId::default(),
        limits: PeerLimits::default(),
        capability: shown.map(Box::new),
    })
}
