//! Streams a Raft snapshot or a backup between a connection and the thread that encodes or decodes it, with only a few
//! pieces buffered at a time.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use cairn_api::internal::SnapshotPiece;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::log::snapshot_file::{self, ReceivedSnapshot};
use cairn_meta::limits::{PIECE_BYTES_MAX, PIECE_TIMEOUT_MS, PIECES_QUEUED_MAX};

pub(crate) const PIECE_TIMEOUT: Duration = Duration::from_millis(PIECE_TIMEOUT_MS);

pub(crate) type PieceStream<T> = ReceiverStream<Result<T, Status>>;

/// Runs `write` on another thread and returns its output as a stream of pieces. The stream ends if the receiver stalls,
/// because it would otherwise keep an old state in memory.
pub(crate) fn send<T: Send + 'static>(
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    piece: fn(Vec<u8>) -> T,
) -> PieceStream<T> {
    let (written, mut queue) = mpsc::channel(PIECES_QUEUED_MAX);
    let (sender, pieces) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let mut out = io::BufWriter::with_capacity(PIECE_BYTES_MAX, Sink(written.clone()));
        if let Err(error) = write(&mut out).and_then(|()| out.flush()) {
            // The receiver may be gone.
            let _ = written.blocking_send(Err(Status::internal(error.to_string())));
        }
    });
    tokio::spawn(async move {
        while let Some(data) = queue.recv().await
            && sender.send_timeout(data.map(piece), PIECE_TIMEOUT).await.is_ok()
        {}
    });
    ReceiverStream::new(pieces)
}

/// Stores and decodes a streamed Raft snapshot on another thread. That thread has finished when this function returns.
pub(crate) async fn receive(dir: PathBuf, mut pieces: Streaming<SnapshotPiece>) -> Result<ReceivedSnapshot, Status> {
    let (sender, queue) = mpsc::channel(PIECES_QUEUED_MAX);
    let decoding =
        tokio::task::spawn_blocking(move || snapshot_file::receive(&dir, &mut Source(queue, Default::default())));
    let passing = async move {
        let timed_out = |_| Status::unavailable("timed out waiting for data from the peer");
        while let Some(piece) = tokio::time::timeout(PIECE_TIMEOUT, pieces.message())
            .await
            .map_err(timed_out)??
            && sender.send(piece.data).await.is_ok()
        {}
        Ok(())
    };
    let passed: Result<(), Status> = passing.await;
    let decoded = decoding.await.map_err(|error| Status::internal(error.to_string()))?;
    decoded.map_err(|error| passed.err().unwrap_or_else(|| Status::internal(error.to_string())))
}

struct Sink(mpsc::Sender<Result<Vec<u8>, Status>>);

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES_MAX)];
        self.0
            .blocking_send(Ok(piece.to_vec()))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Source(mpsc::Receiver<Vec<u8>>, io::Cursor<Vec<u8>>);

impl Read for Source {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.1.position() == self.1.get_ref().len() as u64 {
            self.1 = io::Cursor::new(self.0.blocking_recv().unwrap_or_default());
        }
        self.1.read(buffer)
    }
}
