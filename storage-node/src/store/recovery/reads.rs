//! Issues a set of block reads for recovery and collects their results.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use cairn_proto::collections::Map;
use cairn_proto::disk::{DeviceBlock, DiskError};
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::io::Io;
use crate::store::limits::RECOVERY_READ_BLOCKS_MAX;

/// Result of reading one block.
pub(super) type BlockRead = Result<Bytes, DiskError>;

/// A set of blocks that recovery reads together. Contiguous blocks are coalesced into one read; if that fails, they are
/// read individually.
#[derive(Debug, Default)]
pub(super) struct ReadSet {
    places: Vec<u64>,
    results: Vec<Option<BlockRead>>,
    /// Reads not yet issued, as ranges of indices into `places`.
    to_send: VecDeque<Range<usize>>,
    in_flight: Map<u64, Range<usize>>,
}

impl ReadSet {
    pub(super) fn new(places: Vec<u64>) -> ReadSet {
        let mut to_send = VecDeque::new();
        let mut first = 0;
        while first < places.len() {
            let max = (places.len() - first).min(RECOVERY_READ_BLOCKS_MAX as usize);
            let run = (1..max)
                .take_while(|i| places[first + i] == places[first] + *i as u64)
                .count();
            to_send.push_back(first..first + 1 + run);
            first += 1 + run;
        }
        ReadSet {
            results: vec![None; places.len()],
            places,
            to_send,
            in_flight: Map::default(),
        }
    }

    pub(super) fn send(&mut self, io: &mut Io, in_flight_max: usize) {
        while self.in_flight.len() < in_flight_max.max(1) {
            let Some(range) = self.to_send.pop_front() else { return };
            let token = io.read_at(DeviceBlock(self.places[range.start]), range.len() as u32);
            self.in_flight.insert(token, range);
        }
    }

    /// Returns the device location of the first block in the set.
    pub(super) fn first_place(&self) -> u64 {
        self.places[0]
    }

    /// Records the result of the read `token`. Panics if that read does not belong to this set.
    pub(super) fn done(&mut self, token: u64, result: BlockRead) {
        let range = self.in_flight.remove(&token);
        let range = range.unwrap_or_else(|| panic!("read {token} is not in flight"));
        match result {
            Ok(content) => {
                assert_eq!(
                    content.len(),
                    range.len() * BLOCK_BYTES,
                    "a read of {} blocks",
                    range.len()
                );
                for (i, index) in range.enumerate() {
                    self.results[index] = Some(Ok(content.slice(i * BLOCK_BYTES..(i + 1) * BLOCK_BYTES)));
                }
            }
            // Retry block by block, so that one bad block does not fail the others.
            Err(_) if range.len() > 1 => self.to_send.extend(range.map(|index| index..index + 1)),
            Err(error) => self.results[range.start] = Some(Err(error)),
        }
    }

    /// Whether all reads of the set have completed.
    pub(super) fn is_complete(&self) -> bool {
        self.in_flight.is_empty() && self.to_send.is_empty()
    }

    /// Returns the location and error of the first block that could not be read.
    pub(super) fn first_failed(&self) -> Option<(u64, DiskError)> {
        let mut results = self.places.iter().zip(&self.results);
        results.find_map(|(place, result)| Some((*place, result.as_ref()?.as_ref().err().copied()?)))
    }

    /// Enqueues the failed blocks to be read again, keeping the successful results.
    pub(super) fn retry_failed(&mut self) {
        for (index, result) in self.results.iter_mut().enumerate() {
            if matches!(result, Some(Err(_))) {
                *result = None;
                self.to_send.push_back(index..index + 1);
            }
        }
    }

    /// Takes the result of each block, or returns `None` while reads are outstanding.
    pub(super) fn take(&mut self) -> Option<Vec<BlockRead>> {
        if !self.is_complete() {
            return None;
        }
        let results = std::mem::take(&mut self.results);
        Some(
            results
                .into_iter()
                .map(|result| result.expect("all are read"))
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::buffer::BlockBuf;
    use cairn_proto::disk::DiskOp;

    use super::*;
    use crate::store::api::StoreAction;

    fn reads(io: &mut Io) -> Vec<(u64, u64, u32)> {
        let actions = std::iter::from_fn(|| io.pop());
        let reads = actions.map(|action| match action {
            StoreAction::Disk(DiskOp::Read { token, at, blocks }) => (token.0, at.0, blocks),
            other => panic!("{other:?}"),
        });
        reads.collect()
    }

    #[test]
    fn adjacent_blocks_are_read_together_and_only_the_bad_one_fails() {
        let mut io = Io::default();
        let mut set = ReadSet::new(vec![7, 8, 9, 3, 4]);
        set.send(&mut io, 8);
        let sent = reads(&mut io);
        assert_eq!(
            sent.iter().map(|read| (read.1, read.2)).collect::<Vec<_>>(),
            [(7, 3), (3, 2)]
        );
        let eio = DiskError { errno: 5 };
        set.done(sent[0].0, Err(eio));
        set.done(sent[1].0, Ok(BlockBuf::zeroed(2).freeze()));
        assert!(set.take().is_none());
        set.send(&mut io, 2);
        let first = reads(&mut io);
        assert_eq!(first.len(), 2, "no more in flight than allowed");
        set.done(first[0].0, Ok(BlockBuf::zeroed(1).freeze()));
        set.done(first[1].0, Err(eio));
        set.send(&mut io, 2);
        set.done(reads(&mut io)[0].0, Ok(BlockBuf::zeroed(1).freeze()));
        let good: Vec<bool> = set.take().unwrap().iter().map(Result::is_ok).collect();
        assert_eq!(good, [true, false, true, true, true]);
    }

    #[test]
    fn only_failed_reads_are_retried() {
        let mut io = Io::default();
        let mut set = ReadSet::new(vec![7, 9, 11]);
        set.send(&mut io, 8);
        let sent = reads(&mut io);
        let eio = DiskError { errno: 5 };
        set.done(sent[0].0, Ok(BlockBuf::zeroed(1).freeze()));
        set.done(sent[2].0, Err(eio));
        assert!(!set.is_complete(), "one is still being read");
        set.done(sent[1].0, Err(eio));
        assert!(set.is_complete());
        assert_eq!(set.first_failed(), Some((9, eio)));
        set.retry_failed();
        assert!(set.take().is_none());
        set.send(&mut io, 8);
        let sent = reads(&mut io);
        assert_eq!(sent.iter().map(|read| read.1).collect::<Vec<_>>(), [9, 11]);
        for (token, ..) in sent {
            set.done(token, Ok(BlockBuf::zeroed(1).freeze()));
        }
        assert!(set.first_failed().is_none() && set.take().unwrap().iter().all(Result::is_ok));
    }

    #[test]
    fn recovery_reads_are_split_at_the_maximum_read_size() {
        let mut io = Io::default();
        let mut set = ReadSet::new((0..150).collect());
        set.send(&mut io, 100);
        let lengths: Vec<u32> = reads(&mut io).iter().map(|read| read.2).collect();
        assert_eq!(lengths, [64, 64, 22]);
    }
}
