//! A copy of a volume in memory, against which restores and mirrors are compared.

use std::path::{Path, PathBuf};

use cairn_testkit::nbd::Connection;
use cairn_testkit::rng::Rng;

pub(crate) const MIB: usize = 1 << 20;

/// A volume, and what it must hold.
#[derive(Clone)]
pub(crate) struct Model {
    pub(crate) socket: PathBuf,
    pub(crate) name: String,
    /// Where `bytes` begin in the volume. Offsets count from here.
    pub(crate) start: usize,
    pub(crate) bytes: Vec<u8>,
}

impl Model {
    pub(crate) fn new(socket: &Path, name: &str, size: usize) -> Model {
        Model {
            socket: socket.into(),
            name: name.into(),
            start: 0,
            bytes: vec![0; size],
        }
    }

    /// Another volume with the same content.
    pub(crate) fn named(&self, name: &str) -> Model {
        Model {
            name: name.into(),
            ..self.clone()
        }
    }

    pub(crate) fn connect(&self) -> Connection {
        Connection::open(&self.socket, &self.name).unwrap()
    }

    /// Writes random bytes, which differ from those before.
    pub(crate) fn write(&mut self, offset: usize, length: usize) {
        let mut nbd = self.connect();
        let part = &mut self.bytes[offset..][..length];
        Rng::stream(offset as u64, &format!("{} {:?}", self.name, &part[..8])).fill(part);
        for (i, piece) in part.chunks(MIB).enumerate() {
            nbd.write((self.start + offset + i * MIB) as u64, piece);
        }
    }

    pub(crate) fn discard(&mut self, offset: usize, length: usize) {
        self.connect().trim((self.start + offset) as u64, length as u32);
        self.bytes[offset..][..length].fill(0);
    }

    #[track_caller]
    pub(crate) fn assert_is(&self, volume: &str) {
        let mut nbd = Connection::open(&self.socket, volume).unwrap();
        assert_eq!(nbd.size, (self.start + self.bytes.len()) as u64, "the size of {volume}");
        for (i, piece) in self.bytes.chunks(MIB).enumerate() {
            assert!(
                nbd.read((self.start + i * MIB) as u64, piece.len() as u32) == piece,
                "MiB {i} of {volume} differs"
            );
        }
    }
}
