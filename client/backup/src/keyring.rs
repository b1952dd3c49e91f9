//! The key objects of a store: finding the store key, keeping two copies of it, and changing the key that wraps it
//! (BI1 to BI3).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use cairn_proto::planted::Planted;

use crate::error::join_truncated;
use crate::fetch::Lister;
use crate::format::Record;
use crate::format::key::{
    KEYS, MARKER, SPARE_KEYS, StoreKey, WrappedKey, decode_marker, encode_marker, kek_of, spare_folder, spare_of,
};
use crate::limits::{KEY_OBJECTS_MAX, SHOWN_MAX, SMALL_OBJECT_BYTES_MAX};
use crate::store::{check_texts, random};
use crate::{Error, ErrorKind, Host, Keys, ObjectStore, Result, Store, Uuid};

/// A wrapped store key. The store has it twice, with the same bytes and the same file name.
#[derive(Default)]
pub(crate) struct KeyObject {
    /// The last part of both names: `KEK-TAG`.
    file: String,
    bytes: Bytes,
}

impl KeyObject {
    /// Returns the names of both copies in the store `id`.
    pub(crate) fn names(&self, id: Uuid) -> [String; 2] {
        folders(id).map(|folder| folder + &self.file)
    }
}

/// The outcome of an attempt to unwrap one key object. The error explains why the object can't be used.
type Unwrapped = Result<(StoreKey, KeyObject), String>;

impl Store {
    /// Wraps the store key under the key-encryption key named `kek`, then deletes all other key objects. Returns the
    /// names of the key-encryption keys of the deleted objects.
    pub async fn rekey(&self, keys: &dyn Keys, kek: &str) -> Result<Vec<String>> {
        self.check_writable()?;
        self.check().await?;
        // List before writing. Otherwise two concurrent rekeys could delete each other's wrapped key and leave none.
        let older = self.key_objects().await?;
        self.put_key(keys, kek).await?;
        for (folder, file) in &older {
            self.objects.delete(&format!("{folder}{file}")).await?;
        }
        let keks = BTreeSet::from_iter(older.iter().filter_map(|(_, file)| kek_of(file)));
        Ok(keks.into_iter().map(str::to_string).collect())
    }

    /// Writes back each copy of the key that is missing, changed or unreadable (BI2). Returns the names of these
    /// copies. Writes nothing if a rekey has replaced the key object with which this handle was opened.
    ///
    /// # Errors
    /// A request fails.
    pub async fn repair_key(&self) -> Result<Vec<String>> {
        self.check_writable()?;
        let mut lost = Vec::new();
        for name in self.key_object.names(self.id()) {
            if read_small(&*self.objects, &name).await?.ok().as_ref() != Some(&self.key_object.bytes) {
                lost.push(name);
            }
        }
        // A rekey writes before it deletes. Its objects are therefore visible now, if it is the cause of the loss.
        if lost.is_empty() || self.is_rekeyed().await? || self.has_bug(Planted::KeyNotWrittenBack) {
            return Ok(Vec::new());
        }
        self.check().await?;
        for name in &lost {
            self.objects.put(name, self.key_object.bytes.clone()).await?;
        }
        Ok(lost)
    }

    /// Repairs a store that does not open, by writing back its marker and its key (BI2). `known` is an earlier handle
    /// of the store, which still has the key. Without it, only the marker can be repaired, from the spare copy of the
    /// key. Returns the names of the written objects. Writes nothing into a location that may be another store.
    ///
    /// # Errors
    /// A request fails.
    pub async fn repair(
        objects: Arc<dyn ObjectStore>,
        host: Arc<dyn Host>,
        keys: &dyn Keys,
        known: Option<&Store>,
    ) -> Result<Vec<String>> {
        let known = known.map(|store| {
            let mut store = store.clone();
            store.objects = objects.clone();
            store
        });
        let marker = objects.get(MARKER, 0..SMALL_OBJECT_BYTES_MAX).await?;
        match marker.as_deref().map(decode_marker) {
            Some(Ok(id)) => match known.filter(|store| store.id() == id) {
                Some(store) => store.repair_key().await,
                None => Ok(Vec::new()),
            },
            Some(Err(error)) if error.kind == ErrorKind::UnsupportedFormat => Ok(Vec::new()),
            _ => {
                let candidates = match known {
                    Some(store) => vec![store],
                    None => open_spares(objects, host, keys).await?,
                };
                repair_marker(candidates).await
            }
        }
    }

