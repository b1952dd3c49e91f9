//! The socket of an NBD connection, which starts in plaintext and may be upgraded to TLS.

use std::io;

use cairn_client::driver::socket::{ReadOutcome, Stream, SyscallCounts};
use cairn_wire::outbox::Outbox;
use cairn_wire::tls::{Encryption, RecordBuffer, Tls, TlsError};

use crate::limits::{GUEST_RECORDS_BYTES, HANDSHAKE_READ_BYTES};

/// A socket that reads and writes plaintext, transparently using TLS once it has been started.
pub(super) struct Channel {
    pub(super) stream: Stream,
    wire: Encryption,
    records: RecordBuffer,
    /// Unencrypted bytes that must be sent before the first TLS record.
    preamble: Outbox,
    /// Total number of bytes read from the socket.
    received_bytes: u64,
}

impl Channel {
    pub(super) fn new(stream: Stream) -> Channel {
        Channel {
            stream,
            wire: Encryption::Plain,
            records: RecordBuffer::default(),
            preamble: Outbox::default(),
            received_bytes: 0,
        }
    }

    /// Switches the connection to TLS. `preamble` is sent first, unencrypted.
    pub(super) fn start_tls(&mut self, tls: Tls, preamble: Outbox) {
        self.wire = Encryption::Tls(Box::new(tls));
        self.records = RecordBuffer::new(HANDSHAKE_READ_BYTES);
        self.preamble = preamble;
    }

    /// Enlarges the TLS receive buffer for bulk reads. Unauthenticated peers are not given this memory.
    pub(super) fn grow_receive_buffer(&mut self) {
        if self.tls().is_some() {
            self.records.grow(GUEST_RECORDS_BYTES);
        }
    }

    pub(super) fn tls(&self) -> Option<&Tls> {
        match &self.wire {
            Encryption::Plain => None,
            Encryption::Tls(tls) => Some(tls),
        }
    }

    pub(super) fn is_tls_handshaking(&self) -> bool {
        self.tls().is_some_and(Tls::is_handshaking)
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Returns whether all of `plain`, and all previously encrypted data, has been written to the socket.
    pub(super) fn has_sent(&self, plain: &Outbox) -> bool {
        self.wire.unsent_bytes(plain) == 0
    }

    /// Reads plaintext into `first` and then `second`. With TLS the count can be zero even though bytes have arrived.
    pub(super) fn read_into(
        &mut self,
        first: &mut [u8],
        second: &mut [u8],
        calls: &mut SyscallCounts,
    ) -> io::Result<ReadOutcome> {
        let Encryption::Tls(tls) = &mut self.wire else {
            let outcome = self.stream.read_into(first, second, calls)?;
            self.received_bytes += outcome.count() as u64;
            return Ok(outcome);
        };
        let mut decrypted = tls.read(&mut self.records, [&mut *first, &mut *second]);
        let mut is_drained = false;
        if decrypted == Ok(0) {
            let outcome = self.stream.read_into(self.records.spare_buffer(), &mut [], calls)?;
            if outcome.count() == 0 {
                return Ok(outcome);
            }
            is_drained = matches!(outcome, ReadOutcome::Drained(_));
            self.received_bytes += outcome.count() as u64;
            self.records.received(outcome.count());
            decrypted = tls.read(&mut self.records, [&mut *first, &mut *second]);
        }
        match decrypted {
            // If the buffers were filled, more plaintext may be pending in the TLS layer, and the kernel would not
            // report it as readable.
            Ok(count) if is_drained && count < first.len() + second.len() => Ok(ReadOutcome::Drained(count)),
            Ok(count) => Ok(ReadOutcome::Bytes(count)),
            Err(TlsError::Closed) => Ok(ReadOutcome::End),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes as much of `plain` as the socket accepts. Returns whether the socket is still writable.
    pub(super) fn write_from(&mut self, plain: &mut Outbox, calls: &mut SyscallCounts) -> io::Result<bool> {
        if !self.stream.write_from(&mut self.preamble, calls)? {
            return Ok(false);
        }
        self.stream.write_through(&mut self.wire, plain, calls)?;
        Ok(!self.wire.has_output(plain))
    }

    /// Shuts TLS down cleanly if the socket is writable now. Without a clean shutdown, GnuTLS clients report an error.
    pub(super) fn close(&mut self, calls: &mut SyscallCounts) {
        if let Encryption::Tls(tls) = &mut self.wire {
            tls.close();
            let _ = self.write_from(&mut Outbox::default(), calls);
        }
    }
}
