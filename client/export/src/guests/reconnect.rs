//! Reconnects hot-plugged vhost-user disks. libvirt 9.0 drops the `reconnect` option of such a disk, so after a
//! disconnect its guest would wait forever.
//!
//! The export sends `reconnect PROCESS PATH` to the `cairn-libvirt` service. The service replies `n` if the domain has
//! no such disk. Otherwise it replies `y` and passes its end of the same connection to QEMU.

use std::io;

use cairn_client::driver::has_guest_ended;
use cairn_client::driver::socket::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use super::roster::DomainProcess;
use crate::control::{SocketOp, send_socket_request};
use crate::limits::{PROCESS_LOOK_PAUSE, RECONNECT_DEADLINE};
use crate::shared::ExportState;

pub(super) async fn run(export: &ExportState) {
    if export.config.libvirt.is_none() {
        return;
    }
    loop {
        while let Some((socket, link)) = export.roster.next_broken_link() {
            let result = timeout(RECONNECT_DEADLINE, reconnect(export, &socket, link)).await;
            match result.unwrap_or_else(|late| Err(late.into())) {
                Ok(true) => tracing::info!(socket, "libvirt is reconnecting the VM's disk"),
                Ok(false) => export.roster.forget_link(&socket, link),
                Err(error) => {
                    tracing::warn!(
                        socket, %error,
                        "can't reconnect a VM's disk through libvirt, so it may be disconnected: see `journalctl -t \
                         cairn-libvirt`"
                    )
                }
            }
        }
        sleep(PROCESS_LOOK_PAUSE).await;
    }
}

/// Gives QEMU a new connection for the vhost-user socket named `socket`, through the `cairn-libvirt` helper service.
/// Returns false if the libvirt domain `link` has exited or no longer has the disk.
async fn reconnect(export: &ExportState, socket: &str, link: DomainProcess) -> io::Result<bool> {
    let (Some(libvirt), Some(sockets)) = (&export.config.libvirt, export.vhost_sockets.get()) else {
        return Ok(false);
    };
    if has_guest_ended(link.name, link.process) {
        return Ok(false);
    }
    let file = crate::vhost::socket_file(socket);
    let path = export.config.dir.clone().unwrap_or_default().join("vhost").join(file);
    let mut stream = UnixStream::connect(&libvirt.helper_socket).await?;
    let request = format!("reconnect {} {}\n", link.process, path.display());
    stream.write_all(request.as_bytes()).await?;
    if stream.read_u8().await? != b'y' {
        return Ok(false);
    }
    let stream = Stream::Unix(mio::net::UnixStream::from_std(stream.into_std()?));
    let response = send_socket_request(sockets, socket.to_string(), SocketOp::Adopt(stream, link)).await;
    response.map_err(io::Error::other)?.map_err(io::Error::other)?;
    Ok(true)
}
