//! Operations on an entire backup store: creating it, opening it, and reading its clock.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::level::Level;
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::planted::Planted;

use crate::error::join_truncated;
use crate::fetch::Lister;
use crate::findings::Findings;
use crate::format::key::{MARKER, StoreKey, decode_marker, encode_marker, is_key_object, is_random};
use crate::keyring::{KeyObject, find_key};
use crate::limits::{COMMIT_INTERVAL, FORMAT, PACK_BLOCKS_MAX, SHOWN_MAX, SMALL_OBJECT_BYTES_MAX, TEXT_BYTES_MAX};
use crate::{Error, ErrorKind, Host, Keys, ObjectStore, Result, Uuid};

/// Name prefix of probes: short-lived objects used to test the store or read its clock.
const PROBES: &str = "probes/";
/// Age in milliseconds after which a probe object is assumed to be left over from a dead process.
const PROBE_ABANDONED_AFTER_MS: u64 = 3_600_000;

/// Handle to an open backup store. It holds the store's key. Any number of jobs may share it.
#[derive(Clone)]
pub struct Store {
    pub(crate) objects: Arc<dyn ObjectStore>,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) key: Arc<StoreKey>,
    /// The key object from which `key` was unwrapped.
    pub(crate) key_object: Arc<KeyObject>,
    pub(crate) findings: Arc<Findings>,
    pub(crate) tuning: Tuning,
    pub(crate) level: Level,
    pub(crate) version: Option<&'static str>,
    pub(crate) as_of_unix_ms: Option<u64>,
    id: Uuid,
}

/// Options for opening a backup store.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenOptions {
    /// If set, opening fails unless the store has this id (BK9).
    pub id: Option<Uuid>,
    /// If set, opens the store read-only as it was at this time, in Unix milliseconds by the store's own clock. Used to
    /// restore backups that have since been deleted or overwritten (BK10, BK15).
    pub as_of_unix_ms: Option<u64>,
}

/// Tunable limits of backup jobs. Tests set them very low.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// Interval at which a long backup saves its progress, so that it can be resumed.
    pub commit_interval: Duration,
    /// Maximum number of blocks in one pack, the object that holds block data.
    pub pack_blocks: usize,
    /// Target size in blocks of one batch of snapshot reads: a backup adds entire chunks to a batch until it has this
    /// many blocks to read.
    pub batch_blocks: usize,
    /// Bug to inject deliberately, so that tests can prove that they detect it.
    pub injected_bug: Planted,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            commit_interval: COMMIT_INTERVAL,
            pack_blocks: PACK_BLOCKS_MAX,
            batch_blocks: BLOCKS_PER_CHUNK as usize,
            injected_bug: Planted::Nothing,
        }
    }
}

impl Store {
    /// Creates a backup store with a new store key, wrapped under the key-encryption key named `kek`. First checks that
    /// each kind of request works.
    ///
    /// # Errors
    /// [`ErrorKind::Exists`] if the location already contains other objects. Nothing is written in that case.
    pub async fn init(objects: Arc<dyn ObjectStore>, host: Arc<dyn Host>, keys: &dyn Keys, kek: &str) -> Result<Store> {
        check_empty(&*objects).await?;
        let key = StoreKey::new(random(&*host));
        let mut store = Store::new(objects, host, key.check_value(), key, KeyObject::default());
        store.try_requests().await?;
        store.key_object = Arc::new(store.put_key(keys, kek).await?);
        // Check again: a key command may have been slow, and another process may have created a store here in the
        // meantime.
        check_empty(&*store.objects).await?;
        store.objects.put(MARKER, encode_marker(store.id).into()).await?;
        store.check().await?;
        Ok(store)
    }

    /// Opens an existing store with either copy of its key. Writes nothing (BK9, BI1).
    ///
    /// # Errors
    /// [`ErrorKind::StoreMissing`], [`ErrorKind::UnsupportedFormat`], [`ErrorKind::WrongKek`].
    pub async fn open(
        mut objects: Arc<dyn ObjectStore>,
        host: Arc<dyn Host>,
        keys: &dyn Keys,
        options: OpenOptions,
    ) -> Result<Store> {
        let as_of_unix_ms = options.as_of_unix_ms;
        if as_of_unix_ms.is_some()
            && let Some(oldest) = objects.oldest_versions().await?
        {
            objects = oldest;
        }
        let id = read_marker(&*objects, options.id).await?;
        let (key, key_object) = find_key(&*objects, id, keys).await?;
        Ok(Store {
            as_of_unix_ms,
            ..Store::new(objects, host, id, key, key_object)
        })
    }

    pub(crate) fn new(
        objects: Arc<dyn ObjectStore>,
        host: Arc<dyn Host>,
        id: Uuid,
        key: StoreKey,
        key_object: KeyObject,
    ) -> Store {
        Store {
            objects,
            host,
            key: Arc::new(key),
            key_object: Arc::new(key_object),
            findings: Arc::default(),
            tuning: Tuning::default(),
            level: Level::FIRST,
            version: None,
            as_of_unix_ms: None,
            id,
        }
    }

    /// Returns the store's unique id. It is also the check value of the store's key (BI1).
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// Makes jobs write the backup format that matches `level`, the cluster's compatibility version, unless a volume's
    /// backups already use a newer format. Without this call, each volume's backups keep their current format.
    pub fn at_level(self, level: Level) -> Store {
        Store {
            level: Level(level.0.min(FORMAT)).max(Level::FIRST),
            ..self
        }
    }

    /// Sets the program version that new backups record as their writer.
    pub fn with_version(self, version: &'static str) -> Store {
        Store {
            version: Some(version),
            ..self
        }
    }

