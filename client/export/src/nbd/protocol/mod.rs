//! The server side of the Network Block Device protocol, as state machines without I/O: bytes go in, and actions and
//! bytes come out.
//!
//! Based on the protocol specification (`doc/proto.md` of the NBD project). Supports the fixed newstyle handshake,
//! simple and structured replies, and the metadata contexts `base:allocation` and `qemu:dirty-bitmap:NAME`. Integers
//! are big-endian.
//!
//! Reading order: [`handshake`] runs until an export is selected. Then [`transmission`] turns requests into
//! [`VolumeOp`](cairn_client::volume::api::VolumeOp)s and their results into replies. `options`, `request` and `reply`
//! implement the message formats, `wire` has the constants, and [`limits`] the limits.
//!
//! Deliberately not supported: oldstyle negotiation, extended headers, `NBD_CMD_CACHE`.

mod contexts;
pub mod handshake;
pub mod limits;
mod options;
mod reply;
mod request;
pub mod transmission;
mod wire;

pub use contexts::{Bitmap, Context};
pub use handshake::{CloseReason, ExportInfo, Handshake, HandshakeAction, Negotiated, Refusal, TlsMode};
pub use transmission::{Input, RequestToken, Transmission, TransmissionLimits};
pub(crate) use wire::export_flag;
