//! Reserves network addresses that no other test uses, even in another process.
//!
//! Asking the kernel for a free port is not enough: 1. A test kills a node. 2. Another test gets the node's port. 3.
//! The node cannot restart. Or its peers reach the other test's server, and trust it if the tests share a key. So each
//! address range has a lock file, and belongs to the holder of the lock.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

use rustix::fs::{FlockOperation, flock};

/// The ports from which `cairn dev` chooses.
const DEV_PORTS: std::ops::Range<u32> = 20_000..32_000;
const PORTS_EACH: u32 = 32;
const NETWORKS: u32 = 1024;

/// Locks one of `count` ranges, and returns its number. The lock is released when the file is closed.
fn lease(kind: &str, count: u32) -> (u32, File) {
    let dir = std::env::temp_dir().join(format!("cairn-testkit-{}", rustix::process::getuid().as_raw()));
    fs::create_dir_all(&dir).expect("the directory of the locks can be made");
    // Do not start at zero: processes of a cluster that was just killed may still hold the ports of its range.
    let first = std::process::id().wrapping_mul(101) % count;
    let leased = (0..count).map(|step| (first + step) % count).find_map(|number| {
        let file = File::create(dir.join(format!("{kind}-{number}"))).ok()?;
        flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
        Some((number, file))
    });
    leased.unwrap_or_else(|| panic!("all {count} ranges of {kind} are locked in {}", dir.display()))
}

/// A range of ports on 127.0.0.1, reserved for one `cairn dev` cluster until the value is dropped.
#[derive(Debug)]
pub struct DevPorts {
    first: u32,
    _lock: File,
}

impl DevPorts {
    /// Takes a free range.
    pub fn lease() -> DevPorts {
        let (number, _lock) = lease("ports", DEV_PORTS.len() as u32 / PORTS_EACH);
        let first = DEV_PORTS.start + number * PORTS_EACH;
        DevPorts { first, _lock }
    }

    /// The leased ports.
    pub fn range(&self) -> std::ops::Range<u32> {
        self.first..self.first + PORTS_EACH
    }

    /// The environment variable that makes `cairn dev` use these ports.
    pub fn variable(&self) -> (&'static str, String) {
        ("CAIRN_FIRST_PORT", self.first.to_string())
    }
}

/// A /24 subnet of the loopback network, reserved until the value is dropped.
#[derive(Debug)]
pub struct Loopback {
    number: u32,
    _lock: File,
}

impl Loopback {
    /// Takes a free network.
    pub fn lease() -> Loopback {
        let (number, _lock) = lease("network", NETWORKS);
        Loopback { number, _lock }
    }

    /// Returns the address of a host in the subnet.
    pub fn host(&self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(127, 64 + (self.number / 256) as u8, self.number as u8, host)
    }
}

/// Returns an address that is not in use, and that is reserved for the caller.
pub fn unused() -> SocketAddr {
    static NETWORK: LazyLock<Loopback> = LazyLock::new(Loopback::lease);
    static NEXT_PORT: AtomicU16 = AtomicU16::new(10_000);
    (NETWORK.host(1), NEXT_PORT.fetch_add(1, Ordering::Relaxed)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leased_port_ranges_and_loopback_addresses_do_not_overlap() {
        let one = DevPorts::lease();
        let other = DevPorts::lease();
        assert!(one.first.abs_diff(other.first) >= PORTS_EACH);
        let one = Loopback::lease();
        let other = Loopback::lease();
        assert_ne!(one.host(1), other.host(1));
        assert_ne!(unused(), unused());
    }
}
