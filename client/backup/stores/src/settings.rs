//! Configuration of a backup store, and its validation.

use std::path::PathBuf;
use std::time::Duration;

use cairn_backup::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use url::{Host, Url};

use crate::limits::{LOCK_MAX, RATE_MIN};

/// Domains of the providers that accept the bucket only in the host name: Alibaba, Tencent, Huawei and Volcano Engine.
const VIRTUAL_HOST_DOMAINS: [&str; 5] = [
    ".aliyuncs.com",
    ".myqcloud.com",
    ".myhuaweicloud.com",
    ".myhuaweicloud.eu",
    ".volces.com",
];

/// The place of the bucket's name in a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Addressing {
    /// In the path: `https://HOST/BUCKET/KEY`.
    Path,
    /// In the host name: `https://BUCKET.HOST/KEY`.
    Virtual,
}

impl std::str::FromStr for Addressing {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Addressing, Self::Err> {
        match text {
            "path" => Ok(Addressing::Path),
            "virtual" => Ok(Addressing::Virtual),
            _ => Err("use `path` or `virtual`"),
        }
    }
}

/// Configuration of one backup store: its location, how to access it, and its retention times. Contains no secrets.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// Location of the store: `s3://BUCKET/PREFIX` or `file:///PATH`.
    pub url: String,
    /// URL of the S3 server. `None` means AWS.
    pub endpoint: Option<String>,
    /// S3 region. `None` means `us-east-1`.
    pub region: Option<String>,
    /// The place of the bucket's name in a request. `None` means the path, except at providers known to refuse that.
    pub addressing: Option<Addressing>,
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
    /// Shortest grace period that a cluster may request for one sweep.
    pub min_grace: Duration,
    /// Size in bytes that the backups should stay below, such as a bucket's quota. Used only for warnings.
    pub capacity: Option<u64>,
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
    /// URL of the bucket, without a trailing slash.
    pub(crate) bucket_url: String,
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

    /// Returns the path of a directory store, or `None` for a bucket.
    pub fn directory(&self) -> Option<PathBuf> {
        directory(&self.url)
    }

    pub(crate) fn location(&self) -> Result<StoreLocation> {
        let wrong = |what: &str| Err(Error::new(ErrorKind::Usage, what));
        if self.rate.is_some_and(|rate| rate < RATE_MIN) {
            return wrong("`rate` must be at least 16KiB: omit it for no limit");
        }
        if self.lock.is_some_and(|lock| lock.is_zero() || lock > LOCK_MAX) {
            return wrong("`lock` must be greater than zero and at most ten years");
        }
        if self.min_grace > self.grace {
            return wrong("`min_grace` must not be longer than `grace`");
        }
        if self.capacity == Some(0) {
            return wrong("`capacity` must be greater than zero: omit it for no limit");
        }
        if let Some(path) = self.directory() {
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
        let bucket = parts.next().unwrap_or_default();
        let Some(bucket_url) = bucket_url(&endpoint, bucket, self.addressing) else {
            return wrong(
                "with the bucket in the host name, the endpoint must not be an IP address, and the bucket's name may \
                 contain only lower-case letters, digits, dots and hyphens",
            );
        };
        Ok(StoreLocation::Bucket(Address {
            endpoint,
            bucket_url,
            region: region.into(),
            bucket: bucket.into(),
            prefix: parts.flat_map(|part| [part, "/"]).collect(),
        }))
    }
}

/// Returns the URL of `bucket` on the server `endpoint`, or `None` if the two do not form a host name.
fn bucket_url(endpoint: &str, bucket: &str, addressing: Option<Addressing>) -> Option<String> {
    let url = Url::parse(endpoint).ok()?;
    let domain = match url.host()? {
        Host::Domain(domain) => Some(domain),
        Host::Ipv4(_) | Host::Ipv6(_) => None,
    };
    let needs_host = |domain: &str| VIRTUAL_HOST_DOMAINS.iter().any(|known| domain.ends_with(known));
    if addressing.map_or(!domain.is_some_and(needs_host), |it| it == Addressing::Path) {
        return Some(format!("{endpoint}/{bucket}"));
    }
    let is_label = |label: &str| !label.is_empty() && !label.contains(|c: char| c.is_ascii_uppercase() || c == '_');
    let is_valid = domain.is_some() && bucket.split('.').all(is_label);
    origin(&endpoint.replacen("://", &format!("://{bucket}."), 1)).filter(|_| is_valid)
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
    fn virtual_hosted_style_is_used_on_request_or_when_provider_needs_it() {
        let alibaba = "https://oss-cn-hangzhou.aliyuncs.com";
        let in_host = Some(Addressing::Virtual);
        for (endpoint, bucket, addressing, url) in [
            ("http://s3.test:9000", "b", None, Some("http://s3.test:9000/b")),
            ("http://s3.test:9000", "b", in_host, Some("http://b.s3.test:9000")),
            (alibaba, "b", None, Some("https://b.oss-cn-hangzhou.aliyuncs.com")),
            (
                alibaba,
                "b",
                Some(Addressing::Path),
                Some("https://oss-cn-hangzhou.aliyuncs.com/b"),
            ),
            (alibaba, "B_1", None, None),
            ("http://10.0.0.1", "b", in_host, None),
        ] {
            assert_eq!(bucket_url(endpoint, bucket, addressing).as_deref(), url);
        }
    }

    #[test]
    fn invalid_url_is_refused_without_echoing_it() {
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
