//! Limits on credentials and on unauthenticated peers.

use std::time::Duration;

/// Maximum size in bytes of a file that contains a secret.
pub const SECRET_FILE_BYTES_MAX: usize = 16 << 10;
/// Maximum size in bytes of a certificate.
pub const CERTIFICATE_BYTES_MAX: usize = 5 << 10;
/// Maximum number of root keys in a credential. There are two while the root is being replaced.
pub const ROOTS_MAX: usize = 2;
/// Maximum number of replaced root keys that a cluster remembers. This limits how often its root can be replaced.
pub const FORMER_ROOTS_MAX: usize = 128;
/// Maximum number of revoked keys that a process remembers. Keys revoked under former roots are kept until the process
/// exits.
pub const REVOKED_KNOWN_MAX: usize = cairn_proto::keys::REVOKED_KEYS_MAX * (FORMER_ROOTS_MAX + 1);

/// Maximum number of bytes that a peer may send before it is authenticated.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 8 << 10;
/// Timeout for a new connection to authenticate.
pub const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of unauthenticated connections per listening port.
pub const UNAUTHENTICATED_MAX: usize = 512;
/// Maximum number of unauthenticated connections from one IP address, per listening port.
pub const UNAUTHENTICATED_PER_ADDRESS_MAX: usize = 128;

/// Minimum length of a password in characters.
pub const PASSWORD_CHARS_MIN: usize = 12;
/// Maximum length of a password in bytes, so that a form with three passwords fits into an unauthenticated request.
pub const PASSWORD_BYTES_MAX: usize = 256;
/// Time in which a throttled name or address may make one more attempt to sign in.
pub const FAILED_SIGN_IN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of names or addresses whose failed sign-ins a process remembers.
pub const THROTTLED_SUBJECTS_MAX: usize = 4096;

// The rest of a handshake must fit beside the certificate.
const _: () = assert!(CERTIFICATE_BYTES_MAX + (3 << 10) <= UNAUTHENTICATED_BYTES_MAX);
