//! Encryption of a volume's 4 KiB blocks with XTS-AES-256, as defined by IEEE 1619.

use std::fmt;
use std::sync::Arc;

use aes::cipher::{BlockCipherDecrypt as _, BlockCipherEncrypt as _, KeyInit as _};
use aes::{Aes256, Aes256Enc, Block};
use cairn_proto::limits::BLOCK_BYTES;
use zeroize::Zeroizing;

/// AES block size in bytes.
const WORD_BYTES: usize = 16;
/// Reduction polynomial of the XTS field GF(2¹²⁸): x¹²⁸ = x⁷ + x² + x + 1.
const REDUCTION: u128 = 0x87;

/// The data encryption key of one volume. Copies made with `clone` share the key material, which is wiped when the last
/// copy is dropped. Equality is by identity: only such copies compare equal.
#[derive(Clone)]
pub struct VolumeKey(Arc<ExpandedKey>);

struct ExpandedKey {
    bytes: Zeroizing<[u8; VolumeKey::BYTES]>,
    data: Aes256,
    tweak: Aes256Enc,
}

impl VolumeKey {
    /// Size in bytes of an XTS key, which consists of two AES-256 keys.
    pub const BYTES: usize = 64;

    /// Creates a key from `bytes`, which must be random.
    pub fn new(bytes: &[u8; VolumeKey::BYTES]) -> VolumeKey {
        let (halves, _) = bytes.as_chunks::<32>();
        VolumeKey(Arc::new(ExpandedKey {
            bytes: Zeroizing::new(*bytes),
            data: Aes256::new((&halves[0]).into()),
            tweak: Aes256Enc::new((&halves[1]).into()),
        }))
    }

    pub(crate) fn bytes(&self) -> &[u8; VolumeKey::BYTES] {
        &self.0.bytes
    }

    /// Encrypts one block into `out`. `number` is the block's index in its volume and serves as the XTS tweak.
    pub fn encrypt(&self, number: u64, plain: &[u8; BLOCK_BYTES], out: &mut [u8; BLOCK_BYTES]) {
        self.xts(number, plain, out, |aes_blocks| self.0.data.encrypt_blocks(aes_blocks));
    }

    /// Decrypts the block with index `number` into `out`. A wrong key or index is not detected and yields garbage.
    pub fn decrypt(&self, number: u64, encrypted: &[u8; BLOCK_BYTES], out: &mut [u8; BLOCK_BYTES]) {
        self.xts(number, encrypted, out, |aes_blocks| {
            self.0.data.decrypt_blocks(aes_blocks)
        });
    }

    /// Applies XTS to one block: XORs each 16-byte word with its tweak mask, runs `cipher`, and XORs again. All words
    /// are passed in one call so that AES can process several in parallel.
    fn xts(&self, number: u64, input: &[u8; BLOCK_BYTES], out: &mut [u8; BLOCK_BYTES], cipher: impl Fn(&mut [Block])) {
        let mut first = Block::from(u128::from(number).to_le_bytes());
        self.0.tweak.encrypt_block(&mut first);
        let mut mask = u128::from_le_bytes(first.into());
        let mut masks = [0; BLOCK_BYTES];
        for word in masks.as_chunks_mut::<WORD_BYTES>().0 {
            *word = mask.to_le_bytes();
            // Multiply by x without branching on the secret top bit.
            mask = (mask << 1) ^ ((mask.cast_signed() >> 127).cast_unsigned() & REDUCTION);
        }
        for ((out, input), mask) in out.iter_mut().zip(input).zip(&masks) {
            *out = input ^ mask;
        }
        cipher(Block::slice_as_chunks_mut(out).0);
        for (out, mask) in out.iter_mut().zip(&masks) {
            *out ^= mask;
        }
    }
}

impl PartialEq for VolumeKey {
    fn eq(&self, other: &VolumeKey) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for VolumeKey {}

impl fmt::Debug for VolumeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VolumeKey(secret)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
        (0..text.len()).step_by(2).map(byte).collect()
    }

    /// XTS encrypts a short data unit of whole words like the start of a long one.
    #[test]
    fn block_prefixes_match_nist_vectors() {
        let vectors: Vec<&str> = include_str!("xts-vectors.txt").split("\n\n").skip(1).collect();
        assert_eq!(vectors.len(), 12);
        for vector in vectors {
            let lines: Vec<&str> = vector.lines().collect();
            let key = VolumeKey::new(&hex(&lines[..2].concat()).try_into().unwrap());
            let number = lines[2].parse().unwrap();
            let plain = hex(lines[3]);
            let encrypted = hex(lines[4]);
            let mut block = [0; BLOCK_BYTES];
            let mut out = [0; BLOCK_BYTES];
            block[..plain.len()].copy_from_slice(&plain);
            key.encrypt(number, &block, &mut out);
            assert_eq!(out[..plain.len()], encrypted);
            block[..plain.len()].copy_from_slice(&encrypted);
            key.decrypt(number, &block, &mut out);
            assert_eq!(out[..plain.len()], plain);
        }
    }

    /// Key, content and numbers are those of the vectors 10 and 14 of IEEE 1619. The digests are of what OpenSSL 3.0
    /// makes of eight times that content.
    #[test]
    fn full_blocks_match_openssl() {
        let key = hex("2718281828459045235360287471352662497757247093699959574966967627\
                       3141592653589793238462643383279502884197169399375105820974944592");
        let key = VolumeKey::new(&key.try_into().unwrap());
        let plain = std::array::from_fn(|at| at as u8);
        let vectors = [
            (
                0xff,
                "1c3b3a102f770386e4836c99e370cf9b",
                "d74aad83ceba041c9697f0cd1a0f94a1efd98cb9740ce630724e964be6b85436",
            ),
            (
                0xff_ffff_ffff,
                "64497e5a831e4a932c09be3e5393376d",
                "b32997818ba24404221b00bd0a4d3b85606aadb3488d22a118d2f7cd94364691",
            ),
        ];
        for (number, start, digest) in vectors {
            let mut encrypted = [0; BLOCK_BYTES];
            let mut again = [0; BLOCK_BYTES];
            key.encrypt(number, &plain, &mut encrypted);
            assert_eq!(encrypted[..WORD_BYTES], hex(start));
            assert_eq!(
                ring::digest::digest(&ring::digest::SHA256, &encrypted).as_ref(),
                hex(digest)
            );
            key.decrypt(number, &encrypted, &mut again);
            assert_eq!(again, plain);
        }
    }
}
