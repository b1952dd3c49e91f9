//! Encoding and decoding of the on-disk structures. Only the formatter is stateful. The byte layouts are in DESIGN.md,
//! "Layout".

pub(crate) mod checkpoint_header;
pub(crate) mod container;
pub(crate) mod crc;
pub(crate) mod directory;
pub(crate) mod entry;
pub(crate) mod formatter;
pub(crate) mod location;
pub(crate) mod map_journal;
pub(crate) mod note;
pub(crate) mod page;
pub(crate) mod place;
pub(crate) mod record;
pub(crate) mod scrub_state;
pub(crate) mod slice_writer;
pub mod superblock;
pub(crate) mod views;
