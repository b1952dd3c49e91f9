//! A FUSE file system whose space runs out at a chosen step. It passes all calls on to a backing directory.
//!
//! A *step* is a call that can fail with `ENOSPC`: creating or renaming a file or a directory, or a sync. A write is
//! two steps, because it can fail as a whole or after its first half. The steps of all threads and processes are
//! counted together. Preallocation, and everything in a directory named `reserve`, fails on a full disk without being
//! counted, so that background work on reserved space does not shift the numbers.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use fuser::{
    BackgroundSession, Config, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext,
    Session, SetAttr, WriteFlags,
};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use tempfile::TempDir;

use crate::tools;

/// The kernel caches nothing, because tests also change the backing directory.
const TTL: Duration = Duration::ZERO;
const BLOCK_BYTES: u32 = 4096;
/// The reported number of blocks, and of inodes. All of them are free, unless the disk is full.
const BLOCKS: u64 = 1 << 20;

/// The duration of a lack of space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortage {
    /// One call fails, as when another program frees space at once.
    Momentary,
    /// All calls fail until [`FullDisk::free_space`].
    Lasting,
}

/// The mounted file system. Dropping it unmounts it and removes its files.
#[derive(Debug)]
pub struct FullDisk {
    state: Arc<Mutex<State>>,
    _session: BackgroundSession,
    mount: TempDir,
    backing: TempDir,
}

#[derive(Default, Debug)]
struct State {
    /// The number of steps that still succeed, and the shortage that follows them.
    plan: Option<(u32, Shortage)>,
    /// The shortage that makes the next call fail.
    shortage: Option<Shortage>,
    has_run_out: bool,
    has_failed: bool,
    unreadable: Option<PathBuf>,
    /// Backing path of each inode that has a name.
    paths: BTreeMap<u64, PathBuf>,
    /// Inode and backing file of each handle.
    handles: BTreeMap<u64, (u64, File)>,
    last_number: u64,
}

impl FullDisk {
    /// Mounts an empty file system with unlimited space. Marks the test as skipped and returns `None` if this machine
    /// does not allow that.
    pub fn mount() -> Option<FullDisk> {
        let mount = || -> io::Result<FullDisk> {
            let backing = tempfile::tempdir_in("/dev/shm")?;
            let mount = tempfile::tempdir()?;
            let state = Arc::new(Mutex::new(State {
                paths: BTreeMap::from([(INodeNo::ROOT.0, backing.path().to_path_buf())]),
                last_number: INodeNo::ROOT.0,
                ..State::default()
            }));
            let session = Session::new(Passthrough(state.clone()), mount.path(), &Config::default())?.spawn()?;
            // The first close makes the kernel stop sending `flush`, which an exiting process could not serve.
            fs::write(mount.path().join("first"), "")?;
            fs::remove_file(mount.path().join("first"))?;
            Ok(FullDisk {
                state,
                _session: session,
                mount,
                backing,
            })
        };
        let skip = |error: &io::Error| _ = tools::skip(&format!("needs FUSE, and root or the package fuse3: {error}"));
        mount().inspect_err(skip).ok()
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.mount.path()
    }

    /// Returns the directory that holds the files. No fault applies there, and no lock is shared with the mount.
    pub fn backing(&self) -> &Path {
        self.backing.path()
    }

    /// Blocks all calls, as an unreachable file server does, until the result is dropped. No other method may be called
    /// in the meantime.
    #[must_use]
    pub fn hang(&self) -> impl Sized + '_ {
        lock(&self.state)
    }

    /// Ends any shortage, lets `steps` steps succeed, and begins `shortage` at the next one.
    pub fn run_out_after(&self, steps: u32, shortage: Shortage) {
        let mut state = lock(&self.state);
        // A test may have removed the files of its last round from the backing directory.
        state.paths.retain(|_, path| path.exists());
        state.plan = Some((steps, shortage));
        state.shortage = None;
        state.has_run_out = false;
        state.has_failed = false;
    }

    /// Whether the step that [`run_out_after`](Self::run_out_after) has chosen was reached.
    pub fn has_run_out(&self) -> bool {
        lock(&self.state).has_run_out
    }

    /// Whether a call has failed with `ENOSPC` since space was last freed.
    pub fn has_failed(&self) -> bool {
        lock(&self.state).has_failed
    }

    /// Ends the shortage, or cancels one that has not begun.
    pub fn free_space(&self) {
        let mut state = lock(&self.state);
        state.plan = None;
        state.shortage = None;
        state.has_failed = false;
    }

    /// Makes reads fail with `EIO` for the files at or below `path`, which is relative to the root.
    pub fn fail_reads_of(&self, path: Option<&str>) {
        lock(&self.state).unreadable = path.map(|path| self.backing().join(path));
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        // The unmount is lazy because files may still be open. Without root, the session calls fusermount3.
        let _ = unmount(self.mount.path(), UnmountFlags::DETACH);
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no holder of the lock panics")
}

