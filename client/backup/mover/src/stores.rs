//! The backup stores configured for a mover. The mover keeps the key of each, to write it back if it is lost.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_api::Code;
use cairn_backup::{Error, ErrorKind, OpenOptions, Store};
use cairn_client::keys::Keks;
use cairn_stores::{Remote, Settings};

use crate::job_error::JobError;

/// The object stores that a backup worker is configured to use, by name. Copies made with `clone` share the same
/// stores.
#[derive(Clone, Default)]
pub struct Stores(Arc<Mutex<BTreeMap<String, Arc<StoreEntry>>>>);

pub(crate) struct StoreEntry {
    name: String,
    pub(crate) remote: Remote,
    /// A second object store client without the bandwidth limit, for lists and guests. Otherwise a listing, and a
    /// restore that needs it, would time out behind the uploads of a backup.
    list_remote: Remote,
    key: Arc<Mutex<KeptKey>>,

    /// Totals already added to the metrics: requests, bytes sent, and bytes received.
    counted: Mutex<[u64; 3]>,
}

/// The key of a store, as the mover has last read it.
#[derive(Default)]
struct KeptKey {
    /// The last handle that was opened. It serves only to repair the store, and never to run a job (BI2).
    store: Option<Store>,
    /// Description of damage to the key objects. A list may find it, but only a job can report it.
    unreported_damage: Option<String>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Stores {
    /// Replaces the store configuration. Later jobs use the stores in `all`, and reread their credentials and keys.
    pub fn configure(&self, all: BTreeMap<String, Settings>) {
        let mut places = lock(&self.0);
        // A store keeps its key when its settings change: the mover may have the last copy.
        let mut keys = BTreeMap::from_iter(places.iter().map(|(name, place)| (name.clone(), place.key.clone())));
        places.retain(|name, place| all.get(name) == Some(place.remote.settings()));

        for (name, settings) in all {
            let key = keys.remove(&name).unwrap_or_default();
            places.entry(name.clone()).or_insert_with(|| {
                Arc::new(StoreEntry {
                    name,
                    list_remote: Remote::new(Settings {
                        rate: None,
                        ..settings.clone()
                    }),
                    remote: Remote::new(settings),
                    key,
                    counted: Mutex::default(),
                })
            });
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        lock(&self.0).keys().cloned().collect()
    }

    pub(crate) fn get(&self, name: &str) -> Result<Arc<StoreEntry>, JobError> {
        let message = || {
            format!(
                "backup store `{name}` is no longer configured on the mover: add [stores.{name}] to its configuration"
            )
        };
        lock(&self.0)
            .get(name)
            .cloned()
            .ok_or_else(|| JobError::new(Code::NoMover, message()))
    }

    pub(crate) fn count_traffic(&self) {
        let names = [
            "cairn_mover_requests_total",
            "cairn_mover_sent_bytes_total",
            "cairn_mover_received_bytes_total",
        ];
        for place in lock(&self.0).values() {
            let jobs = place.remote.traffic();
            let lists = place.list_remote.traffic();
            let now = [
                jobs.requests + lists.requests,
                jobs.sent_bytes,
                jobs.received_bytes + lists.received_bytes,
            ];
            let before = std::mem::replace(&mut *lock(&place.counted), now);
            for (i, name) in names.into_iter().enumerate() {
                metrics::counter!(name, "store" => place.name.clone()).increment(now[i] - before[i]);
            }
        }
    }
}

impl StoreEntry {
    /// Opens the backup store from its own objects, as a new cluster would (BI2). Unless `id` is empty, the store's id
    /// must match it, which detects a wrong URL, an unmounted directory, and another key (BK9, BI1).
    pub(crate) async fn open(&self, keys: &Keks, id: &str, as_of_unix_ms: Option<u64>) -> Result<Store, JobError> {
        self.open_through(&self.remote, keys, id, as_of_unix_ms).await
    }

    pub(crate) async fn open_for_list(
        &self,
        keys: &Keks,
        id: &str,
        as_of_unix_ms: Option<u64>,
    ) -> Result<Store, JobError> {
        self.open_through(&self.list_remote, keys, id, as_of_unix_ms).await
    }

    async fn open_through(
        &self,
        remote: &Remote,
        keys: &Keks,
        id: &str,
        as_of_unix_ms: Option<u64>,
    ) -> Result<Store, JobError> {
        if as_of_unix_ms.is_some() {
            let options = OpenOptions {
                id: None,
                as_of_unix_ms,
            };
            return self.check_id(remote.open(keys, options).await.map_err(open_failure)?, id);
        }
        let is_wanted = |store: &Store| id.is_empty() || store.id().to_string() == id;
        let known = lock(&self.key).store.clone().filter(is_wanted);
        let checked = remote
            .open_and_repair(keys, known.as_ref())
            .await
            .map_err(open_failure)?;
        let store = self.check_id(checked.store, id)?;
        let mut key = lock(&self.key);
        key.store = Some(store.clone());
        if let Some(what) = checked.key_damage {
            tracing::warn!(store = self.name, "{what}");
            metrics::counter!("cairn_mover_key_damage_total", "store" => self.name.clone()).increment(1);
            key.unreported_damage = Some(what);
        }
        Ok(store)
    }

    fn check_id(&self, store: Store, id: &str) -> Result<Store, JobError> {
        if id.is_empty() || store.id().to_string() == id {
            return Ok(store);
        }
        let name = &self.name;
        let found = store.id();
        let message = format!(
            "backup store `{name}` has id {found}, but the cluster expects {id}: check the URL, and that the store \
             is mounted. If you replaced the store on purpose, run `cairn store forget {name}`"
        );
        Err(JobError::new(Code::StoreMissing, message))
    }

    /// Returns the damage of the store's key that the cluster does not know yet.
    pub(crate) fn unreported_key_damage(&self) -> Option<String> {
        lock(&self.key).unreported_damage.clone()
    }

    pub(crate) fn mark_reported(&self, key_damage: &str) {
        lock(&self.key).unreported_damage.take_if(|it| it == key_damage);
    }
}

/// Converts the failure to open a store. The leader takes `backup-damaged` to mean that a job has read the backups and
/// has reported all their damage, so a lost key must have another code.
fn open_failure(mut error: Error) -> JobError {
    if error.kind == ErrorKind::Damaged {
        error.kind = ErrorKind::WrongKek;
    }
    error.into()
}