    /// Replaces the default limits with `tuning`.
    pub fn with_tuning(self, tuning: Tuning) -> Store {
        Store { tuning, ..self }
    }

    async fn try_requests(&self) -> Result<()> {
        let name = self.random_name(PROBES);
        self.objects.put(&name, Bytes::from_static(b"0123456789")).await?;
        let part = self.objects.get(&name, 3..7).await?;
        self.end_probe(&name).await?;
        if part.as_deref() != Some(&b"3456"[..]) {
            return Err(unsuitable_store("does not handle ranged reads correctly"));
        }
        match self.objects.get(&name, 0..1).await? {
            None => Ok(()),
            Some(_) => Err(unsuitable_store("does not delete objects")),
        }
    }

    /// Returns the current time by the store's own clock, taken from the timestamp of a newly written object.
    pub(crate) async fn now_unix_ms(&self) -> Result<u64> {
        let name = self.random_name(PROBES);
        self.objects.put(&name, Bytes::new()).await?;
        self.end_probe(&name).await
    }

    /// Finds the temporary probe object `name` in a listing, and returns the timestamp that the store gave it. Deletes
    /// it, along with a few probe objects left by dead processes.
    async fn end_probe(&self, name: &str) -> Result<u64> {
        let mut listing = Lister::new(&*self.objects, PROBES, None);
        let mut now = None;
        let mut others = Vec::new();
        while let Some(object) = listing.next().await? {
            if object.name == name {
                now = Some(object.modified_unix_ms);
            } else if is_probe(&object.name) && others.len() < SHOWN_MAX {
                others.push(object);
            }
        }
        self.objects.delete(name).await?;
        let now = now.ok_or_else(|| unsuitable_store("does not list an object that was just written"))?;
        for other in others {
            if now.saturating_sub(other.modified_unix_ms) > PROBE_ABANDONED_AFTER_MS {
                self.objects.delete(&other.name).await?;
            }
        }
        Ok(now)
    }

    pub(crate) fn random_name(&self, prefix: &str) -> String {
        format!("{prefix}{:032x}", u128::from_be_bytes(random(&*self.host)))
    }

    /// Checks that the store still exists; a directory may have been unmounted, for example. Jobs call this
    /// automatically whenever the store returns an empty result (BK9).
    pub async fn check(&self) -> Result<()> {
        read_marker(&*self.objects, Some(self.id)).await.map(drop)
    }

    pub(crate) fn check_writable(&self) -> Result<()> {
        match self.as_of_unix_ms {
            None => Ok(()),
            Some(_) => {
                Err(Error::new(ErrorKind::Usage, "a past state of a backup store is read-only").hint("Omit `--as-of`."))
            }
        }
    }

    pub(crate) fn has_bug(&self, bug: Planted) -> bool {
        self.tuning.injected_bug.is(bug)
    }
}

pub(crate) fn random<const N: usize>(host: &dyn Host) -> [u8; N] {
    let mut bytes = [0; N];
    host.fill_random(&mut bytes);
    bytes
}

/// Builds the error for an object store that violates a guarantee on which the backup protocol depends.
pub(crate) fn unsuitable_store(how: &str) -> Error {
    Error::new(ErrorKind::Refused, format!("the backup store {how}"))
        .hint("Backups are not safe in this store. Check the server, and any cache or proxy in front of it.")
}

pub(crate) fn check_texts<'a>(texts: impl IntoIterator<Item = &'a String>) -> Result<()> {
    match texts.into_iter().find(|text| text.len() > TEXT_BYTES_MAX) {
        None => Ok(()),
        Some(text) => Err(Error::new(
            ErrorKind::Usage,
            format!("`{text:.20}…` is longer than {TEXT_BYTES_MAX} bytes"),
        )),
    }
}

fn is_probe(name: &str) -> bool {
    name.strip_prefix(PROBES).is_some_and(is_random)
}

/// Checks that the location for a new store is empty, ignoring key objects and temporary test objects left by an
/// interrupted `init`.
async fn check_empty(objects: &dyn ObjectStore) -> Result<()> {
    let mut listing = Lister::new(objects, "", None);
    let mut found = Vec::new();
    while found.len() <= SHOWN_MAX
        && let Some(object) = listing.next().await?
    {
        if !is_key_object(&object.name) && !is_probe(&object.name) {
            found.push(object.name.escape_debug().to_string());
        }
    }
    if objects.get(MARKER, 0..1).await?.is_some() {
        return Err(Error::new(
            ErrorKind::Exists,
            format!("a backup store already exists at this location (found the object {MARKER})"),
        )
        .hint("Use the existing store with its key-encryption key, or choose an empty prefix or directory."));
    }
    if found.is_empty() {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::Exists,
        format!(
            "the location for the new backup store is not empty, it contains: {}",
            join_truncated(found)
        ),
    )
    .hint("Choose an empty prefix or directory."))
}

async fn read_marker(objects: &dyn ObjectStore, expected: Option<Uuid>) -> Result<Uuid> {
    let marker = objects.get(MARKER, 0..SMALL_OBJECT_BYTES_MAX).await?;
    let what = match (marker.as_deref().map(decode_marker).transpose()?, expected) {
        (None, _) => format!("no backup store found at this location: the object {MARKER} is missing"),
        (Some(id), Some(expected)) if id != expected => {
            format!("the backup store has id {id}, but {expected} was expected")
        }
        (Some(id), _) => return Ok(id),
    };
    Err(Error::with_code(ErrorKind::StoreMissing, what)
        .hint("Check the URL, and that the directory is mounted. A new store must be created with `cairn store init`."))
}
