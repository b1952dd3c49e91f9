//! Reads files that contain secrets, after checking their owner and permissions.

use std::fs::OpenOptions;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use cairn_proto::shell::quote_path;
use rustix::fs::OFlags;
use rustix::io::Errno;
use zeroize::Zeroizing;

use crate::limits::SECRET_FILE_BYTES_MAX;

/// Forbidden mode bits: any access by other users, and write or execute access by the group.
const OPEN_TO_OTHERS: u32 = 0o037;

/// Error from reading a file that contains a secret.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file can't be read.
    #[error("can't read {path}: {1}", path = .0.display())]
    Unreadable(PathBuf, io::Error),
    /// The file's type, owner or permissions are unsafe, or its content is invalid.
    #[error("{what}: {hint}")]
    Refused {
        /// Description of the problem.
        what: String,
        /// Advice to the user on how to fix the problem.
        hint: String,
    },
}

/// Reads a file of at most 16 KiB that contains a secret.
///
/// # Errors
/// The file is not a regular file owned by this user or root, or other users can read or change it. Group read access
/// is allowed.
pub fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let name = path.display();
    let unreadable = |error| SecretError::Unreadable(path.to_path_buf(), error);
    let refuse = |what: &str, hint: &str| {
        Err(SecretError::Refused {
            what: format!("{name} {what}"),
            hint: hint.to_string(),
        })
    };
    // A symlink could point to any file, and opening a pipe would block forever.
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = match OpenOptions::new().read(true).custom_flags(flags).open(path) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::LOOP) => {
            return refuse(
                "is a symbolic link",
                "specify the path of the file itself, not of a link to it",
            );
        }
        opened => opened.map_err(unreadable)?,
    };
    let found = file.metadata().map_err(unreadable)?;
    if !found.is_file() {
        return refuse("is not a regular file", "check the path");
    }
    let user = rustix::process::geteuid().as_raw();
    if found.uid() != user && found.uid() != 0 {
        return refuse(
            "is owned by another user, who could modify it",
            &format!("chown {user} {}", quote_path(path)),
        );
    }
    if found.mode() & OPEN_TO_OTHERS != 0 {
        let verb = if found.mode() & 0o004 != 0 {
            "read"
        } else {
            "modified or executed"
        };
        return refuse(
            &format!("can be {verb} by others"),
            &format!("chmod 600 {}", quote_path(path)),
        );
    }
    // Preallocate, because reallocation would leave copies of the secret in freed memory.
    let mut content = Zeroizing::new(Vec::with_capacity(2 * SECRET_FILE_BYTES_MAX));
    let mut file = file.take(SECRET_FILE_BYTES_MAX as u64 + 1);
    file.read_to_end(&mut content).map_err(unreadable)?;
    if content.len() > SECRET_FILE_BYTES_MAX {
        return refuse("is too large to be a key, token or credential file", "check the path");
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn secret_file_must_be_inaccessible_to_other_users() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        fs::write(&path, "it").unwrap();
        for (mode, is_fine) in [
            (0o600, true),
            (0o400, true),
            (0o640, true),
            (0o644, false),
            (0o660, false),
            (0o601, false),
        ] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            match read(&path) {
                Ok(content) => assert!(is_fine && *content == b"it", "{mode:o}"),
                Err(failure) => assert!(
                    !is_fine && failure.to_string().contains("by others"),
                    "{mode:o}: {failure}"
                ),
            }
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let link = dir.path().join("link");
        symlink(&path, &link).unwrap();
        assert!(read(&link).unwrap_err().to_string().contains("is a symbolic link"));
        assert!(read(dir.path()).unwrap_err().to_string().contains("not a regular file"));
        fs::write(&path, vec![b'a'; 1 << 20]).unwrap();
        assert!(read(&path).unwrap_err().to_string().contains("too large"));
    }
}
