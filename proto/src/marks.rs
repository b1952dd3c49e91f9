//! What the leader asks devices about their snapshots, so that it need not believe a holder (rules T2 and T3).
//!
//! Questions come with the answers to heartbeats, and are repeated. Each heartbeat answers the last questions.

use ring::digest;

use crate::block::{Content, Run};
use crate::ids::{GroupId, Version};
use crate::units::BlockRange;

/// A SHA-256.
pub type Digest = [u8; 32];

/// The versions that a digest covers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Walk {
    /// Only higher ones.
    pub above: Version,
    /// Up to the cut of a committed view.
    pub cut: Version,
}

/// A question about a replica, or its answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    /// Which replica.
    pub group: GroupId,
    /// The versions of which a digest is wanted.
    pub walk: Option<Walk>,
    /// In an answer: the highest cut of a view that is frozen there.
    pub frozen: Version,
    /// In an answer: the replica's digest, once it is known. In a question: that of a frozen member. A replica with the
    /// same one is whole up to the cut.
    pub digest: Option<Digest>,
}

/// The digest of a list of blocks. It depends neither on how the list is split into runs, nor on damage.
#[derive(Clone)]
pub struct ListDigest {
    walk: Walk,
    hash: digest::Context,
    /// The next run may continue this one.
    last: Option<Run>,
}

impl ListDigest {
    /// Of an empty list.
    pub fn new(walk: Walk) -> ListDigest {
        ListDigest {
            walk,
            hash: digest::Context::new(&digest::SHA256),
            last: None,
        }
    }

    /// Adds the next run, if the walk covers it. A hole of the origin reads like a block that was never written.
    pub fn add(&mut self, mut run: Run) {
        let (version, is_hole) = (run.state.version, run.state.content.is_hole());
        if version <= self.walk.above || version > self.walk.cut || (is_hole && version == Version::OF_ORIGIN) {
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

    /// The digest of all that was added.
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
        let mut list = ListDigest::new(Walk {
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
    fn a_digest_tells_missing_blocks_and_holes_but_not_damage() {
        let data = Content::Data(Checksum(1));
        let whole = of(&[(1, 4, data, 5)]);
        assert_eq!(
            whole,
            of(&[
                (0, 1, data, 2),
                (1, 1, Content::Damaged, 5),
                (2, 3, data, 5),
                (5, 1, data, 10)
            ])
        );
        for other in [(1, 3, data, 5), (1, 4, Content::Zero, 5), (1, 4, data, 6)] {
            assert_ne!(whole, of(&[other]));
        }
    }
}
