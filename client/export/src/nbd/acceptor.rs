//! The frontend that accepts NBD connections on one listening socket.

use std::io;
use std::sync::Arc;

use cairn_client::driver::limits::ROUNDS_MAX;
use cairn_client::frontend::{Context, Event, Flow, Frontend, Interest};

use super::connection::Connection;
use crate::listen::{ListenAddress, Listener};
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
