//! Bounds of the TLS layer.

/// Bytes of plaintext in one TLS record at the most (RFC 8446, section 5.1).
pub const RECORD_BYTES_MAX: usize = 16 << 10;
/// Bytes of plaintext that are encrypted in one step at the most.
pub const SEAL_BYTES_MAX: usize = 3 * RECORD_BYTES_MAX;
/// Pieces of plaintext that are encrypted in one step at the most.
pub const SEAL_PIECES_MAX: usize = 32;
/// Bytes that one connection encrypts ahead of its socket at the most.
pub const SEALED_BYTES_MAX: usize = 256 << 10;
/// Encrypted bytes that one system call receives from a known peer at the most.
pub const RECEIVE_BYTES_MAX: usize = 128 << 10;
/// Records after which clients and devices renew their traffic keys. AES-GCM allows 2²⁴. Renewal is cheap, and with
/// this bound every test under load runs the code for it.
pub const RECORDS_PER_KEY: usize = 1 << 10;

const _: () = assert!(SEAL_BYTES_MAX <= SEALED_BYTES_MAX);
/// Devices whose names a process keeps for its log.
pub const DEVICE_NAMES_MAX: usize = 65_536;
/// The longest such name.
pub const DEVICE_NAME_CHARS_MAX: usize = 120;
