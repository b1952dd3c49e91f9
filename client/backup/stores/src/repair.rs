//! Opens a store as a new cluster would, and writes back its key and its marker if they are lost (BI2).

use std::sync::Arc;

use cairn_backup::{ErrorKind, ObjectStore, OpenOptions, Result, Store, SystemHost};
use cairn_client::keys::Keks;

use crate::Remote;
use crate::directory::Directory;
use crate::settings::StoreLocation;

/// An open store, and the result of checking its key.
pub struct CheckedStore {
    /// The store, opened from its own objects.
    pub store: Store,
    /// If the key or the marker was damaged, a description of the damage and of its repair. The caller must report it.
    pub key_damage: Option<String>,
}

impl Remote {
    /// Opens the store and checks both copies of its key. Writes back what is lost, from the other copy or from
    /// `known`, an earlier handle of this store.
    ///
    /// # Errors
    /// As for [`open`](Self::open), if the repair is not possible.
    pub async fn open_and_repair(&self, keks: &Keks, known: Option<&Store>) -> Result<CheckedStore> {
        let (store, repaired) = match self.open(keks, OpenOptions::default()).await {
            Ok(store) => {
                let repaired = store.repair_key().await;
                (store, repaired)
            }
            Err(error)
                if matches!(
                    error.kind,
                    ErrorKind::Damaged | ErrorKind::WrongKek | ErrorKind::StoreMissing
                ) =>
            {
                let written = match self.repair(keks, known).await {
                    Ok(written) if !written.is_empty() => written,
                    Ok(_) => return Err(error),
                    Err(failure) => {
                        tracing::warn!("can't repair the backup store {}: {failure}", self.settings().url);
                        return Err(error);
                    }
                };
                (self.open(keks, OpenOptions::default()).await?, Ok(written))
            }
            Err(error) => return Err(error),
        };
        let key_damage = match repaired {
            Ok(written) if written.is_empty() => None,
            Ok(written) => Some(format!(
                "the store's key or marker was lost or damaged, and has been written back ({})",
                written.join(", ")
            )),
            Err(error) if error.kind == ErrorKind::Unreachable => return Err(error),
            // The store opens. A restore with a read-only secret, or a deletion in a full store, must still work.
            Err(error) => Some(format!(
                "a copy of the store's key is lost, and can't be written back: {error}"
            )),
        };
        Ok(CheckedStore { store, key_damage })
    }

    async fn repair(&self, keks: &Keks, known: Option<&Store>) -> Result<Vec<String>> {
        let objects: Arc<dyn ObjectStore> = match self.settings().location()? {
            // The marker may be missing, so it can't serve to detect an unmounted directory. `Store::repair` writes
            // nothing into an empty one.
            StoreLocation::Directory(path) if path.is_dir() => Arc::new(Directory::create(path, self.link.clone())?),
            StoreLocation::Directory(_) => return Ok(Vec::new()),
            StoreLocation::Bucket(_) => self.objects().await?,
        };
        Store::repair(objects, SystemHost::shared(), &self.keys(keks), known).await
    }
}
