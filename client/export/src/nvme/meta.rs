//! The target's requests to the metadata servers: a lookup for each new controller, and the periodic report.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use cairn_api::MetaClient;
use cairn_api::internal::{
    AdmitInitiatorRequest, ConnectedInitiators, DiscoverTargetsRequest, InitiatorGrant, ReportInitiatorsRequest,
    TargetUpdate,
};
use cairn_client::frontend::Address;
use cairn_proto::ids::{GuestName, VolumeId};
use cairn_proto::nvme::DISCOVERED_PATHS_MAX;
use cairn_trust::limits::UNAUTHENTICATED_MAX;
use cairn_trust::pool::Pool;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::protocol::{ConnectRefusal, ConnectRequest, DISCOVERY_NQN, DiscoveryEntry};
use super::table::{AdmittedHost, Target};
use crate::limits::{
    NVME_LOOKUP_INTERVAL, NVME_LOOKUP_TIMEOUT, NVME_LOOKUPS_MAX, NVME_LOOKUPS_PER_ADDRESS_MAX, NVME_REPORT_INTERVAL,
    NVME_REPORT_PAUSE, NVME_REPORT_TIMEOUT,
};

/// The decision on a Connect command for a new controller.
pub(super) enum Decision {
    Admitted {
        host: AdmittedHost,
        export_number: u8,
    },
    Discovery(Vec<DiscoveryEntry>),
    /// The host is refused. The text is only for the log.
    Refused(ConnectRefusal, String),
}

/// The state of a volume, for its controllers. See [`TargetUpdate`].
#[derive(Clone)]
pub(super) struct VolumeUpdate {
    pub(super) size_bytes: u64,
    pub(super) denied: Vec<GuestName>,
    pub(super) unlisted: Vec<GuestName>,
    pub(super) is_holder: bool,
}

/// Runs lookups for connections that are not authenticated yet, and so bounds their number and their rate.
pub(super) struct Lookups {
    client: OnceLock<Arc<LookupClient>>,
    queued: Pool<IpAddr>,
    /// A lookup needs a permit of its address before it queues for a common one. Otherwise a host would wait behind a
    /// whole flood, whose next connections evict it meanwhile.
    address_permits: Mutex<BTreeMap<IpAddr, Arc<Semaphore>>>,
}

struct LookupClient {
    meta: MetaClient,
    ids: Vec<Vec<u8>>,
    runtime: Handle,
    permits: Semaphore,
}

impl Default for Lookups {
    fn default() -> Lookups {
        Lookups {
            client: OnceLock::new(),
            queued: Pool::new(UNAUTHENTICATED_MAX),
            address_permits: Mutex::default(),
        }
    }
}

fn unavailable(reason: impl ToString) -> Decision {
    Decision::Refused(ConnectRefusal::Unavailable, reason.to_string())
}

impl Lookups {
    /// Looks up the Connect command `request` from `peer`, and sends exactly one [`Decision`] to `frontend`.
    pub(super) fn start(&self, request: ConnectRequest, peer: IpAddr, frontend: Address) {
        let Some(client) = self.client.get().cloned() else {
            return frontend.send(unavailable("the export is still starting"));
        };
        let Some(charge) = self.queued.share(peer).try_charge(1) else {
            return frontend.send(unavailable(
                "too many connection attempts from this address are waiting",
            ));
        };
        let address_permits = self.permits_of(peer);
        client.runtime.clone().spawn(async move {
            let mut permits = None;
            let lookup = async {
                permits = Some((address_permits.acquire().await, client.permits.acquire().await));
                match request.subsystem.as_str() {
                    DISCOVERY_NQN => client.discover(request, peer).await,
                    _ => client.admit(request, peer).await,
                }
            };
            let decision = timeout(NVME_LOOKUP_TIMEOUT, lookup).await;
            frontend.send(decision.unwrap_or_else(|_| unavailable("the metadata servers have not responded")));
            sleep(NVME_LOOKUP_INTERVAL).await;
            drop((permits, charge));
        });
    }

