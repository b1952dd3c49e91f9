//! The Unix socket through which clients reach a device on the same machine. A round trip takes two thirds of the time
//! of loopback TCP, and large requests need half the CPU time.
//!
//! The socket has an abstract name derived from the device's TCP listening address, so it needs no advertising: a
//! client that connects to a local address tries that name first. Like addresses, abstract names are private to a
//! network namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::net::sockopt::set_socket_send_buffer_size;
use rustix::process::{Uid, geteuid};

/// Name of the environment variable that, if set to 1, makes clients use TCP and TLS even for devices on the same
/// machine.
pub const LOCAL_TLS_VARIABLE: &str = "CAIRN_LOCAL_TLS";

/// Send buffer size requested for each end of the Unix socket. The machine's `net.core.wmem_max` may lower it.
const SEND_BUFFER_BYTES: usize = 2 << 20;

fn name_of(address: SocketAddr) -> io::Result<net::SocketAddr> {
    net::SocketAddr::from_abstract_name(format!("cairn-device-{address}"))
}

/// Binds the Unix socket that accompanies the TCP listener at `address`.
///
/// # Errors
/// Another socket already has the abstract name.
pub fn listen_local(address: SocketAddr) -> io::Result<net::UnixListener> {
    net::UnixListener::bind_addr(&name_of(address)?)
}

/// Returns the abstract socket names to try for a device that advertises `address`. The list is empty if the address
/// belongs to another machine.
pub fn socket_names(address: SocketAddr) -> Vec<net::SocketAddr> {
    let is_here = address.ip().is_loopback() || UdpSocket::bind((address.ip(), 0)).is_ok();
    let any = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
    let listening = std::iter::once(address).chain(any.map(|ip| SocketAddr::new(ip, address.port())));
    listening
        .filter(|_| is_here)
        .filter_map(|address| name_of(address).ok())
        .collect()
}

/// Sets the send buffer size of a connected Unix socket. Used by both client and server.
///
/// # Errors
/// `socket` is not a socket.
pub fn prepare_local(socket: impl AsFd) -> io::Result<()> {
    Ok(set_socket_send_buffer_size(socket, SEND_BUFFER_BYTES)?)
}

/// Server-side check that the peer of a Unix socket may be served without TLS.
///
/// # Errors
/// The peer runs neither as this process's user nor as root.
pub fn check_owner(socket: impl AsFd) -> io::Result<()> {
    check_peer(socket, |peer| peer.is_root() || peer == geteuid())
}

/// Client-side check that a Unix socket to a device is safe to use. If it is not, the client uses TCP.
///
/// # Errors
/// The peer runs as another user; any process can bind an abstract name. Root is no exception, because a node that runs
/// as root would reject this client.
pub fn check_same_user(socket: impl AsFd) -> io::Result<()> {
    check_peer(socket, |peer| peer == geteuid())
}

fn check_peer(socket: impl AsFd, is_allowed: impl FnOnce(Uid) -> bool) -> io::Result<()> {
    let peer = Uid::from_raw(peer_user(socket)?);
    if !is_allowed(peer) {
        let message = format!(
            "the process at the other end of the Unix socket runs as an untrusted user (UID {})",
            peer.as_raw()
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    Ok(())
}

/// Returns the user id of the peer of a Unix socket.
///
/// # Errors
/// `socket` is not a socket.
pub fn peer_user(socket: impl AsFd) -> io::Result<u32> {
    // Not rustix: a peer outside this container has process id 0, which the rustix type cannot represent.
    Ok(getsockopt(&socket, PeerCredentials)?.uid())
}

/// Returns the process id of the peer of a Unix socket, or `None` if the peer is outside this pid namespace.
pub fn peer_process(socket: impl AsFd) -> Option<u32> {
    let process = getsockopt(&socket, PeerCredentials).ok()?.pid();
    u32::try_from(process).ok().filter(|process| *process != 0)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn connects(address: SocketAddr) -> bool {
        let names = socket_names(address);
        names.iter().any(|name| {
            let stream = net::UnixStream::connect_addr(name);
            stream.is_ok_and(|stream| check_owner(&stream).is_ok())
        })
    }

    #[test]
    fn device_is_found_only_at_its_advertised_address() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();
        assert!(!connects(address));
        let _local = listen_local(address).unwrap();
        assert!(connects(address));
        assert!(listen_local(address).is_err(), "it is taken");
        assert!(!connects(SocketAddr::new(address.ip(), address.port() ^ 1)));
    }

    #[test]
    fn wildcard_listener_matches_only_local_addresses() {
        let tcp = TcpListener::bind("0.0.0.0:0").unwrap();
        let address = tcp.local_addr().unwrap();
        let _local = listen_local(address).unwrap();
        assert!(connects(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), address.port())));
        // Kept for documentation: no machine has it.
        let elsewhere = SocketAddr::new(Ipv4Addr::new(192, 0, 2, 1).into(), address.port());
        assert!(!connects(elsewhere));
    }
}
