//! An NBD client for these tests.

use super::*;

/// A client that speaks simple replies.
pub(super) struct Client {
    pub(super) stream: Box<dyn ReadWrite>,
}

pub(super) trait ReadWrite: Read + Write + Send {}
impl<T: Read + Write + Send> ReadWrite for T {}

pub(super) const READ: u16 = 0;
pub(super) const WRITE: u16 = 1;
pub(super) const DISC: u16 = 2;
pub(super) const FLUSH: u16 = 3;

impl Client {
    pub(super) fn connect(socket: &std::path::Path, export: &str) -> Client {
        let stream = UnixStream::connect(socket).unwrap();
        stream.set_read_timeout(Some(BOUND)).unwrap();
        Client {
            stream: Box::new(stream),
        }
        .go(export)
        .unwrap()
    }

    pub(super) fn connect_tcp(port: u16) -> Client {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(BOUND)).unwrap();
        Client {
            stream: Box::new(stream),
        }
        .go("disk")
        .unwrap()
    }

    /// Chooses an export; the words of the error if it is refused.
    pub(super) fn go(mut self, export: &str) -> Result<Client, String> {
        self.read(18);
        self.stream.write_all(&[0, 0, 0, 3]).unwrap();
        self.choose(export)
    }

    /// The same after the greeting.
    pub(super) fn choose(mut self, export: &str) -> Result<Client, String> {
        let mut out = b"IHAVEOPT\0\0\0\x07".to_vec();
        out.put_u32(6 + export.len() as u32);
        out.put_u32(export.len() as u32);
        out.put_slice(export.as_bytes());
        out.put_u16(0);
        self.stream.write_all(&out).unwrap();
        loop {
            let header = self.read(20);
            let kind = (&header[12..]).get_u32();
            let length = (&header[16..]).get_u32();
            let data = self.read(length as usize);
            match kind {
                1 => return Ok(self),
                3 => {}
                _ => return Err(String::from_utf8(data).unwrap()),
            }
        }
    }

    pub(super) fn read(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.stream.read_exact(&mut bytes).unwrap();
        bytes
    }

    pub(super) fn send(&mut self, command: u16, cookie: u64, offset: u64, length: u32, data: &[u8]) {
        let mut out = Vec::new();
        out.put_u32(0x2560_9513);
        out.put_u16(0);
        out.put_u16(command);
        out.put_u64(cookie);
        out.put_u64(offset);
        out.put_u32(length);
        out.put_slice(data);
        self.stream.write_all(&out).unwrap();
    }

    /// The next reply's error and cookie.
    pub(super) fn reply(&mut self) -> (u32, u64) {
        let header = self.read(16);
        assert_eq!((&header[..]).get_u32(), 0x6744_6698);
        ((&header[4..]).get_u32(), (&header[8..]).get_u64())
    }

    pub(super) fn write_at(&mut self, offset: u64, data: &[u8]) {
        self.send(WRITE, 7, offset, data.len() as u32, data);
        assert_eq!(self.reply(), (0, 7));
    }

    pub(super) fn read_at(&mut self, offset: u64, length: usize) -> Vec<u8> {
        self.send(READ, 8, offset, length as u32, &[]);
        assert_eq!(self.reply(), (0, 8));
        self.read(length)
    }

    /// Whether the other side has closed the connection, having read all of it or not.
    pub(super) fn is_closed(&mut self) -> bool {
        match self.stream.read(&mut [0; 1]) {
            Ok(read) => read == 0,
            Err(error) => error.kind() == io::ErrorKind::ConnectionReset,
        }
    }
}
