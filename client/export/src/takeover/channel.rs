//! The Unix socket between the two processes of a take-over. Each message is a length (`u32`, little-endian) followed
//! by its bytes, and carries at most one file descriptor.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::Message;
use crate::limits::{TAKEOVER_EXIT_PAUSE, TAKEOVER_MESSAGE_BYTES_MAX, TAKEOVER_RESPONSE_DEADLINE};

/// The other process's response to a take-over request: success, or the reason for refusing.
pub(super) type Response = Result<(), String>;

pub(crate) struct Channel(pub(super) UnixStream);

impl Channel {
    /// Checks that the other export process runs as the same user. Even root is rejected, because a later export
    /// process of the normal user could not use files created by root.
    pub(super) fn check_user(&self) -> io::Result<()> {
        match (cairn_wire::local::peer_user(&self.0)?, geteuid().as_raw()) {
            (peer, own) if peer == own => Ok(()),
            (peer, own) => Err(io::Error::other(format!(
                "the other export process runs as user {peer}, and this one as user {own}: start both as the same user"
            ))),
        }
    }

    pub(super) async fn send(&self, message: &Message, mut file: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let body = message.encode();
        let bytes = [&(body.len() as u32).to_le_bytes()[..], &body].concat();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let files = Vec::from_iter(file.take());
            let write = || {
                let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
                let mut beside = SendAncillaryBuffer::new(&mut space);
                if !files.is_empty() {
                    beside.push(SendAncillaryMessage::ScmRights(&files));
                }
                Ok(sendmsg(
                    &self.0,
                    &[IoSlice::new(rest)],
                    &mut beside,
                    SendFlags::NOSIGNAL,
                )?)
            };
            let count = self.0.async_io(Interest::WRITABLE, write).await?;
            rest = &rest[count..];
        }
        Ok(())
    }

    pub(super) async fn receive(&self) -> io::Result<(Message, Option<OwnedFd>)> {
        let mut length = [0; 4];
        let mut file = None;
        self.fill(&mut length, &mut file).await?;
        let length = u32::from_le_bytes(length) as usize;
        if length > TAKEOVER_MESSAGE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a takeover message from the other export process is too long ({length} bytes)"
            )));
        }
        let mut body = vec![0; length];
        self.fill(&mut body, &mut file).await?;
        Ok((Message::decode(&body)?, file))
    }

    async fn fill(&self, bytes: &mut [u8], file: &mut Option<OwnedFd>) -> io::Result<()> {
        let mut filled = 0;
        while filled < bytes.len() {
            let read = || {
                let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
                let mut beside = RecvAncillaryBuffer::new(&mut space);
                let mut into = [IoSliceMut::new(&mut bytes[filled..])];
                let count = recvmsg(&self.0, &mut into, &mut beside, RecvFlags::CMSG_CLOEXEC)?.bytes;
                for message in beside.drain() {
                    if let RecvAncillaryMessage::ScmRights(files) = message {
                        files.for_each(|it| *file = Some(it));
                    }
                }
                Ok(count)
            };
            match self.0.async_io(Interest::READABLE, read).await? {
                0 => return Err(io::Error::other("the other export process exited during the takeover")),
                count => filled += count,
            }
        }
        Ok(())
    }

    /// Sends `message` and waits for the response. After an I/O error or timeout the channel must not be used again.
    pub(super) async fn request(&self, message: Message, file: Option<BorrowedFd<'_>>) -> io::Result<Response> {
        let exchange = async {
            self.send(&message, file).await?;
            self.receive().await
        };
        match timeout(TAKEOVER_RESPONSE_DEADLINE, exchange).await??.0 {
            Message::Ok => Ok(Ok(())),
            Message::Refused(why) => Ok(Err(why)),
            _ => Err(out_of_order()),
        }
    }

    /// Like `request`, but turns a refusal into an error, which aborts the take-over.
    pub(super) async fn request_or_abort(&self, message: Message, file: Option<BorrowedFd<'_>>) -> io::Result<()> {
        self.request(message, file).await?.map_err(io::Error::other)
    }

    pub(super) async fn respond(&self, response: Response) -> io::Result<()> {
        self.send(&response.map_or_else(Message::Refused, |()| Message::Ok), None)
            .await
    }

    /// Waits until the other process closes the channel, which means that it no longer serves anything (TK4).
    pub(super) async fn closed(&self) {
        while self.fill(&mut [0; 64], &mut None).await.is_ok() {}
    }

    /// Kills the peer process unless it exits promptly, and waits until it is gone. While its socket is open, its
    /// process id cannot have been reused.
    pub(super) async fn kill_peer(&self) {
        if timeout(TAKEOVER_EXIT_PAUSE, self.closed()).await.is_err()
            && let Some(process) = cairn_wire::local::peer_process(&self.0).and_then(|it| Pid::from_raw(it as i32))
        {
            let _ = kill_process(process, Signal::KILL);
        }
        self.closed().await;
        tokio::time::sleep(TAKEOVER_EXIT_PAUSE).await;
    }
}

pub(super) fn out_of_order() -> io::Error {
    io::Error::other("unexpected message from the other export process during the takeover")
}
