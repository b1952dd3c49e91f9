//! Queries by which the leader checks the state of snapshots directly with the devices, so that it need not trust a
//! holder (rules T2 and T3).
//!
//! The leader sends queries in heartbeat responses and repeats them. Each heartbeat carries the results of the previous
//! queries.

use ring::digest;

use crate::block::{Content, Run};
use crate::ids::{GroupId, Version};
use crate::units::BlockRange;

/// A SHA-256 digest.
pub type Digest = [u8; 32];

/// The range of a volume's write history that a replica's digest covers, given as bounds on the blocks' write versions.
/// Digests are compared to verify that a replica holds a snapshot completely.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DigestRange {
    /// Exclusive lower bound of the digest: only blocks from writes later than this version are covered.
    pub above: Version,
    /// Inclusive upper bound of the digest: the version of the last write that a committed snapshot includes. Blocks
    /// from later writes are not covered.
    pub cut: Version,
}

/// The leader's query about which snapshots one replica holds completely, or the device's response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    /// Group whose replica is queried.
    pub group: GroupId,
    /// Range of the write history over which the device should compute a digest of its replica, for comparison with
    /// other replicas. `None` if no digest is wanted.
    pub range: Option<DigestRange>,
    /// In a response: identifies the newest snapshot that is complete and immutable on the replica, by the version of
    /// the last write that the snapshot includes.
    pub frozen: Version,
    /// Digest of a replica's block versions within `range`. In a response: the queried replica's digest, once computed.
    /// In a query: the digest of another replica known to hold the snapshot completely; if the two are equal, the
    /// queried replica holds it completely too.
    pub digest: Option<Digest>,
    /// In a query: the joining replica has frozen writes that its group has given up since. No copy can change them, so
    /// the replica must start empty at its next join.
    pub is_obsolete: bool,
}

/// Computes a digest of which write each block of a replica comes from, so that replicas can be compared without
/// reading their data. The result depends neither on how the blocks are split into extents, nor on which blocks are
/// damaged.
#[derive(Clone)]
pub struct ListDigest {
    range: DigestRange,
    hash: digest::Context,
    /// The most recently added extent, not yet hashed because the next one may continue it.
    last: Option<Run>,
}

impl ListDigest {
    /// Starts an empty digest for comparing replicas. It will cover only the blocks whose write version is in the range
    /// `walk`.
    pub fn new(walk: DigestRange) -> ListDigest {
        ListDigest {
            range: walk,
            hash: digest::Context::new(&digest::SHA256),
            last: None,
        }
    }

    /// Adds the extent `run` to the replica's digest, unless it comes from a write outside the range that the digest
    /// covers. Holes copied from a clone's parent snapshot are skipped, because they read like never-written blocks.
    pub fn add(&mut self, mut run: Run) {
        let version = run.state.version;
        let is_hole = run.state.content.is_hole();
        if version <= self.range.above || version > self.range.cut || (is_hole && version == Version::OF_ORIGIN) {
            return;
        }
        if !is_hole {
            run.state.content = Content::Damaged;
        }
        let chunk = run.range.chunk();
        let goes_on = |last: &Run| {
            (last.layer, last.state, last.range.chunk(), last.range.end())
                == (run.layer, run.state, chunk, run.range.start())
        };
        match self.last.filter(goes_on) {
            Some(Run { range, .. }) => {
                let both = BlockRange::new(chunk, range.start(), range.count() + run.range.count());
                run.range = both.expect("both lie in the chunk");
            }
            None => self.hash_last(),
        }
        self.last = Some(run);
    }

    /// Returns the digest of all added extents.
    pub fn finish(mut self) -> Digest {
        self.hash_last();
        self.hash.finish().as_ref().try_into().expect("SHA-256 gives 32 bytes")
    }

    fn hash_last(&mut self) {
        if let Some(run) = self.last.take() {
            let mut bytes = Vec::with_capacity(Run::WIRE_BYTES);
            run.encode(&mut bytes);
            self.hash.update(&bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BlockState;
    use crate::checksum::Checksum;
    use crate::ids::{ChunkIndex, Layer};

    fn of(runs: &[(u32, u32, Content, u64)]) -> Digest {
        let mut list = ListDigest::new(DigestRange {
            above: Version::from_bits(2),
            cut: Version::from_bits(9),
        });
        for &(start, count, content, version) in runs {
            list.add(Run {
                layer: Layer(0),
                range: BlockRange::new(ChunkIndex(0), start, count).unwrap(),
                state: BlockState {
                    content,
                    version: Version::from_bits(version),
                },
            });
        }
        list.finish()
    }

    #[test]
    fn digest_detects_missing_blocks_and_holes_but_not_damage() {
        let data = Content::Data(Checksum(1));
        let complete = of(&[(1, 4, data, 5)]);
        assert_eq!(
            complete,
            of(&[
                (0, 1, data, 2),
                (1, 1, Content::Damaged, 5),
                (2, 3, data, 5),
                (5, 1, data, 10)
            ])
        );
        for other in [(1, 3, data, 5), (1, 4, Content::Zero, 5), (1, 4, data, 6)] {
            assert_ne!(complete, of(&[other]));
        }
    }
}
