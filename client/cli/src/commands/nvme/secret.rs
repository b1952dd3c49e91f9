//! The file with the secret of an NVMe host.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use cairn_ops::Failure;
use cairn_trust::chap::ChapSecret;
use cairn_trust::secret_file::{self, SecretError};
use rustix::fs::{FlockOperation, flock};

/// A secret that is stored in a file.
#[derive(Debug)]
pub(super) struct SecretFile {
    pub(super) path: PathBuf,
    pub(super) secret: ChapSecret,
    /// The file, if this command has created it. A lock keeps concurrent commands from using a secret that this one
    /// may still discard.
    created: Option<File>,
}

impl SecretFile {
    /// Reads the secret from an existing file.
    pub(super) fn read(path: &Path) -> Result<SecretFile, Failure> {
        // Opening a pipe would block. Errors are left to `secret_file`, which explains them.
        if let Some(Ok(file)) = path.is_file().then(|| File::open(path)) {
            let _ = flock(&file, FlockOperation::LockShared);
        }
        let content = secret_file::read(path).map_err(|error| match error {
            SecretError::Refused { what, hint } => {
                Failure::usage(format!("can't read an NVMe secret (DHHC-1): {what}")).hint(hint)
            }
            unreadable => unreadable.into(),
        })?;
        let secret = String::from_utf8_lossy(&content).parse().map_err(|error| {
            Failure::usage(format!("{}: {error}", path.display()))
                .hint("To generate a secret, pass --secret-out with a file that does not exist yet.")
        })?;
        Ok(SecretFile {
            path: path.to_path_buf(),
            secret,
            created: None,
        })
    }

    /// Stores a new secret durably at `path`. An existing file is read instead, so that a repeated command does not
    /// lock the host out.
    pub(super) fn read_or_create(path: &Path) -> Result<SecretFile, Failure> {
        if path.symlink_metadata().is_ok() {
            return SecretFile::read(path);
        }
        let secret = ChapSecret::generate();
        match create(path, &secret) {
            Ok(file) => Ok(SecretFile {
                path: path.to_path_buf(),
                secret,
                created: Some(file),
            }),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => SecretFile::read(path),
            Err(error) => Err(Failure::unwritable(path, &error)),
        }
    }

    /// Whether this command has generated the secret.
    pub(super) fn is_new(&self) -> bool {
        self.created.is_some()
    }

    /// Removes the file if this command has created it.
    pub(super) fn discard_if_new(self) {
        if self.is_new() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Creates the file with mode 0600. The name appears only with the whole content, so a crash leaves no partial secret.
fn create(path: &Path, secret: &ChapSecret) -> io::Result<File> {
    let dir = path.with_file_name(".");
    let mut file = tempfile::NamedTempFile::with_prefix_in(".new-", &dir)?;
    // A file system without locks is still usable for one command at a time.
    let _ = flock(&file, FlockOperation::LockExclusive);
    writeln!(file, "{}", secret.to_text().as_str())?;
    file.as_file().sync_all()?;
    let file = file.persist_noclobber(path)?;
    File::open(dir)?.sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn existing_secret_file_is_reused_and_not_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let first = SecretFile::read_or_create(&path).unwrap().secret;
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        let second = SecretFile::read_or_create(&path).unwrap();
        assert_eq!(second.secret.to_text(), first.to_text());
        second.discard_if_new();
        assert_eq!(fs::read_to_string(&path).unwrap().trim(), first.to_text().as_str());
    }

    #[test]
    fn a_new_secret_is_locked_until_it_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let new = SecretFile::read_or_create(&dir.path().join("secret")).unwrap();
        assert!(flock(File::open(&new.path).unwrap(), FlockOperation::NonBlockingLockShared).is_err());
        new.discard_if_new();
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }

    #[test]
    fn invalid_secret_file_is_not_overwritten_or_quoted_in_the_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "my password").unwrap();
        let message = SecretFile::read_or_create(file.path()).unwrap_err().to_string();
        assert!(
            message.contains("invalid NVMe secret") && !message.contains("my password"),
            "{message}"
        );
        assert!(create(file.path(), &ChapSecret::generate()).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), "my password");
    }
}
