//! Jobs of many calls: import, export, copy, flatten, and what they are made of. Nothing here prints or reads a
//! terminal. A job tells its [`Observer`] how far it is, and ends with a result or a [`Failure`].
//!
//! Reading order: [`volumes`], [`snapshots`], [`settle`], [`clones`], [`copy`], [`transfer`] (the data passes through
//! this process), [`image`] (file formats; it knows no cluster).

#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, reason = "jobs wait for a real cluster in real time")]

pub mod clones;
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
pub use failure::{Failure, Kind};

/// What every job needs. Clones share their connections.
#[derive(Clone)]
pub struct Ops {
    /// Makes the calls of the admin API.
    pub meta: MetaClient,
    /// Attaches volumes.
    pub credential: Credential,
    /// Open encrypted volumes.
    pub keys: Keks,
    /// The name of this host, for people who look at an attachment.
    pub host: String,
    /// Hears how the jobs go.
    pub observer: Arc<dyn Observer>,
}

/// Whoever has started a job. By default it ignores everything, and lets the job run.
pub trait Observer: Send + Sync {
    /// A line for people: why the job waits, or what they should know.
    fn say(&self, _message: &str) {}

    /// A stage begins. It ends when the result is dropped.
    fn progress(&self, _what: &str, _total_bytes: Option<u64>) -> Meter {
        Box::new(())
    }

    /// Completes when a job that moves data shall clean up and end. The result names the cause, such as `SIGINT`.
    ///
    /// # Errors
    /// The observer can't listen for that.
    fn cancellation(&self) -> Result<Boxed<'static, String>, Failure> {
        Ok(Box::pin(std::future::pending()))
    }
}

/// How far one stage of a job is.
pub trait Progress: Send {
    /// So many bytes are done.
    fn reach(&mut self, bytes: u64);
}

/// The progress of one stage.
pub type Meter = Box<dyn Progress>;

impl Progress for () {
    fn reach(&mut self, _: u64) {}
}

impl Ops {
    fn say(&self, message: impl ToString) {
        self.observer.say(&message.to_string());
    }

    fn meter(&self, what: &str, total_bytes: Option<u64>) -> Meter {
        self.observer.progress(what, total_bytes)
    }
}
