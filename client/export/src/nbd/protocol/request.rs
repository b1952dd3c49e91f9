//! Parses and validates NBD request headers, and translates them into volume operations.

use bytes::Bytes;
use cairn_client::volume::api::VolumeOp;

use super::handshake::{ExportInfo, Negotiated};
use super::limits::{BLOCK_BYTES_PREFERRED, PAYLOAD_BYTES_MAX};
use super::wire::{Errno, REQUEST_BYTES, REQUEST_MAGIC, command, command_flag};

/// The 28-byte header of an NBD request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RequestHeader {
    pub(super) magic: u32,
    pub(super) flags: u16,
    pub(super) command: u16,
    pub(super) cookie: u64,
    pub(super) offset: u64,
    pub(super) length: u32,
}

impl RequestHeader {
    pub(super) fn parse(bytes: &[u8; REQUEST_BYTES]) -> RequestHeader {
        let [m0, m1, m2, m3, f0, f1, t0, t1, rest @ ..] = *bytes;
        let [
            c0,
            c1,
            c2,
            c3,
            c4,
            c5,
            c6,
            c7,
            o0,
            o1,
            o2,
            o3,
            o4,
            o5,
            o6,
            o7,
            length @ ..,
        ] = rest;
        RequestHeader {
            magic: u32::from_be_bytes([m0, m1, m2, m3]),
            flags: u16::from_be_bytes([f0, f1]),
            command: u16::from_be_bytes([t0, t1]),
            cookie: u64::from_be_bytes([c0, c1, c2, c3, c4, c5, c6, c7]),
            offset: u64::from_be_bytes([o0, o1, o2, o3, o4, o5, o6, o7]),
            length: u32::from_be_bytes(length),
        }
    }

    pub(super) fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    /// Validates the request and returns its volume operation, `None` if there is nothing to do, or the error to reply
    /// with. A write is returned without its data, which has not been received yet.
    pub(super) fn plan(&self, negotiated: &Negotiated) -> Result<Option<VolumeOp>, RequestError> {
        self.check_flags(negotiated)?;
        let export = negotiated.info;
        if self.command == command::FLUSH {
            return match (self.offset, self.length) {
                (0, 0) => Ok(Some(VolumeOp::Flush)),
                _ => Err(refused(
                    Errno::Invalid,
                    "a flush request must have offset 0 and length 0",
                )),
            };
        }
        if self.length == 0 {
            // The specification leaves zero-length requests undefined. Treat them as no-ops, except for block status,
            // which has nothing to report.
            return match self.command {
                command::BLOCK_STATUS => Err(refused(
                    Errno::Invalid,
                    "a block status request must have a non-zero length",
                )),
                _ => Ok(None),
            };
        }
        let writes = matches!(self.command, command::WRITE | command::TRIM | command::WRITE_ZEROES);
        if writes && export.read_only {
            return Err(refused(Errno::Perm, "the export is read-only"));
        }
        self.check_range(export)?;
        let offset = self.offset;
        let length = u64::from(self.length);
        Ok(Some(match self.command {
            command::READ if self.length > PAYLOAD_BYTES_MAX => {
                let errno = if negotiated.structured {
                    Errno::Overflow
                } else {
                    Errno::Invalid
                };
                return Err(refused(errno, "the read request exceeds the maximum of 32 MiB"));
            }
            command::WRITE if self.length > PAYLOAD_BYTES_MAX => {
                return Err(refused(
                    Errno::Invalid,
                    "the write request exceeds the maximum of 32 MiB",
                ));
            }
            command::READ => VolumeOp::Read {
                offset,
                length: self.length,
            },
            command::WRITE => VolumeOp::Write {
                offset,
                data: Bytes::new(),
            },
            command::TRIM => VolumeOp::Discard { offset, length },
            command::WRITE_ZEROES => {
                if self.has(command_flag::FAST_ZERO) && !is_block_aligned(offset, length, export.size) {
                    // Zeroing whole blocks is one run-length record, but partial blocks need a read-modify-write.
                    return Err(refused(
                        Errno::NotSupported,
                        "fast zeroing is only supported for whole 4096-byte blocks",
                    ));
                }
                VolumeOp::WriteZeroes {
                    offset,
                    length,
                    may_discard: !self.has(command_flag::NO_HOLE),
                }
            }
            _ => VolumeOp::BlockStatus { offset, length },
        }))
    }

    /// Rejects unknown commands, and flags that are not valid for the command.
    fn check_flags(&self, negotiated: &Negotiated) -> Result<(), RequestError> {
        let allowed = match self.command {
            command::READ if negotiated.structured => command_flag::DF,
            command::READ | command::WRITE | command::FLUSH | command::TRIM => 0,
            command::WRITE_ZEROES => command_flag::NO_HOLE | command_flag::FAST_ZERO,
            command::BLOCK_STATUS if !negotiated.contexts.is_empty() => command_flag::REQ_ONE,
            command::BLOCK_STATUS => {
                return Err(refused(
                    Errno::Invalid,
                    "block status was requested, but no NBD metadata context was negotiated",
                ));
            }
            _ => return Err(refused(Errno::Invalid, "unknown NBD command")),
        };
        match self.flags & !(allowed | command_flag::FUA) {
            0 => Ok(()),
            _ => Err(refused(
                Errno::Invalid,
                "an NBD command flag is unknown or not valid for this command",
            )),
        }
    }

    fn check_range(&self, export: ExportInfo) -> Result<(), RequestError> {
        if self
            .offset
            .checked_add(self.length.into())
            .is_none_or(|end| end > export.size)
        {
            let errno = match self.command {
                command::WRITE | command::WRITE_ZEROES => Errno::NoSpace,
                _ => Errno::Invalid,
            };
            return Err(refused(errno, "the request goes past the end of the export"));
        }
        Ok(())
    }
}

/// Appends to `out` a request that is equivalent to the one from which `op` was made.
pub(super) fn encode_write(cookie: u64, op: &VolumeOp, out: &mut Vec<u8>) {
    let (flags, command, offset, length, payload) = match *op {
        VolumeOp::Write { offset, ref data } => (0, command::WRITE, offset, data.len() as u64, &data[..]),
        VolumeOp::WriteZeroes {
            offset,
            length,
            may_discard,
        } => {
            let flags = if may_discard { 0 } else { command_flag::NO_HOLE };
            (flags, command::WRITE_ZEROES, offset, length, &[][..])
        }
        _ => unreachable!("only writes and zeroes wait for free space"),
    };
    out.extend(REQUEST_MAGIC.to_be_bytes());
    out.extend(flags.to_be_bytes());
    out.extend(command.to_be_bytes());
    out.extend(cookie.to_be_bytes());
    out.extend(offset.to_be_bytes());
    out.extend((length as u32).to_be_bytes());
    out.extend_from_slice(payload);
}

/// An error found by validating a request, before it reaches the volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RequestError {
    pub(super) errno: Errno,
    pub(super) message: &'static str,
}

fn refused(errno: Errno, message: &'static str) -> RequestError {
    RequestError { errno, message }
}

fn is_block_aligned(offset: u64, length: u64, size: u64) -> bool {
    let block = u64::from(BLOCK_BYTES_PREFERRED);
    let end = offset + length;
    offset.is_multiple_of(block) && (end.is_multiple_of(block) || end == size)
}
