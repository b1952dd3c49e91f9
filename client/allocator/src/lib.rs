//! The global allocator of `cairn`, `chaos` and the benches. A program selects it with `use cairn_allocator as _;`.
//!
//! Each I/O makes several small allocations, and other threads free many of them. The system's allocator took a tenth
//! of an I/O's CPU time for that.
//!
//! This is a crate of its own because every allocation passes through code that is compiled here. So a profile can
//! optimise it without optimising the `cairn` binary's own crate.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
