//! The peers of a running mover, with each one's share of its resources.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};

use cairn_client::Client;
use cairn_trust::Identity;
use tokio::sync::{Mutex, Semaphore, watch};

use super::Pairing;
use super::limits::{CONNECTIONS_PER_PEER_MAX, QUERIES_PER_SECOND_MAX, RELOAD_INTERVAL};
use super::pacer::Pacer;

/// The usable peers, by name.
pub(super) type PeerTable = BTreeMap<String, Arc<PeerEntry>>;

pub(super) struct PeerEntry {
    pub(super) name: String,
    pub(super) pairing: Pairing,
    pub(super) identity: Identity,
    /// The index of the address to try first, modulo their number.
    pub(super) preferred_address: AtomicUsize,
    /// One permit for each connection from the peer. Closed when the pairing is removed.
    pub(super) connections: Arc<Semaphore>,
    /// Limits the load on the metadata leader.
    pub(super) queries: Pacer,
    /// The client through which all connections from the peer read snapshots. It stops with the last of them.
    pub(super) reader: Mutex<Weak<Client>>,
}

impl PeerEntry {
    fn new(name: String, pairing: Pairing) -> PeerEntry {
        PeerEntry {
            name,
            identity: Identity::new(pairing.credential()),
            pairing,
            preferred_address: AtomicUsize::new(cairn_trust::random::<1>()[0].into()),
            connections: Arc::new(Semaphore::new(CONNECTIONS_PER_PEER_MAX)),
            queries: Pacer::new(QUERIES_PER_SECOND_MAX),
            reader: Mutex::default(),
        }
    }

    /// Ends the connections in both directions at their next request.
    pub(super) fn disconnect(&self) {
        self.connections.close();
    }

    pub(super) fn is_paired(&self) -> bool {
        !self.connections.is_closed()
    }

    pub(super) fn count_traffic(&self, sent_bytes: usize, received_bytes: usize) {
        metrics::counter!("cairn_mirror_sent_bytes_total", "peer" => self.name.clone()).increment(sent_bytes as u64);
        metrics::counter!("cairn_mirror_received_bytes_total", "peer" => self.name.clone())
            .increment(received_bytes as u64);
    }
}

/// Keeps `table` equal to the pairing files in `directory`.
pub(super) async fn watch_directory(directory: &Path, table: &watch::Sender<PeerTable>) -> Infallible {
    let mut logged = BTreeSet::new();
    loop {
        let directory = directory.to_path_buf();
        if let Ok(files) = tokio::task::spawn_blocking(move || Pairing::load_all(&directory)).await {
            let errors = BTreeSet::from_iter(files.values().filter_map(|it| it.as_ref().err()).cloned());
            errors.difference(&logged).for_each(|error| tracing::error!("{error}"));
            logged = errors;
            let usable = files.into_iter().filter_map(|(name, it)| Some((name, it.ok()?)));
            table.send_modify(|table| update(table, usable.collect()));
        }
        tokio::time::sleep(RELOAD_INTERVAL).await;
    }
}

fn update(table: &mut PeerTable, pairings: BTreeMap<String, Pairing>) {
    table.retain(|name, peer| {
        let known = peer.pairing.credential().text();
        if pairings.get(name).is_none_or(|it| it.credential().text() != known) {
            tracing::info!(peer = name, "pairing removed");
            peer.disconnect();
        }
        peer.is_paired()
    });
    for (name, pairing) in pairings {
        table.entry(name.clone()).or_insert_with(|| {
            tracing::info!(peer = name, "pairing loaded");
            Arc::new(PeerEntry::new(name, pairing))
        });
    }
}
