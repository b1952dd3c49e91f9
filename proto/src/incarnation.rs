//! Incarnation cards: signed records of the cluster's current incarnation and its metadata servers. After a metadata
//! recovery, they identify the authoritative servers (rule M1).
//!
//! Wire encoding, little-endian: incarnation `u64`, number of addresses `u32`, and each address prefixed with its
//! length `u32`. The root's signature follows, over `cairn-incarnation-1`, the cluster's id and the preceding fields.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ClusterId, ClusterIncarnation};
use crate::keys::{Roots, SecretKey, Signature};
use crate::limits::{ADDRESS_BYTES_MAX, META_ADDRESSES_MAX};

/// Maximum encoded size in bytes of an `IncarnationCard`, the signed record that announces a disaster recovery of the
/// metadata and the metadata server addresses.
pub const INCARNATION_CARD_BYTES_MAX: usize = 12 + META_ADDRESSES_MAX * (4 + ADDRESS_BYTES_MAX) + 64;

/// Number of random low bits in a `ClusterIncarnation`, the id that the cluster's metadata gets at creation and at each
/// disaster recovery. The remaining bits hold the Unix time.
const RANDOM_BITS: u32 = 20;

impl ClusterIncarnation {
    /// Builds the id for cluster metadata that is created or recovered at Unix time `unix_s`, in seconds. The value is
    /// below 2⁵³, so JSON represents it exactly.
    pub fn at(unix_s: u64, random: u32) -> ClusterIncarnation {
        ClusterIncarnation(unix_s << RANDOM_BITS | u64::from(random) & ((1 << RANDOM_BITS) - 1))
    }

    /// Returns the Unix time, in seconds, of the cluster creation or metadata recovery that this id stands for.
    pub fn unix_s(self) -> u64 {
        self.0 >> RANDOM_BITS
    }
}

/// Signed announcement of the metadata servers' addresses and the cluster's incarnation, a number that increases with
/// each disaster recovery of the metadata. Servers stop when they see a higher number, so without the root key's
/// signature a compromised node could stop them all.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IncarnationCard {
    incarnation: ClusterIncarnation,
    addresses: Vec<String>,
    signature: Signature,
}

impl IncarnationCard {
    /// Creates a record, signed with the cluster's root key, that announces the metadata server `addresses` as of the
    /// cluster creation or metadata recovery identified by `incarnation`. Addresses that are too long or exceed the
    /// maximum count are omitted.
    pub fn sign(
        root: &SecretKey,
        cluster: ClusterId,
        incarnation: ClusterIncarnation,
        addresses: &[String],
    ) -> IncarnationCard {
        let fitting = addresses.iter().filter(|address| address.len() <= ADDRESS_BYTES_MAX);
        let mut card = IncarnationCard {
            incarnation,
            addresses: fitting.take(META_ADDRESSES_MAX).cloned().collect(),
            signature: Signature([0; 64]),
        };
        card.signature = root.sign(&card.signed_bytes(cluster));
        card
    }

    pub fn incarnation(&self) -> ClusterIncarnation {
        self.incarnation
    }

    /// Returns the `host:port` addresses of the metadata servers at the time this record was signed.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns true if this announcement of the latest metadata recovery and its server addresses was signed by a root
    /// key of `cluster`.
    pub fn is_valid(&self, roots: &Roots, cluster: ClusterId) -> bool {
        roots.have_signed(&self.signed_bytes(cluster), &self.signature)
    }

    /// Returns true if this announcement of a metadata recovery should replace `known`: it is validly signed, and
    /// either describes a later recovery, or is the same one re-signed by a new root key.
    pub fn replaces(&self, known: Option<&IncarnationCard>, roots: &Roots, cluster: ClusterId) -> bool {
        let is_new = |card: &IncarnationCard| card.is_valid(&roots.newest().into(), cluster);
        match known.filter(|known| known.incarnation >= self.incarnation) {
            Some(known) => known.incarnation == self.incarnation && known != self && !is_new(known) && is_new(self),
            None => self.is_valid(roots, cluster),
        }
    }

    /// Appends the wire encoding of this `IncarnationCard`, including its signature.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_unsigned(out);
        out.put_bytes(&self.signature.0);
    }

    /// Returns the wire encoding of this `IncarnationCard`, including its signature.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes
    }

    /// Decodes an `IncarnationCard` from its wire encoding. Does not verify the signature.
    pub fn decode(reader: &mut Reader<'_>) -> Result<IncarnationCard, DecodeError> {
        let incarnation = ClusterIncarnation(reader.u64()?);
        let addresses = (0..reader.count("addresses", META_ADDRESSES_MAX)?).map(|_| {
            let length = reader.count("address", ADDRESS_BYTES_MAX)?;
            String::from_utf8(reader.bytes(length)?.to_vec()).map_err(|_| DecodeError::Invalid("address"))
        });
        Ok(IncarnationCard {
            incarnation,
            addresses: addresses.collect::<Result<_, _>>()?,
            signature: Signature(reader.array()?),
        })
    }

    /// Like [`decode`](Self::decode), for a message field that may be empty. `None` if `bytes` is empty or malformed.
    pub fn from_bytes(bytes: &[u8]) -> Option<IncarnationCard> {
        IncarnationCard::decode(&mut Reader::new(bytes)).ok()
    }

    fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        let mut bytes = [&b"cairn-incarnation-1"[..], &cluster.0].concat();
        self.encode_unsigned(&mut bytes);
        bytes
    }

    fn encode_unsigned(&self, out: &mut Vec<u8>) {
        out.put_u64(self.incarnation.0);
        out.put_u32(self.addresses.len() as u32);
        for address in &self.addresses {
            out.put_u32(address.len() as u32);
            out.put_bytes(address.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incarnations_are_ordered_by_time_and_every_byte_of_their_card_is_signed() {
        let incarnation = ClusterIncarnation::at(1 << 32, u32::MAX);
        assert!(incarnation < ClusterIncarnation::at((1 << 32) + 1, 0) && incarnation.0 < 1 << 53);
        let root = SecretKey::from_seed(&[1; 32]);
        let cluster = ClusterId([2; 16]);
        let is_valid = |card: IncarnationCard| card.is_valid(&root.public().into(), cluster);
        let bytes = IncarnationCard::sign(&root, cluster, incarnation, &["a:1".into()]).to_bytes();
        assert!(IncarnationCard::from_bytes(&bytes).is_some_and(is_valid));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(
                !IncarnationCard::from_bytes(&changed).is_some_and(is_valid),
                "byte {at}"
            );
        }
    }
}
