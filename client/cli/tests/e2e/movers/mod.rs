//! Backups and restores by real movers. A copy in memory says what each restore must give, byte for byte.

mod in_place;
mod kills;
mod replacements;
mod resume;
mod shares;
mod stories;

use std::path::{Path, PathBuf};

use cairn_testkit::nbd::Connection;
use cairn_testkit::rng::Rng;

const MIB: usize = 1 << 20;

/// A volume, and what it must hold.
#[derive(Clone)]
struct Model {
    socket: PathBuf,
    name: String,
    /// Where `bytes` begin in the volume. Offsets count from here.
    start: usize,
    bytes: Vec<u8>,
}

impl Model {
    fn new(socket: &Path, name: &str, size: usize) -> Model {
        Model {
            socket: socket.into(),
            name: name.into(),
            start: 0,
            bytes: vec![0; size],
        }
    }

    /// Another volume with the same content.
    fn named(&self, name: &str) -> Model {
        Model {
            name: name.into(),
            ..self.clone()
        }
    }

    fn connect(&self) -> Connection {
        Connection::open(&self.socket, &self.name).unwrap()
    }

    /// Writes random bytes, which differ from those before.
    fn write(&mut self, offset: usize, length: usize) {
        let mut nbd = self.connect();
        let part = &mut self.bytes[offset..][..length];
        Rng::stream(offset as u64, &format!("{} {:?}", self.name, &part[..8])).fill(part);
        for (i, piece) in part.chunks(MIB).enumerate() {
            nbd.write((self.start + offset + i * MIB) as u64, piece);
        }
    }

    fn discard(&mut self, offset: usize, length: usize) {
        self.connect().trim((self.start + offset) as u64, length as u32);
        self.bytes[offset..][..length].fill(0);
    }

    #[track_caller]
    fn assert_is(&self, volume: &str) {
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
