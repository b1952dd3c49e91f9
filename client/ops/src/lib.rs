//! Administrative jobs that take many API calls: import, export, copy and flatten, and their building blocks. This
//! crate does no terminal I/O. A job reports progress to its [`Observer`], and returns a result or a [`Failure`].
//!
//! Reading order: [`volumes`], [`snapshots`], [`settle`], [`clones`], [`copy`], [`transfer`] (jobs whose data passes
//! through this process), [`image`] (file formats, independent of the cluster).

#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, reason = "jobs wait for a real cluster in real time")]

pub mod clones;
pub mod compact;
pub mod copy;
mod failure;
pub mod image;
mod limits;
pub mod settle;
pub mod snapshots;
pub mod transfer;
pub mod volumes;

use std::sync::Arc;

use cairn_api::MetaClient;
use cairn_api::client::Boxed;
use cairn_client::keys::Keks;
use cairn_trust::Credential;
pub use failure::{Failure, FailureKind};

/// The context that every job needs: metadata client, credential, keys and progress observer. Clones of this value
/// share their connections.
#[derive(Clone)]
pub struct Ops {
    /// Client for the admin API of the metadata servers.
    pub meta: MetaClient,
    /// The credential with which jobs attach volumes.
    pub credential: Credential,
    /// Key-encryption keys, used to open encrypted volumes.
    pub keys: Keks,
    /// This host's name, shown to operators who check which client has a volume open for writing.
    pub host: String,
    /// Receives the progress and status messages of jobs.
    pub observer: Arc<dyn Observer>,
}

/// Callbacks through which a job reports progress and learns of cancellation. The default methods ignore all reports
/// and never cancel.
pub trait Observer: Send + Sync {
    /// Receives a human-readable status message, such as the reason why the job is waiting.
    fn notify(&self, _message: &str) {}

    /// Starts progress reporting for one stage of a job. The stage ends when the returned `Meter` is dropped.
    fn progress(&self, _what: &str, _total_bytes: Option<u64>) -> Meter {
        Box::new(())
    }

    /// Returns a future that completes when a data-moving job should clean up and exit. The future yields the cause,
    /// such as `SIGINT`.
    ///
    /// # Errors
    /// The observer can't listen for cancellation.
    fn cancellation(&self) -> Result<Boxed<'static, String>, Failure> {
        Ok(Box::pin(std::future::pending()))
    }
}

/// Receives progress updates for one stage of a job.
pub trait Progress: Send {
    /// Reports that the stage has completed `bytes` bytes in total.
    fn set_position(&mut self, bytes: u64);
}

/// Handle for reporting the progress of one stage of a job.
pub type Meter = Box<dyn Progress>;

impl Progress for () {
    fn set_position(&mut self, _: u64) {}
}

impl Ops {
    fn notify(&self, message: impl ToString) {
        self.observer.notify(&message.to_string());
    }

    fn meter(&self, what: &str, total_bytes: Option<u64>) -> Meter {
        self.observer.progress(what, total_bytes)
    }
}
