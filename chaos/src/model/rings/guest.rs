//! The guest in the virtqueue model: its virtio driver, the checks on its responses, and the copying of its memory
//! during a migration.

use std::collections::BTreeSet;

use cairn_export::vhost::protocol::Memory as _;
use cairn_testkit::rng::Rng;

use super::front_end::{RING_SIZE, RINGS, Ram, places};

const PAGE_BYTES: usize = 4096;
/// Maximum number of requests in one ring. Each has two descriptors, and a page of its own.
const SLOTS: usize = RING_SIZE as usize / 2;
pub(super) const MEMORY_BYTES: usize = PAGE_BYTES * (1 + RINGS * SLOTS);
const SECTOR_BYTES: u64 = 512;
const HEADER_BYTES: u64 = 16;

/// Returns the expected content of `sector`. Each request uses a sector of its own: requests for odd sectors are
/// writes, and the others are reads.
pub(super) fn content(sector: u64) -> Vec<u8> {
    sector.to_le_bytes().repeat(SECTOR_BYTES as usize / 8)
}

#[derive(Default)]
pub(super) struct Ring {
    available: u16,
    used: u16,
    /// The sector of each slot's request.
    open: [Option<u64>; SLOTS],
    pub(super) is_kicked: bool,
    pub(super) is_interrupted: bool,
}

pub(super) struct Guest {
    pub(super) memory: Ram,
    pub(super) log: Ram,
    pub(super) rings: [Ring; RINGS],
    pub(super) has_events: bool,
    pub(super) is_running: bool,
    /// The sectors that an export has written.
    pub(super) written: BTreeSet<u64>,
    /// The memory at the target of a migration.
    pub(super) target: Option<Vec<u8>>,
    pub(super) harm: Option<String>,
    last_sector: u64,
}

impl Guest {
    /// Creates a guest whose rings start at `index`.
    pub(super) fn new(has_events: bool, index: u16) -> Guest {
        let mut guest = Guest {
            memory: Ram::new(MEMORY_BYTES),
            log: Ram::new(8),
            rings: Default::default(),
            has_events,
            is_running: true,
            written: BTreeSet::new(),
            target: None,
            harm: None,
            last_sector: 0,
        };
        for ring in 0..RINGS {
            (guest.rings[ring].available, guest.rings[ring].used) = (index, index);
            let at = places(ring);
            for address in [at.available + 2, at.used + 2, used_event(ring), available_event(ring)] {
                guest.put(address, &index.to_le_bytes());
            }
        }
        guest
    }

    fn put(&self, address: u64, bytes: &[u8]) {
        let page = address / PAGE_BYTES as u64;
        self.memory.write(address, bytes).expect("it is in the memory");
        self.log.set_bits(page / 8, 1 << (page % 8)).expect("the log covers it");
    }

    pub(super) fn number(&self, address: u64) -> u16 {
        self.memory.load(address).expect("it is in the memory")
    }

    pub(super) fn open_sectors(&self) -> impl Iterator<Item = u64> {
        self.rings.iter().flat_map(|ring| ring.open).flatten()
    }

    pub(super) fn step(&mut self, rng: &mut Rng) {
        let ring = rng.index(RINGS);
        match rng.below(3) {
            0 => self.copy_page(rng.index(MEMORY_BYTES / PAGE_BYTES)),
            1 if self.is_running => self.submit(ring, rng),
            _ => self.reap(ring),
        }
    }

