//! The library. Each guest is a client of its own, and together they are the server.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use cairn_client::driver::ShutdownSummary;
use cairn_client::keys::Keks;
use cairn_client::volume::api::VolumeError;
use cairn_client::{Client, Credential, Volume};
use cairn_testkit::nbd::ANSWER_BOUND;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::{BLOCK, Cluster, Ending, Guest, Rights, Server, suite};

#[test]
fn library_frontend_passes_conformance_suite() {
    suite::<Library>();
}

struct Library {
    credential: Credential,
    is_read_only: bool,
    clients: BTreeMap<String, Client>,
}

impl Server for Library {
    /// A `Volume` has the size with which it was opened.
    const TELLS_GROWTH: bool = false;

    fn start(cluster: &Cluster, rights: Rights) -> Library {
        let mut credential = cluster.credential();
        // A program has no list of volumes: its credential opens all of them, or none.
        if rights == Rights::None {
            let path = cluster.dir().join("revoked.cairn");
            let file = path.to_str().unwrap();
            cluster.cairn(&["access", "create", "revoked", "--role", "hypervisor", "--out", file]);
            cluster.cairn(&["access", "revoke", "revoked", "--yes"]);
            credential = Credential::load(path).unwrap();
        }
        Library {
            credential,
            is_read_only: rights == Rights::Read,
            clients: BTreeMap::new(),
        }
    }

    fn connect(&mut self, cluster: &Cluster, volume: &str, id: &str) -> Result<Box<dyn Guest>, String> {
        let open = async {
            let client = match self.clients.entry(id.to_string()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Client::start_as(&self.credential, id, Keks::default()).await?),
            };
            Ok::<_, Box<dyn std::error::Error>>(match self.is_read_only {
                true => client.open_read_only(volume).await?,
                false => client.open(volume).await?,
            })
        };
        Ok(Box::new(Program {
            volume: Arc::new(cluster.runtime.block_on(open).map_err(|error| error.to_string())?),
            runtime: cluster.runtime.handle().clone(),
            operations: JoinSet::new(),
        }))
    }

    fn stop(&mut self, cluster: &Cluster) -> Ending {
        let clients = self.clients.values().cloned();
        let endings: Vec<Ending> = clients.map(|client| cluster.stop(client.shut_down())).collect();
        cluster.stop(async {
            let mut sum = ShutdownSummary::default();
            for ending in endings {
                let ended = ending.await.unwrap()?;
                sum.unfinished += ended.unfinished;
                sum.unreleased += ended.unreleased;
            }
            Ok(sum)
        })
    }
}

struct Program {
    volume: Arc<Volume>,
    runtime: Handle,
    operations: JoinSet<Result<u8, VolumeError>>,
}

impl Guest for Program {
    fn size(&mut self) -> u64 {
        self.volume.size().0
    }

    fn send(&mut self, offset: u64, byte: Option<u8>) {
        let volume = self.volume.clone();
        let operation = Cluster::begin(async move {
            match byte {
                Some(byte) => volume.write(offset, vec![byte; BLOCK].into()).await.map(|()| 0),
                None => volume.read(offset, BLOCK as u32).await.map(|data| data[0]),
            }
        });
        self.operations.spawn_on(operation, &self.runtime);
    }

    fn receive(&mut self) -> Result<u8, String> {
        let next = async { tokio::time::timeout(ANSWER_BOUND, self.operations.join_next()).await };
        let result = self.runtime.block_on(next).expect("an answer comes");
        result.unwrap().unwrap().map_err(|error| error.to_string())
    }
}
