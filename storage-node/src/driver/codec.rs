//! The threads that run a device's codec jobs, so that its own thread stays free for requests (rule CP5).

use std::sync::Arc;

use cairn_wire::worker_pool::WorkerPool;

use super::limits::DECODE_THREADS_MAX;
use super::mailbox::{DeviceMessage, Mailbox};
use crate::store::CodecJob;

/// The codec threads of one device, which start when they are first needed. The store's queue depth bounds their jobs.
pub(super) struct CodecWorkers {
    reads: WorkerPool<CodecJob>,
    /// Compression and scrub have their own thread, so that no read queues behind them.
    background: WorkerPool<CodecJob>,
}

impl CodecWorkers {
    /// Creates the workers, which send their results to `mailbox`.
    pub(super) fn new(mailbox: &Arc<Mailbox<DeviceMessage>>) -> CodecWorkers {
        let pool = |name, threads| {
            let mailbox = mailbox.clone();
            let run = move |job: CodecJob| mailbox.send(DeviceMessage::Codec(job.run()));
            WorkerPool::new(name, threads, run).with_bulk_threads()
        };
        CodecWorkers {
            reads: pool("cairn-decode", DECODE_THREADS_MAX),
            background: pool("cairn-compress", 1),
        }
    }

    /// Starts `job`. If no thread can be started, runs it on the calling thread.
    pub(super) fn start(&mut self, job: CodecJob) {
        let pool = if job.serves_read() {
            &mut self.reads
        } else {
            &mut self.background
        };
        pool.push(job);
        if pool.submit().is_err() {
            pool.run_on_this_thread();
        }
    }
}
