//! Test support: an in-memory object store and volume, a randomized model test, and fuzz targets.

pub mod fuzz;
mod memory;
pub mod model;
mod volume;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

pub use memory::{Bucket, InjectedFault, MemoryStore};
pub use volume::Volume;

use crate::format::Record;
use crate::format::key::{StoreKey, WrappedKey};
use crate::store::random;
use crate::{Host, Kek, Store, Uuid};

/// A deterministic `Host` for tests: seeded random bytes, and a clock that advances by one second each time it is read.
pub struct SeededHost {
    bytes: Mutex<blake3::OutputReader>,
    seconds: AtomicU64,
}

impl SeededHost {
    /// Creates a host whose random bytes are determined by `seed`.
    pub fn new(seed: u64) -> Arc<SeededHost> {
        let bytes = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
        Arc::new(SeededHost {
            bytes: Mutex::new(bytes),
            seconds: AtomicU64::new(0),
        })
    }

    /// Returns a pseudo-random number below `bound`.
    pub fn below(&self, bound: u64) -> u64 {
        u64::from_le_bytes(random(self)) % bound
    }

    fn percent(&self, chance: u64) -> bool {
        self.below(100) < chance
    }

    fn pick<T: Clone>(&self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize].clone()
    }
}

impl Host for SeededHost {
    fn elapsed(&self) -> Duration {
        Duration::from_secs(self.seconds.fetch_add(1, Ordering::Relaxed))
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        lock(&self.bytes).fill(bytes);
    }
}

/// Returns the fixed key-encryption key that [`new_store`] uses under the name `backup`.
pub fn kek() -> Kek {
    Kek([0x11; 32].into())
}

/// Creates an empty in-memory backup store. Returns the underlying object store and the opened store.
pub fn new_store(host: Arc<SeededHost>) -> (Arc<MemoryStore>, Store) {
    let memory = Arc::new(MemoryStore::default());
    let store = finish(Store::init(memory.clone(), host, &kek(), "backup"));
    (memory, store.expect("a store in memory is empty"))
}

/// Returns a key object for the store `id` that opens with `kek`, but holds an attacker's store key.
pub fn forged_key(id: Uuid, kek: &Kek) -> Vec<u8> {
    WrappedKey::new(&StoreKey::new([9; 32]), id, kek, String::new(), [0; 12]).encode()
}

/// Polls `job` once.
pub fn step<F: Future + ?Sized>(job: Pin<&mut F>) -> Poll<F::Output> {
    job.poll(&mut Context::from_waker(Waker::noop()))
}

/// Polls `job` to completion without a runtime. The job must wait only on in-memory resources.
pub fn finish<T>(job: impl Future<Output = T>) -> T {
    let mut job = pin!(job);
    for _ in 0..100_000_000 {
        if let Poll::Ready(result) = step(job.as_mut()) {
            return result;
        }
    }
    panic!("the job does not end");
}

/// Yields `steps` times, so that other jobs can run.
pub(crate) async fn pause(mut steps: u64) {
    let paused = poll_fn(|cx| {
        let Some(left) = steps.checked_sub(1) else {
            return Poll::Ready(());
        };
        steps = left;
        cx.waker().wake_by_ref();
        Poll::Pending
    });
    paused.await;
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
