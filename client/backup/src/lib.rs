#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

mod backup;
mod cursor;
mod damage;
mod error;
mod expiry;
mod fetch;
mod findings;
mod format;
mod image;
mod image_cache;
mod keyring;
pub mod limits;
mod lost;
pub mod origin;
mod owners;
mod pins;
mod progress;
mod reachable;
mod reader;
mod run;
mod series;
mod snapshot;
mod space;
mod store;
mod sweep;
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod traits;
mod window;

pub use async_trait::async_trait;
pub use backup::{BackupOutcome, BackupRequest};
pub use cairn_crypt::Kek;
pub use cursor::Cursor;
pub use damage::{Damage, Ranges, VerifyReport};
pub use error::{ARCHIVED_HINT, Error, ErrorKind, Result};
pub use expiry::Expiry;
pub use format::catalog::{Backup, Catalog, Group, Label, Owner, SetState, UnfinishedBackup};
pub use format::manifest::VolumeInfo;
pub use format::names::{RunId, SeriesId, Uuid};
pub use image::{BackupImage, ImageBlock, ImageRead};
pub use image_cache::IndexCache;
pub use owners::FormerOwner;
pub use progress::{Phase, Progress, Status};
pub use reader::{Reader, RestoreOutcome};
pub use series::{Retention, Series, find_series, ordering_times};
pub use space::SeriesSize;
pub use store::{OpenOptions, Store, Tuning};
pub use sweep::SweepReport;
pub use traits::{Extents, Host, Keys, Listing, Object, ObjectStore, Sink, Source, SystemHost};
