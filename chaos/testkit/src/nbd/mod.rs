//! An NBD client for tests, with many requests in flight on one connection. It uses fixed newstyle negotiation and
//! simple replies.
//!
//! A connection belongs to one thread. [`Connection::submit`] sends a request, and [`Connection::poll`] returns one
//! reply. Replies may arrive in any order.

mod blocking;

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

pub use self::blocking::{ANSWER_BOUND, EINVAL};

/// The URI of an export on a Unix socket, with the socket's path percent-encoded.
pub fn uri(socket: &Path, export: &str) -> String {
    let encode = |byte: &u8| match byte.is_ascii_alphanumeric() || b"/.-_".contains(byte) {
        true => char::from(*byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    let path = String::from_iter(socket.as_os_str().as_encoded_bytes().iter().map(encode));
    format!("nbd+unix:///{export}?socket={path}")
}

const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const OPT_GO: u32 = 7;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
const REPLY_BYTES: usize = 16;
/// Bytes of an option's reply at the most.
const OPTION_REPLY_MAX: usize = 1 << 16;
/// Bytes that are read from the socket at once.
const READ_BYTES: usize = 256 << 10;
/// Timeout for selecting an export, which needs the metadata servers.
const CHOICE_BOUND: Duration = Duration::from_secs(10);

/// `NBD_FLAG_SEND_FLUSH`.
pub const FLAG_FLUSH: u16 = 1 << 2;
/// `NBD_FLAG_SEND_FUA`.
pub const FLAG_FUA: u16 = 1 << 3;
/// `NBD_FLAG_SEND_TRIM`.
pub const FLAG_TRIM: u16 = 1 << 5;
/// `NBD_FLAG_SEND_WRITE_ZEROES`.
pub const FLAG_WRITE_ZEROES: u16 = 1 << 6;
/// `NBD_FLAG_CAN_MULTI_CONN`.
pub const FLAG_MULTI_CONN: u16 = 1 << 8;

/// The command flag that requests durability before the reply.
const CMD_FLAG_FUA: u16 = 1;
/// The command flag that asks for zeroes to stay allocated.
const CMD_FLAG_NO_HOLE: u16 = 1 << 1;

/// An NBD command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// Read.
    Read,
    /// Writes the given data. With `fua` it is durable before the reply.
    Write {
        /// Force unit access.
        fua: bool,
    },
    /// Makes all acknowledged writes durable.
    Flush,
    /// Discards a range, which then reads as zeroes.
    Trim,
    /// Write zeroes.
    WriteZeroes {
        /// Keeps the range allocated.
        no_hole: bool,
    },
    /// Disconnects cleanly. There is no reply.
    Disconnect,
}

impl Command {
    fn numbers(self) -> (u16, u16) {
        let flag = |set: bool, flag: u16| if set { flag } else { 0 };
        match self {
            Command::Read => (0, 0),
            Command::Write { fua } => (1, flag(fua, CMD_FLAG_FUA)),
            Command::Disconnect => (2, 0),
            Command::Flush => (3, 0),
            Command::Trim => (4, 0),
            Command::WriteZeroes { no_hole } => (6, flag(no_hole, CMD_FLAG_NO_HOLE)),
        }
    }
}

/// The server's reply to one NBD request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// The handle that [`Connection::submit`] returned.
    pub handle: u64,
    /// NBD's error number, zero for success.
    pub error: u32,
    /// The data of a read.
    pub data: Vec<u8>,
}

/// An NBD client connection to one export.
#[derive(Debug)]
pub struct Connection {
    stream: UnixStream,
    /// Size of the export in bytes.
    pub size: u64,
    /// Transmission flags.
    pub flags: u16,
    next: u64,
    /// Number of data bytes that each pending reply will carry, by handle.
    under_way: BTreeMap<u64, usize>,
    /// Reusable buffer for reads of the socket. Zeroing a new one for each read would cost more than the read.
    buffer: Vec<u8>,
    inbox: Vec<u8>,
    /// Number of bytes of the inbox that were consumed.
    taken: usize,
}

impl Connection {
    /// Connects and chooses the export of this name.
    ///
    /// # Errors
    /// No server listens, the export is refused, or the handshake takes longer than ten seconds.
    pub fn open(socket: &Path, export: &str) -> io::Result<Connection> {
        Connection::choose(hello(socket, CHOICE_BOUND)?, export)
    }

