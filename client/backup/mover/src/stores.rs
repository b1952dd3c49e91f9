//! The backup stores configured for a mover. Each stays open between jobs, which saves requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_api::Code;
use cairn_backup::{OpenOptions, Store};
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
    /// A second object store client without the bandwidth limit, used to list backups. Otherwise a listing, and a
    /// restore that needs it, would time out behind the uploads of a backup.
    list_remote: Remote,
    opened: Mutex<Option<Store>>,

    /// Totals already added to the metrics: requests, bytes sent, and bytes received.
    counted: Mutex<[u64; 3]>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Stores {
    /// Replaces the store configuration. Later jobs use the stores in `all`, and reread their credentials and keys.
    pub fn configure(&self, all: BTreeMap<String, Settings>) {
        let mut places = lock(&self.0);
        places.retain(|name, place| all.get(name) == Some(place.remote.settings()));
        places.values().for_each(|place| place.close());
        for (name, settings) in all {
            places.entry(name.clone()).or_insert_with(|| {
                Arc::new(StoreEntry {
                    name,
                    list_remote: Remote::new(Settings {
                        rate: None,
                        ..settings.clone()
                    }),
                    remote: Remote::new(settings),
                    opened: Mutex::default(),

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
    /// Opens the backup store, reusing the cached handle if possible. Unless `id` is empty, the store's id must match
    /// it, which detects a wrong URL or an unmounted directory (BK9).
    pub(crate) async fn open(&self, keys: &Keks, id: &str, as_of_unix_ms: Option<u64>) -> Result<Store, JobError> {
        let is_wanted = |store: &Store| as_of_unix_ms.is_none() && store.id().to_string() == id;
        if let Some(kept) = lock(&self.opened).clone().filter(is_wanted) {
            return Ok(kept);
        }
        let store = self
            .remote
            .open(
                keys,
                OpenOptions {
                    id: None,
                    as_of_unix_ms,
                },
            )
            .await?;
        if as_of_unix_ms.is_none() {
            *lock(&self.opened) = Some(store.clone());
        }
        self.check_id(store, id)
    }

    pub(crate) async fn open_for_list(
        &self,
        keys: &Keks,
        id: &str,
        as_of_unix_ms: Option<u64>,
    ) -> Result<Store, JobError> {
        self.check_id(
            self.list_remote
                .open(
                    keys,
                    OpenOptions {
                        id: None,
                        as_of_unix_ms,
                    },
                )
                .await?,
            id,
        )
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

    /// Drops the cached handle, so that the next job reopens the store.
    pub(crate) fn close(&self) {
        *lock(&self.opened) = None;
    }
}
