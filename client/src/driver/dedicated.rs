//! Moves a session between its channel and a dedicated connection, when its device asks for that. `proto/DESIGN.md`,
//! "Dedicated connections", specifies the protocol.
//!
//! The driver takes a connection out of its table while it serves it. So work on a session's other connection waits
//! for `Driver::update_dedicated`, which runs when all of them are in the table.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use cairn_proto::frame::{ChannelId, window_cost};
use cairn_proto::message::{Envelope, Ticket};

use super::lanes::Route;
use super::limits::{DEDICATED_CONNECTIONS_MAX, EARLY_BYTES_MAX};
use super::thread::Driver;
use crate::core::api::ConnId;

/// One of the two ways that a session's frames can take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Path {
    /// The connection on which the session has begun. Other sessions may share it.
    Channel,
    Dedicated,
}

/// A session for which a dedicated connection has been opened.
struct SessionPaths {
    /// The address of the device's node.
    node: SocketAddr,
    /// The route of each [`Path`], or `None` if it has broken.
    routes: [Option<Route>; 2],
    /// The path from which the session's next frame comes, and on which it sends.
    current: Path,
    /// Frames from the other path, which wait for the `Switch` on the current one (rule DE1).
    early: Vec<Envelope>,
    early_bytes: u64,
}

/// The sessions of one thread that have a dedicated connection, or an invitation to open one.
#[derive(Default)]
pub(super) struct DedicatedSessions {
    sessions: BTreeMap<ConnId, SessionPaths>,
    invitations: BTreeMap<ConnId, Ticket>,
    /// The members of `sessions` that have ended, and whose remaining paths are to be closed.
    ended: Vec<ConnId>,
}

impl DedicatedSessions {
    pub(super) fn record_invitation(&mut self, conn: ConnId, ticket: Ticket) {
        self.invitations.insert(conn, ticket);
    }

    pub(super) fn record_end(&mut self, conn: ConnId) {
        self.ended.extend(self.sessions.contains_key(&conn).then_some(conn));
    }

    /// Records the new dedicated connection `key` of a session that is on `channel`.
    pub(super) fn add(&mut self, conn: ConnId, node: SocketAddr, channel: Route, key: usize) {
        let paths = SessionPaths {
            node,
            routes: [Some(channel), Some((key, ChannelId::FIRST))],
            current: Path::Channel,
            early: Vec::new(),
            early_bytes: 0,
        };
        self.sessions.insert(conn, paths);
    }

    /// Forgets a session, and returns the routes of its channel and of its dedicated connection.
    pub(super) fn remove(&mut self, conn: ConnId) -> Option<[Option<Route>; 2]> {
        self.sessions.remove(&conn).map(|paths| paths.routes)
    }

    /// Whether the session's frames take its dedicated connection.
    pub(super) fn is_in_use(&self, conn: ConnId) -> bool {
        self.sessions.get(&conn).is_some_and(|it| it.current == Path::Dedicated)
    }

    /// Moves a session away from the path `from`. Returns its new route, and the frames that have already arrived
    /// there. Returns `None` if it is not on that path, or has no other.
    pub(super) fn switch(&mut self, conn: ConnId, from: Path) -> Option<(Route, Vec<Envelope>)> {
        let paths = self.sessions.get_mut(&conn).filter(|it| it.current == from)?;
        let to = match from {
            Path::Channel => Path::Dedicated,
            Path::Dedicated => Path::Channel,
        };
        let route = paths.routes[to as usize]?;
        (paths.current, paths.early_bytes) = (to, 0);
        Some((route, std::mem::take(&mut paths.early)))
    }

    /// Returns the session to end if the early frames exceed [`EARLY_BYTES_MAX`]. It is the largest one of the node
    /// that has sent the most, so that a node which fills the pool can't end the sessions of others.
    fn session_over_share(&self) -> Option<ConnId> {
        let all = || self.sessions.values();
        if all().map(|it| it.early_bytes).sum::<u64>() <= EARLY_BYTES_MAX {
            return None;
        }
        let bytes_of = |node| all().filter(|it| it.node == node).map(|it| it.early_bytes).sum::<u64>();
        let sessions = self.sessions.iter();
        let largest = sessions.max_by_key(|(_, it)| (bytes_of(it.node), it.early_bytes));
        largest.map(|(conn, _)| *conn)
    }
}

impl Driver {
    /// Returns a frame that has arrived on `path` if it is the session's next one, and otherwise keeps it for later.
    #[inline]
    pub(super) fn hold_if_early(&mut self, conn: ConnId, path: Path, envelope: Envelope) -> Option<Envelope> {
        let Some(paths) = self.dedicated.sessions.get_mut(&conn).filter(|it| it.current != path) else {
            return Some(envelope);
        };
        paths.early_bytes += window_cost(envelope.encode().len()) as u64;
        paths.early.push(envelope);
        if let Some(largest) = self.dedicated.session_over_share() {
            self.end_session(largest, false);
        }
        None
    }

    /// Handles the end of one path of the session `conn`.
    ///
    /// The session survives the loss of the path that it is not on. If the device had already moved to that path, its
    /// `Switch` is still to come, and ends the session (rules DE3 and DE4).
    pub(super) fn path_gone(&mut self, conn: ConnId, path: Path, refused: bool) {
        let Some(paths) = self.dedicated.sessions.get_mut(&conn) else {
            return self.end_session(conn, refused);
        };
        paths.routes[path as usize] = None;
        if paths.current == path {
            self.end_session(conn, false);
        } else if path == Path::Dedicated && self.by_conn.contains_key(&conn) {
            self.dedicated.sessions.remove(&conn);
        }
    }

    /// Closes what is left of the sessions that have ended, and follows the invitations.
    pub(super) fn update_dedicated(&mut self) {
        while let Some(conn) = self.dedicated.ended.pop() {
            self.disconnect(conn);
        }
        while let Some((conn, ticket)) = self.dedicated.invitations.pop_first() {
            let Some(&channel) = self.by_conn.get(&conn).filter(|_| !self.dedicated.is_in_use(conn)) else {
                continue;
            };
            // A device invites a session only when it is done with the previous dedicated connection.
            if let Some([_, Some((key, first))]) = self.dedicated.remove(conn) {
                self.close_channel(key, first);
            }
            if self.dedicated.sessions.len() < DEDICATED_CONNECTIONS_MAX {
                self.connect_dedicated(channel, ticket);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_pool_of_early_frames_ends_a_session_of_the_node_that_has_sent_the_most() {
        let mut dedicated = DedicatedSessions::default();
        let mut add = |conn: u64, port: u16, tenths: u64| {
            let (conn, node) = (ConnId(conn), SocketAddr::from(([127, 0, 0, 1], port)));
            dedicated.add(conn, node, (0, ChannelId::FIRST), 1);
            dedicated.sessions.get_mut(&conn).unwrap().early_bytes = EARLY_BYTES_MAX * tenths / 10;
            dedicated.session_over_share()
        };
        assert_eq!([add(0, 1, 2), add(1, 1, 3), add(2, 1, 2)], [None; 3]);
        // The last session is the largest, and the one that exceeds the limit.
        assert_eq!(add(3, 2, 4), Some(ConnId(1)));
    }
}
