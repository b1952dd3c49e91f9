//! The controller's side of DH-HMAC-CHAP, by which a host proves that it knows its secret.
//!
//! Only the host is authenticated, and only the NULL Diffie-Hellman group is offered. The exchange of keys would
//! protect a weak secret from guessing, but a secret has at least 256 random bits.

use cairn_trust::chap::{ChapSecret, hmac_algorithm};
use ring::hmac;

use super::command::Fields;
use super::handshake::ConnectRequest;

const NEGOTIATE: [u8; 2] = [0, 0x00];
const CHALLENGE: [u8; 2] = [1, 0x01];
const REPLY: [u8; 2] = [1, 0x02];
const SUCCESS: [u8; 2] = [1, 0x03];
const FAILURE: [u8; 2] = [0, 0xf1];

const PROTOCOL_ID: u8 = 1;
const NULL_GROUP: u8 = 0;
const HEADER_BYTES: usize = 16;
/// Each connection has one transaction with its own random challenge, so a constant is sufficient.
const SEQUENCE_NUMBER: u32 = 1;

/// The reason of a failure, with the number that explains it to the host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ChapFailure {
    code: u8,
    pub(super) reason: &'static str,
}

const fn failure(code: u8, reason: &'static str) -> ChapFailure {
    ChapFailure { code, reason }
}

pub(super) const WRONG_SECRET: ChapFailure = failure(1, "the host's secret is wrong");
const MALFORMED: ChapFailure = failure(6, "an authentication message is malformed");
const UNEXPECTED: ChapFailure = failure(7, "an authentication message is out of sequence");

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    AwaitNegotiation,
    /// The hash function with this id was chosen.
    SendChallenge(u8),
    AwaitReply(u8),
    SendSuccess(u8),
    SendFailure(ChapFailure),
}

/// One authentication transaction.
pub(super) struct Chap {
    secret: ChapSecret,
    nonce: [u8; 64],
    transaction: u16,
    step: Step,
}

fn algorithm(hash: u8) -> hmac::Algorithm {
    hmac_algorithm(hash).expect("only a known hash function is chosen")
}

fn hash_bytes(hash: u8) -> usize {
    algorithm(hash).digest_algorithm().output_len()
}

impl Chap {
    pub(super) fn new(secret: ChapSecret, nonce: [u8; 64]) -> Chap {
        Chap {
            secret,
            nonce,
            transaction: 0,
            step: Step::AwaitNegotiation,
        }
    }

    /// Processes a message of the host. The host learns of a failure from the next [`response`](Self::response).
    pub(super) fn receive(&mut self, message: &[u8], request: &ConnectRequest) {
        let next = match self.step {
            Step::SendFailure(failure) => Err(failure),
            _ if message.len() < HEADER_BYTES => Err(MALFORMED),
            Step::AwaitNegotiation if message[..2] == NEGOTIATE => self.negotiate(message),
            Step::AwaitReply(hash) if message[..2] == REPLY => self.verify(hash, message, request),
            _ => Err(UNEXPECTED),
        };
        self.step = next.unwrap_or_else(Step::SendFailure);
    }

    fn negotiate(&mut self, message: &[u8]) -> Result<Step, ChapFailure> {
        self.transaction = message.u16_at(4);
        if message[6] != 0 {
            return Err(failure(3, "the host demands TLS, which is not supported"));
        }
        let mut offers = message[8..].as_chunks::<64>().0.iter().take(usize::from(message[7]));
        let offer = offers.find(|offer| offer[0] == PROTOCOL_ID);
        let offer = offer.ok_or(failure(2, "the host does not offer DH-HMAC-CHAP"))?;
        let hashes = offer[4..34].get(..usize::from(offer[2])).ok_or(MALFORMED)?;
        let groups = offer[34..].get(..usize::from(offer[3])).ok_or(MALFORMED)?;
        if !groups.contains(&NULL_GROUP) {
            return Err(failure(5, "the host does not offer the NULL Diffie-Hellman group"));
        }
        let hash = hashes.iter().copied().find(|id| hmac_algorithm(*id).is_some());
        hash.map(Step::SendChallenge)
            .ok_or(failure(4, "the host offers no supported hash function"))
    }

    fn verify(&self, hash: u8, message: &[u8], request: &ConnectRequest) -> Result<Step, ChapFailure> {
        let length = hash_bytes(hash);
        let proof = message[HEADER_BYTES..].get(..length).ok_or(MALFORMED)?;
        if message.u16_at(4) != self.transaction || usize::from(message[6]) != length || message.u16_at(10) != 0 {
            return Err(MALFORMED);
        }
        let signed = [
            &self.nonce[..length],
            &SEQUENCE_NUMBER.to_le_bytes(),
            &self.transaction.to_le_bytes(),
            b"\0HostHost",
            request.host.as_bytes(),
            b"\0",
            request.subsystem.as_bytes(),
        ];
        let key = self.secret.key(algorithm(hash), &request.host);
        hmac::verify(&key, &signed.concat(), proof).map_err(|_| WRONG_SECRET)?;
        match message[8] {
            0 => Ok(Step::SendSuccess(hash)),
            _ => Err(failure(
                1,
                "the host demands a secret of the controller, which has none",
            )),
        }
    }

    /// Returns the next message for the host, and the transaction's result if that message is the last one.
    pub(super) fn response(&mut self) -> (Vec<u8>, Option<Result<(), ChapFailure>>) {
        let mut message = vec![0; HEADER_BYTES];
        message.put(4, self.transaction.to_le_bytes());
        let failure = match self.step {
            Step::SendChallenge(hash) => {
                message.put(0, CHALLENGE);
                message.put(6, [hash_bytes(hash) as u8, 0, hash, NULL_GROUP]);
                message.put(12, SEQUENCE_NUMBER.to_le_bytes());
                message.extend(&self.nonce[..hash_bytes(hash)]);
                self.step = Step::AwaitReply(hash);
                return (message, None);
            }
            Step::SendSuccess(hash) => {
                message.put(0, SUCCESS);
                message[6] = hash_bytes(hash) as u8;
                return (message, Some(Ok(())));
            }
            Step::SendFailure(failure) => failure,
            Step::AwaitNegotiation | Step::AwaitReply(_) => UNEXPECTED,
        };
        message.put(0, FAILURE);
        message.put(6, [1, failure.code]);
        (message, Some(Err(failure)))
    }
}
