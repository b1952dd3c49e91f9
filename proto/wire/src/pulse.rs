//! Shows that the threads which do I/O still turn. The process feeds the watchdog of systemd only while they do.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

static THREADS: Mutex<Vec<Weak<Pulse>>> = Mutex::new(Vec::new());

/// The pulse of one thread. It counts until it is dropped.
#[derive(Debug)]
// A cache line of its own: busy threads write it at each turn.
#[repr(align(64))]
pub struct Pulse {
    has_turned: AtomicBool,
    is_vital: bool,
}

impl Pulse {
    /// For a thread that the process can't do without.
    pub fn vital() -> Arc<Pulse> {
        Pulse::register(true)
    }

    /// For the thread of a device. One of them is enough: a disk that hangs must not stop the others.
    pub fn of_device() -> Arc<Pulse> {
        Pulse::register(false)
    }

    fn register(is_vital: bool) -> Arc<Pulse> {
        let has_turned = AtomicBool::new(true);
        let pulse = Arc::new(Pulse { has_turned, is_vital });
        let mut threads = THREADS.lock().unwrap_or_else(PoisonError::into_inner);
        threads.retain(|thread| thread.strong_count() > 0);
        threads.push(Arc::downgrade(&pulse));
        pulse
    }

    /// The thread has made a turn.
    #[inline]
    pub fn beat(&self) {
        self.has_turned.store(true, Ordering::Relaxed);
    }
}

fn threads() -> Vec<Arc<Pulse>> {
    let threads = THREADS.lock().unwrap_or_else(PoisonError::into_inner);
    threads.iter().filter_map(Weak::upgrade).collect()
}

/// Whether such a thread runs.
pub fn has_begun() -> bool {
    !threads().is_empty()
}

/// Whether the threads have turned since this last returned `true`.
pub fn take() -> bool {
    let all = threads();
    let (vital, devices): (Vec<_>, Vec<_>) = all.iter().partition(|pulse| pulse.is_vital);
    let has_turned = |pulse: &&Arc<Pulse>| pulse.has_turned.load(Ordering::Relaxed);
    let is_alive = vital.iter().all(has_turned) && (devices.is_empty() || devices.iter().any(has_turned));
    if is_alive {
        all.iter()
            .for_each(|pulse| pulse.has_turned.store(false, Ordering::Relaxed));
    }
    is_alive
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_vital_thread_must_turn_and_one_device() {
        let (first, second) = (Pulse::vital(), Pulse::vital());
        let (device, _hanging) = (Pulse::of_device(), Pulse::of_device());
        assert!(take());
        for order in [[&first, &second, &device], [&device, &second, &first]] {
            for pulse in order {
                assert!(!take());
                pulse.beat();
            }
            assert!(take());
        }
        drop(second);
        first.beat();
        device.beat();
        assert!(take());
    }
}
