//! Transfers an NBD connection from the old export process to the new one during a take-over.

use std::io;
use std::sync::Arc;

use cairn_client::core::api::VolumeDescription;
use cairn_client::driver::socket::Stream;
use cairn_client::frontend::{Context, Frontend as _};
use cairn_proto::guests::Guest;
use cairn_proto::ids::{GuestName, Version, VolumeId};

use super::{Connection, Stage};
use crate::nbd::protocol::{self, ExportInfo, Negotiated, Transmission, TransmissionLimits};
use crate::shared::{ExportState, split_name};
use crate::takeover::{self, Client, NbdClient, PassedConnection};

/// Starts serving an NBD connection inherited from the previous export process during a live restart.
pub(crate) fn adopt(
    cx: &mut Context<'_>,
    export: &Arc<ExportState>,
    PassedConnection { state, socket }: PassedConnection,
    volume: Box<VolumeDescription>,
) -> io::Result<()> {
    let Client::Nbd(client) = &state.client else {
        unreachable!("the caller has sorted them");
    };
    let stream = match client.is_tcp {
        true => Stream::Tcp(mio::net::TcpStream::from_std(socket.into())),
        false => Stream::Unix(mio::net::UnixStream::from_std(socket.into())),
    };
    let context = |cut: &Option<u64>| {
        cut.map(Version::from_bits)
            .map_or(protocol::Context::Allocation, protocol::Context::Dirty)
    };
    let mut connection = Connection::new(export.clone(), stream, cx.now())?;
    connection.negotiated = Some(Negotiated {
        export: client.export.clone(),
        info: ExportInfo {
            size: client.size,
            read_only: state.disk.read_only,
        },
        structured: client.structured,
        contexts: client.contexts.iter().map(context).collect(),
    });
    connection.guest = Guest {
        name: GuestName(client.guest),
        process: client.process,
        description: client.description.clone(),
        ..Guest::default()
    };
    (connection.name, connection.id) = (state.disk.name.clone(), split_name(&client.export).1);
    (connection.probes, connection.description) = (client.probes, Some(volume));
    connection.adopted = Some(state);
    cx.add(connection)
}

impl Connection {
    /// Opens the volume of a connection inherited from the previous export process. Fails if this process's
    /// configuration no longer allows the client to use the volume.
    pub(super) fn open_adopted(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some((state, volume)) = self.adopted.as_ref().zip(self.description.clone()) else {
            return Ok(());
        };
        let disk = &state.disk;
        let Some(place) = self
            .slot
            .filter(|_| self.may_open(&volume) && self.registration.register_disk(disk.clone()))
        else {
            self.leave_pending(cx);
            return Err(io::Error::other(format!(
                "{} is no longer permitted to open `{}`",
                self.describe_client(),
                self.name
            )));
        };
        let chosen = self
            .export
            .admission()
            .slots
            .assign_disk(place, disk.id(), disk.read_only);
        chosen.map_err(io::Error::other)?;
        cx.open(volume);
        Ok(())
    }

    pub(super) fn resume_transmission(&mut self, cx: &mut Context<'_>, volume: VolumeId, state: &takeover::Connection) {
        self.begin_session(cx, volume);
        cx.resume_session(state.carried());
        // Claim the volume even for an idle guest. Otherwise its next request would depend on the metadata servers, and
        // its clean disconnect would not count (D2).
        if state.has_disk {
            self.claim_volume(cx);
        }
        let negotiated = self.negotiated.take().expect("it came with the connection");
        let mut transmission = Transmission::new(negotiated, &state.unread, TransmissionLimits::default());
        transmission.set_paused(self.registration.is_paused());
        self.stage = Stage::Transmission(Box::new(transmission));
    }

    /// During a live restart, reports that this NBD connection is idle, and offers its socket for transfer to the new
    /// server process unless it uses TLS. Does nothing while a request is in flight that does not wait for free space.
    pub(super) fn notify_quiescent(&mut self, cx: &Context<'_>) {
        let is_quiet = !self.is_claiming && self.channel.has_sent(&self.outbox);
        let (Stage::Transmission(transmission), true) = (&mut self.stage, is_quiet) else {
            return;
        };
        let Some(unread) = transmission.park(&cx.waiting_writes()) else {
            return;
        };
        if self.channel.tls().is_some() {
            return self.registration.report_quiescent(cx);
        }
        let cut = |context: &protocol::Context| match context {
            protocol::Context::Allocation => None,
            protocol::Context::Dirty(cut) => Some(cut.to_bits()),
        };
        let negotiated = transmission.negotiated();
        let client = NbdClient {
            is_tcp: matches!(self.channel.stream, Stream::Tcp(_)),
            export: negotiated.export.clone(),
            size: negotiated.info.size,
            structured: negotiated.structured,
            contexts: negotiated.contexts.iter().map(cut).collect(),
            probes: self.probes,
            guest: self.guest.name.0,
            process: self.guest.process,
            description: self.guest.description.clone(),
        };
        self.registration
            .transfer(cx, Client::Nbd(client), unread, &self.channel.stream);
    }
}
