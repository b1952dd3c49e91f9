//! Memory that the export shares with a hypervisor. The other side may change any of it at any time.

use super::limits::REGIONS_MAX;
use super::message::{RegionPlace, Violation};

/// Bytes for which one bit of the dirty log stands.
const LOG_PAGE_BYTES: u64 = 4096;

/// An access outside the memory, or a number at an odd address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault;

/// One mapping of shared memory. Offsets count from its start. A method that returns a [`Fault`] has done nothing,
/// unless the memory is lost for good.
#[allow(clippy::missing_errors_doc, reason = "all methods fail in the same way")]
pub trait Memory {
    /// Copies bytes out.
    fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), Fault>;
    /// Copies bytes in.
    fn write(&self, offset: u64, from: &[u8]) -> Result<(), Fault>;
    /// Reads a little-endian number in one step. No later access happens before it.
    fn load(&self, offset: u64) -> Result<u16, Fault>;
    /// Writes a little-endian number in one step. No earlier access happens after it.
    fn store(&self, offset: u64, value: u16) -> Result<(), Fault>;
    /// Sets bits of one byte in one step. No earlier access happens after it.
    fn set_bits(&self, offset: u64, bits: u8) -> Result<(), Fault>;
}

/// A guest's memory by its physical addresses. During a live migration each write is noted in the dirty log.
pub(super) struct GuestMemory<M> {
    /// In the order of their addresses, and without overlap.
    regions: Vec<(RegionPlace, M)>,
    /// Regions that were removed lately, the newest last. They serve where no other region does. *Why:* 1. QEMU splits a
    /// region: it removes the region, and then adds the parts. 2. The rings run meanwhile. 3. A sound ring would break.
    pub(super) removed: Vec<(RegionPlace, M)>,
    pub(super) log: Option<M>,
    pub(super) is_logging: bool,
}

impl<M: Memory> GuestMemory<M> {
    pub(super) fn new() -> GuestMemory<M> {
        GuestMemory {
            regions: Vec::new(),
            removed: Vec::new(),
            log: None,
            is_logging: false,
        }
    }

    pub(super) fn add(&mut self, place: RegionPlace, mapping: M) -> Result<(), Violation> {
        let overlaps = |(other, _): &(RegionPlace, M)| other.address < place.end() && place.address < other.end();
        if self.regions.len() >= REGIONS_MAX || self.regions.iter().any(overlaps) {
            return Err(Violation("regions of memory overlap, or are too many"));
        }
        let at = self.regions.partition_point(|(other, _)| other.address < place.address);
        self.regions.insert(at, (place, mapping));
        Ok(())
    }

    pub(super) fn remove(&mut self, place: RegionPlace) {
        let is_it = |(other, _): &mut (RegionPlace, M)| (other.address, other.bytes) == (place.address, place.bytes);
        self.removed.extend(self.regions.extract_if(.., is_it));
        if self.removed.len() > REGIONS_MAX {
            self.removed.remove(0);
        }
    }

    pub(super) fn clear(&mut self) {
        self.regions.clear();
    }

    /// The physical address for an address in the hypervisor's process.
    pub(super) fn translate(&self, host_address: u64) -> Option<u64> {
        self.regions.iter().find_map(|(place, _)| {
            let offset = host_address.checked_sub(place.host_address)?;
            (offset < place.bytes).then(|| place.address + offset)
        })
    }

    /// The mapping that has this address, the offset in it, and how many bytes follow there.
    fn find(&self, address: u64) -> Result<(&M, u64, u64), Fault> {
        let at = self.regions.partition_point(|(place, _)| place.end() <= address);
        let mut candidates = self.regions.get(at).into_iter().chain(self.removed.iter().rev());
        let found = candidates.find(|(place, _)| (place.address..place.end()).contains(&address));
        let (place, mapping) = found.ok_or(Fault)?;
        let offset = address - place.address;
        Ok((mapping, offset, place.bytes - offset))
    }

    /// Whether one region has all these bytes.
    pub(super) fn has(&self, address: u64, bytes: u64) -> bool {
        self.find(address).is_ok_and(|(.., room)| bytes <= room)
    }

    pub(super) fn read(&self, mut address: u64, mut into: &mut [u8]) -> Result<(), Fault> {
        while !into.is_empty() {
            let (mapping, offset, room) = self.find(address)?;
            let (part, rest) = into.split_at_mut(room.min(into.len() as u64) as usize);
            mapping.read(offset, part)?;
            (address, into) = (address + part.len() as u64, rest);
        }
        Ok(())
    }

    pub(super) fn write(&self, mut address: u64, mut from: &[u8]) -> Result<(), Fault> {
        while !from.is_empty() {
            let (mapping, offset, room) = self.find(address)?;
            let (part, rest) = from.split_at(room.min(from.len() as u64) as usize);
            mapping.write(offset, part)?;
            self.note_dirty(address, part.len() as u64);
            (address, from) = (address + part.len() as u64, rest);
        }
        Ok(())
    }

    pub(super) fn load(&self, address: u64) -> Result<u16, Fault> {
        let (mapping, offset, _) = self.find(address)?;
        mapping.load(offset)
    }

    pub(super) fn store(&self, address: u64, value: u16) -> Result<(), Fault> {
        let (mapping, offset, _) = self.find(address)?;
        mapping.store(offset, value)?;
        self.note_dirty(address, 2);
        Ok(())
    }

    /// Call it after the write. *Why:* 1. The bit is set. 2. The hypervisor clears it, and copies the page. 3. The
    /// page is written, and the target never gets it.
    pub(super) fn note_dirty(&self, address: u64, bytes: u64) {
        let Some(log) = self.log.as_ref().filter(|_| self.is_logging) else {
            return;
        };
        for page in address / LOG_PAGE_BYTES..(address + bytes).div_ceil(LOG_PAGE_BYTES) {
            // The hypervisor's log covers all that it migrates.
            let _ = log.set_bits(page / 8, 1 << (page % 8));
        }
    }
}
