//! `[stores.NAME]`: where backups go.

use std::path::{Path, PathBuf};

use cairn_ops::Failure;
use cairn_proto::units::ByteSize;
use cairn_stores::Settings;
use serde::{Deserialize, Serialize};

use super::sections::size;
use super::{Config, Span};

/// `[stores.NAME]`: one place for backups, for `cairn serve mover` and `cairn store`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreSection {
    /// `s3://BUCKET/PREFIX` or `file:///PATH`. Required.
    pub url: String,
    /// The S3 server, as `https://HOST:PORT`; by default AWS.
    pub endpoint: Option<String>,
    /// The bucket's region; by default `us-east-1`.
    pub region: Option<String>,
    /// The certificates that vouch for the server, in PEM; by default those of the system.
    pub ca_file: Option<PathBuf>,
    /// A file of mode 0600 with the access key; by default the `AWS_…` variables, or the instance's role.
    pub secret_file: Option<PathBuf>,
    /// The name of its key-encryption key; by default `backup`.
    pub kek: Option<String>,
    /// Bytes a second for all jobs of one mover together; by default no limit.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub rate: Option<ByteSize>,
    /// How long the sweep keeps the objects of a deleted backup; by default `"3d"`.
    pub grace: Option<Span>,
    /// How long nobody can destroy a backup. The bucket must have object lock.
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
            ca_file: self.ca_file,
            secret_file: self.secret_file,
            kek: self.kek.unwrap_or_else(|| "backup".into()),
            rate: self.rate.map(|rate| rate.0),
            grace: self.grace.map_or(cairn_backup::limits::GRACE, |grace| grace.0),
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
            Failure::usage(format!("the configuration has no section [stores.{name}]"))
                .hint("Add it, or name the configuration of a mover with --config.")
        })?;
        section
            .settings()
            .map_err(|failure| Failure::usage(format!("[stores.{name}]: {}", failure.message)))
    }
}
