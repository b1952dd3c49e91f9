#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

mod backup;
mod damage;
mod error;
mod fetch;
mod format;
pub mod limits;
mod progress;
mod reachable;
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
mod traits;
mod window;

pub use async_trait::async_trait;
pub use backup::{BackupOutcome, BackupRequest};
pub use cairn_crypt::Kek;
pub use damage::{Damage, Ranges, VerifyReport};
pub use error::{Error, ErrorKind, Result};
pub use format::catalog::{Backup, Catalog, Group, Label, Owner, UnfinishedBackup};
pub use format::manifest::VolumeInfo;
pub use format::names::{RunId, SeriesId, Uuid};
pub use progress::{Phase, Progress, Status};
pub use reader::{Reader, RestoreOutcome};
pub use series::{Retention, Series, find_series, last_complete_group};
pub use store::{OpenOptions, Store, Tuning};
pub use sweep::SweepReport;
pub use traits::{Extents, Host, Keys, Listing, Object, ObjectStore, Sink, Source, SystemHost};
