//! Tracks the optional parts of this process that do not work, and reports them to the metadata leader.
//!
//! A service never exits because of a part that guests can do without, such as its metrics port or its log file. The
//! owner of the part records the failure here instead, and retries if that can help. The leader turns the reports into
//! health problems. The registry is process-wide, like the logger and the metrics recorder.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::MetaClient;
use crate::internal::{Impairment, ReportImpairmentsRequest};
use crate::limits::{IMPAIRMENT_GRACE, IMPAIRMENT_INTERVAL_MAX, IMPAIRMENT_INTERVAL_MIN};

/// A part of a service whose failure must not stop the service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum OptionalPart {
    /// The HTTP port for metrics, with its token file.
    Metrics,
    /// The file named by `log_file`.
    LogFile,
    /// The file named by `pid_file`.
    PidFile,
    /// The audit log of a metadata server.
    AuditLog,
    /// The TCP address of an export that also has a Unix socket.
    NbdOverTcp,
    /// The address on which an export serves NVMe.
    NvmeOverTcp,
    /// The entries under `[export.users]`.
    ExportUsers,
    /// The file in which an export remembers its VMs.
    GuestRoster,
    /// The service that lists the libvirt domains for an export.
    DomainList,
    /// The socket through which a new process takes over an export.
    TakeOver,
    /// The I/O engine `io_uring` of a node.
    IoUring,
    /// The exemption of an export with block devices from the kernel's throttling of memory.
    IoFlusher,
    /// The synchronization of a service with its credential file.
    CredentialFile,
}

impl OptionalPart {
    /// Returns whether the service does its whole job without this part, only in a slower or less robust way.
    fn has_fallback(self) -> bool {
        use OptionalPart::*;
        matches!(self, TakeOver | IoUring | IoFlusher | CredentialFile)
    }
}

struct Failure {
    message: String,
    since: Instant,
}

fn failures() -> MutexGuard<'static, BTreeMap<OptionalPart, Failure>> {
    static FAILURES: Mutex<BTreeMap<OptionalPart, Failure>> = Mutex::new(BTreeMap::new());
    FAILURES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records the outcome of an attempt to use `part`, and logs it if it differs from the previous one. The error must say
/// what does not work and why, and must not contain a secret.
pub fn record(part: OptionalPart, outcome: Result<(), String>) {
    if record_unlogged(part, outcome.clone()) {
        match outcome {
            Ok(()) => tracing::info!(?part, "the optional part works again"),
            Err(message) => tracing::warn!("{message}"),
        }
    }
}

/// Like [`record`], for callers that can't log, or that log by themselves. Returns whether the outcome has changed.
pub fn record_unlogged(part: OptionalPart, outcome: Result<(), String>) -> bool {
    let mut failures = failures();
    let previous = failures.remove(&part);
    let has_changed = previous.as_ref().map(|it| &it.message) != outcome.as_ref().err();
    if let Err(message) = outcome {
        let since = previous.map_or_else(Instant::now, |it| it.since);
        failures.insert(part, Failure { message, since });
    }
    has_changed
}

/// Logs all current failures. Call this once the logger is installed, for the parts that have failed before.
pub fn log_all() {
    for impairment in lasting_for(Duration::ZERO) {
        tracing::warn!("{}", impairment.message);
    }
}

fn lasting_for(duration: Duration) -> Vec<Impairment> {
    let failures = failures();
    let lasting = failures.iter().filter(|(_, it)| it.since.elapsed() >= duration);
    Vec::from_iter(lasting.map(|(part, it)| Impairment {
        message: it.message.clone(),
        has_fallback: part.has_fallback(),
    }))
}

/// Reports the failures to the leader under the name in `process`, such as `node/NAME`, and never returns. Sends
/// nothing while all parts work, or while the name is empty.
pub async fn report(meta: MetaClient, process: watch::Receiver<String>) -> Infallible {
    let mut reported = Vec::new();
    let mut due = Instant::now();
    loop {
        tokio::time::sleep(IMPAIRMENT_INTERVAL_MIN).await;
        let impairments = lasting_for(IMPAIRMENT_GRACE);
        let process = process.borrow().clone();
        let is_due = impairments != reported || (!impairments.is_empty() && due <= Instant::now());
        if !is_due || process.is_empty() {
            continue;
        }
        let began = Instant::now();
        let request = ReportImpairmentsRequest {
            process,
            impairments: impairments.clone(),
        };
        match meta.report_impairments(request).await {
            Ok(response) => {
                reported = impairments;
                due = began + Duration::from_millis(response.interval_ms.into()).min(IMPAIRMENT_INTERVAL_MAX);
            }
            Err(error) => tracing::debug!(%error, "can't report failed optional parts to the metadata servers"),
        }
    }
}
