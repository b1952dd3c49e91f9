//! A bounded pool of threads for work that an I/O thread must not do itself.
//!
//! The owner never waits for a worker, not even when it drops the pool: a worker may be stuck in a disk that hangs.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// Runs jobs in the order of their submission, on threads that start when they are first needed.
///
/// Dropping the pool discards the jobs that have not started. Running jobs finish, and then their threads exit.
pub struct WorkerPool<J> {
    shared: Arc<Shared<J>>,
    /// Jobs that the workers can't see yet. They are handed over together, under one lock.
    unsubmitted: Vec<J>,
    thread_name: &'static str,
    threads: usize,
    threads_max: usize,
    has_bulk_threads: bool,
}

struct Shared<J> {
    queue: Mutex<Queue<J>>,
    has_jobs: Condvar,
    run: Box<dyn Fn(J) + Send + Sync>,
}

struct Queue<J> {
    jobs: VecDeque<J>,
    /// The number of workers that are running a job.
    busy: usize,
    is_closed: bool,
}

impl<J: Send + 'static> WorkerPool<J> {
    /// Creates a pool that calls `run` for each job, on at most `threads_max` threads.
    pub fn new(
        thread_name: &'static str,
        threads_max: usize,
        run: impl Fn(J) + Send + Sync + 'static,
    ) -> WorkerPool<J> {
        let queue = Queue {
            jobs: VecDeque::new(),
            busy: 0,
            is_closed: false,
        };
        WorkerPool {
            shared: Arc::new(Shared {
                queue: Mutex::new(queue),
                has_jobs: Condvar::new(),
                run: Box::new(run),
            }),
            unsubmitted: Vec::new(),
            thread_name,
            threads: 0,
            threads_max,
            has_bulk_threads: false,
        }
    }

    /// Makes the workers [bulk threads](crate::bulk).
    #[must_use]
    pub fn with_bulk_threads(mut self) -> WorkerPool<J> {
        self.has_bulk_threads = true;
        self
    }

    /// Queues a job for the next [`submit`](Self::submit).
    pub fn push(&mut self, job: J) {
        self.unsubmitted.push(job);
    }

    /// Hands the queued jobs to the workers.
    ///
    /// # Errors
    /// The pool has no thread, and can't start one. If it has some, it goes on with fewer than it wants.
    pub fn submit(&mut self) -> io::Result<()> {
        let added = self.unsubmitted.len();
        if added == 0 {
            return Ok(());
        }
        let mut queue = self.shared.lock();
        queue.jobs.extend(self.unsubmitted.drain(..));
        let idle = self.threads - queue.busy;
        let wanted = (queue.busy + queue.jobs.len()).min(self.threads_max);
        drop(queue);
        for _ in 0..added.min(idle) {
            self.shared.has_jobs.notify_one();
        }
        while self.threads < wanted {
            let shared = self.shared.clone();
            let builder = std::thread::Builder::new().name(self.thread_name.to_string());
            let is_bulk = self.has_bulk_threads;
            let work = move || {
                if is_bulk {
                    crate::bulk::become_bulk_thread();
                }
                shared.work();
            };
            match builder.spawn(work) {
                Ok(_) => self.threads += 1,
                Err(error) if self.threads == 0 => {
                    let message =
                        format!("can't start a thread ({error}): raise `ulimit -u`, or the cgroup's `pids.max`");
                    return Err(io::Error::new(error.kind(), message));
                }
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Runs the submitted jobs that have not started on the calling thread, for use after `submit` has failed.
    pub fn run_on_this_thread(&mut self) {
        let jobs = std::mem::take(&mut self.shared.lock().jobs);
        jobs.into_iter().for_each(&self.shared.run);
    }
}

impl<J> Drop for WorkerPool<J> {
    fn drop(&mut self) {
        let mut queue = self.shared.lock();
        queue.is_closed = true;
        queue.jobs.clear();
        self.shared.has_jobs.notify_all();
    }
}

impl<J> Shared<J> {
    fn lock(&self) -> MutexGuard<'_, Queue<J>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self) {
        let mut queue = self.lock();
        while !queue.is_closed {
            let Some(job) = queue.jobs.pop_front() else {
                queue = self.has_jobs.wait(queue).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            queue.busy += 1;
            drop(queue);
            (self.run)(job);
            queue = self.lock();
            queue.busy -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
    use std::time::Duration;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// A job's number, and a channel on which the job blocks until its sender is dropped.
    type BlockingJob = (u32, Receiver<()>);

    /// Returns a pool, and the numbers of its jobs as they start.
    fn pool(threads_max: usize) -> (WorkerPool<BlockingJob>, Receiver<u32>) {
        let (sender, started) = mpsc::channel();
        let run = move |(number, blocker): BlockingJob| {
            sender.send(number).unwrap();
            let _ = blocker.recv();
        };
        (WorkerPool::new("test", threads_max, run), started)
    }

    fn submit(pool: &mut WorkerPool<BlockingJob>, number: u32) -> Sender<()> {
        let (release, blocker) = mpsc::channel();
        pool.push((number, blocker));
        pool.submit().unwrap();
        release
    }

    #[test]
    fn a_stuck_job_delays_others_only_when_all_threads_are_stuck() {
        let (mut pool, started) = pool(2);
        let _stuck = submit(&mut pool, 1);
        assert_eq!(started.recv_timeout(TIMEOUT), Ok(1));
        let second = submit(&mut pool, 2);
        assert_eq!(started.recv_timeout(TIMEOUT), Ok(2));
        let _third = submit(&mut pool, 3);
        assert_eq!(pool.threads, 2);
        drop(second);
        assert_eq!(started.recv_timeout(TIMEOUT), Ok(3));
    }

    #[test]
    fn the_owner_can_run_the_jobs_of_a_pool_without_threads() {
        let (mut pool, started) = pool(0);
        drop(submit(&mut pool, 1));
        drop(submit(&mut pool, 2));
        pool.run_on_this_thread();
        assert_eq!(started.try_iter().collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn dropping_the_pool_discards_waiting_jobs_and_does_not_wait_for_running_ones() {
        let (mut pool, started) = pool(1);
        let running = submit(&mut pool, 1);
        assert_eq!(started.recv_timeout(TIMEOUT), Ok(1));
        let waiting = submit(&mut pool, 2);
        drop(pool);
        assert!(waiting.send(()).is_err(), "the waiting job was dropped");
        drop(running);
        assert_eq!(started.recv_timeout(TIMEOUT), Err(RecvTimeoutError::Disconnected));
    }
}
