//! The configuration file: one versioned TOML file that all `cairn` commands and processes of a cluster can share.
//!
//! Each command reads the section that it needs. A key that does not exist is refused by name, since a misspelt key
//! that is silently ignored is a default that nobody chose. Paths in the file are relative to the file's directory.
//!
//! ```toml
//! version = 1
//!
//! [cluster]
//! credential = "/etc/cairn/credential"
//!
//! [node]
//! name = "node-4"
//! listen = "10.0.0.4:7402"
//! devices = ["/dev/nvme0n1", "/dev/nvme1n1"]
//! ```

mod device;
mod error;
mod keys;
mod peers;
mod sections;
mod socket_mode;
mod span;
mod stores;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub use device::{DeviceSection, WriteCache};
pub use error::ConfigError;
pub use keys::KeySection;
pub use peers::PEER_PORT;
pub use sections::{
    ClusterSection, ConsoleSection, ExportSection, MetaSection, MoverSection, NodeSection, ProcessSection,
};
use serde::{Deserialize, Serialize};
pub use socket_mode::SocketMode;
pub use span::{ParseSpanError, Span};
pub use stores::StoreSection;

/// The version that this program reads and writes.
pub const CONFIG_VERSION: i64 = 1;
/// A configuration file is at most this long; anything longer is some other file.
pub const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// The contents of a configuration file.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Version of the configuration file format; must be 1. Required.
    pub version: i64,
    /// How to connect to the cluster; used by every command.
    #[serde(default)]
    pub cluster: ClusterSection,
    /// Settings for `cairn serve meta`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meta: Option<MetaSection>,
    /// Settings for `cairn serve node`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeSection>,
    /// Settings for `cairn serve export`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub export: Option<ExportSection>,
    /// Settings for `cairn serve mover`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mover: Option<MoverSection>,
    /// Settings for `cairn serve console`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<ConsoleSection>,
    /// Settings shared by all processes that use this file: logging, metrics and the PID file.
    #[serde(default, skip_serializing_if = "ProcessSection::is_empty")]
    pub process: ProcessSection,
    /// Key-encryption keys for encrypted volumes, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keys: BTreeMap<String, KeySection>,
    /// Directory with a file `NAME.kek` for each key-encryption key that has no `[keys.NAME]` section.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kek_dir: Option<PathBuf>,
    /// Backup stores, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stores: BTreeMap<String, StoreSection>,
    /// The file that it was loaded from, if that can be read again.
    #[serde(skip)]
    pub path: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            version: CONFIG_VERSION,
            cluster: ClusterSection::default(),
            meta: None,
            node: None,
            export: None,
            mover: None,
            console: None,
            process: ProcessSection::default(),
            keys: BTreeMap::new(),
            kek_dir: None,
            stores: BTreeMap::new(),
            path: None,
        }
    }
}

impl Config {
    /// Reads a file. Relative paths in it become relative to its directory.
    ///
    /// # Errors
    /// The file can't be read or is too long, is no TOML, is of another version, has an unknown key or a wrong value.
    pub fn load(path: &Path) -> Result<Config, ConfigError> {
        let read = |source| ConfigError::Read {
            path: path.to_path_buf(),
            source,
        };
        let file = std::fs::File::open(path).map_err(read)?;
        let found = file.metadata().map_err(read)?;
        let length = found.len();
        if length > CONFIG_BYTES_MAX {
            return Err(ConfigError::TooLong {
                path: path.to_path_buf(),
                length,
            });
        }
        let text = std::io::read_to_string(file).map_err(read)?;
        let mut config = Config::parse(path, &text)?;
        // Commands find a configuration in the working directory, where another user may have put it.
        let is_own = [0, rustix::process::geteuid().as_raw()].contains(&found.uid()) && found.mode() & 0o002 == 0;
        if !is_own && !config.keys.is_empty() {
            let message = "the file is writable by another user, which is unsafe because [keys] can specify commands \
                to run: fix this with chown or chmod o-w";
            return Err(read(std::io::Error::other(message)));
        }
        let absolute = std::path::absolute(path).map_err(read)?;
        config.resolve(absolute.parent().unwrap_or(Path::new("/")));
        config.path = path.is_file().then_some(absolute);
        Ok(config)
    }

    /// Reads the text of a file; `path` is for the error message only.
    ///
    /// # Errors
    /// As [`load`](Config::load).
    pub fn parse(path: &Path, text: &str) -> Result<Config, ConfigError> {
        let invalid = |error: toml::de::Error| ConfigError::invalid(path, text, &error);
        // The version comes first: the keys of a version that this program does not know are not its business.
        let table: toml::Table = text.parse().map_err(invalid)?;
        match table.get("version") {
            None => return Err(ConfigError::NoVersion { path: path.into() }),
            Some(toml::Value::Integer(CONFIG_VERSION)) => (),
            Some(other) => {
                return Err(ConfigError::OtherVersion {
                    path: path.into(),
                    found: other.to_string(),
                });
            }
        }
        toml::from_str(text).map_err(invalid)
    }

    /// `[process]` for the server with this section.
    pub fn process_of(&self, section: &str) -> ProcessSection {
        let own = match section {
            "meta" => self.meta.as_ref().and_then(|it| it.metrics),
            "node" => self.node.as_ref().and_then(|it| it.metrics),
            "mover" => self.mover.as_ref().and_then(|it| it.metrics),
            _ => self.export.as_ref().and_then(|it| it.metrics),
        };
        // The export for block devices runs beside the one that the file describes, and the console has no metrics.
        let is_second = matches!(section, "block" | "console");
        ProcessSection {
            metrics: own.or(self.process.metrics).filter(|_| !is_second),
            pid_file: self.process.pid_file.clone().filter(|_| !is_second),
            ..self.process.clone()
        }
    }

