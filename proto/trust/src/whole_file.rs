//! Files that a service writes. Most are replaced as a whole.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

/// Replaces a file. Durable when it returns; after a crash in between there is either the old or the new file.
///
/// # Errors
/// The directory can't be written.
pub fn write(path: &Path, mode: u32, text: &str) -> io::Result<()> {
    write_for(path, mode, (None, None), text)
}

/// As [`write()`]. The file belongs to the user and group with these ids before it gets its mode and its name.
///
/// # Errors
/// The directory can't be written, or this user may not give the file away.
pub fn write_for(path: &Path, mode: u32, owner: (Option<u32>, Option<u32>), text: &str) -> io::Result<()> {
    replace(path, mode, owner, &|mut file| file.write_all(text.as_bytes()))
}

/// As [`write()`], for content that is not text.
///
/// # Errors
/// The directory can't be written.
pub fn write_bytes(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    write_with(path, mode, &|mut file| file.write_all(bytes))
}

/// As [`write()`], for content that is too large for memory.
///
/// # Errors
/// The directory can't be written, or `fill` fails.
pub fn write_with(path: &Path, mode: u32, fill: &dyn Fn(&File) -> io::Result<()>) -> io::Result<()> {
    replace(path, mode, (None, None), fill)
}

/// Options for a file that is written in place. They refuse a link, which could lead a service to any file.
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
    // A new file under a name that nobody can guess: a link in its place would lead the text elsewhere.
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
