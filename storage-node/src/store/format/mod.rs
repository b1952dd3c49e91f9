//! What stands on a device, byte by byte. Nothing here has a state of its own but the formatter. The layouts are in
//! DESIGN.md, "Layout".

pub(crate) mod checkpoint_header;
pub(crate) mod crc;
pub(crate) mod directory;
pub(crate) mod entry;
pub(crate) mod fill;
pub(crate) mod formatter;
pub(crate) mod map_journal;
pub(crate) mod note;
pub(crate) mod page;
pub(crate) mod place;
pub(crate) mod record;
pub(crate) mod scrub_state;
pub mod superblock;
pub(crate) mod views;
