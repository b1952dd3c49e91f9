//! The files that a hypervisor sends: its memory, and its eventfds.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU8, AtomicU16, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstatfs, ftruncate, memfd_create};
use vm_memory::{FileOffset, MmapRegion, VolatileMemory as _};

use crate::limits::{MAPPED_BYTES_MAX, UNMAP_QUEUE_MAX};
use crate::vhost::protocol::{Fault, Memory, Window};

/// From `linux/magic.h`.
const HUGETLBFS_MAGIC: u32 = 0x9584_58f6;
const ANON_INODE_FS_MAGIC: u32 = 0x0904_1934;

/// Bytes of all mappings.
static MAPPED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Ends mappings. The last mapping of a dead VM frees all its memory, which takes seconds; other guests must not wait.
static UNMAPPER: LazyLock<SyncSender<MmapRegion>> = LazyLock::new(|| {
    let (sender, regions) = sync_channel(UNMAP_QUEUE_MAX);
    let thread = std::thread::Builder::new().name("cairn-unmap".to_string());
    // Without the thread each send fails, and the sender unmaps.
    let _ = thread.spawn(move || regions.into_iter().for_each(drop));
    sender
});

/// A window of a hypervisor's file.
pub(super) struct Mapping {
    /// The file from its start, because the window need not begin at a page. `None` only during the drop.
    region: Option<MmapRegion>,
    start: u64,
}

impl Mapping {
    /// An access to a file that has shrunk kills the process. So the file must be sealed, unless `is_trusted`.
    pub(super) fn new(file: OwnedFd, window: Window, is_trusted: bool) -> io::Result<Mapping> {
        let is_sealed = fcntl_get_seals(&file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK));
        if !is_sealed && !is_trusted && fstatfs(&file)?.f_type as u32 != HUGETLBFS_MAGIC {
            return Err(io::Error::other(
                "the guest's memory can shrink: use a sealed memfd, or set `vhost_unsealed = true` under [export]",
            ));
        }
        let (file, end) = (File::from(file), window.offset + window.bytes);
        if file.metadata()?.len() < end {
            return Err(io::Error::other("a region of memory is longer than its file"));
        }
        if end > MAPPED_BYTES_MAX.saturating_sub(MAPPED_BYTES.load(Ordering::Relaxed)) {
            return Err(io::Error::other(
                "the guests of this export have too much memory: start another export",
            ));
        }
        let region = MmapRegion::from_file(FileOffset::new(file, 0), end as usize).map_err(io::Error::other)?;
        MAPPED_BYTES.fetch_add(end, Ordering::Relaxed);
        Ok(Mapping {
            region: Some(region),
            start: window.offset,
        })
    }

    fn at(&self, offset: u64) -> Result<(&MmapRegion, usize), Fault> {
        let offset = self.start.checked_add(offset).ok_or(Fault)?;
        Ok((self.region.as_ref().ok_or(Fault)?, offset as usize))
    }

    fn number(&self, offset: u64) -> Result<&AtomicU16, Fault> {
        let (region, offset) = self.at(offset)?;
        region.get_atomic_ref(offset).map_err(|_| Fault)
    }
}

impl Memory for Mapping {
    fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), Fault> {
        let (region, offset) = self.at(offset)?;
        region.get_slice(offset, into.len()).map_err(|_| Fault)?.copy_to(into);
        Ok(())
    }

    fn write(&self, offset: u64, from: &[u8]) -> Result<(), Fault> {
        let (region, offset) = self.at(offset)?;
        region.get_slice(offset, from.len()).map_err(|_| Fault)?.copy_from(from);
        Ok(())
    }

    fn load(&self, offset: u64) -> Result<u16, Fault> {
        Ok(u16::from_le(self.number(offset)?.load(Ordering::Acquire)))
    }

    fn store(&self, offset: u64, value: u16) -> Result<(), Fault> {
        self.number(offset)?.store(value.to_le(), Ordering::Release);
        Ok(())
    }

    fn set_bits(&self, offset: u64, bits: u8) -> Result<(), Fault> {
        let (region, offset) = self.at(offset)?;
        let byte: &AtomicU8 = region.get_atomic_ref(offset).map_err(|_| Fault)?;
        byte.fetch_or(bits, Ordering::Release);
        Ok(())
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        if let Some(region) = self.region.take() {
            MAPPED_BYTES.fetch_sub(region.size() as u64, Ordering::Relaxed);
            let _ = UNMAPPER.try_send(region);
        }
    }
}

/// A sealed file of zeroes in memory.
pub(super) fn new_file(bytes: u64) -> io::Result<OwnedFd> {
    let file = memfd_create("cairn-marks", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    ftruncate(&file, bytes)?;
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok(file)
}

/// Refuses pipes and files, because a write to them can block the thread.
pub(super) fn check_eventfd(file: OwnedFd) -> io::Result<OwnedFd> {
    match fstatfs(&file)?.f_type as u32 {
        ANON_INODE_FS_MAGIC => Ok(file),
        _ => Err(io::Error::other("a ring's file is no eventfd")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_memory_that_cannot_end_the_process_is_mapped() {
        let window = |offset, bytes| Window { offset, bytes };
        let unsealed = || {
            let file = memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
            ftruncate(&file, 8192).unwrap();
            file
        };
        let refusal = Mapping::new(unsealed(), window(0, 8192), false).err().unwrap();
        assert!(refusal.to_string().contains("vhost_unsealed"), "{refusal}");
        assert!(Mapping::new(unsealed(), window(0, 8192), true).is_ok());
        assert!(Mapping::new(new_file(8192).unwrap(), window(1, 8192), false).is_err());
        assert!(Mapping::new(new_file(65 << 40).unwrap(), window(0, 65 << 40), true).is_err());

        let mapping = Mapping::new(new_file(8192).unwrap(), window(100, 8), false).unwrap();
        mapping.store(6, 0x0102).unwrap();
        mapping.set_bits(6, 4).unwrap();
        assert_eq!(mapping.load(6), Ok(0x0106));
        assert_eq!((mapping.load(5), mapping.load(8)), (Err(Fault), Err(Fault)));
        assert_eq!(mapping.write(7, &[1, 1]), Err(Fault));
        assert!(check_eventfd(unsealed()).is_err());
    }
}
