//! A Vitastor image as the target of a load, through Vitastor's client library.

#![allow(unsafe_code, reason = "the client library is a C library")]

use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int, c_long, c_void};
use std::io::IoSliceMut;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::ptr;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use cairn_proto::limits::BLOCK_BYTES;

use super::REQUEST_TIMEOUT;
use super::ffi::shared_library;
use crate::store::work::{Target, Work};

/// The number of the image: inode 1 of pool 1, as [`crate::vitastor`] creates it.
const INODE: u64 = 1 << 48 | 1;

type Client = *mut c_void;
/// A `struct iovec`, whose layout `IoSliceMut` has.
type Iovec = *mut c_void;
type OnRead = extern "C" fn(*mut c_void, c_long, u64);
type OnWrite = extern "C" fn(*mut c_void, c_long);

shared_library! {
    struct Libvitastor = "libvitastor_client.so.0" {
        fn vitastor_c_create_uring_json(*const *const c_char, c_int) -> Client;
        fn vitastor_c_destroy(Client);
        fn vitastor_c_uring_wait_ready(Client);
        fn vitastor_c_uring_handle_events(Client);
        fn vitastor_c_uring_wait_events(Client);
        fn vitastor_c_read(Client, u64, u64, u64, Iovec, c_int, OnRead, *mut c_void);
        fn vitastor_c_write(Client, u64, u64, u64, u64, Iovec, c_int, OnWrite, *mut c_void);
    }
}

thread_local! {
    /// The ids and results of completed requests. The library calls back on the thread that drives it.
    static COMPLETED: RefCell<Vec<(usize, c_long)>> = const { RefCell::new(Vec::new()) };
}

extern "C" fn on_write(id: *mut c_void, result: c_long) {
    COMPLETED.with_borrow_mut(|completed| completed.push((id.addr(), result)));
}

extern "C" fn on_read(id: *mut c_void, result: c_long, _version: u64) {
    on_write(id, result);
}

/// A client of a Vitastor cluster. Only one client of a thread may have requests in flight.
pub(super) struct Image {
    library: Libvitastor,
    client: Client,
    /// The data of each request in flight, by its id.
    buffers: Vec<Vec<u8>>,
    in_flight: usize,
}

impl Image {
    /// Connects to the cluster of the configuration file `conf`.
    pub(super) fn open(conf: &Path, buffers: Vec<Vec<u8>>) -> anyhow::Result<Image> {
        let library = Libvitastor::load().context("can't load Vitastor's client library")?;
        let conf = CString::new(conf.as_os_str().as_bytes())?;
        let options = [c"config_path".as_ptr(), conf.as_ptr()];
        // SAFETY: `options` has two strings, which outlive the call.
        let client = unsafe { (library.vitastor_c_create_uring_json)(options.as_ptr(), 2) };
        ensure!(!client.is_null(), "Vitastor's client can't use io_uring");
        // SAFETY: The client is valid.
        unsafe { (library.vitastor_c_uring_wait_ready)(client) };
        Ok(Image {
            library,
            client,
            buffers,
            in_flight: 0,
        })
    }
}

impl Target for Image {
    fn submit(&mut self, id: usize, work: Work) {
        let offset = work.block * BLOCK_BYTES as u64;
        let bytes = u64::from(work.blocks) * BLOCK_BYTES as u64;
        let mut data = IoSliceMut::new(&mut self.buffers[id][..bytes as usize]);
        let (iovec, id) = ((&raw mut data).cast(), ptr::without_provenance_mut(id));
        self.in_flight += 1;
        // SAFETY: The library copies the iovec. The buffer is neither touched nor freed until the request completes.
        unsafe {
            match work.write {
                true => (self.library.vitastor_c_write)(self.client, INODE, offset, bytes, 0, iovec, 1, on_write, id),
                false => (self.library.vitastor_c_read)(self.client, INODE, offset, bytes, iovec, 1, on_read, id),
            }
        }
    }

    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            // SAFETY: The client is valid.
            unsafe { (self.library.vitastor_c_uring_handle_events)(self.client) };
            COMPLETED.with_borrow_mut(|completed| {
                self.in_flight -= completed.len();
                for (id, result) in completed.drain(..) {
                    ensure!(result >= 0, "a request to Vitastor has failed with error {}", -result);
                    done.push(id);
                }
                Ok(())
            })?;
            if !done.is_empty() {
                return Ok(());
            }
            ensure!(
                began.elapsed() < REQUEST_TIMEOUT,
                "Vitastor has not responded within {REQUEST_TIMEOUT:?}"
            );
            // SAFETY: The client is valid. Its own timers end the wait every few seconds.
            unsafe { (self.library.vitastor_c_uring_wait_events)(self.client) };
        }
    }

    fn device_bytes(&self) -> u64 {
        0
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if self.in_flight > 0 {
            // The library can't cancel requests, so the kernel may still use their buffers.
            return std::mem::forget(std::mem::take(&mut self.buffers));
        }
        // SAFETY: The client is valid, and is not used again.
        unsafe { (self.library.vitastor_c_destroy)(self.client) };
    }
}
