//! Obtains the keys of encrypted volumes: unwraps a stored key, or generates and commits a new one. Runs on the tokio
//! runtime. `crypt/DESIGN.md` lists the invariants.

use std::sync::Arc;

use cairn_api::{ClientError, Code, MetaClient, admin, internal};
use cairn_crypt::{KeyOwner, VolumeKey};
use cairn_proto::ids::{ClientId, ClusterId, Generation, VolumeId};

use super::meta::{OpenError, failed};
use crate::core::api::{MetaError, MetaReply, VolumeDescription};
use crate::keys::limits::STORE_TRIES;
use crate::keys::{Keks, KeyWrapper, by_id, get_volume};
use crate::volume::crypt::{Draft, Encryption, StoredKey};

/// The metadata client, key-encryption keys and ids needed to obtain the keys of encrypted volumes.
pub(super) struct Unlocker<'a> {
    pub(super) meta: &'a MetaClient,
    pub(super) keys: &'a Keks,
    pub(super) cluster: ClusterId,
    pub(super) client: ClientId,
}

impl Unlocker<'_> {
    /// Decrypts the data key of an encrypted volume that is being opened. If the volume has no key yet, generates a
    /// provisional one, which is committed to the metadata servers when the volume is attached.
    pub(super) async fn open(&self, mut volume: VolumeDescription) -> Result<VolumeDescription, OpenError> {
        let Encryption::Locked(stored) = &volume.encryption else {
            return Ok(volume);
        };
        let keeper = self.key_wrapper(volume.id, &volume.name);
        volume.encryption = match stored.wrapped.is_empty() {
            true => Encryption::Drafted(Arc::new(keeper.draft(&stored.kek).await.map_err(unavailable)?)),
            false => Encryption::Unlocked(keeper.open(stored).await.map_err(unavailable)?),
        };
        Ok(volume)
    }

    /// Obtains the volume's committed encryption key, which the core needs before it processes the metadata response
    /// `reply`. Used if the volume had no key when it was opened, so that this client has only a proposed one, `draft`.
    /// `None` if `reply` needs no key or none is committed yet.
    pub(super) async fn key_for(
        &self,
        id: VolumeId,
        draft: Arc<Draft>,
        reply: &MetaReply,
    ) -> Result<Option<VolumeKey>, MetaError> {
        match reply {
            MetaReply::Attached { grant, .. } => self.granted(id, draft, grant.generation).await.map(Some),
            MetaReply::Probed(Some(_)) => {
                let volume = get_volume(self.meta, id).await.map_err(failed)?;
                self.committed(&volume).await
            }
            _ => Ok(None),
        }
    }

    /// Obtains the volume's encryption key after write access was granted under `generation`. Gives up that access if
    /// the key is unavailable.
    pub(super) async fn granted(
        &self,
        id: VolumeId,
        draft: Arc<Draft>,
        generation: Generation,
    ) -> Result<VolumeKey, MetaError> {
        let key = self.commit(id, draft, generation).await;
        if matches!(key, Err(MetaError::KeyUnavailable(_) | MetaError::Refused(_))) {
            self.release(id, generation).await;
        }
        key
    }

    /// Tries to store the newly generated key `draft` on the metadata servers as the volume's encryption key. Returns
    /// the key that is committed, which may be one that an earlier writer of the volume stored first.
    async fn commit(
        &self,
        id: VolumeId,
        mut draft: Arc<Draft>,
        generation: Generation,
    ) -> Result<VolumeKey, MetaError> {
        for _ in 0..STORE_TRIES {
            let request = internal::SetVolumeKeyRequest {
                volume: by_id(id),
                generation: generation.get(),
                key: Some(draft.stored.clone().into()),
            };
            match self.meta.set_volume_key(request).await {
                Ok(_) => return Ok(draft.key.clone()),
                Err(error) if matches!(error.code, Code::StaleKey | Code::StaleGeneration) => {}
                Err(error) => return Err(failed(error)),
            }
            let volume = get_volume(self.meta, id).await.map_err(failed)?;
            match &volume.attachment {
                Some(holder) if holder.generation == generation.get() => {}
                // A delayed attach request of this client was granted too. The core retries.
                Some(holder) if holder.client_id == self.client.to_string() => break,
                _ => {
                    return Err(MetaError::Superseded(
                        Generation::new(volume.generation).unwrap_or(generation),
                    ));
                }
            }
            if let Some(key) = self.committed(&volume).await? {
                return Ok(key);
            }
            // An operator has selected another KEK since the volume was opened.
            let kek = volume.key.unwrap_or_default().kek;
            draft = Arc::new(
                self.key_wrapper(id, &volume.name)
                    .draft(&kek)
                    .await
                    .map_err(unavailable)?,
            );
        }
        Err(MetaError::Unreachable(
            "the volume was modified while its encryption key was being stored".to_string(),
        ))
    }

    /// Unwraps the volume's committed key; `None` if it has none.
    pub(super) async fn committed(&self, volume: &admin::Volume) -> Result<Option<VolumeKey>, MetaError> {
        let Some(stored) = volume.key.clone().filter(|key| !key.wrapped.is_empty()) else {
            return Ok(None);
        };
        let keeper = self.key_wrapper(VolumeId(volume.id), &volume.name);
        keeper
            .open(&StoredKey::from(stored))
            .await
            .map(Some)
            .map_err(unavailable)
    }

    /// Gives up write access that the metadata servers have granted but that was never used. If that fails, the servers
    /// treat this client as a writer that has crashed.
    async fn release(&self, id: VolumeId, generation: Generation) {
        let request = internal::DetachRequest {
            table_revision: None,
            next_write: None,
            volume: by_id(id),
            generation: generation.get(),
            replicas_equal: false,
            revision: 0,
        };
        let _ = self.meta.detach(request).await;
    }

    pub(super) fn key_wrapper<'a>(&'a self, volume: VolumeId, name: &'a str) -> KeyWrapper<'a> {
        let cluster = self.cluster;
        self.keys.key_wrapper(KeyOwner { cluster, volume }, name)
    }
}

/// Converts a key error into `KeyUnavailable`. Also logs the message, because not every client displays it.
fn unavailable(error: ClientError) -> MetaError {
    tracing::warn!("{error}");
    MetaError::KeyUnavailable(error.message)
}
