//! Lets a test make the driver's calls to a real metadata server one by one, in an order of its choice.

use std::sync::Arc;

use cairn_api::MetaClient;
use cairn_crypt::VolumeKey;
use cairn_proto::ids::{ClientId, Generation, VolumeId};

use super::{Identity, describe_id, execute_call};
use crate::core::api::{MetaCall, MetaError, MetaRequest, MetaRequestId, VolumeDescription, VolumeHandle};
use crate::driver::directory::Directory;
use crate::driver::volumes::{CancelToken, Volumes};
use crate::keys::Keks;
use crate::volume::crypt::Draft;

/// The part of a driver thread that calls the metadata servers, for one encrypted volume that was opened without a key.
pub struct MetaCaller {
    meta: MetaClient,
    pub(super) identity: Identity,
    volumes: Volumes,
}

/// A request that the driver has queued, but not yet sent.
pub struct QueuedCall(CancelToken, MetaRequest);

impl MetaCaller {
    /// Creates a caller that has no volume open.
    pub fn new(meta: &MetaClient, client: ClientId, keys: Keks) -> MetaCaller {
        let identity = Identity {
            process_name: String::new(),
            is_command: false,
            cluster: meta.identity().cluster(),
            client,
            description: String::new(),
            node_id: 0,
            keys,
            is_wrong_cluster: Arc::default(),
        };
        MetaCaller {
            meta: meta.clone(),
            identity,
            volumes: Volumes::new(Arc::new(Directory::new(1))),
        }
    }

    /// Returns the connection to the metadata servers.
    pub fn meta(&self) -> &MetaClient {
        &self.meta
    }

    /// Returns the id under which the caller attaches volumes.
    pub fn client(&self) -> ClientId {
        self.identity.client
    }

    /// Generates a provisional key for the volume, wrapped with the key-encryption key `kek`.
    pub async fn draft(&self, id: VolumeId, name: &str, kek: &str) -> Arc<Draft> {
        let unlocker = self.identity.unlocker(&self.meta);
        let draft = unlocker.key_wrapper(id, name).draft(kek).await;
        Arc::new(draft.expect("the caller has the key-encryption key"))
    }

    /// Obtains the volume's key, as the driver does after write access was granted under `generation`.
    pub async fn granted(
        &self,
        id: VolumeId,
        draft: Arc<Draft>,
        generation: Generation,
    ) -> Result<VolumeKey, MetaError> {
        self.identity.unlocker(&self.meta).granted(id, draft, generation).await
    }

    /// Looks the volume up and opens it. Call this only once.
    pub async fn open(&mut self, id: VolumeId) -> VolumeDescription {
        let described = describe_id(&self.meta, id).await.expect("the volume exists");
        self.volumes
            .enter(0, &described, |_| false)
            .expect("there is room for one volume");
        described
    }

    /// Closes the open volume.
    pub fn close(&mut self) {
        self.volumes.leave(0);
    }

    /// Queues `call` for the open volume.
    pub fn queue(&mut self, id: VolumeId, call: MetaCall) -> QueuedCall {
        let request = MetaRequest {
            request: MetaRequestId(1),
            volume: VolumeHandle(1),
            id,
            call,
        };
        QueuedCall(self.volumes.cancel_token(&request), request)
    }

    /// Executes `call`, and returns whether it has succeeded.
    pub async fn execute(&self, call: &QueuedCall) -> bool {
        let QueuedCall(wanted, request) = call;
        execute_call(&self.meta, &self.identity, request, true, wanted)
            .await
            .is_ok()
    }
}