    fn permits_of(&self, peer: IpAddr) -> Arc<Semaphore> {
        let mut by_address = self.address_permits.lock().unwrap_or_else(PoisonError::into_inner);
        by_address.retain(|_, permits| Arc::strong_count(permits) > 1);
        let unused = || Arc::new(Semaphore::new(NVME_LOOKUPS_PER_ADDRESS_MAX));
        by_address.entry(peer).or_insert_with(unused).clone()
    }
}

impl LookupClient {
    async fn admit(&self, request: ConnectRequest, peer: IpAddr) -> Decision {
        let request = AdmitInitiatorRequest {
            ids: self.ids.clone(),
            subsystem: request.subsystem,
            host: request.host,
            address: peer.to_string(),
        };
        match self.meta.admit_initiator(request).await {
            Ok(response) => match response.grant {
                Some(grant) => admitted(&grant).unwrap_or_else(|| unavailable("the host's record is invalid")),
                None => Decision::Refused(ConnectRefusal::Forbidden, response.refusal),
            },
            Err(error) => unavailable(error),
        }
    }

    async fn discover(&self, request: ConnectRequest, peer: IpAddr) -> Decision {
        let request = DiscoverTargetsRequest {
            host: request.host,
            address: peer.to_string(),
        };
        let paths = match self.meta.discover_targets(request).await {
            Ok(response) => response.paths,
            Err(error) => return unavailable(error),
        };
        let entries = paths.iter().take(DISCOVERED_PATHS_MAX).filter_map(|path| {
            Some(DiscoveryEntry {
                namespace: path.uuid.parse().ok()?,
                address: path.address.parse().ok()?,
                port_id: path.export_number.try_into().ok()?,
            })
        });
        Decision::Discovery(entries.collect())
    }
}

fn admitted(grant: &InitiatorGrant) -> Option<Decision> {
    let guest = grant.guest_id.parse().ok()?;
    let secret = match grant.secret.as_str() {
        "" => None,
        text => Some(text.parse().ok()?),
    };
    Some(Decision::Admitted {
        host: AdmittedHost {
            volume: VolumeId(grant.volume_id),
            identity: grant.identity.as_ref()?.parse()?,
            guest,
            secret,
        },
        export_number: grant.export_number.try_into().ok()?,
    })
}

/// Serves lookups, and reports the connected hosts to the leader, for the lifetime of the export. `ids` identify the
/// process.
pub(crate) async fn run_background_tasks(target: Arc<Target>, meta: MetaClient, ids: Vec<[u8; 16]>) {
    let ids = Vec::from_iter(ids.iter().map(Vec::from));
    target.lookups.client.get_or_init(|| {
        Arc::new(LookupClient {
            meta: meta.clone(),
            ids: ids.clone(),
            runtime: Handle::current(),
            permits: Semaphore::new(NVME_LOOKUPS_MAX),
        })
    });
    let meta = meta.with_deadline(NVME_REPORT_TIMEOUT);
    loop {
        report(&target, &meta, &ids).await;
        sleep(NVME_REPORT_PAUSE).await;
        let _ = timeout(NVME_REPORT_INTERVAL, target.changed.notified()).await;
    }
}

async fn report(target: &Target, meta: &MetaClient, ids: &[Vec<u8>]) {
    let Some(address) = target.address.get() else { return };
    let volumes = target
        .connected()
        .into_iter()
        .map(|(volume, hosts)| ConnectedInitiators {
            volume_id: volume.0,
            guest_ids: hosts.iter().map(GuestName::to_string).collect(),
        });
    let request = ReportInitiatorsRequest {
        ids: ids.to_vec(),
        address: address.to_string(),
        volumes: volumes.collect(),
    };
    match meta.report_initiators(request).await {
        Ok(response) => {
            for update in &response.volumes {
                target.distribute(VolumeId(update.volume_id), &VolumeUpdate::from(update));
            }
        }
        Err(error) => tracing::debug!(%error, "can't report the NVMe hosts to the metadata servers"),
    }
}

impl From<&TargetUpdate> for VolumeUpdate {
    fn from(update: &TargetUpdate) -> VolumeUpdate {
        let names = |ids: &[String]| ids.iter().filter_map(|id| id.parse().ok()).collect();
        VolumeUpdate {
            size_bytes: update.size_bytes,
            denied: names(&update.denied),
            unlisted: names(&update.unlisted),
            is_holder: update.is_holder,
        }
    }
}
