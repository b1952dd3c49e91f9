//! S3 object lock, which protects backups from deletion (BK15). Uses compliance mode, which not even the bucket's owner
//! can lift.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_backup::{Error, ErrorKind, Result};
use http::{HeaderMap, Method};
use serde::Deserialize;

use super::{AttemptResult, Bucket};
use crate::limits::{COMMIT_MARGIN, LOCK_MARGIN, LOCK_PERIOD};
use crate::link::Transfer;

const MODE: &str = "COMPLIANCE";

/// Returns the expiry time, in Unix milliseconds, for a retention lock of duration `lock` set at `now`. The value is
/// rounded up so that it changes only once a week, and all backup workers agree on it without shared state.
pub(crate) fn locked_until_unix_ms(now: SystemTime, lock: Duration) -> u64 {
    let now_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    ((now_s + 1).next_multiple_of(LOCK_PERIOD.as_secs()) + (LOCK_MARGIN + lock).as_secs()) * 1000
}

/// Returns the S3 Object Lock headers for a put; none if `lock` is `None`. Locks are extended weekly, but only on
/// objects of committed backups. An object uploaded in the last hour of a week may be committed too late for the next
/// extension, so it gets the next week's expiry at once.
pub(super) fn headers(lock: Option<Duration>) -> AttemptResult<HeaderMap> {
    let mut headers = HeaderMap::new();
    if let Some(lock) = lock {
        let until = date(locked_until_unix_ms(SystemTime::now() + COMMIT_MARGIN, lock));
        headers.insert("x-amz-object-lock-mode", MODE.parse()?);
        headers.insert("x-amz-object-lock-retain-until-date", until.parse()?);
    }
    Ok(headers)
}

fn date(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(unix_ms.div_ceil(1000))).to_string()
}

#[derive(Deserialize)]
struct Retention {
    #[serde(rename = "RetainUntilDate", deserialize_with = "super::versions::unix_ms")]
    until_unix_ms: u64,
}

impl Bucket {
    /// Checks that the bucket has object lock enabled. A server without it may accept the lock headers of a put and
    /// ignore them.
    pub(super) async fn check_lock(&self) -> Result<()> {
        let attempt = || async {
            match self.send_signed(Method::GET, "", &[("object-lock", "")], "").await {
                Err(fault)
                    if fault.has_code("NotImplemented") || fault.has_code("ObjectLockConfigurationNotFoundError") =>
                {
                    Ok(false)
                }
                response => Ok(String::from_utf8_lossy(&response?).contains("<ObjectLockEnabled>Enabled<")),
            }
        };
        if self
            .request("read the object lock configuration", Transfer::None, attempt)
            .await?
        {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Refused,
            format!("{}: object lock is not enabled on the bucket", self.settings.url),
        )
        .hint("Use a bucket with object lock enabled, or remove `lock` from the store's configuration."))
    }

    pub(super) async fn extend_lock(&self, name: &str, until_unix_ms: u64) -> Result<()> {
        let missing = || Error::new(ErrorKind::NotFound, format!("{name} is missing"));
        let version = self.oldest_version(name).await?.ok_or_else(missing)?;
        let key = self.key(name);
        let query = [("retention", ""), ("versionId", &version)];
        let body = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
             <Mode>{MODE}</Mode><RetainUntilDate>{}</RetainUntilDate></Retention>",
            date(until_unix_ms)
        );
        let attempt = || async {
            let Err(fault) = self.send_signed(Method::PUT, &key, &query, &body).await else {
                return Ok(());
            };
            // The server refuses to shorten a lock, so check whether the existing lock is already long enough.
            let response = self
                .send_signed(Method::GET, &key, &query, "")
                .await
                .unwrap_or_default();
            match quick_xml::de::from_reader::<_, Retention>(&*response) {
                Ok(found) if found.until_unix_ms >= until_unix_ms => Ok(()),
                _ => Err(fault),
            }
        };
        self.request(&format!("extend the object lock of {name}"), Transfer::None, attempt)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// kopia#2179
    #[test]
    fn daily_sweeps_extend_the_object_lock_weekly_and_keep_its_minimum_duration() {
        let hours = |count: u64| Duration::from_secs(count * 3600);
        let lock = hours(30 * 24);
        let mut until = Duration::ZERO;
        let mut extensions = 0;
        for hour in 23..10 * 7 * 24 {
            let wanted = Duration::from_millis(locked_until_unix_ms(UNIX_EPOCH + hours(hour), lock));
            if hour % 24 == 23 && wanted > until {
                (until, extensions) = (wanted, extensions + 1);
            }
            assert!(
                (lock..=lock + hours(8 * 24)).contains(&(until - hours(hour))),
                "hour {hour}"
            );
        }
        assert_eq!(extensions, 10);
    }
}