    pub(super) fn submit(&mut self, ring: usize, rng: &mut Rng) {
        let slot = rng.index(SLOTS);
        if self.rings[ring].open[slot].is_some() {
            return;
        }
        self.last_sector += 1 + rng.below(2);
        let sector = self.last_sector;
        let page = page_of(ring, slot);
        let at = places(ring);
        let writes = sector % 2;
        let data = if writes == 1 { content(sector) } else { content(0) };
        self.put(
            page,
            &[&writes.to_le_bytes()[..], &sector.to_le_bytes(), &data, &[0xff]].concat(),
        );
        let head = slot as u16 * 2;
        let sent = HEADER_BYTES + writes * SECTOR_BYTES;
        let first = descriptor(page, sent, 1, head + 1);
        let second = descriptor(page + sent, HEADER_BYTES + SECTOR_BYTES + 1 - sent, 2, 0);
        self.put(at.descriptors + 16 * u64::from(head), &[first, second].concat());
        let index = self.rings[ring].available;
        self.put(at.available + 4 + 2 * u64::from(index % RING_SIZE), &head.to_le_bytes());
        self.put(at.available + 2, &index.wrapping_add(1).to_le_bytes());
        let kicks = match self.has_events {
            true => self.number(available_event(ring)) == index,
            false => self.number(at.used) == 0,
        };
        let state = &mut self.rings[ring];
        (state.open[slot], state.available) = (Some(sector), index.wrapping_add(1));
        state.is_kicked |= kicks;
    }

    /// Consumes the completions of `ring`, if it has raised an interrupt.
    pub(super) fn reap(&mut self, ring: usize) {
        if !std::mem::take(&mut self.rings[ring].is_interrupted) {
            return;
        }
        let at = places(ring);
        while self.harm.is_none() && self.rings[ring].used != self.number(at.used + 2) {
            let index = self.rings[ring].used;
            let slot = usize::from(self.number(at.used + 4 + 8 * u64::from(index % RING_SIZE)) / 2);
            self.rings[ring].used = index.wrapping_add(1);
            self.harm = self.judge(ring, slot).err();
        }
        self.put(used_event(ring), &self.rings[ring].used.to_le_bytes());
    }

    fn judge(&mut self, ring: usize, slot: usize) -> Result<(), String> {
        let sector = self.rings[ring].open[slot].take();
        let sector = sector.ok_or("TWICE: a request is answered that is not open")?;
        let mut found = [0; SECTOR_BYTES as usize + 1];
        let read = self.memory.read(page_of(ring, slot) + HEADER_BYTES, &mut found);
        read.expect("it is in the memory");
        let is_done = sector % 2 == 0 || self.written.contains(&sector);
        match is_done && found[..] == [content(sector), vec![0]].concat() {
            true => Ok(()),
            false => Err(format!("WRONG: request {sector} is answered, but not carried out")),
        }
    }

    /// The hypervisor clears a page's bit in the dirty log, and copies the page.
    fn copy_page(&mut self, page: usize) {
        let mut log = self.log.0.borrow_mut();
        let bit = 1 << (page % 8);
        if let Some(target) = self.target.as_mut().filter(|_| log[page / 8] & bit != 0) {
            log[page / 8] &= !bit;
            let bytes = page * PAGE_BYTES..(page + 1) * PAGE_BYTES;
            target[bytes.clone()].copy_from_slice(&self.memory.0.borrow()[bytes]);
        }
    }

    /// Ends a migration by copying the remaining dirty pages. Returns whether the target's memory now equals the
    /// source's.
    pub(super) fn end_copying(&mut self) -> bool {
        (0..MEMORY_BYTES / PAGE_BYTES).for_each(|page| self.copy_page(page));
        self.target
            .take()
            .is_none_or(|target| target == *self.memory.0.borrow())
    }
}

fn page_of(ring: usize, slot: usize) -> u64 {
    ((1 + ring * SLOTS + slot) * PAGE_BYTES) as u64
}

fn used_event(ring: usize) -> u64 {
    places(ring).available + 4 + 2 * u64::from(RING_SIZE)
}

pub(super) fn available_event(ring: usize) -> u64 {
    places(ring).used + 4 + 8 * u64::from(RING_SIZE)
}

/// Encodes one entry of a descriptor table.
pub fn descriptor(address: u64, bytes: u64, flags: u16, next: u16) -> [u8; 16] {
    (u128::from(address) | u128::from(bytes) << 64 | u128::from(flags) << 96 | u128::from(next) << 112).to_le_bytes()
}
