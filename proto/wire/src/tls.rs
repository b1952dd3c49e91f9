//! The TLS layer between a socket and the plaintext of a connection. It does no I/O, so every kind of driver can use
//! it.
//!
//! - To receive, read from the socket into [`RecordBuffer::spare_buffer`], then call [`Tls::read`] until it returns 0.
//!   Decrypted bytes can be buffered here while the socket is empty, so read before you wait for the socket.
//! - To send, queue plaintext in an [`Outbox`], and call [`Encryption::send`] while [`Encryption::has_output`] is true.
//!   Do this after each handshake step too, because the handshake produces its own messages.
//!
//! Records stay in rustls's own queue until the socket accepts them, so that they are not copied.

use std::io::{self, IoSlice, Read as _, Write as _};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use cairn_trust::TrustError;
use cairn_trust::limits::UNAUTHENTICATED_BYTES_MAX;
use cairn_trust::rustls::{self, ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use cairn_trust::tls::{peer_certificate, server_name, trust_error_in};

use crate::limits::{RECORD_BYTES_MAX, SEAL_PIECES_MAX, SEALED_BYTES_MAX, SLICES_MAX};
use crate::outbox::Outbox;

/// The encryption layer of a connection, if it has one.
#[derive(Debug, Default)]
pub enum Encryption {
    /// No encryption: the socket carries the plaintext.
    #[default]
    Plain,
    /// A TLS session.
    Tls(Box<Tls>),
}

impl Encryption {
    /// Whether [`send`](Self::send) has bytes to write. Plaintext waits until the handshake is complete.
    #[inline]
    pub fn has_output(&self, plain: &Outbox) -> bool {
        match self {
            Encryption::Plain => !plain.is_empty(),
            Encryption::Tls(tls) => tls.has_records() || (!plain.is_empty() && !tls.is_handshaking()),
        }
    }

    /// Offers the next bytes to `write`, which returns how many of them the socket has accepted. Returns that count, or
    /// zero without calling `write` if there is no output.
    ///
    /// If no records are waiting, first encrypts up to [`SEALED_BYTES_MAX`] from the front of `plain`. The rest stays
    /// in `plain`, whose buffers can be shared between connections.
    ///
    /// # Errors
    /// The error of `write`, after which the same bytes are offered again. Or the TLS session has failed.
    #[inline]
    pub fn send(
        &mut self,
        plain: &mut Outbox,
        write: impl FnOnce(&[IoSlice<'_>]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        match self {
            Encryption::Plain if plain.is_empty() => Ok(0),
            Encryption::Plain => {
                let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                let used = plain.slices(&mut slices);
                write(&slices[..used]).inspect(|count| plain.advance(*count))
            }
            Encryption::Tls(tls) => {
                if !tls.has_records() {
                    tls.encrypt(plain)?;
                }
                tls.write_records(write)
            }
        }
    }

    /// Returns up to `pieces_max` buffers of the bytes that the socket has refused, for an asynchronous write. Report
    /// its result to [`advance`](Self::advance) before the next `send`.
    ///
    /// Such a write must own its memory, which rustls does not give up. So with TLS this copies one record.
    pub fn lend_front(&mut self, plain: &Outbox, pieces_max: usize) -> Vec<Bytes> {
        match self {
            Encryption::Plain => plain.front(pieces_max),
            Encryption::Tls(tls) => tls.copy_first_record().into_iter().collect(),
        }
    }

    /// Removes `count` bytes of the buffers from [`lend_front`](Self::lend_front), after the socket has accepted them.
    pub fn advance(&mut self, plain: &mut Outbox, count: usize) {
        match self {
            Encryption::Plain => plain.advance(count),
            Encryption::Tls(tls) => tls.copied.advance(count),
        }
    }

    /// Discards all unsent bytes, for use when the connection has closed.
    pub fn discard(&mut self, plain: &mut Outbox) {
        plain.clear();
        if let Encryption::Tls(tls) = self {
            tls.copied.clear();
            while tls.connection.wants_write() && tls.connection.write_tls(&mut io::sink()).is_ok() {}
        }
    }

    /// Returns the number of unsent bytes, both encrypted and plaintext. The overhead of records may be missing from
    /// it, but it is zero only if everything has been sent.
    #[inline]
    pub fn unsent_bytes(&self, plain: &Outbox) -> u64 {
        match self {
            Encryption::Plain => plain.bytes(),
            Encryption::Tls(tls) => {
                let queued = tls.connection.wants_write().then_some(tls.queued_bytes.max(1));
                plain.bytes() + (tls.copied.len() + queued.unwrap_or(0)) as u64
            }
        }
    }
}

/// Adapts a function to rustls's `write_tls`, which makes one vectored write.
struct WriteOnce<F>(Option<F>);

impl<F: FnOnce(&[IoSlice<'_>]) -> io::Result<usize>> io::Write for WriteOnce<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.take().map_or(Ok(0), |write| write(slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Buffer of received bytes that are not yet decrypted. It is separate from [`Tls`], so that a driver can lend it to
/// the kernel for a receive and still send.
#[derive(Debug, Default)]
pub struct RecordBuffer {
    /// The receive buffer. `bytes[consumed..filled]` is waiting to be decrypted.
    bytes: Vec<u8>,
    consumed: usize,
    filled: usize,
}

impl RecordBuffer {
    /// Creates a buffer of size `bytes`. Any size above zero works; a larger one needs fewer system calls.
    pub fn new(bytes: usize) -> RecordBuffer {
        let mut records = RecordBuffer::default();
        records.grow(bytes);
        records
    }

    /// Enlarges the buffer to size `bytes`, if it is smaller.
    pub fn grow(&mut self, bytes: usize) {
        self.bytes.resize(bytes.max(self.bytes.len()), 0);
    }

    /// Returns the free part of the buffer, to receive into. This is the whole buffer after [`Tls::read`] has
    /// returned 0.
    pub fn spare_buffer(&mut self) -> &mut [u8] {
        if self.is_empty() {
            (self.consumed, self.filled) = (0, 0);
        }
        &mut self.bytes[self.filled..]
    }

    /// Records that `count` bytes were received into the slice returned by [`spare_buffer`](Self::spare_buffer).
    pub fn received(&mut self, count: usize) {
        self.filled += count;
        assert!(self.filled <= self.bytes.len(), "more was received than there was room");
    }

    /// Whether no received bytes are waiting to be decrypted.
    pub fn is_empty(&self) -> bool {
        self.consumed == self.filled
    }
}

/// One end of a TLS session.
#[derive(Debug)]
pub struct Tls {
    connection: Connection,
    /// The rest of a record that was copied out of rustls for an asynchronous write. It precedes rustls's queue.
    copied: Bytes,
    /// Number of bytes in rustls's queue of records, not counting their overhead.
    queued_bytes: usize,
    /// Number of bytes that the peer may still send before the handshake must be complete.
    allowance: usize,
    /// Number of records encrypted since this end last requested new traffic keys.
    records: usize,
    records_per_key: usize,
}

impl Tls {
    /// Starts the client side of a session. The first handshake message is queued for sending.
    pub fn client(config: ClientConfig) -> Tls {
        let connection = ClientConnection::new(Arc::new(config), server_name());
        Tls::new(connection.expect("the settings of TLS are valid").into())
    }

    /// Starts the server side of a session.
    pub fn server(config: ServerConfig) -> Tls {
        let connection = ServerConnection::new(Arc::new(config));
        Tls::new(connection.expect("the settings of TLS are valid").into())
    }

    fn new(mut connection: Connection) -> Tls {
        // `encrypt` enforces its own limit.
        connection.set_buffer_limit(None);
        Tls {
            connection,
            copied: Bytes::new(),
            queued_bytes: 0,
            allowance: UNAUTHENTICATED_BYTES_MAX,
            records: 0,
            records_per_key: usize::MAX,
        }
    }

    /// Makes the session renew its traffic keys every `records_per_key` records, instead of rustls's default of 2²⁴.
    /// Use this only between Cairn processes: GnuTLS closes a session that renews its keys several times a second.
    #[must_use]
    pub fn renewing_keys_after(self, records_per_key: usize) -> Tls {
        Tls {
            records_per_key,
            ..self
        }
    }

    /// Whether the handshake is still in progress.
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Returns the peer's DER certificate once the handshake is complete. A server must verify it before using any
    /// plaintext.
    pub fn peer_certificate(&self) -> Option<&[u8]> {
        peer_certificate(&self.connection)
    }

    /// Advances the handshake with the bytes in `records`. Returns whether the handshake is complete.
    ///
    /// # Errors
    /// The session has failed and is unusable.
    pub fn advance_handshake(&mut self, records: &mut RecordBuffer) -> Result<bool, TlsError> {
        while self.is_handshaking() && !records.is_empty() {
            self.allowance -= self.feed(records, self.allowance)?;
            if self.allowance == 0 && self.is_handshaking() {
                return Err(TlsError::LongHandshake);
            }
        }
        Ok(!self.is_handshaking())
    }

    /// Decrypts `records` into the two `buffers`, filling them in order, and returns the number of plaintext bytes.
    /// Advances the handshake first. If the buffers are not full afterwards, more bytes must be received.
    ///
    /// # Errors
    /// The session has ended or failed and is unusable. Ignore what this call wrote to the buffers.
    pub fn read(&mut self, records: &mut RecordBuffer, buffers: [&mut [u8]; 2]) -> Result<usize, TlsError> {
        if !self.advance_handshake(records)? {
            return Ok(0);
        }
        let mut total = 0;
        for mut buffer in buffers {
            while !buffer.is_empty() {
                match self.connection.reader().read(buffer) {
                    Ok(0) if total == 0 => return Err(TlsError::Closed),
                    Ok(0) => return Ok(total),
                    Ok(count) => (buffer, total) = (&mut buffer[count..], total + count),
                    // The only possible error is that no plaintext is available, because rustls is never notified of
                    // EOF on the socket.
                    Err(_) if records.is_empty() => return Ok(total),
                    Err(_) => _ = self.feed(records, usize::MAX)?,
                }
            }
        }
        Ok(total)
    }

    /// Queues the TLS `close_notify` alert. Send all remaining plaintext first.
    pub fn close(&mut self) {
        self.connection.send_close_notify();
    }

    /// Feeds up to `bytes_max` received bytes to rustls, and returns how many it consumed.
    fn feed(&mut self, records: &mut RecordBuffer, bytes_max: usize) -> Result<usize, TlsError> {
        let waiting = &records.bytes[records.consumed..records.filled];
        let count = match self.connection.read_tls(&mut &waiting[..waiting.len().min(bytes_max)]) {
            Ok(0) => return Err(TlsError::Closed),
            Ok(count) => count,
            Err(_) => return Err(TlsError::Broken(rustls::Error::PeerSentOversizedRecord)),
        };
        records.consumed += count;
        match self.connection.process_new_packets() {
            Ok(_) => Ok(count),
            Err(error) => Err(trust_error_in(&error)
                .cloned()
                .map_or(TlsError::Broken(error), TlsError::Untrusted)),
        }
    }

    /// Whether records are waiting for the socket.
    fn has_records(&self) -> bool {
        !self.copied.is_empty() || self.connection.wants_write()
    }

    /// Encrypts the front of `plain` into rustls's queue, which must be empty.
    fn encrypt(&mut self, plain: &mut Outbox) -> io::Result<()> {
        self.queued_bytes = 0;
        while !plain.is_empty() && !self.is_handshaking() && self.queued_bytes < SEALED_BYTES_MAX {
            let mut pieces = [IoSlice::new(&[]); SEAL_PIECES_MAX];
            let used = plain.slices(&mut pieces);
            let mut front = [IoSlice::new(&[]); SEAL_PIECES_MAX];
            let mut left = SEALED_BYTES_MAX - self.queued_bytes;
            for (slot, piece) in front.iter_mut().zip(&pieces[..used]) {
                *slot = IoSlice::new(&piece[..piece.len().min(left)]);
                left -= slot.len();
            }
            let count = self.connection.writer().write_vectored(&front[..used])?;
            assert!(count > 0, "rustls has no limit on its buffer");
            plain.advance(count);
            self.queued_bytes += count;
            self.records += count.div_ceil(RECORD_BYTES_MAX);
            // Renewal fails only in a broken session, and `read` reports that.
            if self.records >= self.records_per_key && self.connection.refresh_traffic_keys().is_ok() {
                self.records = 0;
            }
        }
        Ok(())
    }

    /// Offers the waiting records to `write`, if there are any.
    fn write_records(&mut self, write: impl FnOnce(&[IoSlice<'_>]) -> io::Result<usize>) -> io::Result<usize> {
        if !self.copied.is_empty() {
            let count = write(&[IoSlice::new(&self.copied)])?;
            self.copied.advance(count);
            return Ok(count);
        }
        let count = self.connection.write_tls(&mut WriteOnce(Some(write)))?;
        self.queued_bytes = self.queued_bytes.saturating_sub(count);
        Ok(count)
    }

    /// Returns the unsent part of the first waiting record, in memory of its own.
    fn copy_first_record(&mut self) -> Option<Bytes> {
        if self.copied.is_empty() {
            let mut record = Bytes::new();
            let copied = self.write_records(|slices| {
                record = Bytes::copy_from_slice(&slices[0]);
                Ok(record.len())
            });
            copied.expect("a copy can't fail");
            self.copied = record;
        }
        (!self.copied.is_empty()).then(|| self.copied.clone())
    }
}

/// Reason why a TLS session ended.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum TlsError {
    /// The peer closed the session cleanly.
    #[error("the peer ended the TLS session")]
    Closed,
    /// The peer sent more than [`UNAUTHENTICATED_BYTES_MAX`] during the handshake.
    #[error("the TLS handshake exceeds the limit of {UNAUTHENTICATED_BYTES_MAX} bytes")]
    LongHandshake,
    /// This end refused the peer's certificate.
    #[error("{0}")]
    Untrusted(TrustError),
    /// The received bytes are not TLS or were tampered with, or the peer sent an alert.
    #[error("TLS failed: {0}")]
    Broken(rustls::Error),
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

#[cfg(test)]
mod tests;
