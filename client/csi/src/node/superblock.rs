//! Reads the superblocks of ext4 and XFS. Whoever has had a volume as a raw device controls their contents.
//!
//! The offsets are those of `struct ext4_super_block` and `struct xfs_dsb` in Linux.

use super::format::Block;
use crate::capability::FileSystem;
use crate::mount_options::hazard;

/// Offset of the ext4 superblock in the first block of its device.
const EXT4_START: usize = 1024;
const EXT4_BLOCKS_COUNT_LO: usize = EXT4_START + 0x04;
const EXT4_LOG_BLOCK_SIZE: usize = EXT4_START + 0x18;
const EXT4_MAGIC: usize = EXT4_START + 0x38;
const EXT4_FEATURE_COMPAT: usize = EXT4_START + 0x5c;
const EXT4_FEATURE_INCOMPAT: usize = EXT4_START + 0x60;
const EXT4_JOURNAL_UUID: usize = EXT4_START + 0xd0;
const EXT4_JOURNAL_INUM: usize = EXT4_START + 0xe0;
const EXT4_JOURNAL_DEV: usize = EXT4_START + 0xe4;
const EXT4_BLOCKS_COUNT_HI: usize = EXT4_START + 0x150;
const EXT4_MOUNT_OPTS: usize = EXT4_START + 0x200;
const EXT4_COMPAT_HAS_JOURNAL: u32 = 0x4;
const EXT4_INCOMPAT_JOURNAL_DEV: u32 = 0x8;
const EXT4_INCOMPAT_64BIT: u32 = 0x80;
const XFS_RBLOCKS: usize = 0x10;
const XFS_LOGSTART: usize = 0x30;

/// Returns the file system whose superblock is in `first`, the first block of a device.
pub(super) fn recognise(first: &Block) -> Option<FileSystem> {
    if first.starts_with(b"XFSB") {
        return Some(FileSystem::Xfs);
    }
    (field(first, EXT4_MAGIC) == 0xef53_u16.to_le_bytes()).then_some(FileSystem::Ext4)
}

/// Returns what makes the file system unsafe to check or mount on this node, if anything (rule C12).
pub(super) fn find_hazard(first: &Block, file_system: FileSystem) -> Option<String> {
    match file_system {
        FileSystem::Ext4 => find_ext4_hazard(first),
        FileSystem::Xfs if field(first, XFS_LOGSTART) == [0; 8] => Some("its log is on another device".into()),
        FileSystem::Xfs if field(first, XFS_RBLOCKS) != [0; 8] => Some("it needs a realtime device".into()),
        FileSystem::Xfs => None,
    }
}

fn find_ext4_hazard(first: &Block) -> Option<String> {
    // `e2fsck` and the kernel would open the device of the node that these fields name, and write to it.
    let has_journal = number(first, EXT4_FEATURE_COMPAT) & EXT4_COMPAT_HAS_JOURNAL != 0;
    if number(first, EXT4_FEATURE_INCOMPAT) & EXT4_INCOMPAT_JOURNAL_DEV != 0
        || (has_journal && number(first, EXT4_JOURNAL_INUM) == 0)
        || number(first, EXT4_JOURNAL_DEV) != 0
        || field(first, EXT4_JOURNAL_UUID) != [0; 16]
    {
        return Some("its journal is on another device".into());
    }
    let stored: [u8; 64] = field(first, EXT4_MOUNT_OPTS);
    let stored = String::from_utf8_lossy(stored.split(|it| *it == 0).next()?);
    // Each mount has its own `errors` option, which takes precedence.
    let mut options = stored.split(',').filter(|it| !it.starts_with("errors="));
    let option = options.find(|it| hazard(it).is_some())?;
    Some(format!(
        "its superblock has the mount option `{}`",
        option.escape_debug()
    ))
}

/// Returns the size in bytes of the ext4 file system whose superblock is in `first`.
pub(super) fn ext4_size(first: &Block) -> u64 {
    let mut blocks = u64::from(number(first, EXT4_BLOCKS_COUNT_LO));
    if number(first, EXT4_FEATURE_INCOMPAT) & EXT4_INCOMPAT_64BIT != 0 {
        blocks |= u64::from(number(first, EXT4_BLOCKS_COUNT_HI)) << 32;
    }
    // The largest block size is 64 KiB.
    blocks.saturating_mul(1024 << number(first, EXT4_LOG_BLOCK_SIZE).min(6))
}

fn field<const N: usize>(first: &Block, offset: usize) -> [u8; N] {
    std::array::from_fn(|index| first[offset + index])
}

fn number(first: &Block, offset: usize) -> u32 {
    u32::from_le_bytes(field(first, offset))
}
