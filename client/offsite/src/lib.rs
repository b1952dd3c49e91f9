#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

mod backup;
mod damage;
mod edge;
mod error;
mod fetch;
mod format;
pub mod limits;
mod needed;
mod progress;
mod reader;
mod run;
mod series;
mod snapshot;
mod store;
mod sweep;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod window;

pub use async_trait::async_trait;
pub use backup::{BackedUp, BackupRequest};
pub use cairn_crypt::Kek;
pub use damage::{Damage, Ranges, Verified};
pub use edge::{Extents, Host, Keys, Listing, Object, ObjectStore, Sink, Source, SystemHost};
pub use error::{Error, ErrorKind, Result};
pub use format::catalog::{Backup, Catalog, Group, Label, Owner, Unfinished};
pub use format::manifest::VolumeInfo;
pub use format::names::{RunId, SeriesId, Uuid};
pub use progress::{Phase, Progress, Status};
pub use reader::{Reader, Restored};
pub use series::{Retention, Series, find_series, last_complete_group};
pub use store::{OpenOptions, Store, Tuning};
pub use sweep::Swept;
