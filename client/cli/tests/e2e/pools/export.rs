//! A hostile hypervisor at the sockets of an export.

use std::io::{IoSlice, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use cairn_testkit::nbd::Connection;
use cairn_testkit::vhost;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{
    FallocateFlags, MemfdFlags, OFlags, SealFlags, fallocate, fcntl_add_seals, fcntl_setfl, ftruncate, memfd_create,
};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::*;

const GET_FEATURES: u32 = 1;
const SET_VRING_NUM: u32 = 8;
const SET_VRING_ADDR: u32 = 9;
const SET_VRING_KICK: u32 = 12;
const SET_VRING_CALL: u32 = 13;
const ADD_MEM_REG: u32 = 37;

/// Speaks vhost-user for the volume `evil`.
struct Hypervisor(UnixStream);

fn memory(bytes: u64, flags: MemfdFlags) -> rustix::io::Result<OwnedFd> {
    let file = memfd_create("guest", flags | MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    ftruncate(&file, bytes).map(|()| file)
}

impl Hypervisor {
    fn sharing(dev: &Dev, memory: &OwnedFd, bytes: u64) -> Hypervisor {
        let hypervisor = Hypervisor(UnixStream::connect(dev.vhost_socket("evil")).unwrap());
        hypervisor.0.set_read_timeout(Some(BOUND)).unwrap();
        hypervisor.send(ADD_MEM_REG, &[0, 0, bytes, 0, 0], Some(memory));
        hypervisor
    }

    fn send(&self, request: u32, payload: &[u64], file: Option<&OwnedFd>) {
        let mut bytes = [request, 1, 8 * payload.len() as u32].map(u32::to_le_bytes).concat();
        bytes.extend(payload.iter().flat_map(|number| number.to_le_bytes()));
        let files = Vec::from_iter(file.map(|file| file.as_fd()));
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut beside = SendAncillaryBuffer::new(&mut space);
        beside.push(SendAncillaryMessage::ScmRights(&files));
        // `is_served` tells whether the export has closed the socket.
        let _ = sendmsg(&self.0, &[IoSlice::new(&bytes)], &mut beside, SendFlags::NOSIGNAL);
    }

    /// The export reads the ring, and interrupts the guest.
    fn start_ring(&self) {
        self.send(SET_VRING_NUM, &[8 << 32], None);
        self.send(SET_VRING_ADDR, &[0, 0, 4096, 8192, 0], None);
        self.send(SET_VRING_KICK, &[0], Some(&eventfd(0, EventfdFlags::CLOEXEC).unwrap()));
    }

    fn is_served(&self) -> bool {
        self.send(GET_FEATURES, &[], None);
        let answer = (&self.0).read_exact(&mut [0; 20]).map_err(|error| error.kind());
        assert_ne!(answer, Err(std::io::ErrorKind::WouldBlock), "the export hangs");
        answer.is_ok()
    }
}

fn another_vm_starts_and_writes(dev: &Dev) {
    let mut vm = vhost::Client::connect(&dev.vhost_socket("good"), 1, 1, 4096).unwrap();
    vm.submit(0, vhost::Request::Write, 0, 4096);
    assert_eq!(vm.wait(0, 1, BOUND), Ok(vec![(0, true)]));
}

#[test]
fn guest_memory_without_backing_pages_closes_only_that_connection() {
    let dev = start();
    let mut guest = Connection::open(&dev.socket(), "good").unwrap();
    let mut attack = |file: &OwnedFd, spoil: &dyn Fn()| {
        let hypervisor = Hypervisor::sharing(&dev, file, MIB);
        assert!(hypervisor.is_served());
        spoil();
        hypervisor.start_ring();
        assert!(!hypervisor.is_served());
        guest.write(0, &[7; 4096]);
    };
    let is_empty = |file: &OwnedFd| fallocate(file, FallocateFlags::empty(), 0, 2 * MIB).is_err();
    match memory(2 * MIB, MemfdFlags::HUGETLB).ok().filter(is_empty) {
        Some(huge) => attack(&huge, &|| fcntl_add_seals(&huge, SealFlags::SHRINK).unwrap()),
        None => cairn_testkit::tools::skip_part("needs a kernel with huge pages, of which none is free"),
    }
    let small = memory(MIB, MemfdFlags::empty()).unwrap();
    attack(&small, &|| ftruncate(&small, 0).unwrap());
    wait_logged(&dev, "export", ["evil", "can't access a page of guest memory"]);
}

#[test]
fn full_eventfd_blocks_no_other_client() {
    let dev = start();
    let hypervisor = Hypervisor::sharing(&dev, &memory(MIB, MemfdFlags::empty()).unwrap(), MIB);
    let call = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).unwrap();
    hypervisor.send(SET_VRING_CALL, &[0], Some(&call));
    assert!(hypervisor.is_served());
    // After the export has checked it.
    fcntl_setfl(&call, OFlags::empty()).unwrap();
    rustix::io::write(&call, &(u64::MAX - 1).to_ne_bytes()).unwrap();
    hypervisor.start_ring();
    hypervisor.send(SET_VRING_CALL, &[0], Some(&call));
    assert!(!hypervisor.is_served());
    another_vm_starts_and_writes(&dev);
    wait_logged(&dev, "export", ["evil", "eventfd counter is full"]);
}

#[test]
fn client_mapping_over_8_tib_of_sparse_memory_is_dropped_without_affecting_others() {
    let dev = start();
    let file = memory(1 << 40, MemfdFlags::empty()).unwrap();
    let hypervisor = Hypervisor::sharing(&dev, &file, 1 << 40);
    assert!(hypervisor.is_served());
    (1..64).for_each(|n| hypervisor.send(ADD_MEM_REG, &[0, n << 40, 1 << 40, n << 40, 0], Some(&file)));
    assert!(!hypervisor.is_served());
    another_vm_starts_and_writes(&dev);
    wait_logged(&dev, "export", ["evil", "more than 8 TiB"]);
}

#[test]
fn one_client_gets_only_its_share_of_the_nbd_connections() {
    let dev = start();
    let hoard =
        |socket: &std::path::Path| Vec::from_iter((0..300).map_while(|_| Connection::open(socket, "evil").ok()));
    let held = hoard(&dev.socket());
    Connection::open(&dev.socket(), "good").unwrap().write(0, &[7; 4096]);
    assert_eq!(held.len(), 64);
    wait_logged(&dev, "export", ["`evil`", "already has 64 to this volume"]);

    let config = dev.path().join("cairn.toml");
    let section = "[export]\nnbd_unix = 'small.sock'\nnbd_connections = 10\n";
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap() + section).unwrap();
    let _small = crate::support::export::Export::start(&mut dev.cairn(&["serve", "export"]));
    assert_eq!(hoard(&dev.path().join("small.sock")).len(), 5);
}
