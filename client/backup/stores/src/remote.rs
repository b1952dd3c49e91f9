//! Entry point for accessing a configured backup store: creating, opening, rekeying and maintaining it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use cairn_backup::{Error, ErrorKind, ObjectStore, OpenOptions, Result, Store, SystemHost};
use cairn_client::keys::Keks;

use crate::directory::{Directory, FileSystemSpace, MARKER};
use crate::keys::HostKeys;
use crate::link::{Link, Traffic};
use crate::s3::{Bucket, locked_until_unix_ms};
use crate::settings::{Settings, StoreLocation};

/// Client for a configured backup store, which need not exist yet. Create only one per store: copies made with `clone`
/// share the rate limit and traffic counters.
#[derive(Clone, Debug)]
pub struct Remote {
    settings: Arc<Settings>,
    pub(crate) link: Arc<Link>,
    /// Expiry time, in Unix milliseconds, to which this process last extended the retention locks of all needed
    /// objects. Zero if it has not done so yet.
    extended_unix_ms: Arc<AtomicU64>,
}

impl Remote {
    /// Creates a client for the store described by `settings`. Performs no I/O.
    pub fn new(settings: Settings) -> Remote {
        Remote {
            link: Arc::new(Link::new(settings.rate)),
            settings: Arc::new(settings),
            extended_unix_ms: Arc::default(),
        }
    }

    /// Returns the settings that this client was created with.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Makes later requests wait for up to `patience` for an unreachable store. A command needs this, because no leader
    /// would start its job again.
    pub fn set_patience(&self, patience: std::time::Duration) {
        self.link.set_patience(patience);
    }

    /// Returns the total traffic to and from the store since [`new`](Self::new).
    pub fn traffic(&self) -> Traffic {
        self.link.traffic()
    }

    /// Initializes a new backup store. Creates a missing directory, but not its parent, and never creates a bucket.
    ///
    /// # Errors
    /// The location is not empty, the key is unavailable, or some kind of request does not work.
    pub async fn init(&self, keks: &Keks) -> Result<Store> {
        let objects: Arc<dyn ObjectStore> = match self.settings.location()? {
            StoreLocation::Directory(path) => Arc::new(Directory::create(path, self.link.clone())?),
            StoreLocation::Bucket(_) => self.objects().await?,
        };
        check_never_used(&*objects)
            .await
            .map_err(|error| self.with_url(error))?;
        let keys = self.keys(keks);
        let made = Store::init(objects, SystemHost::shared(), &keys, &self.settings.kek).await;
        let store = made.map_err(|error| self.with_url(error))?;
        self.fill_reserve(&store).await?;
        Ok(store)
    }

    /// Returns whether the location holds a store, without using any key.
    ///
    /// # Errors
    /// The server is unreachable, or rejects the access credentials.
    pub async fn exists(&self) -> Result<bool> {
        match self.objects().await?.get(MARKER, 0..1).await {
            Err(error) if error.kind == ErrorKind::StoreMissing && self.settings.directory().is_some() => Ok(false),
            marker => Ok(marker?.is_some()),
        }
    }

    /// Completes the reserve of `store` (SF1); call this before each backup. A locked bucket has no reserve, because a
    /// deletion frees no space there.
    ///
    /// # Errors
    /// The store is full, or a request fails.
    pub async fn fill_reserve(&self, store: &Store) -> Result<()> {
        match self.settings.lock {
            None => store.fill_reserve().await,
            Some(_) => Ok(()),
        }
    }

    /// Returns the size of the file system of a directory store. `None` for a bucket, or if the size is unknown.
    ///
    /// # Errors
    /// The directory is not mounted, or can't be read.
    pub async fn file_system_space(&self) -> Result<Option<FileSystemSpace>> {
        match self.settings.directory() {
            Some(root) => Directory::open(root, self.link.clone()).space().await,
            None => Ok(None),
        }
    }

