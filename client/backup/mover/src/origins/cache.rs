//! A bounded cache whose entries are loaded in the background, once for all requests that wait for them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

use crate::limits::{CACHE_ENTRY_BYTES_MIN, FAILURE_CACHED};
use crate::stores::lock;

/// The serial number of a served backup, and a position in it.
pub(super) type Key = (u64, u64);

/// A value in a [`Cache`].
pub(super) trait Cached: Send + Sync + 'static {
    fn bytes(&self) -> usize;
    /// Returns whether loading the value again could not improve it.
    fn is_final(&self) -> bool;
}

struct Loaded<T> {
    /// `None` if the load has failed.
    value: Option<Arc<T>>,
    bytes: usize,
    is_final: bool,
    at: Instant,
}

/// A handle to a value that may still be loading.
pub(super) struct Load<T>(watch::Receiver<Option<Loaded<T>>>);

impl<T> Load<T> {
    /// Returns `None` if the load has failed.
    pub(super) async fn value(mut self) -> Option<Arc<T>> {
        self.0.wait_for(Option::is_some).await.ok()?.as_ref()?.value.clone()
    }
}

struct Entry<T> {
    state: watch::Receiver<Option<Loaded<T>>>,
    task: AbortHandle,
    used_at: Instant,
}

impl<T> Entry<T> {
    fn is_expired(&self) -> bool {
        let has_ended = self.task.is_finished();
        self.state
            .borrow()
            .as_ref()
            .map_or(has_ended, |it| !it.is_final && it.at.elapsed() >= FAILURE_CACHED)
    }

    /// Returns the time since the entry was loaded or last used. `None` while it is loading.
    fn idle(&self) -> Option<Duration> {
        self.state.borrow().as_ref().map(|it| it.at.max(self.used_at).elapsed())
    }
}

impl<T> Drop for Entry<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The bounds of a [`Cache`].
pub(super) struct CacheLimits {
    pub(super) bytes_max: usize,
    /// Maximum bytes of one value. An entry counts as much while it is loading.
    pub(super) value_bytes: usize,
    pub(super) loads_max: usize,
    /// Time after its last use for which an entry is not evicted.
    pub(super) reserved: Duration,
}

pub(super) struct Cache<T> {
    entries: Mutex<BTreeMap<Key, Entry<T>>>,
    loads: Arc<Semaphore>,
    limits: CacheLimits,
}

impl<T: Cached> Cache<T> {
    pub(super) fn new(limits: CacheLimits) -> Cache<T> {
        Cache {
            entries: Mutex::default(),
            loads: Arc::new(Semaphore::new(limits.loads_max)),
            limits,
        }
    }

    /// Returns the entry `key`, and starts `load` if there is none. `None` if the cache has no room.
    pub(super) fn get(&self, key: Key, load: impl Future<Output = Option<T>> + Send + 'static) -> Option<Load<T>> {
        self.get_within(self.limits.bytes_max, key, load)
    }

    /// Like [`get`](Self::get), but leaves half of the cache to the values that requests wait for.
    pub(super) fn prefetch(&self, key: Key, load: impl Future<Output = Option<T>> + Send + 'static) {
        self.get_within(self.limits.bytes_max / 2, key, load);
    }

    pub(super) fn has_value(&self, key: Key) -> bool {
        let entries = lock(&self.entries);
        entries
            .get(&key)
            .is_some_and(|entry| entry.state.borrow().as_ref().is_some_and(|it| it.is_final))
    }

    pub(super) fn remove(&self, key: Key) {
        lock(&self.entries).remove(&key);
    }

    /// Drops the entries of one backup, and stops their loads.
    pub(super) fn remove_all(&self, serial: u64) {
        lock(&self.entries).retain(|key, _| key.0 != serial);
    }

    fn get_within(
        &self,
        bytes_max: usize,
        key: Key,
        load: impl Future<Output = Option<T>> + Send + 'static,
    ) -> Option<Load<T>> {
        let mut entries = lock(&self.entries);
        if let Some(entry) = entries.get_mut(&key).filter(|it| !it.is_expired()) {
            entry.used_at = Instant::now();
            return Some(Load(entry.state.clone()));
        }
        self.make_room(&mut entries, bytes_max)?;
        let (sender, state) = watch::channel(None);
        let loads = self.loads.clone();
        let task = tokio::spawn(async move {
            let _permit = loads.acquire().await;
            let value = load.await;
            sender.send_replace(Some(Loaded {
                bytes: value.as_ref().map_or(0, T::bytes).max(CACHE_ENTRY_BYTES_MIN),
                is_final: value.as_ref().is_some_and(T::is_final),
                value: value.map(Arc::new),
                at: Instant::now(),
            }));
        });
        entries.insert(
            key,
            Entry {
                state: state.clone(),
                task: task.abort_handle(),
                used_at: Instant::now(),
            },
        );
        Some(Load(state))
    }

    /// Evicts the least recently used entries until another value fits. `None` if too many are loading or reserved.
    fn make_room(&self, entries: &mut BTreeMap<Key, Entry<T>>, bytes_max: usize) -> Option<()> {
        entries.retain(|_, entry| !entry.is_expired());
        let bytes_of = |entry: &Entry<T>| {
            entry
                .state
                .borrow()
                .as_ref()
                .map_or(self.limits.value_bytes, |it| it.bytes)
        };
        let mut bytes = self.limits.value_bytes + entries.values().map(bytes_of).sum::<usize>();
        while bytes > bytes_max {
            let oldest = entries
                .iter()
                .filter_map(|(key, entry)| Some((entry.idle()?, *key)))
                .max();
            let (_, key) = oldest.filter(|(idle, _)| *idle >= self.limits.reserved)?;
            bytes -= bytes_of(&entries.remove(&key)?);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    impl Cached for u8 {
        fn bytes(&self) -> usize {
            1
        }

        fn is_final(&self) -> bool {
            true
        }
    }

    fn for_two_values(reserved: Duration) -> Cache<u8> {
        Cache::new(CacheLimits {
            bytes_max: 2 * CACHE_ENTRY_BYTES_MIN,
            value_bytes: CACHE_ENTRY_BYTES_MIN,
            loads_max: 2,
            reserved,
        })
    }

    #[tokio::test]
    async fn load_continues_after_its_request_is_dropped_and_is_not_repeated() {
        let cache = for_two_values(Duration::ZERO);
        drop(cache.get((1, 0), ready(Some(7))));
        let again = cache.get((1, 0), ready(Some(8))).unwrap();
        assert_eq!(again.value().await.as_deref(), Some(&7));
    }

    #[tokio::test]
    async fn a_full_cache_evicts_neither_loads_nor_reserved_values() {
        for (reserved, has_room) in [(Duration::ZERO, true), (Duration::MAX, false)] {
            let cache = for_two_values(reserved);
            let hanging = cache.get((1, 0), pending()).unwrap();
            cache.get((2, 0), ready(Some(7))).unwrap().value().await;
            assert_eq!(cache.get((2, 1), pending()).is_some(), has_room);
            assert!(cache.get((2, 2), pending()).is_none());
            cache.remove_all(1);
            assert_eq!(hanging.value().await, None);
            assert!(cache.get((2, 2), pending()).is_some());
        }
    }
}
