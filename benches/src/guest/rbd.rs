//! A Ceph image as the target of a load, through librbd.

#![allow(unsafe_code, reason = "librbd is a C library")]

use std::ffi::{CString, c_char, c_int, c_void};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::{io, ptr};

use anyhow::{Context as _, ensure};
use cairn_proto::limits::BLOCK_BYTES;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};

use super::REQUEST_TIMEOUT;
use super::ffi::shared_library;
use crate::store::work::{Target, Work};
use crate::targets::VOLUME;

const EVENT_TYPE_EVENTFD: c_int = 2;
const RBD_LOCK_MODE_EXCLUSIVE: c_int = 0;

/// An opaque object of the library: a cluster, a pool, an image or a completion.
type Handle = *mut c_void;

shared_library! {
    struct Librbd = "librbd.so.1" {
        fn rados_create(*mut Handle, *const c_char) -> c_int;
        fn rados_conf_read_file(Handle, *const c_char) -> c_int;
        fn rados_connect(Handle) -> c_int;
        fn rados_ioctx_create(Handle, *const c_char, *mut Handle) -> c_int;
        fn rados_ioctx_destroy(Handle);
        fn rados_shutdown(Handle);
        fn rbd_open(Handle, *const c_char, *mut Handle, *const c_char) -> c_int;
        fn rbd_close(Handle) -> c_int;
        fn rbd_lock_acquire(Handle, c_int) -> c_int;
        fn rbd_set_image_notification(Handle, c_int, c_int) -> c_int;
        fn rbd_aio_create_completion(*mut c_void, *const c_void, *mut Handle) -> c_int;
        fn rbd_aio_read(Handle, u64, usize, *mut u8, Handle) -> c_int;
        fn rbd_aio_write(Handle, u64, usize, *const u8, Handle) -> c_int;
        fn rbd_poll_io_events(Handle, *mut Handle, c_int) -> c_int;
        fn rbd_aio_get_arg(Handle) -> *mut c_void;
        fn rbd_aio_get_return_value(Handle) -> isize;
        fn rbd_aio_release(Handle);
    }
}

/// The open image [`VOLUME`] of the pool `rbd`.
pub(super) struct Image {
    library: Librbd,
    cluster: Handle,
    pool: Handle,
    image: Handle,
    /// The library signals completions here.
    event: OwnedFd,
    /// The data of each request in flight, by its id.
    buffers: Vec<Vec<u8>>,
    /// The first request that the library has refused.
    refusal: anyhow::Result<()>,
}

impl Image {
    /// Connects to the cluster of the configuration file `conf`, and takes the image's lock as a running VM would.
    pub(super) fn open(conf: &Path, buffers: Vec<Vec<u8>>) -> anyhow::Result<Image> {
        let (conf, name) = (CString::new(conf.as_os_str().as_bytes())?, CString::new(VOLUME)?);
        let mut this = Image {
            library: Librbd::load().context("can't load librbd (package librbd1)")?,
            cluster: ptr::null_mut(),
            pool: ptr::null_mut(),
            image: ptr::null_mut(),
            event: eventfd(0, EventfdFlags::CLOEXEC)?,
            buffers,
            refusal: Ok(()),
        };
        let library = &this.library;
        // SAFETY: The strings outlive the calls, and each handle is used only after the call that sets it has
        // succeeded.
        unsafe {
            check((library.rados_create)(&mut this.cluster, c"admin".as_ptr())).context("rados_create")?;
            check((library.rados_conf_read_file)(this.cluster, conf.as_ptr())).context("rados_conf_read_file")?;
            check((library.rados_connect)(this.cluster)).context("rados_connect")?;
            let result = (library.rados_ioctx_create)(this.cluster, c"rbd".as_ptr(), &mut this.pool);
            check(result).context("rados_ioctx_create")?;
            let result = (library.rbd_open)(this.pool, name.as_ptr(), &mut this.image, ptr::null());
            check(result).context("rbd_open")?;
            check((library.rbd_lock_acquire)(this.image, RBD_LOCK_MODE_EXCLUSIVE)).context("rbd_lock_acquire")?;
            let result = (library.rbd_set_image_notification)(this.image, this.event.as_raw_fd(), EVENT_TYPE_EVENTFD);
            check(result).context("rbd_set_image_notification")?;
        }
        Ok(this)
    }

    fn try_submit(&mut self, id: usize, work: Work) -> io::Result<usize> {
        let offset = work.block * BLOCK_BYTES as u64;
        let data = &mut self.buffers[id][..work.blocks as usize * BLOCK_BYTES];
        let argument = ptr::without_provenance_mut(id);
        let mut completion = ptr::null_mut();
        // SAFETY: The buffer of `id` is not touched until its completion is reaped, or the image is closed.
        unsafe {
            let result = (self.library.rbd_aio_create_completion)(argument, ptr::null(), &mut completion);
            check(result)?;
            check(match work.write {
                true => (self.library.rbd_aio_write)(self.image, offset, data.len(), data.as_ptr(), completion),
                false => (self.library.rbd_aio_read)(self.image, offset, data.len(), data.as_mut_ptr(), completion),
            })
        }
    }

    /// Appends the ids of the requests that have completed to `done`, without waiting.
    fn reap(&mut self, done: &mut Vec<usize>) -> io::Result<()> {
        let mut completions = [ptr::null_mut(); 64];
        // SAFETY: The library fills at most as many entries as the array has. Each of them is released once.
        unsafe {
            let count = (self.library.rbd_poll_io_events)(self.image, completions.as_mut_ptr(), 64);
            for completion in &completions[..check(count)?] {
                let result = (self.library.rbd_aio_get_return_value)(*completion);
                done.push((self.library.rbd_aio_get_arg)(*completion).addr());
                (self.library.rbd_aio_release)(*completion);
                check(result as c_int)?;
            }
        }
        Ok(())
    }
}

impl Target for Image {
    fn submit(&mut self, id: usize, work: Work) {
        if self.refusal.is_ok() {
            self.refusal = self.try_submit(id, work).map(drop).context("librbd refuses a request");
        }
    }

    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
        std::mem::replace(&mut self.refusal, Ok(()))?;
        loop {
            self.reap(done).context("a request to Ceph has failed")?;
            if !done.is_empty() {
                return Ok(());
            }
            let timeout = REQUEST_TIMEOUT.try_into()?;
            let ready = poll(&mut [PollFd::new(&self.event, PollFlags::IN)], Some(&timeout))?;
            ensure!(ready > 0, "Ceph has not responded within {REQUEST_TIMEOUT:?}");
            rustix::io::read(&self.event, &mut [0; 8])?;
        }
    }

    fn device_bytes(&self) -> u64 {
        0
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        // SAFETY: Each handle that is not null is valid. `rbd_close` waits for the requests in flight, so the buffers
        // are unused when they are freed.
        unsafe {
            if !self.image.is_null() {
                (self.library.rbd_close)(self.image);
            }
            if !self.pool.is_null() {
                (self.library.rados_ioctx_destroy)(self.pool);
            }
            if !self.cluster.is_null() {
                (self.library.rados_shutdown)(self.cluster);
            }
        }
    }
}

/// Converts a result of the library, in which a negative number is an error code.
fn check(result: c_int) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}
