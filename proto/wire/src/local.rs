//! The way to a device for clients on the same machine: a Unix socket. It carries a request and its answer in two
//! thirds of the time that TCP takes through the loopback interface, and for large ones with half of the CPU
//! time.
//!
//! It has an abstract name that follows from the TCP address on which the device listens, so nobody has to be told of
//! it: who wants to connect to an address of this machine tries that name first. Abstract names are as private to a
//! network namespace as addresses are.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::net::sockopt::set_socket_send_buffer_size;
use rustix::process::{Uid, geteuid};

/// With this environment variable set to 1, clients use TCP and TLS for devices on their own machine too.
pub const LOCAL_TLS_VARIABLE: &str = "CAIRN_LOCAL_TLS";

/// Bytes that one side may have on their way. The machine's `net.core.wmem_max` may allow less.
const SEND_BUFFER_BYTES: usize = 2 << 20;

fn name_of(address: SocketAddr) -> io::Result<net::SocketAddr> {
    net::SocketAddr::from_abstract_name(format!("cairn-device-{address}"))
}

/// Listens beside a TCP listener at this address.
///
/// # Errors
/// Somebody else has the name.
pub fn listen_beside(address: SocketAddr) -> io::Result<net::UnixListener> {
    net::UnixListener::bind_addr(&name_of(address)?)
}

/// The names under which a device may be found that has told this address; none if it is another machine's.
pub fn names_at(address: SocketAddr) -> Vec<net::SocketAddr> {
    let is_here = address.ip().is_loopback() || UdpSocket::bind((address.ip(), 0)).is_ok();
    let any = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
    let listening = std::iter::once(address).chain(any.map(|ip| SocketAddr::new(ip, address.port())));
    listening
        .filter(|_| is_here)
        .filter_map(|address| name_of(address).ok())
        .collect()
}

/// Sets up a connected socket, on either side.
///
/// # Errors
/// The socket is none.
pub fn prepare_local(socket: impl AsFd) -> io::Result<()> {
    Ok(set_socket_send_buffer_size(socket, SEND_BUFFER_BYTES)?)
}

/// Whether a device may serve the other side without TLS.
///
/// # Errors
/// It is a process of another user, who is not root either.
pub fn check_owner(socket: impl AsFd) -> io::Result<()> {
    check_peer(socket, |peer| peer.is_root() || peer == geteuid())
}

/// Whether a client may use this socket to a device. Otherwise it uses TCP.
///
/// # Errors
/// It is a process of another user: anybody may take an abstract name. Root is no exception, because root's device
/// would refuse this client.
pub fn check_same_user(socket: impl AsFd) -> io::Result<()> {
    check_peer(socket, |peer| peer == geteuid())
}

fn check_peer(socket: impl AsFd, is_allowed: impl FnOnce(Uid) -> bool) -> io::Result<()> {
    let peer = Uid::from_raw(peer_user(socket)?);
    if !is_allowed(peer) {
        let words = format!("the other side is a process of user {}", peer.as_raw());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, words));
    }
    Ok(())
}

/// The id of the user at the other end of a Unix socket.
///
/// # Errors
/// It is no socket.
pub fn peer_user(socket: impl AsFd) -> io::Result<u32> {
    // A peer outside this container has process id 0, and the type of rustix can't hold that.
    Ok(getsockopt(&socket, PeerCredentials)?.uid())
}

/// The process that connected the other end of a Unix socket; `None` if it is outside this pid namespace.
pub fn peer_process(socket: impl AsFd) -> Option<u32> {
    let process = getsockopt(&socket, PeerCredentials).ok()?.pid();
    u32::try_from(process).ok().filter(|process| *process != 0)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn connects(address: SocketAddr) -> bool {
        let names = names_at(address);
        names.iter().any(|name| {
            let stream = net::UnixStream::connect_addr(name);
            stream.is_ok_and(|stream| check_owner(&stream).is_ok())
        })
    }

    #[test]
    fn a_device_is_found_at_the_address_that_it_has_told_and_at_no_other() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();
        assert!(!connects(address));
        let _local = listen_beside(address).unwrap();
        assert!(connects(address));
        assert!(listen_beside(address).is_err(), "it is taken");
        assert!(!connects(SocketAddr::new(address.ip(), address.port() ^ 1)));
    }

    #[test]
    fn one_that_listens_everywhere_is_found_at_addresses_of_this_machine_only() {
        let tcp = TcpListener::bind("0.0.0.0:0").unwrap();
        let address = tcp.local_addr().unwrap();
        let _local = listen_beside(address).unwrap();
        assert!(connects(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), address.port())));
        // Kept for documentation: no machine has it.
        let elsewhere = SocketAddr::new(Ipv4Addr::new(192, 0, 2, 1).into(), address.port());
        assert!(!connects(elsewhere));
    }
}
