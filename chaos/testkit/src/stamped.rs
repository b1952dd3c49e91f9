//! A self-checking region of a volume. Every block contains its own number and the number of the write that produced
//! it, so that a lost, stale, torn or misplaced block is detected.

use std::io;

use super::nbd::Connection;
use crate::rng::Rng;

/// Bytes of a block.
pub const BLOCK: u64 = 4096;
/// Blocks that one write or trim covers at the most.
pub const SPAN_MAX: u64 = 16;
/// The stamp of a block that reads as zeroes.
const ZERO: u64 = 0;

/// A range of consecutive blocks under test, with the writes that each block may legitimately contain.
pub struct Stamped {
    first: u64,
    blocks: Vec<Known>,
    next_stamp: u64,
    random: Rng,
}

/// The writes that one block may legitimately contain.
#[derive(Clone)]
struct Known {
    /// The last write that was acknowledged, or seen.
    held: u64,
    /// Later writes that never got a reply.
    possible: Vec<u64>,
}

impl Stamped {
    /// Creates a region of the blocks `first .. first + count`, which must never have been written. The seed selects
    /// the writes.
    pub fn new(first: u64, count: u64, seed: u64) -> Stamped {
        let never_written = Known {
            held: ZERO,
            possible: Vec::new(),
        };
        Stamped {
            first,
            blocks: vec![never_written; count as usize],
            next_stamp: seed << 32 | 1,
            random: Rng::new(seed),
        }
    }

    /// Overwrites a few consecutive blocks, or occasionally trims them. If the connection breaks before the reply, both
    /// the old and the new content are allowed from then on. An error reply fails the test.
    pub fn step(&mut self, nbd: &mut Connection) -> io::Result<()> {
        let count = 1 + self.random.below(SPAN_MAX.min(self.blocks.len() as u64));
        let from = self.random.below(self.blocks.len() as u64 - count + 1);
        let trim = self.random.below(8) == 0;
        self.put(nbd, from, count, trim)
    }

    /// Overwrites every block.
    pub fn write_all(&mut self, nbd: &mut Connection) -> io::Result<()> {
        let mut from = 0;
        while from < self.blocks.len() as u64 {
            let count = SPAN_MAX.min(self.blocks.len() as u64 - from);
            self.put(nbd, from, count, false)?;
            from += count;
        }
        Ok(())
    }

    fn put(&mut self, nbd: &mut Connection, from: u64, count: u64, trim: bool) -> io::Result<()> {
        let stamp = if trim { ZERO } else { self.next_stamp };
        self.next_stamp += 1;
        let touched = from as usize..(from + count) as usize;
        for known in &mut self.blocks[touched.clone()] {
            known.possible.push(stamp);
        }
        let at = (self.first + from) * BLOCK;
        let answer = if trim {
            nbd.try_trim(at, (count * BLOCK) as u32)?
        } else {
            let mut data = Vec::with_capacity((count * BLOCK) as usize);
            for block in self.first + from..self.first + from + count {
                data.extend(content(block, stamp));
            }
            nbd.try_write(at, &data)?
        };
        assert_eq!(answer, Ok(()), "NBD error of a write or trim of {count} blocks at {at}");
        for known in &mut self.blocks[touched] {
            known.held = stamp;
            known.possible.clear();
        }
        Ok(())
    }

    /// Reads every block, and checks that its content is allowed. The content seen is required from then on.
    pub fn check(&mut self, nbd: &mut Connection) {
        if self.first == 0 {
            // A connection's first reads at offset 0 are probes (rules 45 and 46). They see every acknowledged write,
            // but do not decide the outcome of an unanswered one. A read at any other offset ends the probes.
            self.read_span(nbd, 0);
            nbd.read(BLOCK / 2, BLOCK as u32 / 2);
        }
        for from in (0..self.blocks.len()).step_by(SPAN_MAX as usize) {
            let stamps = self.read_span(nbd, from);
            for (known, stamp) in self.blocks[from..].iter_mut().zip(stamps) {
                known.held = stamp;
                known.possible.clear();
            }
        }
    }

    /// Reads up to `SPAN_MAX` blocks from index `from` on, and returns their stamps. Panics if one is not allowed.
    fn read_span(&self, nbd: &mut Connection, from: usize) -> Vec<u64> {
        let first = self.first + from as u64;
        let count = SPAN_MAX.min((self.blocks.len() - from) as u64);
        let span = nbd.read(first * BLOCK, (count * BLOCK) as u32);
        let mut stamps = Vec::new();
        for ((block, data), known) in (first..).zip(span.chunks(BLOCK as usize)).zip(&self.blocks[from..]) {
            match stamp_of(block, data) {
                Some(stamp) if stamp == known.held || known.possible.contains(&stamp) => stamps.push(stamp),
                stamp => panic!(
                    "block {block} holds {stamp:x?}; acknowledged is {:x}, unanswered are {:x?}",
                    known.held, known.possible
                ),
            }
        }
        stamps
    }
}

/// Returns the content of a block after the write with this stamp.
fn content(block: u64, stamp: u64) -> Vec<u8> {
    let mut data = vec![0; BLOCK as usize];
    if stamp != ZERO {
        Rng::new(block ^ stamp.rotate_left(32)).fill(&mut data);
        data[..8].copy_from_slice(&block.to_le_bytes());
        data[8..16].copy_from_slice(&stamp.to_le_bytes());
    }
    data
}

/// Returns the stamp of a block's content, or `None` if it matches no write to this block.
fn stamp_of(block: u64, data: &[u8]) -> Option<u64> {
    let stamp = u64::from_le_bytes(data[8..16].try_into().expect("eight bytes"));
    (data == content(block, stamp)).then_some(stamp)
}

#[test]
fn misplaced_torn_or_mixed_block_has_no_valid_stamp() {
    let mut data = content(7, 9);
    assert_eq!(stamp_of(7, &data), Some(9));
    assert_eq!(stamp_of(8, &data), None);
    data[512..1024].copy_from_slice(&content(7, 8)[512..1024]);
    assert_eq!(stamp_of(7, &data), None);
    assert_eq!(stamp_of(7, &[0; BLOCK as usize]), Some(ZERO));
}
