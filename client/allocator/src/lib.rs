//! The global allocator of `cairn`, `chaos` and the benches. A program selects it with `use cairn_allocator as _;`.
//!
//! Each I/O makes several small allocations, and other threads free many of them. The system's allocator took a tenth
//! of an I/O's CPU time for that.
//!
//! This is a crate of its own because every allocation passes through code that is compiled here. So a profile can
//! optimise it without optimising the `cairn` binary's own crate.

#![allow(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout};
use std::ops::RangeInclusive;

use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The sizes, in bytes, between which a buffer is resized in place if it can be. A TLS record has at most 18 KiB.
const IN_PLACE_BYTES: RangeInclusive<usize> = 4096..=32768;

// mimalloc trusts the size that its caller gives only for small allocations. It looks up that of all others.
const _: () = assert!(*IN_PLACE_BYTES.start() > mimalloc::sys::MI_SMALL_SIZE_MAX);

/// mimalloc, except that a buffer of a few KiB stays in place as long as it uses at least half of its memory.
///
/// rustls shrinks its receive buffer to 4 KiB whenever that is empty, and doubles it for each record that carries a
/// block. mimalloc by itself moves the buffer both times, which adds two copies of each block at queue depth 1.
struct Allocator;

// SAFETY: all memory comes from `MiMalloc`, and goes back to it with the same alignment. The size may differ from the
// one that it was asked for, but only within the usable size, and only where mimalloc looks the size up itself.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, buffer: *mut u8, layout: Layout) {
        // SAFETY: `MiMalloc` has returned `buffer`.
        unsafe { MiMalloc.dealloc(buffer, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, buffer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if IN_PLACE_BYTES.contains(&layout.size()) && IN_PLACE_BYTES.contains(&new_size) {
            // SAFETY: `MiMalloc` has returned `buffer`.
            let usable = unsafe { mimalloc::usable_size(buffer) };
            if (usable / 2..=usable).contains(&new_size) {
                return buffer;
            }
        }
        // SAFETY: `MiMalloc` has returned `buffer`.
        unsafe { MiMalloc.realloc(buffer, layout, new_size) }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn buffer_that_halves_and_doubles_stays_in_place_and_keeps_its_content_when_it_moves() {
        let mut buffer = vec![1u8; 8192];
        let address = buffer.as_ptr();
        buffer.truncate(4096);
        buffer.shrink_to_fit();
        assert_eq!(buffer.as_ptr(), address);
        buffer.resize(8192, 2);
        assert_eq!(buffer.as_ptr(), address);

        buffer.reserve(1 << 20);
        assert_ne!(buffer.as_ptr(), address);
        assert_eq!(buffer, [[1; 4096], [2; 4096]].concat());
    }

    #[test]
    fn buffer_that_shrinks_below_half_gives_its_memory_back() {
        let mut buffer = vec![1u8; 16384];
        let address = buffer.as_ptr();
        buffer.truncate(4096);
        buffer.shrink_to_fit();
        assert_ne!(buffer.as_ptr(), address);
    }
}
