//! Configuration of a backup store, and its validation.

use std::path::PathBuf;
use std::time::Duration;

use cairn_backup::{Error, ErrorKind, Result};
use url::Url;

use crate::limits::{LOCK_MAX, RATE_MIN};

/// Configuration of one backup store: its location, how to access it, and its retention times. Contains no secrets.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// Location of the store: `s3://BUCKET/PREFIX` or `file:///PATH`.
    pub url: String,
    /// URL of the S3 server. `None` means AWS.
    pub endpoint: Option<String>,
    /// S3 region. `None` means `us-east-1`.
    pub region: Option<String>,
    /// PEM file with the CA certificates to trust. `None` means the system's certificates.
    pub ca_file: Option<PathBuf>,
    /// File with the S3 access key. `None` means the `AWS_…` environment variables or the instance's role.
    pub secret_file: Option<PathBuf>,
    /// Name of the key-encryption key that protects the store's key.
    pub kek: String,
    /// Bandwidth limit in bytes per second, for uploads and downloads combined. `None` means unlimited.
    pub rate: Option<u64>,
    /// Grace period for which garbage collection keeps objects that no backup needs any more (BK10).
    pub grace: Duration,
    /// Time for which objects stay under S3 object lock after they were last needed (BK15). `None` disables locking.
    pub lock: Option<Duration>,
}

/// The parsed location of a backup store.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum StoreLocation {
    Directory(PathBuf),
    Bucket(Address),
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Address {
    /// URL of the S3 server, without a trailing slash.
    pub(crate) endpoint: String,
    pub(crate) region: String,
    pub(crate) bucket: String,
    /// Key prefix of the store within the bucket; either empty or ending in a slash.
    pub(crate) prefix: String,
}

impl Settings {
    /// Validates the settings without performing any I/O.
    ///
    /// # Errors
    /// A value is invalid. The error never includes the value, because URLs may contain passwords.
    pub fn check(&self) -> Result<()> {
        self.location().map(drop)
    }

    pub(crate) fn location(&self) -> Result<StoreLocation> {
        let wrong = |what: &str| Err(Error::new(ErrorKind::Usage, what));
        if self.rate.is_some_and(|rate| rate < RATE_MIN) {
            return wrong("`rate` must be at least 16KiB: omit it for no limit");
        }
        if self.lock.is_some_and(|lock| lock.is_zero() || lock > LOCK_MAX) {
            return wrong("`lock` must be greater than zero and at most ten years");
        }
        if let Some(path) = directory(&self.url) {
            return match self.lock {
                Some(_) => wrong("a directory store does not support object lock: remove `lock`, or use an S3 bucket"),
                None => Ok(StoreLocation::Directory(path)),
            };
        }
        let path = self.url.strip_prefix("s3://").unwrap_or_default().trim_end_matches('/');
        if !path.split('/').all(is_plain) {
            return wrong(
                "the URL must be file:///PATH or s3://BUCKET/PREFIX (BUCKET and PREFIX may contain letters, \
                 digits and . _ - /)",
            );
        }
        let region = self.region.as_deref().unwrap_or("us-east-1");
        if !is_plain(region) {
            return wrong("the region must be a name such as eu-central-1");
        }
        let aws = || format!("https://s3.{region}.amazonaws.com");
        let Some(endpoint) = origin(&self.endpoint.clone().unwrap_or_else(aws)) else {
            return wrong("the endpoint must be https://HOST[:PORT] or http://HOST[:PORT], without a user or a path");
        };
        let mut parts = path.split('/');
        Ok(StoreLocation::Bucket(Address {
            endpoint,
            region: region.into(),
            bucket: parts.next().unwrap_or_default().into(),
            prefix: parts.flat_map(|part| [part, "/"]).collect(),
        }))
    }
}

fn directory(text: &str) -> Option<PathBuf> {
    let is_path = text.starts_with("file:///") && !text.contains(['?', '#']);
    Url::parse(text).ok().filter(|_| is_path)?.to_file_path().ok()
}

/// Returns whether a path component is simple enough that no URL encoding or server normalization changes it.
fn is_plain(part: &str) -> bool {
    !["", ".", ".."].contains(&part) && part.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

/// Normalizes an endpoint URL. Returns `None` unless it consists of only an HTTP(S) scheme, a host and an optional
/// port.
fn origin(text: &str) -> Option<String> {
    let url = Url::parse(text).ok()?;
    let origin = url.origin().ascii_serialization();
    let is_http = origin.starts_with("http") && origin.parse::<http::Uri>().is_ok();
    (is_http && url.as_str().strip_suffix('/') == Some(&origin)).then_some(origin)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(url: &str, endpoint: Option<&str>) -> Result<StoreLocation> {
        Settings {
            url: url.into(),
            endpoint: endpoint.map(String::from),
            ..Settings::default()
        }
        .location()
    }

    #[test]
    fn urls_name_directories_buckets_and_prefixes() {
        assert_eq!(
            place("file:///mnt/a%20b", None).unwrap(),
            StoreLocation::Directory("/mnt/a b".into())
        );
        for (url, prefix) in [
            ("s3://b", ""),
            ("s3://b/", ""),
            ("s3://b/x/y", "x/y/"),
            ("s3://b/x/", "x/"),
        ] {
            let Ok(StoreLocation::Bucket(address)) = place(url, Some("http://[::1]:9000/")) else {
                panic!("{url}")
            };
            assert_eq!(
                [address.endpoint, address.bucket, address.prefix],
                ["http://[::1]:9000", "b", prefix]
            );
        }
    }

    #[test]
    fn a_wrong_url_is_refused_and_not_repeated() {
        let urls = [
            "",
            "/mnt",
            "file://mnt",
            "s3://",
            "s3://b//x",
            "s3://b/../c",
            "s3://me:hunter2@b",
        ];
        let endpoints = [
            "host:9000",
            "ftp://h",
            "https://me:hunter2@h",
            "https://h/b",
            "https://h?hunter2",
        ];
        let urls = urls.map(|url| place(url, None)).into_iter();
        for error in urls
            .chain(endpoints.map(|it| place("s3://b", Some(it))))
            .map(Result::unwrap_err)
        {
            assert!(
                error.kind == ErrorKind::Usage && !error.what.contains("hunter2"),
                "{error}"
            );
        }
    }
}
