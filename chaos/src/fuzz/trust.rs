//! Fuzz targets for keys and TLS. No modified input may be accepted.

use std::sync::LazyLock;

use cairn_proto::capability::Capability;
use cairn_proto::card::DeviceCard;
use cairn_proto::codec::Reader;
use cairn_testkit::samples::{CLUSTER, CREDENTIAL, capability, card};
use cairn_trust::tls::{ServerIdentity, client_config, server_config};
use cairn_trust::{Credential, Identity};
use cairn_wire::outbox::Outbox;
use cairn_wire::tls::{Encryption, RecordBuffer, Tls, TlsError};

use super::Target;

/// Maximum number of rounds of one TLS session. In each round both ends send.
const ROUNDS_MAX: usize = 12;

static IDENTITY: LazyLock<Identity> = LazyLock::new(|| Identity::new(&CREDENTIAL));

pub(super) const TARGETS: &[Target] = &[
    Target {
        name: "capability",
        what: "capabilities and their signatures",
        cost: 50,
        corpus: || vec![encoded(|out| capability().encode(out))],
        fix_checksums: |_| (),
        run: |input| {
            if let Ok(read) = Capability::decode(&mut Reader::new(input)) {
                assert!(input.starts_with(&encoded(|out| read.encode(out))), "one encoding");
                assert_eq!(read.is_valid(&CREDENTIAL.roots, CLUSTER), read == capability());
            }
        },
    },
    Target {
        name: "device-card",
        what: "device cards and their signatures",
        cost: 50,
        corpus: || vec![encoded(|out| card().encode(out))],
        fix_checksums: |_| (),
        run: |input| {
            if let Ok(read) = DeviceCard::decode(&mut Reader::new(input)) {
                assert!(input.starts_with(&encoded(|out| read.encode(out))), "one encoding");
                assert_eq!(read.is_valid(&CREDENTIAL.roots, CLUSTER), read == card());
            }
        },
    },
    Target {
        name: "credential",
        what: "credential files",
        cost: 20,
        corpus: || vec![CREDENTIAL.text().as_bytes().to_vec()],
        fix_checksums: |_| (),
        run: |input| {
            if let Ok(read) = Credential::parse(input) {
                assert_eq!(read.owner(), CREDENTIAL.owner());
                let again = Credential::parse(read.text().as_bytes()).expect("what was written can be read");
                assert_eq!(*again.text(), *read.text());
            }
        },
    },
    Target {
        name: "tls",
        what: "a TLS session whose bytes arrive in pieces, some of them changed",
        cost: 500,
        corpus: || vec![[9, 7, 0, 0].repeat(8), [200, 255, 0, 0].repeat(6), [0; 4].repeat(6)],
        fix_checksums: |_| (),
        run: run_tls,
    },
];

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&mut bytes);
    bytes
}

/// One end of a TLS session, with all plaintext that it has sent and received.
#[derive(Default)]
struct End {
    wire: Encryption,
    plain: Outbox,
    sent: Vec<u8>,
    received: Vec<u8>,
}

impl End {
    /// Queues `count` bytes of plaintext, and returns the bytes for the socket.
    fn send(&mut self, count: usize) -> Vec<u8> {
        let more: Vec<u8> = (self.sent.len()..).take(count).map(|at| (at % 251) as u8).collect();
        self.sent.extend(&more);
        self.plain.push(more.into());
        let mut bytes = Vec::new();
        while self.wire.has_output(&self.plain) {
            let sent = self.wire.send(&mut self.plain, |slices| {
                std::io::Write::write_vectored(&mut bytes, slices)
            });
            sent.expect("a session that has failed is not used again");
        }
        bytes
    }

    fn receive(&mut self, bytes: &[u8], piece_bytes: usize) -> Result<(), TlsError> {
        let Encryption::Tls(tls) = &mut self.wire else {
            unreachable!("both ends speak TLS")
        };
        let mut records = RecordBuffer::new(piece_bytes);
        let mut buffer = [0; 1000];
        for piece in bytes.chunks(piece_bytes) {
            records.spare_buffer()[..piece.len()].copy_from_slice(piece);
            records.received(piece.len());
            while let count @ 1.. = tls.read(&mut records, buffer.split_at_mut(piece_bytes % 1000).into())? {
                self.received.extend(&buffer[..count]);
            }
        }
        Ok(())
    }
}

/// Runs a TLS session as `script` directs. The input is a script rather than raw TLS bytes, because the keys differ in
/// every session. Each step has four bytes: how much one end sends, the size of the pieces in which that arrives, a
/// kind of corruption, and its position.
fn run_tls(script: &[u8]) {
    let key = IDENTITY.key();
    let client = Tls::client(client_config(
        &IDENTITY,
        &key,
        ServerIdentity::Keys(vec![key.fingerprint]),
    ));
    let mut ends = [client, Tls::server(server_config(&key))].map(|tls| End {
        wire: Encryption::Tls(Box::new(tls.renewing_keys_after(2))),
        ..End::default()
    });
    let mut is_harmed = false;
    let steps = script
        .as_chunks::<4>()
        .0
        .iter()
        .take(2 * ROUNDS_MAX)
        .chain([&[0, 99, 0, 0]; 4]);
    for (step, from) in steps.zip([0, 1].into_iter().cycle()) {
        let mut bytes = ends[from].send(usize::from(step[0]) * 97);
        let at = bytes.len() * usize::from(step[3]) / 256;
        if step[2] > 0 && !bytes.is_empty() {
            is_harmed = true;
            match step[2] % 4 {
                0 => bytes.truncate(at),
                1 => bytes[at] ^= step[2],
                2 => bytes.extend_from_within(at..),
                _ => bytes.rotate_left(at),
            }
        }
        let outcome = ends[1 - from].receive(&bytes, usize::from(step[1]).pow(2) + 1);
        assert!(ends[from].sent.starts_with(&ends[1 - from].received), "forged bytes");
        if let Err(error) = outcome {
            return assert!(is_harmed, "{error}");
        }
    }
    let is_whole = ends[0].sent == ends[1].received && ends[1].sent == ends[0].received;
    assert!(is_harmed || is_whole, "bytes are missing");
}
