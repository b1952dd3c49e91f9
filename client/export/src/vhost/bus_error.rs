//! Survives an access to shared memory that has no page behind it.
//!
//! The kernel sends SIGBUS if the file has shrunk, or if no huge page is free. No seal prevents the latter, and no
//! check in advance does: the hypervisor can punch a hole at any time. So the handler puts a private page there, and
//! the access ends with a fault.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicPtr, compiler_fence};
use std::{io, mem, ptr};

use vm_memory::MmapRegion;

use crate::vhost::protocol::Fault;

/// One access, on the stack of its thread.
struct Access<'a> {
    region: &'a MmapRegion,
    page_bytes: usize,
    is_lost: &'a AtomicBool,
}

thread_local! {
    /// The access under way. It needs no initialisation and has no destructor, so a signal handler may read it.
    static CURRENT: AtomicPtr<c_void> = const { AtomicPtr::new(ptr::null_mut()) };
}

/// What handled the signal before. `None` if the kernel has refused the handler.
static FORMER: OnceLock<Option<libc::sigaction>> = OnceLock::new();

impl Drop for Access<'_> {
    #[inline]
    fn drop(&mut self) {
        compiler_fence(SeqCst);
        CURRENT.with(|current| current.store(ptr::null_mut(), Relaxed));
    }
}

/// Installs the handler, once. Returns the size of an ordinary page.
pub(super) fn prepare() -> io::Result<usize> {
    // SAFETY: Zeroes are a valid `sigaction`, and the handler has the signature that `SA_SIGINFO` asks for.
    let former = FORMER.get_or_init(|| unsafe {
        let (mut action, mut former): (libc::sigaction, libc::sigaction) = mem::zeroed();
        action.sa_sigaction = handle as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        (libc::sigaction(libc::SIGBUS, &action, &mut former) == 0).then_some(former)
    });
    former.ok_or_else(|| io::Error::other("this process may not handle SIGBUS"))?;
    // SAFETY: It only reads a constant of the system.
    Ok(unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize)
}

/// Runs `work` on a region with pages of this size. A missing page sets `is_lost`, and all fails from then on.
#[inline]
pub(super) fn guarded<T>(
    region: &MmapRegion,
    page_bytes: usize,
    is_lost: &AtomicBool,
    work: impl FnOnce() -> Result<T, Fault>,
) -> Result<T, Fault> {
    if is_lost.load(Relaxed) {
        return Err(Fault);
    }
    let access = Access {
        region,
        page_bytes,
        is_lost,
    };
    CURRENT.with(|current| current.store(ptr::from_ref(&access).cast_mut().cast(), Relaxed));
    compiler_fence(SeqCst);
    let result = work();
    compiler_fence(SeqCst);
    if is_lost.load(Relaxed) { Err(Fault) } else { result }
}

extern "C" fn handle(signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    let current = CURRENT.with(|current| current.load(Relaxed)).cast::<Access<'_>>();
    // SAFETY: The kernel passes a valid `info`. An access clears `CURRENT` before it ends, on this very thread.
    let (address, access) = unsafe { ((*info).si_addr() as usize, current.as_ref()) };
    if let Some(access) = access.filter(|it| address.wrapping_sub(it.region.as_ptr() as usize) < it.region.size()) {
        let page = (address - address % access.page_bytes) as *mut c_void;
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: The page belongs to the region, whose content may change at any time anyway.
        if unsafe {
            libc::mmap(
                page,
                access.page_bytes,
                libc::PROT_READ | libc::PROT_WRITE,
                flags,
                -1,
                0,
            )
        } == page
        {
            return access.is_lost.store(true, Relaxed);
        }
    }
    // Another cause. The instruction runs again, and meets the former handler.
    if let Some(Some(former)) = FORMER.get() {
        // SAFETY: The kernel has written this value.
        unsafe { libc::sigaction(signal, former, ptr::null_mut()) };
    }
}
