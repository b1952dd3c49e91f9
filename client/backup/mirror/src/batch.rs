//! The contents of the blocks in one read response. `peers.proto` specifies the encoding.

use bytes::Bytes;
use cairn_proto::limits::BLOCK_BYTES;

use crate::block_set::BlockSet;
use crate::error::{Error, Result, ensure};

/// Length in bytes of a block's hash (MR14).
pub(crate) const HASH_BYTES: usize = 16;
const COMPRESSION_LEVEL: i32 = 3;

const ZEROES: u8 = 0;
const DATA: u8 = 1;
const MATCHES_HASH: u8 = 2;

/// The changes that a read response requires at the follower.
#[derive(PartialEq, Eq, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) zeroes: BlockSet,
    pub(crate) written: BlockSet,
    /// The blocks of `written`, in order.
    pub(crate) data: Bytes,
}

fn hash(block: &[u8]) -> [u8; HASH_BYTES] {
    let hash = blake3::hash(block);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

/// Returns the concatenated hashes of the blocks in `data`.
pub(crate) fn hashes(data: &[u8]) -> Vec<u8> {
    data.chunks(BLOCK_BYTES).flat_map(hash).collect()
}

/// Encodes the whole blocks in `data`. `hashes` is empty, or has the follower's hash of each block.
pub(crate) fn encode(data: &[u8], hashes: &[u8]) -> Vec<u8> {
    let mut plain = vec![ZEROES; data.len() / BLOCK_BYTES];
    plain.reserve(data.len());
    let mut hashes = hashes.chunks(HASH_BYTES);
    for (index, block) in data.chunks(BLOCK_BYTES).enumerate() {
        if hashes.next().is_some_and(|known| known == hash(block)) {
            plain[index] = MATCHES_HASH;
        } else if block != [0; BLOCK_BYTES] {
            plain[index] = DATA;
            plain.extend_from_slice(block);
        }
    }
    zstd::bulk::compress(&plain, COMPRESSION_LEVEL).expect("zstd allocates room for the worst case")
}

impl Batch {
    /// Decodes the response to a request for `blocks`. `is_compared` says whether that request had hashes.
    pub(crate) fn decode(encoded: &[u8], blocks: &BlockSet, is_compared: bool) -> Result<Batch> {
        let count = blocks.count() as usize;
        let plain = zstd::bulk::decompress(encoded, count * (1 + BLOCK_BYTES));
        let mut kinds = Bytes::from(plain.map_err(|_| Error::invalid("compressed data"))?);
        ensure(kinds.len() >= count, "number of blocks")?;
        let mut batch = Batch {
            data: kinds.split_off(count),
            ..Batch::default()
        };
        for (block, kind) in blocks.blocks().zip(kinds) {
            match kind {
                ZEROES => batch.zeroes.push(block..block + 1),
                DATA => batch.written.push(block..block + 1),
                _ => ensure(kind == MATCHES_HASH && is_compared, "kind of block")?,
            }
        }
        ensure(
            batch.data.len() == batch.written.count() as usize * BLOCK_BYTES,
            "length of data",
        )?;
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(values: &[u8]) -> Vec<u8> {
        values.iter().flat_map(|value| [*value; BLOCK_BYTES]).collect()
    }

    #[test]
    fn batch_contains_only_blocks_whose_hashes_differ() {
        let blocks = BlockSet::from_iter([1..3, 7..9]);
        let encoded = encode(&filled(&[5, 0, 6, 0]), &hashes(&filled(&[5, 4, 4, 0])));
        let batch = Batch::decode(&encoded, &blocks, true).unwrap();
        assert_eq!(Vec::from_iter(batch.zeroes.blocks()), [2]);
        assert_eq!(Vec::from_iter(batch.written.blocks()), [7]);
        assert_eq!(batch.data, filled(&[6]));
        assert!(Batch::decode(&encoded, &blocks, false).is_err());
    }

    #[test]
    fn response_with_the_wrong_block_count_is_refused() {
        let blocks = BlockSet::from_iter([1..2, 7..8]);
        for values in [&[][..], &[1], &[0, 0, 0], &[1; 1000]] {
            assert!(Batch::decode(&encode(&filled(values), &[]), &blocks, false).is_err());
        }
    }
}
