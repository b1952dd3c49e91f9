//! Options for the TCP sockets that carry requests and responses, on both the client and the server side.

use std::io;
use std::os::fd::AsFd;

use rustix::net::sockopt::{set_tcp_congestion, set_tcp_nodelay, tcp_congestion};

/// Raises the listen backlog to the system maximum. With the usual 128, the kernel drops connection attempts when all
/// peers reconnect at once, and each dropped attempt costs a second.
///
/// # Errors
/// The socket cannot listen.
pub fn raise_backlog(listener: impl AsFd) -> io::Result<()> {
    Ok(rustix::net::listen(listener, i32::MAX)?)
}

/// Makes the socket send immediately, by disabling Nagle's algorithm and BBR pacing.
///
/// An internet-facing machine may use BBR for all connections. BBR paces sends with a timer for each burst, and probes
/// the path while responses wait. On a path of a few microseconds, that costs a tenth of a small write's latency.
///
/// # Errors
/// The socket is not a TCP socket.
pub fn disable_send_delay(socket: impl AsFd) -> io::Result<()> {
    let socket = socket.as_fd();
    set_tcp_nodelay(socket, true)?;
    if tcp_congestion(socket)? == "bbr" {
        // The system decides which algorithms exist and which an unprivileged user may choose. If neither is available,
        // keep BBR.
        let _ = set_tcp_congestion(socket, "cubic").or_else(|_| set_tcp_congestion(socket, "reno"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn nothing_that_is_sent_is_held_back() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        if set_tcp_congestion(&socket, "bbr").is_err() {
            println!("SKIPPED in part: this machine has no BBR to be replaced");
        }
        disable_send_delay(&socket).unwrap();
        assert!(socket.nodelay().unwrap());
        assert_ne!(tcp_congestion(&socket).unwrap(), "bbr");
    }
}
