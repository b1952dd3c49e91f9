//! Per-volume locks for CSI calls, implementing rule C10: calls for one volume are serialised, and no call blocks
//! another volume. A call that nears its deadline reports what it is waiting for. Variables call a held lock a `turn`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use crate::errors::RpcResult;
use crate::limits::{CALL_TIME_MAX, DEADLINE_MARGIN, TURNS_MAX};

/// Table of per-volume locks for the calls in progress in one CSI service. Clones of this value share the table.
#[derive(Clone, Default)]
pub struct VolumeLocks(Arc<Mutex<BTreeMap<String, watch::Receiver<WorkStatus>>>>);

/// Name and response deadline of an incoming CSI call.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    name: &'static str,
    deadline: Instant,
}

/// Lock guard that grants the exclusive right to work on one volume. The lock is released when the work has finished
/// and the last clone is dropped.
#[derive(Clone)]
pub struct VolumeGuard(Arc<HeldLock>);

struct HeldLock {
    locks: VolumeLocks,
    key: String,
    work: watch::Sender<WorkStatus>,
}

struct WorkStatus {
    call: &'static str,
    since: Instant,
    waits_for: String,
}

impl Call {
    /// Splits a gRPC `request` into a `Call`, whose deadline is derived from the `grpc-timeout` header, and the request
    /// message. `name` is the call's name in the CSI specification.
    pub fn of<T>(name: &'static str, request: Request<T>) -> (Call, T) {
        let timeout = request.metadata().get("grpc-timeout");
        let timeout = timeout.and_then(|it| parse_timeout(it.to_str().ok()?));
        let time = timeout.map_or(CALL_TIME_MAX, |it| it - DEADLINE_MARGIN.min(it / 4));
        let deadline = Instant::now() + time.min(CALL_TIME_MAX);
        (Call { name, deadline }, request.into_inner())
    }
}

impl VolumeLocks {
    /// Acquires the lock for `key` and runs `work`. Once started, the work runs to completion even if the caller
    /// disconnects, so that the next call never sees a half-finished `mkfs`.
    ///
    /// # Errors
    /// The error returned by `work`. Or `ABORTED`, just before the caller's deadline, with a message that says what the
    /// lock holder is waiting for.
    pub async fn run<T, F>(&self, call: Call, key: impl ToString, work: impl FnOnce(VolumeGuard) -> F) -> RpcResult<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let key = key.to_string();
        let turn = self.acquire(call, &key).await?;
        let seen = turn.0.work.subscribe();
        let work = work(turn.clone());
        let task = tokio::spawn(async move {
            let result = work.await;
            match &result {
                Ok(_) => tracing::info!("{} of `{}` succeeded", call.name, turn.0.key),
                Err(status) => tracing::warn!("{} of `{}` failed: {}", call.name, turn.0.key, status.message()),
            }
            result
        });
        match timeout_at(call.deadline, task).await {
            Ok(Ok(result)) => result.map(Response::new),
            Ok(Err(error)) => Err(Status::internal(format!("{} failed: {error}", call.name))),
            Err(_) => Err(pending(&key, &seen)),
        }
    }

    /// Waits for the lock for `key` and returns its guard. Work that needs to lock a second volume calls this directly.
    ///
    /// # Errors
    /// `ABORTED` near the caller's deadline, as for [`run`](Self::run), or `UNAVAILABLE` if too many calls are in
    /// progress.
    pub async fn acquire(&self, call: Call, key: &str) -> Result<VolumeGuard, Status> {
        loop {
            let mut other = {
                let mut all = self.lock();
                match all.get(key) {
                    Some(other) => other.clone(),
                    None if all.len() >= TURNS_MAX => {
                        return Err(Status::unavailable(format!(
                            "too many CSI calls are in progress (limit {TURNS_MAX}): try again"
                        )));
                    }
                    None => {
                        let (work, seen) = watch::channel(WorkStatus {
                            call: call.name,
                            since: Instant::now(),
                            waits_for: "its first step to complete".into(),
                        });
                        all.insert(key.into(), seen);
                        let turns = self.clone();
                        let key = key.into();
                        return Ok(VolumeGuard(Arc::new(HeldLock {
                            locks: turns,
                            key,
                            work,
                        })));
                    }
                }
            };
            let ended = async { while other.changed().await.is_ok() {} };
            if timeout_at(call.deadline, ended).await.is_err() {
                return Err(pending(key, &other));
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, watch::Receiver<WorkStatus>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl VolumeGuard {
    /// Records what the work that holds this volume lock is currently waiting for, such as "the metadata servers". A
    /// CSI call that reaches its deadline includes `what` in its error message, after "waits for".
    pub fn waits_for(&self, what: impl Into<String>) {
        self.0.work.send_modify(|work| work.waits_for = what.into());
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        self.locks.lock().remove(&self.key);
    }
}

fn pending(key: &str, seen: &watch::Receiver<WorkStatus>) -> Status {
    let WorkStatus { call, since, waits_for } = &*seen.borrow();
    let seconds = since.elapsed().as_secs();
    Status::aborted(format!(
        "{call} of `{key}` has been in progress for {seconds} s, and is waiting for {waits_for}"
    ))
}

/// Parses the value of the `grpc-timeout` header: up to eight digits followed by a unit letter.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    fn call(name: &'static str, timeout_ms: u64) -> Call {
        let mut request = Request::new(());
        request.set_timeout(Duration::from_millis(timeout_ms));
        Call::of(name, request).0
    }

    #[tokio::test]
    async fn timed_out_operation_keeps_only_its_volume_locked_and_reports_what_it_awaits() {
        let turns = VolumeLocks::default();
        let (finish, finished) = oneshot::channel::<()>();
        let first = turns.run(call("Stage", 20), "a", |turn| {
            turn.waits_for("mkfs");
            async { Ok(finished.await) }
        });
        let first = first.await.unwrap_err();
        let second = turns.run(call("Unstage", 20), "a", |_| async { Ok(()) });
        for status in [first, second.await.unwrap_err()] {
            let message = status.message();
            assert_eq!(status.code(), tonic::Code::Aborted);
            assert!(
                message.starts_with("Stage of `a`") && message.ends_with("is waiting for mkfs"),
                "{message}"
            );
        }
        turns
            .run(call("Stage", 60_000), "b", |_| async { Ok(()) })
            .await
            .unwrap();
        finish.send(()).unwrap();
        turns
            .run(call("Unstage", 60_000), "a", |_| async { Ok(()) })
            .await
            .unwrap();
        assert!(turns.lock().is_empty());
    }
}
