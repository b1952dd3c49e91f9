use cairn_proto::ids::ClusterId;
use cairn_proto::keys::ClusterKey;
use cairn_trust::tls::{ServerIdentity, client_config, server_config};
use cairn_trust::{Authority, Claims, Identity, Role};
use proptest::prelude::*;

use super::*;

/// One end of a session, with the plaintext that it has received.
struct End {
    wire: Encryption,
    plain: Outbox,
    received: Vec<u8>,
}

impl End {
    fn new(tls: Tls) -> End {
        End {
            wire: Encryption::Tls(Box::new(tls.renewing_keys_after(3))),
            plain: Outbox::default(),
            received: Vec::new(),
        }
    }

    /// Sends to a socket that has room for `room` bytes, and returns what it has accepted.
    fn send(&mut self, room: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        let result = self.wire.send(&mut self.plain, |slices| {
            slices.iter().for_each(|slice| bytes.extend_from_slice(slice));
            bytes.truncate(room);
            match bytes.len() {
                0 => Err(io::ErrorKind::WouldBlock.into()),
                count => Ok(count),
            }
        });
        assert_eq!(result.unwrap_or(0), bytes.len());
        bytes
    }

    /// Completes an asynchronous write of up to `room` bytes, and returns them.
    fn send_lent(&mut self, room: usize) -> Vec<u8> {
        let mut bytes = self.wire.lend_front(&self.plain, usize::MAX).concat();
        assert!(bytes.len() <= RECORD_BYTES_MAX + 256, "only one record is copied");
        bytes.truncate(room);
        self.wire.advance(&mut self.plain, bytes.len());
        bytes
    }

    fn receive(&mut self, bytes: &[u8]) {
        let Encryption::Tls(tls) = &mut self.wire else {
            unreachable!("both ends use TLS")
        };
        let mut records = RecordBuffer::new(bytes.len());
        records.spare_buffer().copy_from_slice(bytes);
        records.received(bytes.len());
        let mut buffer = vec![0; RECORD_BYTES_MAX];
        while let count @ 1.. = tls.read(&mut records, [&mut buffer, &mut []]).unwrap() {
            self.received.extend_from_slice(&buffer[..count]);
        }
    }
}

/// Returns a client and a server that have completed their handshake.
fn connect() -> (End, End) {
    let authority = Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32]));
    let identity = Identity::new(&authority.issue(&Claims::new("node", &[Role::Node]), &[]));
    let key = identity.key();
    let expected = ServerIdentity::Keys(vec![key.fingerprint]);
    let mut client = End::new(Tls::client(client_config(&identity, &key, expected)));
    let mut server = End::new(Tls::server(server_config(&key)));
    while client.wire.has_output(&client.plain) {
        server.receive(&client.send(usize::MAX));
        client.receive(&server.send(usize::MAX));
    }
    (client, server)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn plaintext_arrives_in_order_however_the_socket_accepts_its_records(
        lengths in prop::collection::vec(prop_oneof![1usize..200, 1usize..150_000], 1..12),
        writes in prop::collection::vec((any::<bool>(), prop_oneof![Just(0usize), 1usize..40_000]), 1..9),
    ) {
        let (mut client, mut server) = connect();
        let mut expected = Vec::new();
        for length in lengths {
            let piece: Vec<u8> = (expected.len()..).take(length).map(|at| (at % 251) as u8).collect();
            expected.extend_from_slice(&piece);
            client.plain.push(piece.into());
        }
        for (is_lent, room) in writes.iter().chain(&[(false, 20_000)]).cycle() {
            prop_assert_eq!(client.wire.has_output(&client.plain), client.wire.unsent_bytes(&client.plain) > 0);
            if !client.wire.has_output(&client.plain) {
                break;
            }
            server.receive(&if *is_lent { client.send_lent(*room) } else { client.send(*room) });
        }
        prop_assert!(server.received == expected);
    }
}

#[test]
fn full_socket_bounds_ciphertext_and_discard_clears_it() {
    let (mut client, _server) = connect();
    let total = 4 * SEALED_BYTES_MAX;
    client.plain.push(vec![7; total].into());
    for _ in 0..8 {
        assert!(client.send(0).is_empty());
    }
    assert_eq!(client.plain.bytes() as usize, total - SEALED_BYTES_MAX);
    assert_eq!(client.wire.unsent_bytes(&client.plain) as usize, total);
    assert_eq!(client.send_lent(5).len(), 5);
    client.wire.discard(&mut client.plain);
    assert!(!client.wire.has_output(&client.plain));
    assert_eq!(client.wire.unsent_bytes(&client.plain), 0);
}
