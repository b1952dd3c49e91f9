//! One replica of the floor.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt as _;

use super::compute_checksums;
use super::record::{BATCH_BYTES, Header, Kind, PAYLOAD_BYTES_MAX, Receiver, Sender};

/// Serves one connection until it closes or fails. Writes fill `file` from its start, and then begin there again.
pub(super) fn serve(file: &File, mut sender: Sender, mut receiver: Receiver) -> io::Result<()> {
    let size = file.metadata()?.len();
    let mut position = 0;
    let mut buffer = vec![0; BATCH_BYTES];
    loop {
        let records = receiver.receive()?;
        let pieces = records.iter().filter(|(header, _)| header.kind != Kind::Read);
        let pieces = Vec::from_iter(pieces.map(|(_, payload)| IoSlice::new(payload)));
        if !pieces.is_empty() {
            pieces.iter().for_each(|piece| compute_checksums(piece));
            let written = rustix::io::pwritev(file, &pieces, position)?;
            if written < pieces.iter().map(|piece| piece.len()).sum() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            position = (position + written as u64) % size;
        }
        for (header, _) in records {
            match header.kind {
                Kind::Read => read(file, header, &mut buffer, &mut sender)?,
                Kind::Data => {}
                Kind::LastData => sender.send(Header { bytes: 0, ..header }, &[]),
            }
        }
        sender.flush()?;
    }
}

fn read(file: &File, mut header: Header, buffer: &mut [u8], sender: &mut Sender) -> io::Result<()> {
    let end = header.offset + u64::from(header.bytes);
    while header.offset < end {
        let batch = &mut buffer[..BATCH_BYTES.min((end - header.offset) as usize)];
        file.read_exact_at(batch, header.offset)?;
        for piece in batch.chunks(PAYLOAD_BYTES_MAX) {
            sender.send(header.for_piece(piece, end), piece);
            header.offset += piece.len() as u64;
        }
    }
    Ok(())
}
