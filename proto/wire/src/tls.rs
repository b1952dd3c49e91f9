//! TLS between a socket and the plaintext of a connection. Nothing here does I/O, so it serves every kind of driver.
//!
//! - Receive into [`Records::room`]. Then call [`Tls::read`] until it returns 0. Decrypted bytes can wait here while
//!   the socket has nothing more, so read before you wait for the socket.
//! - Queue plaintext in an [`Outbox`]. Call [`Wire::seal`], and send [`Wire::ready`]. Do that after each step of a
//!   handshake too, because the handshake has its own messages.

use std::io::{self, IoSlice, Read as _, Write as _};
use std::sync::Arc;

use cairn_trust::Distrust;
use cairn_trust::limits::UNAUTHENTICATED_BYTES_MAX;
use cairn_trust::rustls::{self, ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use cairn_trust::tls::{distrust_in, peer_certificate, server_name};

use crate::limits::{RECORD_BYTES_MAX, SEAL_BYTES_MAX, SEAL_PIECES_MAX, SEALED_BYTES_MAX};
use crate::outbox::Outbox;

/// What lies between a socket and its plaintext.
#[derive(Debug, Default)]
pub enum Wire {
    /// Nothing: the socket carries the plaintext.
    #[default]
    Plain,
    /// A TLS session.
    Tls(Box<Tls>),
}

impl Wire {
    /// Encrypts the front of `plain`, at most [`SEALED_BYTES_MAX`] ahead of the socket. The rest stays in `plain`, where
    /// connections share it. So does everything during the handshake.
    #[inline]
    pub fn seal(&mut self, plain: &mut Outbox) {
        if let Wire::Tls(tls) = self {
            tls.seal(plain);
        }
    }

    /// The bytes that the socket may take now.
    #[inline]
    pub fn ready<'a>(&'a self, plain: &'a Outbox) -> &'a Outbox {
        match self {
            Wire::Plain => plain,
            Wire::Tls(tls) => &tls.sealed,
        }
    }

    /// The same bytes, to remove those that the socket took.
    #[inline]
    pub fn ready_mut<'a>(&'a mut self, plain: &'a mut Outbox) -> &'a mut Outbox {
        match self {
            Wire::Plain => plain,
            Wire::Tls(tls) => &mut tls.sealed,
        }
    }

    /// All bytes that wait for the socket, encrypted or not.
    #[inline]
    pub fn unsent_bytes(&self, plain: &Outbox) -> u64 {
        match self {
            Wire::Plain => plain.bytes(),
            Wire::Tls(tls) => plain.bytes() + tls.sealed.bytes(),
        }
    }
}

/// Received bytes that are not decrypted yet. They are apart from [`Tls`], so that a driver can lend them to the kernel
/// and still send.
#[derive(Debug, Default)]
pub struct Records {
    /// `bytes[taken..filled]` waits.
    bytes: Vec<u8>,
    taken: usize,
    filled: usize,
}

impl Records {
    /// A buffer of so many bytes. Any size above zero works; a larger one needs fewer system calls.
    pub fn new(bytes: usize) -> Records {
        let mut records = Records::default();
        records.grow(bytes);
        records
    }

    /// Gives the buffer so many bytes, if it has fewer.
    pub fn grow(&mut self, bytes: usize) {
        self.bytes.resize(bytes.max(self.bytes.len()), 0);
    }

    /// Where to receive. It is the whole buffer after [`Tls::read`] has returned 0.
    pub fn room(&mut self) -> &mut [u8] {
        if self.is_empty() {
            (self.taken, self.filled) = (0, 0);
        }
        &mut self.bytes[self.filled..]
    }

    /// So many bytes were received into the [`room`](Self::room).
    pub fn received(&mut self, count: usize) {
        self.filled += count;
        assert!(self.filled <= self.bytes.len(), "more was received than there was room");
    }

    /// Whether no bytes wait.
    pub fn is_empty(&self) -> bool {
        self.taken == self.filled
    }
}

/// One end of a TLS session.
#[derive(Debug)]
pub struct Tls {
    connection: Connection,
    /// Records that wait for the socket.
    sealed: Outbox,
    /// Bytes that the peer may still send before the handshake must be over.
    allowance: usize,
    /// Records that were sealed since this end last asked for new traffic keys.
    records: usize,
    records_per_key: usize,
}

impl Tls {
    /// The end that connects. Its first message is ready to be sent.
    pub fn client(config: ClientConfig) -> Tls {
        let connection = ClientConnection::new(Arc::new(config), server_name());
        Tls::new(connection.expect("the settings of TLS are valid").into())
    }

    /// The end that accepts.
    pub fn server(config: ServerConfig) -> Tls {
        let connection = ServerConnection::new(Arc::new(config));
        Tls::new(connection.expect("the settings of TLS are valid").into())
    }

    fn new(mut connection: Connection) -> Tls {
        // `seal` has its own bound.
        connection.set_buffer_limit(None);
        let mut tls = Tls {
            connection,
            sealed: Outbox::default(),
            allowance: UNAUTHENTICATED_BYTES_MAX,
            records: 0,
            records_per_key: usize::MAX,
        };
        tls.collect(0);
        tls
    }

    /// Renews the traffic keys after so many records. Otherwise rustls renews them after 2²⁴. Use it only between
    /// Cairn's processes: GnuTLS ends a session that renews its keys several times a second.
    #[must_use]
    pub fn renewing_keys_after(self, records_per_key: usize) -> Tls {
        Tls {
            records_per_key,
            ..self
        }
    }

    /// Whether the handshake is still under way.
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// The peer's DER certificate, after the handshake. A server must judge it before it uses any plaintext.
    pub fn peer_certificate(&self) -> Option<&[u8]> {
        peer_certificate(&self.connection)
    }

    /// Continues the handshake with what was received. Returns whether the handshake is over.
    ///
    /// # Errors
    /// The session is of no use any more.
    pub fn shake(&mut self, records: &mut Records) -> Result<bool, TlsError> {
        while self.is_handshaking() && !records.is_empty() {
            self.allowance -= self.take(records, self.allowance)?;
            self.collect(0);
            if self.allowance == 0 && self.is_handshaking() {
                return Err(TlsError::LongHandshake);
            }
        }
        Ok(!self.is_handshaking())
    }

    /// Decrypts into the two buffers in turn, and returns the number of bytes. Continues the handshake first. If the
    /// buffers are not full afterwards, more must be received.
    ///
    /// # Errors
    /// The session is of no use any more. Ignore what this call wrote to the buffers.
    pub fn read(&mut self, records: &mut Records, buffers: [&mut [u8]; 2]) -> Result<usize, TlsError> {
        if !self.shake(records)? {
            return Ok(0);
        }
        let mut total = 0;
        for mut buffer in buffers {
            while !buffer.is_empty() {
                match self.connection.reader().read(buffer) {
                    Ok(0) if total == 0 => return Err(TlsError::Closed),
                    Ok(0) => return Ok(total),
                    Ok(count) => (buffer, total) = (&mut buffer[count..], total + count),
                    // The only error is that no plaintext waits: rustls is never told of the socket's end.
                    Err(_) if records.is_empty() => return Ok(total),
                    Err(_) => _ = self.take(records, usize::MAX)?,
                }
            }
        }
        Ok(total)
    }

    /// Queues the message that ends the session. Seal all plaintext first.
    pub fn close(&mut self) {
        self.connection.send_close_notify();
        self.collect(0);
    }

    /// Gives rustls some of the waiting bytes, and returns how many.
    fn take(&mut self, records: &mut Records, bytes_max: usize) -> Result<usize, TlsError> {
        let waiting = &records.bytes[records.taken..records.filled];
        let count = match self.connection.read_tls(&mut &waiting[..waiting.len().min(bytes_max)]) {
            Ok(0) => return Err(TlsError::Closed),
            Ok(count) => count,
            Err(_) => return Err(TlsError::Broken(rustls::Error::PeerSentOversizedRecord)),
        };
        records.taken += count;
        match self.connection.process_new_packets() {
            Ok(_) => Ok(count),
            Err(error) => Err(distrust_in(&error)
                .cloned()
                .map_or(TlsError::Broken(error), TlsError::Distrust)),
        }
    }

    fn seal(&mut self, plain: &mut Outbox) {
        while !plain.is_empty()
            && !self.is_handshaking()
            && self.sealed.bytes() as usize + SEAL_BYTES_MAX <= SEALED_BYTES_MAX
        {
            let mut pieces = [IoSlice::new(&[]); SEAL_PIECES_MAX];
            let used = plain.slices(&mut pieces);
            let (mut front, mut left) = ([IoSlice::new(&[]); SEAL_PIECES_MAX], SEAL_BYTES_MAX);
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
            self.collect(count);
        }
    }

    /// Moves the records that rustls has made to the socket's queue.
    fn collect(&mut self, expected_bytes: usize) {
        let mut bytes = Vec::with_capacity(expected_bytes + 256);
        while self.connection.wants_write() {
            self.connection.write_tls(&mut bytes).expect("a vector takes all");
        }
        self.sealed.push(bytes.into());
    }
}

/// Why a TLS session is over.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum TlsError {
    /// The peer ended the session in good order.
    #[error("the peer ended the TLS session")]
    Closed,
    /// The peer sent more than [`UNAUTHENTICATED_BYTES_MAX`] during the handshake.
    #[error("the TLS handshake takes more than {UNAUTHENTICATED_BYTES_MAX} bytes")]
    LongHandshake,
    /// This end refused the peer's certificate.
    #[error("{0}")]
    Distrust(Distrust),
    /// The bytes are not TLS, or somebody changed them, or the peer sent an alert.
    #[error("TLS failed: {0}")]
    Broken(rustls::Error),
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}
