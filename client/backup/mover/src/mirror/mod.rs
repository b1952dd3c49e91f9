//! The mover's part in mirrors: the files, sockets and threads around the protocol of `cairn-mirror`.
//!
//! `peers` watches the pairing files. `tasks` runs the leader's rounds and probes, which reach the peer through `link`.
//! `listener` serves the peer's requests. Both reach the local cluster through `site`.

mod framing;
mod limits;
mod link;
mod listener;
mod pacer;
mod pairing;
mod peers;
mod site;
mod tasks;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;

pub use pairing::Pairing;
pub(crate) use tasks::MirrorTasks;
use tokio::sync::watch;

use crate::Mover;

/// The settings with which a mover takes part in mirrors.
#[derive(Clone, Debug)]
pub struct PeerSettings {
    /// The directory with one [`Pairing`] file for each peer. It need not exist, and is read again each second.
    pub directory: PathBuf,
    /// The address for connections from peers. The mover listens only while it has a peer.
    pub listen: SocketAddr,
}

/// The clusters that a mover is paired with. Dropping it closes the connections to them.
#[derive(Default)]
pub(crate) struct Peers(watch::Sender<peers::PeerTable>);

impl Peers {
    /// Follows the pairing files, and serves the requests of the peers.
    pub(crate) async fn serve(&self, mover: &Mover) -> Infallible {
        let Some(settings) = &mover.peers else {
            std::future::pending().await
        };
        tokio::select! {
            never = peers::watch_directory(&settings.directory, &self.0) => match never {},
            never = listener::serve(mover, settings.listen, self.0.subscribe()) => match never {},
        }
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.0.borrow().values().for_each(|peer| peer.disconnect());
    }
}