impl State {
    /// Counts a step on `path`, and begins the planned shortage if it is due.
    fn count(&mut self, path: &Path) {
        match &mut self.plan {
            _ if path.components().any(|name| name.as_os_str() == "reserve") => {}
            Some((0, shortage)) => {
                self.shortage = Some(*shortage);
                self.plan = None;
                self.has_run_out = true;
            }
            Some((steps, _)) => *steps -= 1,
            None => {}
        }
    }

    fn check_space(&mut self) -> io::Result<()> {
        let Some(shortage) = self.shortage else { return Ok(()) };
        self.shortage = Some(shortage).filter(|shortage| *shortage == Shortage::Lasting);
        self.has_failed = true;
        Err(Errno::NOSPC.into())
    }

    fn step(&mut self, path: &Path) -> io::Result<()> {
        self.count(path);
        self.check_space()
    }

    fn path(&self, inode: INodeNo) -> io::Result<PathBuf> {
        Ok(self.paths.get(&inode.0).ok_or(Errno::NOENT)?.clone())
    }

    fn file(&self, handle: FileHandle) -> io::Result<&File> {
        Ok(&self.handles.get(&handle.0).ok_or(Errno::BADF)?.1)
    }

    fn look_up(&mut self, path: PathBuf) -> io::Result<FileAttr> {
        let found = fs::symlink_metadata(&path)?;
        let known = self.paths.iter().find(|(_, known)| **known == path);
        let inode = known.map(|(inode, _)| *inode).unwrap_or_else(|| {
            self.last_number += 1;
            self.paths.insert(self.last_number, path);
            self.last_number
        });
        Ok(attributes(INodeNo(inode), &found))
    }

    fn attributes(&self, inode: INodeNo) -> io::Result<FileAttr> {
        let found = match self.handles.values().find(|(open, _)| *open == inode.0) {
            Some((_, file)) => file.metadata(),
            None => fs::symlink_metadata(self.path(inode)?),
        };
        Ok(attributes(inode, &found?))
    }

    fn open(&mut self, inode: INodeNo) -> io::Result<FileHandle> {
        let file = File::options().read(true).write(true).open(self.path(inode)?)?;
        self.last_number += 1;
        self.handles.insert(self.last_number, (inode.0, file));
        Ok(FileHandle(self.last_number))
    }

    fn create(&mut self, path: PathBuf, mode: u32) -> io::Result<(FileAttr, FileHandle)> {
        self.step(&path)?;
        File::options().write(true).create_new(true).mode(mode).open(&path)?;
        let attributes = self.look_up(path)?;
        Ok((attributes, self.open(attributes.ino)?))
    }

    fn read(&self, inode: INodeNo, handle: FileHandle, offset: u64, size: u32) -> io::Result<Vec<u8>> {
        let path = self.path(inode).unwrap_or_default();
        if self.unreadable.as_ref().is_some_and(|below| path.starts_with(below)) {
            return Err(Errno::IO.into());
        }
        let mut bytes = vec![0; size as usize];
        let count = self.file(handle)?.read_at(&mut bytes, offset)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    fn write(&mut self, inode: INodeNo, handle: FileHandle, offset: u64, data: &[u8]) -> io::Result<u32> {
        let path = self.path(inode).unwrap_or_default();
        self.step(&path)?;
        self.count(&path);
        let length = if self.shortage.is_some() {
            data.len().div_ceil(2)
        } else {
            data.len()
        };
        self.file(handle)?.write_all_at(&data[..length], offset)?;
        Ok(length as u32)
    }

    fn remove(&mut self, path: &Path, remove: fn(&Path) -> io::Result<()>) -> io::Result<()> {
        remove(path)?;
        self.paths.retain(|_, known| known != path);
        Ok(())
    }

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.step(to)?;
        fs::rename(from, to)?;
        self.paths.retain(|_, known| known != to);
        for known in self.paths.values_mut() {
            if let Ok(rest) = known.strip_prefix(from) {
                *known = to.components().chain(rest.components()).collect();
            }
        }
        Ok(())
    }

    fn list(&mut self, inode: INodeNo, offset: u64, reply: &mut ReplyDirectory) -> io::Result<()> {
        let mut entries = fs::read_dir(self.path(inode)?)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for (next, entry) in (1..).zip(entries).skip(offset as usize) {
            let found = self.look_up(entry.path())?;
            if reply.add(found.ino, next, found.kind, entry.file_name()) {
                break;
            }
        }
        Ok(())
    }
}

