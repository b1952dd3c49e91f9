//! Liveness tracking for I/O threads. The process pings the systemd watchdog only while their event loops keep running.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

static THREADS: Mutex<Vec<Weak<ThreadLiveness>>> = Mutex::new(Vec::new());

/// Liveness flag of one I/O thread. The thread is monitored until the value is dropped.
#[derive(Debug)]
// Aligned to its own cache line, because a busy thread writes it in every loop iteration.
#[repr(align(64))]
pub struct ThreadLiveness {
    has_progressed: AtomicBool,
    is_essential: bool,
}

impl ThreadLiveness {
    /// Registers an essential thread: the process counts as alive only while this thread makes progress.
    pub fn register_essential() -> Arc<ThreadLiveness> {
        ThreadLiveness::register(true)
    }

    /// Registers a device thread. The process counts as alive while any one device thread makes progress, so that a
    /// hung disk does not get the other devices restarted.
    pub fn register_device() -> Arc<ThreadLiveness> {
        ThreadLiveness::register(false)
    }

    fn register(is_vital: bool) -> Arc<ThreadLiveness> {
        let has_turned = AtomicBool::new(true);
        let pulse = Arc::new(ThreadLiveness {
            has_progressed: has_turned,
            is_essential: is_vital,
        });
        let mut threads = THREADS.lock().unwrap_or_else(PoisonError::into_inner);
        threads.retain(|thread| thread.strong_count() > 0);
        threads.push(Arc::downgrade(&pulse));
        pulse
    }

    /// Records that the thread has completed an iteration of its event loop.
    #[inline]
    pub fn beat(&self) {
        self.has_progressed.store(true, Ordering::Relaxed);
    }
}

fn threads() -> Vec<Arc<ThreadLiveness>> {
    let threads = THREADS.lock().unwrap_or_else(PoisonError::into_inner);
    threads.iter().filter_map(Weak::upgrade).collect()
}

/// Whether any I/O thread is currently registered for liveness monitoring.
pub fn has_threads() -> bool {
    !threads().is_empty()
}

/// Whether all essential threads, and at least one device thread if there are any, have made progress since this
/// function last returned `true`.
pub fn take_progress() -> bool {
    let all = threads();
    let (vital, devices): (Vec<_>, Vec<_>) = all.iter().partition(|pulse| pulse.is_essential);
    let has_turned = |pulse: &&Arc<ThreadLiveness>| pulse.has_progressed.load(Ordering::Relaxed);
    let is_alive = vital.iter().all(has_turned) && (devices.is_empty() || devices.iter().any(has_turned));
    if is_alive {
        all.iter()
            .for_each(|pulse| pulse.has_progressed.store(false, Ordering::Relaxed));
    }
    is_alive
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn liveness_requires_every_vital_thread_and_at_least_one_device() {
        let first = ThreadLiveness::register_essential();
        let second = ThreadLiveness::register_essential();
        let device = ThreadLiveness::register_device();
        let _hanging = ThreadLiveness::register_device();
        assert!(take_progress());
        for order in [[&first, &second, &device], [&device, &second, &first]] {
            for pulse in order {
                assert!(!take_progress());
                pulse.beat();
            }
            assert!(take_progress());
        }
        drop(second);
        first.beat();
        device.beat();
        assert!(take_progress());
    }
}
