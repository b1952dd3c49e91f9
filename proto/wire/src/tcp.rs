//! How a TCP socket is set up that carries requests and their answers, on either side.

use std::io;
use std::os::fd::AsFd;

use rustix::net::sockopt::{set_tcp_congestion, set_tcp_nodelay, tcp_congestion};

/// Lets as many connections wait at a listening socket as the machine allows. With the usual 128, the kernel drops the
/// others when all peers come back at once, and each of those loses a second.
///
/// # Errors
/// The socket can't listen.
pub fn raise_backlog(listener: impl AsFd) -> io::Result<()> {
    Ok(rustix::net::listen(listener, i32::MAX)?)
}

/// What is sent leaves at once: nothing is held back to be sent with more, nor paced.
///
/// A machine whose connections go to the internet may have BBR for all of them. It spreads what is sent over time, with
/// a timer for each burst, and measures the way there while answers wait: that costs a tenth of a small write's latency
/// where the way is a few microseconds long.
///
/// # Errors
/// The socket is none of TCP.
pub fn send_at_once(socket: impl AsFd) -> io::Result<()> {
    let socket = socket.as_fd();
    set_tcp_nodelay(socket, true)?;
    if tcp_congestion(socket)? == "bbr" {
        // Which others there are, and which an ordinary user may choose, is the machine's to say. With none of them it
        // stays as it is.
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
        send_at_once(&socket).unwrap();
        assert!(socket.nodelay().unwrap());
        assert_ne!(tcp_congestion(&socket).unwrap(), "bbr");
    }
}
