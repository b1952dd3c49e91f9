//! An in-memory object store with fault injection, for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;

use super::{lock, pause};
use crate::{Error, ErrorKind, Listing, Object, ObjectStore, Result};

/// A fault to inject into one request to the in-memory object store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InjectedFault {
    /// The request fails and has no effect.
    Fail,
    /// The request takes effect, but the caller gets an error.
    LoseResponse,
    /// The caller gets an error, and the request takes effect later, at [`Bucket::deliver`].
    Late,
    /// The request succeeds, and takes effect a second time at [`Bucket::deliver`].
    Repeat,
    /// The request is delayed, so that later requests overtake it.
    Delay,
    /// A get reports that the object does not exist.
    Hide,
}

impl InjectedFault {
    /// All kinds of fault.
    pub const ALL: [InjectedFault; 6] = [
        InjectedFault::Fail,
        InjectedFault::LoseResponse,
        InjectedFault::Late,
        InjectedFault::Repeat,
        InjectedFault::Delay,
        InjectedFault::Hide,
    ];
}

/// The contents, settings and statistics of a [`MemoryStore`].
#[derive(Clone, Default)]
pub struct Bucket {
    /// Content and modification time (Unix milliseconds) of each object, by name.
    pub objects: BTreeMap<String, (Bytes, u64)>,
    /// Oldest version of each object, by name. `None` if versioning is disabled.
    pub oldest: Option<BTreeMap<String, (Bytes, u64)>>,
    /// Expiry time of each object's retention lock in Unix milliseconds, by name.
    pub locks: BTreeMap<String, u64>,
    /// Current time of the store's clock, in Unix milliseconds.
    pub now_unix_ms: u64,
    /// Maximum number of names in one page of a listing. `None` means 1,000.
    pub page_names: Option<usize>,
    /// Number of extra polls that each request takes to complete.
    pub latency: u64,
    /// Whether the content of written objects is discarded, so that a test can measure a job's own memory use.
    pub discards_content: bool,
    /// Total size in bytes beyond which puts fail with [`ErrorKind::StoreFull`]. `None` means unlimited.
    pub capacity_bytes: Option<u64>,
    /// Whether injected faults of puts are reported as [`ErrorKind::StoreFull`].
    pub faults_look_full: bool,
    /// Faults to inject, keyed by the request's index in `requests`.
    pub faults: BTreeMap<usize, InjectedFault>,
    /// Names of the objects for which each get fails, until they are written again.
    pub unreadable: BTreeSet<String>,
    /// Names of the objects in an archive storage class.
    pub archived: BTreeSet<String>,
    /// Log of all requests that have started, each in a form such as `put NAME`.
    pub requests: Vec<String>,
    /// Total bytes written by all puts.
    pub received_bytes: u64,
    /// Total bytes returned by all gets.
    pub sent_bytes: u64,
    /// Highest number of requests that were in flight at the same time.
    pub in_flight_max: usize,
    /// Name of an object that was written twice with different content, if there is one.
    pub overwritten: Option<String>,
    in_flight: usize,
    late: Vec<(String, Option<Bytes>)>,
}

impl Bucket {
    /// Returns the total size of all objects in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.objects.values().map(|(bytes, _)| bytes.len() as u64).sum()
    }

    /// Applies the requests held back by `InjectedFault::Late` and `InjectedFault::Repeat`.
    pub fn deliver(&mut self) {
        for (name, bytes) in std::mem::take(&mut self.late) {
            self.set(&name, bytes);
        }
    }

    /// Writes the object `name` directly, or deletes it if `bytes` is `None`.
    pub fn set(&mut self, name: &str, bytes: Option<Bytes>) {
        let Some(bytes) = bytes else {
            self.objects.remove(name);
            return;
        };
        self.unreadable.remove(name);
        self.received_bytes += bytes.len() as u64;
        let object = (
            if self.discards_content { Bytes::new() } else { bytes },
            self.now_unix_ms,
        );
        if let Some(oldest) = &mut self.oldest {
            oldest.entry(name.to_string()).or_insert(object.clone());
        }
        if self
            .objects
            .insert(name.to_string(), object.clone())
            .is_some_and(|old| old.0 != object.0)
        {
            self.overwritten = Some(name.to_string());
        }
    }
}

/// An in-memory object store for tests. Each request yields before it takes effect and again before it returns, so that
/// other jobs can interleave.
#[derive(Default)]
pub struct MemoryStore(Mutex<Bucket>);

impl MemoryStore {
    /// Creates a store that contains `objects`.
    pub fn of(objects: BTreeMap<String, (Bytes, u64)>) -> Arc<MemoryStore> {
        Arc::new(MemoryStore(Mutex::new(Bucket {
            objects,
            ..Bucket::default()
        })))
    }

