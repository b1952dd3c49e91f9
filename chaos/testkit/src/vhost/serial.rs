//! Reads a disk's serial number as a guest does. libblkio lacks that request, so this speaks vhost-user itself.

use std::fs::File;
use std::io::{self, IoSlice, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use crate::nbd::ANSWER_BOUND;
use crate::wait::wait_until;

const SET_FEATURES: u32 = 2;
const SET_MEM_TABLE: u32 = 5;
const SET_VRING_NUM: u32 = 8;
const SET_VRING_ADDR: u32 = 9;
const GET_VRING_BASE: u32 = 11;
const SET_VRING_KICK: u32 = 12;

const VERSION_1: u64 = 1 << 32;
const GET_ID: u8 = 8;
const HAS_NEXT: u64 = 1;
const IS_WRITABLE: u64 = 2;
const RING_SIZE: u64 = 4;

// The addresses in the guest's memory.
const DESCRIPTORS: u64 = 0x100;
const AVAILABLE: u64 = 0x200;
const USED: u64 = 0x300;
const REQUEST: u64 = 0x400;
const RESPONSE: u64 = 0x500;
const MEMORY_BYTES: u64 = 1 << 16;

/// Starts the disk at `socket`, requests its serial number, and stops it cleanly.
///
/// # Errors
/// The export closes the connection, does not respond, or fails the request.
pub fn read_serial(socket: &Path) -> io::Result<String> {
    // The serial number, and the status.
    let mut response = [0; 21];
    let memory = File::from(memfd_create("guest", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    memory.set_len(MEMORY_BYTES)?;
    fcntl_add_seals(&memory, SealFlags::SHRINK)?;
    // A descriptor is an address, and then its length, its flags and the index of its successor.
    let chain = [
        REQUEST,
        16 | HAS_NEXT << 32 | 1 << 48,
        RESPONSE,
        response.len() as u64 | IS_WRITABLE << 32,
    ];
    memory.write_all_at(chain.map(u64::to_le_bytes).as_flattened(), DESCRIPTORS)?;
    memory.write_all_at(&[GET_ID], REQUEST)?;
    memory.write_all_at(&[1], AVAILABLE + 2)?;

    let kick = eventfd(1, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER_BOUND))?;
    send(&stream, SET_FEATURES, &[VERSION_1], &[])?;
    send(&stream, SET_MEM_TABLE, &[1, 0, MEMORY_BYTES, 0, 0], &[memory.as_fd()])?;
    send(&stream, SET_VRING_NUM, &[RING_SIZE << 32], &[])?;
    send(&stream, SET_VRING_ADDR, &[0, DESCRIPTORS, USED, AVAILABLE, 0], &[])?;
    send(&stream, SET_VRING_KICK, &[0], &[kick.as_fd()])?;
    let mut used = [0];
    if !wait_until(ANSWER_BOUND, || {
        memory.read_exact_at(&mut used, USED + 2).is_ok() && used == [1]
    }) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    send(&stream, GET_VRING_BASE, &[0], &[])?;
    stream.read_exact(&mut [0; 20])?;

    memory.read_exact_at(&mut response, RESPONSE)?;
    match response {
        [serial @ .., 0] => Ok(String::from_utf8_lossy(&serial).trim_end_matches('\0').to_string()),
        [.., status] => Err(io::Error::other(format!("the request has failed with status {status}"))),
    }
}

fn send(stream: &UnixStream, request: u32, payload: &[u64], files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut bytes = [request, 1, size_of_val(payload) as u32].map(u32::to_le_bytes).concat();
    bytes.extend(payload.iter().flat_map(|word| word.to_le_bytes()));
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() {
        ancillary.push(SendAncillaryMessage::ScmRights(files));
    }
    sendmsg(stream, &[IoSlice::new(&bytes)], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}
