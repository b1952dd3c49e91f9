//! `[keys.NAME]` and `kek_dir`: where the key-encryption keys of encrypted volumes are.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use cairn_client::keys::{KekSource, Keks};
use serde::{Deserialize, Serialize};

use super::Config;

/// `[keys.NAME]`: one key-encryption key. Set exactly one of `file` and `command`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct KeySection {
    /// File that contains the key as 64 hexadecimal digits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
    /// External program that wraps and unwraps keys, followed by its arguments. A name without a `/` is looked up in
    /// `PATH`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
}

impl KeySection {
    /// Makes its relative paths relative to `directory`.
    pub(super) fn resolve(&mut self, directory: &Path) {
        self.file = self.file.take().map(|path| directory.join(path));
        if let Some(program) = self.command.first_mut().filter(|program| program.contains('/')) {
            *program = directory.join(&*program).display().to_string();
        }
    }
}

impl Config {
    /// Its key-encryption keys. The file that it was loaded from is read anew for each of them, so a running export
    /// finds a new key. While the file has an error, what it said last counts.
    pub fn keks(&self) -> Keks {
        let path = self.path.clone();
        let last = Mutex::new(self.clone());
        Keks::new(move |name| {
            let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
            match path.as_deref().map(Config::load) {
                Some(Ok(config)) => *last = config,
                Some(Err(error)) => return last.kek(name).ok().flatten().map(Some).ok_or_else(|| error.to_string()),
                None => {}
            }
            last.kek(name)
        })
    }

    fn kek(&self, name: &str) -> Result<Option<KekSource>, String> {
        if let Some(KeySection { file, command }) = self.keys.get(name).cloned() {
            return match (file, command.is_empty()) {
                (Some(path), true) => Ok(Some(KekSource::File(path))),
                (None, false) => Ok(Some(KekSource::Command(command))),
                _ => Err(format!("set exactly one of `file` and `command` under [keys.{name}]")),
            };
        }
        // The name comes from meta, and must not lead out of the directory.
        let Some(dir) = self.kek_dir.as_ref().filter(|_| !name.contains('/')) else {
            return Ok(None);
        };
        let path = dir.join(format!("{name}.kek"));
        match path.try_exists() {
            Ok(false) => Err(format!(
                "add [keys.{name}] to the configuration, or create the key file {}",
                path.display()
            )),
            _ => Ok(Some(KekSource::File(path))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_encryption_key_is_looked_up_in_config_section_then_in_kek_dir() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let text = "version = 1\nkek_dir = '.'\n[keys]\na.file = 'other'\nb.command = ['bin/kms', 'x/y']\nc = {}\n";
        for name in ["cairn.toml", "a.kek", "d.kek"] {
            std::fs::write(at(name), text).unwrap();
        }
        let config = Config::load(&at("cairn.toml")).unwrap();
        assert!(matches!(config.kek("a"), Ok(Some(KekSource::File(path))) if path == at("other")));
        let kms = [at("bin/kms").display().to_string(), "x/y".to_string()];
        assert!(matches!(config.kek("b"), Ok(Some(KekSource::Command(line))) if line == kms));
        assert!(
            config
                .kek("c")
                .unwrap_err()
                .contains("exactly one of `file` and `command`")
        );
        assert!(matches!(config.kek("d"), Ok(Some(KekSource::File(path))) if path == at("d.kek")));
        assert!(config.kek("e").unwrap_err().starts_with("add [keys.e]"));
        assert!(matches!(config.kek("./d"), Ok(None)));
    }
}
