//! Bounds of credentials, and of peers that have not proved who they are.

use std::time::Duration;

/// Bytes of a file with a secret at the most.
pub const SECRET_FILE_BYTES_MAX: usize = 16 << 10;
/// Bytes of a certificate at the most.
pub const CERTIFICATE_BYTES_MAX: usize = 5 << 10;
/// Roots in a credential at the most: two while the root is replaced.
pub const ROOTS_MAX: usize = 2;
/// Replaced roots that a cluster remembers at the most. So often its root can be replaced.
pub const FORMER_ROOTS_MAX: usize = 128;
/// Revoked keys that a process remembers at the most. It keeps those of former roots until it ends.
pub const REVOKED_KNOWN_MAX: usize = cairn_proto::keys::REVOKED_KEYS_MAX * (FORMER_ROOTS_MAX + 1);

/// Bytes that an unauthenticated peer may send.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 8 << 10;
/// How long an unauthenticated peer may stay.
pub const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(5);
/// Unauthenticated peers at one port at the most.
pub const UNAUTHENTICATED_MAX: usize = 512;
/// Unauthenticated peers from one address at one port at the most.
pub const UNAUTHENTICATED_PER_ADDRESS_MAX: usize = 128;

// The rest of a handshake must fit beside the certificate.
const _: () = assert!(CERTIFICATE_BYTES_MAX + (3 << 10) <= UNAUTHENTICATED_BYTES_MAX);
