//! Sends and receives vhost-user messages, with their attached file descriptors, on a hypervisor's control socket.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use cairn_client::driver::socket::Stream;
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

use super::connection::EndReason;
use crate::vhost::protocol::limits::{FILES_MAX, PAYLOAD_BYTES_MAX};
use crate::vhost::protocol::{HEADER_BYTES, Header, Message, ProtocolViolation};

/// A vhost-user control socket and the partially received message.
pub(super) struct Channel {
    pub(super) stream: Stream,
    bytes: [u8; HEADER_BYTES + PAYLOAD_BYTES_MAX],
    filled: usize,
    files: Vec<OwnedFd>,
}

impl Channel {
    pub(super) fn new(stream: Stream) -> Channel {
        Channel {
            stream,
            bytes: [0; HEADER_BYTES + PAYLOAD_BYTES_MAX],
            filled: 0,
            files: Vec::new(),
        }
    }

    /// Returns the next message, or `None` if it is still incomplete. Never reads past the message's end, so file
    /// descriptors stay with the message that carried them.
    pub(super) fn receive(&mut self) -> Result<Option<(Header, Message, Vec<OwnedFd>)>, EndReason> {
        if !self.fill(HEADER_BYTES)? {
            return Ok(None);
        }
        let header = Header::decode(&self.bytes)?;
        let end = HEADER_BYTES + header.payload_bytes;
        if !self.fill(end)? {
            return Ok(None);
        }
        self.filled = 0;
        let message = Message::decode(header, &self.bytes[HEADER_BYTES..end], self.files.len())?;
        Ok(Some((header, message, std::mem::take(&mut self.files))))
    }

    fn fill(&mut self, end: usize) -> Result<bool, EndReason> {
        while self.filled < end {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
            let mut beside = RecvAncillaryBuffer::new(&mut space);
            let mut into = [IoSliceMut::new(&mut self.bytes[self.filled..end])];
            match recvmsg(&self.stream, &mut into, &mut beside, RecvFlags::CMSG_CLOEXEC).map(|got| got.bytes) {
                Ok(0) | Err(Errno::CONNRESET) => return Err(EndReason::Closed),
                Ok(count) => self.filled += count,
                Err(Errno::AGAIN) => return Ok(false),
                Err(Errno::INTR) => {}
                Err(error) => return Err(io::Error::from(error).into()),
            }
            for message in beside.drain() {
                if let RecvAncillaryMessage::ScmRights(files) = message {
                    self.files.extend(files);
                }
            }
            if self.files.len() > FILES_MAX {
                return Err(ProtocolViolation("a message carries too many file descriptors").into());
            }
        }
        Ok(true)
    }
}

/// Sends a complete message without blocking. A hypervisor reads each reply before its next request, so the socket
/// buffer has space.
pub(super) fn send(socket: impl AsFd, bytes: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut beside = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() {
        beside.push(SendAncillaryMessage::ScmRights(files));
    }
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    match sendmsg(socket, &[IoSlice::new(bytes)], &mut beside, flags)? {
        count if count == bytes.len() => Ok(()),
        _ => Err(io::ErrorKind::WriteZero.into()),
    }
}
