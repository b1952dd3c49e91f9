//! Blocking access to the files of a directory store.
//!
//! Whoever can write to the file server controls everything below the root. Each path is therefore resolved one
//! component at a time from an open folder, and never through a symbolic link. A check followed by an ordinary path
//! would not do: the folder could be swapped for a link in between. Anything but a folder or a regular file is treated
//! as absent.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use cairn_backup::{Listing, Object};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, mkdirat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;

use super::FileSystemSpace;
use crate::limits::{DIRECTORY_DEPTH_MAX, DIRECTORY_PAGE, LEFTOVER_AGE, PUT_TRIES};

/// Separates an object's name from the number of its temporary file.
const TEMPORARY: char = '#';

/// The open root folder of a store.
pub(super) struct Tree(File);

impl Tree {
    /// Opens the root, whose path comes from the configuration and may contain links.
    pub(super) fn open(root: &Path) -> io::Result<Tree> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Tree(rustix::fs::open(root, flags, Mode::empty())?.into()))
    }

    /// Returns whether the root has the regular file `name`.
    pub(super) fn has_file(&self, name: &str) -> io::Result<bool> {
        Ok(status(&self.0, name)?.is_some_and(|stat| is_file(&stat)))
    }

    pub(super) fn space(&self) -> io::Result<Option<FileSystemSpace>> {
        let found = rustix::fs::fstatvfs(&self.0)?;
        // Some FUSE file systems report no size.
        Ok((found.f_blocks > 0).then(|| FileSystemSpace {
            free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
            total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
        }))
    }

    pub(super) fn read(&self, name: &str, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
        let (path, leaf) = split(name)?;
        let Some(folder) = self.descend(&path)?.pop() else {
            return Ok(None);
        };
        // Opening a device can have effects, and opening a pipe would block.
        if !status(&folder, leaf)?.is_some_and(|stat| is_file(&stat)) {
            return Ok(None);
        }
        let Some(mut file) = open_entry(&folder, leaf, OFlags::NONBLOCK | OFlags::NOCTTY)? else {
            return Ok(None);
        };
        let found = file.metadata()?;
        if !found.is_file() {
            return Ok(None);
        }
        let length = range.end.min(found.len()).saturating_sub(range.start);
        let mut bytes = Vec::with_capacity(length as usize);
        file.seek(SeekFrom::Start(range.start))?;
        file.take(length).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    /// Writes the object `name` atomically and durably, unless `is_wanted` returns false just before it would appear.
    pub(super) fn write(&self, name: &str, bytes: &[u8], is_wanted: impl Fn() -> bool) -> io::Result<()> {
        let (path, leaf) = split(name)?;
        let mut number = 0;
        let (folder, temporary, mut file) = loop {
            number += 1;
            let temporary = format!("{leaf}{TEMPORARY}{number}");
            let created = self.make_folders(&path).and_then(|folder| {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file = openat(&folder, &temporary, flags, Mode::from_raw_mode(0o666))?;
                Ok((folder, File::from(file)))
            });
            // A killed put may have left the temporary file, and a deletion may remove a folder while it is empty.
            let is_race =
                |error: &io::Error| matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound);
            match created {
                Ok((folder, file)) => break (folder, temporary, file),
                Err(error) if is_race(&error) && number < PUT_TRIES => {}
                Err(error) => return Err(error),
            }
        };
        self.give_to_owner(&file);
        // Without `fsync`, a catalog could survive a power failure while its packs are lost (BK1).
        let written = file.write_all(bytes).and_then(|()| file.sync_all());
        let renamed = written.and_then(|()| match is_wanted() {
            true => Ok(renameat(&folder, &temporary, &folder, leaf)?),
            false => Err(io::ErrorKind::Interrupted.into()),
        });
        if renamed.is_err() {
            let _ = unlinkat(&folder, &temporary, AtFlags::empty());
        }
        renamed.and_then(|()| folder.sync_all())
    }

    /// Deletes the object `name`, and the folders that this leaves empty.
    pub(super) fn delete(&self, name: &str) -> io::Result<()> {
        let (path, leaf) = split(name)?;
        let mut folders = self.descend(&path)?;
        let Some(folder) = folders.pop() else { return Ok(()) };
        match unlinkat(&folder, leaf, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT | Errno::ISDIR) => drop(folder),
            Err(error) => return Err(error.into()),
        }
        let mut parents = folders.iter().zip(path).rev();
        // This stops at the first folder that is not empty.
        let _ = parents.try_for_each(|(parent, name)| unlinkat(parent, name, AtFlags::REMOVEDIR));
        Ok(())
    }

    pub(super) fn folders(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for_each_entry(&self.0, |name, stat| {
            names.extend(is_folder(stat).then(|| name.to_string_lossy().into_owned()));
            Ok(())
        })?;
        names.sort();
        Ok(names)
    }

    /// Returns the first page of the objects under `prefix` whose names sort after `after`.
    pub(super) fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Listing> {
        let mut first = BTreeMap::new();
        let mut more = false;
        self.walk(prefix, after.unwrap_or_default(), &mut |_, _, object| {
            if !is_temporary(&object.name) {
                first.insert(object.name.clone(), object);
            }
            if first.len() > DIRECTORY_PAGE {
                more = first.pop_last().is_some();
            }
            Ok(())
        })?;
        let objects = first.into_values().collect();
        Ok(Listing { objects, more })
    }

    /// Deletes the old temporary files under `prefix`.
    pub(super) fn delete_leftovers(&self, prefix: &str) -> io::Result<()> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let old_unix_ms = now.saturating_sub(LEFTOVER_AGE).as_millis() as u64;
        self.walk(prefix, "", &mut |folder, leaf, object| {
            if !is_temporary(&object.name) || object.modified_unix_ms >= old_unix_ms {
                return Ok(());
            }
            match unlinkat(folder, leaf, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => Ok(()),
                Err(error) => Err(error.into()),
            }
        })
    }

    fn walk(&self, prefix: &str, after: &str, visit: Visitor<'_>) -> io::Result<()> {
        let path = components(prefix.split_terminator('/'))?;
        match self.descend(&path)?.pop() {
            Some(folder) => walk_folder(&folder, prefix, after, visit),
            None => Ok(()),
        }
    }

    /// Opens the root and each folder of `path`. Returns none of them if one is absent.
    fn descend(&self, path: &[&str]) -> io::Result<Vec<File>> {
        let mut folders = vec![self.0.try_clone()?];
        for (depth, name) in path.iter().enumerate() {
            match open_entry(&folders[depth], *name, OFlags::DIRECTORY)? {
                Some(folder) => folders.push(folder),
                None => return Ok(Vec::new()),
            }
        }
        Ok(folders)
    }

    /// Opens the folder `path`, and durably creates what is missing of it.
    fn make_folders(&self, path: &[&str]) -> io::Result<File> {
        let mut parent = self.0.try_clone()?;
        for (depth, name) in path.iter().enumerate() {
            if let Some(folder) = open_entry(&parent, *name, OFlags::DIRECTORY)? {
                parent = folder;
                continue;
            }
            match mkdirat(&parent, *name, Mode::from_raw_mode(0o777)) {
                Ok(()) | Err(Errno::EXIST) => parent.sync_all()?,
                Err(error) => return Err(error.into()),
            }
            parent = match open_entry(&parent, *name, OFlags::DIRECTORY)? {
                Some(folder) => folder,
                None if status(&parent, *name)?.is_none_or(|stat| is_folder(&stat)) => {
                    return Err(io::ErrorKind::NotFound.into());
                }
                None => {
                    let what = format!("`{}` is a symbolic link or a file", path[..=depth].join("/"));
                    return Err(io::Error::new(io::ErrorKind::NotADirectory, what));
                }
            };
            self.give_to_owner(&parent);
        }
        Ok(parent)
    }

    /// Gives a new file to the owner of the store. Otherwise a command that root runs, such as `cairn store rekey`,
    /// would leave files that the mover can't use. Ignores errors, because some file servers assign owners themselves.
    fn give_to_owner(&self, file: &File) {
        if rustix::process::geteuid().is_root()
            && let Ok(root) = self.0.metadata()
        {
            let _ = fchown(file, Some(root.uid()), Some(root.gid()));
        }
    }
}

