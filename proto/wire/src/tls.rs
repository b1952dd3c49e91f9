//! The TLS layer between a socket and the plaintext of a connection. It does no I/O, so every kind of driver can use
//! it.
//!
//! - To receive, read from the socket into [`RecordBuffer::spare_buffer`], then call [`Tls::read`] until it returns 0.
//!   Decrypted bytes can be buffered here while the socket is empty, so read before you wait for the socket.
//! - To send, queue plaintext in an [`Outbox`], call [`Encryption::encrypt`], and send [`Encryption::ready`]. Do this
//!   after each handshake step too, because the handshake produces its own messages.

use std::io::{self, IoSlice, Read as _, Write as _};
use std::sync::Arc;

use cairn_trust::TrustError;
use cairn_trust::limits::UNAUTHENTICATED_BYTES_MAX;
use cairn_trust::rustls::{self, ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use cairn_trust::tls::{peer_certificate, server_name, trust_error_in};

use crate::limits::{RECORD_BYTES_MAX, SEAL_BYTES_MAX, SEAL_PIECES_MAX, SEALED_BYTES_MAX};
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
    /// Encrypts bytes from the front of `plain`, until at most [`SEALED_BYTES_MAX`] encrypted bytes are waiting for the
    /// socket. The rest stays in `plain`, whose buffers can be shared between connections. Nothing is encrypted during
    /// the handshake.
    #[inline]
    pub fn encrypt(&mut self, plain: &mut Outbox) {
        if let Encryption::Tls(tls) = self {
            tls.encrypt(plain);
        }
    }

    /// Returns the queue to write to the socket: the encrypted records with TLS, otherwise `plain` itself.
    #[inline]
    pub fn ready<'a>(&'a self, plain: &'a Outbox) -> &'a Outbox {
        match self {
            Encryption::Plain => plain,
            Encryption::Tls(tls) => &tls.encrypted,
        }
    }

    /// Mutable version of `ready`, for removing the bytes that the socket has accepted.
    #[inline]
    pub fn ready_mut<'a>(&'a mut self, plain: &'a mut Outbox) -> &'a mut Outbox {
        match self {
            Encryption::Plain => plain,
            Encryption::Tls(tls) => &mut tls.encrypted,
        }
    }

    /// Returns the total number of unsent bytes, both encrypted and plaintext.
    #[inline]
    pub fn unsent_bytes(&self, plain: &Outbox) -> u64 {
        match self {
            Encryption::Plain => plain.bytes(),
            Encryption::Tls(tls) => plain.bytes() + tls.encrypted.bytes(),
        }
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
    /// Encrypted records waiting to be written to the socket.
    encrypted: Outbox,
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
        let mut tls = Tls {
            connection,
            encrypted: Outbox::default(),
            allowance: UNAUTHENTICATED_BYTES_MAX,
            records: 0,
            records_per_key: usize::MAX,
        };
        tls.queue_records(0);
        tls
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
            self.queue_records(0);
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

    /// Queues the TLS `close_notify` alert. Encrypt all remaining plaintext with `encrypt` first.
    pub fn close(&mut self) {
        self.connection.send_close_notify();
        self.queue_records(0);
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

    fn encrypt(&mut self, plain: &mut Outbox) {
        while !plain.is_empty()
            && !self.is_handshaking()
            && self.encrypted.bytes() as usize + SEAL_BYTES_MAX <= SEALED_BYTES_MAX
        {
            let mut pieces = [IoSlice::new(&[]); SEAL_PIECES_MAX];
            let used = plain.slices(&mut pieces);
            let mut front = [IoSlice::new(&[]); SEAL_PIECES_MAX];
            let mut left = SEAL_BYTES_MAX;
            for (slot, piece) in front.iter_mut().zip(&pieces[..used]) {
                *slot = IoSlice::new(&piece[..piece.len().min(left)]);
                left -= slot.len();
            }
            let written = self.connection.writer().write_vectored(&front[..used]);
            let count = SEAL_BYTES_MAX - left;
            assert_eq!(written.ok(), Some(count), "rustls has no limit on its buffer");
            plain.advance(count);
            self.records += count.div_ceil(RECORD_BYTES_MAX);
            // Renewal fails only in a broken session, and `read` reports that.
            if self.records >= self.records_per_key && self.connection.refresh_traffic_keys().is_ok() {
                self.records = 0;
            }
            self.queue_records(count);
        }
    }

    /// Moves the records that rustls has produced to the socket's send queue.
    fn queue_records(&mut self, expected_bytes: usize) {
        let mut bytes = Vec::with_capacity(expected_bytes + 256);
        while self.connection.wants_write() {
            self.connection.write_tls(&mut bytes).expect("a vector takes all");
        }
        self.encrypted.push(bytes.into());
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
