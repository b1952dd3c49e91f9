//! A minimal generic netlink client, following `linux/genetlink.h`. Integers are in host byte order.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::{read, retry_on_intr, write};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

use crate::limits::NETLINK_BYTES_MAX;

const HEADER_BYTES: usize = 16;
/// Size of the netlink header plus the generic netlink header, which holds the command and version.
const HEADERS_BYTES: usize = HEADER_BYTES + 4;

pub(in crate::block) struct Family {
    socket: OwnedFd,
    id: u16,
}

impl Family {
    /// Opens the generic netlink family `name`. The kernel tries to load the family's module; if it cannot, the error
    /// is `NotFound`.
    pub(super) fn open(name: &str) -> io::Result<Family> {
        let protocol = Some(netlink::GENERIC);
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        let id = libc::GENL_ID_CTRL as u16;
        let mut family = Family { socket, id };
        let name = attribute(libc::CTRL_ATTR_FAMILY_NAME as u16, format!("{name}\0"));
        let response = family.call(libc::CTRL_CMD_GETFAMILY as u8, &[name])?;
        family.id = u16::from_ne_bytes(find(&response, libc::CTRL_ATTR_FAMILY_ID as u16)?);
        Ok(family)
    }

    /// Sends `command` with `attributes` to the kernel and returns the attributes of the response.
    pub(super) fn call(&self, command: u8, attributes: &[Vec<u8>]) -> io::Result<Vec<u8>> {
        let attributes = attributes.concat();
        let mut request = Vec::from(((HEADERS_BYTES + attributes.len()) as u32).to_ne_bytes());
        request.extend(self.id.to_ne_bytes());
        request.extend(((libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16).to_ne_bytes());
        request.resize(HEADER_BYTES, 0);
        request.extend([command, 1, 0, 0]);
        request.extend(attributes);
        write(&self.socket, &request)?;
        let mut response = Vec::new();
        let mut buf = [0; NETLINK_BYTES_MAX];
        loop {
            let count = retry_on_intr(|| read(&self.socket, &mut buf[..]))?;
            let message = &buf[..count];
            // The acknowledgement comes last, as an error message with code 0.
            if u16::from_ne_bytes(field(message, 4)?) == libc::NLMSG_ERROR as u16 {
                return match i32::from_ne_bytes(field(message, HEADER_BYTES)?) {
                    0 => Ok(response),
                    error => Err(io::Error::from_raw_os_error(-error)),
                };
            }
            response = message.get(HEADERS_BYTES..).unwrap_or_default().to_vec();
        }
    }
}

pub(super) fn attribute(kind: u16, value: impl AsRef<[u8]>) -> Vec<u8> {
    let length = 4 + value.as_ref().len();
    let mut bytes = [&(length as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value.as_ref()].concat();
    bytes.resize(length.next_multiple_of(4), 0);
    bytes
}

/// Returns the first `N` bytes of the value of the netlink attribute of type `kind`.
pub(super) fn find<const N: usize>(attributes: &[u8], kind: u16) -> io::Result<[u8; N]> {
    let mut at = 0;
    while u16::from_ne_bytes(field(attributes, at + 2)?) != kind {
        at += usize::from(u16::from_ne_bytes(field(attributes, at)?))
            .max(4)
            .next_multiple_of(4);
    }
    field(attributes, at + 4)
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> io::Result<[u8; N]> {
    let field = bytes.get(at..).and_then(|rest| rest.first_chunk().copied());
    field.ok_or_else(|| io::Error::other("truncated netlink response from the kernel"))
}
