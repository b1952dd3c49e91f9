//! A bounded cache of the maps and frame tables that random reads of backups need.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use crate::SeriesId;
use crate::format::map::Map;
use crate::format::names::ObjectId;
use crate::limits::{CACHED_MAP_BYTES_MAX, CACHED_TABLE_BYTES_MAX};

/// Estimated memory in bytes of an entry, apart from its value.
const ENTRY_BYTES: usize = 256;

/// The first block and the offset of each frame of a pack.
pub(crate) type FrameTable = Vec<(u64, u32)>;
type Key = (SeriesId, ObjectId);

/// The maps and frame tables that the images of one store share.
#[derive(Default)]
pub struct IndexCache {
    pub(crate) maps: ObjectCache<Map, CACHED_MAP_BYTES_MAX>,
    pub(crate) tables: ObjectCache<FrameTable, CACHED_TABLE_BYTES_MAX>,
}

/// Decoded objects of up to `BYTES_MAX` bytes. The oldest is evicted first.
#[derive(Default)]
pub(crate) struct ObjectCache<T, const BYTES_MAX: usize>(Mutex<Entries<T>>);

#[derive(Default)]
struct Entries<T> {
    values: BTreeMap<Key, Arc<T>>,
    /// The keys in the order of their insertion, each with the bytes of its entry.
    order: VecDeque<(Key, usize)>,
    bytes: usize,
}

impl<T, const BYTES_MAX: usize> ObjectCache<T, BYTES_MAX> {
    pub(crate) fn get(&self, key: Key) -> Option<Arc<T>> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.values.get(&key).cloned()
    }

    pub(crate) fn insert(&self, key: Key, value: T, bytes: usize) -> Arc<T> {
        let value = Arc::new(value);
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if entries.values.insert(key, value.clone()).is_none() {
            entries.bytes += bytes + ENTRY_BYTES;
            while entries.bytes > BYTES_MAX
                && let Some((oldest, freed)) = entries.order.pop_front()
            {
                entries.values.remove(&oldest);
                entries.bytes -= freed;
            }
            entries.order.push_back((key, bytes + ENTRY_BYTES));
        }
        value
    }
}
