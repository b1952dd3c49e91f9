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

use std::net::SocketAddr;
use std::path::PathBuf;

pub use pairing::Pairing;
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

/// Runs and serves mirrors until `stop` completes.
pub(crate) async fn run(mover: Mover, stop: impl Future<Output = ()>) {
    let Some(settings) = &mover.peers else {
        return;
    };
    let (sender, peers) = watch::channel(peers::PeerTable::new());
    let mut tasks = tasks::TaskScheduler::new(mover.clone(), peers.clone());
    tokio::select! {
        never = peers::watch_directory(&settings.directory, &sender) => match never {},
        never = listener::serve(&mover, settings.listen, peers) => match never {},
        never = tasks.poll() => match never {},
        () = stop => {}
    }
    sender.borrow().values().for_each(|peer| peer.disconnect());
    tasks.shut_down().await;
}