    /// As the text of a file, without comments.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("a configuration has string keys and no nesting that TOML can't write")
    }

    /// Makes its relative paths relative to `directory`.
    fn resolve(&mut self, directory: &Path) {
        let resolve = |path: &mut PathBuf| *path = directory.join(&*path);
        self.cluster.credential.as_mut().map(resolve);
        self.cluster.state_dir.as_mut().map(resolve);
        if let Some(meta) = &mut self.meta {
            meta.dir.as_mut().map(resolve);
            meta.audit_log.as_mut().map(resolve);
            meta.backup_to.as_mut().map(resolve);
        }
        if let Some(node) = &mut self.node {
            node.devices.iter_mut().map(|device| &mut device.path).for_each(resolve);
            node.smart_dir.as_mut().map(resolve);
            node.salvage_dir.as_mut().map(resolve);
        }
        if let Some(export) = &mut self.export {
            export.dir.as_mut().map(resolve);
            export.nbd_unix.as_mut().map(resolve);
        }
        if let Some(mover) = &mut self.mover {
            mover.peers_dir.as_mut().map(resolve);
        }
        if let Some(console) = &mut self.console {
            console.dir.as_mut().map(resolve);
            console.tls_cert.as_mut().map(resolve);
            console.tls_key.as_mut().map(resolve);
        }
        self.kek_dir.as_mut().map(resolve);
        self.keys.values_mut().for_each(|key| key.resolve(directory));
        self.stores.values_mut().for_each(|store| store.resolve(directory));
        self.process.log_file.as_mut().map(resolve);
        self.process.http_token_file.as_mut().map(resolve);
        self.process.pid_file.as_mut().map(resolve);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(text: &str) -> String {
        Config::parse(Path::new("cairn.toml"), text).unwrap_err().to_string()
    }

    #[test]
    fn a_file_is_read_and_its_paths_are_relative_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cairn.toml");
        let text = "version = 1\n[cluster]\nmeta = ['127.0.0.1:7401']\ncredential = 'host.cairn'\n\
                    [node]\ndevices = ['a.img', '/dev/sdx']\n";
        std::fs::write(&path, text).unwrap();
        let config = Config::load(&path).unwrap();
        assert_eq!(config.cluster.meta, ["127.0.0.1:7401"]);
        assert_eq!(config.cluster.credential, Some(dir.path().join("host.cairn")));
        let node = config.node.clone().unwrap();
        let paths = [dir.path().join("a.img"), PathBuf::from("/dev/sdx")];
        assert_eq!(node.devices, paths.map(DeviceSection::from));
        assert_eq!(
            Config::parse(&path, &config.to_toml()).unwrap(),
            Config { path: None, ..config }
        );
    }

    #[test]
    fn an_unknown_key_is_refused_by_name_with_a_hint() {
        let text = refusal("version = 1\n[node]\ndevice = ['a']\n");
        assert!(text.starts_with("cairn.toml, line 3: unknown key `device`"), "{text}");
        assert!(text.contains("did you mean `devices`?"), "{text}");
        let text = refusal("version = 1\n[nodes]\n");
        assert!(
            text.contains("unknown key `nodes`") && text.contains("did you mean `node`?"),
            "{text}"
        );
        let text = refusal("version = 1\nxyzzy = 1\n");
        assert!(
            text.contains("unknown key `xyzzy`") && !text.contains("did you mean"),
            "{text}"
        );
        assert!(text.contains("valid keys: `version`, `cluster`, `meta`"), "{text}");
    }

    #[test]
    fn file_with_missing_or_other_version_is_rejected() {
        assert_eq!(
            refusal("[cluster]\n"),
            "cairn.toml has no `version` key: add `version = 1` as its first line"
        );
        // A newer version may have keys that are unknown here: the version is what must be named.
        let text = refusal("version = 2\nnews = true\n");
        assert!(
            text.starts_with("cairn.toml has configuration version 2, but this cairn binary supports version 1"),
            "{text}"
        );
        assert!(refusal("version = '1'\n").contains("version \"1\""));
    }

    #[test]
    fn invalid_value_and_syntax_error_report_their_line() {
        let text = refusal("version = 1\n[node]\ndevice_size = '10 bananas'\n");
        assert!(text.starts_with("cairn.toml, line 3: "), "{text}");
        assert!(text.contains("`10 bananas` is not a valid size"), "{text}");
        let text = refusal("version = 1\n[node\n");
        assert!(text.starts_with("cairn.toml, line 2: "), "{text}");
    }

    #[test]
    fn a_key_command_that_others_can_change_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "version = 1\n[keys.a]\ncommand = ['/bin/true']\n").unwrap();
        Config::load(file.path()).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o666)).unwrap();
        assert!(
            Config::load(file.path())
                .unwrap_err()
                .to_string()
                .contains("writable by another user")
        );
    }

    #[test]
    fn a_missing_file_and_a_huge_one_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("none.toml");
        let text = Config::load(&missing).unwrap_err().to_string();
        assert!(text.contains("none.toml") && text.contains("No such file"), "{text}");
        let huge = dir.path().join("huge.toml");
        std::fs::File::create(&huge)
            .unwrap()
            .set_len(CONFIG_BYTES_MAX + 1)
            .unwrap();
        let text = Config::load(&huge).unwrap_err().to_string();
        assert!(text.contains("too large"), "{text}");
    }
}
