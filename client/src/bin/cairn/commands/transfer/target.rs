//! Where an export goes. A file gets its name only when it is complete and durable.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use tempfile::TempPath;

use crate::failure::{Failure, Kind};

pub(super) struct Target {
    pub(super) file: File,
    /// The name of the unfinished file, which goes when this is dropped. `None` for a pipe or a device.
    pub(super) partial: Option<TempPath>,
    path: PathBuf,
    may_replace: bool,
}

pub(super) fn is_stdout(path: &Path) -> bool {
    ["-", "/dev/stdout", "/dev/fd/1"].map(Path::new).contains(&path)
}

/// The directory in which a file stands.
pub(super) fn directory(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

impl Target {
    /// It blocks while a named pipe has no reader.
    pub(super) fn open(path: PathBuf, may_replace: bool) -> Result<Target, Failure> {
        let opened = match path.metadata().map(|found| found.file_type()) {
            _ if is_stdout(&path) => io::stdout()
                .as_fd()
                .try_clone_to_owned()
                .map(|out| (File::from(out), None)),
            Ok(kind) if !may_replace && (kind.is_file() || kind.is_block_device()) => {
                return Err(Failure::new(Kind::Exists, format!("{} exists already", path.display()))
                    .hint("Choose another name, or overwrite it with --force."));
            }
            Ok(kind) if !kind.is_file() => File::options().write(true).open(&path).map(|file| (file, None)),
            _ => tempfile::NamedTempFile::with_prefix_in("cairn-partial-", directory(&path)).map(|partial| {
                let (file, name) = partial.into_parts();
                (file, Some(name))
            }),
        };
        let (file, partial) = opened.map_err(|error| Failure::unwritable(&path, &error))?;
        if file.is_terminal() {
            return Err(Failure::usage("an image can't go to a terminal").hint("Say -o FILE, or add a pipe."));
        }
        Ok(Target {
            file,
            partial,
            path,
            may_replace,
        })
    }

    pub(super) fn finish(self) -> io::Result<()> {
        match self.file.sync_all() {
            // A pipe can't be synced.
            Err(error) if self.partial.is_none() && error.kind() == io::ErrorKind::InvalidInput => {}
            synced => synced?,
        }
        match self.partial {
            None => return Ok(()),
            Some(partial) if self.may_replace => partial.persist(&self.path)?,
            Some(partial) => partial.persist_noclobber(&self.path)?,
        }
        File::open(directory(&self.path))?.sync_all()
    }
}