    /// Locks and returns the store's state, for tests to inspect or modify.
    pub fn bucket(&self) -> MutexGuard<'_, Bucket> {
        lock(&self.0)
    }

    async fn request<T>(
        &self,
        line: String,
        effect: impl FnOnce(&mut Bucket, Option<InjectedFault>) -> T,
    ) -> Result<T> {
        let (fault, latency) = {
            let mut bucket = self.bucket();
            bucket.in_flight += 1;
            bucket.in_flight_max = bucket.in_flight_max.max(bucket.in_flight);
            bucket.requests.push(line.clone());
            (bucket.faults.get(&(bucket.requests.len() - 1)).copied(), bucket.latency)
        };
        pause(latency + if fault == Some(InjectedFault::Delay) { 100 } else { 1 }).await;
        let response = (fault != Some(InjectedFault::Fail)).then(|| effect(&mut self.bucket(), fault));
        self.bucket().in_flight -= 1;
        pause(1).await;
        let response = response.filter(|_| !matches!(fault, Some(InjectedFault::LoseResponse | InjectedFault::Late)));
        response.ok_or_else(|| Error::new(ErrorKind::Unreachable, format!("no answer to {line}")))
    }

    async fn change(&self, verb: &str, name: &str, bytes: Option<Bytes>) -> Result<()> {
        self.request(format!("{verb} {name}"), |bucket, fault| {
            if matches!(fault, Some(InjectedFault::Late | InjectedFault::Repeat)) {
                bucket.late.push((name.to_string(), bytes.clone()));
            }
            if fault != Some(InjectedFault::Late) {
                bucket.set(name, bytes);
            }
        })
        .await
    }
}

#[async_trait]
impl ObjectStore for MemoryStore {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let full = || Error::new(ErrorKind::StoreFull, format!("no space for {name}"));
        let faults_look_full = {
            let bucket = self.bucket();
            let needed = || bucket.stored_bytes() + bytes.len() as u64;
            if bucket.capacity_bytes.is_some_and(|capacity| needed() >= capacity) {
                return Err(full());
            }
            bucket.faults_look_full
        };
        let result = self.change("put", name, Some(bytes)).await;
        result.map_err(|error| if faults_look_full { full() } else { error })
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        assert!(!range.is_empty(), "{range:?} of {name}");
        if self.bucket().archived.contains(name) {
            return Err(Error::new(ErrorKind::Archived, format!("{name} is archived")));
        }
        if self.bucket().unreadable.contains(name) {
            return Err(Error::new(ErrorKind::Failed, format!("I/O error in {name}")));
        }
        self.request(format!("get {name}"), |bucket, fault| {
            let (bytes, _) = bucket
                .objects
                .get(name)
                .filter(|_| fault != Some(InjectedFault::Hide))?;
            let part = &bytes[bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize)];
            bucket.sent_bytes += part.len() as u64;
            Some(Bytes::copy_from_slice(part))
        })
        .await
    }

    async fn list(&self, prefix: &str, after: Option<&str>) -> Result<Listing> {
        self.request(format!("list {prefix}"), |bucket, _| {
            let from = bucket
                .objects
                .range(after.map_or(prefix.to_string(), |after| format!("{after}\0"))..);
            let mut rest = from
                .take_while(|(name, _)| name.starts_with(prefix))
                .map(|(name, (bytes, stamp))| Object {
                    name: name.clone(),
                    length: bytes.len() as u64,
                    modified_unix_ms: *stamp,
                });
            Listing {
                objects: rest.by_ref().take(bucket.page_names.unwrap_or(1000)).collect(),
                more: rest.next().is_some(),
            }
        })
        .await
    }

    async fn folders(&self) -> Result<Vec<String>> {
        self.request("list folders".to_string(), |bucket, _| {
            let folders = bucket
                .objects
                .keys()
                .filter_map(|name| Some(name.split_once('/')?.0.to_string()));
            Vec::from_iter(BTreeSet::from_iter(folders))
        })
        .await
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.change("delete", name, None).await
    }

    async fn oldest_versions(&self) -> Result<Option<Arc<dyn ObjectStore>>> {
        Ok(self
            .bucket()
            .oldest
            .clone()
            .map(|oldest| MemoryStore::of(oldest) as Arc<dyn ObjectStore>))
    }

    async fn retain(&self, name: &str, until_unix_ms: u64) -> Result<()> {
        self.request(format!("retain {name}"), |bucket, _| {
            bucket
                .objects
                .get(name)
                .ok_or_else(|| Error::new(ErrorKind::NotFound, name))?;
            bucket.locks.insert(name.to_string(), until_unix_ms);
            Ok(())
        })
        .await?
    }
}
