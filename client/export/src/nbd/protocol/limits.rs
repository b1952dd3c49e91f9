//! Limits of the NBD server.

use cairn_client::driver::limits::LISTED_VOLUMES_MAX;
use cairn_client::volume::api::OP_BYTES_MAX;
use cairn_proto::limits::{BLOCK_BYTES, VOLUME_NAME_BYTES_MAX};

/// Maximum size in bytes of a handshake option's data that is parsed. A longer option is skipped and rejected.
pub const OPTION_BYTES_MAX: u32 = 16 << 10;
/// Maximum size in bytes of an oversized handshake option's data that the server reads and discards in order to reject
/// the option. A longer option closes the connection.
pub const OPTION_SKIP_BYTES_MAX: u32 = 1 << 20;
/// Maximum number of options in one handshake.
pub const OPTIONS_MAX: u32 = 4096;
/// Maximum length in bytes of a string in the NBD protocol.
pub const STRING_BYTES_MAX: usize = 4096;
/// Maximum length in bytes of an export name: a volume name, `@`, and a snapshot name.
pub const EXPORT_NAME_BYTES_MAX: usize = 2 * VOLUME_NAME_BYTES_MAX + 1;
/// Maximum number of metadata contexts that one connection can select.
pub const CONTEXTS_MAX: usize = 8;
/// Maximum number of exports in one response to `NBD_OPT_LIST`.
pub const LISTED_EXPORTS_MAX: usize = LISTED_VOLUMES_MAX;

/// Minimum block size advertised to clients: the smallest addressable unit, in bytes.
pub const BLOCK_BYTES_MIN: u32 = 1;
/// Preferred block size advertised to clients: the smallest write, in bytes, that needs no read-modify-write.
pub const BLOCK_BYTES_PREFERRED: u32 = BLOCK_BYTES as u32;
/// Maximum size in bytes of one read or write.
pub const PAYLOAD_BYTES_MAX: u32 = OP_BYTES_MAX;
/// Minimum range in bytes that is examined for a single-extent (`REQ_ONE`) block status request.
pub const STATUS_WINDOW_BYTES_MIN: u32 = 256 << 10;
/// Maximum range in bytes that is examined for a single-extent (`REQ_ONE`) block status request.
pub const STATUS_WINDOW_BYTES_MAX: u32 = !(STATUS_WINDOW_BYTES_MIN - 1);

/// Maximum number of in-flight requests per connection. At the limit the server stops reading the socket.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 256;
/// Maximum payload bytes per connection in in-flight requests and unsent replies. At the limit the server stops reading
/// the socket.
pub const BYTES_IN_FLIGHT_MAX: u64 = 64 << 20;
/// Maximum number of unsent reply buffers per connection. At the limit the server stops reading the socket.
pub const QUEUED_PIECES_MAX: usize = 1024;
/// Size in bytes of the buffer for input received beyond the request that is being parsed.
pub const READ_AHEAD_BYTES: usize = 16 << 10;

const _: () = assert!(OPTION_BYTES_MAX < OPTION_SKIP_BYTES_MAX);
const _: () = assert!(OPTION_BYTES_MAX as usize >= 2 * STRING_BYTES_MAX);
const _: () = assert!(EXPORT_NAME_BYTES_MAX <= STRING_BYTES_MAX);
const _: () = assert!(PAYLOAD_BYTES_MAX >= 1 << 20);
const _: () = assert!(BYTES_IN_FLIGHT_MAX >= PAYLOAD_BYTES_MAX as u64);
const _: () = assert!(READ_AHEAD_BYTES >= super::wire::REQUEST_BYTES);
