//! The frontend that accepts NBD or NVMe connections on one listening socket.

use std::io;
use std::sync::Arc;

use cairn_api::impairments::{self, OptionalPart};
use cairn_client::driver::limits::ROUNDS_MAX;
use cairn_client::frontend::{Context, Event, Flow, Frontend, Interest};

use crate::listen::{ListenAddress, ListenError, Listener};
use crate::shared::ExportState;
use crate::{nbd, nvme};

/// The protocol that a listening socket serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Nbd,
    Nvme,
}

impl Protocol {
    fn name(self) -> &'static str {
        match self {
            Protocol::Nbd => "NBD",
            Protocol::Nvme => "NVMe",
        }
    }

    /// Anybody can flood the NVMe port, and the guests of this thread wait for all handshakes of a turn.
    fn accepts_per_turn(self) -> usize {
        match self {
            Protocol::Nbd => ROUNDS_MAX,
            Protocol::Nvme => 1,
        }
    }

    fn part(self) -> OptionalPart {
        match self {
            Protocol::Nbd => OptionalPart::NbdOverTcp,
            Protocol::Nvme => OptionalPart::NvmeOverTcp,
        }
    }

    fn record_failure(self, error: &ListenError) {
        let message = format!(
            "{} over TCP is not served, and the export will retry: {error}",
            self.name()
        );
        impairments::record(self.part(), Err(message));
    }
}

pub(crate) struct Acceptor {
    protocol: Protocol,
    export: Arc<ExportState>,
    listener: Listener,
    /// Whether accepting connections is suspended until the next periodic timer tick. Meanwhile clients wait in the
    /// listen queue.
    is_stalled: bool,
}

impl Acceptor {
    pub(crate) fn new(export: Arc<ExportState>, protocol: Protocol, listener: Listener) -> Acceptor {
        if let (Protocol::Nvme, ListenAddress::Tcp(address)) = (protocol, listener.local_address()) {
            export.nvme.address.get_or_init(|| *address);
        }
        Acceptor {
            protocol,
            export,
            listener,
            is_stalled: false,
        }
    }

    fn accept(&mut self, cx: &mut Context<'_>) -> Flow {
        let place = self.listener.local_address();
        // No certificate can be accepted until the metadata servers have sent the list of revoked keys.
        let needs_certificate = self.protocol == Protocol::Nbd
            && matches!(place, ListenAddress::Tcp(_))
            && !self.export.config.access.plain_tcp;
        self.is_stalled = (needs_certificate && !cx.identity().is_revoked_known()) || !self.export.is_accepting();
        if self.is_stalled {
            return Flow::Wait;
        }
        for _ in 0..self.protocol.accepts_per_turn() {
            match self.listener.accept() {
                Ok(Some(stream)) => {
                    // `new` fails only if the client has already disconnected.
                    let export = self.export.clone();
                    let added = match self.protocol {
                        Protocol::Nbd => nbd::Connection::new(export, stream, cx.now()).map(|it| cx.add(it)),
                        Protocol::Nvme => nvme::Connection::new(export, stream, cx.now()).map(|it| cx.add(it)),
                    };
                    if let Ok(Err(error)) = added {
                        tracing::warn!(%error, "can't register a new {} connection for polling", self.protocol.name());
                    }
                }
                Ok(None) => return Flow::Wait,
                Err(error) => {
                    // Most likely out of file descriptors. Waiting clients are accepted once other connections have
                    // closed.
                    tracing::warn!(%error, listen = %place, "can't accept an {} connection", self.protocol.name());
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
    protocol: Protocol,
    export: Arc<ExportState>,
    address: ListenAddress,
}

impl PendingAcceptor {
    /// Creates the frontend after the first attempt to bind `address` has failed with `error`.
    pub(crate) fn new(
        export: Arc<ExportState>,
        protocol: Protocol,
        address: ListenAddress,
        error: &ListenError,
    ) -> PendingAcceptor {
        protocol.record_failure(error);
        PendingAcceptor {
            protocol,
            export,
            address,
        }
    }

    fn bind(&self, cx: &mut Context<'_>) -> Result<(), ListenError> {
        let listener = Listener::bind(&self.address, self.export.config.access.socket)?;
        let bound = listener.local_address().clone();
        cx.add(Acceptor::new(self.export.clone(), self.protocol, listener))
            .map_err(|error| ListenError::Io(self.address.clone(), error))?;
        impairments::record(self.protocol.part(), Ok(()));
        tracing::info!("serving {} on {bound}", self.protocol.name());
        Ok(())
    }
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
                .inspect_err(|error| self.protocol.record_failure(error))
                .map_or(Flow::Wait, |()| Flow::Close),
            _ => Flow::Wait,
        }
    }
}
