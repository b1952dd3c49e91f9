//! The traits through which backup jobs reach the outside world: an object store, keys, volumes, a clock and random
//! bytes.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use ring::rand::{SecureRandom, SystemRandom};

use crate::{Error, ErrorKind, Kek, Result, Uuid};

/// One entry in an object store listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Object {
    /// Name of the object, relative to the store's root.
    pub name: String,
    /// Size of the object in bytes.
    pub length: u64,
    /// Time at which the object was written, in Unix milliseconds by the store's clock.
    pub modified_unix_ms: u64,
}

/// One page of an object store listing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// The listed objects, sorted bytewise by name.
    pub objects: Vec<Object>,
    /// Whether more objects may follow on another page. If so, this page is not empty.
    pub more: bool,
}

/// An object store, such as a prefix in a bucket or a directory. Implementations must retry requests themselves, with
/// identical bytes, because any error ends the job.
#[async_trait]
pub trait ObjectStore: Send + Sync {
    /// Writes an object, atomically and durably.
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()>;

    /// Reads a byte range of an object. The range is not empty, and is truncated if it extends past the object's end.
    /// Returns `None` if the object does not exist.
    async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>>;

    /// Lists the first page of objects under `prefix` whose names sort after `after`. The prefix is empty or ends with
    /// a slash.
    async fn list(&self, prefix: &str, after: Option<&str>) -> Result<Listing>;

    /// Lists the names of the top-level folders, without slashes.
    async fn folders(&self) -> Result<Vec<String>>;

    /// Deletes an object. Succeeds if the object does not exist.
    async fn delete(&self, name: &str) -> Result<()>;

    /// Returns a view of the store that shows the oldest version of each object, including deleted ones, for recovery
    /// after objects were overwritten or deleted (BK15). Returns `None` if the store keeps no versions.
    async fn oldest_versions(&self) -> Result<Option<Arc<dyn ObjectStore>>> {
        Ok(None)
    }

    /// Extends the retention lock on an object's oldest version. Fails with [`ErrorKind::NotFound`] if the object is
    /// missing.
    async fn retain(&self, _name: &str, _until_unix_ms: u64) -> Result<()> {
        Err(
            Error::new(ErrorKind::Refused, "this backup store does not support object lock")
                .hint("Remove `lock` from the store's section in the configuration."),
        )
    }
}

/// Provider of key-encryption keys (KEKs), looked up by name.
#[async_trait]
pub trait Keys: Send + Sync {
    /// Returns the key-encryption key `name` for wrapping a key, along with a ticket: opaque text from which the
    /// external key command can derive this key-encryption key again. The ticket is empty for a key stored in a file.
    async fn for_wrapping(&self, name: &str) -> Result<(Kek, String)>;

    /// Returns the key-encryption key `name` for unwrapping a key. `ticket` is the opaque text that `for_wrapping`
    /// returned when that key was wrapped.
    async fn for_unwrapping(&self, name: &str, ticket: &str) -> Result<Kek>;
}

/// Uses this one key-encryption key regardless of the requested name.
#[async_trait]
impl Keys for Kek {
    async fn for_wrapping(&self, _name: &str) -> Result<(Kek, String)> {
        Ok((self.clone(), String::new()))
    }

    async fn for_unwrapping(&self, _name: &str, _ticket: &str) -> Result<Kek> {
        Ok(self.clone())
    }
}

/// Source of time and randomness for backup jobs, replaceable in tests.
pub trait Host: Send + Sync {
    /// Returns the time since an arbitrary fixed instant. Used only to decide when a long backup commits its progress.
    fn elapsed(&self) -> Duration;

    /// Fills `bytes` with cryptographically secure random bytes.
    fn fill_random(&self, bytes: &mut [u8]);
}

/// A `Host` that uses the operating system's clock and random number generator.
pub struct SystemHost(Instant);

impl SystemHost {
    /// Creates a shared instance, as needed for opening a store.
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

/// A list of byte ranges of a volume, as returned by `Source::extents`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Extents {
    /// The byte ranges, in ascending order.
    pub ranges: Vec<Range<u64>>,
    /// Offset up to which the list is complete. Always past the start of the requested range, but possibly before its
    /// end.
    pub end: u64,
}

/// A snapshot that a backup reads from.
#[async_trait]
pub trait Source: Send + Sync {
    /// Returns whether this source can list the blocks changed since the snapshot with id `snapshot`, as an incremental
    /// backup requires (BK5). The id may also name a bookmark, the record kept of a deleted snapshot.
    async fn has_base(&self, snapshot: Uuid) -> Result<bool>;

    /// Lists the parts of `range` that have changed since the snapshot `since`, including discards (BK6). If `since` is
    /// `None`, lists all parts that may hold data.
    async fn extents(&self, since: Option<Uuid>, range: Range<u64>) -> Result<Extents>;

    /// Reads a byte range. Returns `None` if a block in the range is damaged in the cluster (BK11). An outage must be
    /// reported as an error instead.
    async fn read(&self, range: Range<u64>) -> Result<Option<Bytes>>;
}

/// Lets an in-memory file, such as a dump of the metadata, be backed up like a volume.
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

/// The volume that a restore writes to. Each attempt writes a block at most once, in any order. A completed call must
/// be durable, because the restore's cursor moves past it.
#[async_trait]
pub trait Sink: Send + Sync {
    /// Writes `data` at byte `offset`. The data consists of full blocks, except that the volume's last block may be
    /// short.
    async fn write(&self, offset: u64, data: Bytes) -> Result<()>;

    /// Returns whether the volume is known to hold only zeroes. If not, the restore calls [`clear`](Self::clear).
    fn is_blank(&self) -> bool {
        true
    }

    /// Sets the byte `ranges` to zeroes. They are sorted, and do not overlap.
    async fn clear(&self, _ranges: &[Range<u64>]) -> Result<()> {
        Ok(())
    }
}
