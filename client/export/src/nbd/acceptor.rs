//! The frontend that accepts NBD connections on one listening socket.

use std::io;
use std::sync::Arc;

use cairn_api::impairments::{self, OptionalPart};
use cairn_client::driver::limits::ROUNDS_MAX;
use cairn_client::frontend::{Context, Event, Flow, Frontend, Interest};

use super::connection::Connection;
use crate::listen::{ListenAddress, ListenError, Listener};
use crate::shared::ExportState;

pub(crate) struct Acceptor {
    export: Arc<ExportState>,
    listener: Listener,
    /// Whether accepting connections is suspended until the next periodic timer tick. Meanwhile clients wait in the
    /// listen queue.
    is_stalled: bool,
}

impl Acceptor {
    pub(crate) fn new(export: Arc<ExportState>, listener: Listener) -> Acceptor {
        Acceptor {
            export,
            listener,
            is_stalled: false,
        }
    }

    fn accept(&mut self, cx: &mut Context<'_>) -> Flow {
        let place = self.listener.local_address();
        // No certificate can be accepted until the metadata servers have sent the list of revoked keys.
        let needs_certificate = matches!(place, ListenAddress::Tcp(_)) && !self.export.config.access.plain_tcp;
        self.is_stalled = (needs_certificate && !cx.identity().is_revoked_known()) || !self.export.is_accepting();
        if self.is_stalled {
            return Flow::Wait;
        }
        for _ in 0..ROUNDS_MAX {
            match self.listener.accept() {
                Ok(Some(stream)) => {
                    // `new` fails only if the client has already disconnected.
                    if let Ok(connection) = Connection::new(self.export.clone(), stream, cx.now())
                        && let Err(error) = cx.add(connection)
                    {
                        tracing::warn!(%error, "can't register a new NBD connection for polling");
                    }
                }
                Ok(None) => return Flow::Wait,
                Err(error) => {
                    // Most likely out of file descriptors. Waiting clients are accepted once other connections have
                    // closed.
                    tracing::warn!(%error, listen = %place, "can't accept an NBD connection");
                    self.is_stalled = true;
                    return Flow::Wait;
                }
            }
        }
        Flow::Again
    }
}

impl Frontend for Acceptor {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        cx.watch(0, &self.listener, Interest::READABLE)
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        match event {
            _ if cx.is_draining() => Flow::Close,
            Event::Turn => self.accept(cx),
            Event::Tick if self.is_stalled => Flow::Again,
            _ => Flow::Wait,
        }
    }
}

/// Retries to bind a TCP address on each tick, and then replaces itself with an [`Acceptor`].
pub(crate) struct PendingAcceptor {
    export: Arc<ExportState>,
    address: ListenAddress,
}

impl PendingAcceptor {
    /// Creates the frontend after the first attempt to bind `address` has failed with `error`.
    pub(crate) fn new(export: Arc<ExportState>, address: ListenAddress, error: &ListenError) -> PendingAcceptor {
        record_failure(error);
        PendingAcceptor { export, address }
    }

    fn bind(&self, cx: &mut Context<'_>) -> Result<(), ListenError> {
        let listener = Listener::bind(&self.address, self.export.config.access.socket)?;
        let bound = listener.local_address().clone();
        cx.add(Acceptor::new(self.export.clone(), listener))
            .map_err(|error| ListenError::Io(self.address.clone(), error))?;
        impairments::record(OptionalPart::NbdOverTcp, Ok(()));
        tracing::info!("serving NBD on {bound}");
        Ok(())
    }
}

fn record_failure(error: &ListenError) {
    let message = format!("NBD over TCP is not served, and the export will retry: {error}");
    impairments::record(OptionalPart::NbdOverTcp, Err(message));
}

impl Frontend for PendingAcceptor {
    fn start(&mut self, _cx: &mut Context<'_>) -> io::Result<()> {
        Ok(())
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        match event {
            _ if cx.is_draining() => Flow::Close,
            Event::Tick => self
                .bind(cx)
                .inspect_err(record_failure)
                .map_or(Flow::Wait, |()| Flow::Close),
            _ => Flow::Wait,
        }
    }
}
