//! `[stores.NAME]`: where backups go.

use std::path::{Path, PathBuf};

use cairn_ops::Failure;
use cairn_proto::units::ByteSize;
use cairn_stores::{Addressing, Settings};
use serde::{Deserialize, Serialize};

use super::sections::size;
use super::{Config, Span};

/// `[stores.NAME]`: one backup store, used by `cairn serve mover` and `cairn store`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreSection {
    /// Store URL: `s3://BUCKET/PREFIX` or `file:///PATH`. Required.
    pub url: String,
    /// S3 endpoint, as `https://HOST:PORT`; by default AWS.
    pub endpoint: Option<String>,
    /// S3 region of the bucket; by default `us-east-1`.
    pub region: Option<String>,
    /// Place of the bucket's name in a request: `"path"`, or `"virtual"` for the host name. By default `"virtual"` for
    /// Alibaba, Tencent, Huawei and Volcano Engine, and otherwise `"path"`.
    pub addressing: Option<Addressing>,
    /// PEM file with the CA certificates for verifying the S3 server; by default the system's CA certificates.
    pub ca_file: Option<PathBuf>,
    /// File with the S3 access key, with mode 0600; by default the `AWS_…` environment variables or the instance role
    /// are used.
    pub secret_file: Option<PathBuf>,
    /// Name of the store's key-encryption key; by default `backup`.
    pub kek: Option<String>,
    /// Bandwidth limit in bytes per second, shared by all jobs of one mover; by default unlimited.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub rate: Option<ByteSize>,
    /// Grace period before a sweep (garbage collection) removes the objects of a deleted backup; by default `"3d"`.
    pub grace: Option<Span>,
    /// Shortest grace period that `cairn backup sweep --grace` may request through the cluster; by default `"0s"`.
    pub min_grace: Option<Span>,
    /// Size that the backups must stay below, such as the bucket's quota. The cluster warns at 85 % of it.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub capacity: Option<ByteSize>,
    /// Retention period during which a backup cannot be destroyed. Requires S3 Object Lock on the bucket.
    pub lock: Option<Span>,
}

impl StoreSection {
    /// With the defaults filled in.
    ///
    /// # Errors
    /// A value is wrong.
    pub fn settings(self) -> Result<Settings, Failure> {
        let settings = Settings {
            url: self.url,
            endpoint: self.endpoint,
            region: self.region,
            addressing: self.addressing,
            ca_file: self.ca_file,
            secret_file: self.secret_file,
            kek: self.kek.unwrap_or_else(|| "backup".into()),
            rate: self.rate.map(|rate| rate.0),
            grace: self.grace.map_or(cairn_backup::limits::GRACE, |grace| grace.0),
            min_grace: self.min_grace.unwrap_or_default().0,
            capacity: self.capacity.map(|capacity| capacity.0),
            lock: self.lock.map(|lock| lock.0),
        };
        settings.check()?;
        Ok(settings)
    }

    /// Makes its relative paths relative to `directory`.
    pub(super) fn resolve(&mut self, directory: &Path) {
        for path in self.ca_file.iter_mut().chain(&mut self.secret_file) {
            *path = directory.join(&*path);
        }
    }
}

impl Config {
    /// The settings of one of its stores.
    ///
    /// # Errors
    /// There is no such section, or a value in it is wrong.
    pub fn store(&self, name: &str) -> Result<Settings, Failure> {
        let section = self.stores.get(name).cloned().ok_or_else(|| {
            Failure::usage(format!("the configuration has no section [stores.{name}]")).hint(
                "Run `cairn store add`, or pass the configuration file of a mover (the backup service) with --config.",
            )
        })?;
        section
            .settings()
            .map_err(|failure| Failure::usage(format!("[stores.{name}]: {}", failure.message)))
    }
}
