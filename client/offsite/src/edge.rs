//! All that the jobs need of the world: a store, keys, volumes, a clock and random bytes.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use ring::rand::{SecureRandom, SystemRandom};

use crate::{Error, ErrorKind, Kek, Result, Uuid};

/// An entry of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Object {
    /// Its name, relative to the store.
    pub name: String,
    /// Its bytes.
    pub length: u64,
    /// When it was put, by the store's clock.
    pub modified_unix_ms: u64,
}

/// A page of a listing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// In the order of their names' bytes.
    pub objects: Vec<Object>,
    /// Whether objects may follow. Such a page is not empty.
    pub more: bool,
}

/// A bucket's prefix, or a directory. It retries by itself, with the same bytes: an error ends the job.
#[async_trait]
pub trait ObjectStore: Send + Sync {
    /// Writes an object, atomically and durably.
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()>;

    /// What an object has of a range, which is not empty but may lie beyond its end. `None`: there is no such object.
    async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>>;

    /// The first objects under `prefix` whose names are above `after`. The prefix is empty, or ends with a slash.
    async fn list(&self, prefix: &str, after: Option<&str>) -> Result<Listing>;

    /// The folders at the top, without a slash.
    async fn folders(&self) -> Result<Vec<String>>;

    /// Deletes an object, if it is there.
    async fn delete(&self, name: &str) -> Result<()>;

    /// A view with the oldest version of each name, also of deleted ones (BK15). `None`: the store keeps no versions.
    async fn oldest_versions(&self) -> Result<Option<Arc<dyn ObjectStore>>> {
        Ok(None)
    }

    /// Extends the lock of an object's oldest version. A missing object gives [`ErrorKind::NotFound`].
    async fn retain(&self, _name: &str, _until_unix_ms: u64) -> Result<()> {
        Err(Error::new(ErrorKind::Refused, "this store can't lock objects").hint("Remove `lock` from its section."))
    }
}

/// Finds KEKs by name.
#[async_trait]
pub trait Keys: Send + Sync {
    /// A KEK, and the ticket that a key command turns into it. The ticket of a file is empty.
    async fn for_wrapping(&self, name: &str) -> Result<(Kek, String)>;

    /// The KEK of a name and a ticket.
    async fn for_unwrapping(&self, name: &str, ticket: &str) -> Result<Kek>;
}

/// One KEK for every name.
#[async_trait]
impl Keys for Kek {
    async fn for_wrapping(&self, _name: &str) -> Result<(Kek, String)> {
        Ok((self.clone(), String::new()))
    }

    async fn for_unwrapping(&self, _name: &str, _ticket: &str) -> Result<Kek> {
        Ok(self.clone())
    }
}

/// Time and randomness.
pub trait Host: Send + Sync {
    /// The time since any fixed instant. It decides only when a long backup commits.
    fn elapsed(&self) -> Duration;

    /// Random bytes, fit for keys.
    fn fill_random(&self, bytes: &mut [u8]);
}

/// The clock and the random bytes of the operating system.
pub struct SystemHost(Instant);

impl SystemHost {
    /// One for a store.
    #[allow(clippy::disallowed_methods, reason = "this is the edge")]
    pub fn shared() -> Arc<dyn Host> {
        Arc::new(SystemHost(Instant::now()))
    }
}

impl Host for SystemHost {
    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        SystemRandom::new().fill(bytes).expect("the kernel gives random bytes");
    }
}

/// Ranges of a volume's bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Extents {
    /// In rising order.
    pub ranges: Vec<Range<u64>>,
    /// The list is complete up to here. This is above the start of the question, but may be short of its end.
    pub end: u64,
}

/// A snapshot to read.
#[async_trait]
pub trait Source: Send + Sync {
    /// Whether it can list its changes since the snapshot or bookmark with this id (BK5).
    async fn has_base(&self, snapshot: Uuid) -> Result<bool>;

    /// What has changed `since` a base, with discards (BK6). Without a base: all that may hold data.
    async fn extents(&self, since: Option<Uuid>, range: Range<u64>) -> Result<Extents>;

    /// Reads. `None`: a block of the range is damaged in the cluster (BK11). An outage is an error.
    async fn read(&self, range: Range<u64>) -> Result<Option<Bytes>>;
}

/// A file in memory, such as a backup of the metadata.
#[async_trait]
impl Source for Bytes {
    async fn has_base(&self, _snapshot: Uuid) -> Result<bool> {
        Ok(false)
    }

    async fn extents(&self, _since: Option<Uuid>, range: Range<u64>) -> Result<Extents> {
        Ok(Extents {
            end: range.end,
            ranges: vec![range],
        })
    }

    async fn read(&self, range: Range<u64>) -> Result<Option<Bytes>> {
        Ok(Some(self.slice(
            self.len().min(range.start as usize)..self.len().min(range.end as usize),
        )))
    }
}

/// An empty volume to write. It gets each block with data once, in any order. The caller flushes it.
#[async_trait]
pub trait Sink: Send + Sync {
    /// Writes whole blocks; only the volume's last one may be short.
    async fn write(&self, offset: u64, data: Bytes) -> Result<()>;
}