    /// Opens the store with the key named in the settings, and with no other (BI3).
    ///
    /// # Errors
    /// The store is missing, unreachable or of a newer format, or the key or the access credentials are wrong.
    pub async fn open(&self, keks: &Keks, options: OpenOptions) -> Result<Store> {
        let objects = self.objects().await?;
        let opened = Store::open(objects, SystemHost::shared(), &self.keys(keks), options).await;
        opened.map_err(|error| self.with_url(error))
    }

    /// Rewraps the store's key so that only the key-encryption key `kek` opens it. Returns the names of the keys that
    /// opened it before.
    ///
    /// # Errors
    /// As for [`open`](Self::open), or the new key is unavailable.
    pub async fn rekey(&self, keks: &Keks, kek: &str) -> Result<Vec<String>> {
        let store = self.open(keks, OpenOptions::default()).await?;
        store.rekey(&HostKeys { keks, kek }, kek).await
    }

    /// Performs periodic maintenance; call this with every garbage collection. Extends the retention locks of needed
    /// objects once a week (BK15), and deletes abandoned temporary files in a directory store.
    ///
    /// # Errors
    /// Returns the first failure. Damage in one volume's backups does not stop the work on the others, and the next
    /// call tries again.
    pub async fn maintain(&self, store: &Store) -> Result<()> {
        if let StoreLocation::Directory(root) = self.settings.location()? {
            let directory = Directory::open(root, self.link.clone());
            for series in store.series().await? {
                directory.delete_leftovers(format!("{series}/")).await?;
            }
        }
        let until = self
            .settings
            .lock
            .map_or(0, |lock| locked_until_unix_ms(SystemTime::now(), lock));
        if until <= self.extended_unix_ms.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut result = Ok(());
        for series in store.series().await? {
            match store.extend_lock(series.into(), until).await {
                Err(error) if error.kind == ErrorKind::Unreachable => return Err(error),
                extended => result = result.and(extended.map(drop)),
            }
        }
        result.map(|()| self.extended_unix_ms.store(until, Ordering::Relaxed))
    }

    /// Connects to the underlying object store, for raw access without the backup format.
    ///
    /// # Errors
    /// A setting is invalid, or the access credentials are missing.
    pub async fn objects(&self) -> Result<Arc<dyn ObjectStore>> {
        let link = self.link.clone();
        Ok(match self.settings.location()? {
            StoreLocation::Directory(path) => Arc::new(Directory::open(path, link)),
            StoreLocation::Bucket(address) => Arc::new(Bucket::connect(address, self.settings.clone(), link).await?),
        })
    }

    pub(crate) fn keys<'a>(&'a self, keks: &'a Keks) -> HostKeys<'a> {
        HostKeys {
            keks,
            kek: &self.settings.kek,
        }
    }

    /// Adds the store's URL to `error`, because `cairn-backup` does not know the store's location.
    fn with_url(&self, mut error: Error) -> Error {
        if !error.what.contains(&self.settings.url) {
            error.what = format!("{}: {}", self.settings.url, error.what);
        }
        error
    }
}

/// Fails if the bucket still has old object versions of a deleted store. A point-in-time restore (`--as-of`) reads the
/// oldest version of the store's marker object, so it would never find a second store in the same location.
async fn check_never_used(objects: &dyn ObjectStore) -> Result<()> {
    let oldest = match objects.oldest_versions().await {
        Ok(Some(oldest)) => oldest,
        Err(error) if error.kind != ErrorKind::Denied => return Err(error),
        _ => return Ok(()),
    };
    if objects.get(MARKER, 0..1).await?.is_none() && oldest.get(MARKER, 0..1).await?.is_some() {
        return Err(Error::new(
            ErrorKind::Exists,
            "the bucket still contains object versions of a deleted backup store",
        )
        .hint("Use `--as-of` to read the deleted store's backups. For a new store, choose another prefix."));
    }
    Ok(())
}
