//! Backups and restores by real movers. A copy in memory says what each restore must give, byte for byte.

mod in_place;
mod instant;
mod kills;
mod lost_metadata;
mod replacements;
mod resume;
mod shares;
mod space;
mod stories;

use crate::support::model::{MIB, Model};
