//! Connects queues to a subsystem, and reads the discovery log.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use ring::digest::{SHA256, digest};

use super::limits::{ADMIN_QUEUE_ENTRIES, COMMAND_TIMEOUT, IO_QUEUE_ENTRIES};
use super::{Command, Error, Queue, chap, number, put, text};

/// The well-known name of the discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// The controller id with which an admin queue requests a new controller.
pub const NEW_CONTROLLER: u16 = 0xffff;

const AUTHENTICATION_REQUIRED: u64 = 1 << 17;
const PROPERTY_CONFIGURATION: u32 = 0x14;
const PROPERTY_STATUS: u32 = 0x1c;
/// Enabled, with entries of 64 and 16 bytes.
const CONFIGURATION_ENABLED: u32 = 0x0046_0001;
const LOG_DISCOVERY: u8 = 0x70;
/// The size of the discovery log's header, and of each entry.
const LOG_ENTRY_BYTES: usize = 1024;
const SUBSYSTEM_TYPE_NVM: u8 = 2;

/// The parameters of `nvme connect`, except for the target's address.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// The NQN of the host. The host id is derived from it.
    pub host: String,
    /// The NQN of the subsystem.
    pub subsystem: String,
    /// The host's secret, as `DHHC-1:…`.
    pub secret: Option<String>,
    /// The address from which the host connects.
    pub source: IpAddr,
    /// Whether headers and data have digests.
    pub has_digests: bool,
    /// The keep-alive timeout.
    pub keep_alive: Duration,
}

/// An entry of the discovery log.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DiscoveredPath {
    /// The NQN of the subsystem.
    pub subsystem: String,
    /// The address of the target.
    pub address: SocketAddr,
}

impl ConnectOptions {
    /// Returns options without a secret or digests, and with a keep-alive timeout that a busy machine does not reach.
    pub fn new(host: &str, subsystem: &str) -> ConnectOptions {
        ConnectOptions {
            host: host.to_string(),
            subsystem: subsystem.to_string(),
            secret: None,
            source: Ipv4Addr::LOCALHOST.into(),
            has_digests: false,
            keep_alive: COMMAND_TIMEOUT,
        }
    }

    /// Opens a connection that is ready for a Connect command.
    pub fn open(&self, target: SocketAddr) -> Result<Queue, Error> {
        let mut queue = Queue::open(self.source, target)?;
        queue.initialize(self.has_digests)?;
        Ok(queue)
    }

    /// Returns the Connect command for a queue of a controller. Queue 0 is the admin queue.
    pub fn connect_command(&self, controller: u16, queue_id: u16) -> Command {
        let mut data = [0; 1024];
        put(&mut data, 0, &digest(&SHA256, self.host.as_bytes()).as_ref()[..16]);
        put(&mut data, 16, &controller.to_le_bytes());
        put(&mut data, 256, self.subsystem.as_bytes());
        put(&mut data, 512, self.host.as_bytes());
        let (entries, keep_alive_ms) = match queue_id {
            0 => (ADMIN_QUEUE_ENTRIES, self.keep_alive.as_millis() as u32),
            _ => (IO_QUEUE_ENTRIES, 0),
        };
        let command = Command::fabrics(0x01)
            .sending(&data)
            .dword(10, u32::from(queue_id) << 16);
        command.dword(11, u32::from(entries) - 1).dword(12, keep_alive_ms)
    }

    /// Connects and authenticates a queue. Returns it with the id of its controller.
    pub fn connect_queue(&self, target: SocketAddr, controller: u16, queue_id: u16) -> Result<(Queue, u16), Error> {
        let mut queue = self.open(target)?;
        let result = queue.execute(self.connect_command(controller, queue_id))?.result;
        if result & AUTHENTICATION_REQUIRED != 0 {
            chap::authenticate(&mut queue, self)?;
        }
        Ok((queue, result as u16))
    }

    /// Creates and enables a controller. Returns its admin queue and its id.
    pub fn connect_admin(&self, target: SocketAddr) -> Result<(Queue, u16), Error> {
        let (mut admin, id) = self.connect_queue(target, NEW_CONTROLLER, 0)?;
        admin.execute(Command::set_property(PROPERTY_CONFIGURATION, CONFIGURATION_ENABLED))?;
        let status = admin.execute(Command::get_property(PROPERTY_STATUS))?.result;
        assert_eq!(status, 1, "the controller is ready");
        Ok((admin, id))
    }

    /// Returns the paths to NVM subsystems that `target` lists for this host, sorted.
    pub fn discover(&self, target: SocketAddr) -> Result<Vec<DiscoveredPath>, Error> {
        let mut options = self.clone();
        options.subsystem = DISCOVERY_NQN.to_string();
        let (mut admin, _) = options.connect_admin(target)?;
        let mut read_entry = |index: u64| {
            let offset = index as u32 * LOG_ENTRY_BYTES as u32;
            admin.execute(
                Command::get_log(LOG_DISCOVERY, LOG_ENTRY_BYTES)
                    .namespace(0)
                    .dword(12, offset),
            )
        };
        let mut paths = Vec::new();
        for index in 1..=number(&read_entry(0)?.data[8..16]) {
            let entry = read_entry(index)?.data;
            assert_eq!(entry[..2], [3, 1], "the transport is TCP over IPv4");
            if entry[2] == SUBSYSTEM_TYPE_NVM {
                let address = format!("{}:{}", text(&entry[512..768]), text(&entry[32..64]));
                paths.push(DiscoveredPath {
                    subsystem: text(&entry[256..512]),
                    address: address.parse().expect("an entry has a valid address"),
                });
            }
        }
        paths.sort();
        Ok(paths)
    }
}
