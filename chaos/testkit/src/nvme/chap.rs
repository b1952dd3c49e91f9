//! The host's side of one-way DH-HMAC-CHAP with the NULL Diffie-Hellman group (Base Specification, section 8.13.5).

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::hmac;

use super::{Command, ConnectOptions, Error, Queue, put};

/// Dword 10 of Authentication Send and Receive.
const SECURITY_PROTOCOL: u32 = 0xe901_0100;
const RECEIVE_BYTES: usize = 4096;
const TRANSACTION: [u8; 2] = [0x34, 0x12];

// Each message begins with its type and id.
const CHALLENGE: [u8; 2] = [1, 1];
const REPLY: [u8; 2] = [1, 2];
const SUCCESS: [u8; 2] = [1, 3];
const FAILURE: [u8; 2] = [0, 0xf1];

pub(super) fn authenticate(queue: &mut Queue, options: &ConnectOptions) -> Result<(), Error> {
    let secret = options.secret.as_ref().ok_or(Error::Unauthenticated)?;
    let mut negotiate = [0; 72];
    // One protocol, DH-HMAC-CHAP, with three hash functions and two groups.
    put(&mut negotiate, 7, &[1, 1, 0, 3, 2, 1, 2, 3]);
    // The target of Linux 6.12 rejects an offer of the NULL group alone, although it then selects that group.
    put(&mut negotiate, 42, &[0, 1]);
    let challenge = exchange(queue, &mut negotiate, CHALLENGE)?;
    assert_eq!(challenge[9..12], [0; 3], "only the NULL group is implemented");
    let hash_bytes = usize::from(challenge[6]);
    let signed: [&[u8]; 7] = [
        &challenge[16..][..hash_bytes],
        &challenge[12..16],
        &TRANSACTION,
        b"\0HostHost",
        options.host.as_bytes(),
        b"\0",
        options.subsystem.as_bytes(),
    ];
    let mut reply = vec![0; 16 + 2 * hash_bytes];
    put(&mut reply, 0, &REPLY);
    reply[6] = challenge[6];
    put(
        &mut reply,
        16,
        &sign(challenge[8], &key(secret, &options.host), &signed.concat()),
    );
    exchange(queue, &mut reply, SUCCESS).map(drop)
}

fn exchange(queue: &mut Queue, message: &mut [u8], expected: [u8; 2]) -> Result<Vec<u8>, Error> {
    let command = |kind, bytes: usize| {
        Command::fabrics(kind)
            .dword(10, SECURITY_PROTOCOL)
            .dword(11, bytes as u32)
    };
    put(message, 4, &TRANSACTION);
    queue.execute(command(0x05, message.len()).sending(message))?;
    let response = queue
        .execute(command(0x06, RECEIVE_BYTES).receiving(RECEIVE_BYTES))?
        .data;
    if response[..2] == FAILURE {
        return Err(Error::Unauthenticated);
    }
    assert_eq!([&response[..2], &response[4..6]], [expected, TRANSACTION]);
    Ok(response)
}

/// Derives the key from a secret of the form `DHHC-1:HASH:BASE64:`.
fn key(secret: &str, host: &str) -> Vec<u8> {
    let fields = Vec::from_iter(secret.split(':'));
    let mut key = BASE64_STANDARD.decode(fields[2]).expect("a secret is in Base64");
    let checksum = key.split_off(key.len() - 4);
    assert_eq!(checksum, crc32fast::hash(&key).to_le_bytes());
    match fields[1].parse().expect("a secret names a hash function") {
        0 => key,
        hash => sign(hash, &key, format!("{host}NVMe-over-Fabrics").as_bytes()),
    }
}

fn sign(hash: u8, key: &[u8], message: &[u8]) -> Vec<u8> {
    let algorithm = [hmac::HMAC_SHA256, hmac::HMAC_SHA384, hmac::HMAC_SHA512][usize::from(hash) - 1];
    hmac::sign(&hmac::Key::new(algorithm, key), message).as_ref().to_vec()
}