    /// Lists the folder and the file name of each key object.
    async fn key_objects(&self) -> Result<Vec<(String, String)>> {
        let mut all = Vec::new();
        for folder in folders(self.id()) {
            let files = oldest_files(&*self.objects, &folder).await?;
            all.extend(files.into_iter().map(|file| (folder.clone(), file)));
        }
        Ok(all)
    }

    /// Returns whether a holder of the store key has written another key object than this handle's.
    async fn is_rekeyed(&self) -> Result<bool> {
        for (folder, file) in self.key_objects().await? {
            if file != self.key_object.file
                && let Some(kek) = kek_of(&file)
                && let Ok(bytes) = read_small(&*self.objects, &format!("{folder}{file}")).await?
                && self.key.file_name(kek, &bytes) == file
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether this handle's key opens a catalog, which proves that the location holds this store.
    async fn opens_a_catalog(&self) -> Result<bool> {
        for series in self
            .objects
            .folders()
            .await?
            .iter()
            .filter_map(|name| name.parse().ok())
        {
            let folder = self.folder(series);
            if let Some(run) = folder.log(None).await?.latest_catalog
                && folder.catalog(run).await?.is_ok()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Wraps the store key under the key-encryption key `kek`, and writes both copies.
    pub(crate) async fn put_key(&self, keys: &dyn Keys, kek: &str) -> Result<KeyObject> {
        if kek_of(&self.key.file_name(kek, &[])) != Some(kek) {
            let what = format!("`{kek}` is not a valid name for a key-encryption key (KEK)");
            return Err(Error::new(ErrorKind::Usage, what).hint("Use letters, digits, dots, hyphens and underscores."));
        }
        let (secret, ticket) = keys.for_wrapping(kek).await?;
        check_texts([&ticket])?;
        let bytes = Bytes::from(WrappedKey::new(&self.key, self.id(), &secret, ticket, random(&*self.host)).encode());
        let file = self.key.file_name(kek, &bytes);
        for folder in folders(self.id()) {
            self.objects.put(&format!("{folder}{file}"), bytes.clone()).await?;
            // Read it back, because a wrapped key that cannot be opened would make every backup unreadable.
            if let Err(why) = unwrap_key(&*self.objects, self.id(), keys, &folder, &file).await? {
                let what = format!("can't use the key-encryption key `{kek}`: {why}");
                return Err(Error::new(ErrorKind::WrongKek, what));
            }
        }
        Ok(KeyObject { file, bytes })
    }
}

fn folders(id: Uuid) -> [String; 2] {
    [KEYS.to_string(), spare_folder(id)]
}

/// Writes the marker, and then the key, of the first of `candidates` whose backups the location holds.
async fn repair_marker(candidates: Vec<Store>) -> Result<Vec<String>> {
    for store in candidates {
        if store.opens_a_catalog().await? {
            store.objects.put(MARKER, encode_marker(store.id()).into()).await?;
            let mut written = vec![MARKER.to_string()];
            written.extend(store.repair_key().await?);
            return Ok(written);
        }
    }
    Ok(Vec::new())
}

/// Returns a handle for each store id under which a spare copy of a key opens. Each interrupted `init` may leave one.
async fn open_spares(objects: Arc<dyn ObjectStore>, host: Arc<dyn Host>, keys: &dyn Keys) -> Result<Vec<Store>> {
    let mut ids = BTreeSet::new();
    let mut listing = Lister::new(&*objects, SPARE_KEYS, None);
    while ids.len() < KEY_OBJECTS_MAX
        && let Some(object) = listing.next().await?
    {
        ids.extend(spare_of(&object.name));
    }
    let mut stores = Vec::new();
    for id in ids {
        match find_key(&*objects, id, keys).await {
            Ok((key, key_object)) => stores.push(Store::new(objects.clone(), host.clone(), id, key, key_object)),
            Err(error) if matches!(error.kind, ErrorKind::WrongKek | ErrorKind::Damaged) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(stores)
}

/// Lists the file names of the oldest key objects in `folder`, oldest first. An attacker can add objects, but not
/// older ones, and so can't push the authentic one out of the list.
async fn oldest_files(objects: &dyn ObjectStore, folder: &str) -> Result<Vec<String>> {
    let mut listing = Lister::new(objects, folder, None);
    let mut files = BTreeSet::new();
    while let Some(object) = listing.next().await? {
        if let Some(file) = object.name.strip_prefix(folder).filter(|file| kek_of(file).is_some()) {
            files.insert((object.modified_unix_ms, file.to_string()));
        }
        if files.len() > KEY_OBJECTS_MAX {
            files.pop_last();
        }
    }
    Ok(files.into_iter().map(|(_, file)| file).collect())
}

/// Reads a key object. The inner error says that this object is missing or unreadable, and the outer one that the
/// store does not respond.
async fn read_small(objects: &dyn ObjectStore, name: &str) -> Result<Result<Bytes, String>> {
    match objects.get(name, 0..SMALL_OBJECT_BYTES_MAX).await {
        Ok(bytes) => Ok(bytes.ok_or_else(|| format!("{name} is missing"))),
        Err(error) if error.may_concern_one_object() => Ok(Err(error.what)),
        Err(error) => Err(error),
    }
}

/// Returns the key of the store `id`, from the first key object that opens and matches the check value (BI1).
pub(crate) async fn find_key(objects: &dyn ObjectStore, id: Uuid, keys: &dyn Keys) -> Result<(StoreKey, KeyObject)> {
    let mut tried = Vec::new();
    let mut failure = None;
    for folder in folders(id) {
        let files = match oldest_files(objects, &folder).await {
            Err(error) if error.may_concern_one_object() => {
                failure = Some(error);
                continue;
            }
            files => files?,
        };
        for file in files {
            let why = match unwrap_key(objects, id, keys, &folder, &file).await? {
                Ok(found) => return Ok(found),
                Err(why) => format!("`{}` ({why})", kek_of(&file).unwrap_or_default()),
            };
            if tried.len() <= SHOWN_MAX && !tried.contains(&why) {
                tried.push(why);
            }
        }
    }
    if let Some(error) = failure {
        return Err(error);
    }
    if tried.is_empty() {
        let what = format!("the backup store's key is missing: no objects found under {KEYS} or {SPARE_KEYS}");
        return Err(Error::new(ErrorKind::Damaged, what).hint(
            "Do not restart the movers: one that still has the key writes it back at its next job. If the bucket has \
             versioning enabled, restore with `--as-of`.",
        ));
    }
    let what = format!(
        "the configured key-encryption key (KEK) does not unlock the backup store. The store's KEKs are: {}",
        join_truncated(tried)
    );
    Err(Error::new(ErrorKind::WrongKek, what).hint(
        "Set the store's `kek` to the key that you gave to `cairn store init` or to the last `cairn store rekey`.",
    ))
}

async fn unwrap_key(
    objects: &dyn ObjectStore,
    id: Uuid,
    keys: &dyn Keys,
    folder: &str,
    file: &str,
) -> Result<Unwrapped> {
    let name = format!("{folder}{file}");
    let bytes = match read_small(objects, &name).await? {
        Ok(bytes) => bytes,
        Err(why) => return Ok(Err(why)),
    };
    let Ok(wrapped) = WrappedKey::decode(&bytes) else {
        return Ok(Err(format!("{name} is damaged")));
    };
    let kek = match keys
        .for_unwrapping(kek_of(file).unwrap_or_default(), &wrapped.ticket)
        .await
    {
        Ok(kek) => kek,
        Err(error) => return Ok(Err(error.what)),
    };
    let file = file.to_string();
    Ok(match wrapped.open(id, &kek) {
        None => Err("the supplied key does not match".to_string()),
        Some(key) if key.check_value() != id => {
            Err(format!("{name} is forged: it holds another key than this store's"))
        }
        Some(key) => Ok((key, KeyObject { file, bytes })),
    })
}
