//! Helpers for writing files safely, mostly by replacing the whole file atomically.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::XattrFlags;
use rustix::io::Errno;

/// Name of the extended attribute that holds a file's access control list.
const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// Maximum size in bytes of an extended attribute on Linux.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Replaces a file atomically and durably. A crash during the call leaves either the old or the new file.
///
/// # Errors
/// The directory is not writable.
pub fn write(path: &Path, mode: u32, text: &str) -> io::Result<()> {
    write_with_owner(path, mode, (None, None), text)
}

/// Like [`write()`], but gives the file the user and group ids in `owner` before setting its mode and renaming it into
/// place.
///
/// # Errors
/// The directory is not writable, or this user may not change the file's owner.
pub fn write_with_owner(path: &Path, mode: u32, owner: (Option<u32>, Option<u32>), text: &str) -> io::Result<()> {
    replace(path, mode, owner, &|mut file| file.write_all(text.as_bytes()))
}

/// Replaces the content of a file that an administrator manages, atomically like [`write()`]. The file keeps its owner,
/// group, mode and access control list, and a symbolic link to it stays a link. A new file gets `default_mode`.
///
/// # Errors
/// The directory is not writable, or this user may not give the file its previous owner.
pub fn rewrite(path: &Path, default_mode: u32, text: &str) -> io::Result<()> {
    match path.canonicalize() {
        Ok(target) => write_like(&target, &target, text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => write(path, default_mode, text),
        Err(error) => Err(error),
    }
}

/// Like [`write()`], but the file gets the owner, group, mode and access control list of the file `model`.
///
/// # Errors
/// `model` does not exist, the directory is not writable, or this user may not change the file's owner.
pub fn write_like(path: &Path, model: &Path, text: &str) -> io::Result<()> {
    let found = fs::metadata(model)?;
    let mut acl = vec![0; ATTRIBUTE_BYTES_MAX];
    let acl_bytes = match rustix::fs::getxattr(model, ACL_ATTRIBUTE, &mut acl[..]) {
        Err(Errno::NODATA | Errno::NOTSUP) => None,
        result => Some(result?),
    };
    // With an access control list, the group bits of the mode are its mask. So the mode is set after the list.
    replace(path, 0o600, (Some(found.uid()), Some(found.gid())), &|mut file| {
        match acl_bytes {
            Some(length) => rustix::fs::fsetxattr(file, ACL_ATTRIBUTE, &acl[..length], XattrFlags::empty())?,
            // The new file may have inherited a list from its directory.
            None => match rustix::fs::fremovexattr(file, ACL_ATTRIBUTE) {
                Err(Errno::NODATA | Errno::NOTSUP) => {}
                result => result?,
            },
        }
        file.set_permissions(Permissions::from_mode(found.mode() & 0o777))?;
        file.write_all(text.as_bytes())
    })
}

/// Replaces a file atomically like [`write()`], with binary content.
///
/// # Errors
/// The directory is not writable.
pub fn write_bytes(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    write_with(path, mode, &|mut file| file.write_all(bytes))
}

/// Replaces a file atomically like [`write()`], with content that `fill` writes to the file. Meant for content too
/// large for memory.
///
/// # Errors
/// The directory is not writable, or `fill` fails.
pub fn write_with(path: &Path, mode: u32, fill: &dyn Fn(&File) -> io::Result<()>) -> io::Result<()> {
    replace(path, mode, (None, None), fill)
}

/// Removes the temporary files that interrupted writes have left in `dir`, as far as possible. No write to `dir` may be
/// in progress.
pub fn remove_unfinished(dir: &Path) {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    for file in files.filter(|file| file.file_name().to_string_lossy().starts_with(".new-")) {
        let _ = fs::remove_file(file.path());
    }
}

/// Returns open options for a file that is written in place. They reject a symlink, which could redirect a service to
/// any file.
pub fn no_follow() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed());
    options
}

fn replace(
    path: &Path,
    mode: u32,
    (user, group): (Option<u32>, Option<u32>),
    fill: &dyn Fn(&File) -> io::Result<()>,
) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let dir = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    // Use an unpredictable temporary name: a symlink planted there could redirect the write.
    let new = dir.join(format!(".new-{:016x}", u64::from_le_bytes(*crate::random())));
    let written = (|| {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
        if user.or(group).is_some() {
            fchown(&file, user, group)?;
        }
        file.set_permissions(Permissions::from_mode(mode))?;
        fill(&file)?;
        file.sync_all()?;
        fs::rename(&new, &path)
    })();
    if written.is_err() {
        let _ = fs::remove_file(&new);
    }
    written?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewritten_file_keeps_its_mode_and_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link] = ["file", "link"].map(|name| dir.path().join(name));
        let mode = || fs::metadata(&file).unwrap().mode() & 0o777;
        rewrite(&file, 0o644, "first").unwrap();
        assert_eq!(mode(), 0o644);
        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        rewrite(&link, 0o644, "second").unwrap();
        assert_eq!(mode(), 0o640);
        assert_eq!(fs::read_to_string(&file).unwrap(), "second");
        assert!(link.is_symlink());
    }
}
