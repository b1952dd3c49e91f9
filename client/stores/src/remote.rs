//! A store as the configuration names it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use cairn_client::keys::Keks;
use cairn_offsite::{Error, ErrorKind, ObjectStore, OpenOptions, Result, Store, SystemHost};

use crate::directory::{self, Directory, MARKER};
use crate::keys::HostKeys;
use crate::link::{Link, Traffic};
use crate::s3::{Bucket, locked_until_unix_ms};
use crate::settings::{Place, Settings};

/// A store that may or may not exist. Keep one for each store: its clones share the rate and the counters.
#[derive(Clone, Debug)]
pub struct Remote {
    settings: Arc<Settings>,
    link: Arc<Link>,
    /// To which time this process has extended all locks.
    extended_unix_ms: Arc<AtomicU64>,
}

impl Remote {
    /// It does no I/O.
    pub fn new(settings: Settings) -> Remote {
        Remote {
            link: Arc::new(Link::new(settings.rate)),
            settings: Arc::new(settings),
            extended_unix_ms: Arc::default(),
        }
    }

    /// What it was made from.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The totals since [`new`](Self::new).
    pub fn traffic(&self) -> Traffic {
        self.link.traffic()
    }

    /// Makes the store. It makes a missing directory, but neither its parent nor a bucket.
    ///
    /// # Errors
    /// Something is there already, the key is unavailable, or a kind of request does not work.
    pub async fn init(&self, keks: &Keks) -> Result<Store> {
        let objects: Arc<dyn ObjectStore> = match self.settings.place()? {
            Place::Directory(path) => Arc::new(Directory::create(path, self.link.clone())?),
            Place::Bucket(_) => self.objects().await?,
        };
        check_never_used(&*objects).await.map_err(|error| self.named(error))?;
        let keys = HostKeys { keks, only: None };
        let made = Store::init(objects, SystemHost::shared(), &keys, &self.settings.kek).await;
        made.map_err(|error| self.named(error))
    }

    /// Opens the store with the key of the settings, or else with a key whose name the store knows.
    ///
    /// # Errors
    /// The store is missing, unreachable or of a newer format, or a key or the secret is wrong.
    pub async fn open(&self, keks: &Keks, options: OpenOptions) -> Result<Store> {
        let objects = self.objects().await?;
        let keys = [Some(&*self.settings.kek), None].map(|only| HostKeys { keks, only });
        let open = |which: usize| Store::open(objects.clone(), SystemHost::shared(), &keys[which], options);
        let opened = match open(0).await {
            Err(error) if error.kind == ErrorKind::WrongKek => open(1).await.map_err(|_| error),
            opened => opened,
        };
        opened.map_err(|error| self.named(error))
    }

    /// Wraps the store's key under `kek` alone. Returns the names of the keys that opened it before.
    ///
    /// # Errors
    /// As [`open`](Self::open), or the new key is unavailable.
    pub async fn rekey(&self, keks: &Keks, kek: &str) -> Result<Vec<String>> {
        let store = self.open(keks, OpenOptions::default()).await?;
        store.rekey(&HostKeys { keks, only: None }, kek).await
    }

    /// Call it with each sweep. It extends the locks once a week (BK15), and deletes a directory's half-written files.
    ///
    /// # Errors
    /// The first failure. A damaged series does not stop the others, and the next call tries again.
    pub async fn maintain(&self, store: &Store) -> Result<()> {
        if let Place::Directory(root) = self.settings.place()? {
            for series in store.series().await? {
                directory::delete_leftovers(root.join(series.to_string())).await?;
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

    /// The objects themselves, without the format.
    ///
    /// # Errors
    /// A setting is wrong, or the directory or the secret is missing.
    pub async fn objects(&self) -> Result<Arc<dyn ObjectStore>> {
        let link = self.link.clone();
        Ok(match self.settings.place()? {
            Place::Directory(path) => Arc::new(Directory::open(path, link)?),
            Place::Bucket(address) => Arc::new(Bucket::connect(address, self.settings.clone(), link).await?),
        })
    }

    /// The format does not know where a store is.
    fn named(&self, mut error: Error) -> Error {
        if !error.what.contains(&self.settings.url) {
            error.what = format!("{}: {}", self.settings.url, error.what);
        }
        error
    }
}

/// `--as-of` reads the oldest version of the marker, so it would never find a second store in the same place.
async fn check_never_used(objects: &dyn ObjectStore) -> Result<()> {
    let oldest = match objects.oldest_versions().await {
        Ok(Some(oldest)) => oldest,
        Err(error) if error.kind != ErrorKind::Denied => return Err(error),
        _ => return Ok(()),
    };
    if objects.get(MARKER, 0..1).await?.is_none() && oldest.get(MARKER, 0..1).await?.is_some() {
        return Err(
            Error::new(ErrorKind::Exists, "the bucket keeps the versions of a deleted store")
                .hint("`--as-of` reads its backups. Choose another prefix for a new store."),
        );
    }
    Ok(())
}
