//! Connects to the `cairn-libvirt` service, which uses libvirt on behalf of the export.

use std::io;

use cairn_client::driver::has_guest_ended;
use cairn_proto::guests::Guest;
use tokio::net::UnixStream;

use crate::shared::ExportState;

/// Opens a connection for a request about `guest`. Also returns the id of the guest's process, which the request names.
pub(super) async fn connect(export: &ExportState, guest: &Guest) -> io::Result<(UnixStream, u32)> {
    let libvirt = export.config.libvirt.as_ref();
    let libvirt =
        libvirt.ok_or_else(|| io::Error::other("`libvirt = true` is not set under [export] on the guest's host"))?;
    let process = guest.process.filter(|process| !has_guest_ended(guest.name, *process));
    let process = process.ok_or_else(|| io::Error::other("the guest's process has exited"))?;
    let stream = UnixStream::connect(&libvirt.helper_socket).await.map_err(|error| {
        io::Error::other(format!(
            "can't connect to the libvirt helper ({error}): start cairn-libvirt.socket on the guest's host"
        ))
    })?;
    Ok((stream, process))
}