    /// Like [`Connection::open`], over TCP without TLS.
    pub fn open_tcp(address: SocketAddr, export: &str) -> io::Result<Connection> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        // Reads, writes and timeouts are the same system calls for all stream sockets.
        Connection::choose(exchange_flags(OwnedFd::from(stream).into(), CHOICE_BOUND)?, export)
    }

    fn choose(mut stream: UnixStream, export: &str) -> io::Result<Connection> {
        let mut data = Vec::new();
        data.extend((export.len() as u32).to_be_bytes());
        data.extend(export.as_bytes());
        data.extend(0u16.to_be_bytes());
        send_option(&mut stream, OPT_GO, &data)?;
        let (size, flags) = chosen(&mut stream)?;
        Ok(Connection {
            stream,
            size,
            flags,
            next: 1,
            under_way: BTreeMap::new(),
            buffer: vec![0; READ_BYTES],
            inbox: Vec::new(),
            taken: 0,
        })
    }

    /// Sends a request; `data` is that of a write, whose length is `data.len()`. Waits for room in the socket.
    pub fn submit(&mut self, command: Command, offset: u64, length: u32, data: &[u8]) -> io::Result<u64> {
        let handle = self.next;
        self.next += 1;
        let (kind, flags) = command.numbers();
        let mut out = Vec::with_capacity(28 + data.len());
        out.extend(REQUEST_MAGIC.to_be_bytes());
        out.extend(flags.to_be_bytes());
        out.extend(kind.to_be_bytes());
        out.extend(handle.to_be_bytes());
        out.extend(offset.to_be_bytes());
        out.extend(length.to_be_bytes());
        out.extend(data);
        if command != Command::Disconnect {
            let to_come = if command == Command::Read { length as usize } else { 0 };
            self.under_way.insert(handle, to_come);
        }
        self.stream.write_all(&out)?;
        Ok(handle)
    }

    /// Number of requests that have no reply yet.
    pub fn under_way(&self) -> usize {
        self.under_way.len()
    }

    /// Returns one reply, or `None` if none arrives within `bound`, which must not be zero.
    pub fn poll(&mut self, bound: Duration) -> io::Result<Option<Reply>> {
        loop {
            if let Some(reply) = self.take_reply()? {
                return Ok(Some(reply));
            }
            self.inbox.drain(..self.taken);
            self.taken = 0;
            self.stream.set_read_timeout(Some(bound))?;
            match self.stream.read(&mut self.buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.inbox.extend_from_slice(&self.buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn take_reply(&mut self) -> io::Result<Option<Reply>> {
        let bytes = &self.inbox[self.taken..];
        if bytes.len() < REPLY_BYTES {
            return Ok(None);
        }
        let word = |at: usize| u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        let handle = u64::from_be_bytes(bytes[8..16].try_into().expect("eight bytes"));
        let magic = word(0);
        let error = word(4);
        let Some(to_come) = self.under_way.get(&handle).copied().filter(|_| magic == REPLY_MAGIC) else {
            let words = format!("a reply of magic {magic:#x} to request {handle}, which nobody waits for");
            return Err(io::Error::other(words));
        };
        let length = if error == 0 { to_come } else { 0 };
        let Some(data) = bytes.get(REPLY_BYTES..REPLY_BYTES + length) else {
            return Ok(None);
        };
        let data = data.to_vec();
        self.under_way.remove(&handle);
        self.taken += REPLY_BYTES + length;
        Ok(Some(Reply { handle, error, data }))
    }

    /// Sends one request, and waits at most `bound` for its reply.
    ///
    /// # Errors
    /// The connection broke, `TimedOut` after `bound`, or a message with NBD's error number.
    pub fn ask(
        &mut self,
        command: Command,
        offset: u64,
        length: u32,
        data: &[u8],
        bound: Duration,
    ) -> io::Result<Vec<u8>> {
        let answer = self.ask_plainly(command, offset, length, data, bound)?;
        answer.map_err(|error| io::Error::other(format!("{command:?} at {offset}: NBD error {error}")))
    }

    /// Like `ask`, but returns NBD's error number as the inner error.
    ///
    /// # Errors
    /// The connection broke, or `TimedOut` after `bound`.
    pub fn ask_plainly(
        &mut self,
        command: Command,
        offset: u64,
        length: u32,
        data: &[u8],
        bound: Duration,
    ) -> io::Result<Result<Vec<u8>, u32>> {
        let handle = self.submit(command, offset, length, data)?;
        match self.poll(bound)? {
            None => Err(io::ErrorKind::TimedOut.into()),
            Some(reply) if reply.handle != handle => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "answers to earlier requests were not taken",
            )),
            Some(Reply { error: 0, data, .. }) => Ok(Ok(data)),
            Some(reply) => Ok(Err(reply.error)),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.under_way.is_empty() {
            // Disconnect cleanly. This may fail if the peer is gone.
            let _ = self.submit(Command::Disconnect, 0, 0, &[]);
        }
    }
}

/// Connects and exchanges the flags of the handshake; options may follow.
///
/// # Errors
/// No server listens, or its greeting is not that of fixed newstyle NBD.
pub fn hello(socket: &Path, bound: Duration) -> io::Result<UnixStream> {
    exchange_flags(UnixStream::connect(socket)?, bound)
}

fn exchange_flags(mut stream: UnixStream, bound: Duration) -> io::Result<UnixStream> {
    stream.set_read_timeout(Some(bound))?;
    stream.set_write_timeout(Some(bound))?;
    let mut greeting = [0; 18];
    stream.read_exact(&mut greeting)?;
    if &greeting[..16] != b"NBDMAGICIHAVEOPT" || greeting[17] & 1 == 0 {
        return Err(io::Error::other("the server does not speak NBD"));
    }
    // Fixed newstyle, no zeroes.
    stream.write_all(&3u32.to_be_bytes())?;
    Ok(stream)
}

/// Sends one option.
///
/// # Errors
/// The connection broke.
pub fn send_option(stream: &mut UnixStream, option: u32, data: &[u8]) -> io::Result<()> {
    let mut out = Vec::with_capacity(16 + data.len());
    out.extend(OPTION_MAGIC.to_be_bytes());
    out.extend(option.to_be_bytes());
    out.extend((data.len() as u32).to_be_bytes());
    out.extend(data);
    stream.write_all(&out)
}

/// An option's reply: its kind and data.
///
/// # Errors
/// The connection broke, or the reply is malformed.
pub fn read_option_reply(stream: &mut UnixStream) -> io::Result<(u32, Vec<u8>)> {
    let mut header = [0; 20];
    stream.read_exact(&mut header)?;
    let kind = u32::from_be_bytes(header[12..16].try_into().expect("four bytes"));
    let length = u32::from_be_bytes(header[16..].try_into().expect("four bytes")) as usize;
    if header[..8] != OPTION_REPLY_MAGIC.to_be_bytes() || length > OPTION_REPLY_MAX {
        return Err(io::Error::other("an option was answered with what is no reply"));
    }
    let mut data = vec![0; length];
    stream.read_exact(&mut data)?;
    Ok((kind, data))
}

/// Reads the replies to the selection of an export, up to its acknowledgement. Returns the export's size and flags.
fn chosen(stream: &mut UnixStream) -> io::Result<(u64, u16)> {
    let mut described = None;
    loop {
        let (kind, data) = read_option_reply(stream)?;
        match kind {
            REP_ACK => return described.ok_or_else(|| io::Error::other("an export without a size")),
            REP_INFO if data.len() == 12 && data[..2] == [0, 0] => {
                let size = u64::from_be_bytes(data[2..10].try_into().expect("eight bytes"));
                described = Some((size, u16::from_be_bytes([data[10], data[11]])));
            }
            REP_INFO => {}
            error => {
                let text = String::from_utf8_lossy(&data).into_owned();
                return Err(io::Error::other(format!(
                    "the export is refused, reply {error:#x}: {text}"
                )));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    const BOUND: Duration = Duration::from_secs(10);

    /// Serves one connection: replies to two requests in reverse order, and then closes it.
    fn server(listener: &UnixListener) {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(b"NBDMAGICIHAVEOPT\0\x03").unwrap();
        let mut option = [0; 4 + 16 + 4 + 1 + 2];
        stream.read_exact(&mut option).unwrap();
        assert_eq!(&option[24..25], b"v");
        let mut reply = |kind: u32, data: &[u8]| {
            let mut out = OPTION_REPLY_MAGIC.to_be_bytes().to_vec();
            out.extend(OPT_GO.to_be_bytes());
            out.extend(kind.to_be_bytes());
            out.extend((data.len() as u32).to_be_bytes());
            out.extend(data);
            stream.write_all(&out).unwrap();
        };
        let mut info = vec![0, 0];
        info.extend(4096u64.to_be_bytes());
        info.extend([0, 0]);
        reply(REP_INFO, &info);
        reply(REP_ACK, &[]);
        let mut requests = [0; 28 + 28 + 3];
        stream.read_exact(&mut requests).unwrap();
        let (read, write) = requests.split_at(28);
        assert_eq!(&write[28..], b"abc");
        for (request, error, data) in [(write, 5u32, &b""[..]), (read, 0, b"12345")] {
            let mut out = REPLY_MAGIC.to_be_bytes().to_vec();
            out.extend(error.to_be_bytes());
            out.extend(&request[8..16]);
            out.extend(data);
            // Send two pieces, so that the client must reassemble a reply.
            stream.write_all(&out[..10]).unwrap();
            stream.write_all(&out[10..]).unwrap();
        }
    }

    #[test]
    fn replies_are_distinguished_and_eof_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let listener = UnixListener::bind(&socket).unwrap();
        let served = std::thread::spawn(move || server(&listener));
        let mut nbd = Connection::open(&socket, "v").unwrap();
        assert_eq!(nbd.size, 4096);
        let read = nbd.submit(Command::Read, 0, 5, &[]).unwrap();
        let write = nbd.submit(Command::Write { fua: true }, 0, 3, b"abc").unwrap();
        let first = nbd.poll(BOUND).unwrap().unwrap();
        assert_eq!((first.handle, first.error), (write, 5));
        let second = nbd.poll(BOUND).unwrap().unwrap();
        assert_eq!(
            (second.handle, second.error, &second.data[..]),
            (read, 0, &b"12345"[..])
        );
        assert_eq!(nbd.under_way(), 0);
        served.join().unwrap();
        assert!(nbd.poll(BOUND).is_err());
    }

    #[test]
    fn connecting_to_unserved_socket_fails() {
        assert!(Connection::open(Path::new("/nowhere/at/all"), "v").is_err());
    }
}