/// Receives a regular file: its folder, its name in that folder, and its description.
type Visitor<'a> = &'a mut dyn FnMut(&File, &CStr, Object) -> io::Result<()>;

fn walk_folder(folder: &File, prefix: &str, after: &str, visit: Visitor<'_>) -> io::Result<()> {
    for_each_entry(folder, |leaf, stat| {
        let name = format!("{prefix}{}", leaf.to_string_lossy());
        if is_file(stat) && name.as_str() > after {
            let seconds = u64::try_from(stat.st_mtime).unwrap_or(0);
            let object = Object {
                name,
                length: u64::try_from(stat.st_size).unwrap_or(0),
                modified_unix_ms: seconds
                    .saturating_mul(1000)
                    .saturating_add(stat.st_mtime_nsec / 1_000_000),
            };
            return visit(folder, leaf, object);
        }
        let below = name + "/";
        let is_wanted = below.as_str() > after || after.starts_with(&below);
        if is_folder(stat)
            && is_wanted
            && below.matches('/').count() <= DIRECTORY_DEPTH_MAX
            && let Some(child) = open_entry(folder, leaf, OFlags::DIRECTORY)?
        {
            walk_folder(&child, &below, after, visit)?;
        }
        Ok(())
    })
}

fn for_each_entry(folder: &File, mut visit: impl FnMut(&CStr, &Stat) -> io::Result<()>) -> io::Result<()> {
    for entry in Dir::read_from(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if name != c"."
            && name != c".."
            && let Some(stat) = status(folder, name)?
        {
            visit(name, &stat)?;
        }
    }
    Ok(())
}

/// Opens an entry of `folder` for reading. Returns `None` if it is missing, a link, or not of the type in `flags`.
fn open_entry(folder: &File, name: impl rustix::path::Arg, flags: OFlags) -> io::Result<Option<File>> {
    let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat(folder, name, flags, Mode::empty()) {
        Ok(file) => Ok(Some(file.into())),
        Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn status(folder: &File, name: impl rustix::path::Arg) -> io::Result<Option<Stat>> {
    match statat(folder, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(stat)),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn is_file(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
}

fn is_folder(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::Directory
}

fn is_temporary(name: &str) -> bool {
    name.rsplit_once(TEMPORARY)
        .is_some_and(|(_, number)| number.parse::<u32>().is_ok())
}

/// Splits an object's name into its folders and its last component.
fn split(name: &str) -> io::Result<(Vec<&str>, &str)> {
    let mut path = components(name.split('/'))?;
    let leaf = path.pop().expect("`split` yields at least one component");
    Ok((path, leaf))
}

fn components<'a>(parts: impl Iterator<Item = &'a str>) -> io::Result<Vec<&'a str>> {
    let check = |part| match part {
        "" | "." | ".." => Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid object name")),
        _ => Ok(part),
    };
    parts.map(check).collect()
}
