//! Runs the file system calls of a directory store. A call on a hanging mount can't be interrupted, and its thread
//! outlives its job. Each store therefore has its own bounded set of threads. With the runtime's shared pool:
//!
//! 1. A mount hangs.
//! 2. Each listing and each cancelled job leaves threads blocked.
//! 3. The pool runs out, and the calls of all other stores wait.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::limits::DIRECTORY_THREADS_MAX;

#[derive(Debug)]
pub(crate) struct BlockingCalls {
    permits: Arc<Semaphore>,
}

impl BlockingCalls {
    pub(crate) fn new() -> BlockingCalls {
        BlockingCalls {
            permits: Arc::new(Semaphore::new(DIRECTORY_THREADS_MAX)),
        }
    }

    /// Runs `call` on a thread, and returns its result. Fails with `TimedOut` after `limit`; the call may then still
    /// take effect, like a late request to a server.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        limit: Duration,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let finished = async {
            let permit = self.permits.clone().acquire_owned().await.map_err(io::Error::other)?;
            let (sender, receiver) = oneshot::channel();
            std::thread::Builder::new().name("cairn-store".into()).spawn(move || {
                let _permit = permit;
                // The caller may have been cancelled.
                let _ = sender.send(call());
            })?;
            receiver.await.map_err(io::Error::other)
        };
        timeout(limit, finished).await?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;

    use super::*;

    #[test]
    fn hanging_calls_time_out_and_block_only_the_threads_of_their_store() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        let long = Duration::from_secs(60);
        let mount = Arc::new(RwLock::new(()));
        let hang = mount.write().unwrap();
        let hanging = BlockingCalls::new();
        runtime.block_on(async {
            for _ in 0..2 * DIRECTORY_THREADS_MAX {
                let mount = mount.clone();
                let result = hanging.run(Duration::from_millis(1), move || drop(mount.read())).await;
                assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
            }
            assert_eq!(BlockingCalls::new().run(long, || 7).await.unwrap(), 7);
        });
        assert_eq!(Arc::strong_count(&mount), 1 + DIRECTORY_THREADS_MAX);
        drop(hang);
        assert_eq!(runtime.block_on(hanging.run(long, || 7)).unwrap(), 7);
    }
}