fn attributes(inode: INodeNo, found: &Metadata) -> FileAttr {
    let modified = found.modified().unwrap_or(SystemTime::UNIX_EPOCH);
    FileAttr {
        ino: inode,
        size: found.len(),
        blocks: found.blocks(),
        atime: modified,
        mtime: modified,
        ctime: modified,
        crtime: modified,
        kind: if found.is_dir() {
            FileType::Directory
        } else {
            FileType::RegularFile
        },
        perm: (found.mode() & 0o7777) as u16,
        nlink: found.nlink() as u32,
        uid: found.uid(),
        gid: found.gid(),
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

struct Passthrough(Arc<Mutex<State>>);

impl Passthrough {
    /// Runs `call` with the backing path of `name` in the directory `parent`.
    fn at<T>(
        &self,
        parent: INodeNo,
        name: &OsStr,
        call: impl FnOnce(&mut State, PathBuf) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = lock(&self.0);
        let path = state.path(parent)?.join(name);
        call(&mut state, path)
    }

    /// Counts a sync as a step. The backing directory is in memory, so there is nothing else to do.
    fn sync(&self, inode: INodeNo, reply: ReplyEmpty) {
        let mut state = lock(&self.0);
        let path = state.path(inode).unwrap_or_default();
        reply_empty(reply, state.step(&path));
    }
}

fn reply_empty(reply: ReplyEmpty, result: io::Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error.into()),
    }
}

fn reply_entry(reply: ReplyEntry, result: io::Result<FileAttr>) {
    match result {
        Ok(attributes) => reply.entry(&TTL, &attributes, Generation(0)),
        Err(error) => reply.error(error.into()),
    }
}

fn reply_attributes(reply: ReplyAttr, result: io::Result<FileAttr>) {
    match result {
        Ok(attributes) => reply.attr(&TTL, &attributes),
        Err(error) => reply.error(error.into()),
    }
}

impl Filesystem for Passthrough {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // With asynchronous direct I/O, the kernel would turn a write that fails half-way into `EIO`.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        reply_entry(reply, self.at(parent, name, State::look_up));
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply_attributes(reply, lock(&self.0).attributes(inode));
    }

    fn setattr(&self, _: &Request, inode: INodeNo, changes: SetAttr, _: Option<FileHandle>, _: bool, reply: ReplyAttr) {
        let (mode, size) = (changes.mode.map(|mode| mode.bits().into()), changes.size);
        let state = lock(&self.0);
        let changed = state.path(inode).and_then(|path| {
            mode.map_or(Ok(()), |mode| fs::set_permissions(&path, Permissions::from_mode(mode)))?;
            size.map_or(Ok(()), |size| File::options().write(true).open(&path)?.set_len(size))
        });
        reply_attributes(reply, changed.and_then(|()| state.attributes(inode)));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let made = self.at(parent, name, |state, path| {
            state.step(&path)?;
            fs::create_dir(&path)?;
            state.look_up(path)
        });
        reply_entry(reply, made);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed = self.at(parent, name, |state, path| {
            state.remove(&path, |path| fs::remove_file(path))
        });
        reply_empty(reply, removed);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed = self.at(parent, name, |state, path| {
            state.remove(&path, |path| fs::remove_dir(path))
        });
        reply_empty(reply, removed);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let renamed = self.at(parent, name, |state, from| {
            let to = state.path(new_parent)?.join(new_name);
            state.rename(&from, &to)
        });
        reply_empty(reply, renamed);
    }

    fn open(&self, _: &Request, inode: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        match lock(&self.0).open(inode) {
            Ok(handle) => reply.opened(handle, FopenFlags::FOPEN_DIRECT_IO),
            Err(error) => reply.error(error.into()),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.at(parent, name, |state, path| state.create(path, mode.bits().into())) {
            Ok((found, handle)) => reply.created(&TTL, &found, Generation(0), handle, FopenFlags::FOPEN_DIRECT_IO),
            Err(error) => reply.error(error.into()),
        }
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        lock(&self.0).handles.remove(&handle.0);
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match lock(&self.0).read(inode, handle, offset, size) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match lock(&self.0).write(inode, handle, offset, data) {
            Ok(length) => reply.written(length),
            Err(error) => reply.error(error.into()),
        }
    }

    /// Allocates nothing, because the steps and not the blocks decide when the space runs out.
    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let result = match lock(&self.0).shortage {
            _ if mode != FallocateFlags::FALLOC_FL_KEEP_SIZE => Err(Errno::OPNOTSUPP.into()),
            Some(Shortage::Lasting) => Err(Errno::NOSPC.into()),
            _ => Ok(()),
        };
        reply_empty(reply, result);
    }

    fn fsync(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.sync(inode, reply);
    }

    fn fsyncdir(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.sync(inode, reply);
    }

    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        match lock(&self.0).list(inode, offset, &mut reply) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error.into()),
        }
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let free = if lock(&self.0).shortage == Some(Shortage::Lasting) {
            0
        } else {
            BLOCKS
        };
        reply.statfs(BLOCKS, free, free, BLOCKS, free, BLOCK_BYTES, 255, BLOCK_BYTES);
    }
}
