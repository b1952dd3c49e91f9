//! What the host knows of a connection.

use std::collections::BTreeMap;
use std::net::IpAddr;

use cairn_proto::capability::Capability;
use cairn_proto::ids::{ClientId, ClusterIncarnation, Generation, Layer, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::message::{Hello, Holder, Purpose};
use cairn_proto::signed::OriginUse;
use cairn_proto::time::Time;

use super::Remote;
use super::access::Access;

/// A connection that stands.
pub(super) struct Connection {
    /// Who is at the other end; `None` on the Unix socket.
    pub(super) remote: Option<Remote>,
    /// When it was made.
    pub(super) since: Time,
    /// When something came from it last.
    pub(super) heard: Time,
    /// Who it is; `None` before its hello.
    pub(super) peer: Option<Peer>,
    /// Requests without an answer.
    pub(super) requests: u32,
    /// Bytes of data in those.
    pub(super) bytes: u64,
    /// Requests that were refused because there were too many, since the last that was not.
    pub(super) refused: u32,
    /// Its answers do not get out as fast as they are made: its requests wait.
    pub(super) congested: bool,
    /// The highest incarnation that a client has shown, or was told since.
    pub(super) incarnation: Option<ClusterIncarnation>,
    /// Capabilities that it has shown, the latest of each volume.
    proofs: BTreeMap<VolumeId, Proof>,
    /// Capabilities for snapshots that were verified. One that finds no room is verified again.
    pub(super) snapshots: BTreeMap<(VolumeId, Layer), Capability>,
}

/// Who is at the other end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    /// What the connection is for.
    pub purpose: Purpose,
    /// Which client process.
    pub client: ClientId,
    /// The version of the messages that both speak.
    pub version: u16,
}

/// A capability that was shown and verified.
#[derive(Clone, Copy)]
pub(super) struct Proof {
    generation: Generation,
    pub(super) access: Access,
    /// Chunks that may be written.
    pub(super) chunks: u32,
    /// The volume's layout, once the connection has joined a group.
    pub(super) layout: Option<Layout>,
    /// The most that a signed table has allowed on this connection.
    pub(super) origin: OriginUse,
    /// The incarnation that granted it.
    pub(super) incarnation: ClusterIncarnation,
    /// The key that the capability names.
    key: Fingerprint,
    /// Whether the holder has said that it is done.
    released: bool,
}

impl Connection {
    pub(super) fn new(now: Time, remote: Option<Remote>) -> Connection {
        Connection {
            remote,
            since: now,
            heard: now,
            peer: None,
            requests: 0,
            bytes: 0,
            refused: 0,
            congested: false,
            incarnation: None,
            proofs: BTreeMap::new(),
            snapshots: BTreeMap::new(),
        }
    }

    /// The address that it comes from; `None` on the Unix socket.
    pub(super) fn origin(&self) -> Option<IpAddr> {
        self.remote.map(|remote| remote.address)
    }

    /// The peer's key, and the keys of the capabilities that it has shown.
    pub(super) fn keys(&self) -> impl Iterator<Item = Fingerprint> + '_ {
        let shown = self.proofs.values().map(|proof| proof.key);
        shown
            .chain(self.snapshots.values().map(|shown| shown.key))
            .chain(self.remote.map(|remote| remote.key))
    }

    /// Its hello was accepted.
    pub(super) fn greeted(&mut self, hello: &Hello, version: u16) {
        self.peer = Some(Peer {
            purpose: hello.purpose,
            client: hello.client,
            version,
        });
    }

    /// It has shown a valid capability. False when it has shown those of too many volumes; attachments that were released
    /// or are `over` do not count.
    pub(super) fn proves(
        &mut self,
        capability: &Capability,
        access: Access,
        volumes_max: usize,
        over: impl Fn(Holder) -> bool,
    ) -> bool {
        let (volume, generation) = (capability.volume, capability.generation);
        let known = self.proofs.get(&volume);
        if known.is_some_and(|proof| proof.generation > generation) {
            return true;
        }
        if known.is_none() && self.proofs.len() >= volumes_max {
            self.proofs.retain(|volume, proof| {
                let holder = Holder {
                    volume: *volume,
                    generation: proof.generation,
                };
                !proof.released && !over(holder)
            });
            if self.proofs.len() >= volumes_max {
                return false;
            }
        }
        let earlier = self.proof(Holder { volume, generation });
        let proof = Proof {
            generation,
            layout: earlier.and_then(|proof| proof.layout),
            origin: earlier.map(|proof| proof.origin).unwrap_or_default(),
            access,
            chunks: capability.chunks,
            incarnation: capability.incarnation,
            key: capability.key,
            released: false,
        };
        self.proofs.insert(volume, proof);
        true
    }

    /// Whether its peer may be a holder: others only read for one.
    pub(super) fn is_guest(&self) -> bool {
        self.peer.is_some_and(|peer| peer.purpose == Purpose::Guest)
    }

    /// Whether it holds, or held, no volume.
    pub(super) fn is_bare(&self) -> bool {
        self.proofs.is_empty()
    }

    /// Whether it has shown no capability, and is not about to: a seal may take a while.
    pub(super) fn is_unauthenticated_peer(&self) -> bool {
        self.is_bare() && self.snapshots.is_empty() && self.requests == 0
    }

    /// What it has shown the right to write for and has not released.
    pub(super) fn holds(&self) -> impl Iterator<Item = Holder> + '_ {
        let live = self
            .proofs
            .iter()
            .filter(|(_, proof)| !proof.released && proof.access == Access::Write);
        live.map(|(volume, proof)| Holder {
            volume: *volume,
            generation: proof.generation,
        })
    }

    /// The holder is done with the volume.
    pub(super) fn release(&mut self, holder: Holder) {
        if let Some(proof) = self.proof_mut(holder) {
            proof.released = true;
        }
    }

    pub(super) fn proof_mut(&mut self, holder: Holder) -> Option<&mut Proof> {
        self.proofs
            .get_mut(&holder.volume)
            .filter(|proof| proof.generation == holder.generation)
    }

    /// What the peer may do as this holder.
    pub(super) fn proof(&self, holder: Holder) -> Option<&Proof> {
        let proof = self.proofs.get(&holder.volume)?;
        (proof.generation == holder.generation).then_some(proof)
    }
}
